package jsonschema

import (
	"regexp"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/internal/schema/format"
)

var word = regexp.MustCompile(`"(\\.|[^"])*"|\d[\w.+-]*|[$a-zA-Z]\w*`)

// expand puts quotes around bare words, which keeps the tables readable. D4, D2019 and D2020 select a draft, and CLOSED
// forbids additional properties.
func expand(text string) string {
	return word.ReplaceAllStringFunc(text, func(w string) string {
		switch w {
		case "D4":
			return `"$schema":"http://json-schema.org/draft-04/schema#"`
		case "D2019":
			return `"$schema":"https://json-schema.org/draft/2019-09/schema"`
		case "D2020":
			return `"$schema":"https://json-schema.org/draft/2020-12/schema"`
		case "CLOSED":
			return `"additionalProperties":false`
		case "true", "false", "null":
			return w
		}
		if strings.ContainsAny(w[:1], `"0123456789`) {
			return w
		}
		return `"` + w + `"`
	})
}

// parse parses a schema, which is followed by the name and the text of each import.
func parse(t testing.TB, text string, imports ...string) format.Schema {
	t.Helper()
	source := format.Source{Text: expand(text)}
	for i := 0; i < len(imports); i += 2 {
		source.Imports = append(source.Imports, format.Import{Name: imports[i], Text: expand(imports[i+1])})
	}
	s, err := Parse(source)
	require.NoError(t, err, text)
	return s
}

// These texts identify stored schemas, so they must never change. Reports about other registries ask that the order
// of members is kept (jikkou 596), and that only normalizing ignores it, but not that of arrays (Redpanda 7609, 22519).
func TestCanonicalTexts(t *testing.T) {
	for _, c := range [][3]string{
		{" true\n", `true`, `true`},
		{"{ type : object,\r\n\tproperties: {b: {}, a: {}}, required: [b, a] }",
			`{type:object,properties:{b:{},a:{}},required:[b,a]}`,
			`{properties:{a:{},b:{}},required:[b,a],type:object}`},
		{`{title:a,default:[{z:1,y:null}],title:b}`, `{title:b,default:[{z:1,y:null}]}`,
			`{default:[{y:null,z:1}],title:b}`},
		{`{title:"\u00e9\/<&>\u001f\u000a,"}`, `{title:"é/<&>\u001F\n,"}`, `{title:"é/<&>\u001F\n,"}`},
		{`{x:[1.0,1.50e3,1e-7,12e-3,-0,-0.0]}`, `{x:[1.0,1.50E+3,1E-7,0.012,0,0.0]}`,
			`{x:[1.0,1.50E+3,1E-7,0.012,0,0.0]}`},
		{`{const:18446744073709551617}`, `{const:18446744073709551617}`, `{const:18446744073709551617}`},
		{`{enum:[a,a],$schema:other}`, `{enum:[a,a],$schema:other}`, `{$schema:other,enum:[a,a]}`},
	} {
		s := parse(t, c[0])
		assert.Equal(t, expand(c[1]), s.Canonical())
		assert.Equal(t, expand(c[2]), s.Normalized())
		assert.Equal(t, s.Canonical(), parse(t, s.Canonical()).Canonical())
	}
}

func TestAccepted(t *testing.T) {
	for _, text := range []string{
		`{D4,required:[],minimum:1,exclusiveMinimum:true}`,
		`{required:[a,a],type:[string,string],examples:x,format:unknown,"connect.index":0}`,
		`{$id:x,properties:{a:{$id:x},b:{$id:"#/properties/b b"},c:{$ref:"#"}}}`,
		`{$ref:"#/$defs/a",$defs:{a:{items:{$ref:"#/$defs/a"}}}}`,
		`{pattern:"^(?!x)(a)\\1++",patternProperties:{"(?<=a)b":{},"\\p{IsNew}":{},"a{2000}":{},"^[\\w-.]$":{}}}`,
		`{$ref:"http://json-schema.org/draft-07/schema#"}`,
		`{D2020,items:{$ref:"https://json-schema.org/draft/2020-12/schema"}}`,
		`{D2020,anyOf:[{properties:{a:{}}},{}],unevaluatedProperties:false}`,
	} {
		assert.Empty(t, parse(t, "{title:new,"+text[1:]).CanRead(parse(t, text)), text)
	}
}

func TestRefused(t *testing.T) {
	for text, want := range map[string]string{
		``:                                 "empty",
		`{a:}`:                             "invalid JSON at byte",
		`{} {}`:                            "after the JSON value",
		`[]`:                               "got array",
		`{properties:{a:{type:text}}}`:     "#/properties/a/type: ",
		`{items:{pattern:"[a"}}`:           `#/items: pattern "[a"`,
		`{maximum:1e999999999999}`:         "#/maximum: number",
		`{$ref:"#/definitions/a"}`:         `"#/definitions/a" not found`,
		`{$ref:"file:///etc/passwd"}`:      "never loaded",
		`{$ref:"http://127.0.0.1/a"}`:      "never loaded",
		`{$ref:"a.json"}`:                  `$ref "a.json"`,
		`{$ref:"#"}`:                       "circular",
		`{dependencies:{a:{$ref:"#"}}}`:    "circular",
		`{D2019,not:{$recursiveRef:"#"}}`:  "circular",
		strings.Repeat(`{not:`, 101) + "1": "more than 100 levels",
	} {
		_, err := Parse(format.Source{Text: expand(text)})
		assert.ErrorContains(t, err, want, text)
	}
}

func TestImports(t *testing.T) {
	for _, id := range []string{"", "order.json", "urn:order", "https://example.com/x/order.json"} {
		for _, name := range []string{"a.json", "./a.json", "dir/a", "https://example.org/a.json"} {
			version := func(leaf string) format.Schema {
				return parse(t, `{$id:"`+id+`",items:{$ref:"`+name+`#/definitions/a"}}`,
					"b.json", leaf, name, `{$id:"https://example.net/a",definitions:{a:{$ref:"b.json"}}}`)
			}
			integers, numbers := version(`{type:integer}`), version(`{type:number}`)
			assert.Empty(t, numbers.CanRead(integers))
			assert.Equal(t, "TYPE_NARROWED #/items", firstProblem(integers.CanRead(numbers)))
		}
	}
}

// The target of the dynamic reference is reachable in no other way, and a change to it must not be overlooked.
func TestAmbiguousDynamicRef(t *testing.T) {
	version := func(itemType string) format.Schema {
		return parse(t, `{D2020,$ref:list,$defs:{item:{$dynamicAnchor:T,type:`+itemType+`}}}`,
			"list", `{items:{$dynamicRef:"#T"},$defs:{item:{$dynamicAnchor:T}}}`)
	}
	assert.Empty(t, version("string").CanRead(version("string")))
	assert.Equal(t, "UNDECIDED #/items", firstProblem(version("string").CanRead(version("number"))))
	_, err := version("string").Encode(nil, []byte(`[1]`), "")
	assert.ErrorContains(t, err, "#/0: cannot be validated")
}

func TestRecords(t *testing.T) {
	s := parse(t, `{CLOSED,properties:{id:{type:integer,maximum:18446744073709551615},
		note:{maxLength:1e30,format:email},
		tags:{uniqueItems:true,items:{enum:[1,a]}},code:{not:{pattern:"(?!a)"}},name:{pattern:"^\\u00e9"},
		next:{oneOf:[{type:"null"},{$ref:"#"}]}},required:[id]}`)
	line := `{"note":"<é>","id":18446744073709551615,"tags":[1.0e0,"a"],"name":"é"}`
	spaced := []byte(strings.NewReplacer(",", ",\n ", "<", `\u003c`).Replace(line))
	payload, err := s.Encode([]byte("head"), spaced, "")
	require.NoError(t, err)
	assert.Equal(t, "head"+line, string(payload))
	decoded, _, err := s.Decode(spaced, len(line))
	require.NoError(t, err)
	assert.Equal(t, line, string(decoded))
	_, _, err = s.Decode(spaced, len(line)-1)
	assert.ErrorContains(t, err, "longer than")

	for record, want := range map[string]string{
		`{}`:                        "#: missing property 'id'",
		`{id:18446744073709551616}`: "#/id: maximum",
		`{id:1e999999999}`:          "#/id: number",
		`{id:1,x:1}`:                "'x' not allowed",
		`{id:1,tags:[1,1.0]}`:       "#/tags: items at 0 and 1",
		`{id:1,tags:[b]}`:           "#/tags/0: value must be one of",
		`{id:1,next:{id:a}}`:        "#/next/id: got string, want integer",
		`{id:1,code:b}`:             "#/code: 'not' failed",
		`{id:1,name:e}`:             "#/name: 'e' does not match",
	} {
		_, err := s.Encode(nil, []byte(expand(record)), "")
		assert.ErrorContains(t, err, want)
	}
	deep := strings.Repeat("[", 101) + strings.Repeat("]", 101)
	for _, record := range []string{``, `{"id":1,"id":1}`, `1 1`, `[]]`, `NaN`, "\"\xff\"", `"\ud800"`, deep} {
		_, err := s.Encode(nil, []byte(record), "")
		assert.Error(t, err, record)
		_, _, err = s.Decode([]byte(record), 1000)
		assert.Error(t, err, record)
	}
}

func TestPatterns(t *testing.T) {
	for _, c := range []struct{ pattern, matching, other string }{
		{`^[^]$`, "\n", "ab"},
		{`^[^]*[a]$`, "xa", "x"},
		{`^\[[^]+\]$`, "[]]", "[]"},
		{`^[a[^]$`, "^", "b"},
		{`^\[[^]]*\]$`, "[ab]", "[]]"},
		{`^[^],]$`, "a", ","},
		{`^[^][]$`, "a", "["},
		{`^\ud83d\ude00$`, "😀", "a"},
		{`^[\uD83D\uDE00-\uD83D\uDE4F]$`, "😁", "a"},
		{`^(?!root$)[a-z]+$`, "guest", "root"},
		{`^(?!root$)[a-z]+$`, "rooted", "guest\n"},
		{`^(?=.*[\@\#])[\w-.@]+$`, "a-b@c", "abc"},
		{`^(?!\d)\p{L}+$`, "Größe", "p{L}"},
		{`^(?!x)\\p\_$`, `\p_`, "p_"},
		{`(?<!-)\b(?<digit>\d)\k<digit>$`, "77", "-77"},
		{`^(?!x)\ud83d\ude00$`, "😀", "a"},
		{`^\\u0041$`, `\u0041`, "A"},
	} {
		t.Run(c.pattern, func(t *testing.T) {
			s := parse(t, `{pattern:`+strconv.Quote(c.pattern)+`}`)
			_, err := s.Encode(nil, appendString(nil, c.matching), "")
			assert.NoError(t, err)
			_, err = s.Encode(nil, appendString(nil, c.other), "")
			assert.ErrorContains(t, err, "does not match")
		})
	}
	// A pattern that is misread also hides an incompatible change.
	reader := parse(t, `{patternProperties:{"\\ud83d\\ude00":false}}`)
	assert.NotEmpty(t, reader.CanRead(parse(t, `{CLOSED,properties:{"😀":{}}}`)))
}

func FuzzSchema(f *testing.F) {
	for _, c := range evolutions {
		f.Add(expand(c[0]), expand(c[1]), []byte(`{"a":[1,"x"]}`))
	}
	f.Fuzz(func(t *testing.T, writerText, readerText string, record []byte) {
		writer, err := Parse(format.Source{Text: writerText})
		if err != nil {
			return
		}
		for _, text := range []string{writer.Canonical(), writer.Normalized()} {
			again, err := Parse(format.Source{Text: text})
			require.NoError(t, err)
			require.Equal(t, text, again.Canonical())
			require.Empty(t, again.CanRead(writer))
		}
		if reader, err := Parse(format.Source{Text: readerText}); err == nil {
			require.LessOrEqual(t, len(reader.CanRead(writer)), format.MaxIncompatibilities)
		}
		decoded, _, _ := writer.Decode(record, len(record))
		if payload, err := writer.Encode(nil, record, ""); err == nil {
			require.Equal(t, payload, decoded)
		}
	})
}

func BenchmarkDecode(b *testing.B) {
	s := parse(b, `{type:object}`)
	payload := []byte(expand(`{id:123456789,customer:{name:Ada},lines:[{sku:a1,price:9.99},{sku:b2,price:5}]}`))
	b.SetBytes(int64(len(payload)))
	b.ReportAllocs()
	for b.Loop() {
		if _, _, err := s.Decode(payload, 1<<20); err != nil {
			b.Fatal(err)
		}
	}
}
