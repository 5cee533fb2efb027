package registry

import (
	"cmp"
	"slices"

	"github.com/zue-log/zue/internal/schema/format"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/errcode"
)

// Bundle is a version with the versions that it imports: all that is needed to parse its schema. It is immutable.
type Bundle struct {
	*Version
	Imports []Import
}

// Import is a version that a schema refers to, directly or indirectly.
type Import struct {
	*Version
	name string
}

// Bundle resolves the references of a version. That fails only if a recovery has lost one of them.
func (s *State) Bundle(v *Version) (Bundle, error) {
	imports, err := s.addImports(nil, v.schema.References, map[string]bool{})
	return Bundle{v, imports}, err
}

// addImports appends the targets of references, each after its own. As in Confluent's clients, only the first
// reference with a name counts.
func (s *State) addImports(imports []Import, references []api.SchemaReference, names map[string]bool) ([]Import, error) {
	for _, r := range references {
		if names[r.Name] {
			continue
		}
		names[r.Name] = true
		if len(names) > format.MaxImports {
			return nil, errManyReferences
		}
		target := s.find(versionKey{r.Subject, r.Version})
		if target == nil {
			return nil, errMissingReference(r)
		}
		var err error
		if imports, err = s.addImports(imports, target.schema.References, names); err != nil {
			return nil, err
		}
		imports = append(imports, Import{target, r.Name})
	}
	return imports, nil
}

var errManyReferences = errcode.New(errcode.SchemaTooLarge,
	"a schema can have at most %d direct and indirect references", format.MaxImports)

func errMissingReference(r api.SchemaReference) error {
	return errcode.New(errcode.InvalidSchema, "invalid schema: reference %q: version %d of subject %q not found",
		r.Name, r.Version, r.Subject)
}

// Bytes returns about how much memory the result of [Bundle.Expand] takes.
func (b Bundle) Bytes() int {
	return int(b.schema.TextBytes) + int(b.schema.memory()) + textBytes(b.Imports)
}

func textBytes(imports []Import) (size int) {
	for _, imported := range imports {
		size += int(imported.schema.TextBytes)
	}
	return size
}

// Expand returns the version with its text, and with those of b.Imports. It fails if these are not the texts with which
// the schema was registered, which can happen after a recovery has lost versions.
func (b Bundle) Expand() (s api.Schema, err error) {
	s = api.Schema{ID: b.ID, Subject: b.Subject, Version: b.Number, Deleted: b.Deleted}
	if s.SchemaDefinition, err = b.schema.definition(); err != nil {
		return s, err
	}
	if s.Imports, err = expandImports(b.Imports); err != nil {
		return api.Schema{}, err
	}
	if len(s.Imports) > 0 && digestOf(s) != b.schema.Digest {
		return api.Schema{}, errcode.New(errcode.InvalidSchema,
			"invalid schema: a reference of schema %d was lost in a recovery, and now stands for another schema", b.ID)
	}
	return s, nil
}

func expandImports(imports []Import) (texts []api.SchemaImport, err error) {
	for _, imported := range imports {
		d, err := imported.schema.definition()
		if err != nil {
			return nil, err
		}
		texts = append(texts, api.SchemaImport{Name: imported.name, Text: d.Text})
	}
	return texts, nil
}

// Candidate is a schema that a client has sent. [State.Resolve] creates it, and [Parser.Canonicalize] completes it.
type Candidate struct {
	Imports []Import

	request api.Registration
	schema  storedSchema // without an id and an owner
	// anySpelling says that the candidate also matches a version of its subject with the same normalized text.
	anySpelling bool
	// passed has the comparisons that have found no incompatibility.
	passed map[comparisonKey]bool
}

// Resolve finds the references of a schema that a client has sent, and applies the subject's setting for normalization.
func (s *State) Resolve(r api.Registration) (*Candidate, error) {
	if len(r.References) > format.MaxImports {
		return nil, errManyReferences
	}
	r.Type = cmp.Or(r.Type, api.Avro)
	r.References = slices.Clone(r.References)
	for i, reference := range r.References {
		target, err := s.Version(reference.Subject, reference.Version, true)
		switch {
		case reference.Name == "" || len(reference.Name) > MaxSubjectBytes:
			return nil, errcode.New(errcode.InvalidSchema,
				"invalid schema: the name of a reference must have 1 to %d bytes", MaxSubjectBytes)
		case err != nil:
			return nil, errMissingReference(reference)
		case target.schema.Type != r.Type:
			return nil, errcode.New(errcode.InvalidSchema, "invalid schema: reference %q has the type %s, not %s",
				reference.Name, target.schema.Type, r.Type)
		}
		r.References[i].Version = target.Number
	}
	// An imported schema must stay as it is in the other registry.
	if always := s.Settings(r.Subject).Effective.Normalize; always != nil && *always && r.ID == 0 {
		r.Normalize = true
	}
	if r.Normalize {
		slices.SortStableFunc(r.References, func(a, b api.SchemaReference) int { return cmp.Compare(a.Name, b.Name) })
		r.References = slices.Compact(r.References)
	}
	imports, err := s.addImports(nil, r.References, map[string]bool{})
	if err != nil {
		return nil, err
	}
	if size := len(r.Text) + textBytes(imports); size > format.MaxSchemaBytes {
		return nil, errcode.New(errcode.SchemaTooLarge,
			"the schema is too large: with its references it has %d bytes, but the limit is %d",
			size, format.MaxSchemaBytes)
	}
	return &Candidate{Imports: imports, request: r, passed: map[comparisonKey]bool{}}, nil
}

// CheckUnambiguous returns an error if two references with the same name, direct or indirect, have different schemas.
// Only the first would be compared, although programs may use the second.
func (s *State) CheckUnambiguous(c *Candidate) error {
	used := map[string]*Version{}
	references := slices.Clone(c.request.References)
	for _, imported := range c.Imports {
		used[imported.name] = imported.Version
		references = append(references, imported.schema.References...)
	}
	for _, r := range references {
		first, target := used[r.Name], s.find(versionKey{r.Subject, r.Version})
		if target == nil || target.schema.Digest != first.schema.Digest {
			return errcode.New(errcode.InvalidSchema, "invalid schema: reference %q stands for both schema %d and "+
				"another one: make all direct and indirect references with that name use the same version", r.Name, first.ID)
		}
	}
	return nil
}

func (c *Candidate) bundle() Bundle { return Bundle{&Version{schema: &c.schema}, c.Imports} }

// findIn returns the last eligible version that has the candidate's schema, or nil. With anySpelling, it falls back to
// the last one with an equivalent schema. Serializers know nothing of the metadata that an operator has attached, so a
// candidate without metadata matches any.
func (c *Candidate) findIn(versions []*Version, anySpelling bool, eligible func(*Version) bool) (equivalent *Version) {
	for _, v := range slices.Backward(versions) {
		sameMetadata := c.request.Metadata == nil || v.schema.Metadata == c.schema.Metadata
		switch {
		case !sameMetadata || !eligible(v):
		case v.schema.Digest == c.schema.Digest:
			return v
		case anySpelling && equivalent == nil && c.isEquivalent(v.schema):
			equivalent = v
		}
	}
	return equivalent
}

// isEquivalent reports whether the candidate and a stored schema differ only in what normalization removes. An Avro
// candidate may also have the definitions in place of the references, which is how Java's serializers send a schema.
func (c *Candidate) isEquivalent(stored *storedSchema) bool {
	own := c.schema.References
	switch {
	case c.schema.Normalized != stored.Normalized:
		return false
	case c.schema.Type == api.Avro && len(own) == 0:
		return true
	}
	return containsAll(own, stored.References) && containsAll(stored.References, own)
}

func containsAll(list, wanted []api.SchemaReference) bool {
	return !slices.ContainsFunc(wanted, func(r api.SchemaReference) bool { return !slices.Contains(list, r) })
}

// Lookup returns the version of the candidate's subject that has its schema.
func (s *State) Lookup(c *Candidate, withDeleted bool) (*Version, error) {
	if err := s.checkExists(c.request.Subject, withDeleted); err != nil {
		return nil, err
	}
	eligible := func(v *Version) bool { return withDeleted || !v.Deleted }
	// Turning normalization on must not hide the versions that were registered without it.
	if v := c.findIn(s.similar(c), c.anySpelling || c.request.Normalize, eligible); v != nil {
		return v, nil
	}
	return nil, errcode.New(errcode.UnknownSchema, "schema not found in subject %q", c.request.Subject)
}
