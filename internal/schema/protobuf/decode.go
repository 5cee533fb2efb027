package protobuf

import (
	"bytes"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"slices"

	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/dynamicpb"

	"github.com/zue-log/zue/internal/schema/format"
)

// The cost of a record estimates the bytes of memory that dynamicpb and protojson need for it. Work that takes only
// time is charged too, so that one limit bounds both.
const (
	maxCost       = 64 << 20
	messageCost   = 512
	valueCost     = 96
	visitCost     = 16   // for a field that is looked at, but has no value
	textCost      = 4    // for a byte of JSON
	slowFloatCost = 8192 // see isSlowFloat
)

const anyName = "google.protobuf.Any"

var (
	errTooCostly = fmt.Errorf("converting the message would take more than %d MiB of memory", maxCost>>20)
	errTooDeep   = fmt.Errorf("values are nested more than %d deep", format.MaxDepth)
	errIndexes   = errors.New("the payload does not begin with valid message indexes")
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
	check := wireCheck{symbols: s.symbols}
	if err := check.message(descriptor, data, 1); err != nil {
		return nil, "", err
	}
	const tooLong = "the record's JSON is longer than %d bytes"
	if check.nameBytes > maxBytes {
		return nil, "", fmt.Errorf(tooLong, maxBytes)
	}
	message := dynamicpb.NewMessage(descriptor)
	reader := proto.UnmarshalOptions{Resolver: s.symbols, AllowPartial: true} // protojson checks required fields
	if err := reader.Unmarshal(data, message); err != nil {
		return nil, "", libraryError(err)
	}
	writer := protojson.MarshalOptions{Resolver: s.symbols, UseProtoNames: true, EmitDefaultValues: true}
	text, err := writer.Marshal(message)
	if err != nil {
		return nil, "", libraryError(err)
	}
	var compact bytes.Buffer // protojson adds spaces that vary between builds
	if err := json.Compact(&compact, text); err != nil {
		return nil, "", err
	}
	if compact.Len() > maxBytes {
		return nil, "", fmt.Errorf(tooLong, maxBytes)
	}
	if descriptor == s.root.Messages().Get(0) {
		return compact.Bytes(), "", nil
	}
	return compact.Bytes(), string(descriptor.FullName()), nil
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

// wireCheck reads an encoded message before the library does. It limits depth and cost, and refuses unknown fields,
// which protojson would drop silently.
type wireCheck struct {
	symbols *symbols
	// isDescriptor is set for a FileDescriptorProto, which may have unknown options and is not converted to JSON.
	isDescriptor bool
	cost         int
	nameBytes    int // the JSON for the fields that are shown even if the payload does not have them
	anyCount     int // the messages of type Any so far
}

func (c *wireCheck) message(message protoreflect.MessageDescriptor, data []byte, depth int) error {
	if depth > format.MaxDepth {
		return errTooDeep
	}
	c.chargeMessage(message)
	var firstTwo [2][]byte // the key and value of a map entry, or the type and value of an Any
	holdsAny := map[protowire.Number]bool{}
	for len(data) > 0 && c.cost <= maxCost {
		number, wireType, value, size := consumeField(data)
		if size < 0 {
			return fmt.Errorf("%s: %w", message.FullName(), libraryError(protowire.ParseError(size)))
		}
		data = data[size:]
		field := c.symbols.field(message, number)
		if field == nil && c.isDescriptor {
			continue
		}
		if field == nil {
			return fmt.Errorf("%s: the record has field %d, which is not in the schema", message.FullName(), number)
		}
		before := c.anyCount
		if err := c.field(field, wireType, value, depth); err != nil {
			return err
		}
		if c.anyCount > before && field.Cardinality() != protoreflect.Repeated {
			// The library would merge both, and could combine a type and a value that were not checked together.
			if holdsAny[number] {
				return fmt.Errorf("%s: contains an Any, and occurs twice", field.FullName())
			}
			holdsAny[number] = true
		}
		if number <= 2 {
			firstTwo[number-1] = value
		}
	}
	if message.IsMapEntry() && firstTwo[1] == nil {
		if value := message.Fields().ByNumber(2); value != nil && value.Message() != nil {
			c.chargeMessage(value.Message()) // a missing value is shown as an empty message
		}
	}
	if c.cost > maxCost {
		return errTooCostly
	}
	if message.FullName() == anyName && !c.isDescriptor {
		return c.anyValue(string(firstTwo[0]), firstTwo[1], depth)
	}
	return nil
}

// consumeField is like [protowire.ConsumeField], but also returns the value, without a length or an end marker.
func consumeField(data []byte) (number protowire.Number, wireType protowire.Type, value []byte, size int) {
	number, wireType, size = protowire.ConsumeField(data)
	if size < 0 {
		return 0, 0, nil, size
	}
	_, _, tagSize := protowire.ConsumeTag(data)
	value = data[tagSize:size]
	switch wireType {
	case protowire.BytesType:
		value, _ = protowire.ConsumeBytes(value)
	case protowire.StartGroupType:
		value, _ = protowire.ConsumeGroup(number, value)
	}
	return number, wireType, value, size
}

func (c *wireCheck) chargeMessage(message protoreflect.MessageDescriptor) {
	if message.IsMapEntry() && message.Fields().Len() == 2 {
		c.cost += valueCost
		return
	}
	c.cost += messageCost
	if c.isDescriptor {
		c.cost += messageCost // linking copies a descriptor
		return
	}
	if wellKnown(message.FullName()) != nil {
		return
	}
	for field := range all(message.Fields()) {
		c.cost += visitCost
		if !field.HasPresence() {
			size := len(field.Name()) + len(`"":0,`)
			if field.Enum() != nil && !field.IsList() {
				size += len(field.Enum().Values().Get(0).Name())
			}
			c.nameBytes += len(field.Name()) + len(`"":0,`)
			c.cost += visitCost + textCost*size
		}
	}
}

func (c *wireCheck) anyValue(url string, value []byte, depth int) error {
	c.anyCount++
	if url == "" && len(value) == 0 {
		return nil
	}
	content, err := c.symbols.FindMessageByURL(url)
	if err != nil {
		return fmt.Errorf("an Any has the type %.300q, which is not in the schema or its imports", url)
	}
	return c.message(content.Descriptor(), value, depth+1)
}

func (c *wireCheck) field(field protoreflect.FieldDescriptor, actual protowire.Type, value []byte, depth int) error {
	expected := wireTypeOf(field)
	isNumber := expected != protowire.BytesType && expected != protowire.StartGroupType
	isPacked := isNumber && field.IsList() && actual == protowire.BytesType
	if actual != expected && !isPacked {
		return fmt.Errorf("%s: the record has wire type %d, which does not match the type %s",
			field.FullName(), actual, typeName(field))
	}
	c.cost += oneofCost(field)
	if field.HasPresence() || field.IsExtension() {
		c.cost += textCost * len(field.TextName())
	}
	switch {
	case isNumber:
		return c.numbers(field, value)
	case expected == protowire.StartGroupType:
		c.cost += textCost * len(value) // each enclosing group has to search these bytes for its end
		return c.message(field.Message(), value, depth+1)
	case field.Message() != nil:
		return c.message(field.Message(), value, depth+1)
	case field.Kind() == protoreflect.BytesKind:
		c.cost += valueCost + textCost*len(value)*4/3
	default:
		c.cost += valueCost + textCost*len(value)
		for _, b := range value {
			if b < ' ' || b == '"' || b == '\\' {
				c.cost += textCost * len("u0000")
			}
		}
	}
	return nil
}

// numbers charges for one number, or for a packed list.
func (c *wireCheck) numbers(field protoreflect.FieldDescriptor, data []byte) error {
	wireType := wireTypeOf(field)
	for len(data) > 0 && c.cost <= maxCost {
		size := protowire.ConsumeFieldValue(field.Number(), wireType, data)
		if size < 0 {
			return fmt.Errorf("%s: %w", field.FullName(), libraryError(protowire.ParseError(size)))
		}
		c.cost += valueCost
		if field.Enum() != nil {
			number, _ := protowire.ConsumeVarint(data)
			if value := field.Enum().Values().ByNumber(protoreflect.EnumNumber(number)); value != nil {
				c.cost += textCost * len(value.Name())
			}
		}
		data = data[size:]
	}
	return nil
}

// oneofCost is the cost of clearing the other fields of a field's oneof.
func oneofCost(field protoreflect.FieldDescriptor) int {
	if oneof := field.ContainingOneof(); oneof != nil {
		return visitCost * oneof.Fields().Len()
	}
	return 0
}

func wireTypeOf(field protoreflect.FieldDescriptor) protowire.Type {
	switch encoding(field) {
	case protoreflect.Int64Kind, protoreflect.Sint64Kind:
		return protowire.VarintType
	case protoreflect.Fixed32Kind, protoreflect.FloatKind:
		return protowire.Fixed32Type
	case protoreflect.Fixed64Kind, protoreflect.DoubleKind:
		return protowire.Fixed64Type
	case protoreflect.GroupKind:
		return protowire.StartGroupType
	}
	return protowire.BytesType
}
