package reference

import (
	"encoding"
	"encoding/json"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"github.com/stretchr/testify/require"
)

// CheckInterface fails the test unless tests/compatibility/interfaces/<name>.txt has exactly these lines. With -update,
// it writes the file.
//
// CI fails if a line that the last release had is missing from the file. Each line must therefore state one fact that
// users rely on, in such a way that a compatible change only adds lines. docs/internals/compatibility.md has the
// design.
func CheckInterface(t *testing.T, name string, lines []string) {
	t.Helper()
	require.NotEmpty(t, lines)
	lines = slices.Compact(slices.Sorted(slices.Values(lines)))
	check(t, "tests/compatibility/interfaces", name+".txt", strings.Join(lines, "\n")+"\n")
}

// CommandFacts lists a command and its subcommands with their aliases and flags, for [CheckInterface]. It leaves out
// hidden ones, which are not promised.
func CommandFacts(cmd *cobra.Command) []string {
	path := cmd.CommandPath()
	facts := []string{path}
	for _, alias := range cmd.Aliases {
		facts = append(facts, path+" has the alias "+alias)
	}
	cmd.LocalFlags().VisitAll(func(f *pflag.Flag) {
		if f.Hidden {
			return
		}
		takesValue := f.NoOptDefVal == ""
		if takesValue {
			facts = append(facts, path+" --"+f.Name+" VALUE")
		} else {
			facts = append(facts, path+" --"+f.Name)
		}
		if f.Shorthand != "" {
			facts = append(facts, path+" -"+f.Shorthand+" means --"+f.Name)
		}
	})
	for _, sub := range cmd.Commands() {
		if sub.IsAvailableCommand() {
			facts = append(facts, CommandFacts(sub)...)
		}
	}
	return facts
}

// ResponseFacts lists the members of the JSON encoding of a Go type, for [CheckInterface]. Each line begins with path.
func ResponseFacts(path string, t reflect.Type) []string { return jsonFacts(path, t, false) }

// RequestFacts is like [ResponseFacts], for a message whose receiver refuses unknown members. A new member breaks older
// receivers unless it is omitted while it is zero, so each object has a line with the members that are always sent.
func RequestFacts(path string, t reflect.Type) []string { return jsonFacts(path, t, true) }

// jsonFacts describes the JSON encoding of t, which must not be recursive.
func jsonFacts(path string, t reflect.Type, isRequest bool) []string {
	switch {
	case t.Kind() == reflect.Pointer:
		return jsonFacts(path, t.Elem(), isRequest)
	case t.Implements(reflect.TypeFor[encoding.TextMarshaler]()):
		return []string{path + " is text"}
	case t.Implements(reflect.TypeFor[encoding.BinaryAppender]()):
		return []string{path + " is binary"}
	case t.Kind() == reflect.Slice && t.Elem().Kind() == reflect.Uint8:
		return []string{path + " is bytes"}
	case t.Kind() == reflect.Slice || t.Kind() == reflect.Array:
		return jsonFacts(path+"[]", t.Elem(), isRequest)
	case t.Kind() == reflect.Map:
		return jsonFacts(path+".*", t.Elem(), isRequest)
	case t.Kind() != reflect.Struct:
		return []string{path + " is " + t.Kind().String()}
	}
	facts := []string{path + " is an object"}
	var alwaysSent []string
	for _, field := range reflect.VisibleFields(t) {
		name, options, _ := strings.Cut(field.Tag.Get("json"), ",")
		if !field.IsExported() || name == "-" || field.Anonymous && name == "" {
			continue
		}
		if name == "" {
			name = field.Name
		}
		facts = append(facts, jsonFacts(path+"."+name, field.Type, isRequest)...)
		if !strings.Contains(options, "omit") {
			alwaysSent = append(alwaysSent, name)
		}
	}
	if isRequest {
		slices.Sort(alwaysSent)
		facts = append(facts, fmt.Sprintf("%s always has exactly %v", path, alwaysSent))
	}
	return facts
}

// schema holds the keywords of JSON Schema that determine whether a client keeps working.
type schema struct {
	Ref                  string `json:"$ref"`
	Type                 any    // a name, or a list of names
	Properties           map[string]*schema
	AdditionalProperties json.RawMessage // a schema or a boolean
	Required             []string
	Items                *schema
	AnyOf, OneOf         []*schema
	Enum                 []any
	ExtensibleEnum       []any `json:"x-extensible-enum"`
}

// content holds the schemas of a request's or a response's body, by media type.
type content struct {
	Content map[string]struct{ Schema *schema }
}

// openAPI holds the parts of an OpenAPI document that determine whether a client keeps working.
type openAPI struct {
	Paths map[string]map[string]struct {
		OperationID string
		Parameters  []struct {
			Name, In string
			Required bool
			Schema   *schema
		}
		RequestBody content
		Responses   map[string]content
	}
	Components struct{ Schemas map[string]*schema }
}

// OpenAPIFacts lists the operations of an OpenAPI document with their parameters, bodies and responses, for
// [CheckInterface]. It leaves out the names of schemas, which do not appear in any request or response.
func OpenAPIFacts(t *testing.T, document string) (facts []string) {
	var d openAPI
	require.NoError(t, json.Unmarshal([]byte(document), &d))
	for path, methods := range d.Paths {
		for method, op := range methods {
			route := strings.ToUpper(method) + " " + path
			var required []string
			for _, p := range op.Parameters {
				facts = append(facts, d.facts(route+" "+p.In+"."+p.Name, p.Schema, true)...)
				if p.Required {
					required = append(required, p.Name)
				}
			}
			slices.Sort(required)
			facts = append(facts, route+" is "+op.OperationID, fmt.Sprintf("%s requires exactly %v", route, required))
			for media, body := range op.RequestBody.Content {
				facts = append(facts, d.facts(route+" "+mediaName(media)+" body", body.Schema, true)...)
			}
			for status, response := range op.Responses {
				if status == "default" {
					facts = append(facts, d.responseFacts("error", response)...) // it is the same for all routes
					continue
				}
				facts = append(facts, route+" responds with "+status)
				facts = append(facts, d.responseFacts(route, response)...)
			}
		}
	}
	return facts
}

// mediaName shortens a media type such as application/json to json.
func mediaName(mediaType string) string { return strings.TrimPrefix(mediaType, "application/") }

func (d *openAPI) responseFacts(route string, response content) (facts []string) {
	for media, body := range response.Content {
		facts = append(facts, d.facts(route+" "+mediaName(media)+" response", body.Schema, false)...)
	}
	return facts
}

// facts describes the values that match s, which must not be recursive.
//
// A request may accept more types later, and must not require more members. A response is the opposite: it may
// guarantee more members, and must not have more types.
func (d *openAPI) facts(path string, s *schema, isRequest bool) (facts []string) {
	if s == nil {
		return nil
	}
	if s.Ref != "" {
		return d.facts(path, d.Components.Schemas[strings.TrimPrefix(s.Ref, "#/components/schemas/")], isRequest)
	}
	types, isList := s.Type.([]any)
	if !isList && s.Type != nil {
		types = []any{s.Type}
	}
	if isRequest {
		for _, name := range types {
			facts = append(facts, fmt.Sprintf("%s may be %v", path, name))
		}
		if len(s.Properties) > 0 {
			facts = append(facts, fmt.Sprintf("%s requires exactly %v", path, slices.Sorted(slices.Values(s.Required))))
		}
	} else {
		if len(types) > 0 {
			facts = append(facts, fmt.Sprintf("%s is %v", path, types))
		}
		for _, name := range s.Required {
			facts = append(facts, path+" always has "+name)
		}
	}
	for _, value := range slices.Concat(s.Enum, s.ExtensibleEnum) {
		facts = append(facts, fmt.Sprintf("%s may equal %v", path, value))
	}
	for _, name := range slices.Sorted(maps.Keys(s.Properties)) {
		member := d.facts(path+"."+name, s.Properties[name], isRequest)
		if len(member) == 0 {
			member = []string{path + "." + name + " may be anything"}
		}
		facts = append(facts, member...)
	}
	var values schema
	if json.Unmarshal(s.AdditionalProperties, &values) == nil {
		facts = append(facts, d.facts(path+".*", &values, isRequest)...)
	}
	for _, alternative := range slices.Concat(s.AnyOf, s.OneOf) {
		if len(alternative.Required) > 0 {
			facts = append(facts, d.facts(path+"(variant)", alternative, isRequest)...)
		} else {
			facts = append(facts, d.facts(path, alternative, isRequest)...)
		}
	}
	return append(facts, d.facts(path+"[]", s.Items, isRequest)...)
}
