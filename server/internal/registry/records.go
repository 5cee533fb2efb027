package registry

import (
	"bytes"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"sync"

	"github.com/klauspost/compress/zstd"

	"github.com/zue-log/zue/internal/schema/format"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/storage/batch"
)

// formatVersion is the first byte of each value in the registry's topic. FORMAT.md describes the records.
const formatVersion = 1

// ErrFormat is wrapped by the error for a record that this version of Zue cannot read.
var ErrFormat = errors.New("invalid record of the schema registry")

// The memory, in bytes, that an item takes in a State apart from its texts. TestMemory compares them with the heap.
const (
	schemaMemory    = 330
	versionMemory   = 200
	referenceMemory = 200
	settingsMemory  = 150
)

// item is a decoded record.
type item interface {
	key() string
	// applyTo replaces the item with the same key.
	applyTo(s *State)
	// memory returns the bytes that the item takes in a State.
	memory() int64
}

func encode(it item) batch.Record {
	value, _ := json.Marshal(it) // the types cannot fail
	return batch.Record{Key: []byte(it.key()), Value: append([]byte{formatVersion}, value...)}
}

func decode(key string, value []byte) (item, error) {
	kind, rest, _ := strings.Cut(key, "/")
	digits, subject, _ := strings.Cut(rest, "/")
	number, _ := strconv.ParseUint(digits, 10, 31) // after an error, the keys differ below
	var it item
	switch kind {
	case "schema":
		it = &storedSchema{id: int32(number)}
	case "version":
		it = &Version{Subject: subject, Number: int32(number)}
	case "settings":
		it = &storedSettings{subject: rest}
	case "ids":
		it = new(idRange)
	}
	object, known := bytes.CutPrefix(value, []byte{formatVersion})
	if it == nil || it.key() != key || !known {
		return nil, fmt.Errorf("%w: key %.100q has an unknown format: upgrade this node", ErrFormat, key)
	}
	if err := json.Unmarshal(object, it); err != nil {
		return nil, fmt.Errorf("%w: key %.100q: %w", ErrFormat, key, err)
	}
	return it, nil
}

// IsRecord reports whether a record has the format of the registry's topic.
func IsRecord(r batch.Record) bool {
	_, err := decode(string(r.Key), r.Value)
	return err == nil
}

// digest identifies a schema by its type, its text, its references and their texts.
type digest [sha256.Size]byte

// digestPrefix is the beginning of a digest. It saves memory in an index, whose users must compare the whole digest.
type digestPrefix [8]byte

func (d digest) prefix() digestPrefix { return digestPrefix(d[:]) }

func digestOf(s api.Schema) digest {
	h := sha256.New()
	fmt.Fprintf(h, "%s %d %s", s.Type, len(s.Text), s.Text)
	for _, r := range s.References {
		fmt.Fprintf(h, "r%d %s%d %s%d", len(r.Name), r.Name, len(r.Subject), r.Subject, r.Version)
	}
	for _, imported := range s.Imports {
		fmt.Fprintf(h, "i%d %s", len(imported.Text), imported.Text)
	}
	return digest(h.Sum(nil))
}

// MarshalText implements encoding.TextMarshaler.
func (d digest) MarshalText() ([]byte, error) { return hex.AppendEncode(nil, d[:]), nil }

// UnmarshalText implements encoding.TextUnmarshaler.
func (d *digest) UnmarshalText(text []byte) error {
	if len(text) != hex.EncodedLen(len(d)) {
		return hex.ErrLength
	}
	_, err := hex.Decode(d[:], text)
	return err
}

// storedSchema is what an id stands for. It is immutable.
type storedSchema struct {
	Digest digest `json:"digest"`
	// Normalized is the digest of only the type and the normalized text, which for Avro has the definitions in place of
	// the references. It is zero if the schema is erased.
	Normalized digest                `json:"normalized,omitzero"`
	Type       string                `json:"type,omitempty"`
	Compressed []byte                `json:"zstd,omitempty"` // the text
	References []api.SchemaReference `json:"references,omitempty"`
	Metadata   string                `json:"metadata,omitempty"` // as JSON
	Owner      string                `json:"owner,omitempty"`    // the user to whom the memory is charged
	TextBytes  int32                 `json:"bytes,omitempty"`

	id int32
}

// The options of these two are valid, and neither starts a goroutine.
var (
	compressor = sync.OnceValue(func() *zstd.Encoder {
		e, _ := zstd.NewWriter(nil, zstd.WithEncoderConcurrency(1), zstd.WithWindowSize(128<<10))
		return e
	})
	decompressor = sync.OnceValue(func() *zstd.Decoder {
		d, _ := zstd.NewReader(nil, zstd.WithDecoderMaxMemory(format.MaxSchemaBytes))
		return d
	})
)

// definition decompresses the schema.
func (c *storedSchema) definition() (api.SchemaDefinition, error) {
	text, err := decompressor().DecodeAll(c.Compressed, nil)
	d := api.SchemaDefinition{Type: c.Type, Text: string(text), References: c.References}
	if err == nil && c.Metadata != "" {
		err = json.Unmarshal([]byte(c.Metadata), &d.Metadata)
	}
	if err != nil {
		return d, fmt.Errorf("%w: schema %d: %w", ErrFormat, c.id, err)
	}
	return d, nil
}

// erased reports whether the schema was deleted permanently, and only keeps its id from being used for another.
func (c *storedSchema) erased() bool { return c.Type == "" }

// prefixes returns the keys of the schema in [State.byDigest].
func (c *storedSchema) prefixes() []digestPrefix {
	if c.erased() {
		return nil
	}
	return slices.Compact([]digestPrefix{c.Digest.prefix(), c.Normalized.prefix()})
}

func (c *storedSchema) key() string { return fmt.Sprint("schema/", c.id) }

func (c *storedSchema) memory() int64 {
	size := schemaMemory + len(c.Compressed) + len(c.Metadata) + len(c.Owner)
	for _, r := range c.References {
		size += referenceMemory + len(r.Name) + len(r.Subject)
	}
	return int64(size)
}

func (c *storedSchema) applyTo(s *State) {
	if old := s.schemas[c.id]; old != nil {
		s.charge(old.Owner, -old.memory())
		for _, prefix := range old.prefixes() {
			remove(s.byDigest, prefix, old)
		}
		for _, r := range old.References {
			target := versionKey{r.Subject, r.Version}
			delete(s.referrers[target], c.id)
			if len(s.referrers[target]) == 0 {
				delete(s.referrers, target)
			}
		}
	}
	s.schemas[c.id] = c
	s.ids.Max = max(s.ids.Max, c.id)
	s.charge(c.Owner, c.memory())
	for _, prefix := range c.prefixes() {
		s.byDigest[prefix] = append(s.byDigest[prefix], c)
	}
	for _, r := range c.References {
		target := versionKey{r.Subject, r.Version}
		if s.referrers[target] == nil {
			s.referrers[target] = map[int32]bool{}
		}
		s.referrers[target][c.id] = true
	}
}

// Version is a version of a subject. It is immutable.
type Version struct {
	Subject string `json:"-"`
	Number  int32  `json:"-"`
	ID      int32  `json:"id,omitempty"`
	Deleted bool   `json:"deleted,omitempty"` // soft-deleted
	Owner   string `json:"owner,omitempty"`   // the user to whom the memory is charged

	schema *storedSchema
}

// Summary describes the version without its schema's text.
func (v *Version) Summary() api.SubjectVersion {
	return api.SubjectVersion{Version: v.Number, ID: v.ID, Type: v.schema.Type, Deleted: v.Deleted}
}

func (v *Version) versionKey() versionKey { return versionKey{v.Subject, v.Number} }

func (v *Version) key() string { return fmt.Sprintf("version/%d/%s", v.Number, v.Subject) }

func (v *Version) memory() int64 { return int64(versionMemory + len(v.Subject) + len(v.Owner)) }

func (v *Version) applyTo(s *State) {
	i, found := s.position(v.versionKey())
	if found {
		old := s.subjects[v.Subject][i]
		s.charge(old.Owner, -old.memory())
		remove(s.subjects, v.Subject, old)
		remove(s.uses, old.ID, old)
	}
	v.schema = s.schemas[v.ID]
	if v.schema == nil || v.schema.erased() { // deleted permanently, or lost in a recovery
		return
	}
	s.charge(v.Owner, v.memory())
	s.subjects[v.Subject] = slices.Insert(s.subjects[v.Subject], i, v)
	s.uses[v.ID] = append(s.uses[v.ID], v)
}

// storedSettings are the settings of a subject, or of the registry.
type storedSettings struct {
	api.SchemaSettings
	Owner string `json:"owner,omitempty"` // the user to whom the memory is charged

	subject string
}

func (t *storedSettings) key() string { return "settings/" + t.subject }

func (t *storedSettings) memory() int64 { return int64(settingsMemory + len(t.subject) + len(t.Owner)) }

func (t *storedSettings) applyTo(s *State) {
	if old := s.settings[t.subject]; old != nil {
		s.charge(old.Owner, -old.memory())
		delete(s.settings, t.subject)
	}
	if t.SchemaSettings != (api.SchemaSettings{}) {
		s.charge(t.Owner, t.memory())
		s.settings[t.subject] = t
	}
}

// idRange records that ids were skipped.
type idRange struct {
	// Max is the highest id that may be in use. The ids of later schemas raise it.
	Max int32 `json:"max"`
	// BootstrapID is the [Author.BootstrapID] for which ids were last skipped.
	BootstrapID uint64 `json:"bootstrap_id,omitempty"`
}

func (*idRange) key() string { return "ids" }

func (*idRange) memory() int64 { return 0 }

func (r *idRange) applyTo(s *State) { s.ids = idRange{max(s.ids.Max, r.Max), r.BootstrapID} }

// charge adds bytes, which may be negative, to the memory of a user.
func (s *State) charge(owner string, bytes int64) {
	s.memory += bytes
	s.memoryByOwner[owner] += bytes
	if s.memoryByOwner[owner] == 0 {
		delete(s.memoryByOwner, owner)
	}
}

// remove removes an element from a list in an index, and the list if it is then empty.
func remove[K, E comparable](index map[K][]E, key K, element E) {
	if i := slices.Index(index[key], element); i >= 0 {
		index[key] = slices.Delete(index[key], i, i+1)
	}
	if len(index[key]) == 0 {
		delete(index, key)
	}
}
