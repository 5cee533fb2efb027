package protobuf

import (
	"cmp"
	"maps"
	"slices"
	"strings"
	"sync"
	"sync/atomic"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/reflect/protoreflect"
)

// jsonForm says how a message looks in JSON. All but formObject belong to well-known types.
type jsonForm uint8

const (
	formObject jsonForm = iota
	formAny             // the content, with the additional member "@type"
	formField           // the only field, without an object around it: a wrapper, a Struct or a ListValue
	formValue           // the field that is set in a Value
	formText            // a string that protojson converts
)

var jsonForms = map[protoreflect.Name]jsonForm{
	"Empty": formObject, "Any": formAny, "Value": formValue,
	"Timestamp": formText, "Duration": formText, "FieldMask": formText,
}

// types has what the conversion of records needs to know about messages, in a form that is much faster to read than
// descriptors. It prepares each message when a record first uses it, and may be used concurrently.
type types struct {
	symbols  *symbols
	messages sync.Map // a *messageType for a descriptor
}

type messageType struct {
	descriptor protoreflect.MessageDescriptor
	fields     []*fieldType // in the order of the JSON: as declared, and then the extensions by name
	numbered   map[protowire.Number]*fieldType
	named      map[string]*fieldType // without the extensions
	required   []*fieldType
	form       jsonForm
	wellKnown  bool
	isMapEntry bool
	hasOneofs  bool // not counting those behind proto3's "optional"
	// These are charged for each message, even if it is empty. nameBytes is the JSON of the fields that are always shown.
	cost, nameBytes int
}

type fieldType struct {
	descriptor protoreflect.FieldDescriptor
	content    atomic.Pointer[messageType] // see types.content
	key        string                      // the name in JSON, with its quotes and the colon
	index      int                         // in messageType.fields
	rank       uint64                      // orders the fields of an encoded message
	oneof      int                         // the index of the oneof plus one, or else zero
	oneofCost  int
	nameCost   int // of each occurrence in a payload
	number     protowire.Number
	kind       protoreflect.Kind
	wireType   protowire.Type // of a single value

	isList, isMap, isPacked, isRequired, hasPresence bool
}

func (t *types) message(descriptor protoreflect.MessageDescriptor) *messageType {
	if known, ok := t.messages.Load(descriptor); ok {
		return known.(*messageType)
	}
	m := &messageType{
		descriptor: descriptor, numbered: map[protowire.Number]*fieldType{}, named: map[string]*fieldType{},
		wellKnown: wellKnown(descriptor.FullName()) != nil, cost: messageCost,
		isMapEntry: descriptor.IsMapEntry() && descriptor.Fields().Len() == 2,
	}
	if m.wellKnown {
		form, isListed := jsonForms[descriptor.Name()]
		m.form = form
		if !isListed {
			m.form = formField
		}
	}
	if m.isMapEntry {
		m.cost = valueCost
	}
	for _, field := range append(slices.Collect(all(descriptor.Fields())), t.extensions(descriptor)...) {
		m.add(field)
	}
	declared := descriptor.Fields()
	for field := range all(declared) {
		// Fields can share a name, and the names of a group can also be written in lower case.
		jsonName, textName := field.JSONName(), field.TextName()
		for _, name := range []string{jsonName, textName, strings.ToLower(jsonName), strings.ToLower(textName)} {
			if found := cmp.Or(declared.ByJSONName(name), declared.ByTextName(name)); found != nil {
				m.named[name] = m.fields[found.Index()]
			}
		}
	}
	t.messages.Store(descriptor, m)
	return m
}

// extensions returns the extensions of a message, sorted by name.
func (t *types) extensions(of protoreflect.MessageDescriptor) []protoreflect.FieldDescriptor {
	found := map[protowire.Number]protoreflect.FieldDescriptor{}
	for s := t.symbols; s != nil; s = s.parent {
		for number := range s.extensions[of.FullName()] {
			if field := t.symbols.field(of, number); field != nil && field.IsExtension() {
				found[number] = field
			}
		}
	}
	return slices.SortedFunc(maps.Values(found), func(a, b protoreflect.FieldDescriptor) int {
		return cmp.Compare(a.FullName(), b.FullName())
	})
}

func (m *messageType) add(field protoreflect.FieldDescriptor) {
	f := &fieldType{
		descriptor: field, key: `"` + field.TextName() + `":`, index: len(m.fields),
		number: field.Number(), kind: field.Kind(), wireType: wireTypeOf(field),
		isList: field.IsList(), isMap: field.IsMap(), isPacked: field.IsPacked(), hasPresence: field.HasPresence(),
		isRequired: isRequired(field) && !field.IsExtension(),
	}
	m.fields = append(m.fields, f)
	m.numbered[f.number] = f
	if f.isRequired {
		m.required = append(m.required, f)
	}
	if oneof := field.ContainingOneof(); oneof != nil {
		f.oneofCost = visitCost * oneof.Fields().Len()
	}
	if oneofName(field) != "" {
		f.oneof = field.ContainingOneof().Index() + 1
		m.hasOneofs = true
	}
	// As in Go's library, extensions come first, then the plain fields, and then one oneof after another.
	f.rank = uint64(f.number)
	if !field.IsExtension() {
		f.rank += uint64(1+f.oneof) << 32
	}
	if f.hasPresence || field.IsExtension() {
		f.nameCost = textCost * len(field.TextName())
	}
	if m.wellKnown || m.isMapEntry || field.IsExtension() {
		return
	}
	m.cost += visitCost
	if !f.hasPresence {
		size := len(field.Name()) + len(`"":0,`)
		m.nameBytes += size
		if field.Enum() != nil && !f.isList {
			size += len(field.Enum().Values().Get(0).Name())
		}
		m.cost += visitCost + textCost*size
	}
}

// field returns the field or extension with a number, or nil.
func (m *messageType) field(number protowire.Number) *fieldType {
	if i := int(number) - 1; i < len(m.fields) && m.fields[i].number == number {
		return m.fields[i]
	}
	return m.numbered[number]
}

// content returns the type of a field that is a message, a group or a map.
func (t *types) content(f *fieldType) *messageType {
	m := f.content.Load()
	if m == nil {
		m = t.message(f.descriptor.Message())
		f.content.Store(m)
	}
	return m
}

// byURL returns the type of an Any's content.
func (t *types) byURL(url string) (*messageType, error) {
	found, err := t.symbols.FindMessageByURL(url)
	if err != nil {
		return nil, err
	}
	return t.message(found.Descriptor()), nil
}

func (f *fieldType) isMessage() bool {
	return f.kind == protoreflect.MessageKind || f.kind == protoreflect.GroupKind
}

func (f *fieldType) isNumber() bool {
	return f.wireType != protowire.BytesType && f.wireType != protowire.StartGroupType
}

// isNull reports whether the field has the enum that stands for JSON's null.
func (f *fieldType) isNull() bool {
	return f.kind == protoreflect.EnumKind && f.descriptor.Enum().FullName() == "google.protobuf.NullValue"
}

// numberType describes a numeric field. Booleans and enums count as integers.
func (f *fieldType) numberType() (bits int, signed bool) {
	switch f.kind {
	case protoreflect.Int64Kind, protoreflect.Sint64Kind, protoreflect.Sfixed64Kind, protoreflect.DoubleKind:
		return 64, true
	case protoreflect.Uint64Kind, protoreflect.Fixed64Kind:
		return 64, false
	case protoreflect.Uint32Kind, protoreflect.Fixed32Kind:
		return 32, false
	}
	return 32, true
}

// mapKey is the key of a map's entry: either a text, or an integer whose sign is extended to 64 bits.
type mapKey struct {
	integer uint64
	text    string
}

// compareKeys orders the entries of a map whose keys are the field f.
func (f *fieldType) compareKeys(a, b mapKey) int {
	if f.kind == protoreflect.StringKind {
		return cmp.Compare(a.text, b.text)
	}
	if _, signed := f.numberType(); signed {
		return cmp.Compare(int64(a.integer), int64(b.integer))
	}
	return cmp.Compare(a.integer, b.integer)
}
