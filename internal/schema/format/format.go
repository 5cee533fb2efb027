// Package format defines what the schema registry needs from a schema language, such as Avro, and the limits that
// apply to all languages. docs/internals/schemas.md has the design.
//
// Schemas and records are hostile input. An implementation never reads a file or uses the network, and it limits its
// work by counting steps instead of time, so that all nodes reach the same result. The exception is the time limit
// for some patterns of JSON Schema, which applies only to encoding.
package format

// Limits of schemas and records.
const (
	// MaxSchemaBytes limits the length of a schema together with all that it imports.
	MaxSchemaBytes = 1 << 20
	// MaxImports limits the number of schemas that a schema imports, directly or indirectly.
	MaxImports = 200
	// MaxDepth limits the nesting of brackets in a schema, and of values in a record.
	MaxDepth = 100
	// MaxIncompatibilities limits the result of [Schema.CanRead].
	MaxIncompatibilities = 20
)

// Source is the text of a schema, with everything that it refers to.
type Source struct {
	Text string
	// Imports are the direct and indirect references, each after those that it refers to itself. No name occurs twice.
	Imports []Import
}

// Import is a schema that another schema refers to.
type Import struct {
	// Name is the full name of an Avro type, the path of a .proto file, or the URL in a $ref.
	Name string
	Text string
}

// Bytes returns the length of all texts together.
func (s Source) Bytes() int {
	size := len(s.Text)
	for _, imported := range s.Imports {
		size += len(imported.Text)
	}
	return size
}

// Schema is a parsed schema. It is immutable, and its methods may be called concurrently.
type Schema interface {
	// Canonical returns the text that the registry stores and serves, without the imports. Two schemas are the same if
	// this text and their references are equal. Parsing the text gives the same text again.
	Canonical() string
	// Normalized is like Canonical, but also removes the differences that Confluent's normalize=true removes, such as
	// the order of properties. The result is a canonical text too.
	Normalized() string
	// CanRead returns the reasons why a program with this schema may fail to read what was written with writer, which
	// must be of the same language. It returns none only after a complete comparison.
	CanRead(writer Schema) []Incompatibility
	// Decode converts a payload, the bytes after the schema's id, to one line of JSON. It fails if that line would be
	// longer than maxBytes. For Protobuf, message is the full name of the payload's type, unless that is the schema's
	// first.
	Decode(payload []byte, maxBytes int) (json []byte, message string, err error)
	// Encode is the reverse of Decode, and appends the payload to dst. The error names the field that does not match.
	Encode(dst, json []byte, message string) ([]byte, error)
}

// Incompatibility is one reason why a schema cannot read the records of another.
type Incompatibility struct {
	// Type is Confluent's name for the rule, such as READER_FIELD_MISSING_DEFAULT_VALUE, or else [Undecided].
	Type string
	// Path names the field, such as "Order.customer.email" or "#/properties/email".
	Path string
	// Reason explains the problem. It calls the schemas "the reader's schema" and "the writer's schema".
	Reason string
}

// Undecided is the [Incompatibility.Type] of a comparison that is too expensive, or for which there is no rule.
const Undecided = "UNDECIDED"
