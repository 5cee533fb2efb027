// Package argument decodes the arguments of operations, and enforces the JSON Schema that their tags declare. Zue's
// protocol and HTTP both use it, so they accept the same arguments.
package argument

import (
	"bytes"
	"cmp"
	"reflect"
	"strings"

	"github.com/danielgtaylor/huma/v2"

	"github.com/zue-log/zue/internal/recordtext"
	"github.com/zue-log/zue/server/internal/errcode"
)

const (
	// MaxViolations is the maximum number of schema violations that one error message lists.
	MaxViolations = 3
	// Decoding needs textFactor times the length of the text, and elementMemory bytes for each element of an array or
	// object.
	textFactor    = 2
	elementMemory = 300
)

// Schema is the JSON Schema of an administrative operation's argument. It is safe for concurrent use, and must not be
// modified.
type Schema struct {
	*huma.Schema
	// Fields maps the name of each JSON property to its struct field.
	Fields map[string]reflect.StructField

	registry huma.Registry
}

// SchemaOf returns the schema of a struct type.
func SchemaOf(t reflect.Type) *Schema {
	s := &Schema{
		Fields:   map[string]reflect.StructField{},
		registry: huma.NewMapRegistry("#/components/schemas/", huma.DefaultSchemaNamer),
	}
	s.Schema = huma.SchemaFromType(s.registry, t)
	for _, f := range reflect.VisibleFields(t) {
		if name, _, _ := strings.Cut(f.Tag.Get("json"), ","); s.Properties[name] != nil {
			s.Fields[name] = f
		}
	}
	return s
}

// Memory estimates the bytes that [Schema.Decode] needs for a text.
func Memory(text []byte) int {
	elements := bytes.Count(text, []byte(",")) + bytes.Count(text, []byte("{")) + bytes.Count(text, []byte("["))
	return textFactor*len(text) + elementMemory*elements
}

// Decode checks a JSON object, and stores it in the struct to which argument points. A member that is missing or null
// gets its default. The error is an [errcode.Error].
func (s *Schema) Decode(text []byte, argument any) error {
	var members map[string]any
	if err := recordtext.Decode(text, &members); err != nil {
		return errcode.New(errcode.InvalidRequest, "the argument %w", err)
	}
	if members == nil {
		return errcode.New(errcode.InvalidRequest, "the argument must be a JSON object")
	}
	var result huma.ValidateResult
	huma.Validate(s.registry, s.Schema, huma.NewPathBuffer(nil, 0), huma.ModeWriteToServer, members, &result)
	var violations []string
	for _, err := range result.Errors[:min(len(result.Errors), MaxViolations)] {
		detail := err.(*huma.ErrorDetail) // its own text would repeat the value, which may be a password
		violations = append(violations, cmp.Or(detail.Location, "the argument")+": "+detail.Message)
	}
	if len(violations) > 0 {
		return errcode.New(errcode.InvalidRequest, "%s", strings.Join(violations, "; "))
	}
	if err := recordtext.DecodeWithIntegers(text, argument); err != nil {
		return errcode.New(errcode.InvalidRequest, "the argument %w", err)
	}
	for name, f := range s.Fields {
		if value := s.Properties[name].Default; value != nil && members[name] == nil {
			reflect.ValueOf(argument).Elem().FieldByIndex(f.Index).Set(reflect.ValueOf(value).Convert(f.Type))
		}
	}
	return nil
}
