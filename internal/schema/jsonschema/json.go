package jsonschema

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"strconv"
	"strings"

	"github.com/go-json-experiment/json/jsontext"

	"github.com/zue-log/zue/internal/schema/format"
	"github.com/zue-log/zue/internal/schema/jsonscan"
)

const (
	// maxDigits limits the digits and the exponent of a number, because arithmetic on numbers is exact.
	maxDigits = 400
	// maxValues limits the JSON values in a record, and in a schema with its imports, and with that their memory.
	maxValues = 100_000
)

var errTooDeep = fmt.Errorf("nested more than %d levels deep", format.MaxDepth)

// jsonReader reads schemas and records within their limits.
type jsonReader struct {
	allowDuplicates bool // of two members with one name, keep the position of the first and the value of the last
	values          int  // how many values all calls have read
}

func (j *jsonReader) readTree(text []byte) (*jsonscan.Value, error) {
	r := jsonscan.Open(text, j.allowDuplicates)
	defer r.Close()
	tree, err := r.ReadTree(func(bool) error {
		j.values++
		switch {
		case r.StackDepth() > format.MaxDepth:
			return errTooDeep
		case j.values > maxValues:
			return fmt.Errorf("more than %d values", maxValues)
		case r.Kind == '0':
			return checkNumber(r.Text)
		}
		return nil
	})
	if err != nil {
		return nil, jsonError(&r.Decoder, err)
	}
	return tree, expectEnd(r)
}

func (j *jsonReader) read(text []byte) (any, error) {
	tree, err := j.readTree(text)
	if err != nil {
		return nil, err
	}
	return plain(tree), nil
}

// plain converts JSON to nil, bool, string, json.Number, []any and map[string]any, which the library needs.
func plain(v *jsonscan.Value) any {
	switch v.Kind {
	case '{':
		object := make(map[string]any, len(v.Items))
		for _, member := range v.Items {
			object[member.Key] = plain(member)
		}
		return object
	case '[':
		items := make([]any, len(v.Items))
		for i, item := range v.Items {
			items[i] = plain(item)
		}
		return items
	case '"':
		return v.Text
	case '0':
		return canonicalNumber(v.Text)
	case 't', 'f':
		return v.Kind == 't'
	}
	return nil
}

func expectEnd(r *jsonscan.Reader) error {
	if !r.AtEnd() {
		return fmt.Errorf("unexpected text after the JSON value, which ends at byte %d", r.InputOffset())
	}
	return nil
}

// jsonError adds the position to an error of the decoder or of a limit.
func jsonError(decoder *jsontext.Decoder, err error) error {
	if errors.Is(err, io.EOF) {
		return errors.New("invalid JSON: the text is empty")
	}
	if syntax, ok := errors.AsType[*jsontext.SyntacticError](err); ok {
		return fmt.Errorf("#%.200s: invalid JSON at byte %d: %w", syntax.JSONPointer, syntax.ByteOffset, syntax.Err)
	}
	return fmt.Errorf("#%.200s: %w", decoder.StackPointer(), err)
}

// splitNumber takes a valid JSON number apart. Its value is the digits, divided by ten to the power of scale.
func splitNumber(text string) (sign, digits string, scale int) {
	mantissa := text
	var exponent int64
	if i := max(strings.IndexByte(text, 'e'), strings.IndexByte(text, 'E')); i >= 0 {
		mantissa = text[:i]
		// After an overflow, the result is the nearest 32-bit number, which is far beyond maxDigits too.
		exponent, _ = strconv.ParseInt(text[i+1:], 10, 32)
	}
	mantissa, negative := strings.CutPrefix(mantissa, "-")
	whole, fraction, _ := strings.Cut(mantissa, ".")
	digits = strings.TrimLeft(whole+fraction, "0")
	if digits == "" {
		digits = "0"
	} else if negative {
		sign = "-"
	}
	return sign, digits, len(fraction) - int(exponent)
}

func checkNumber(text string) error {
	_, digits, scale := splitNumber(text)
	if magnitude := len(digits) - 1 - scale; len(digits) > maxDigits || max(magnitude, -magnitude) > maxDigits {
		return fmt.Errorf("number %.40s: its digits and its exponent are limited to %d", text, maxDigits)
	}
	return nil
}

// canonicalNumber spells a valid JSON number as Java's BigDecimal does, which keeps all digits: 1.50e3 is 1.50E+3.
func canonicalNumber(text string) json.Number {
	sign, digits, scale := splitNumber(text)
	magnitude := len(digits) - 1 - scale // the power of ten of the first digit
	switch {
	case scale == 0:
	case scale < 0 || magnitude < -6:
		digits = fmt.Sprintf("%sE%+d", strings.TrimSuffix(digits[:1]+"."+digits[1:], "."), magnitude)
	case magnitude >= 0:
		digits = digits[:magnitude+1] + "." + digits[magnitude+1:]
	default:
		digits = "0." + strings.Repeat("0", -magnitude-1) + digits
	}
	return json.Number(sign + digits)
}

// appendTree writes a value without white space, and keeps the order of its members.
func appendTree(dst []byte, v *jsonscan.Value) []byte {
	if v.Kind != '{' && v.Kind != '[' {
		return appendJSON(dst, plain(v))
	}
	dst = append(dst, byte(v.Kind))
	for _, item := range v.Items {
		if v.Kind == '{' {
			dst = append(appendString(dst, item.Key), ':')
		}
		dst = append(appendTree(dst, item), ',')
	}
	dst = bytes.TrimSuffix(dst, []byte(","))
	if v.Kind == '{' {
		return append(dst, '}')
	}
	return append(dst, ']')
}

// appendJSON writes a value without white space, and sorts its members.
func appendJSON(dst []byte, value any) []byte {
	switch value := value.(type) {
	case map[string]any:
		dst = append(dst, '{')
		for _, name := range sortedKeys(value) {
			dst = append(appendString(dst, name), ':')
			dst = append(appendJSON(dst, value[name]), ',')
		}
		return append(bytes.TrimSuffix(dst, []byte(",")), '}')
	case []any:
		dst = append(dst, '[')
		for _, item := range value {
			dst = append(appendJSON(dst, item), ',')
		}
		return append(bytes.TrimSuffix(dst, []byte(",")), ']')
	case string:
		return appendString(dst, value)
	case json.Number:
		return append(dst, value...)
	case nil:
		return append(dst, "null"...)
	}
	return fmt.Append(dst, value)
}

// appendString quotes text as Confluent does, which unlike Go's libraries writes hexadecimal digits in upper case.
func appendString(dst []byte, text string) []byte {
	prefix := jsonscan.PlainPrefix(text)
	dst = append(append(dst, '"'), text[:prefix]...)
	for _, c := range []byte(text[prefix:]) {
		if i := strings.IndexByte("\"\\\b\f\n\r\t", c); i >= 0 {
			dst = append(dst, '\\', `"\bfnrt`[i])
		} else if c < ' ' {
			dst = fmt.Appendf(dst, `\u%04X`, c)
		} else {
			dst = append(dst, c)
		}
	}
	return append(dst, '"')
}

func sortedKeys[V any](m map[string]V) []string {
	keys := slices.AppendSeq(make([]string, 0, len(m)), maps.Keys(m))
	slices.Sort(keys)
	return keys
}

// compact removes the white space and the needless escapes of a record. Numbers keep their spelling.
func compact(text []byte) ([]byte, error) {
	// Format refuses duplicate names. Looking for them twice would only cost time.
	r := jsonscan.Open(text, true)
	defer r.Close()
	for {
		if _, err := r.ReadToken(); err != nil {
			return nil, jsonError(&r.Decoder, err)
		}
		if r.StackDepth() > format.MaxDepth {
			return nil, jsonError(&r.Decoder, errTooDeep)
		}
		kind, tokens := r.StackIndex(r.StackDepth())
		if kind == 0 {
			break
		}
		if kind == '{' && tokens > 2*maxValues {
			return nil, jsonError(&r.Decoder, fmt.Errorf("more than %d properties", maxValues))
		}
	}
	if err := expectEnd(r); err != nil {
		return nil, err
	}
	line, err := jsontext.AppendFormat(nil, text)
	if err != nil {
		return nil, jsonError(&r.Decoder, err)
	}
	return line, nil
}

// valueKey returns a text that is equal for two values if JSON Schema calls them equal, such as 1 and 1.0.
func valueKey(value any) string {
	return string(appendJSON(nil, withoutSpelling(value)))
}

// withoutSpelling copies a value, and writes each number as its significant digits and an exponent.
func withoutSpelling(value any) any {
	switch value := value.(type) {
	case map[string]any:
		object := make(map[string]any, len(value))
		for name, member := range value {
			object[name] = withoutSpelling(member)
		}
		return object
	case []any:
		items := make([]any, len(value))
		for i, item := range value {
			items[i] = withoutSpelling(item)
		}
		return items
	case json.Number:
		sign, digits, scale := splitNumber(string(value))
		significant := strings.TrimRight(digits, "0")
		if significant == "" {
			return json.Number("0")
		}
		return json.Number(sign + significant + "e" + strconv.Itoa(len(digits)-len(significant)-scale))
	}
	return value
}

// pointer joins names to a JSON pointer for a message, and shortens those that are very long.
func pointer(names ...string) string {
	var path []byte
	for _, name := range names {
		path = fmt.Appendf(path, "%.200s", jsontext.Pointer("").AppendToken(name))
	}
	return string(path)
}
