package config

import (
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"

	"go.yaml.in/yaml/v3"

	"github.com/zue-log/zue/net/api"
)

// encode returns a file as YAML, from which [parse] returns the same file.
func encode(f *file) (string, error) {
	var text strings.Builder
	e := yaml.NewEncoder(&text)
	e.SetIndent(2)
	if err := e.Encode(nodeOf(reflect.ValueOf(f))); err != nil {
		return "", err
	}
	err := e.Close()
	return text.String(), err
}

func nodeOf(v reflect.Value) *yaml.Node {
	v = reflect.Indirect(v)
	n := &yaml.Node{Kind: yaml.MappingNode}
	switch item := v.Interface().(type) {
	case value:
		if item.isNull {
			return &yaml.Node{Kind: yaml.ScalarNode, Value: "null"}
		}
		n = stringNode(item.text)
		if untagged := (&yaml.Node{Kind: yaml.ScalarNode, Value: item.text}); !isNull(untagged) {
			n.Tag = "" // no quotes around numbers and booleans
		}
		return n
	case bool, int32, api.Permission:
		return &yaml.Node{Kind: yaml.ScalarNode, Value: fmt.Sprint(item)}
	case acl, quota, api.SchemaReference, scope, []string:
		n.Style = yaml.FlowStyle // one line each, which is easy to review in a diff
	}
	switch v.Kind() {
	case reflect.String:
		return stringNode(v.String())
	case reflect.Slice:
		n.Kind = yaml.SequenceNode
		for _, element := range v.Seq2() {
			n.Content = append(n.Content, nodeOf(element))
		}
	case reflect.Map:
		byName := func(a, b reflect.Value) int { return strings.Compare(a.String(), b.String()) }
		for _, name := range slices.SortedFunc(v.Seq(), byName) {
			n.Content = append(n.Content, nodeOf(name), nodeOf(v.MapIndex(name)))
		}
	case reflect.Struct:
		for _, k := range keysOf(v.Type()) {
			if field := v.FieldByIndex(k.Index); k.required || !field.IsZero() {
				n.Content = append(n.Content, stringNode(k.name), nodeOf(field))
			}
		}
	}
	return n
}

func stringNode(text string) *yaml.Node {
	n := &yaml.Node{Kind: yaml.ScalarNode, Tag: "!!str", Value: text}
	// The library indents a block wrongly if it begins with white space, and takes a plain << for a merge.
	if strings.TrimSpace(text) == "" || !strings.HasPrefix(text, strings.TrimSpace(text)) || text == "<<" {
		n.Style = yaml.DoubleQuotedStyle
	}
	return n
}

// jsonSchema returns the JSON Schema of a file, for editors.
func jsonSchema() map[string]any {
	s := schemaOf(reflect.TypeFor[file]())
	maps.Copy(s, map[string]any{"$schema": "http://json-schema.org/draft-07/schema#", "title": "zue-client config"})
	return s
}

func schemaOf(t reflect.Type) map[string]any {
	if t == reflect.TypeFor[value]() {
		return map[string]any{"type": []string{"string", "number", "boolean", "null"}}
	}
	switch t.Kind() {
	case reflect.Pointer:
		return schemaOf(t.Elem())
	case reflect.Bool:
		return map[string]any{"type": "boolean"}
	case reflect.Int32:
		return map[string]any{"type": "integer", "minimum": 1}
	case reflect.Slice:
		return map[string]any{"type": []string{"array", "null"}, "items": schemaOf(t.Elem())}
	case reflect.Map:
		return map[string]any{"type": []string{"object", "null"}, "additionalProperties": schemaOf(t.Elem())}
	case reflect.Struct:
		properties, required := map[string]any{}, []string{}
		for _, k := range keysOf(t) {
			property := schemaOf(k.Type)
			if doc := k.Tag.Get("doc"); doc != "" {
				property["description"] = doc
			}
			if k.enum != nil {
				property["enum"] = k.enum
			}
			if k.required {
				required = append(required, k.name)
			}
			properties[k.name] = property
		}
		return map[string]any{
			"type": "object", "properties": properties, "required": required, "additionalProperties": false,
		}
	}
	return map[string]any{"type": "string", "minLength": 1}
}
