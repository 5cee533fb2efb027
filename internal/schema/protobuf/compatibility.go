package protobuf

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/zue-log/zue/internal/schema/format"
)

// maxSteps limits the declarations that a comparison visits. One type may be compared with many, if they have the same
// name in different packages.
const maxSteps = 1_000_000

type messagePair struct {
	reader, writer protoreflect.MessageDescriptor
}

// comparison visits each pair of messages once. It has a queue because chains of types can be too long for recursion.
type comparison struct {
	reader, writer *schema
	queue          []messagePair
	// usedBy has a key for each pair that was ever queued. For an imported type, the value is a field of that type.
	usedBy   map[messagePair]protoreflect.FieldDescriptor
	steps    int
	problems []format.Incompatibility
}

// CanRead implements [format.Schema].
func (s *schema) CanRead(writer format.Schema) []format.Incompatibility {
	other, ok := writer.(*schema)
	if !ok {
		return []format.Incompatibility{{Type: format.Undecided, Reason: "the writer's schema is not Protobuf"}}
	}
	c := &comparison{reader: s, writer: other, usedBy: map[messagePair]protoreflect.FieldDescriptor{}}
	if s.root.Package() != other.root.Package() {
		c.report("PACKAGE_CHANGED", s.root, "the package is %q in the reader's schema, but %q in the writer's schema",
			s.root.Package(), other.root.Package())
	}
	c.nestedMessages(s.root, other.root)
	if other.root.Messages().Len() == 0 {
		c.reexportedMessages()
	}
	for i := 0; i < len(c.queue) && c.steps <= maxSteps; i++ {
		pair := c.queue[i]
		before := len(c.problems)
		c.message(pair.reader, pair.writer)
		if field := c.usedBy[pair]; field != nil && len(c.problems) > before {
			c.report("FIELD_NAMED_TYPE_CHANGED", field,
				"the imported type %s of the reader's schema cannot read that of the writer's schema", typeName(field))
		}
	}
	if c.steps > maxSteps {
		c.report(format.Undecided, s.root, "the comparison needs more than %d steps", maxSteps)
	}
	return c.problems
}

func (c *comparison) report(rule string, at protoreflect.Descriptor, reason string, arguments ...any) {
	if len(c.problems) < format.MaxIncompatibilities {
		problem := format.Incompatibility{Type: rule, Path: localName(at), Reason: fmt.Sprintf(reason, arguments...)}
		c.problems = append(c.problems, problem)
	}
}

func (c *comparison) enqueue(pair messagePair, usedBy protoreflect.FieldDescriptor) {
	if _, ok := c.usedBy[pair]; ok {
		return
	}
	if pair.reader.ParentFile() == c.reader.root {
		usedBy = nil
	}
	c.steps += 10 // a pair also takes memory
	c.usedBy[pair] = usedBy
	c.queue = append(c.queue, pair)
}

// reexportedMessages compares the types of a file that only stands for others, through "import public".
func (c *comparison) reexportedMessages() {
	readable := map[protoreflect.FullName]protoreflect.MessageDescriptor{}
	for _, message := range c.reader.exported {
		readable[message.FullName()] = message
	}
	for _, written := range c.writer.exported {
		if read := readable[written.FullName()]; read != nil {
			c.enqueue(messagePair{read, written}, nil)
		} else {
			c.report("MESSAGE_REMOVED", written, "the reader's schema neither has this message nor imports it publicly")
		}
	}
}

func (c *comparison) nestedMessages(reader, writer container) {
	for written := range all(writer.Messages()) {
		c.steps++
		if written.IsMapEntry() || isGroup(written) { // compared as part of their fields
			continue
		}
		if read := reader.Messages().ByName(written.Name()); read != nil {
			c.enqueue(messagePair{read, written}, nil)
		} else {
			c.report("MESSAGE_REMOVED", written, "the reader's schema is missing this message of the writer's schema")
		}
	}
}

func (c *comparison) message(reader, writer protoreflect.MessageDescriptor) {
	var numbers []protoreflect.FieldNumber
	for field := range all(writer.Fields()) {
		numbers = append(numbers, field.Number())
	}
	for s := c.writer.symbols; s != nil; s = s.parent {
		numbers = append(numbers, slices.Sorted(maps.Keys(s.extensions[writer.FullName()]))...)
	}
	c.steps += len(numbers) + reader.Fields().Len()
	for _, number := range numbers {
		read, written := c.reader.symbols.field(reader, number), c.writer.symbols.field(writer, number)
		if read != nil && written != nil {
			c.field(read, read, written)
		} else if isRequired(written) {
			c.report("REQUIRED_FIELD_REMOVED", written,
				"field %d is required in the writer's schema, but missing from the reader's schema", number)
		}
	}
	for number := range all(reader.RequiredNumbers()) {
		if !isRequired(writer.Fields().ByNumber(number)) {
			c.report("REQUIRED_FIELD_ADDED", reader.Fields().ByNumber(number),
				"field %d is required in the reader's schema, but not in the writer's schema", number)
		}
	}
	for oneof := range all(reader.Oneofs()) {
		if !oneof.IsSynthetic() {
			c.oneof(oneof, writer)
		}
	}
	c.nestedMessages(reader, writer)
}

// oneof checks that the writer sets at most one field of the reader's oneof, and no alternative that the reader lacks.
func (c *comparison) oneof(reader protoreflect.OneofDescriptor, writer protoreflect.MessageDescriptor) {
	independent := 0
	oneofs := map[protoreflect.Name]bool{}
	for field := range all(reader.Fields()) {
		switch written := c.writer.symbols.field(writer, field.Number()); {
		case written == nil:
		case oneofName(written) == "":
			independent++
		default:
			oneofs[oneofName(written)] = true
		}
	}
	const reason = "this oneof of the reader's schema has fields that can be set together in the writer's schema"
	if independent == 1 && len(oneofs) > 0 {
		c.report("FIELD_MOVED_TO_EXISTING_ONEOF", reader, reason)
	} else if independent+len(oneofs) > 1 {
		c.report("MULTIPLE_FIELDS_MOVED_TO_ONEOF", reader, reason)
	}
	namesake := writer.Oneofs().ByName(reader.Name())
	if namesake == nil || namesake.IsSynthetic() {
		return
	}
	for field := range all(namesake.Fields()) {
		if reader.Fields().ByNumber(field.Number()) == nil {
			c.report("ONEOF_FIELD_REMOVED", field,
				"field %d is in the oneof %s in the writer's schema, but not in the reader's schema",
				field.Number(), reader.Name())
		}
	}
}

// field compares two fields, or the keys or values of two maps, and reports problems for the reader's field at.
func (c *comparison) field(at, reader, writer protoreflect.FieldDescriptor) {
	differs := func(rule string, read, written any) {
		c.report(rule, at, "field %d has %v in the reader's schema, but %v in the writer's schema",
			at.Number(), read, written)
	}
	typeDiffers := func(rule string) { differs(rule, "the type "+typeName(reader), typeName(writer)) }
	sameEncoding := encoding(reader) == encoding(writer)
	switch {
	case reader.IsMap() && writer.IsMap():
		c.field(at, reader.MapKey(), writer.MapKey())
		c.field(at, reader.MapValue(), writer.MapValue())
	case !sameEncoding && reader.Message() == nil && writer.Message() == nil:
		typeDiffers("FIELD_SCALAR_KIND_CHANGED")
	case !sameEncoding || reader.IsMap() || writer.IsMap():
		typeDiffers("FIELD_KIND_CHANGED")
	case reader.Message() != nil && localName(reader.Message()) != localName(writer.Message()):
		typeDiffers("FIELD_NAMED_TYPE_CHANGED")
	case reader.Message() != nil:
		c.enqueue(messagePair{reader.Message(), writer.Message()}, at)
	case encoding(reader) != protoreflect.BytesKind && labelsConflict(reader, writer):
		differs("FIELD_NUMERIC_LABEL_CHANGED", "the label "+reader.Cardinality().String(), writer.Cardinality())
	case isRequired(reader) && reader.Enum() != nil && !c.hasAllValues(reader.Enum(), writer.Enum()):
		// In proto2, an unknown value leaves the field unset, so that the whole record is refused.
		c.report("ENUM_CONST_REMOVED", at,
			"the field is required, and its enum in the reader's schema is missing values of the writer's schema")
	}
}

// labelsConflict applies to numbers. Confluent compares only explicit labels, but a singular field of proto3, which has
// none, cannot read a packed list either.
func labelsConflict(reader, writer protoreflect.FieldDescriptor) bool {
	bothExplicit := hasLabel(reader) && hasLabel(writer)
	return reader.Cardinality() != writer.Cardinality() && (bothExplicit || writer.IsPacked())
}

func (c *comparison) hasAllValues(reader, writer protoreflect.EnumDescriptor) bool {
	if writer == nil {
		return false
	}
	for value := range all(writer.Values()) {
		c.steps++
		if c.steps > maxSteps {
			break // CanRead reports that
		}
		if reader.Values().ByNumber(value.Number()) == nil {
			return false
		}
	}
	return true
}

// encoding returns the same kind for all types that can replace each other.
func encoding(field protoreflect.FieldDescriptor) protoreflect.Kind {
	switch field.Kind() {
	case protoreflect.Int32Kind, protoreflect.Uint32Kind, protoreflect.Uint64Kind, protoreflect.BoolKind,
		protoreflect.EnumKind:
		return protoreflect.Int64Kind
	case protoreflect.Sint32Kind:
		return protoreflect.Sint64Kind
	case protoreflect.Sfixed32Kind:
		return protoreflect.Fixed32Kind
	case protoreflect.Sfixed64Kind:
		return protoreflect.Fixed64Kind
	case protoreflect.StringKind:
		return protoreflect.BytesKind
	}
	return field.Kind()
}

func isRequired(field protoreflect.FieldDescriptor) bool {
	return field != nil && field.Cardinality() == protoreflect.Required
}

// oneofName returns the name of the field's oneof, or "". The oneof behind proto3's "optional" does not count.
func oneofName(field protoreflect.FieldDescriptor) protoreflect.Name {
	if oneof := field.ContainingOneof(); oneof != nil && !oneof.IsSynthetic() {
		return oneof.Name()
	}
	return ""
}

// localName returns a full name without its package.
func localName(d protoreflect.Descriptor) string {
	return strings.TrimPrefix(string(d.FullName()[len(d.ParentFile().Package()):]), ".")
}

func typeName(field protoreflect.FieldDescriptor) string {
	switch {
	case field.IsMap():
		return "map<" + typeName(field.MapKey()) + ", " + typeName(field.MapValue()) + ">"
	case field.Message() != nil:
		return field.Kind().String() + " " + string(field.Message().FullName())
	case field.Enum() != nil:
		return "enum " + string(field.Enum().FullName())
	}
	return field.Kind().String()
}
