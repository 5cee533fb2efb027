// Package schema parses the schemas of all languages, and knows Confluent's wire format, in which a key or value begins
// with a zero byte and the id of its schema. The server and zue-client share it.
package schema

import (
	"encoding/binary"
	"errors"
	"fmt"
	"strings"

	"github.com/zue-log/zue/internal/schema/avro"
	"github.com/zue-log/zue/internal/schema/format"
	"github.com/zue-log/zue/internal/schema/jsonschema"
	"github.com/zue-log/zue/internal/schema/protobuf"
	"github.com/zue-log/zue/net/api"
)

// HeaderSize is the length, in bytes, of what precedes the payload in the wire format.
const HeaderSize = 5

// Split returns the schema's id and the payload of a key or value. ok is false if data is not in the wire format.
func Split(data []byte) (id int32, payload []byte, ok bool) {
	if len(data) < HeaderSize || data[0] != 0 {
		return 0, nil, false
	}
	id = int32(binary.BigEndian.Uint32(data[1:]))
	return id, data[HeaderSize:], id > 0
}

// AppendHeader appends the bytes that precede a payload of the schema with this id.
func AppendHeader(dst []byte, id int32) []byte {
	return binary.BigEndian.AppendUint32(append(dst, 0), uint32(id))
}

// ErrTooLarge is wrapped by the error for a schema beyond [format.MaxSchemaBytes] or [format.MaxImports].
var ErrTooLarge = errors.New("the schema is too large")

// Source returns the text of a schema together with its imports.
func Source(s api.Schema) format.Source {
	source := format.Source{Text: s.Text}
	for _, imported := range s.Imports {
		source.Imports = append(source.Imports, format.Import(imported))
	}
	return source
}

// CheckSize returns an error that wraps [ErrTooLarge], or nil.
func CheckSize(s api.Schema) error {
	if len(s.Imports) > format.MaxImports {
		return fmt.Errorf("%w: it can have at most %d direct and indirect references", ErrTooLarge, format.MaxImports)
	}
	if size := Source(s).Bytes(); size > format.MaxSchemaBytes {
		return fmt.Errorf("%w: with its references it has %d bytes, but the limit is %d",
			ErrTooLarge, size, format.MaxSchemaBytes)
	}
	return nil
}

// Parse parses a schema, whose Imports must be set if it has references. The error says what is wrong with the schema.
func Parse(s api.Schema) (format.Schema, error) {
	if err := CheckSize(s); err != nil {
		return nil, err
	}
	if strings.TrimSpace(s.Text) == "" {
		return nil, errors.New("the schema is empty")
	}
	switch s.Type {
	case api.Avro:
		return avro.Parse(Source(s))
	case api.Protobuf:
		return protobuf.Parse(Source(s))
	case api.JSONSchema:
		return jsonschema.Parse(Source(s))
	}
	return nil, fmt.Errorf("schema type %.50q: must be %s, %s or %s", s.Type, api.Avro, api.Protobuf, api.JSONSchema)
}
