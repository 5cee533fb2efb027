package filter

import (
	"errors"
	"fmt"
	"strconv"
	"strings"
	"time"

	"cel.dev/cel-go/common/types"
	"cel.dev/cel-go/common/types/ref"
	"cel.dev/cel-go/interpreter"
	"github.com/go-json-experiment/json/jsontext"

	"github.com/zue-log/zue/internal/recordtext"
)

// evaluation is the state of a filter while it examines one record. It supplies the variables, each of which it builds
// when the expression first uses it.
type evaluation struct {
	budget
	record               *recordtext.Record
	keyField, valueField *field
	key, value, headers  ref.Val
	decodeErr            error // why a key or value that the expression has used could not be decoded with its schema
}

// Parent implements [interpreter.Activation].
func (e *evaluation) Parent() interpreter.Activation { return nil }

// ResolveName implements [interpreter.Activation].
func (e *evaluation) ResolveName(name string) (any, bool) {
	r := e.record
	switch name {
	case "value":
		if e.value == nil {
			e.value = e.load(e.valueField, r.Value, r.DecodedValue, "{[0tf")
		}
		return e.value, true
	case "key":
		// A key such as 42 or true stays a string, because users think of keys as text, and write key == "42".
		if e.key == nil {
			e.key = e.load(e.keyField, r.Key, r.DecodedKey, "{[")
		}
		return e.key, true
	case "headers":
		if e.headers == nil {
			e.headers = e.loadHeaders()
		}
		return e.headers, true
	case "topic":
		return types.String(r.Topic), true
	case "partition":
		return types.Int(r.Partition), true
	case "offset":
		return types.Int(r.Offset), true
	case "timestamp":
		return types.Timestamp{Time: time.UnixMilli(r.Timestamp).UTC()}, true
	}
	return nil, false
}

// load returns the variable for a key or value. Without a schema, data is parsed only if it is JSON of one of the
// kinds, which are written as [jsontext.Kind] does, with 0 for numbers.
func (e *evaluation) load(f *field, data []byte, decoded *recordtext.Decoded, kinds string) ref.Val {
	switch {
	case data == nil:
		return types.NullValue
	case decoded != nil && decoded.Err != nil:
		e.decodeErr = fmt.Errorf("cannot decode the %s: %w", f.name, decoded.Err)
	case decoded != nil || strings.ContainsRune(kinds, rune(jsontext.Value(data).Kind())):
		f.element = element{text: decoded.Or(data), field: f}
		if parsed, err := e.parse(&f.element); err == nil {
			return parsed
		}
	}
	e.spendOnCopy(len(data))
	return types.String(data)
}

// loadHeaders returns the variable headers. Of several headers with the same name, the last one counts.
func (e *evaluation) loadHeaders() ref.Val {
	headers := map[string]string{}
	for _, h := range e.record.Headers {
		e.spend(elementCost, memberMemory)
		e.spendOnCopy(len(h.Key) + len(h.Value))
		headers[string(h.Key)] = string(h.Value)
	}
	return types.NewStringStringMap(types.DefaultTypeAdapter, headers)
}

// element is a value inside a JSON object or array. It is parsed when the expression first uses it, so that
// `value.id == 7` needs little memory even if the value also has an array with a million elements.
type element struct {
	text   jsontext.Value // shares the record's memory
	field  *field         // nil inside an object or array that is used whole
	parsed ref.Val
}

// NativeToValue implements [types.Adapter] for the maps and lists that parse returns.
func (e *evaluation) NativeToValue(value any) ref.Val {
	el, ok := value.(*element)
	if !ok {
		return types.DefaultTypeAdapter.NativeToValue(value)
	}
	if el.parsed == nil {
		parsed, err := e.parse(el)
		if err != nil {
			return types.WrapErr(err)
		}
		el.parsed = parsed
	}
	return el.parsed
}

// errNotJSON says that a key or value only begins like JSON.
var errNotJSON = errors.New("invalid JSON")

// parse validates the JSON of an element, and converts its outermost level.
func (e *evaluation) parse(el *element) (ref.Val, error) {
	e.spend(len(el.text)/bytesPerCost, 0)
	s := recordtext.NewScanner(el.text)
	first := s.Peek()
	var container ref.Val
	var text []byte
	switch first {
	case '{':
		container = e.parseObject(&s, el.field)
	case '[':
		container = e.parseArray(&s)
	default:
		text = s.Value()
	}
	if !s.Finish() {
		return nil, errNotJSON
	}
	switch first {
	case '{', '[':
		return container, nil
	case '"':
		e.spend(0, len(text))
		return types.String(unquote(text)), nil
	case 'n':
		return types.NullValue, nil
	case 't', 'f':
		return types.Bool(first == 't'), nil
	}
	e.spend(0, len(text))
	return e.parseNumber(string(text)), nil
}

// parseObject converts a JSON object to a map. Of members with the same name, the last one counts. f may be nil.
func (e *evaluation) parseObject(s *recordtext.Scanner, f *field) ref.Val {
	e.spend(containerCost, containerMemory)
	var members map[string]any
	if f == nil || f.usedWhole {
		members = map[string]any{}
	}
	s.Elements(func(name []byte) {
		// The cost is the same without a map, so that users need not know when there is one.
		e.spend(2*elementCost, memberMemory+len(`""`)+len(name))
		text := s.Value()
		if members != nil {
			members[string(name)] = &element{text: text}
		} else if child := f.child(name); child != nil {
			child.element = element{text: text, field: child}
		}
	})
	if members == nil {
		return f
	}
	return types.NewStringInterfaceMap(e, members)
}

// parseArray converts a JSON array to a list.
func (e *evaluation) parseArray(s *recordtext.Scanner) ref.Val {
	e.spend(containerCost, containerMemory)
	var items []any
	s.Elements(func([]byte) {
		e.spend(elementCost, itemMemory)
		items = append(items, &element{text: s.Value()})
	})
	return types.NewDynamicList(e, items)
}

// unquote returns the content of a valid JSON string.
func unquote(text []byte) []byte {
	s := recordtext.NewScanner(text)
	return s.Unquote()
}

// parseNumber converts a valid JSON number. Integers of up to 64 bits keep all their digits.
func (e *evaluation) parseNumber(text string) ref.Val {
	const maxIntegerBytes = len("18446744073709551615")
	if len(text) <= maxIntegerBytes && !strings.Contains(text, ".") && exponentIndex(text) < 0 {
		if n, err := strconv.ParseInt(text, 10, 64); err == nil {
			return types.Int(n)
		}
		if n, err := strconv.ParseUint(text, 10, 64); err == nil {
			return types.Uint(n)
		}
	}
	e.spendOnFloat(text)
	n, _ := strconv.ParseFloat(text, 64) // a number that is too large becomes infinity
	return types.Double(n)
}
