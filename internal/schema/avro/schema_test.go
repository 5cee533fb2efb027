package avro

import (
	"cmp"
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/internal/schema/format"
)

func source(text string, imports ...string) format.Source {
	s := format.Source{Text: text}
	for i, text := range imports {
		s.Imports = append(s.Imports, format.Import{Name: fmt.Sprint(i), Text: text})
	}
	return s
}

func mustParse(t testing.TB, text string, imports ...string) format.Schema {
	t.Helper()
	s, err := Parse(source(text, imports...))
	require.NoError(t, err, "%.500s", text)
	return s
}

// record returns a record with the fields a, b and so on. Each type may be followed by other members of its field.
func record(name string, types ...string) string {
	fields := repeat(len(types), func(i int) string { return fmt.Sprintf(`{"name":"%c","type":%s}`, 'a'+i, types[i]) })
	return fmt.Sprintf(`{"type":"record","name":"%s","fields":[%s]}`, name, fields)
}

func repeat(count int, item func(i int) string) string {
	items := make([]string, count)
	for i := range items {
		items[i] = item(i)
	}
	return strings.Join(items, ",")
}

func union(types ...string) string { return "[" + strings.Join(types, ",") + "]" }
func array(items string) string    { return `{"type":"array","items":` + items + "}" }

// doubling returns records of which each contains the previous one twice, so that T60 has 2^60 values in no bytes.
func doubling(count int) string {
	return union(record("T0"), repeat(count, func(i int) string {
		previous := fmt.Sprintf(`"T%d","default":{}`, i)
		return record(fmt.Sprint("T", i+1), previous, previous)
	}))
}

// An empty text means that the previous one is unchanged.
var goldenTexts = []struct{ name, text, canonical, normalized string }{
	{"redpanda 4970", ` { "type" : "string" } `, `"string"`, ""},
	{"redpanda 11912", record("x.R", `{"type":"fixed","name":"F","namespace":"x","size":1}`, `"x.F"`),
		record(`R","namespace":"x`, `{"type":"fixed","name":"F","size":1}`, `"F"`), ""},
	{"karapace 422", record("x.y.R"), `{"type":"record","name":"R","namespace":"x.y","fields":[]}`, ""},
	{"redpanda 7609", `{"fields":[{"default":"","type":"string","name":"a"}],"name":"R","type":"record"}`,
		record("R", `"string","default":""`), ""},
	{"properties", `{"type":"int","z":{"b":1,"a":2},"y":0}`, "", `{"type":"int","y":0,"z":{"a":2,"b":1}}`},
	{"logical type", `{"type":"bytes","scale":2,"a":0,"precision":4,"logicalType":"decimal"}`, "",
		`{"type":"bytes","logicalType":"decimal","precision":4,"scale":2,"a":0}`},
	{"numbers", `{"type":"int","x":[1e3,0.00010,123456789012345678901,0.12345678901234567891,1e999999999]}`,
		`{"type":"int","x":[1000.0,1.0E-4,123456789012345678901,0.12345678901234567891,1.0E999999999]}`, ""},
	{"double", record("R", `"double","default":0`), "", record("R", `"double","default":0.0`)},
	{"quoted double", record("R", `"double","default":"2"`), record("R", `"double","default":2.0`), ""},
	{"lenient", record("a-b", `"string","doc":"<é>","default":null`), "", ""},
	{"aliases", `{"type":"fixed","name":"F","namespace":"x","doc":"","size":1,"aliases":["B","A",".C"]}`, "",
		`{"type":"fixed","name":"F","namespace":"x","size":1,"aliases":[".C","A","B"]}`},
	{"comments", "// a\n" + `{"type":/* " */"int","x":"//"}`, `{"type":"int","x":"//"}`, ""},
	{"used first", record("R", `"S"`, record("S")), record("R", record("S"), `"S"`), ""},
	{"defined twice", record("R", record("S"), record("S")), record("R", record("S"), `"S"`), ""},
	{"no namespace", record(`R","namespace":"x`, record(`R","namespace":"`), `".R"`, `"R"`), "", ""},
}

func TestCanonical(t *testing.T) {
	for _, c := range goldenTexts {
		s := mustParse(t, c.text)
		assert.Equal(t, cmp.Or(c.canonical, c.text), s.Canonical(), c.name)
		assert.Equal(t, cmp.Or(c.normalized, c.canonical, c.text), s.Normalized(), c.name)
	}
}

func TestInvalidSchemas(t *testing.T) {
	chain := repeat(200, func(i int) string { return record(fmt.Sprint("T", i), fmt.Sprintf(`"T%d"`, (i+1)%200)) })
	for _, c := range [][2]string{
		{``, "invalid JSON"},
		{`"int" 1`, "after offset 5"},
		{`{"type":["int"]}`, `"type" must be a string`},
		{`{"type":"map"}`, `no "values"`},
		{`{"type":"record","name":"R"}`, `"fields" must be an array`},
		{`{"type":"fixed","name":"F","size":"1"}`, `"size" must be`},
		{`{"type":"enum","name":"E","symbols":["A","A"]}`, `symbol "A" twice`},
		{`{"type":"enum","name":"E","symbols":["A"],"default":"B"}`, "not one of the symbols"},
		{record("R", record("S", `["int","int"]`)), `field a.a: union has the type "int" twice`},
		{record("R", `"int"`, `"int","name":"a"`), `field "a" twice`},
		{record("R", `"int","order":"up"`), `"order" must be`},
		{record("R", `"float","default":"x"`), "not a number"},
		{record("x.R", `"S"`), `unknown type "x.S"`},
		{record("R", record("R")), "inside itself"},
		{record("R", record("S"), record("S", `"int"`)), "two different definitions"},
		{record("int"), "primitive"},
		{`[[]]`, "another union"},
		{strings.Repeat("[", 1<<10), "levels deep"},
		{union(chain), "levels deep"},
		{record(strings.Repeat("x", 1001)), "longer than 1000"},
		{union(repeat(10_001, func(i int) string { return fmt.Sprintf(`"T%d"`, i) })), "10000 named types"},
	} {
		_, err := Parse(source(c[0]))
		assert.ErrorContains(t, err, c[1], "%.200s", c[0])
	}
}

func TestCheckStrict(t *testing.T) {
	assert.NoError(t, CheckStrict(mustParse(t, record("x.R", `"int"`, `["int","null"],"default":null`))))
	assert.ErrorContains(t, CheckStrict(mustParse(t, record("x-y.R"))), `"x-y"`)
	assert.ErrorContains(t, CheckStrict(mustParse(t, record("R", `"int","default":null`))), "field a")
}

func TestImports(t *testing.T) {
	text, old := record("R", `"S"`, `"S"`), record("S", `"int"`)
	s := mustParse(t, text, old)
	assert.Equal(t, text, s.Canonical())
	assert.Equal(t, text, s.Normalized())
	resolved, err := Resolved(source(text, old))
	require.NoError(t, err)
	assert.Equal(t, record("R", old, `"S"`), resolved)
	assert.Equal(t, text, mustParse(t, resolved, old).Canonical())

	moved := mustParse(t, text, record("S", `"long"`))
	assert.Empty(t, moved.CanRead(s))
	assert.Equal(t, "TYPE_MISMATCH R.a.a", verdict(s, moved))
}

func verdict(reader, writer format.Schema) string {
	problems := reader.CanRead(writer)
	return repeat(len(problems), func(i int) string { return problems[i].Type + " " + problems[i].Path })
}

func TestCanRead(t *testing.T) {
	const noDefault = "READER_FIELD_MISSING_DEFAULT_VALUE R.a"
	const enum, fixed = `{"type":"enum","name":"E","symbols":`, `{"type":"fixed","name":"F","size":`
	for _, c := range []struct{ reader, writer, want string }{
		{`["null","double"]`, `["int","long"]`, ""},
		{array(`"int"`), array(`["null","int"]`), "TYPE_MISMATCH array[]"},
		{`["null","int"]`, `"long"`, "MISSING_UNION_BRANCH union"},
		{record("R"), record("x.R", `"int"`), ""},
		{record("R"), record("S"), "NAME_MISMATCH R"},
		{union(fixed + `1,"name":"G","aliases":["F"]}`), fixed + "1}", ""},
		{union(fixed + `1,"namespace":"x"}`), fixed + "1}", ""},
		{union(record("x.R")), record("R"), ""},
		{fixed + "1}", fixed + "2}", "FIXED_SIZE_MISMATCH F"},
		{enum + `["A"]}`, enum + `["A","B"]}`, "MISSING_ENUM_SYMBOLS E"},
		{enum + `["A"],"default":"A"}`, enum + `["A","B"]}`, ""},
		{record("R", `"int"`), record("R"), noDefault},
		{record("R", `["string","null"],"default":null`), record("R"), ""},
		{record("R", `"string","default":null`), record("R"), noDefault},
		{record("R", `"string","default":null`), record("R", `"string"`), ""},
		{record("R", `"R","default":{}`), record("R"), noDefault},
		{record("R", `"int","name":"x","aliases":["a"]`), record("R", `"int"`), ""},
		{record("R", `"int","aliases":["b"]`), record("R", `"int"`, `"int"`), "UNDECIDED R.a"},
		{record("R", `["null","R"]`, `"int"`), record("R", `["null","R"]`, `"long"`), "TYPE_MISMATCH R.b"},
		{union(record("x.R"), record("y.R", `"int"`)), record("y.R"), "MISSING_UNION_BRANCH union.a"},
		{doubling(60), doubling(60), ""},
		{doubling(60), record("T60"), "UNDECIDED union"},
	} {
		assert.Equal(t, c.want, verdict(mustParse(t, c.reader), mustParse(t, c.writer)), "%.300v", c)
	}
	deep := mustParse(t, `"T1100"`, doubling(1100))
	assert.Equal(t, "UNDECIDED T1100", verdict(deep, deep))
}
