package protobuf

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"unicode/utf8"

	"github.com/go-json-experiment/json"
	"github.com/go-json-experiment/json/jsontext"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/dynamicpb"

	"github.com/zue-log/zue/internal/schema/format"
)

// Encode implements [format.Schema].
func (s *schema) Encode(dst, text []byte, name string) ([]byte, error) {
	descriptor, err := s.findMessage(name)
	if err != nil {
		return nil, err
	}
	input := jsonCheck{symbols: s.symbols, text: text, decoder: newDecoder(text), cost: textCost * len(text)}
	if err := input.value(nil, descriptor); err != nil {
		return nil, fmt.Errorf("%s: %w", fieldPath(descriptor, input.decoder), err)
	}
	if _, err := input.decoder.ReadToken(); !errors.Is(err, io.EOF) {
		return nil, errors.New("unexpected text after the JSON value")
	}
	message := dynamicpb.NewMessage(descriptor)
	reader := protojson.UnmarshalOptions{Resolver: s.symbols}
	if err := reader.Unmarshal(text, message); err != nil {
		return nil, withFieldPath(libraryError(err), descriptor, text)
	}
	dst = appendIndexes(dst, descriptor)
	result, err := proto.MarshalOptions{Deterministic: true, AllowPartial: true}.MarshalAppend(dst, message)
	if err != nil {
		return nil, libraryError(err)
	}
	// Do not write a record that is beyond the limits of Decode.
	output := wireCheck{symbols: s.symbols}
	if err := output.message(descriptor, result[len(dst):], 1); err != nil {
		return nil, err
	}
	return result, nil
}

// findMessage finds a message of the schema's own file, with or without its package. The default is the first one.
func (s *schema) findMessage(name string) (protoreflect.MessageDescriptor, error) {
	if s.root.Messages().Len() == 0 {
		return nil, errors.New("the schema has no message")
	}
	first := string(s.root.Messages().Get(0).FullName())
	name = cmp.Or(name, first)
	for _, full := range []string{strings.TrimPrefix(name, "."), qualify(string(s.root.Package()), name)} {
		message, ok := s.symbols.names[protoreflect.FullName(full)].(protoreflect.MessageDescriptor)
		if ok && !message.IsMapEntry() {
			return message, nil
		}
	}
	return nil, fmt.Errorf("the schema has no message %q: use a name such as %q", name, first)
}

// appendIndexes is the reverse of readIndexes.
func appendIndexes(dst []byte, message protoreflect.Descriptor) []byte {
	var indexes []int
	for ; message.Parent() != nil; message = message.Parent() {
		indexes = append(indexes, message.Index())
	}
	if slices.Equal(indexes, []int{0}) {
		return append(dst, 0)
	}
	dst = binary.AppendVarint(dst, int64(len(indexes)))
	for _, index := range slices.Backward(indexes) {
		dst = binary.AppendVarint(dst, int64(index))
	}
	return dst
}

// newDecoder returns a decoder that does not copy text. It leaves duplicate names to protojson, which refuses them.
func newDecoder(text []byte) *jsontext.Decoder {
	return jsontext.NewDecoder(bytes.NewBuffer(text), jsontext.AllowDuplicateNames(true))
}

// fieldPath returns the position of the decoder's last token, such as "Order.items[2].price".
func fieldPath(root protoreflect.MessageDescriptor, decoder *jsontext.Decoder) string {
	path := string(root.Name())
	for level, name := range slices.Collect(decoder.StackPointer().Tokens()) {
		if kind, _ := decoder.StackIndex(level + 1); kind == '[' {
			path += "[" + name + "]"
		} else {
			path += fmt.Sprintf(".%.255s", name)
		}
	}
	return path
}

var errorPosition = regexp.MustCompile(`(?s)^(?:syntax error )?\(line (\d+):(\d+)\): (.*)`)

// withFieldPath replaces the line and column in an error of protojson with the path of the field.
func withFieldPath(err error, root protoreflect.MessageDescriptor, text []byte) error {
	match := errorPosition.FindStringSubmatch(err.Error())
	if match == nil {
		return err
	}
	line, _ := strconv.Atoi(match[1])
	column, _ := strconv.Atoi(match[2])
	offset := 0
	for range line - 1 {
		offset += bytes.IndexByte(text[offset:], '\n') + 1
	}
	for range column - 1 {
		_, size := utf8.DecodeRune(text[offset:])
		offset += size
	}
	decoder := newDecoder(text)
	for decoder.InputOffset() <= int64(offset) {
		if _, err := decoder.ReadToken(); err != nil {
			break
		}
	}
	return fmt.Errorf("%s: %s", fieldPath(root, decoder), match[3])
}

// jsonCheck reads JSON before protojson does. It limits depth and cost, and refuses the numbers that protojson would
// change silently. All other mismatches are left to protojson.
type jsonCheck struct {
	symbols *symbols
	text    []byte
	decoder *jsontext.Decoder
	cost    int
}

// value checks the next value, which is for the given field and has the given message type. Either may be nil.
func (c *jsonCheck) value(field protoreflect.FieldDescriptor, message protoreflect.MessageDescriptor) error {
	token, err := c.decoder.ReadToken()
	if err != nil {
		return fmt.Errorf("invalid JSON: %w", cmp.Or(errors.Unwrap(err), err))
	}
	c.cost += valueCost
	if message != nil {
		c.cost += messageCost
	}
	if c.cost > maxCost {
		return errTooCostly
	}
	if c.decoder.StackDepth() > format.MaxDepth {
		return errTooDeep
	}
	switch token.Kind() {
	case '"', '0':
		return c.scalar(token, field, message)
	case '{':
		err = c.members(field, message)
	case '[':
		if isFreeForm(message) {
			c.cost += messageCost // a ListValue inside the Value
		}
		for err == nil && c.decoder.PeekKind() != ']' {
			err = c.value(field, message)
		}
	default:
		return nil
	}
	if err != nil {
		return err
	}
	_, err = c.decoder.ReadToken()
	return err
}

// isFreeForm reports whether a message is Struct, Value or ListValue, which stand for arbitrary JSON.
func isFreeForm(message protoreflect.MessageDescriptor) bool {
	if message == nil {
		return false
	}
	name := message.FullName()
	return name == "google.protobuf.Struct" || name == "google.protobuf.Value" || name == "google.protobuf.ListValue"
}

func (c *jsonCheck) members(field protoreflect.FieldDescriptor, message protoreflect.MessageDescriptor) error {
	if message != nil && message.FullName() == anyName {
		message = c.typeOfAny()
	}
	if isFreeForm(message) {
		c.cost += 2 * messageCost // a Struct and its map inside the Value
	}
	for c.decoder.PeekKind() == '"' {
		name, err := c.decoder.ReadToken()
		if err != nil {
			return err
		}
		var member protoreflect.FieldDescriptor
		var memberType protoreflect.MessageDescriptor
		switch {
		case message == nil:
		case field != nil && field.IsMap():
			member = field.MapValue()
		case wellKnown(message.FullName()) == nil:
			member = c.findField(message, name.String())
		case isFreeForm(message) || name.String() == "value": // an Any has a well-known type under this name
			memberType = message
		}
		if member != nil {
			c.cost += valueCost + oneofCost(member)
			memberType = member.Message()
		}
		if err := c.value(member, memberType); err != nil {
			return err
		}
	}
	return nil
}

func (c *jsonCheck) findField(message protoreflect.MessageDescriptor, name string) protoreflect.FieldDescriptor {
	if strings.HasPrefix(name, "[") && strings.HasSuffix(name, "]") {
		extension, err := c.symbols.FindExtensionByName(protoreflect.FullName(name[1 : len(name)-1]))
		if err != nil {
			return nil
		}
		return extension.TypeDescriptor()
	}
	return cmp.Or(message.Fields().ByJSONName(name), message.Fields().ByTextName(name))
}

// typeOfAny looks ahead for "@type" in the object that has just begun. It returns nil if there is no known type.
func (c *jsonCheck) typeOfAny() protoreflect.MessageDescriptor {
	var object struct {
		URL string `json:"@type"`
	}
	ahead := newDecoder(c.text[c.decoder.InputOffset()-1:])
	err := json.UnmarshalDecode(ahead, &object)
	c.cost += messageCost + 2*textCost*int(ahead.InputOffset()) // protojson looks ahead too
	if err != nil {
		return nil
	}
	content, err := c.symbols.FindMessageByURL(object.URL)
	if err != nil {
		return nil
	}
	return content.Descriptor()
}

func (c *jsonCheck) scalar(
	token jsontext.Token, field protoreflect.FieldDescriptor, message protoreflect.MessageDescriptor,
) error {
	switch {
	case message == nil:
	case isFreeForm(message) && token.Kind() == '0':
		// Nothing in such JSON says that its numbers are doubles, and a long integer is probably an id.
		if isRoundedInteger(token.String()) {
			return fmt.Errorf("%.40s has more precision than a double: write it as a string", token.String())
		}
		return c.number(token.String(), protoreflect.DoubleKind)
	case message.FullName() == "google.protobuf.FieldMask":
		c.cost += valueCost * strings.Count(token.String(), ",")
		if c.cost > maxCost {
			return errTooCostly
		}
	case wellKnown(message.FullName()) != nil:
		field = message.Fields().ByName("value") // of a wrapper such as FloatValue
	}
	if field == nil || field.Enum() != nil || field.Message() != nil || encoding(field) == protoreflect.BytesKind {
		return nil
	}
	return c.number(token.String(), field.Kind())
}

// number refuses a string that only begins with a number, such as "1,000", and a number that is too large for a
// floating-point type.
func (c *jsonCheck) number(text string, kind protoreflect.Kind) error {
	if text == "NaN" || text == "Infinity" || text == "-Infinity" {
		return nil
	}
	if isSlowFloat(text) {
		c.cost += slowFloatCost
	}
	bits := 64
	if kind == protoreflect.FloatKind {
		bits = 32
	}
	if _, err := strconv.ParseFloat(text, bits); err != nil {
		return fmt.Errorf("%.40q is not a valid %s", text, kind)
	}
	return nil
}

// isRoundedInteger reports whether a JSON number is written as an integer, and a double would change its digits.
func isRoundedInteger(number string) bool {
	if len(number) < 16 || strings.ContainsAny(number, ".eE") {
		return false
	}
	value, _ := strconv.ParseFloat(number, 64) // infinity if it is too large
	return number != strconv.FormatFloat(value, 'f', -1, 64) && number != strconv.FormatFloat(value, 'f', 0, 64)
}

// isSlowFloat reports whether a number, such as 5e-324, may need the slow path of [strconv.ParseFloat] with hundreds of
// digits. That takes tens of microseconds.
func isSlowFloat(number string) bool {
	mantissa, suffix, _ := strings.Cut(strings.ToLower(number), "e")
	exponent, _ := strconv.Atoi(suffix)
	size := max(exponent, -exponent)
	return size > 280 || len(mantissa) > 19 && size > 100 || len(mantissa) > 100
}
