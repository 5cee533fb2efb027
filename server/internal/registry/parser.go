package registry

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"sync"

	"github.com/zue-log/zue/internal/schema"
	"github.com/zue-log/zue/internal/schema/avro"
	"github.com/zue-log/zue/internal/schema/format"
	"github.com/zue-log/zue/internal/schema/protobuf"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/limit"
)

// cacheMemory limits the parsed schemas that a node keeps, in bytes, as parsedMemory estimates them.
const cacheMemory = 64 << 20

// parsedFactors has the most memory that we have measured for a parsed schema, for each byte of its texts. Usual
// schemas need 15 to 60.
var parsedFactors = map[string]int{api.Avro: 40, api.Protobuf: 260, api.JSONSchema: 1000}

// parsedMemory estimates the bytes that a parsed schema keeps at worst. The languages' limits bound that.
func parsedMemory(b Bundle) int { return min(32<<10+parsedFactors[b.schema.Type]*b.Bytes(), 40<<20) }

// Parser parses and compares schemas. It runs only one such step at a time, so that hostile schemas can occupy only one
// processor, and none of the memory for other requests. Its methods may be called concurrently. They wait until ctx
// ends, and the clients that they name as owner take turns.
type Parser struct {
	steps *limit.Workers

	mu         sync.Mutex
	cache      map[digest]cachedSchema
	cacheBytes int
}

type cachedSchema struct {
	parsed format.Schema
	bytes  int
}

// NewParser returns a parser with an empty cache.
func NewParser() *Parser {
	return &Parser{steps: limit.NewWorkers(1), cache: map[digest]cachedSchema{}}
}

var errBusy = errcode.New(errcode.Overloaded, "parsing and comparing schemas has taken too long: "+
	"retry or, if the subject has a transitive compatibility level, delete versions that are no longer used")

// enter waits for the owner's turn.
func (p *Parser) enter(ctx context.Context, owner string) (leave func(), err error) {
	if leave, err = p.steps.Enter(ctx, owner); err != nil {
		return nil, errBusy
	}
	return leave, nil
}

// Cached returns a schema if it has been parsed recently, and otherwise nil. It does not wait.
func (p *Parser) Cached(b Bundle) format.Schema {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.cache[b.schema.Digest].parsed
}

// Parse returns a registered schema in its parsed form.
func (p *Parser) Parse(ctx context.Context, owner string, b Bundle) (format.Schema, error) {
	leave, err := p.enter(ctx, owner)
	if err != nil {
		return nil, err
	}
	defer leave()
	return p.parse(b)
}

// parse is Parse for a caller whose turn it is.
func (p *Parser) parse(b Bundle) (format.Schema, error) {
	if parsed := p.Cached(b); parsed != nil {
		return parsed, nil
	}
	s, err := b.Expand()
	if err != nil {
		return nil, err
	}
	parsed, err := schema.Parse(s)
	if err != nil {
		return nil, invalid(err)
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	entry := cachedSchema{parsed, parsedMemory(b)}
	p.cacheBytes += entry.bytes
	for key, other := range p.cache { // in random order
		if p.cacheBytes <= cacheMemory {
			break
		}
		p.cacheBytes -= other.bytes
		delete(p.cache, key)
	}
	p.cache[b.schema.Digest] = entry
	return parsed, nil
}

func invalid(err error) error {
	if errors.Is(err, schema.ErrTooLarge) {
		return errcode.New(errcode.SchemaTooLarge, "%w", err)
	}
	return errcode.New(errcode.InvalidSchema, "invalid schema: %w", err)
}

// Canonicalize validates a candidate, and converts it to the form that the registry stores.
func (p *Parser) Canonicalize(ctx context.Context, owner string, c *Candidate) error {
	leave, err := p.enter(ctx, owner)
	if err != nil {
		return err
	}
	defer leave()
	s := api.Schema{SchemaDefinition: c.request.SchemaDefinition}
	if s.Imports, err = expandImports(c.Imports); err != nil {
		return err
	}
	parsed, err := schema.Parse(s)
	if err != nil {
		return invalid(fmt.Errorf("as %.20s: %w", s.Type, err))
	}
	s.Text = parsed.Canonical()
	if c.request.Normalize {
		if err := avro.CheckStrict(parsed); err != nil {
			return invalid(fmt.Errorf("normalization checks names and defaults strictly: %w", err))
		}
		s.Text = parsed.Normalized()
	}
	if c.schema, err = compress(s); err != nil {
		return invalid(err)
	}
	normalized := api.SchemaDefinition{Type: s.Type, Text: parsed.Normalized()}
	if s.Type == api.Avro && len(s.References) > 0 {
		if normalized.Text, err = avro.ResolvedAndNormalized(schema.Source(s)); err != nil {
			return invalid(err)
		}
	}
	c.schema.Normalized = digestOf(api.Schema{SchemaDefinition: normalized})
	// As in Confluent, Avro schemas are compared by their meaning. A descriptor has lost the spelling of its source.
	c.anySpelling = s.Type == api.Avro || s.Type == api.Protobuf && protobuf.IsDescriptor(c.request.Text)
	// Never store a text that cannot be parsed again, for example because it has grown beyond a limit.
	_, err = p.parse(c.bundle())
	return err
}

// compress returns the stored form of a canonical schema.
func compress(s api.Schema) (storedSchema, error) {
	if err := schema.CheckSize(s); err != nil {
		return storedSchema{}, err
	}
	stored := storedSchema{
		Digest: digestOf(s), Type: s.Type, References: s.References,
		Compressed: compressor().EncodeAll([]byte(s.Text), nil), TextBytes: int32(len(s.Text)),
	}
	metadata, _ := json.Marshal(s.Metadata) // the type cannot fail
	if len(metadata) > maxMetadataBytes {
		return stored, fmt.Errorf("%w: its metadata can have at most %d bytes", schema.ErrTooLarge, maxMetadataBytes)
	}
	if s.Metadata != nil && string(metadata) != "{}" {
		stored.Metadata = string(metadata)
	}
	return stored, nil
}

// Compare runs a comparison, whose old version is in the bundle, and notes in the candidate if it has passed.
func (p *Parser) Compare(
	ctx context.Context, owner string, c *Candidate, comparison Comparison, old Bundle,
) (found []api.Incompatibility, err error) {
	if old.schema.Type != c.schema.Type {
		reason := fmt.Sprintf("the schema type has changed from %s to %s", old.schema.Type, c.schema.Type)
		return append(found, comparison.explain(format.Incompatibility{Type: "SCHEMA_TYPE_CHANGED", Reason: reason})), nil
	}
	leave, err := p.enter(ctx, owner)
	if err != nil {
		return nil, err
	}
	defer leave()
	reader, err := p.parse(c.bundle())
	if err != nil {
		return nil, err
	}
	writer, err := p.parse(old)
	if err != nil {
		return nil, err
	}
	if !comparison.backward {
		reader, writer = writer, reader
	}
	for _, incompatibility := range reader.CanRead(writer) {
		found = append(found, comparison.explain(incompatibility))
	}
	c.passed[comparison.key()] = len(found) == 0
	return found, nil
}

// renderers has the values of Confluent's parameter "format", with the type of schemas to which each applies.
var renderers = map[[2]string]func(format.Source) (string, error){
	{"resolved", api.Avro}:       avro.Resolved,
	{"serialized", api.Protobuf}: protobuf.Serialized,
}

// CanRender reports whether a value of Confluent's parameter "format" applies to a type of schemas.
func CanRender(form, schemaType string) bool { return renderers[[2]string{form, schemaType}] != nil }

// Render returns the text of a schema in a form for which [CanRender] is true. s must have its imports.
func (p *Parser) Render(ctx context.Context, owner string, s api.Schema, form string) (string, error) {
	leave, err := p.enter(ctx, owner)
	if err != nil {
		return "", err
	}
	defer leave()
	text, err := renderers[[2]string{form, s.Type}](schema.Source(s))
	if err != nil {
		return "", invalid(err)
	}
	return text, nil
}
