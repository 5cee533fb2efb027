// Package jsonschema implements JSON Schema for the schema registry.
package jsonschema

import (
	"fmt"
	"net/url"

	lib "github.com/santhosh-tekuri/jsonschema/v6"

	"github.com/zue-log/zue/internal/schema/format"
)

type schema struct {
	canonical, normalized string
	hasImports            bool
	root                  *lib.Schema
}

// Parse parses a JSON Schema.
func Parse(source format.Source) (format.Schema, error) {
	ordered, err := (&jsonReader{keepOrder: true, allowDuplicates: true}).read([]byte(source.Text))
	if err != nil {
		return nil, err
	}
	s := &schema{canonical: string(appendJSON(nil, ordered)), hasImports: len(source.Imports) > 0}
	compiler := lib.NewCompiler()
	compiler.DefaultDraft(lib.Draft7)
	compiler.UseLoader(nil)
	base := &url.URL{Scheme: "zue", Host: "registry", Path: "/"}
	for i, text := range append([]format.Import{{Text: source.Text}}, source.Imports...) {
		document, err := (&jsonReader{allowDuplicates: true}).read([]byte(text.Text))
		if err != nil {
			return nil, err
		}
		if i == 0 {
			s.normalized = string(appendJSON(nil, document))
		}
		address, err := base.Parse(text.Name)
		if err != nil {
			return nil, err
		}
		if err := compiler.AddResource(address.String(), document); err != nil {
			return nil, err
		}
	}
	s.root, err = compiler.Compile(base.String())
	if err != nil {
		return nil, err
	}
	return s, nil
}

func (s *schema) Canonical() string  { return s.canonical }
func (s *schema) Normalized() string { return s.normalized }

func (s *schema) CanRead(writer format.Schema) []format.Incompatibility {
	if !s.hasImports && s.normalized == writer.Normalized() {
		return nil
	}
	return []format.Incompatibility{{Type: format.Undecided, Path: "#", Reason: "the schemas differ"}}
}

func (s *schema) Decode(payload []byte, maxBytes int) ([]byte, string, error) {
	line, err := compact(payload)
	if len(line) > maxBytes {
		return nil, "", fmt.Errorf("the record is longer than %d bytes as JSON", maxBytes)
	}
	return line, "", err
}

func (s *schema) Encode(dst, text []byte, _ string) ([]byte, error) {
	value, err := new(jsonReader).read(text)
	if err != nil {
		return nil, err
	}
	if err := s.root.Validate(value); err != nil {
		return nil, err
	}
	line, err := compact(text)
	return append(dst, line...), err
}
