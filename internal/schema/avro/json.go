package avro

import (
	"bytes"
	"fmt"
	"regexp"
	"strconv"
	"strings"

	"github.com/go-json-experiment/json/jsontext"

	"github.com/zue-log/zue/internal/schema/format"
	"github.com/zue-log/zue/internal/schema/jsonscan"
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

func (v *value) isOneOf(kinds string) bool { return strings.IndexByte(kinds, byte(v.kind)) >= 0 }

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

// jsonReader builds the values of a schema or a record.
type jsonReader struct {
	*jsonscan.Reader
	isSchema bool
	maxDepth int
	values   int
	// A record's values are allocated chunkSize at a time. In a schema, a default would keep its whole chunk in memory.
	chunkSize int
	chunk     []value
}

func parseSchemaJSON(text []byte) (*value, error) {
	r := jsonReader{isSchema: true, maxDepth: format.MaxDepth, chunkSize: 1}
	return r.parse(text)
}

func parseRecordJSON(text []byte) (*value, error) {
	r := jsonReader{
		maxDepth:  2 * (format.MaxDepth + 1), // each level may have the tag of a union
		chunkSize: min(bytes.Count(text, []byte(","))+2, 256),
	}
	return r.parse(text)
}

func (r *jsonReader) parse(text []byte) (*value, error) {
	r.Reader = jsonscan.Open(text, r.isSchema)
	defer r.Close()
	v, err := r.read()
	if err != nil {
		return nil, fmt.Errorf("invalid JSON: %.300s", strings.TrimPrefix(err.Error(), "jsontext: "))
	}
	if !r.AtEnd() {
		return nil, fmt.Errorf("invalid JSON: unexpected text after offset %d", r.InputOffset())
	}
	return v, nil
}

func (r *jsonReader) read() (*value, error) {
	if err := r.Next(); err != nil {
		return nil, err
	}
	if len(r.chunk) == 0 {
		r.chunk = make([]value, r.chunkSize)
	}
	v := &r.chunk[0]
	r.chunk = r.chunk[1:]
	v.kind, v.text = r.Kind, r.Text
	r.values++
	switch {
	case r.values > maxValues:
		return nil, errTooManyValues
	case r.StackDepth() > r.maxDepth:
		return nil, errTooDeep
	case v.kind == '0' && len(v.text) > maxNumberBytes:
		return nil, fmt.Errorf("the number at offset %d is longer than %d bytes", r.InputOffset(), maxNumberBytes)
	case v.kind == '{' || v.kind == '[':
		return v, r.readItems(v)
	}
	return v, nil
}

func (r *jsonReader) readItems(v *value) error {
	items := make([]*value, 0, 16)
	for kind := r.PeekKind(); kind != '}' && kind != ']'; kind = r.PeekKind() {
		var key string
		if v.kind == '{' {
			if err := r.Next(); err != nil {
				return err
			}
			key = r.Text
			r.values++
		}
		item, err := r.read()
		if err != nil {
			return err
		}
		item.key = key
		items = append(items, item)
	}
	if r.isSchema && v.kind == '{' {
		items = withoutRepeatedKeys(items)
	}
	v.items = make([]*value, len(items))
	copy(v.items, items)
	return r.Next()
}

// withoutRepeatedKeys gives a repeated key its first position and its last value, as Java does in a schema.
func withoutRepeatedKeys(members []*value) []*value {
	positions := map[string]int{}
	for _, member := range members {
		if _, ok := positions[member.key]; !ok {
			positions[member.key] = len(positions)
		}
		members[positions[member.key]] = member
	}
	return members[:len(positions)]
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
