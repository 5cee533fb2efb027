package avro

import (
	"encoding/json"
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/internal/schema/format"
)

func logical(name string) string {
	return fmt.Sprintf(`{"type":%q,"logicalType":%q}`, timeTypes[name].kind, name)
}

const (
	price      = `{"type":"bytes","logicalType":"decimal","precision":4,"scale":2}`
	fixedPrice = `{"type":"fixed","name":"F","size":3,"logicalType":"decimal","precision":4,"scale":2}`
	intMap     = `{"type":"map","values":"int"}`
	minLong    = "\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01"
)

// Encode must give the same payload for json and for alternative.
var goldenRecords = []struct{ schema, payload, json, alternative string }{
	{`"long"`, minLong, `-9223372036854775808`, `-9.223372036854775808e18`},
	{`"float"`, "\xcd\xcc\xcc\x3d", `0.1`, `0.10000000149011612`},
	{`"float"`, "\x00\x00\x00\x80", `-0`, `-0.0`},
	{`"string"`, "\x08<é\n", `"<é\n"`, ""},
	{`"bytes"`, "a\x00\xff", `"a\u0000\u00FF"`, `"a\u0000ÿ"`},
	{`["null","string"]`, "\x02\x02a", `"a"`, `{"string":"a"}`},
	{`["int","long"]`, "\x02\x02", `{"long":1}`, ""},
	{`["float","null"]`, "\x00\x00\x00\xc0\x7f", `"NaN"`, ""},
	{`["float","string"]`, "\x00\x00\x00\xc0\x7f", `{"float":"NaN"}`, ""},
	{union(`"int"`, intMap), "\x02\x02\x02k\x02\x00", `{"k":1}`, ""},
	{union(`"int"`, intMap), "\x02\x02\x06int\x02\x00", `{"map":{"int":1}}`, ""},
	{union(record("a", `"boolean"`)), "\x00\x01", `{"a":{"a":true}}`, ""},
	{union(record("x.R"), record("x.S")), "\x02", `{"x.S":{}}`, ""},
	{array(`{"type":"enum","name":"E","symbols":["A","B"]}`), "\x04\x02\x00\x00", `["B","A"]`, ""},
	{logical("date"), "\x01", `"1969-12-31"`, `-1`},
	{logical("time-micros"), "\x02", `"00:00:00.000001"`, `1`},
	{logical("time-millis"), "\x01", `-1`, ""},
	{logical("timestamp-millis"), "\x01", `"1969-12-31T23:59:59.999Z"`, `"1970-01-01T00:59:59.999+01:00"`},
	{logical("timestamp-millis"), minLong, `-9223372036854775808`, ""},
	{logical("local-timestamp-nanos"), minLong, `"1677-09-21T00:12:43.145224192"`, ""},
	{union(`"null"`, logical("timestamp-micros")), "\x02\x00", `"1970-01-01T00:00:00Z"`, `0`},
	{array(price), "\x06\x02\x80\x04\x00\x80\x02\x00\x00", `["-1.28","1.28","0.00"]`, `[-1.280,128e-2,0]`},
	{fixedPrice, "\xff\xff\xff", `"-0.01"`, ""},
	{record("R", price+`,"default":"1"`, `["int","null"],"default":null`), "\x021\x02", `{"a":"0.49","b":null}`, `{}`},
	{record("R", `["double","string"],"default":"NaN"`), "\x02\x06NaN", `{"a":"NaN"}`, `{}`},
	{record("R", `"int"`, `"int"`), "\x02\x04", `{"a":1,"b":2}`, `{"b":2,"a":1}`},
}

func TestRecords(t *testing.T) {
	for _, c := range goldenRecords {
		s := mustParse(t, c.schema)
		decoded, _, err := s.Decode([]byte(c.payload), len(c.json))
		assert.NoError(t, err, c.json)
		assert.Equal(t, c.json, string(decoded))
		_, _, err = s.Decode([]byte(c.payload), len(c.json)-1)
		assert.ErrorContains(t, err, "longer than", c.json)
		for _, text := range strings.Fields(c.json + " " + c.alternative) {
			encoded, err := s.Encode([]byte("id"), []byte(text), "")
			assert.NoError(t, err, text)
			assert.Equal(t, "id"+c.payload, string(encoded), text)
		}
	}
}

func TestBlocksWithSizes(t *testing.T) {
	decoded, _, err := mustParse(t, array(`"int"`)).Decode([]byte("\x03\x04\x02\x04\x02\x06\x00"), 100)
	require.NoError(t, err)
	assert.Equal(t, "[1,2,3]", string(decoded))
}

func TestFloatsAreRounded(t *testing.T) {
	for _, c := range [][3]string{
		{`"float"`, `47.376887`, `47.37689`},
		{`["null","float"]`, `16777217`, `16777216`},
		{`"double"`, `3.14159265358979323846`, `3.141592653589793`},
		{`"double"`, `1e-999`, `0`},
	} {
		s, err := Parse(format.Source{Text: c[0]})
		require.NoError(t, err)
		payload, err := s.Encode(nil, []byte(c[1]), "")
		require.NoError(t, err)
		decoded, _, err := s.Decode(payload, 100)
		require.NoError(t, err)
		assert.JSONEq(t, c[2], string(decoded))
	}
}

func TestEncodeErrors(t *testing.T) {
	for _, c := range [][3]string{
		{record("R", array(intMap)), `{"a":[{},{"k":"1"}]}`, `field a[1]["k"]: expected int, but found "1"`},
		{record("R"), `{"x":1}`, "field x: record R has no such field"},
		{record("R", `["null","int"]`), `{}`, "field a: is missing"},
		{record("R", `"int"`), `{"a":1,"a":1}`, `duplicate object member name "a"`},
		{record("R", `"R","default":{}`), `{}`, "levels deep"},
		{`"int"`, `1 2`, "unexpected text"},
		{`"int"`, `2147483648`, "32-bit"},
		{`"long"`, `1.5`, "64-bit"},
		{`"long"`, `1e999999999`, "64-bit"},
		{`"double"`, `1e-99999999999`, "out of range"},
		{`"float"`, `1e39`, "out of range"},
		{`"string"`, `"\ud800"`, "invalid JSON"},
		{`"bytes"`, `"€"`, "expected bytes"},
		{`{"type":"fixed","name":"F","size":2}`, `"a"`, "has the size 2"},
		{`{"type":"enum","name":"E","symbols":["A"],"default":"A"}`, `"B"`, "not a symbol"},
		{`["int","long"]`, `1`, "int, long"},
		{price, `1.001`, "scale 2"},
		{price, `100`, "precision 4"},
		{logical("date"), `"2026-02-30"`, "2026-12-31"},
		{logical("timestamp-millis"), `"2026-01-01T00:00:00.0001Z"`, "more precise"},
		{logical("timestamp-nanos"), `"2026-01-01T00:00:00.0000000001Z"`, "more precise"},
		{logical("timestamp-nanos"), `"2300-01-01T00:00:00Z"`, "out of range"},
		{doubling(60), `{"T60":{}}`, "steps"},
	} {
		_, err := mustParse(t, c[0]).Encode(nil, []byte(c[1]), "")
		assert.ErrorContains(t, err, c[2], c[1])
	}
}

func TestSlowNumbersCostSteps(t *testing.T) {
	for _, c := range [][2]string{{"float", "1e-300"}, {"float", "1e300"}, {"double", strings.Repeat("1", 300)}} {
		var e encoder
		_ = e.float(primitives[c[0]], &value{Kind: '0', Text: c[1]}) // a union's default continues after an error
		assert.GreaterOrEqual(t, e.steps, 300, c)
	}
}

func TestErrorShortensKey(t *testing.T) {
	_, err := mustParse(t, intMap).Encode(nil, fmt.Appendf(nil, `{%q:1,%[1]q:1}`, strings.Repeat("k", 5000)), "")
	require.ErrorContains(t, err, "duplicate")
	assert.Less(t, len(err.Error()), 500)
}

func TestDecodeErrors(t *testing.T) {
	for _, c := range [][3]string{
		{`"int"`, "\x00\x00", "ends at byte 1 of 2"},
		{`"int"`, minLong, "out of range"},
		{record("R", array(`"int"`)), "\x04\x00", "field a[1]: an integer is truncated"},
		{`"boolean"`, "\x02", "not a boolean"},
		{`"string"`, "\x01", "length -1"},
		{`"string"`, "\x02\xff", "UTF-8"},
		{`["null"]`, "\x02", "index 1"},
		{intMap, "\x04\x00\x00\x00\x00\x00", "twice"},
		{price, "\x7f\xff", "precision 4"},
		{array(`"null"`), minLong + "\x00\x00", "values"},
		{record("R", `"R"`), "", "levels deep"},
		{doubling(60), "\x78", "values"},
	} {
		_, _, err := mustParse(t, c[0]).Decode([]byte(c[1]), 1<<30)
		assert.ErrorContains(t, err, c[2], "%.100s", c[0])
	}
}

func FuzzAvro(f *testing.F) {
	for _, c := range goldenTexts {
		f.Add(c.text, []byte("{}"))
	}
	for _, c := range goldenRecords {
		f.Add(c.schema, []byte(c.payload))
		f.Add(c.schema, []byte(c.json))
	}
	f.Fuzz(func(t *testing.T, text string, data []byte) {
		s, err := Parse(source(text))
		if err != nil {
			return
		}
		canonical, normalized := mustParse(t, s.Canonical()), mustParse(t, s.Normalized())
		require.Equal(t, s.Canonical(), canonical.Canonical())
		require.Equal(t, s.Normalized(), canonical.Normalized())
		require.Equal(t, s.Normalized(), normalized.Canonical())
		require.Equal(t, verdict(s, s), verdict(normalized, s))

		if encoded, err := s.Encode(nil, data, ""); err == nil {
			data = encoded
		}
		decoded, _, err := s.Decode(data, 1<<14)
		if err != nil {
			return
		}
		require.True(t, json.Valid(decoded), "%s", decoded)
		encoded, err := normalized.Encode(nil, decoded, "")
		require.NoError(t, err)
		again, _, err := s.Decode(encoded, 1<<14)
		require.NoError(t, err)
		require.Equal(t, string(decoded), string(again))
	})
}

func BenchmarkDecode(b *testing.B) {
	item := record("Item", `"string"`, `"int"`, price)
	s := mustParse(b, record("Order", `"long"`, `["null","string"]`, logical("timestamp-millis"), array(item)))
	payload, err := s.Encode(nil, []byte(`{"a":123456,"b":"ada@example.com","c":1790000000123,
		"d":[{"a":"keyboard","b":1,"c":49.9},{"a":"cable","b":3,"c":4.5}]}`), "")
	require.NoError(b, err)
	b.SetBytes(int64(len(payload)))
	b.ReportAllocs()
	for b.Loop() {
		if _, _, err := s.Decode(payload, 1<<20); err != nil {
			b.Fatal(err)
		}
	}
}
