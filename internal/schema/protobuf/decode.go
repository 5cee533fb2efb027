package protobuf

import (
	"bytes"
	"cmp"
	"encoding/base64"
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"slices"
	"strconv"
	"sync"

	"github.com/go-json-experiment/json/jsontext"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/fieldmaskpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/zue-log/zue/internal/schema/format"
	"github.com/zue-log/zue/internal/schema/jsonscan"
)

// Decode implements [format.Schema].
func (s *schema) Decode(payload []byte, maxBytes int) ([]byte, string, error) {
	descriptor, data, err := s.readIndexes(payload)
	// The registry client of KafkaJS writes no indexes, so its payloads begin with the tag of a field.
	const lowestTag = 1 << 3
	if err != nil && len(payload) > 0 && payload[0] >= lowestTag && s.root.Messages().Len() > 0 {
		descriptor, data, err = s.root.Messages().Get(0), payload, nil
	}
	if err != nil {
		return nil, "", err
	}
	root := s.types.message(descriptor)
	check := wireCheck{types: s.types}
	if err := check.message(root, data, 1); err != nil {
		return nil, "", err
	}
	const tooLong = "the record's JSON is longer than %d bytes"
	if check.nameBytes > maxBytes {
		return nil, "", fmt.Errorf(tooLong, maxBytes)
	}
	d := decoders.Get().(*decoder)
	*d = decoder{types: s.types, out: slices.Grow(d.out[:0], check.nameBytes+len(data)*5/4), stack: d.stack[:0]}
	d.message(root, []occurrence{{value: data}})
	text, err := d.out, cmp.Or(d.err, d.missing)
	if max(len(data), len(text)) <= jsonscan.MaxPooledBytes {
		text = bytes.Clone(text)
		decoders.Put(d)
	}
	switch {
	case err != nil:
		return nil, "", err
	case len(text) > maxBytes:
		return nil, "", fmt.Errorf(tooLong, maxBytes)
	case descriptor == s.root.Messages().Get(0):
		return text, "", nil
	}
	return text, string(descriptor.FullName()), nil
}

// readIndexes returns the type of a payload, and the rest of the payload. The indexes are the path to the type through
// the nested messages, as zigzag varints after their count. A count of zero is short for the path [0].
func (s *schema) readIndexes(payload []byte) (protoreflect.MessageDescriptor, []byte, error) {
	count, size := binary.Varint(payload)
	if size <= 0 || count < 0 || count > format.MaxDepth {
		return nil, nil, errIndexes
	}
	if count > 0 { // otherwise the zero is read again, as the index
		payload = payload[size:]
	}
	var message protoreflect.MessageDescriptor
	candidates := s.root.Messages()
	for range max(count, 1) {
		index, size := binary.Varint(payload)
		if size <= 0 {
			return nil, nil, errIndexes
		}
		payload = payload[size:]
		if index < 0 || index >= int64(candidates.Len()) {
			return nil, nil, fmt.Errorf("message index %d: the schema has no such message", index)
		}
		message = candidates.Get(int(index))
		if message.IsMapEntry() {
			message = displacedMessage(message)
		}
		if message == nil {
			return nil, nil, fmt.Errorf("message index %d: refers to the entries of a map", index)
		}
		candidates = message.Messages()
	}
	return message, payload, nil
}

// displacedMessage returns the message that a client meant with the index of a map's entry type, or nil if there is
// more than one possibility. Clients disagree about how entry types count.
func displacedMessage(entry protoreflect.MessageDescriptor) protoreflect.MessageDescriptor {
	parent, ok := entry.Parent().(protoreflect.MessageDescriptor)
	if !ok {
		return nil
	}
	declared := declaredMessages(parent)
	if entry.Index() < declared {
		// Confluent's Node.js client uploads entry types, but does not count them.
		others := slices.DeleteFunc(slices.Collect(all(parent.Messages())), protoreflect.MessageDescriptor.IsMapEntry)
		if entry.Index() < len(others) {
			return others[entry.Index()]
		}
		return nil
	}
	// The Go client counts them at their positions in its .proto file, which the canonical text does not preserve.
	isLast := entry.Index() == parent.Messages().Len()-1
	if declared == 1 || declared > 1 && isLast {
		return parent.Messages().Get(declared - 1)
	}
	return nil
}

// decoder converts a message that has passed [wireCheck] to JSON. That check also bounds the work, so the decoder simply
// continues after an error.
type decoder struct {
	types *types
	out   []byte
	stack []occurrence // of the messages that are being converted
	err   error
	requiredFields
}

var decoders = sync.Pool{New: func() any { return new(decoder) }}

// occurrence is one appearance of a field in a message. A field can occur several times, and in any order: lists are
// joined, messages are merged, and otherwise the last value counts.
type occurrence struct {
	field    *fieldType
	value    []byte
	position int // keeps the order of a field's occurrences, because a stable sort is several times as slow
}

// requiredFields remembers the first required field that is missing. Like Go's library, it ignores those in an Any.
type requiredFields struct {
	anyDepth int
	missing  error
}

func (r *requiredFields) notSet(f *fieldType) {
	if r.anyDepth == 0 && r.missing == nil {
		r.missing = fmt.Errorf("required field %.1000s not set", f.descriptor.FullName())
	}
}

func (d *decoder) fail(err error) { d.err = cmp.Or(d.err, err) }

// push splits the parts of a message into fields, which it puts on the stack and returns in the order of the JSON.
func (d *decoder) push(m *messageType, parts []occurrence) []occurrence {
	base, sorted := len(d.stack), true
	for _, part := range parts {
		for data := part.value; len(data) > 0; {
			number, _, value, size := consumeField(data)
			data = data[size:]
			f := m.field(number)
			if len(value) == 0 && f.isNumber() {
				continue // an empty packed list has no cost, so it must not take memory
			}
			sorted = sorted && (len(d.stack) == base || d.stack[len(d.stack)-1].field.index <= f.index)
			d.stack = append(d.stack, occurrence{f, value, len(d.stack)})
		}
	}
	fields := d.stack[base:]
	if m.hasOneofs && len(fields) > 1 {
		fields = withoutReplaced(fields)
	}
	if !sorted {
		slices.SortFunc(fields, func(a, b occurrence) int {
			return cmp.Or(a.field.index-b.field.index, a.position-b.position)
		})
	}
	return fields
}

// withoutReplaced removes each occurrence that is followed by another field of the same oneof.
func withoutReplaced(fields []occurrence) []occurrence {
	last := map[int]*fieldType{} // for each oneof; nil as soon as a second field has been found
	for i, o := range slices.Backward(fields) {
		if o.field.oneof == 0 {
			continue
		}
		if winner, found := last[o.field.oneof]; found && winner != o.field {
			fields[i].field = nil
		}
		last[o.field.oneof] = fields[i].field
	}
	return slices.DeleteFunc(fields, func(o occurrence) bool { return o.field == nil })
}

// cutField separates the occurrences of f at the beginning of fields from the rest.
func cutField(fields []occurrence, f *fieldType) (own, rest []occurrence) {
	count := 0
	for count < len(fields) && fields[count].field == f {
		count++
	}
	return fields[:count], fields[count:]
}

// lastValue returns the value of a scalar. It is empty, which stands for zero, if the field does not occur.
func lastValue(own []occurrence) []byte {
	if len(own) == 0 {
		return nil
	}
	return own[len(own)-1].value
}

// finish ends an object or an array, in which each item was followed by a comma.
func (d *decoder) finish(bracket byte) {
	if last := len(d.out) - 1; d.out[last] == ',' {
		d.out = d.out[:last]
	}
	d.out = append(d.out, bracket)
}

func (d *decoder) message(m *messageType, parts []occurrence) {
	if m.form == formText {
		d.text(m, parts)
		return
	}
	base := len(d.stack)
	fields := d.push(m, parts)
	switch m.form {
	case formObject:
		d.out = append(d.out, '{')
		d.members(m, fields)
	case formAny:
		url, value := cutField(fields, m.fields[0])
		d.anyValue(m, lastValue(url), lastValue(value))
	case formField:
		d.field(m.fields[0], fields)
	case formValue:
		d.freeValue(fields)
	}
	d.stack = d.stack[:base]
}

// members writes the fields of a message, and ends its object.
func (d *decoder) members(m *messageType, fields []occurrence) {
	declared := m.descriptor.Fields().Len()
	for i := 0; i < declared || len(fields) > 0; i++ {
		if i >= declared {
			i = fields[0].field.index // the cost of a message does not include its absent extensions
		}
		f := m.fields[i]
		var own []occurrence
		own, fields = cutField(fields, f)
		if len(own) == 0 && f.hasPresence {
			if f.isRequired {
				d.notSet(f)
			}
			continue
		}
		d.out = append(d.out, f.key...)
		d.field(f, own)
		d.out = append(d.out, ',')
	}
	d.finish('}')
}

func (d *decoder) field(f *fieldType, own []occurrence) {
	switch {
	case f.isMap:
		d.entries(d.types.content(f), own)
	case f.isList:
		d.list(f, own)
	case f.isMessage():
		d.message(d.types.content(f), own)
	default:
		d.scalar(f, lastValue(own))
	}
}

func (d *decoder) list(f *fieldType, own []occurrence) {
	d.out = append(d.out, '[')
	for i, item := range own {
		switch {
		case f.isNumber():
			for data := item.value; len(data) > 0; {
				size := d.scalar(f, data)
				data = data[size:]
				d.out = append(d.out, ',')
			}
			continue
		case f.isMessage():
			d.message(d.types.content(f), own[i:i+1])
		default:
			d.scalar(f, item.value)
		}
		d.out = append(d.out, ',')
	}
	d.finish(']')
}

// entries writes a map, sorted by key. Of several entries with the same key, the last one counts.
func (d *decoder) entries(entry *messageType, own []occurrence) {
	type keyed struct {
		key   mapKey
		index int
	}
	keyField, valueField := entry.fields[0], entry.fields[1]
	base := len(d.stack)
	order := make([]keyed, len(own))
	for i := range own {
		key, _ := cutField(d.push(entry, own[i:i+1]), keyField)
		order[i].index = i
		if keyField.isNumber() {
			order[i].key.integer, _ = readNumber(keyField, lastValue(key))
		} else {
			order[i].key.text = string(lastValue(key))
		}
		d.stack = d.stack[:base]
	}
	slices.SortFunc(order, func(a, b keyed) int {
		return cmp.Or(keyField.compareKeys(a.key, b.key), b.index-a.index)
	})
	d.out = append(d.out, '{')
	for _, p := range slices.CompactFunc(order, func(a, b keyed) bool { return a.key == b.key }) {
		key, value := cutField(d.push(entry, own[p.index:p.index+1]), keyField)
		start := len(d.out)
		d.scalar(keyField, lastValue(key))
		if d.out[start] != '"' {
			d.out = append(slices.Insert(d.out, start, '"'), '"')
		}
		d.out = append(d.out, ':')
		d.field(valueField, value)
		d.out = append(d.out, ',')
		d.stack = d.stack[:base]
	}
	d.finish('}')
}

func (d *decoder) anyValue(m *messageType, url, value []byte) {
	d.out = append(d.out, '{')
	if len(url) == 0 {
		d.finish('}')
		return
	}
	content, _ := d.types.byURL(string(url)) // wireCheck has found it
	d.out = append(d.out, `"@type":`...)
	d.scalar(m.fields[0], url)
	d.out = append(d.out, ',')
	d.anyDepth++
	parts := []occurrence{{value: value}}
	if content.form == formObject {
		d.members(content, d.push(content, parts))
	} else {
		d.out = append(d.out, `"value":`...)
		d.message(content, parts)
		d.finish('}')
	}
	d.anyDepth--
}

// freeValue writes a google.protobuf.Value.
func (d *decoder) freeValue(fields []occurrence) {
	if len(fields) == 0 {
		d.fail(errors.New("google.protobuf.Value: none of the oneof fields is set"))
		return
	}
	f := fields[0].field
	if f.kind == protoreflect.DoubleKind {
		bits, _ := readNumber(f, lastValue(fields))
		if number := math.Float64frombits(bits); math.IsNaN(number) || math.IsInf(number, 0) {
			d.fail(fmt.Errorf("%s: invalid %v value", f.descriptor.FullName(), number))
		}
	}
	d.field(f, fields)
}

// newTextMessage returns an empty message of a type that has [formText].
func newTextMessage(m *messageType) proto.Message {
	switch m.descriptor.Name() {
	case "Timestamp":
		return new(timestamppb.Timestamp)
	case "Duration":
		return new(durationpb.Duration)
	}
	return new(fieldmaskpb.FieldMask)
}

func (d *decoder) text(m *messageType, parts []occurrence) {
	message := newTextMessage(m)
	for _, part := range parts {
		_ = proto.UnmarshalOptions{Merge: true}.Unmarshal(part.value, message) // wireCheck has read the part
	}
	out, err := protojson.MarshalOptions{AllowPartial: true}.MarshalAppend(d.out, message)
	if err != nil {
		d.fail(libraryError(err))
		return
	}
	d.out = out
}

// readNumber is like consumeNumber, but decodes an integer, and extends its sign to 64 bits.
func readNumber(f *fieldType, data []byte) (uint64, int) {
	number, size := consumeNumber(f.wireType, data)
	switch f.kind {
	case protoreflect.BoolKind:
		number = min(number, 1)
	case protoreflect.Int32Kind, protoreflect.Sfixed32Kind, protoreflect.EnumKind:
		number = uint64(int32(number))
	case protoreflect.Uint32Kind:
		number = uint64(uint32(number))
	case protoreflect.Sint32Kind:
		number = uint64(protowire.DecodeZigZag(number & math.MaxUint32))
	case protoreflect.Sint64Kind:
		number = uint64(protowire.DecodeZigZag(number))
	}
	return number, size
}

// scalar writes the first value in data, and returns its size.
func (d *decoder) scalar(f *fieldType, data []byte) int {
	switch f.kind {
	case protoreflect.StringKind:
		var err error
		d.out, err = jsontext.AppendQuote(d.out, data)
		if err != nil {
			d.fail(invalidUTF8(f))
		}
		return len(data)
	case protoreflect.BytesKind:
		d.out = append(base64.StdEncoding.AppendEncode(append(d.out, '"'), data), '"')
		return len(data)
	}
	number, size := readNumber(f, data)
	d.out = appendNumber(d.out, f, number)
	return size
}

func appendNumber(dst []byte, f *fieldType, number uint64) []byte {
	switch f.kind {
	case protoreflect.BoolKind:
		return strconv.AppendBool(dst, number != 0)
	case protoreflect.FloatKind:
		return appendFloat(dst, float64(math.Float32frombits(uint32(number))), 32)
	case protoreflect.DoubleKind:
		return appendFloat(dst, math.Float64frombits(number), 64)
	case protoreflect.Int64Kind, protoreflect.Sint64Kind, protoreflect.Sfixed64Kind:
		return append(strconv.AppendInt(append(dst, '"'), int64(number), 10), '"')
	case protoreflect.Uint64Kind, protoreflect.Fixed64Kind:
		return append(strconv.AppendUint(append(dst, '"'), number, 10), '"')
	case protoreflect.EnumKind:
		if f.isNull() {
			return append(dst, "null"...)
		}
		if value := f.descriptor.Enum().Values().ByNumber(protoreflect.EnumNumber(number)); value != nil {
			return append(append(append(dst, '"'), value.Name()...), '"')
		}
	}
	return strconv.AppendInt(dst, int64(number), 10)
}

// appendFloat spells a number as JavaScript does, with an exponent only below 1e-6 and from 1e21.
func appendFloat(dst []byte, number float64, bits int) []byte {
	low, high := 1e-6, 1e21
	if bits == 32 {
		low, high = float64(float32(low)), float64(float32(high))
	}
	switch size := math.Abs(number); {
	case math.IsNaN(number):
		return append(dst, `"NaN"`...)
	case math.IsInf(number, 1):
		return append(dst, `"Infinity"`...)
	case math.IsInf(number, -1):
		return append(dst, `"-Infinity"`...)
	case size == 0 || size >= low && size < high:
		return strconv.AppendFloat(dst, number, 'f', -1, bits)
	}
	dst = strconv.AppendFloat(dst, number, 'e', -1, bits)
	if end := len(dst); string(dst[end-4:end-1]) == "e-0" {
		return append(dst[:end-2], dst[end-1])
	}
	return dst
}
