package records

import (
	"context"
	"errors"
	"fmt"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/internal/recordtext"
	"github.com/zue-log/zue/internal/schema"
	"github.com/zue-log/zue/internal/schema/format"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
)

const (
	// maxDecodedBytes limits the JSON of one key or value.
	maxDecodedBytes = 32 << 20
	// A schemaCache is emptied when it has this many schemas, or when their texts have this many bytes.
	maxCachedSchemas = 10_000
	maxCachedBytes   = 16 << 20
)

// parsedSchema is a schema from the registry.
type parsedSchema struct {
	format.Schema
	id int32
}

// schemaCache downloads and parses schemas. It remembers no failures.
type schemaCache struct {
	client  *client.Client
	schemas map[recordtext.SchemaChoice]parsedSchema
	bytes   int
}

// errUnparsable marks a schema that the server has accepted, perhaps because it is newer than this program.
var errUnparsable = errors.New("this version of zue-client cannot parse the schema")

// download gets the chosen schema from the server, and adds it to c.schemas.
func (c *schemaCache) download(ctx context.Context, choice recordtext.SchemaChoice) (parsedSchema, error) {
	var found api.Schema
	var err error
	if choice.Subject == "" {
		found, err = client.Call(ctx, c.client, api.GetSchema, api.SchemaID{ID: choice.ID, Imports: true})
	} else {
		query := api.VersionQuery{Subject: choice.Subject, Version: choice.Version, Imports: true}
		found, err = client.Call(ctx, c.client, api.GetSchemaVersion, query)
	}
	if err != nil {
		return parsedSchema{}, err
	}
	parsed, err := schema.Parse(found)
	if err != nil {
		return parsedSchema{}, fmt.Errorf("%w: %w", errUnparsable, err)
	}
	if c.schemas == nil || len(c.schemas) >= maxCachedSchemas || c.bytes >= maxCachedBytes {
		c.schemas = map[recordtext.SchemaChoice]parsedSchema{}
		c.bytes = 0
	}
	c.schemas[choice] = parsedSchema{parsed, found.ID}
	c.bytes += schema.Source(found).Bytes()
	return c.schemas[choice], nil
}

// refusalOf returns the server's response if err says that a schema or subject is unknown, forbidden or unusable, as
// after the loss of a reference. Otherwise it returns nil.
func refusalOf(err error) *wire.Error {
	refusal, ok := errors.AsType[*wire.Error](err)
	if !ok {
		return nil
	}
	switch refusal.Code {
	case wire.CodeUnknownSchema, wire.CodeForbidden, wire.CodeSchemaRefused:
		return refusal
	}
	return nil
}
