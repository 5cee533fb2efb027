package importer

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/twmb/franz-go/pkg/sr"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/internal/schema"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
)

// schemaDiff is the difference between the source's registry and Zue's.
type schemaDiff struct {
	subjects []string // of the source, without the excluded ones; sorted
	source   map[versionKey]*sourceSchema
	maxID    int32 // of the source

	zue    map[versionKey]api.SubjectVersion
	topics map[string]api.Topic // of Zue
	shared bool                 // Zue has subjects that the import does not copy
	// referrers has, for each subject of Zue, the other subjects that refer to it directly or indirectly.
	referrers map[string][]string
	// keepsOwn has the subjects in which Zue keeps a version that the source does not have.
	keepsOwn map[string]bool

	// The versions that Zue must add or soft-delete, each after those that it refers to.
	missing, deleted []*sourceSchema
	// Messages about the versions that stop the import, and about the differences that remain after it.
	refused, notes []string
}

func (d *schemaDiff) upToDate() bool { return len(d.missing) == 0 && len(d.deleted) == 0 }

// call runs an operation in Zue within Options.Timeout.
func call[A, R any](ctx context.Context, im *Importer, op api.Op[A, R], argument A) (R, error) {
	ctx, cancel := context.WithTimeout(ctx, im.opts.Timeout)
	defer cancel()
	return client.Call(ctx, im.opts.Zue, op, argument)
}

// compareSchemas reads both registries, and changes nothing.
func (im *Importer) compareSchemas(ctx context.Context) (*schemaDiff, error) {
	d := &schemaDiff{
		source: map[versionKey]*sourceSchema{}, zue: map[versionKey]api.SubjectVersion{},
		referrers: map[string][]string{}, keepsOwn: map[string]bool{},
	}
	var subjects []string
	if err := im.registry.get(ctx, "/subjects", &subjects, sr.ShowDeleted); err != nil {
		return nil, err
	}
	if len(subjects) == 0 {
		d.refused = append(d.refused, "the source's registry shows no subjects: check --from-registry and the "+
			"permissions of its user, or use --skip-schemas")
	}
	slices.Sort(subjects)
	for _, name := range subjects {
		switch {
		case im.opts.ExcludeSubjects != nil && im.opts.ExcludeSubjects.MatchString(name):
			d.notes = append(d.notes, fmt.Sprintf("subject %s: it matches --exclude-subjects", name))
		case strings.HasPrefix(name, ":."):
			d.refused = append(d.refused, fmt.Sprintf("subject %s: Zue has no contexts, and would decode the "+
				"records of this subject with the ids of the default context", name))
		default:
			d.subjects = append(d.subjects, name)
		}
	}
	schemas, err := im.registry.schemas(ctx, d.subjects)
	if err != nil {
		return nil, err
	}
	for _, s := range schemas {
		d.source[s.key()] = s
	}
	if d.maxID, err = im.registry.maxID(ctx, schemas); err != nil {
		return nil, err
	}
	if d.topics, err = im.zueTopics(ctx); err != nil {
		return nil, err
	}
	if err := im.readZueVersions(ctx, d); err != nil {
		return nil, err
	}
	for _, s := range d.withReferences(schemas) {
		sameID, err := call(ctx, im, api.GetSchema, api.SchemaID{ID: s.ID})
		if err != nil && !refusedWith(err, wire.CodeUnknownSchema) {
			return nil, err
		}
		if err := d.add(s, sameID); err != nil {
			d.refused = append(d.refused, fmt.Sprintf("%s: %v", s.key(), err))
		}
	}
	return d, nil
}

// readZueVersions sets the fields of d that describe Zue's registry, and notes the versions that the source may have
// deleted permanently.
func (im *Importer) readZueVersions(ctx context.Context, d *schemaDiff) error {
	query := api.SubjectQuery{Deleted: true}
	for {
		page, err := call(ctx, im, api.ListSubjects, query)
		if err != nil {
			return err
		}
		for _, listed := range page.Subjects {
			subject, err := call(ctx, im, api.DescribeSubject, api.SubjectName{Subject: listed.Name})
			if err != nil {
				return err
			}
			_, imported := slices.BinarySearch(d.subjects, subject.Name)
			d.shared = d.shared || !imported
			d.referrers[subject.Name] = subject.ReferencedBy
			for _, v := range subject.Versions {
				key := versionKey{subject.Name, v.Version}
				d.zue[key] = v
				if d.source[key] != nil || v.Deleted {
					continue
				}
				d.keepsOwn[subject.Name] = true
				if imported || v.ID <= d.maxID {
					d.notes = append(d.notes, fmt.Sprintf("%s: only Zue has it, with id %d, and keeps it", key, v.ID))
				}
			}
		}
		if page.Next == "" {
			return nil
		}
		query.After = page.Next
	}
}

// withReferences returns the schemas and all that they refer to, each once and after its own references.
func (d *schemaDiff) withReferences(schemas []*sourceSchema) (ordered []*sourceSchema) {
	seen := map[*sourceSchema]bool{}
	var visit func(*sourceSchema)
	visit = func(s *sourceSchema) {
		if s == nil || seen[s] {
			return
		}
		seen[s] = true
		for _, r := range s.References {
			visit(d.source[versionKey{r.Subject, r.Version}])
		}
		ordered = append(ordered, s)
	}
	for _, s := range schemas {
		visit(s)
	}
	return ordered
}

// add records what Zue must do to have a version of the source, or returns the reason why it cannot have it. sameID is
// Zue's schema with the version's id, or the zero value.
func (d *schemaDiff) add(s *sourceSchema, sameID api.Schema) error {
	if s.hasRules {
		return errors.New("it has rules, such as for encryption or migration, which Zue does not support")
	}
	if sameID.ID == 0 || !sameDefinition(s.SchemaDefinition, sameID.SchemaDefinition) {
		// The source may only format the text differently.
		canonical, err := d.canonical(s)
		if err != nil {
			return err
		}
		if sameID.ID != 0 && !sameDefinition(canonical, sameID.SchemaDefinition) {
			return fmt.Errorf("in Zue, its id %d stands for another schema, of subject %s, so its records would be "+
				"decoded wrongly: import into a cluster without schemas", s.ID, sameID.Subject)
		}
	}
	switch copied, found := d.zue[s.key()]; {
	case !found:
		d.missing = append(d.missing, s)
	case copied.ID != s.ID:
		return fmt.Errorf(`it has id %d in the source, but id %d in Zue: if no record needs Zue's version, erase it `+
			`with "zue-client schema delete", first without and then with --permanent`, s.ID, copied.ID)
	case copied.Deleted == s.Deleted:
	case copied.Deleted:
		d.notes = append(d.notes, fmt.Sprintf("%s: it is soft-deleted only in Zue, and stays so", s.key()))
	case d.inUse(s.Subject), d.neededByReferrer(s.Subject):
		d.notes = append(d.notes, fmt.Sprintf("%s: the source has deleted it, but Zue's clients may need it", s.key()))
	default:
		d.deleted = append(d.deleted, s)
	}
	return nil
}

func sameDefinition(a, b api.SchemaDefinition) bool {
	// Formatting makes nil and empty maps equal.
	metadata := func(m *api.SchemaMetadata) string { return fmt.Sprintf("%q", cmp.Or(m, new(api.SchemaMetadata))) }
	return a.Type == b.Type &&
		a.Text == b.Text &&
		slices.Equal(a.References, b.References) &&
		metadata(a.Metadata) == metadata(b.Metadata)
}

// canonical returns a schema as Zue would store it, or the reason why Zue would refuse it.
func (d *schemaDiff) canonical(s *sourceSchema) (api.SchemaDefinition, error) {
	resolved := api.Schema{SchemaDefinition: s.SchemaDefinition}
	if err := d.addImports(&resolved, s.References, map[string]bool{}); err != nil {
		return api.SchemaDefinition{}, err
	}
	parsed, err := schema.Parse(resolved)
	if err != nil {
		return api.SchemaDefinition{}, fmt.Errorf("it is invalid in Zue: %w", err)
	}
	resolved.Text = parsed.Canonical()
	return resolved.SchemaDefinition, nil
}

// addImports adds the targets of references to s.Imports, each after its own. As in the server, only the first
// reference with a name counts.
func (d *schemaDiff) addImports(s *api.Schema, references []api.SchemaReference, names map[string]bool) error {
	for _, r := range references {
		key := versionKey{r.Subject, r.Version}
		target := d.source[key]
		if target == nil {
			return fmt.Errorf("it refers to %s, which is missing or excluded", key)
		}
		if names[r.Name] {
			continue
		}
		names[r.Name] = true
		if err := d.addImports(s, target.References, names); err != nil {
			return err
		}
		s.Imports = append(s.Imports, api.SchemaImport{Name: r.Name, Text: target.Text})
	}
	return nil
}

// neededByReferrer reports whether a version that Zue keeps may refer to a subject, so that Zue would refuse to delete
// the subject's versions.
func (d *schemaDiff) neededByReferrer(subject string) bool {
	return slices.ContainsFunc(d.referrers[subject], func(name string) bool { return d.keepsOwn[name] || d.inUse(name) })
}

// inUse reports whether the clients of a subject may have moved to Zue in an earlier import. Cleaning up the old
// registry must not delete their schemas. A subject that is not named after a topic could belong to any topic.
func (d *schemaDiff) inUse(subject string) bool {
	for _, suffix := range []string{"-key", "-value"} {
		if name, ok := strings.CutSuffix(subject, suffix); ok {
			t, found := d.topics[name]
			return found && !t.Importing
		}
	}
	for _, t := range d.topics {
		if t.Source != "" && !t.Importing {
			return true
		}
	}
	return false
}
