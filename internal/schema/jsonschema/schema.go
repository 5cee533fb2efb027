// Package jsonschema implements JSON Schema, drafts 4 to 2020-12, for the schema registry.
// docs/reference/schemas-jsonschema.md describes its behaviour.
//
// A library checks a schema and resolves its references. The result is converted to a graph of nodes, which hides the
// differences between the drafts. The comparison of schemas and the validation of records both work on that graph.
package jsonschema

import (
	"fmt"

	"github.com/go-json-experiment/json/jsontext"

	"github.com/zue-log/zue/internal/schema/format"
)

type schema struct {
	canonical  string
	normalized string
	root       *node
}

// Parse parses a JSON Schema, which has draft 7 unless its $schema names another. A $ref can refer only to the schema
// itself, to its imports, and to the metaschemas of the drafts.
func Parse(source format.Source) (format.Schema, error) {
	reader := jsonReader{allowDuplicates: true}
	ordered, err := reader.readTree([]byte(source.Text))
	if err != nil {
		return nil, err
	}
	canonical := string(appendTree(nil, ordered))
	documents, err := readDocuments(source)
	if err != nil {
		return nil, err
	}
	compiled, err := documents.compile()
	if err != nil {
		return nil, err
	}
	root, err := buildGraph(compiled, documents)
	if err != nil {
		return nil, err
	}
	return &schema{canonical: canonical, normalized: documents.normalized, root: root}, nil
}

// Canonical implements [format.Schema].
func (s *schema) Canonical() string { return s.canonical }

// Normalized implements [format.Schema].
func (s *schema) Normalized() string { return s.normalized }

// CanRead implements [format.Schema].
func (s *schema) CanRead(writer format.Schema) []format.Incompatibility {
	other, ok := writer.(*schema)
	if !ok {
		return problem(format.Undecided, "#", "the writer's schema is not a JSON Schema")
	}
	c := newComparison()
	found := c.under("#", c.check(s.root, other.root))
	if c.exhausted() {
		return problem(format.Undecided, "#", "the reader's schema and the writer's schema are too complex to compare")
	}
	return found
}

// Decode implements [format.Schema]. It does not validate the record: most serializers do not either, and people need
// to see what those have written.
func (s *schema) Decode(payload []byte, maxBytes int) ([]byte, string, error) {
	line, err := compact(payload)
	if len(line) > maxBytes {
		return nil, "", fmt.Errorf("the record is longer than %d bytes as JSON", maxBytes)
	}
	return line, "", err
}

// Encode implements [format.Schema].
func (s *schema) Encode(dst, text []byte, message string) ([]byte, error) {
	if message != "" {
		return nil, fmt.Errorf("message %.100q: only a Protobuf schema has messages", message)
	}
	value, err := new(jsonReader).readTree(text)
	if err != nil {
		return nil, err
	}
	if err := validate(s.root, value); err != nil {
		return nil, err
	}
	return jsontext.AppendFormat(dst, text, jsontext.AllowDuplicateNames(true)) // the reader has refused them
}
