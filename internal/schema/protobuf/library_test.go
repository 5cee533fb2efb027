package protobuf

import (
	"bytes"
	"encoding/json"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/dynamicpb"
)

var comparedSchemas = []string{
	proto3 + `package p;
	import "google/protobuf/any.proto"; import "google/protobuf/duration.proto"; import "google/protobuf/empty.proto";
	import "google/protobuf/field_mask.proto"; import "google/protobuf/struct.proto";
	import "google/protobuf/timestamp.proto"; import "google/protobuf/wrappers.proto";
	message R {
		int32 a = 2; uint32 b = 1; int64 c = 3; uint64 d = 4; sint32 e = 5; sint64 f = 6; fixed32 g = 7; fixed64 h = 8;
		sfixed32 i = 9; sfixed64 j = 10; float k = 11; double l = 12; string user_name = 13; bytes data = 14;
		bool flag = 15; E choice = 16; R next = 17; optional int32 maybe = 18;
		oneof o { string o1 = 5000; R o2 = 19; int32 o3 = 20; } oneof q { R q1 = 21; bool q2 = 22; }
		repeated int32 r1 = 23; repeated sint64 r2 = 24 [packed = false]; repeated string r3 = 25; repeated R r4 = 26;
		repeated E r5 = 27; repeated float r6 = 28; repeated google.protobuf.Value r7 = 29;
		map<string, R> m1 = 30; map<sint32, string> m2 = 31; map<bool, E> m3 = 32; map<fixed64, double> m4 = 33;
		google.protobuf.Timestamp w1 = 34; google.protobuf.Duration w2 = 35; google.protobuf.FieldMask w3 = 36;
		google.protobuf.Value w4 = 37; google.protobuf.Struct w5 = 38; google.protobuf.ListValue w6 = 39;
		google.protobuf.Int64Value w7 = 40; google.protobuf.StringValue w8 = 41; google.protobuf.Empty w9 = 42;
		google.protobuf.NullValue w10 = 43; repeated google.protobuf.Any w11 = 44;
	}
	enum E { ZERO = 0; ONE = 1; NEGATIVE = -3; }`,
	`package p;
	message R {
		optional string s = 2 [default = "x"]; required int32 id = 1; repeated group Part = 3 { optional R r = 1; }
		optional group MyGroup = 4 { required bool b = 1; } optional E e = 5 [default = ONE];
		repeated sint32 packed = 6 [packed = true]; map<string, R> m = 200; extensions 10 to 100;
	}
	extend R { optional int32 x = 10; repeated int32 list = 12 [packed = true]; optional R next = 11; }
	enum E { ZERO = 0; ONE = 1; NEGATIVE = -3; }`,
}

// samples has valid JSON for each type, separated by spaces. Integers of all sizes share the entry for "".
var samples = map[string]string{
	"":          `0 1 "300" 1e2 2147483647 -1 "-2147483648" 4294967295 -9223372036854775808 18446744073709551615`,
	"float":     `0 -0 0.1 "1.5" 1e-6 9.9e-7 1e-10 1e20 1e21 1e-45 "NaN" "Infinity" "-Infinity"`,
	"double":    `0 -0 0.1 "1.5" 1e-6 9.9e-7 1e-10 1e20 1e21 5e-324 "NaN" "Infinity" "-Infinity"`,
	"string":    `"" "a" "\n\u001f\u007f<é\"\/" "` + strings.Repeat("x", 128) + `"`,
	"bytes":     `"" "AA==" "/wA=" "_wA"`,
	"bool":      `true false`,
	"enum":      `"ZERO" "ONE" "NEGATIVE" 0 7 null`,
	"Timestamp": `"2020-01-02T03:04:05.12+01:00" "1970-01-01T00:00:00Z"`,
	"Duration":  `"0s" "-1.5s"`,
	"FieldMask": `"" "a.b,userName"`,
	"Value":     `null 0 1.5 "" true [] [null,{"b":1,"a":[false]}] {}`,
	"Struct":    `{} {"b":null,"a":{"c":"x"}}`,
	"ListValue": `[] [1,[]]`,
	"Any": `{} {"@type":"x/p.R"} {"a":1,"@type":"x/p.R","next":{}} {"@type":"x/google.protobuf.Empty"} ` +
		`{"value":"1s","@type":"x/google.protobuf.Duration"} {"@type":"x/google.protobuf.Int32Value","value":0}`,
	"Int64Value": `0 "-1"`, "StringValue": `"" "a"`,
}

const mistakes = `null true 1.5 1e39 "" "+1" "01" "0x10" "inf" [] [null] {} {"nope":1} {"@type":1} {"@type":"x/nope"} ` +
	`{"@type":"x/p.R","@type":"x/p.R"} {"@type":"x/google.protobuf.Duration"}`

// generator writes random JSON for a schema, most of which is valid.
type generator struct {
	*rand.Rand
	types *types
}

func (g generator) pick(words string) string {
	choices := strings.Fields(words)
	return choices[g.IntN(len(choices))]
}

func (g generator) message(message protoreflect.MessageDescriptor, depth int) string {
	if sample, ok := samples[string(message.Name())]; ok {
		return g.pick(sample)
	}
	fields := g.types.message(message).fields
	var members []string
	for _, i := range g.Perm(len(fields)) {
		field := fields[i].descriptor
		if g.IntN(len(fields)) < 4-depth || isRequired(field) && g.IntN(20) > 0 {
			members = append(members, `"`+g.pick(field.JSONName()+" "+field.TextName())+`":`+g.field(field, depth+1))
		}
	}
	return "{" + strings.Join(members, ",") + "}"
}

func (g generator) field(field protoreflect.FieldDescriptor, depth int) string {
	if !field.IsList() && !field.IsMap() {
		return g.value(field, depth)
	}
	items := make([]string, g.IntN(4))
	for i := range items {
		if field.IsList() {
			items[i] = g.value(field, depth)
			continue
		}
		key := g.value(field.MapKey(), depth)
		if key[0] != '"' {
			key = `"` + key + `"`
		}
		items[i] = key + ":" + g.value(field.MapValue(), depth)
	}
	if field.IsList() {
		return "[" + strings.Join(items, ",") + "]"
	}
	return "{" + strings.Join(items, ",") + "}"
}

func (g generator) value(field protoreflect.FieldDescriptor, depth int) string {
	if g.IntN(50) == 0 {
		return g.pick(mistakes)
	}
	if field.Message() != nil {
		return g.message(field.Message(), depth)
	}
	if sample, ok := samples[field.Kind().String()]; ok {
		return g.pick(sample)
	}
	integers := strings.Fields(samples[""])
	return integers[g.IntN(1+g.IntN(len(integers)))] // the first ones fit all types
}

// Encode and Decode must give the same bytes as Go's library, and refuse what it refuses.
func TestAgainstLibrary(t *testing.T) {
	for _, text := range comparedSchemas {
		s := mustParse(t, text).(*schema)
		root := s.root.Messages().Get(0)
		g := generator{rand.New(rand.NewPCG(1, 2)), s.types}
		var previous []byte
		valid := 0
		for range 2000 {
			record := g.message(root, 0)
			message := dynamicpb.NewMessage(root)
			libraryErr := protojson.UnmarshalOptions{Resolver: s.symbols}.Unmarshal([]byte(record), message)
			payload, err := s.Encode(nil, []byte(record), "")
			require.Equal(t, libraryErr == nil, err == nil, "%s: %v, %v", record, libraryErr, err)
			if err != nil {
				continue
			}
			valid++
			want, err := proto.MarshalOptions{Deterministic: true}.Marshal(message)
			require.NoError(t, err)
			require.Equal(t, string(want), string(payload[1:]), record)

			compareDecoding(t, s, want)
			compareDecoding(t, s, slices.Concat(previous, want, previous)) // fields occur again, and out of order
			previous = want
		}
		require.Greater(t, valid, 500)
	}
}

func compareDecoding(t *testing.T, s *schema, data []byte) {
	t.Helper()
	got, _, err := s.Decode(append([]byte{0}, data...), 1<<20)
	if err != nil {
		require.ErrorContains(t, err, "contains an Any, and occurs twice")
		return
	}
	message := dynamicpb.NewMessage(s.root.Messages().Get(0))
	require.NoError(t, proto.UnmarshalOptions{Resolver: s.symbols}.Unmarshal(data, message))
	writer := protojson.MarshalOptions{Resolver: s.symbols, UseProtoNames: true, EmitDefaultValues: true}
	text, err := writer.Marshal(message)
	require.NoError(t, err)
	var want bytes.Buffer
	require.NoError(t, json.Compact(&want, text))
	require.Equal(t, want.String(), string(got), "%q", data)
}
