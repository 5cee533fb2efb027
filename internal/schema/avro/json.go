package avro

import (
	"bytes"
	"fmt"
	"regexp"
	"strconv"
	"strings"

	"github.com/zue-log/zue/internal/schema/jsonscan"
)

type value = jsonscan.Value

var absent = jsonscan.Absent

var stringOrComment = regexp.MustCompile(`"(?:[^"\\]|\\.)*"|//[^\r\n]*|(?s:/\*.*?\*/)|(?s:(?:"|/\*).*)`)

// blankComments replaces comments, which Java allows in schemas, with spaces. A string or comment that is not closed
// matches the rest of the text, so that the rest is not searched again and again.
func blankComments(text []byte) []byte {
	return stringOrComment.ReplaceAllFunc(text, func(match []byte) []byte {
		if match[0] == '"' {
			return match
		}
		return bytes.Repeat([]byte{' '}, len(match))
	})
}

func parseJSON(text []byte, maxDepth int, allowDuplicateNames bool) (*value, error) {
	r := jsonscan.Open(text, allowDuplicateNames)
	defer r.Close()
	values := 0
	v, err := r.ReadTree(func(isMember bool) error {
		values++
		if isMember {
			values++ // the key
		}
		switch {
		case values > maxValues:
			return errTooManyValues
		case r.StackDepth() > maxDepth:
			return errTooDeep
		case r.Kind == '0' && len(r.Text) > maxNumberBytes:
			return fmt.Errorf("the number at offset %d is longer than %d bytes", r.InputOffset(), maxNumberBytes)
		}
		return nil
	})
	if err != nil {
		return nil, fmt.Errorf("invalid JSON: %.300s", strings.TrimPrefix(err.Error(), "jsontext: "))
	}
	if !r.AtEnd() {
		return nil, fmt.Errorf("invalid JSON: unexpected text after offset %d", r.InputOffset())
	}
	return v, nil
}

// appendQuoted appends valid UTF-8 as a JSON string, with the same escapes as Java.
func appendQuoted(dst []byte, text string) []byte {
	return append(appendEscaped(append(dst, '"'), text), '"')
}

func appendEscaped[T string | []byte](dst []byte, text T) []byte {
	for {
		plain := jsonscan.PlainPrefix(text)
		dst = append(dst, text[:plain]...)
		if plain == len(text) {
			return dst
		}
		dst = appendEscape(dst, text[plain])
		text = text[plain+1:]
	}
}

func appendEscape(dst []byte, c byte) []byte {
	if i := strings.IndexByte("\"\\\b\f\n\r\t", c); i >= 0 {
		return append(dst, '\\', `"\bfnrt`[i])
	}
	const hex = "0123456789ABCDEF"
	return append(dst, '\\', 'u', '0', '0', hex[c>>4], hex[c&15])
}

// withPoint returns digits ÷ 10^scale, with scale digits after the point.
func withPoint(digits string, scale int) string {
	if scale == 0 {
		return digits
	}
	digits = strings.Repeat("0", max(0, scale+1-len(digits))) + digits
	return digits[:len(digits)-scale] + "." + digits[len(digits)-scale:]
}

// javaDouble returns n in the notation of Java's Double.toString, but without rounding it.
func javaDouble(n jsonscan.Number) string {
	magnitude := len(n.Digits) + n.Exponent - 1
	suffix := ""
	if magnitude < -3 || magnitude >= 7 {
		n.Exponent -= magnitude
		suffix = "E" + strconv.Itoa(magnitude)
	}
	scale := max(1, -n.Exponent)
	return n.Sign + withPoint(n.Digits+strings.Repeat("0", n.Exponent+scale), scale) + suffix
}
