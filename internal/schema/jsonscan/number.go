package jsonscan

import (
	"strconv"
	"strings"
)

// Number is exactly Sign Digits × 10^Exponent. The digits neither begin nor end with 0, so zero has none.
type Number struct {
	Sign, Digits string
	Exponent     int
}

// ParseNumber parses a decimal number. Unlike in JSON, it may have leading zeros, or no digit on one side of the point.
func ParseNumber(text string) (n Number, ok bool) {
	if rest, negative := strings.CutPrefix(text, "-"); negative {
		n.Sign, text = "-", rest
	}
	whole, text := cutDigits(text)
	var fraction string
	if rest, hasPoint := strings.CutPrefix(text, "."); hasPoint {
		fraction, text = cutDigits(rest)
	}
	if text != "" {
		exponent, err := strconv.ParseInt(text[1:], 10, 31)
		if err != nil || text[0] != 'e' && text[0] != 'E' {
			return n, false
		}
		n.Exponent = int(exponent)
	}
	all := whole + fraction
	trimmed := strings.TrimRight(all, "0")
	n.Exponent += len(whole) - len(trimmed)
	n.Digits = strings.TrimLeft(trimmed, "0")
	if n.Digits == "" {
		n.Exponent = 0
	}
	return n, all != ""
}

func cutDigits(text string) (digits, rest string) {
	i := 0
	for i < len(text) && text[i] >= '0' && text[i] <= '9' {
		i++
	}
	return text[:i], text[i:]
}

// Scaled returns n × 10^scale, if that is an integer of at most precision digits.
func (n Number) Scaled(scale, precision int) (string, bool) {
	if n.Digits == "" {
		return "0", true
	}
	zeros := n.Exponent + scale
	if zeros < 0 || len(n.Digits)+zeros > precision {
		return "", false
	}
	return n.Sign + n.Digits + strings.Repeat("0", zeros), true
}

// Integer returns a number without its fraction and exponent, such as "1500" for "1.5e3", so that strconv can parse
// it. The result is empty if the number is no integer, or has more digits than 64 bits can have.
func Integer(text string) string {
	if _, rest := cutDigits(strings.TrimPrefix(text, "-")); rest == "" && text != "-0" {
		return text
	}
	n, ok := ParseNumber(text)
	if !ok {
		return ""
	}
	digits, _ := n.Scaled(0, 20)
	return digits
}
