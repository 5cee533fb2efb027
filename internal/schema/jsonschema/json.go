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
	keepOrder       bool // return an orderedObject instead of a map
	allowDuplicates bool // of two members with one name, keep the position of the first and the value of the last
	values          int  // how many values all calls have read
}

func (r *jsonReader) read(text []byte) (any, error) {
	decoder := jsontext.NewDecoder(bytes.NewBuffer(text), jsontext.AllowDuplicateNames(r.allowDuplicates))
	value, err := r.value(decoder)
	if err != nil {
		return nil, jsonError(decoder, err)
	}
	return value, expectEnd(decoder)
}

func (r *jsonReader) value(decoder *jsontext.Decoder) (any, error) {
	token, err := nextToken(decoder)
	if err != nil {
		return nil, err
	}
	r.values++
	if r.values > maxValues {
		return nil, fmt.Errorf("more than %d values", maxValues)
	}
	switch token.Kind() {
	case '{':
		return r.object(decoder)
	case '[':
		items := []any{}
		for decoder.PeekKind() != ']' {
			item, err := r.value(decoder)
			if err != nil {
				return nil, err
			}
			items = append(items, item)
		}
		_, err := decoder.ReadToken()
		return items, err
	case '"':
		return token.String(), nil
	case '0':
		return canonicalNumber(token.String())
	case 't', 'f':
		return token.Bool(), nil
	}
	return nil, nil
}

func (r *jsonReader) object(decoder *jsontext.Decoder) (any, error) {
	object := orderedObject{values: map[string]any{}}
	for {
		token, err := decoder.ReadToken()
		if err != nil {
			return nil, err
		}
		if token.Kind() == '}' {
			break
		}
		name := token.String()
		if _, seen := object.values[name]; r.keepOrder && !seen {
			object.names = append(object.names, name)
		}
		object.values[name], err = r.value(decoder)
		if err != nil {
			return nil, err
		}
	}
	if r.keepOrder {
		return object, nil
	}
	return object.values, nil
}

func nextToken(decoder *jsontext.Decoder) (jsontext.Token, error) {
	token, err := decoder.ReadToken()
	if decoder.StackDepth() > format.MaxDepth {
		return token, fmt.Errorf("nested more than %d levels deep", format.MaxDepth)
	}
	return token, err
}

func expectEnd(decoder *jsontext.Decoder) error {
	end := decoder.InputOffset()
	if _, err := decoder.ReadToken(); !errors.Is(err, io.EOF) {
		return fmt.Errorf("unexpected text after the JSON value, which ends at byte %d", end)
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
	mantissa, exponentText, hasExponent := strings.Cut(strings.ToLower(text), "e")
	var exponent int64
	if hasExponent {
		// After an overflow, the result is the nearest 32-bit number, which is far beyond maxDigits too.
		exponent, _ = strconv.ParseInt(exponentText, 10, 32)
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
	case nil:
		return append(dst, "null"...)
	}
	return fmt.Append(dst, value)
}

// appendString quotes text as Confluent does, which unlike Go's libraries writes hexadecimal digits in upper case.
func appendString(dst []byte, text string) []byte {
	dst = append(dst, '"')
	for _, c := range []byte(text) {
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
	return slices.Sorted(maps.Keys(m))
}

// compact removes the white space and the needless escapes of a record. Numbers keep their spelling.
func compact(text []byte) ([]byte, error) {
	// Format refuses duplicate names. Looking for them twice would only cost time.
	decoder := jsontext.NewDecoder(bytes.NewBuffer(text), jsontext.AllowDuplicateNames(true))
	for {
		if _, err := nextToken(decoder); err != nil {
			return nil, jsonError(decoder, err)
		}
		kind, tokens := decoder.StackIndex(decoder.StackDepth())
		if kind == 0 {
			break
		}
		if kind == '{' && tokens > 2*maxValues {
			return nil, jsonError(decoder, fmt.Errorf("more than %d properties", maxValues))
		}
	}
	if err := expectEnd(decoder); err != nil {
		return nil, err
	}
	line, err := jsontext.AppendFormat(nil, text)
	if err != nil {
		return nil, jsonError(decoder, err)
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
