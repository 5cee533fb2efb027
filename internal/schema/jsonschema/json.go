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

// orderedObject is a JSON object that remembers the order of its members.
type orderedObject struct {
	names  []string
	values map[string]any
}

// jsonReader converts JSON to nil, bool, string, json.Number, []any and map[string]any.
type jsonReader struct {
	*jsonscan.Reader
	keepOrder       bool // return an orderedObject instead of a map
	allowDuplicates bool // of two members with one name, keep the position of the first and the value of the last
	values          int  // how many values all calls have read
}

func (r *jsonReader) read(text []byte) (any, error) {
	r.Reader = jsonscan.Open(text, true) // object finds duplicate names in its own map
	defer r.Close()
	if err := r.next(); err != nil {
		return nil, jsonError(&r.Decoder, err)
	}
	value, err := r.value()
	if err != nil {
		return nil, jsonError(&r.Decoder, err)
	}
	return value, expectEnd(r.Reader)
}

// value converts the value whose first token has just been read.
func (r *jsonReader) value() (any, error) {
	r.values++
	if r.values > maxValues {
		return nil, fmt.Errorf("more than %d values", maxValues)
	}
	switch r.Kind {
	case '{':
		return r.object()
	case '[':
		return r.array()
	case '"':
		return r.Text, nil
	case '0':
		return canonicalNumber(r.Text)
	case 't', 'f':
		return r.Kind == 't', nil
	}
	return nil, nil
}

func (r *jsonReader) array() (any, error) {
	items := []any{}
	for {
		if err := r.next(); err != nil || r.Kind == ']' {
			return items, err
		}
		item, err := r.value()
		if err != nil {
			return nil, err
		}
		items = append(items, item)
	}
}

func (r *jsonReader) object() (any, error) {
	object := orderedObject{values: map[string]any{}}
	for {
		if err := r.next(); err != nil {
			return nil, err
		}
		if r.Kind == '}' {
			break
		}
		name := r.Text
		_, seen := object.values[name]
		if seen && !r.allowDuplicates {
			return nil, &jsontext.SyntacticError{
				ByteOffset: r.InputOffset() - int64(len(r.Raw)), JSONPointer: r.StackPointer(), Err: jsontext.ErrDuplicateName,
			}
		}
		if r.keepOrder && !seen {
			object.names = append(object.names, name)
		}
		if err := r.next(); err != nil {
			return nil, err
		}
		value, err := r.value()
		if err != nil {
			return nil, err
		}
		object.values[name] = value
	}
	if r.keepOrder {
		return object, nil
	}
	return object.values, nil
}

func (r *jsonReader) next() error { return checkDepth(r.Reader, r.Next()) }

// checkDepth returns err, which is the result of reading a token, unless that token is nested too deeply.
func checkDepth(r *jsonscan.Reader, err error) error {
	if r.StackDepth() > format.MaxDepth {
		return fmt.Errorf("nested more than %d levels deep", format.MaxDepth)
	}
	return err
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

// canonicalNumber spells a valid JSON number as Java's BigDecimal does, which keeps all digits: 1.50e3 is 1.50E+3.
func canonicalNumber(text string) (json.Number, error) {
	sign, digits, scale := splitNumber(text)
	magnitude := len(digits) - 1 - scale // the power of ten of the first digit
	switch {
	case len(digits) > maxDigits || max(magnitude, -magnitude) > maxDigits:
		return "", fmt.Errorf("number %.40s: its digits and its exponent are limited to %d", text, maxDigits)
	case scale == 0:
	case scale < 0 || magnitude < -6:
		digits = fmt.Sprintf("%sE%+d", strings.TrimSuffix(digits[:1]+"."+digits[1:], "."), magnitude)
	case magnitude >= 0:
		digits = digits[:magnitude+1] + "." + digits[magnitude+1:]
	default:
		digits = "0." + strings.Repeat("0", -magnitude-1) + digits
	}
	return json.Number(sign + digits), nil
}

// appendJSON writes a value without white space. It sorts the members of a map, but not of an orderedObject.
func appendJSON(dst []byte, value any) []byte {
	switch value := value.(type) {
	case map[string]any:
		return appendJSON(dst, orderedObject{sortedKeys(value), value})
	case orderedObject:
		dst = append(dst, '{')
		for _, name := range value.names {
			dst = append(appendString(dst, name), ':')
			dst = append(appendJSON(dst, value.values[name]), ',')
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
	plain := jsonscan.PlainPrefix(text)
	dst = append(append(dst, '"'), text[:plain]...)
	for _, c := range []byte(text[plain:]) {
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
		_, err := r.ReadToken()
		if err := checkDepth(r, err); err != nil {
			return nil, jsonError(&r.Decoder, err)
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
