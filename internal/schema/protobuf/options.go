package protobuf

import (
	"cmp"
	"fmt"
	"math"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"unicode/utf8"

	"github.com/bufbuild/protocompile/ast"
	"google.golang.org/protobuf/encoding/prototext"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	pb "google.golang.org/protobuf/types/descriptorpb"

	"github.com/zue-log/zue/internal/schema/format"
)

// An option is in one of two states. A written option is an UninterpretedOption whose AggregateValue is the canonical
// text of its value. Interpreting it turns it into a field of the element's options, as in a client's descriptor, and
// so removes the differences in spelling. An option that is undeclared or has the wrong type stays as it was written,
// because Confluent does not check options.

func optionsField(element proto.Message) protoreflect.FieldDescriptor {
	return element.ProtoReflect().Descriptor().Fields().ByName("options")
}

func optionsOf(element proto.Message) protoreflect.Message {
	return element.ProtoReflect().Get(optionsField(element)).Message()
}

func writtenOptions(element proto.Message) []*pb.UninterpretedOption {
	type options interface {
		GetUninterpretedOption() []*pb.UninterpretedOption
	}
	return optionsOf(element).Interface().(options).GetUninterpretedOption()
}

// setWrittenOptions replaces the written options of an element with a subset of them.
func setWrittenOptions(element proto.Message, written []*pb.UninterpretedOption) {
	options := optionsOf(element)
	if !options.IsValid() {
		return
	}
	field := options.Descriptor().Fields().ByName("uninterpreted_option")
	options.Clear(field)
	for _, option := range written {
		options.Mutable(field).List().Append(protoreflect.ValueOfMessage(option.ProtoReflect()))
	}
}

func writtenName(option *pb.UninterpretedOption) string {
	var parts []string
	for _, part := range option.Name {
		if part.GetIsExtension() {
			parts = append(parts, "("+part.GetNamePart()+")")
		} else {
			parts = append(parts, part.GetNamePart())
		}
	}
	return strings.Join(parts, ".")
}

// writtenValue returns the canonical text of an option's value, which is also valid in Protobuf's text format.
func writtenValue(tree *ast.FileNode, node ast.Node) string {
	var items []string
	switch node := node.(type) {
	case ast.StringValueNode:
		return quote(node.AsString())
	case *ast.MessageLiteralNode:
		for _, field := range node.Elements {
			items = append(items, writtenValue(tree, field.Name)+": "+writtenValue(tree, field.Val))
		}
		return bracket("{", items, "}")
	case *ast.ArrayLiteralNode:
		for _, element := range node.Elements {
			items = append(items, writtenValue(tree, element))
		}
		return bracket("[", items, "]")
	case ast.CompositeNode:
		for _, child := range node.Children() {
			items = append(items, writtenValue(tree, child))
		}
		return strings.Join(items, "")
	}
	return tree.NodeInfo(node).RawText()
}

// interpretOptions interprets the standard options, and if custom is set, which needs a linked file, the others too.
func (f *file) interpretOptions(root *pb.FileDescriptorProto, custom bool) {
	f.walk(root, func(name string, element proto.Message) {
		var remaining []*pb.UninterpretedOption
		for _, option := range writtenOptions(element) {
			skip := option.Name[0].GetIsExtension() && !custom
			if skip || !f.interpret(name, element, option) {
				remaining = append(remaining, option)
			}
		}
		setWrittenOptions(element, remaining)
	})
}

// extensionKey matches the name of an extension in the result of writtenValue. The text format needs full names.
var extensionKey = regexp.MustCompile(`\n\[[\w.]+\]`)

// interpret stores the value of a written option in element, and reports whether that was possible.
func (f *file) interpret(scope string, element proto.Message, option *pb.UninterpretedOption) bool {
	field, isField := element.(*pb.FieldDescriptorProto)
	switch name := writtenName(option); {
	case isField && name == "default":
		field.DefaultValue = new(defaultValue(field, option))
		return true
	case isField && name == "json_name" && option.StringValue != nil:
		field.JsonName = new(string(option.StringValue))
		return true
	case len(option.Name) > format.MaxDepth || strings.HasPrefix(name, "uninterpreted_option"):
		return false
	}
	// In the text format, (a).b = 1 is [full.name.of.a] {b: 1}.
	var names []string
	for _, part := range option.Name {
		name := part.GetNamePart()
		if part.GetIsExtension() {
			full, _ := f.resolve(scope, name, f.pathOfExtension)
			name = "[" + full + "]"
		}
		names = append(names, name)
	}
	value := extensionKey.ReplaceAllStringFunc(option.GetAggregateValue(), func(key string) string {
		full, _ := f.resolve(scope, strings.Trim(key, "\n[]"), f.pathOfExtension)
		return "\n[" + full + "]"
	})
	text := strings.Join(names, "{") + ":" + value + strings.Repeat("}", len(names)-1)
	parsed := optionsOf(element).New().Interface()
	reader := prototext.UnmarshalOptions{Resolver: f.symbols, AllowPartial: true}
	if reader.Unmarshal([]byte(text), parsed) != nil {
		return false
	}
	proto.Merge(optionsOf(element).Interface(), parsed)
	return true
}

func (f *file) pathOfExtension(name string) string {
	extension, err := f.symbols.FindExtensionByName(protoreflect.FullName(name))
	if err != nil {
		return ""
	}
	return extension.TypeDescriptor().ParentFile().Path()
}

// defaultValue returns a field's default in the form of FieldDescriptorProto.DefaultValue, which protodesc checks.
func defaultValue(field *pb.FieldDescriptorProto, option *pb.UninterpretedOption) string {
	text := option.GetAggregateValue()
	switch {
	case option.StringValue != nil && field.GetType() == pb.FieldDescriptorProto_TYPE_BYTES:
		return text[1 : len(text)-1]
	case option.StringValue != nil:
		return string(option.StringValue)
	case option.PositiveIntValue != nil:
		return fmt.Sprint(option.GetPositiveIntValue())
	case option.GetNegativeIntValue() != 0:
		return fmt.Sprint(option.GetNegativeIntValue())
	case text == "-nan": // valid in a .proto file, but protodesc refuses the sign
		return "nan"
	}
	return text
}

// setting is an option, or a field inside an option's value, as text.
type setting struct{ name, value string }

// options returns the options of an element as "name = value", with the extra ones last.
func (p *printer) options(element proto.Message, extra ...setting) []string {
	settings := p.settings(optionsOf(element), true)
	for _, option := range writtenOptions(element) {
		settings = append(settings, setting{writtenName(option), option.GetAggregateValue()})
	}
	var texts []string
	for _, s := range sortedBy(append(settings, extra...), p.optionOrder) {
		texts = append(texts, s.name+" = "+s.value)
	}
	return texts
}

// optionOrder returns the sort key of an option. Both texts have default and json_name last, because the normalized
// text must be canonical too.
func (p *printer) optionOrder(s setting) string {
	if s.name == "default" || s.name == "json_name" {
		return "~" + s.name
	}
	if p.normalize {
		name, _, _ := strings.Cut(strings.TrimPrefix(s.name, "("), ")")
		return name
	}
	return ""
}

// settings returns the fields of an element's options if isOptions is set, and otherwise those of an option's value.
func (p *printer) settings(message protoreflect.Message, isOptions bool) []setting {
	var fields []protoreflect.FieldDescriptor
	for field := range message.Range {
		if !isOptions || field.TextName() != "uninterpreted_option" {
			fields = append(fields, field)
		}
	}
	var settings []setting
	for _, field := range sortedBy(fields, declarationOrder) {
		name := field.TextName()
		values := p.values(field, message.Get(field))
		isList := field.Cardinality() == protoreflect.Repeated && (len(values) > 1 || !p.normalize)
		if isOptions && field.IsExtension() {
			name = "(" + string(field.FullName()) + ")"
		}
		if isList && !isOptions {
			values = []string{bracket("[", values, "]")}
		}
		for _, value := range values {
			if p.spend(name) {
				settings = append(settings, setting{name, value})
			}
		}
	}
	return settings
}

func declarationOrder(field protoreflect.FieldDescriptor) int {
	if field.IsExtension() {
		return field.ContainingMessage().Fields().Len() + int(field.Number())
	}
	return field.Index()
}

func (p *printer) values(field protoreflect.FieldDescriptor, value protoreflect.Value) []string {
	var texts []string
	switch {
	case field.IsMap():
		for key, item := range value.Map().Range {
			entry := []string{
				"key: " + p.value(field.MapKey(), key.Value()), "value: " + p.value(field.MapValue(), item),
			}
			texts = append(texts, bracket("{", entry, "}"))
		}
		slices.Sort(texts)
	case field.IsList():
		for item := range all(value.List()) {
			texts = append(texts, p.value(field, item))
		}
	default:
		texts = append(texts, p.value(field, value))
	}
	return texts
}

func (p *printer) value(field protoreflect.FieldDescriptor, value protoreflect.Value) string {
	switch value := value.Interface().(type) {
	case protoreflect.Message:
		var items []string
		for _, s := range normalOrder(p, p.settings(value, false), func(s setting) string { return s.name }) {
			items = append(items, s.name+": "+s.value)
		}
		return bracket("{", items, "}")
	case protoreflect.EnumNumber:
		if known := field.Enum().Values().ByNumber(value); known != nil && p.spend(string(known.Name())) {
			return string(known.Name())
		}
	case string:
		return quote(value)
	case []byte:
		return quote(string(value))
	case float32:
		return floatText(float64(value), 32)
	case float64:
		return floatText(value, 64)
	}
	return value.String()
}

func floatText(value float64, bits int) string {
	if size := math.Abs(value); size >= 1e-6 && size < 1e18 {
		return strconv.FormatFloat(value, 'f', -1, bits)
	}
	return strings.ToLower(strings.TrimPrefix(strconv.FormatFloat(value, 'g', -1, bits), "+"))
}

func bracket(opening string, items []string, closing string) string {
	if len(items) == 0 {
		return opening + "\n" + closing
	}
	return opening + "\n" + strings.Join(items, ",\n") + "\n" + closing
}

// quote returns a string literal, which is valid UTF-8 even if text is not.
func quote(text string) string {
	const special, escapes = "\a\b\f\n\r\t\v\\'\"", `abfnrtv\'"`
	result := []byte{'"'}
	for text != "" {
		letter, size := utf8.DecodeRuneInString(text)
		switch index := strings.IndexByte(special, text[0]); {
		case index >= 0:
			result = append(result, '\\', escapes[index])
		case letter < ' ' || letter == utf8.RuneError && size == 1:
			result = fmt.Appendf(result, `\%03o`, text[0])
		default:
			result = append(result, text[:size]...)
		}
		text = text[size:]
	}
	return string(append(result, '"'))
}

// sortedBy returns a copy of items in a stable order.
func sortedBy[T any, K cmp.Ordered](items []T, key func(T) K) []T {
	return slices.SortedStableFunc(slices.Values(items), func(a, b T) int { return cmp.Compare(key(a), key(b)) })
}
