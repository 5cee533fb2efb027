package jsonschema

import (
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"

	"github.com/zue-log/zue/internal/schema/format"
)

// series joins count copies of an expanded template, in which @ is the number of the copy, and & that of the next.
func series(count int, template string) string {
	template = expand(template)
	copies := make([]string, count)
	for i := range copies {
		copies[i] = strings.ReplaceAll(strings.ReplaceAll(template, "@", strconv.Itoa(i)), "&", strconv.Itoa(i+1))
	}
	return strings.Join(copies, ",")
}

// chain returns a schema with count definitions, in which NEXT refers to the following one.
func chain(count int, link, last string) string {
	link = strings.ReplaceAll(link, "NEXT", `{$ref:"#/definitions/&"}`)
	return `{"$ref":"#/definitions/0","definitions":{` + series(count, `"@":`+link) +
		`,"` + strconv.Itoa(count) + `":` + expand(last) + `}}`
}

func TestHostileSchemas(t *testing.T) {
	for _, c := range [][2]string{
		{`{"allOf":[` + series(maxSubschemas, `true`) + `]}`, "subschemas"},
		{`{"enum":[` + series(maxValues, `0`) + `]}`, "more than 100000 values"},
		{`{"enum":[` + series(2000, `[@]`) + `]}`, "too complex"},
		{`{"allOf":[` + series(3000, `{$id:"@"}`) + `]}`, "too complex"},
		{`{"` + strings.Repeat("x", 9000) + `":[` + series(1000, `{}`) + `]}`, "long names"},
		{chain(150, `NEXT`, `{}`), "more than 100 schemas"},
	} {
		_, err := Parse(format.Source{Text: c[0]})
		assert.ErrorContains(t, err, c[1])
	}
}

func TestExpensiveValidation(t *testing.T) {
	for _, c := range [][3]string{
		{chain(45, `{allOf:[NEXT,NEXT]}`, `{}`), `1`, "too many steps"},
		{`{items:{$ref:"#"},contains:{$ref:"#"}}`, strings.Repeat("[", 60) + strings.Repeat("]", 60), "too many steps"},
		{`{pattern:"(a?){1000}b"}`, `"` + strings.Repeat("a", 100_000) + `"`, "too many steps"},
		{`{pattern:"` + strings.Repeat("a{1000}", 1000) + `"}`, `"a"`, "too large"},
		{`{pattern:"(?!x)` + strings.Repeat("(", 1000) + strings.Repeat(")*", 1000) + `"}`, `"a"`, "too large"},
		{`{pattern:"(?!x)a++"}`, `"a"`, "not an expression of ECMAScript"},
		{`{pattern:"(?!x)[a-z&&[^b]]"}`, `"a"`, "not an expression of ECMAScript"},
		// A match that is given up must not count as a mismatch, and many quick matches share one limit.
		{`{not:{pattern:"^(?!x)(a|aa)+\\1b"}}`, `"` + strings.Repeat("a", 200) + `"`, "too much time or memory"},
		{`{items:{not:{pattern:"(?!x)(a*)\\1c"}}}`,
			"[" + strings.Repeat(`"`+strings.Repeat("a", 1000)+`",`, 5000) + "1]", "too much time or memory"},
	} {
		_, err := parse(t, c[0]).Encode(nil, []byte(c[1]), "")
		assert.ErrorContains(t, err, c[2])
	}
}

func TestExpensiveComparison(t *testing.T) {
	shared := `{properties:{a:NEXT,b:NEXT}}` // 2^60 paths, but few pairs of subschemas
	narrow, wide := parse(t, chain(60, shared, `{type:integer}`)), parse(t, chain(60, shared, `{type:number}`))
	assert.Empty(t, wide.CanRead(narrow))
	assert.Len(t, narrow.CanRead(wide), format.MaxIncompatibilities)

	events := func(count int) format.Schema {
		return parse(t, `{oneOf:[`+series(count, `{type:object,required:[k],properties:{k:{const:@}}}`)+`]}`)
	}
	assert.Empty(t, events(151).CanRead(events(150)))

	cases := `{allOf:[` + series(40, `{anyOf:[{required:["a@"]},{required:["b@"]}]}`) +
		`,{anyOf:[{maximum:1},{maximum:2}]}]}`
	assert.Equal(t, "UNDECIDED #", firstProblem(parse(t, `{maximum:2}`).CanRead(parse(t, cases))))
	assert.Empty(t, parse(t, cases).CanRead(parse(t, cases)))
}
