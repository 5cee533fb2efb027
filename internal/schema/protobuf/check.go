package protobuf

import (
	"errors"
	"fmt"
	"unicode/utf8"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/zue-log/zue/internal/schema/format"
	"github.com/zue-log/zue/internal/schema/jsonscan"
)

// The cost of a record is an upper estimate of the bytes of memory that its conversion needs. Work that takes only time
// is charged too, so that one limit bounds both.
const (
	maxCost       = 64 << 20
	messageCost   = 512
	valueCost     = 96
	visitCost     = 16   // for a field that is looked at, but has no value
	textCost      = 4    // for a byte of JSON
	slowFloatCost = 8192 // see isSlowFloat
)

var (
	errTooCostly = fmt.Errorf("converting the message would take more than %d MiB of memory", maxCost>>20)
	errTooDeep   = fmt.Errorf("values are nested more than %d deep", format.MaxDepth)
	errIndexes   = errors.New("the payload does not begin with valid message indexes")
)

// wireCheck reads an encoded message before it is converted. It limits depth and cost, and refuses malformed and
// unknown fields.
type wireCheck struct {
	types *types
	// isDescriptor is set for a FileDescriptorProto, which may have unknown options and is not converted to JSON.
	isDescriptor bool
	cost         int
	nameBytes    int // the JSON for the fields that are shown even if the payload does not have them
	anyCount     int // the messages of type Any so far
}

func (c *wireCheck) message(m *messageType, data []byte, depth int) error {
	if depth > format.MaxDepth {
		return errTooDeep
	}
	c.chargeMessage(m)
	var firstTwo [2][]byte // the key and value of a map entry, or the type and value of an Any
	var holdsAny map[protowire.Number]bool
	for len(data) > 0 && c.cost <= maxCost {
		number, wireType, value, size := consumeField(data)
		if size < 0 {
			return fmt.Errorf("%s: %w", m.descriptor.FullName(), libraryError(protowire.ParseError(size)))
		}
		data = data[size:]
		f := m.field(number)
		if f == nil && c.isDescriptor {
			continue
		}
		if f == nil {
			return fmt.Errorf("%s: the record has field %d, which is not in the schema", m.descriptor.FullName(), number)
		}
		before := c.anyCount
		if err := c.field(f, wireType, value, depth); err != nil {
			return err
		}
		if c.anyCount > before && !f.isList && !f.isMap {
			// Merging both could combine a type and a value that were not checked together.
			if holdsAny[number] {
				return fmt.Errorf("%s: contains an Any, and occurs twice", f.descriptor.FullName())
			}
			if holdsAny == nil {
				holdsAny = map[protowire.Number]bool{}
			}
			holdsAny[number] = true
		}
		if number <= 2 {
			firstTwo[number-1] = value
		}
	}
	if m.isMapEntry && firstTwo[1] == nil {
		if value := m.field(2); value != nil && value.isMessage() {
			c.chargeMessage(c.types.content(value)) // a missing value is shown as an empty message
		}
	}
	if c.cost > maxCost {
		return errTooCostly
	}
	if m.form == formAny && !c.isDescriptor {
		return c.anyValue(string(firstTwo[0]), firstTwo[1], depth)
	}
	return nil
}

// consumeField is like [protowire.ConsumeField], but also returns the value, without a length or an end marker.
func consumeField(data []byte) (number protowire.Number, wireType protowire.Type, value []byte, size int) {
	number, wireType, tagSize := protowire.ConsumeTag(data)
	if tagSize < 0 {
		return 0, 0, nil, tagSize
	}
	data = data[tagSize:]
	switch wireType {
	case protowire.BytesType:
		value, size = protowire.ConsumeBytes(data)
	case protowire.StartGroupType:
		value, size = protowire.ConsumeGroup(number, data)
	default:
		size = protowire.ConsumeFieldValue(number, wireType, data)
		value = data[:max(size, 0)]
	}
	if size < 0 {
		return 0, 0, nil, size
	}
	return number, wireType, value, tagSize + size
}

// consumeNumber returns the bits of the first number in data, or zero if there is none, and its size or an error code.
func consumeNumber(wireType protowire.Type, data []byte) (uint64, int) {
	switch wireType {
	case protowire.Fixed32Type:
		bits, size := protowire.ConsumeFixed32(data)
		return uint64(bits), size
	case protowire.Fixed64Type:
		return protowire.ConsumeFixed64(data)
	}
	return protowire.ConsumeVarint(data)
}

func (c *wireCheck) chargeMessage(m *messageType) {
	if c.isDescriptor && !m.isMapEntry {
		c.cost += 2 * messageCost // linking copies a descriptor
		return
	}
	c.cost += m.cost
	c.nameBytes += m.nameBytes
}

func (c *wireCheck) anyValue(url string, value []byte, depth int) error {
	c.anyCount++
	if url == "" && len(value) == 0 {
		return nil
	}
	content, err := c.types.byURL(url)
	if err != nil {
		return fmt.Errorf("an Any has the type %.300q, which is not in the schema or its imports", url)
	}
	return c.message(content, value, depth+1)
}

func (c *wireCheck) field(f *fieldType, actual protowire.Type, value []byte, depth int) error {
	isPacked := f.isNumber() && f.isList && actual == protowire.BytesType
	if actual != f.wireType && !isPacked {
		return fmt.Errorf("%s: the record has wire type %d, which does not match the type %s",
			f.descriptor.FullName(), actual, typeName(f.descriptor))
	}
	c.cost += f.oneofCost + f.nameCost
	switch f.kind {
	case protoreflect.GroupKind:
		c.cost += textCost * len(value) // each enclosing group has to search these bytes for its end
		return c.message(c.types.content(f), value, depth+1)
	case protoreflect.MessageKind:
		return c.message(c.types.content(f), value, depth+1)
	case protoreflect.BytesKind:
		c.cost += valueCost + textCost*len(value)*4/3
	case protoreflect.StringKind:
		if !c.isDescriptor && !utf8.Valid(value) && f.descriptor.Syntax() == protoreflect.Proto3 {
			return invalidUTF8(f) // even if a later value replaces this one
		}
		c.cost += valueCost + textCost*len(value)
		for i := jsonscan.PlainPrefix(value); i < len(value); i += 1 + jsonscan.PlainPrefix(value[i+1:]) {
			c.cost += textCost * len("u0000")
		}
	default:
		return c.numbers(f, value)
	}
	return nil
}

func invalidUTF8(f *fieldType) error {
	return fmt.Errorf("field %.1000s contains invalid UTF-8", f.descriptor.FullName())
}

// numbers charges for one number, or for a packed list.
func (c *wireCheck) numbers(f *fieldType, data []byte) error {
	for len(data) > 0 && c.cost <= maxCost {
		number, size := consumeNumber(f.wireType, data)
		if size < 0 {
			return fmt.Errorf("%s: %w", f.descriptor.FullName(), libraryError(protowire.ParseError(size)))
		}
		c.cost += valueCost
		if f.kind == protoreflect.EnumKind {
			if value := f.descriptor.Enum().Values().ByNumber(protoreflect.EnumNumber(number)); value != nil {
				c.cost += textCost * len(value.Name())
			}
		}
		data = data[size:]
	}
	return nil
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
