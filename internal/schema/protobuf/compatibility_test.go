package protobuf

import (
	"flag"
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/dynamicpb"

	"github.com/zue-log/zue/internal/schema/format"
)

var pairs = flag.Int("pairs", 300, "the number of pairs of schemas that TestCompatibleMeansReadable generates")

func verdict(reader, writer format.Schema) string {
	var problems []string
	for _, problem := range reader.CanRead(writer) {
		problems = append(problems, problem.Type+" "+problem.Path)
	}
	return strings.Join(problems, ", ")
}

func TestRules(t *testing.T) {
	for header, tests := range map[string][]struct{ writer, reader, want string }{
		proto3: {
			{"int32 a=1; A b=2; bool c=3;", "uint64 x=1; repeated A b=2; string d=4;", ""},
			{"repeated bytes a=1; int32 b=2;", "string a=1; repeated int32 b=2;", ""},
			{"E a=1; enum E {Z=0;}", "optional int32 a=1;", ""},
			{"optional bool a=1;", "oneof o {bool a=1; bool b=2;}", ""},
			{"oneof o {bool a=1; bool b=2;}", "bool a=1; bool b=2;", ""},
			{"map<int32,A> a=1; map<bool,A> b=2;", "map<int64,A> x=1;", ""},
			{"message B {} message C {}", "message D {} message C {} message B {}", ""},
			{"message B {}", "", "MESSAGE_REMOVED A.B"},
			{"int32 a=1;", "sint32 a=1;", "FIELD_SCALAR_KIND_CHANGED A.a"},
			{"int32 a=1;", "oneof o {string a=1;}", "FIELD_SCALAR_KIND_CHANGED A.a"},
			{"map<bool,float> a=1;", "map<bool,double> a=1;", "FIELD_SCALAR_KIND_CHANGED A.a"},
			{"A a=1;", "bytes a=1;", "FIELD_KIND_CHANGED A.a"},
			{"map<bool,A> a=1;", "repeated A a=1;", "FIELD_KIND_CHANGED A.a"},
			{"A a=1;", "B a=1; message B {}", "FIELD_NAMED_TYPE_CHANGED A.a"},
			{"repeated int32 a=1;", "int32 a=1;", "FIELD_NUMERIC_LABEL_CHANGED A.a"},
			{"optional int32 a=1;", "repeated int32 a=1;", "FIELD_NUMERIC_LABEL_CHANGED A.a"},
			{"oneof o {A a=1; A b=2;}", "oneof o {A a=1;}", "ONEOF_FIELD_REMOVED A.b"},
			{"A a=1; A b=2;", "oneof o {A a=1; A b=2;}", "MULTIPLE_FIELDS_MOVED_TO_ONEOF A.o"},
			{"oneof o {A a=1;} oneof p {A b=2;}", "oneof o {A a=1; A b=2;}", "MULTIPLE_FIELDS_MOVED_TO_ONEOF A.o"},
			{"oneof o {A a=1;} A b=2;", "oneof o {A a=1; A b=2;}", "FIELD_MOVED_TO_EXISTING_ONEOF A.o"},
		},
		"": {
			{"required string a=1; optional group G=2 {}", "optional string a=1;", ""},
			{"optional string a=1;", "required string a=1;", "REQUIRED_FIELD_ADDED A.a"},
			{"required bool a=1;", "", "REQUIRED_FIELD_REMOVED A.a"},
			{"required E a=1; enum E {X=1; Y=2;}", "required E a=1; enum E {X=1;}", "ENUM_CONST_REMOVED A.a"},
			{"optional group G=1 {}", "optional G g=1; message G {}", "FIELD_KIND_CHANGED A.g"},
			{"extensions 1; extend A {optional A a=1;}", "optional bool a=1;", "FIELD_KIND_CHANGED A.a"},
		},
	} {
		for _, test := range tests {
			reader := mustParse(t, header+"package p; message A {"+test.reader+"}")
			writer := mustParse(t, header+"package p; message A {"+test.writer+"}")
			assert.Equal(t, test.want, verdict(reader, writer), test)
		}
	}
	assert.Equal(t, "PACKAGE_CHANGED ", verdict(mustParse(t, "package a;"), mustParse(t, "package b;")))
	assert.Len(t, mustParse(t, "").CanRead(mustParse(t, numbered("message M# {}", 30))), format.MaxIncompatibilities)
}

func TestImportedTypesAreCompared(t *testing.T) {
	with := func(field string) format.Schema {
		imported := format.Import{Name: "b", Text: proto3 + "message B { B next = 1; " + field + " }"}
		return mustParse(t, proto3+`import "b"; message A { B b = 1; }`, imported)
	}
	assert.Empty(t, verdict(with("int64 n = 2;"), with("int32 n = 2;")))
	assert.Equal(t, "FIELD_SCALAR_KIND_CHANGED B.n, FIELD_NAMED_TYPE_CHANGED A.b",
		verdict(with("string n = 2;"), with("int32 n = 2;")))
}

func TestPublicImportsAreCompared(t *testing.T) {
	exporting := func(message string) format.Schema {
		const head = `syntax = "proto3"; `
		return mustParse(t, head+`import public "m.proto";`, format.Import{Name: "m.proto", Text: head + message})
	}
	writer := exporting("message M { int32 a = 1; }")
	require.Empty(t, verdict(exporting("message M { int64 a = 1; }"), writer))
	require.Contains(t, verdict(exporting("message M { string a = 1; }"), writer), "FIELD_SCALAR_KIND_CHANGED")
	require.Contains(t, verdict(exporting("message N {}"), writer), "MESSAGE_REMOVED")
}

func TestExpensiveComparisonIsUndecided(t *testing.T) {
	s := mustParse(t, "enum E {"+numbered("V#=#;", 1100)+"} message A {"+numbered("required E f#=#;", 1000)+"}")
	assert.Equal(t, format.Undecided+" ", verdict(s, s))
}

// model is a generated schema: the fields of the messages A and B.
type model [2][4]struct{ label, kind string }

var (
	labels = strings.Fields("absent plain plain optional repeated required map x x y")
	kinds  = strings.Fields(`int32 int64 uint32 uint64 bool sint32 sint64 fixed32 sfixed32 fixed64 sfixed64 float double
		string bytes E A B B`)
)

func (m model) text(syntax string) string {
	text := fmt.Sprintf("syntax = %q; enum E { ZERO = 0; ONE = 1; }", syntax)
	for i, fields := range m {
		bodies := map[string]string{} // by oneof
		for j, field := range fields {
			oneof, prefix := "", field.label+" "+field.kind
			mayBeRequired := syntax == "proto2" && field.kind != "A" && field.kind != "B"
			switch {
			case field.label == "absent":
				continue
			case field.label == "x" || field.label == "y":
				oneof, prefix = field.label, field.kind
			case field.label == "map":
				prefix = "map<string, " + field.kind + ">"
			case field.label == "plain" && syntax == "proto3":
				prefix = field.kind
			case field.label == "plain" || field.label == "required" && !mayBeRequired:
				prefix = "optional " + field.kind
			}
			bodies[oneof] += fmt.Sprintf("%s f%d = %d; ", prefix, j, j+1)
		}
		for _, oneof := range []string{"x", "y"} {
			if bodies[oneof] != "" {
				bodies[""] += "oneof " + oneof + " { " + bodies[oneof] + "} "
			}
		}
		text += fmt.Sprintf("\nmessage %c { %s}", 'A'+i, bodies[""])
	}
	return text
}

// fill sets some fields to 1, which all types can hold, and which reads as another value in a different encoding.
func fill(random *rand.Rand, message protoreflect.Message, depth int) protoreflect.Message {
	for field := range all(message.Descriptor().Fields()) {
		switch {
		case !isRequired(field) && (depth == 0 || random.IntN(4) == 0):
		case field.IsMap():
			key := protoreflect.ValueOf("key").MapKey()
			message.Mutable(field).Map().Set(key, one(random, field.MapValue(), depth))
		case field.IsList():
			message.Mutable(field).List().Append(one(random, field, depth))
		default:
			message.Set(field, one(random, field, depth))
		}
	}
	return message
}

var ones = map[string]any{
	"int32": int32(1), "sint32": int32(1), "sfixed32": int32(1), "uint32": uint32(1), "fixed32": uint32(1),
	"int64": int64(1), "sint64": int64(1), "sfixed64": int64(1), "uint64": uint64(1), "fixed64": uint64(1),
	"float": float32(1), "double": 1.0, "bool": true, "string": "1", "bytes": []byte("1"),
	"enum": protoreflect.EnumNumber(1),
}

func one(random *rand.Rand, field protoreflect.FieldDescriptor, depth int) protoreflect.Value {
	if field.Message() != nil {
		return protoreflect.ValueOf(fill(random, dynamicpb.NewMessage(field.Message()), depth-1))
	}
	return protoreflect.ValueOf(ones[field.Kind().String()])
}

// onlyValue returns the value that fill has stored in a field, and its type.
func onlyValue(message protoreflect.Message, field protoreflect.FieldDescriptor) (any, string) {
	value := message.Get(field)
	if field.IsMap() {
		value = value.Map().Get(protoreflect.ValueOf("key").MapKey())
		field = field.MapValue()
	} else if field.IsList() {
		value = value.List().Get(0)
	}
	return value.Interface(), field.Kind().String()
}

// requireSameValues checks that each written value has arrived, if the reader has a field with its number.
func requireSameValues(t *testing.T, read, written protoreflect.Message, schemas string) {
	for writtenField := range written.Range {
		field := read.Descriptor().Fields().ByNumber(writtenField.Number())
		if field == nil {
			continue
		}
		require.True(t, read.Has(field), "%s is lost\n%s", field.FullName(), schemas)
		got, kind := onlyValue(read, field)
		want, _ := onlyValue(written, writtenField)
		if nested, ok := want.(protoreflect.Message); ok {
			require.IsType(t, nested, got, schemas)
			requireSameValues(t, got.(protoreflect.Message), nested, schemas)
		} else {
			require.Equal(t, ones[kind], got, schemas)
		}
	}
}

// The judge is Protobuf's runtime for Go, with descriptors that this package had no part in.
func TestCompatibleMeansReadable(t *testing.T) {
	random := rand.New(rand.NewPCG(77, 1))
	pick := func(words ...string) string { return words[random.IntN(len(words))] }
	compatible := 0
	for range *pairs {
		var before model
		for i := range 8 {
			before[i/4][i%4].label = pick(labels...)
			before[i/4][i%4].kind = pick(kinds...)
		}
		after := before
		for range 1 + random.IntN(2) {
			field := &after[random.IntN(2)][random.IntN(4)]
			field.label = pick(field.label, pick(labels...), pick(labels...))
			field.kind = pick(field.kind, pick(kinds...))
		}
		syntax := pick("proto2", "proto3")
		writer, reader := before.text(syntax), after.text(pick(syntax, syntax, "proto2", "proto3"))
		writerSchema := mustParse(t, writer)
		if len(mustParse(t, reader).CanRead(writerSchema)) > 0 {
			continue
		}
		compatible++
		schemas := "writer: " + writer + "\nreader: " + reader
		writerFile, readerFile := protoc(t, writer), protoc(t, reader)
		require.Equal(t, writerSchema.Normalized(), mustParse(t, inBase64(t, writerFile)).Normalized())
		for i := range 10 {
			written := fill(random, dynamicpb.NewMessage(writerFile.Messages().Get(i%2)), 3)
			data, err := proto.MarshalOptions{Deterministic: true}.Marshal(written.Interface())
			require.NoError(t, err)
			read := dynamicpb.NewMessage(readerFile.Messages().Get(i % 2))
			require.NoError(t, proto.Unmarshal(data, read), schemas)
			requireSameValues(t, read, written, schemas)
		}
	}
	t.Logf("%d of %d pairs are compatible", compatible, *pairs)
	assert.InDelta(t, 0.5, float64(compatible)/float64(*pairs), 0.25, "both verdicts must be frequent")
}
