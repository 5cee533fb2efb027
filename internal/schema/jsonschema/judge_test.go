package jsonschema

import (
	"encoding/json"
	"errors"
	"flag"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	lib "github.com/santhosh-tekuri/jsonschema/v6"
	"github.com/santhosh-tekuri/jsonschema/v6/kind"
	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/internal/schema/format"
)

var judgePairs = flag.Int("judge-pairs", 300, "how many pairs of schemas TestJudge generates")

type object = map[string]any

// generator draws schemas and records from the same few names and values, so that records often hit a boundary.
type generator struct {
	*rand.Rand
	modern bool // draft 2020-12 instead of draft 7
}

func (g generator) pick(words string) string {
	choices := strings.Fields(words)
	return choices[g.IntN(len(choices))]
}

func (g generator) name() string { return g.pick("a b ab") }

func (g generator) value(depth int) any {
	switch choice := g.IntN(4); {
	case depth > 0 && choice < 2:
		members := object{}
		for range g.IntN(4) {
			members[g.pick("a b ab ba c")] = g.value(depth - 1 - g.IntN(2))
		}
		return members
	case depth > 0 && choice == 2:
		items := []any{}
		for range g.IntN(4) {
			items = append(items, g.value(depth-1-g.IntN(2)))
		}
		return items
	}
	return []any{nil, true, -1, 0, 1, 1.5, 2, 3, "", "a", "b", "abc"}[g.IntN(12)]
}

func (g generator) schema(depth int) any {
	switch g.IntN(12) {
	case 0, 1:
		return g.IntN(4) == 0
	case 2:
		return object{"$ref": g.pick("# #/definitions/d #/definitions/d")}
	}
	s := object{}
	for range 1 + g.IntN(3) {
		maps.Copy(s, g.keywords(depth))
	}
	return s
}

func (g generator) keywords(depth int) object {
	if depth <= 0 || g.IntN(3) == 0 {
		return g.assertion()
	}
	sub := func() any { return g.schema(depth - 1 - g.IntN(2)) }
	switch g.IntN(11) {
	case 0, 1:
		return object{"properties": object{g.name(): sub(), g.name(): sub()}}
	case 2:
		return object{"patternProperties": object{g.pick("^a ^b b"): sub()}, "additionalProperties": sub()}
	case 3, 4, 5:
		return object{g.pick("allOf anyOf oneOf oneOf"): []any{sub(), sub(), sub()}[:1+g.IntN(3)]}
	case 6:
		return object{"if": sub(), g.pick("then else"): sub()}
	case 7:
		if g.modern {
			return object{"prefixItems": []any{sub()}, g.pick("items unevaluatedItems"): sub()}
		}
		return object{"items": []any{sub()}, "additionalItems": sub()}
	case 8:
		return object{g.pick("dependencies dependentSchemas"): object{g.name(): sub()}}
	}
	return object{g.pick("not not items contains propertyNames additionalProperties unevaluatedProperties"): sub()}
}

func (g generator) assertion() object {
	choices := []object{
		{"type": g.pick("object object array string integer number null")},
		{"type": []string{g.pick("object string integer"), g.pick("array number null")}},
		{g.pick("min max") + g.pick("Length Items Properties Contains"): g.IntN(3)},
		{g.pick("minimum maximum exclusiveMinimum exclusiveMaximum multipleOf"): 1 + g.IntN(2)},
		{"enum": []any{g.value(0), []any{g.value(0)}}},
		{"const": g.value(0)},
		{"pattern": g.pick("^a b")},
		{"uniqueItems": true},
		{"required": []string{g.name()}},
		{"type": "object", "required": []string{"a"}, "properties": object{"a": object{"const": g.IntN(3)}}},
		{g.pick("dependencies dependentRequired"): object{g.name(): []string{g.name()}}},
	}
	if !g.modern { // a missing property causes further errors with unevaluatedProperties, which readable cannot excuse
		choices = append(choices, object{"required": []string{"b"}, "properties": object{"b": object{"default": 1}}})
	}
	return choices[g.IntN(len(choices))]
}

// mutate returns a copy of a schema with one change.
func (g generator) mutate(schema any) any {
	s, _ := schema.(object)
	if len(s) == 0 {
		return g.schema(1)
	}
	s = maps.Clone(s)
	keyword := sortedKeys(s)[g.IntN(len(s))]
	list, isList := s[keyword].([]any)
	_, isNumber := s[keyword].(int)
	switch choice := g.IntN(8); {
	case choice == 0:
		delete(s, keyword)
	case choice == 1:
		maps.Copy(s, g.keywords(1))
	case isList && choice < 4:
		s[keyword] = append([]any{g.schema(1)}, list...)
	case isList && listKeywords[keyword]:
		s[keyword] = append(slices.Clone(list[1:]), g.mutate(list[0]))
	case mapKeywords[keyword] && keyword != "dependentRequired":
		members := maps.Clone(s[keyword].(object))
		name := g.pick(g.name() + " " + strings.Join(sortedKeys(members), " "))
		members[name] = g.mutate(members[name])
		s[keyword] = members
	case schemaKeywords[keyword]:
		s[keyword] = g.mutate(s[keyword])
	case isNumber:
		s[keyword] = 1 + g.IntN(3)
	default:
		maps.Copy(s, g.assertion())
	}
	return s
}

// judged is a schema as Zue sees it, and as the unmodified library does.
type judged struct {
	format.Schema
	compiler *lib.Compiler
	plain    *lib.Schema
}

// compile returns nil for a circular schema.
func (g generator) compile(t *testing.T, root, definition any) *judged {
	document := object{"allOf": []any{root}, "definitions": object{"d": definition}, "$schema": lib.Draft7.String()}
	if g.modern {
		document["$schema"] = lib.Draft2020.String()
	}
	text, err := json.Marshal(document)
	require.NoError(t, err)
	parsed, err := Parse(format.Source{Text: string(text)})
	if err != nil {
		require.ErrorContains(t, err, "circular", "%s", text)
		return nil
	}
	var value any
	require.NoError(t, json.Unmarshal(text, &value))
	if !g.modern {
		dropConstNextToRef(value)
	}
	compiler := lib.NewCompiler()
	require.NoError(t, compiler.AddResource("test://schema/", value))
	plain, err := compiler.Compile("test://schema/")
	if err != nil {
		require.ErrorContains(t, err, "are equal") // only Zue accepts duplicates in an enum
		return nil
	}
	return &judged{parsed, compiler, plain}
}

// dropConstNextToRef corrects the library, which checks this keyword although draft 7 says to ignore it.
func dropConstNextToRef(value any) {
	children, _ := value.([]any)
	if members, ok := value.(object); ok {
		if members["$ref"] != nil {
			delete(members, "const")
		}
		children = slices.Collect(maps.Values(members))
	}
	for _, child := range children {
		dropConstNextToRef(child)
	}
}

// readable reports whether all that is wrong with a record are missing properties whose defaults the reader supplies.
func (j *judged) readable(err *lib.ValidationError) bool {
	switch failure := err.ErrorKind.(type) {
	case *kind.Required:
		properties := j.compiler.MustCompile(err.SchemaURL).Properties
		return !slices.ContainsFunc(failure.Missing, func(name string) bool {
			return properties[name] == nil || properties[name].Default == nil
		})
	case *kind.AnyOf, *kind.OneOf:
		return slices.ContainsFunc(err.Causes, j.readable)
	case *kind.Schema, *kind.Group, *kind.AllOf, *kind.Reference:
		return !slices.ContainsFunc(err.Causes, func(cause *lib.ValidationError) bool { return !j.readable(cause) })
	}
	return false
}

// TestJudge checks that whenever CanRead finds no problem, the reader accepts all generated records of the writer.
func TestJudge(t *testing.T) {
	var compatible, refused, records int
	for seed := range *judgePairs {
		g := generator{rand.New(rand.NewPCG(77, uint64(seed))), seed%3 == 0}
		root, definition := g.schema(2+g.IntN(2)), g.schema(1)
		older := g.compile(t, root, definition)
		if g.IntN(3) == 0 {
			root, definition = g.mutate(root), g.mutate(definition)
		}
		newer := g.compile(t, g.mutate(root), definition)
		if older == nil || newer == nil || older.Canonical() == newer.Canonical() {
			continue
		}
		for _, pair := range [][2]*judged{{older, newer}, {newer, older}} {
			writer, reader := pair[0], pair[1]
			if len(reader.CanRead(writer.Schema)) > 0 {
				refused++
				continue
			}
			compatible++
			for i := range 100 {
				record := g.value(3)
				valid := writer.plain.Validate(record) == nil
				if i < 5 {
					_, err := writer.Encode(nil, appendJSON(nil, record), "")
					require.Equal(t, valid, err == nil, "%s: %v: %v", writer.Canonical(), record, err)
				}
				if !valid {
					continue
				}
				records++
				err, invalid := errors.AsType[*lib.ValidationError](reader.plain.Validate(record))
				if invalid && !reader.readable(err) {
					t.Fatalf("writer %s\nreader %s\nrecord %s\n%v",
						writer.Canonical(), reader.Canonical(), appendJSON(nil, record), err)
				}
			}
		}
	}
	t.Logf("%d compatible, %d refused, %d records", compatible, refused, records)
	require.Greater(t, min(compatible, refused), *judgePairs/2)
	require.Greater(t, records, 20*compatible)
}

// Encode must accept exactly the records that the library accepts.
func TestValidationAgainstLibrary(t *testing.T) {
	results := map[bool]int{}
	for seed := range 600 {
		g := generator{rand.New(rand.NewPCG(78, uint64(seed))), seed%2 == 0}
		root := g.schema(2 + g.IntN(2))
		if seed%4 == 0 {
			root = object{"anyOf": []any{root, g.schema(2)}, g.pick("unevaluatedProperties unevaluatedItems"): g.schema(1)}
		}
		s := g.compile(t, root, g.schema(1))
		if s == nil {
			continue
		}
		for range 50 {
			record := g.value(3)
			_, err := s.Encode(nil, appendJSON(nil, record), "")
			require.Equal(t, s.plain.Validate(record) == nil, err == nil, "%s: %v: %v", s.Canonical(), record, err)
			results[err == nil]++
		}
	}
	require.Greater(t, min(results[true], results[false]), 5000)
}
