package protobuf

import (
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/encoding/protowire"

	"github.com/zue-log/zue/internal/schema/format"
)

const recordSchema = proto3 + `package p;
	import "google/protobuf/any.proto"; import "google/protobuf/struct.proto";
	import "google/protobuf/timestamp.proto"; import "google/protobuf/wrappers.proto";
	message R {
		optional int64 id = 1; R next = 2; google.protobuf.Any any = 3; Lists lists = 4;
		oneof choice { string user_name = 5; bytes data = 6; }
		optional float f = 7; optional E e = 8; google.protobuf.Timestamp at = 9;
		google.protobuf.Value free = 10; google.protobuf.FloatValue wrapped = 11;
	}
	message Lists { repeated R items = 1; repeated double d = 2; map<uint64, float> m = 3; repeated int32 n = 4; }
	enum E { ZERO = 0; ONE = 1; }`

var records = []string{
	`{"id":"-9223372036854775808","next":{"id":"0","e":7},"f":0.1,"e":"ONE","user_name":"<é & \n>"}`,
	`{"at":"2020-01-02T03:04:05.123456789Z","free":{"a":[null,1.5,"x"]},"wrapped":3.4028235e+38,"data":"/wA="}`,
	`{"lists":{"items":[{}],"d":["NaN","-Infinity",-0,5e-324],"m":{"2":0,"18446744073709551615":1},"n":[]}}`,
	`{"any":{"@type":"x/p.R","any":{"@type":"x/google.protobuf.Duration","value":"1.500s"}}}`,
}

func requireRoundTrip(t *testing.T, s format.Schema, record string) {
	t.Helper()
	payload, err := s.Encode([]byte("id"), []byte(record), "")
	require.NoError(t, err)
	require.Equal(t, "id\x00", string(payload[:3]))
	decoded, name, err := s.Decode(payload[2:], len(record))
	require.NoError(t, err)
	require.Equal(t, record, string(decoded))
	require.Empty(t, name)
	_, _, err = s.Decode(payload[2:], len(record)-1)
	require.ErrorContains(t, err, "longer than")
}

// delimited encodes a field that has a length.
func delimited(number protowire.Number, value string) string {
	return string(protowire.AppendString(protowire.AppendTag(nil, number, protowire.BytesType), value))
}

func TestRoundTrip(t *testing.T) {
	for _, record := range records {
		requireRoundTrip(t, mustParse(t, recordSchema), record)
	}
	requireRoundTrip(t, mustParse(t, testFile(t, "legacy.proto")),
		`{"id":"1","deltas":[-1,1],"Part":[{"name":"a"}],"[legacy.Row.extra]":5}`)
	requireRoundTrip(t, mustParse(t, proto3+"message A { int32 a_b = 1; int32 aB = 2; }"), `{"a_b":0,"aB":2}`)
}

func TestFloatsAreRounded(t *testing.T) {
	s := mustParse(t, recordSchema)
	for typed, nearest := range map[string]string{
		`{"f":47.376887}`: `{"f":47.37689}`, `{"wrapped":"16777217"}`: `{"wrapped":16777216}`,
		`{"free":{"a":1152921504606846976}}`:    `{"free":{"a":1152921504606847000}}`,
		`{"free":{"a":3.14159265358979323846}}`: `{"free":{"a":3.141592653589793}}`,
	} {
		got, err := s.Encode(nil, []byte(typed), "")
		require.NoError(t, err)
		want, err := s.Encode(nil, []byte(nearest), "")
		require.NoError(t, err)
		assert.Equal(t, want, got, typed)
	}
}

func TestEncodeRefuses(t *testing.T) {
	s := mustParse(t, recordSchema)
	for _, test := range [][2]string{
		{`{"next":{"nope":1}}`, "R.next.nope: unknown field"},
		{"{\n" + `"user_name":"éééééé","lists":{"items":[{},{"e":"TWO"}]}}`, "R.lists.items[1].e: invalid value"},
		{`{"user_name":"a","userName":"b"}`, "R.userName: duplicate field"},
		{`{"user_name":"a","data":""}`, "R.data: "},
		{`{"lists":{"m":{"1":1,"1":2}}}`, "R.lists.m.1: duplicate"},
		{`{"free":{"a":1,"a":2}}`, "R.free.a: duplicate"},
		{`{"next":[]}`, "R.next: "},
		{`{"id":9223372036854775808}`, "R.id: "},
		{`{"id":1.5}`, "R.id: "},
		{`{"id":"1,000"}`, "R.id: "},
		{`{"id":1e999999999}`, "R.id: "},
		{`{"id":1e-999999999}`, "R.id: "},
		{`{"f":1e39}`, `R.f: "1e39" is not a valid float`},
		{`{"wrapped":"1,5"}`, `R.wrapped: "1,5" is not a valid float`},
		{`{"lists":{"m":{"1":1e39}}}`, "not a valid float"},
		{`{"any":{"f":1e39,"@type":"x/p.R"}}`, "R.any.f: "},
		{`{"free":{"a":12345678901234567891}}`, "more precision"},
		{`{"free":{"a":[9007199254740993]}}`, "R.free.a[0]: "},
		{`{"at":"2020-01-02T03:04:05.1234567891Z"}`, "R.at: "},
		{`{"user_name":"\ud800"}`, "R.user_name: invalid JSON"},
		{`{"next":"a,"id":1}`, "invalid character 'i'"},
		{`{"any":{"id":1}}`, `R.any: missing "@type"`},
		{`{"any":{"id":1,"@type":"x/Other"}}`, "R.any.@type: unable to resolve"},
		{`{} {}`, "after the JSON value"},
		{``, "invalid JSON"},
		{strings.Repeat(`{"next":`, 101), "nested more than"},
	} {
		_, err := s.Encode(nil, []byte(test[0]), "")
		assert.ErrorContains(t, err, test[1], test[0])
	}
	_, err := mustParse(t, "message A { required int32 a = 1; }").Encode(nil, []byte("{}"), "")
	assert.ErrorContains(t, err, "A.a")
	_, err = s.Encode(nil, []byte("{}"), "google.protobuf.Empty")
	assert.ErrorContains(t, err, "no message")
}

func TestDecodeRefuses(t *testing.T) {
	s := mustParse(t, recordSchema)
	inAny := func(value string) string { return delimited(3, delimited(1, "x/p.R")+delimited(2, value)) }
	var deep string
	for range format.MaxDepth / 2 {
		deep = inAny(deep)
	}
	for _, test := range [][2]string{
		{"", "message indexes"},
		{"\x01", "message indexes"},
		{"\x04\x00", "message indexes"},
		{"\x02\x04", "no such message"},
		{"\x04\x02\x00", "entries of a map"},
		{"\x00\x08\x01\x00", "invalid field number"},
		{"\x00\x12\xff\xff\xff\xff\x07", "unexpected EOF"},
		{"\x00" + delimited(2, "\x78\x01"), "field 15"},
		{"\x00" + inAny("\x78\x01"), "field 15"},
		{"\x00" + delimited(4, delimited(3, "\x78\x01")), "field 15"},
		{"\x00" + delimited(1, "x"), "p.R.id: the record has wire type 2"},
		{"\x00" + delimited(5, "\xff"), "UTF-8"},
		{"\x00" + delimited(3, delimited(1, "x/Other")), `"x/Other"`},
		{"\x00" + inAny("\x08\x01") + delimited(3, delimited(1, "x/p.Lists")), "occurs twice"},
		{"\x00" + deep, "nested more than"},
	} {
		_, _, err := s.Decode([]byte(test[0]), 1<<20)
		assert.ErrorContains(t, err, test[1], "%q", test[0])
	}
	_, _, err := mustParse(t, "message A { required int32 a = 1; }").Decode([]byte{0}, 100)
	assert.ErrorContains(t, err, "A.a")
}

func TestMessageIndexes(t *testing.T) {
	text := proto3 + "package p; message A {} message B { map<int32, int32> m = 1; message C {} message D {} }"
	uploaded := mustParse(t, inBase64(t, protoc(t, text)))
	// A descriptor has the map's entry type before C and D, whereas Confluent does not count it in a text.
	for source, index := range map[string]int{text: 1, uploaded.Canonical(): 2, uploaded.Normalized(): 1} {
		s := mustParse(t, source)
		payload, err := s.Encode(nil, []byte("{}"), "B.D")
		require.NoError(t, err)
		assert.Equal(t, []byte{4, 2, byte(2 * index)}, payload)
		assert.EqualValues(t, "D", download(t, source).Messages().Get(1).Messages().Get(index).Name())
		for _, payload := range [][]byte{payload, {4, 2, 4}} {
			_, name, err := s.Decode(payload, 100)
			require.NoError(t, err)
			assert.Equal(t, "p.B.D", name)
		}
	}
	_, name, err := uploaded.Decode([]byte{4, 2, 0}, 100) // as the Node.js client writes it
	require.NoError(t, err)
	assert.Equal(t, "p.B.C", name)
}

func BenchmarkDecode(b *testing.B) {
	s := mustParse(b, recordSchema)
	for i, record := range records {
		payload, err := s.Encode(nil, []byte(record), "")
		require.NoError(b, err)
		b.Run(fmt.Sprint(i), func(b *testing.B) {
			b.ReportAllocs()
			for b.Loop() {
				if _, _, err := s.Decode(payload, 1<<20); err != nil {
					b.Fatal(err)
				}
			}
		})
	}
}
