package protobuf

import (
	"bytes"
	"cmp"
	"encoding/base64"
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"

	"github.com/go-json-experiment/json/jsontext"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/zue-log/zue/internal/schema/format"
	"github.com/zue-log/zue/internal/schema/jsonscan"
)

// Encode implements [format.Schema].
func (s *schema) Encode(dst, text []byte, name string) ([]byte, error) {
	descriptor, err := s.findMessage(name)
	if err != nil {
		return nil, err
	}
	root := s.types.message(descriptor)
	dst = appendIndexes(slices.Grow(dst, min(len(text), maxCost/textCost)), descriptor)
	e := encoders.Get().(*encoder)
	*e = encoder{
		types: s.types, in: jsonscan.Open(text, true), text: text, out: dst, cost: textCost * len(text),
		spans: e.spans[:0], unsorted: e.unsorted,
	}
	if len(text) <= jsonscan.MaxPooledBytes {
		defer encoders.Put(e)
	}
	defer e.in.Close()
	err = e.next()
	if err == nil {
		err = e.message(root)
	}
	switch {
	case err != nil:
		return nil, e.explain(descriptor, err)
	case !e.in.AtEnd():
		return nil, errors.New("unexpected text after the JSON value")
	case e.missing != nil:
		return nil, e.missing
	}
	// Do not write a record that is beyond the limits of Decode.
	output := wireCheck{types: s.types}
	if err := output.message(root, e.out[len(dst):], 1); err != nil {
		return nil, err
	}
	return e.out, nil
}

// findMessage finds a message of the schema's own file, with or without its package. The default is the first one.
func (s *schema) findMessage(name string) (protoreflect.MessageDescriptor, error) {
	if s.root.Messages().Len() == 0 {
		return nil, errors.New("the schema has no message")
	}
	first := s.root.Messages().Get(0)
	if name == "" && !first.IsMapEntry() {
		return first, nil
	}
	name = cmp.Or(name, string(first.FullName()))
	for _, full := range []string{strings.TrimPrefix(name, "."), qualify(string(s.root.Package()), name)} {
		message, ok := s.symbols.names[protoreflect.FullName(full)].(protoreflect.MessageDescriptor)
		if ok && !message.IsMapEntry() {
			return message, nil
		}
	}
	return nil, fmt.Errorf("the schema has no message %q: use a name such as %q", name, first.FullName())
}

// appendIndexes is the reverse of readIndexes.
func appendIndexes(dst []byte, message protoreflect.Descriptor) []byte {
	indexes := make([]int, 0, 4)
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

// encoder converts JSON to the bytes that Go's library writes with its option Deterministic. Its methods begin after
// the first token of their value. They return an error at the token that is wrong, whose position gives the path.
type encoder struct {
	types *types
	in    *jsonscan.Reader
	text  []byte
	out   []byte
	cost  int
	requiredFields

	spans    []span // a stack, for the messages and maps that are being converted
	unsorted []byte // a buffer for sort
}

var encoders = sync.Pool{New: func() any { return new(encoder) }}

// span is the part of the output that belongs to a field, or to an entry of a map.
type span struct {
	key        mapKey // a field's rank is in key.integer
	start, end int
}

// read reads any token.
func (e *encoder) read() error {
	if err := e.in.Next(); err != nil {
		if kind, count := e.in.StackIndex(e.in.StackDepth()); kind == '{' && count%2 == 0 {
			return err // it names the object, whereas the path names the previous member
		}
		return fmt.Errorf("invalid JSON: %w", cmp.Or(errors.Unwrap(err), err))
	}
	if e.in.StackDepth() > format.MaxDepth {
		return errTooDeep
	}
	return nil
}

// next reads and charges for the first token of a value. It may find the end of an array instead.
func (e *encoder) next() error {
	if err := e.read(); err != nil || e.in.Kind == ']' {
		return err
	}
	e.cost += valueCost
	if e.cost > maxCost {
		return errTooCostly
	}
	return nil
}

// explain adds the path to an error. A mistake in the rest of the syntax takes precedence, because it may be the cause.
func (e *encoder) explain(root protoreflect.MessageDescriptor, cause error) error {
	path := fieldPath(root, &e.in.Decoder)
	for !errors.Is(cause, errTooCostly) && !errors.Is(cause, errTooDeep) && e.in.StackDepth() > 0 {
		if err := e.read(); err != nil {
			return fmt.Errorf("%s: %w", fieldPath(root, &e.in.Decoder), err)
		}
	}
	return fmt.Errorf("%s: %w", path, cause)
}

// refuse returns an error that ends with the current token.
func (e *encoder) refuse(reason string) error { return fmt.Errorf("%.1000s", reason+" "+e.in.Raw) }

func (e *encoder) expect(kind jsontext.Kind) error {
	if e.in.Kind != kind {
		return e.refuse("expected " + kindNames[kind] + ", not")
	}
	return nil
}

var kindNames = map[jsontext.Kind]string{'{': "an object", '[': "an array", '"': "a string"}

// begin starts a field that has a length, and returns the position of its content, which end needs.
func (e *encoder) begin(number protowire.Number) int {
	e.out = append(protowire.AppendTag(e.out, number, protowire.BytesType), 0)
	return len(e.out)
}

// end writes the length, for which begin has reserved a single byte.
func (e *encoder) end(content int) {
	var buffer [binary.MaxVarintLen64]byte
	length := protowire.AppendVarint(buffer[:0], uint64(len(e.out)-content))
	e.out = slices.Replace(e.out, content-1, content, length...)
}

// sort rearranges the end of the output, which consists of the spans from base on. It takes these spans off the stack,
// and returns them in their new order.
func (e *encoder) sort(base int, compare func(a, b span) int) []span {
	spans := e.spans[base:]
	e.spans = e.spans[:base]
	if slices.IsSortedFunc(spans, compare) {
		return spans
	}
	start := spans[0].start
	e.unsorted = append(e.unsorted[:0], e.out[start:]...)
	e.out = e.out[:start]
	slices.SortFunc(spans, compare)
	for _, s := range spans {
		e.out = append(e.out, e.unsorted[s.start-start:s.end-start]...)
	}
	return spans
}

func (e *encoder) message(m *messageType) error {
	e.cost += messageCost
	switch m.form {
	case formField:
		return e.field(m.fields[0])
	case formValue:
		// Nothing in such JSON says that its numbers are doubles, and a long integer is probably an id.
		if e.in.Kind == '0' && isRoundedInteger(e.in.Text) {
			return fmt.Errorf("%.40s has more precision than a double: write it as a string", e.in.Text)
		}
		return e.field(m.field(valueFields[e.in.Kind]))
	case formText:
		return e.textMessage(m)
	}
	if err := e.expect('{'); err != nil {
		return err
	}
	if m.form == formAny {
		return e.anyValue()
	}
	return e.members(m, false)
}

// valueFields has the number of the field of google.protobuf.Value for each kind of JSON.
var valueFields = [...]protowire.Number{'n': 1, '0': 2, '"': 3, 't': 4, 'f': 4, '{': 5, '[': 6}

// eachMember calls convert after each name of the current object, until the object ends.
func (e *encoder) eachMember(convert func(name string) error) error {
	for {
		if err := e.read(); err != nil || e.in.Kind == '}' {
			return err
		}
		if err := convert(e.in.Text); err != nil {
			return err
		}
	}
}

// members converts the fields of a message. If the message is the content of an Any, its object also has "@type".
func (e *encoder) members(m *messageType, inAny bool) error {
	base := len(e.spans)
	seen := make([]bool, len(m.fields)+m.descriptor.Oneofs().Len()) // the fields, and then the oneofs
	e.cost += len(seen)
	err := e.eachMember(func(name string) error {
		if inAny && name == "@type" {
			return e.next()
		}
		f, err := e.findField(m, name)
		if err != nil {
			return err
		}
		if seen[f.index] {
			return e.refuse("duplicate field")
		}
		seen[f.index] = true
		e.cost += valueCost + f.oneofCost
		spelling, start := e.in.Raw, len(e.out)
		if err := e.next(); err != nil {
			return err
		}
		if e.in.Kind == 'n' && !f.isNull() && (!f.isMessage() || e.types.content(f).form != formValue) {
			return nil
		}
		if f.oneof > 0 {
			if seen[len(m.fields)+f.oneof-1] {
				return fmt.Errorf("error parsing %.1000s, oneof %.1000s is already set",
					spelling, f.descriptor.ContainingOneof().FullName())
			}
			seen[len(m.fields)+f.oneof-1] = true
		}
		err = e.field(f)
		e.spans = append(e.spans, span{mapKey{integer: f.rank}, start, len(e.out)})
		return err
	})
	if err != nil {
		return err
	}
	spans := e.sort(base, func(a, b span) int { return cmp.Compare(a.key.integer, b.key.integer) })
	for _, f := range m.required {
		byRank := func(s span, rank uint64) int { return cmp.Compare(s.key.integer, rank) }
		if _, found := slices.BinarySearchFunc(spans, f.rank, byRank); !found {
			e.notSet(f)
			break
		}
	}
	return nil
}

func (e *encoder) findField(m *messageType, name string) (*fieldType, error) {
	if strings.HasPrefix(name, "[") && strings.HasSuffix(name, "]") {
		found, err := e.types.symbols.FindExtensionByName(protoreflect.FullName(name[1 : len(name)-1]))
		if err != nil {
			return nil, e.refuse("unknown field")
		}
		extension := found.TypeDescriptor()
		if f := m.field(extension.Number()); f != nil && f.descriptor == extension {
			return f, nil
		}
		return nil, fmt.Errorf("message %.400s cannot be extended by %.400s", m.descriptor.FullName(), extension.FullName())
	}
	if f := m.named[name]; f != nil {
		return f, nil
	}
	return nil, e.refuse("unknown field")
}

func (e *encoder) field(f *fieldType) error {
	switch {
	case f.isMap:
		return e.entries(f)
	case f.isList:
		return e.list(f)
	}
	start := len(e.out)
	if err := e.tagged(f); err != nil {
		return err
	}
	// An empty string, false and the number zero are all written as zero bytes.
	if !f.hasPresence && len(bytes.TrimLeft(e.out[start+protowire.SizeTag(f.number):], "\x00")) == 0 {
		e.out = e.out[:start]
	}
	return nil
}

// tagged converts a single value, and writes it after the field's tag.
func (e *encoder) tagged(f *fieldType) error {
	if f.kind == protoreflect.MessageKind {
		content := e.begin(f.number)
		err := e.message(e.types.content(f))
		e.end(content)
		return err
	}
	e.out = protowire.AppendTag(e.out, f.number, f.wireType)
	if f.kind != protoreflect.GroupKind {
		return e.scalar(f)
	}
	err := e.message(e.types.content(f))
	e.out = protowire.AppendTag(e.out, f.number, protowire.EndGroupType)
	return err
}

func (e *encoder) list(f *fieldType) error {
	if err := e.expect('['); err != nil {
		return err
	}
	convert := e.tagged
	if f.isPacked && e.in.PeekKind() != ']' {
		convert = e.scalar
		defer e.end(e.begin(f.number))
	}
	for {
		if err := e.next(); err != nil || e.in.Kind == ']' {
			return err
		}
		if err := convert(f); err != nil {
			return err
		}
	}
}

func (e *encoder) entries(f *fieldType) error {
	if err := e.expect('{'); err != nil {
		return err
	}
	entry := e.types.content(f)
	keyField, valueField := entry.fields[0], entry.fields[1]
	base, seen := len(e.spans), map[mapKey]bool{}
	e.cost += messageCost
	err := e.eachMember(func(name string) error {
		key, ok := parseKey(keyField, name)
		if !ok {
			return e.refuse(fmt.Sprintf("invalid value for %s key:", keyField.kind))
		}
		if seen[key] {
			return e.refuse("duplicate map key")
		}
		seen[key] = true
		e.cost += valueCost
		if err := e.next(); err != nil {
			return err
		}
		start := len(e.out)
		content := e.begin(f.number)
		e.out = protowire.AppendTag(e.out, keyField.number, keyField.wireType)
		if keyField.isNumber() {
			e.number(keyField, key.integer)
		} else {
			e.out = protowire.AppendString(e.out, key.text)
		}
		err := e.tagged(valueField)
		e.end(content)
		e.spans = append(e.spans, span{key, start, len(e.out)})
		return err
	})
	if err != nil {
		return err
	}
	e.sort(base, func(a, b span) int { return keyField.compareKeys(a.key, b.key) })
	return nil
}

func parseKey(f *fieldType, name string) (key mapKey, ok bool) {
	switch {
	case f.kind == protoreflect.StringKind:
		return mapKey{text: name}, true
	case f.kind != protoreflect.BoolKind:
		key.integer, ok = parseInteger(f, name)
		return key, ok
	case name == "true":
		return mapKey{integer: 1}, true
	}
	return key, name == "false"
}

func parseInteger(f *fieldType, digits string) (uint64, bool) {
	bits, signed := f.numberType()
	if signed {
		number, err := strconv.ParseInt(digits, 10, bits)
		return uint64(number), err == nil
	}
	number, err := strconv.ParseUint(digits, 10, bits)
	return number, err == nil
}

// anyValue converts an Any, whose "@type" may come after the members that it describes.
func (e *encoder) anyValue() error {
	if e.in.PeekKind() == '}' {
		return e.read()
	}
	start := e.in.InputOffset() - 1
	ahead := jsontext.NewDecoder(bytes.NewBuffer(e.text[start:]), jsontext.AllowDuplicateNames(true))
	url, content, err := e.findType(ahead)
	e.cost += messageCost + 2*textCost*int(ahead.InputOffset()) // each enclosing Any reads these bytes too
	if err != nil {
		for e.in.InputOffset() < start+ahead.InputOffset() { // move to the token that is wrong
			if err := e.read(); err != nil {
				return err
			}
		}
		return err
	}
	e.out = protowire.AppendString(protowire.AppendTag(e.out, 1, protowire.BytesType), url)
	tag := len(e.out)
	value := e.begin(2)
	e.anyDepth++
	if content.wellKnown {
		err = e.wrappedValue(content)
	} else {
		err = e.members(content, true)
	}
	e.anyDepth--
	if len(e.out) == value {
		e.out = e.out[:tag]
	} else {
		e.end(value)
	}
	return err
}

// findType reads the object of an Any, and returns its "@type".
func (e *encoder) findType(ahead *jsontext.Decoder) (string, *messageType, error) {
	var url string
	var content *messageType
	for isType := false; ; {
		token, err := ahead.ReadToken()
		_, count := ahead.StackIndex(ahead.StackDepth())
		switch {
		case err != nil:
			return "", nil, err
		case isType && token.Kind() != '"':
			return "", nil, fmt.Errorf("@type field value is not a string: %.900s", token)
		case isType && token.String() == "":
			return "", nil, errors.New("@type field contains empty value")
		case isType:
			url, isType = token.String(), false
			content, err = e.types.byURL(url)
			if err != nil {
				return "", nil, fmt.Errorf(`unable to resolve %.900q: "not found"`, url)
			}
		case ahead.StackDepth() == 0 && content == nil:
			return "", nil, errors.New(`missing "@type" field`)
		case ahead.StackDepth() == 0:
			return url, content, nil
		case ahead.StackDepth() == 1 && count%2 == 1 && token.String() == "@type":
			if content != nil {
				return "", nil, errors.New(`duplicate "@type" field`)
			}
			isType = true
		}
	}
}

// wrappedValue converts the members of an Any with a well-known type, which is in the member "value".
func (e *encoder) wrappedValue(m *messageType) error {
	found := false
	err := e.eachMember(func(name string) error {
		switch {
		case name == "@type":
			return e.next()
		case name != "value":
			return e.refuse("unknown field")
		case found:
			return errors.New(`duplicate "value" field`)
		}
		found = true
		if err := e.next(); err != nil {
			return err
		}
		return e.message(m)
	})
	if err == nil && !found && m.form != formObject {
		return errors.New(`missing "value" field`)
	}
	return err
}

var errorPosition = regexp.MustCompile(`^\(line \d+:\d+\): `)

func (e *encoder) textMessage(m *messageType) error {
	if err := e.expect('"'); err != nil {
		return err
	}
	e.cost += valueCost * strings.Count(e.in.Text, ",") // for the paths of a FieldMask
	if e.cost > maxCost {
		return errTooCostly
	}
	message := newTextMessage(m)
	err := protojson.UnmarshalOptions{AllowPartial: true}.Unmarshal([]byte(e.in.Raw), message)
	if err != nil {
		return errors.New(errorPosition.ReplaceAllString(libraryError(err).Error(), ""))
	}
	e.out, err = proto.MarshalOptions{AllowPartial: true}.MarshalAppend(e.out, message)
	return err
}

// scalar converts a value that is not a message, and writes it without a tag.
func (e *encoder) scalar(f *fieldType) error {
	kind, text := e.in.Kind, e.in.Text
	switch {
	case f.isNumber():
		if number, ok := e.parseNumber(f); ok {
			e.number(f, number)
			return nil
		}
		if (kind == '0' || kind == '"') && f.kind != protoreflect.EnumKind {
			if _, ok := parseFloat(f, text); !ok {
				return fmt.Errorf("%.40q is not a valid %s", text, f.kind)
			}
		}
	case kind != '"':
	case f.kind == protoreflect.StringKind:
		e.out = protowire.AppendString(e.out, text)
		return nil
	default:
		if data, err := decodeBase64(text); err == nil {
			e.out = protowire.AppendBytes(e.out, data)
			return nil
		}
	}
	return e.refuse(fmt.Sprintf("invalid value for %s field %s:", f.kind, f.descriptor.JSONName()))
}

// decodeBase64 accepts the standard alphabet and that for URLs, with or without padding.
func decodeBase64(text string) ([]byte, error) {
	alphabet := base64.StdEncoding
	if strings.Contains(text, "-") || strings.Contains(text, "_") {
		alphabet = base64.URLEncoding
	}
	if len(text)%4 != 0 {
		alphabet = alphabet.WithPadding(base64.NoPadding)
	}
	return alphabet.DecodeString(text)
}

// parseNumber returns the current token in the form that [readNumber] returns.
func (e *encoder) parseNumber(f *fieldType) (uint64, bool) {
	kind, text := e.in.Kind, e.in.Text
	isFloat := f.kind == protoreflect.FloatKind || f.kind == protoreflect.DoubleKind
	switch {
	case f.kind == protoreflect.BoolKind && kind == 't':
		return 1, true
	case f.kind == protoreflect.BoolKind:
		return 0, kind == 'f'
	case kind == 'n':
		return 0, f.isNull()
	case f.kind == protoreflect.EnumKind && kind == '"':
		value := f.descriptor.Enum().Values().ByName(protoreflect.Name(text))
		if value == nil {
			return 0, false
		}
		return uint64(value.Number()), true
	case isFloat && (text == "NaN" || text == "Infinity" || text == "-Infinity"):
	case kind != '0' && (kind != '"' || !isJSONNumber(text)):
		return 0, false
	}
	if !isFloat {
		return parseInteger(f, jsonscan.Integer(text))
	}
	if isSlowFloat(text) {
		e.cost += slowFloatCost
	}
	return parseFloat(f, text)
}

func isJSONNumber(text string) bool {
	value := jsontext.Value(text)
	return text == strings.TrimSpace(text) && value.Kind() == '0' && value.IsValid()
}

// parseFloat returns the bits of a float, or else of a double.
func parseFloat(f *fieldType, text string) (uint64, bool) {
	if f.kind == protoreflect.FloatKind {
		number, err := strconv.ParseFloat(text, 32)
		return uint64(math.Float32bits(float32(number))), err == nil
	}
	number, err := strconv.ParseFloat(text, 64)
	return math.Float64bits(number), err == nil
}

// number is the reverse of [readNumber].
func (e *encoder) number(f *fieldType, number uint64) {
	switch {
	case f.wireType == protowire.Fixed32Type:
		e.out = protowire.AppendFixed32(e.out, uint32(number))
	case f.wireType == protowire.Fixed64Type:
		e.out = protowire.AppendFixed64(e.out, number)
	case f.kind == protoreflect.Sint32Kind || f.kind == protoreflect.Sint64Kind:
		e.out = protowire.AppendVarint(e.out, protowire.EncodeZigZag(int64(number)))
	default:
		e.out = protowire.AppendVarint(e.out, number)
	}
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
	mantissa, suffix, hasExponent := strings.Cut(strings.ToLower(number), "e")
	var exponent int
	if hasExponent {
		exponent, _ = strconv.Atoi(suffix)
	}
	size := max(exponent, -exponent)
	return size > 280 || len(mantissa) > 19 && size > 100 || len(mantissa) > 100
}
