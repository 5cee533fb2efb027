package filter

import (
	"bytes"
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
	"github.com/zue-log/zue/internal/schema/jsonscan"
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
		const validated = false
		if parsed, err := e.parse(&f.element, validated); err == nil {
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
		const validated = true // with the object or array around it
		parsed, err := e.parse(el, validated)
		if err != nil {
			return types.WrapErr(err)
		}
		el.parsed = parsed
	}
	return el.parsed
}

// errNotJSON says that a key or value only begins like JSON.
var errNotJSON = errors.New("invalid JSON")

// parse converts the outermost level of an element. validated says that the text is known to be JSON.
func (e *evaluation) parse(el *element, validated bool) (ref.Val, error) {
	e.spend(len(el.text)/bytesPerCost, 0)
	kind := el.text.Kind()
	if kind == '{' || kind == '[' {
		return e.parseContainer(el)
	}
	if !validated && !el.text.IsValid() {
		return nil, errNotJSON
	}
	text := bytes.TrimSpace(el.text)
	switch kind {
	case '"':
		e.spend(0, len(text))
		return types.String(jsonscan.Unquote(text)), nil
	case 'n':
		return types.NullValue, nil
	case 't', 'f':
		return types.Bool(kind == 't'), nil
	}
	e.spend(0, len(text))
	return e.parseNumber(string(text)), nil
}

// parseContainer converts a JSON object or array.
func (e *evaluation) parseContainer(el *element) (container ref.Val, err error) {
	e.spend(containerCost, containerMemory)
	const allowDuplicateNames = true
	r := jsonscan.Open(el.text, allowDuplicateNames)
	defer r.Close()
	if bracket, _ := r.ReadToken(); bracket.Kind() == '{' {
		container, err = e.parseMembers(r, el.field)
	} else {
		container, err = e.parseItems(r)
	}
	if err != nil {
		return nil, err
	}
	if _, err := r.ReadToken(); err != nil || !r.AtEnd() {
		return nil, errNotJSON
	}
	return container, nil
}

// parseMembers converts the members of an object to a map. Of those with the same name, the last one counts. f may be
// nil.
func (e *evaluation) parseMembers(r *jsonscan.Reader, f *field) (ref.Val, error) {
	var members map[string]any
	if f == nil || f.usedWhole {
		members = map[string]any{}
	}
	for r.More() {
		quoted, err := r.ReadValue()
		if err != nil {
			return nil, err
		}
		// The cost is the same without a map, so that users need not know when there is one.
		e.spend(2*elementCost, memberMemory+len(quoted))
		name := jsonscan.Unquote(quoted)
		text, err := r.ReadValue()
		if err != nil {
			return nil, err
		}
		if members != nil {
			members[string(name)] = &element{text: text}
		} else if child := f.child(name); child != nil {
			child.element = element{text: text, field: child}
		}
	}
	if members == nil {
		return f, nil
	}
	return types.NewStringInterfaceMap(e, members), nil
}

// parseItems converts the items of an array to a list.
func (e *evaluation) parseItems(r *jsonscan.Reader) (ref.Val, error) {
	var items []any
	for r.More() {
		e.spend(elementCost, itemMemory)
		text, err := r.ReadValue()
		if err != nil {
			return nil, err
		}
		items = append(items, &element{text: text})
	}
	return types.NewDynamicList(e, items), nil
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
