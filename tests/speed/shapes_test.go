package speed_test

import (
	"fmt"
	"math/rand/v2"
	"strings"
)

// shape describes JSON values and their schemas. An object has copies of the five fields of an order, and, unless its
// depth is 0, a list of two objects that are less deep.
type shape struct{ copies, depth int }

// orderFields has the names of an order's fields, and their types in Avro, Protobuf and JSON Schema.
var orderFields = [][4]string{
	{"order", "long", "int32", "integer"},
	{"customer", "string", "string", "string"},
	{"status", "string", "string", "string"},
	{"total", "double", "double", "number"},
	{"trace", "string", "string", "string"},
}

// fields joins the texts of the fields of an object, other than its list. The copies after the first have a number.
func (s shape) fields(separator string, text func(name string, i int) string) string {
	var texts []string
	for i := range s.copies * len(orderFields) {
		name := orderFields[i%len(orderFields)][0]
		if i >= len(orderFields) {
			name += fmt.Sprint(i)
		}
		texts = append(texts, text(name, i))
	}
	return strings.Join(texts, separator)
}

func (s shape) item() shape { return shape{s.copies, s.depth - 1} }

func (s shape) value(r *rand.Rand) string {
	values := []any{r.IntN(1e6), fmt.Sprintf(`"c-%06d"`, r.IntN(1e6)), `"paid"`, float64(r.IntN(50_000)) / 100,
		fmt.Sprintf(`"%016x%016x"`, r.Uint64(), r.Uint64())}
	text := s.fields(", ", func(name string, i int) string { return fmt.Sprintf(`"%s": %v`, name, values[i%len(values)]) })
	if s.depth > 0 {
		text += `, "items": [` + s.item().value(r) + ", " + s.item().value(r) + "]"
	}
	return "{" + text + "}"
}

func (s shape) avro() string {
	text := s.fields(",", func(name string, i int) string {
		return fmt.Sprintf(`{"name":%q,"type":%q}`, name, orderFields[i%len(orderFields)][1])
	})
	if s.depth > 0 {
		text += `,{"name":"items","type":{"type":"array","items":` + s.item().avro() + "}}"
	}
	return fmt.Sprintf(`{"type":"record","name":"Order%d","fields":[%s]}`, s.depth, text)
}

func (s shape) protobuf() string {
	text := `syntax = "proto3";`
	for ; s.depth >= 0; s = s.item() {
		fields := s.fields(" ", func(name string, i int) string {
			return fmt.Sprintf("%s %s = %d;", orderFields[i%len(orderFields)][2], name, i+2)
		})
		if s.depth > 0 {
			fields += fmt.Sprintf(" repeated Order%d items = 1;", s.depth-1)
		}
		text += fmt.Sprintf(" message Order%d { %s }", s.depth, fields)
	}
	return text
}

func (s shape) jsonSchema() string {
	text := s.fields(",", func(name string, i int) string {
		return fmt.Sprintf(`%q:{"type":%q}`, name, orderFields[i%len(orderFields)][3])
	})
	if s.depth > 0 {
		text += `,"items":{"type":"array","items":` + s.item().jsonSchema() + "}"
	}
	return `{"type":"object","properties":{` + text + "}}"
}
