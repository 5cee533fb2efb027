package avro

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"regexp"
	"strconv"
	"strings"

	"github.com/go-json-experiment/json/jsontext"
)

// value is parsed JSON that keeps the order of members and the digits of numbers.
type value struct {
	kind  jsontext.Kind
	key   string   // if the value is a member of an object
	text  string   // of a string, a number or a literal
	items []*value // of an array or an object
}

// absent stands for a member that an object does not have.
var absent = &value{}

func (v *value) get(key string) *value {
	for _, member := range v.items {
		if member.key == key {
			return member
		}
	}
	return absent
}

// String describes the value for an error message.
func (v *value) String() string {
	switch v.kind {
	case 0:
		return "nothing"
	case '{':
		return "an object"
	case '[':
		return "an array"
	case '"':
		return fmt.Sprintf("%.80q", v.text)
	}
	return fmt.Sprintf("%.80s", v.text)
}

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

type jsonReader struct {
	*jsontext.Decoder
	maxDepth int
	values   int
}

func parseJSON(text []byte, maxDepth int, options ...jsontext.Options) (*value, error) {
	r := jsonReader{Decoder: jsontext.NewDecoder(bytes.NewBuffer(text), options...), maxDepth: maxDepth}
	v, err := r.read()
	if err != nil {
		return nil, fmt.Errorf("invalid JSON: %s", strings.TrimPrefix(err.Error(), "jsontext: "))
	}
	end := r.InputOffset()
	if _, err := r.ReadToken(); !errors.Is(err, io.EOF) {
		return nil, fmt.Errorf("invalid JSON: unexpected text after offset %d", end)
	}
	return v, nil
}

func (r *jsonReader) read() (*value, error) {
	token, err := r.ReadToken()
	if err != nil {
		return nil, err
	}
	v := &value{kind: token.Kind(), text: token.String()}
	r.values++
	switch {
	case r.values > maxValues:
		return nil, errTooManyValues
	case r.StackDepth() > r.maxDepth:
		return nil, errTooDeep
	case v.kind == '0' && len(v.text) > maxNumberBytes:
		return nil, fmt.Errorf("the number at offset %d is longer than %d bytes", r.InputOffset(), maxNumberBytes)
	case v.kind != '{' && v.kind != '[':
		return v, nil
	}
	positions := map[string]int{}
	for r.PeekKind() != '}' && r.PeekKind() != ']' {
		key, position := "", len(v.items)
		if v.kind == '{' {
			token, err := r.ReadToken()
			if err != nil {
				return nil, err
			}
			key = token.String()
			r.values++
			// As in Java, a repeated key in a schema has its first position and its last value.
			if first, ok := positions[key]; ok {
				position = first
			}
			positions[key] = position
		}
		item, err := r.read()
		if err != nil {
			return nil, err
		}
		item.key = key
		if position == len(v.items) {
			v.items = append(v.items, nil)
		}
		v.items[position] = item
	}
	_, err = r.ReadToken()
	return v, err
}

// appendQuoted appends valid UTF-8 as a JSON string, with the same escapes as Java.
func appendQuoted(dst []byte, text string) []byte {
	return append(appendEscaped(append(dst, '"'), text), '"')
}

func appendEscaped[T string | []byte](dst []byte, text T) []byte {
	for i := range len(text) {
		if c := text[i]; c >= ' ' && c != '"' && c != '\\' {
			dst = append(dst, c)
		} else {
			dst = appendEscape(dst, c)
		}
	}
	return dst
}

func appendEscape(dst []byte, c byte) []byte {
	if i := strings.IndexByte("\"\\\b\f\n\r\t", c); i >= 0 {
		return append(dst, '\\', `"\bfnrt`[i])
	}
	const hex = "0123456789ABCDEF"
	return append(dst, '\\', 'u', '0', '0', hex[c>>4], hex[c&15])
}

// number is exactly sign digits × 10^exponent. The digits neither begin nor end with 0, so zero has none.
type number struct {
	sign, digits string
	exponent     int
}

func parseNumber(text string) (n number, ok bool) {
	if rest, negative := strings.CutPrefix(text, "-"); negative {
		n.sign, text = "-", rest
	}
	if i := strings.IndexAny(text, "eE"); i >= 0 {
		exponent, err := strconv.ParseInt(text[i+1:], 10, 31)
		if err != nil {
			return n, false
		}
		n.exponent, text = int(exponent), text[:i]
	}
	whole, fraction, _ := strings.Cut(text, ".")
	all := whole + fraction
	trimmed := strings.TrimRight(all, "0")
	n.exponent += len(whole) - len(trimmed)
	n.digits = strings.TrimLeft(trimmed, "0")
	if n.digits == "" {
		n.exponent = 0
	}
	return n, all != "" && strings.Trim(all, "0123456789") == ""
}

// scaled returns n × 10^scale, if that is an integer of at most precision digits.
func (n number) scaled(scale, precision int) (string, bool) {
	if n.digits == "" {
		return "0", true
	}
	zeros := n.exponent + scale
	if zeros < 0 || len(n.digits)+zeros > precision {
		return "", false
	}
	return n.sign + n.digits + strings.Repeat("0", zeros), true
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
func (n number) javaDouble() string {
	magnitude := len(n.digits) + n.exponent - 1
	suffix := ""
	if magnitude < -3 || magnitude >= 7 {
		n.exponent -= magnitude
		suffix = "E" + strconv.Itoa(magnitude)
	}
	scale := max(1, -n.exponent)
	return n.sign + withPoint(n.digits+strings.Repeat("0", n.exponent+scale), scale) + suffix
}
