package web

import (
	"math"

	"github.com/danielgtaylor/huma/v2"

	"github.com/zue-log/zue/internal/recordtext"
)

// The JSON of records is written and read by package recordtext, so it has no Go types from which huma could derive its
// schemas.

// base64Pattern matches padded standard base64 in its canonical form, in which the unused bits of the last digit are 0.
const base64Pattern = `^(?:[A-Za-z0-9+/]{4})*(?:[A-Za-z0-9+/][AQgw]==|[A-Za-z0-9+/]{2}[AEIMQUYcgkosw048]=)?$`

// recordSchema returns the JSON schema of a record's optional key, value, headers and timestamp, without topic,
// partition and offset.
func recordSchema() *huma.Schema {
	header := pairSchema()
	header.AnyOf = []*huma.Schema{requireString("key"), requireString("key_base64")}
	s := pairSchema()
	s.Properties["headers"] = &huma.Schema{Type: huma.TypeArray, Nullable: true, Items: header}
	s.Properties["value_exact"] = &huma.Schema{
		Type: huma.TypeString, Nullable: true, ReadOnly: true,
		Description: "With values=json: the stored text, if value omits its line breaks or its outer white " +
			"space. An append accepts it back unchanged.",
	}
	addDecodedMembers(s, "key")
	addDecodedMembers(s, "value")
	tooPrecise := &huma.Schema{Type: huma.TypeString, Pattern: recordtext.SubMillisecondPattern}
	s.Properties["timestamp"] = &huma.Schema{
		Description: "RFC 3339 with at most three decimals, or milliseconds since 1970. null: none. The " +
			"default of a new record is now.",
		AnyOf: []*huma.Schema{
			{Type: huma.TypeString, Format: "date-time", Not: tooPrecise}, {Type: huma.TypeInteger, Format: "int64"},
			{Type: "null"},
		},
	}
	return s
}

// addDecodedMembers adds the members of a key or value that has a schema in the registry. part is "key" or "value".
func addDecodedMembers(s *huma.Schema, part string) {
	s.Properties[part+"_decoded"] = &huma.Schema{
		Description: "The " + part + " as JSON. An append encodes it with " + part + "_subject or " + part +
			"_schema_id, unless the record also has the raw bytes.",
	}
	s.Properties[part+"_schema_id"] = positiveInt32("The id of the schema in the registry.")
	s.Properties[part+"_message"] = nullableString("The full name of the Protobuf message type, if not the first.")
	s.Properties[part+"_decoded_checksum"] = nullableString(
		"Lets an append that also has the raw bytes notice that " + part + "_decoded was edited.")
	s.Properties[part+"_decode_error"] = nullableString("Why the " + part + " was not decoded. An append ignores it.")
}

func nullableString(description string) *huma.Schema {
	return &huma.Schema{Type: huma.TypeString, Nullable: true, Description: description}
}

func positiveInt32(description string) *huma.Schema {
	return &huma.Schema{
		Type: huma.TypeInteger, Nullable: true, Minimum: new(1.0), Maximum: new(float64(math.MaxInt32)),
		Description: description,
	}
}

// pairSchema returns the JSON schema of an object with a key and a value, each as text or base64. Records and headers
// both build on it.
func pairSchema() *huma.Schema {
	s := &huma.Schema{Type: huma.TypeObject, AdditionalProperties: false, Properties: map[string]*huma.Schema{}}
	for _, name := range []string{"key", "value"} {
		s.Properties[name] = &huma.Schema{Type: huma.TypeString, Nullable: true}
		s.Properties[name+"_base64"] = &huma.Schema{
			Type:        huma.TypeString,
			Nullable:    true,
			Pattern:     base64Pattern,
			Description: "Instead of " + name + ", for bytes that are not UTF-8.",
		}
	}
	s.Properties["value"] = &huma.Schema{
		Description: "A string stands for its content, and null for a tombstone. Any other JSON is stored as " +
			"it was sent, and is read as a string unless values=json.",
	}
	// Exactly one form of the value is required, and at most one form of the key is allowed.
	s.OneOf = []*huma.Schema{{Required: []string{"value"}}, requireString("value_base64")}
	s.Not = &huma.Schema{AllOf: []*huma.Schema{requireString("key"), requireString("key_base64")}}
	return s
}

// requireString returns a JSON schema that requires the named field to be present and a string.
func requireString(field string) *huma.Schema {
	return &huma.Schema{
		Required:   []string{field},
		Properties: map[string]*huma.Schema{field: {Type: huma.TypeString}},
	}
}

// Schema implements huma.SchemaProvider.
func (*newRecord) Schema(r huma.Registry) *huma.Schema {
	s := recordSchema()
	s.Properties["partition"] = &huma.Schema{
		Type: huma.TypeInteger, Nullable: true, Minimum: new(0.0), Maximum: new(65535.0),
		Description: "By default, the partition is derived from the key, as in Kafka's Java client. All " +
			"records of a request that have no key go to the same partition.",
	}
	s.Properties["topic"] = &huma.Schema{Description: "Ignored."}
	s.Properties["offset"] = &huma.Schema{Description: "Ignored."}
	for _, part := range []string{"key", "value"} {
		s.Properties[part+"_subject"] = nullableString("The subject whose schema encodes " + part + "_decoded.")
		s.Properties[part+"_version"] = positiveInt32("The version of " + part + "_subject. By default, the latest.")
	}
	onlyDecoded := &huma.Schema{Required: []string{"value_decoded"}, Not: &huma.Schema{AnyOf: s.OneOf}}
	s.OneOf = append(s.OneOf, onlyDecoded)
	return registerSchema(r, "NewRecord", s)
}

// record is a placeholder type that provides the OpenAPI schema of a record in a response.
type record struct{}

// Schema implements huma.SchemaProvider.
func (*record) Schema(r huma.Registry) *huma.Schema {
	s := recordSchema()
	s.Properties["topic"] = &huma.Schema{Type: huma.TypeString}
	s.Properties["partition"] = &huma.Schema{Type: huma.TypeInteger}
	s.Properties["offset"] = &huma.Schema{Type: huma.TypeInteger, Format: "int64"}
	s.Properties["size"] = &huma.Schema{
		Type:        huma.TypeInteger,
		Description: "Only if cut has shortened the record: the bytes of its key, value and headers.",
	}
	for _, name := range []string{"key_decoded", "value_decoded"} {
		s.Properties[name+"_prefix"] = &huma.Schema{
			Type: huma.TypeString, Description: "Instead of " + name + ", if cut has shortened it: its text's beginning.",
		}
	}
	s.Required = []string{"topic", "partition", "offset", "timestamp", "headers"}
	return registerSchema(r, "Record", s)
}

// registerSchema adds a schema to the registry, and returns a reference to it.
func registerSchema(r huma.Registry, name string, s *huma.Schema) *huma.Schema {
	r.Map()[name] = s
	return &huma.Schema{Ref: "#/components/schemas/" + name}
}
