package protobuf

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"strings"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	pb "google.golang.org/protobuf/types/descriptorpb"

	"github.com/zue-log/zue/internal/schema/format"
)

// printer writes a linked file in the layout of Confluent's registry. Its methods return lines without indentation,
// which print adds at the end. The text is the identity of stored schemas, so the layout must not change.
type printer struct {
	*file
	normalize bool
	// inline has the messages that are printed as part of a map or group field.
	inline map[*pb.DescriptorProto]bool
	// nameBytes counts the printed names that the source may have had in a much shorter form.
	nameBytes int
}

var errTextTooLong = fmt.Errorf("the formatted schema and its imports are longer than %d bytes", format.MaxSchemaBytes)

func (f *file) print(normalize bool) (string, error) {
	p := &printer{file: f, normalize: normalize, inline: map[*pb.DescriptorProto]bool{}}
	var header string
	if syntax := f.proto.GetSyntax(); syntax == "proto3" || syntax != "" && !normalize {
		header = "syntax = " + quote(syntax) + ";\n"
	}
	if f.proto.GetPackage() != "" {
		header += "package " + f.proto.GetPackage() + ";\n"
	}
	extends := p.extends(f.proto.Extension, f.linked) // first, because it may mark groups as inline
	text := header + sections(p.imports(), p.optionStatements(f.proto),
		p.declarations(f.proto.MessageType, f.proto.EnumType, f.linked), extends, join(f.proto.Service, p.service))
	if p.nameBytes > format.MaxSchemaBytes {
		return "", errTextTooLong
	}
	return indent(text)
}

// spend reports whether the text still has space for a name. Once it has not, print fails.
func (p *printer) spend(name string) bool {
	p.nameBytes += len(name)
	return p.nameBytes <= format.MaxSchemaBytes
}

func indent(text string) (string, error) {
	var result []byte
	depth := 0
	for line := range strings.Lines(text) {
		if line[0] == '}' || line[0] == ']' {
			depth--
		}
		width := depth
		if line == "\n" {
			width-- // Confluent indents an empty line like the braces around it
		}
		result = append(result, strings.Repeat("  ", max(width, 0))...)
		result = append(result, line...)
		if len(result) > format.MaxSchemaBytes {
			return "", errTextTooLong
		}
		if strings.HasSuffix(line, "{\n") || strings.HasSuffix(line, "[\n") {
			depth++
		}
	}
	return string(result), nil
}

func join[T any](items []T, text func(T) string) string {
	var result strings.Builder
	for _, item := range items {
		result.WriteString(text(item))
	}
	return result.String()
}

// sections puts a line break before each part that is not empty.
func sections(parts ...string) string {
	return join(parts, func(part string) string {
		if part == "" {
			return ""
		}
		return "\n" + part
	})
}

func block(head string, parts ...string) string {
	return head + " {" + sections(parts...) + "}\n"
}

func statements(keyword string, operands []string) string {
	return join(operands, func(operand string) string { return keyword + " " + operand + ";\n" })
}

// normalOrder sorts items only for the normalized text.
func normalOrder[T any, K int32 | string](p *printer, items []T, key func(T) K) []T {
	if !p.normalize {
		return items
	}
	return sortedBy(items, key)
}

func (p *printer) imports() string {
	var operands []string
	for i, path := range p.proto.Dependency {
		operand := quote(path)
		if slices.Contains(p.proto.PublicDependency, int32(i)) {
			operand = "public " + operand
		} else if slices.Contains(p.proto.WeakDependency, int32(i)) {
			operand = "weak " + operand
		}
		operands = append(operands, operand)
	}
	if p.normalize {
		slices.Sort(operands)
		operands = slices.Compact(operands)
	}
	// The first byte puts plain imports before public ones, and those before weak ones.
	return statements("import", sortedBy(operands, func(operand string) byte { return operand[0] }))
}

func (p *printer) optionStatements(element proto.Message) string {
	return statements("option", p.options(element))
}

func (p *printer) optionList(element proto.Message, extra ...setting) string {
	options := p.options(element, extra...)
	switch len(options) {
	case 0:
		return ""
	case 1:
		return " [" + options[0] + "]"
	}
	return bracket(" [", options, "]")
}

// declarations never reorders messages, because records refer to them by index.
func (p *printer) declarations(messages []*pb.DescriptorProto, enums []*pb.EnumDescriptorProto, in container) string {
	return join(messages, func(message *pb.DescriptorProto) string {
		if p.inline[message] {
			return ""
		}
		name := message.GetName()
		return p.message("message "+name, message, in.Messages().ByName(protoreflect.Name(name)))
	}) + join(enums, p.enum)
}

func (p *printer) message(head string, message *pb.DescriptorProto, linked protoreflect.MessageDescriptor) string {
	p.inlineMaps(message, linked)
	field := func(field *pb.FieldDescriptorProto) string {
		return p.field(field, linked.Fields().ByName(protoreflect.Name(field.GetName())))
	}
	var plain, groups, alternatives []*pb.FieldDescriptorProto
	for _, field := range normalOrder(p, message.Field, (*pb.FieldDescriptorProto).GetNumber) {
		switch {
		case field.OneofIndex != nil && !field.GetProto3Optional():
			alternatives = append(alternatives, field)
		case field.GetType() == pb.FieldDescriptorProto_TYPE_GROUP:
			groups = append(groups, field)
		default:
			plain = append(plain, field)
		}
	}
	oneofs := groupBy(alternatives, (*pb.FieldDescriptorProto).GetOneofIndex)
	oneof := func(fields []*pb.FieldDescriptorProto) string {
		declaration := message.OneofDecl[fields[0].GetOneofIndex()]
		return block("oneof "+declaration.GetName(), p.optionStatements(declaration), join(fields, field))
	}
	var reserved, extensions []string
	highest := highestNumber(message)
	for _, r := range normalOrder(p, message.ReservedRange, (*pb.DescriptorProto_ReservedRange).GetStart) {
		reserved = append(reserved, rangeText(r.GetStart(), r.GetEnd()-1, highest))
	}
	for _, r := range normalOrder(p, message.ExtensionRange, (*pb.DescriptorProto_ExtensionRange).GetStart) {
		extensions = append(extensions, rangeText(r.GetStart(), r.GetEnd()-1, highest)+p.optionList(r))
	}
	return block(head, p.reservedStatements(message, reserved, message.ReservedName), p.optionStatements(message),
		join(plain, field), join(oneofs, oneof), join(groups, field), statements("extensions", extensions),
		p.extends(message.Extension, linked), p.declarations(message.NestedType, message.EnumType, linked))
}

// inlineMaps chooses the maps that are printed as map<K, V> instead of as a message with the option map_entry, which
// protoc and Confluent's Go client cannot parse. An entry type that precedes another message has to stay, because it
// counts in that message's index. Normalization removes it nevertheless, as Confluent's Java serializer expects.
func (p *printer) inlineMaps(message *pb.DescriptorProto, linked protoreflect.MessageDescriptor) {
	declared := declaredMessages(linked)
	for field := range all(linked.Fields()) {
		isOwnMap := field.IsMap() && field.Message().Parent() == linked
		if isOwnMap && (p.normalize || field.Message().Index() >= declared) {
			p.inline[message.NestedType[field.Message().Index()]] = true
		}
	}
}

// declaredMessages returns the number of nested messages, without the types of maps and groups at the end.
func declaredMessages(parent protoreflect.MessageDescriptor) int {
	for count := parent.Messages().Len(); count > 0; count-- {
		last := parent.Messages().Get(count - 1)
		if !isGroup(last) && !last.IsMapEntry() {
			return count
		}
	}
	return 0
}

// isGroup reports whether a nested message is the type of a group field.
func isGroup(message protoreflect.MessageDescriptor) bool {
	parent, ok := message.Parent().(protoreflect.MessageDescriptor)
	if !ok {
		return false
	}
	name := protoreflect.Name(strings.ToLower(string(message.Name())))
	field := cmp.Or(parent.Fields().ByName(name), parent.Extensions().ByName(name))
	return field != nil && field.Kind() == protoreflect.GroupKind && field.Message() == message
}

// groupBy returns the items with equal keys together, in the order in which the keys first occur.
func groupBy[T any, K comparable](items []T, key func(T) K) [][]T {
	var groups [][]T
	indexes := map[K]int{}
	for _, item := range items {
		k := key(item)
		if _, ok := indexes[k]; !ok {
			indexes[k] = len(groups)
			groups = append(groups, nil)
		}
		groups[indexes[k]] = append(groups[indexes[k]], item)
	}
	return groups
}

func (p *printer) field(field *pb.FieldDescriptorProto, linked protoreflect.FieldDescriptor) string {
	var extra []setting
	if linked.Enum() != nil && field.DefaultValue != nil {
		extra = append(extra, setting{"default", field.GetDefaultValue()})
	} else if field.DefaultValue != nil {
		extra = append(extra, setting{"default", p.value(linked, linked.Default())})
	}
	// Some compilers store the default JSON name in descriptors and others do not.
	if field.JsonName != nil && (!p.normalize || field.GetJsonName() != defaultJSONName(field.GetName())) {
		extra = append(extra, setting{"json_name", quote(field.GetJsonName())})
	}
	tail := fmt.Sprintf(" = %d%s", field.GetNumber(), p.optionList(field, extra...))
	var label string
	if hasLabel(linked) {
		label = linked.Cardinality().String() + " "
	}
	message, isLocal := p.types[strings.TrimPrefix(field.GetTypeName(), ".")].(*pb.DescriptorProto)
	switch {
	case isLocal && linked.Kind() == protoreflect.GroupKind:
		p.inline[message] = true
		return p.message(label+"group "+message.GetName()+tail, message, linked.Message())
	case linked.IsMap() && p.inline[message]:
		key, value := p.fieldType(message.Field[0]), p.fieldType(message.Field[1])
		return fmt.Sprintf("map<%s, %s> %s%s;\n", key, value, field.GetName(), tail)
	}
	return label + p.fieldType(field) + " " + field.GetName() + tail + ";\n"
}

// hasLabel reports whether a field is declared as optional, required or repeated.
func hasLabel(field protoreflect.FieldDescriptor) bool {
	return field.Cardinality() != protoreflect.Optional || field.HasOptionalKeyword()
}

func (p *printer) fieldType(field *pb.FieldDescriptorProto) string {
	if field.GetTypeName() == "" {
		return protoreflect.Kind(field.GetType()).String()
	}
	return p.reference(field.TypeName)
}

func (p *printer) reference(name *string) string {
	if p.normalize && p.spend(*name) {
		return *name
	}
	return p.spelling[name]
}

func (p *printer) extends(fields []*pb.FieldDescriptorProto, in container) string {
	field := func(field *pb.FieldDescriptorProto) string {
		return p.field(field, in.Extensions().ByName(protoreflect.Name(field.GetName())))
	}
	blocks := groupBy(fields, (*pb.FieldDescriptorProto).GetExtendee)
	return join(blocks, func(fields []*pb.FieldDescriptorProto) string {
		fields = normalOrder(p, fields, (*pb.FieldDescriptorProto).GetNumber)
		return block("extend "+p.reference(fields[0].Extendee), join(fields, field))
	})
}

func (p *printer) enum(enum *pb.EnumDescriptorProto) string {
	var reserved []string
	for _, r := range normalOrder(p, enum.ReservedRange, (*pb.EnumDescriptorProto_EnumReservedRange).GetStart) {
		reserved = append(reserved, rangeText(r.GetStart(), r.GetEnd(), highestNumber(enum)))
	}
	values := normalOrder(p, enum.Value, (*pb.EnumValueDescriptorProto).GetName)
	values = normalOrder(p, values, (*pb.EnumValueDescriptorProto).GetNumber)
	// The default has to stay in front. It is zero in proto3, and the first value in proto2.
	var defaultNumber int32
	if p.proto.GetSyntax() != "proto3" {
		defaultNumber = enum.Value[0].GetNumber()
	}
	values = normalOrder(p, values, func(value *pb.EnumValueDescriptorProto) int32 {
		if value.GetNumber() == defaultNumber {
			return 0
		}
		return 1
	})
	constants := join(values, func(value *pb.EnumValueDescriptorProto) string {
		return fmt.Sprintf("%s = %d%s;\n", value.GetName(), value.GetNumber(), p.optionList(value))
	})
	body := p.reservedStatements(enum, reserved, enum.ReservedName) + p.optionStatements(enum) + constants
	return block("enum "+enum.GetName(), body)
}

func (p *printer) reservedStatements(element proto.Message, ranges, names []string) string {
	if written := p.reserved[element]; written != nil && !p.normalize {
		return statements("reserved", written)
	}
	for _, name := range normalOrder(p, names, func(name string) string { return name }) {
		ranges = append(ranges, quote(name))
	}
	return statements("reserved", ranges)
}

// highestNumber returns what "max" means in the ranges of a message or an enum.
func highestNumber(element proto.Message) int32 {
	if _, ok := element.(*pb.EnumDescriptorProto); ok {
		return math.MaxInt32
	}
	return int32(protowire.MaxValidNumber)
}

func rangeText(first, last, highest int32) string {
	switch last {
	case first:
		return fmt.Sprint(first)
	case highest:
		return fmt.Sprintf("%d to max", first)
	}
	return fmt.Sprintf("%d to %d", first, last)
}

func (p *printer) service(service *pb.ServiceDescriptorProto) string {
	argument := func(name *string, isStream bool) string {
		if isStream {
			return "stream " + p.reference(name)
		}
		return p.reference(name)
	}
	methods := join(service.Method, func(m *pb.MethodDescriptorProto) string {
		text := fmt.Sprintf("rpc %s (%s) returns (%s)", m.GetName(),
			argument(m.InputType, m.GetClientStreaming()), argument(m.OutputType, m.GetServerStreaming()))
		if options := p.optionStatements(m); options != "" {
			text += " {\n" + options + "}"
		}
		return text + ";\n"
	})
	return block("service "+service.GetName(), p.optionStatements(service), methods)
}
