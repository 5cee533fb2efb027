package config

import (
	"cmp"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/schema"
	"github.com/zue-log/zue/internal/schema/format"
	"github.com/zue-log/zue/internal/usertext"
	"github.com/zue-log/zue/net/api"
)

// schemaPlanner plans the changes of the schema registry. It checks new versions itself, because the server's dry run
// knows neither the plan's other versions nor its compatibility levels.
type schemaPlanner struct {
	plan *plan
	// level is the registry's compatibility level after the apply.
	level string
	// listed has the subjects of the files.
	listed map[string]subject
	// versions has those that a subject will have afterwards, once it is planned. A new version has the id 0.
	versions map[string][]api.Schema
}

// defaultLevel is the compatibility level of a registry that sets none.
const defaultLevel = "BACKWARD"

func planSchemas(p *plan) error {
	sp := &schemaPlanner{plan: p, listed: map[string]subject{}, versions: map[string][]api.Schema{}}
	level, _, err := sp.planSettings(subject{schemaSettings: *cmp.Or(p.want.SchemaSettings, &schemaSettings{})})
	if err != nil {
		return err
	}
	sp.level = cmp.Or(level, defaultLevel)
	for _, s := range p.want.Subjects {
		sp.listed[s.Name] = s
	}
	for _, s := range p.want.Subjects {
		if err := sp.planSubject(s.Name); err != nil {
			return s.errorf("%w", err)
		}
	}
	return sp.planDeletions()
}

// add adds a step, after checking the permission that it needs and the mode of its subject.
func (sp *schemaPlanner) add(s step, permission api.Permission, subject, mode string) error {
	s.phase = changeSchemas
	sp.plan.add(s)
	if mode != api.ModeReadWrite {
		sp.plan.problems.add(s.refused(fmt.Errorf("the mode is %s instead of %s", mode, api.ModeReadWrite)))
	}
	resource := api.Pattern{Type: api.SubjectResource, Name: subject}
	if subject == "" {
		resource = api.ParsePattern(api.ClusterPattern)
	}
	return sp.plan.check(&s, sp.plan.cluster.require(permission, resource))
}

// planSettings plans the settings of a subject, or of the registry if the name is empty. It returns the compatibility
// level that the subject will have of its own, and the mode that applies.
func (sp *schemaPlanner) planSettings(want subject) (level, mode string, err error) {
	p := sp.plan
	current, err := call(p.cluster, api.GetSchemaSettings, api.SchemaScope{Subject: want.Name})
	if err != nil {
		return "", "", err
	}
	in, name, what := subjectsSection, want.Name, "subject "+want.Name
	if want.Name == "" {
		in, name, what = schemaSettingsSection, wholeCluster, "the schema registry"
	}
	have := settingsOfSchemas(current.Own.Compatibility, current.Own.Normalize)
	changes := p.diffSettings(exportSettings(settingsOfSchemas(want.Compatibility, want.Normalize)), have,
		func(setting string) bool { return p.prunes(in, name, setting+" of "+what) })
	level, mode = cmp.Or(want.Compatibility, current.Own.Compatibility), current.Effective.Mode
	if len(changes) == 0 {
		return level, mode, nil
	}
	request := api.SchemaSettingsChange{Subject: want.Name}
	request.Compatibility, request.Normalize = want.Compatibility, want.Normalize
	for _, s := range changes.list() {
		if s.Value == "" {
			request.Unset = append(request.Unset, s.Name)
		}
	}
	if slices.Contains(request.Unset, "compatibility") {
		level = ""
	}
	s := step{Change: "change " + what + ": " + changes.describe(have), at: want.place, run: func() error {
		_, err := call(p.cluster, api.AlterSchemaSettings, request)
		return err
	}}
	return level, mode, sp.add(s, api.PermissionAlterConfigs, want.Name, mode)
}

// settingsOfSchemas returns the settings that are set, by name.
func settingsOfSchemas(compatibility string, normalize *bool) map[string]string {
	own := map[string]string{}
	if compatibility != "" {
		own["compatibility"] = compatibility
	}
	if normalize != nil {
		own["normalize"] = strconv.FormatBool(*normalize)
	}
	return own
}

// planSubject reads the versions of a subject, and plans its changes if the files list it. It does so only once.
func (sp *schemaPlanner) planSubject(name string) error {
	if _, read := sp.versions[name]; read {
		return nil
	}
	live, next, err := sp.plan.cluster.versions(name)
	sp.versions[name] = live
	want, listed := sp.listed[name]
	if err != nil || !listed {
		return err
	}
	level, mode, err := sp.planSettings(want)
	if err != nil {
		return err
	}
	for _, v := range want.Versions {
		s := step{Change: fmt.Sprintf("register version %d of subject %s", next, name), at: v.place}
		candidate, err := sp.newVersion(name, v)
		if err == nil && candidate != nil {
			err = checkCompatibility(*candidate, sp.versions[name], cmp.Or(level, sp.level))
		}
		if err != nil {
			sp.plan.problems.add(s.refused(err))
		}
		if err != nil || candidate == nil {
			continue
		}
		candidate.Version = next
		next++
		sp.versions[name] = append(sp.versions[name], *candidate)
		s.run = func() error {
			request := api.Registration{Subject: name, SchemaDefinition: candidate.SchemaDefinition}
			_, err := call(sp.plan.cluster, api.RegisterSchema, request)
			return err
		}
		if err := sp.add(s, api.PermissionWrite, name, mode); err != nil {
			return err
		}
	}
	return nil
}

// newVersion returns the schema that a file lists, with its imports, or nil if the subject has it already. It first
// plans the subjects to which the schema refers.
func (sp *schemaPlanner) newVersion(subject string, v version) (_ *api.Schema, err error) {
	s := &api.Schema{Subject: subject}
	if s.SchemaDefinition, err = v.definition(); err != nil {
		return nil, err
	}
	for _, old := range sp.versions[subject] {
		sameMetadata := s.Metadata == nil || fmt.Sprint(s.Metadata) == fmt.Sprint(old.Metadata)
		if old.Type == s.Type && old.Text == s.Text && slices.Equal(old.References, s.References) && sameMetadata {
			return nil, nil
		}
	}
	serverCanCheck := true
	for _, r := range s.References {
		if err := sp.planSubject(r.Subject); err != nil {
			return nil, err
		}
		i := slices.IndexFunc(sp.versions[r.Subject], func(old api.Schema) bool { return old.Version == r.Version })
		if i < 0 {
			return nil, fmt.Errorf("reference %s: subject %s has no version %d", r.Name, r.Subject, r.Version)
		}
		target := sp.versions[r.Subject][i]
		serverCanCheck = serverCanCheck && target.ID != 0
		direct := api.SchemaImport{Name: r.Name, Text: target.Text}
		for _, imported := range append(slices.Clone(target.Imports), direct) {
			if !slices.Contains(s.Imports, imported) {
				s.Imports = append(s.Imports, imported)
			}
		}
	}
	if !serverCanCheck {
		return s, nil
	}
	// Only the server knows which spellings of a schema it takes for the same.
	request := api.Registration{Subject: subject, SchemaDefinition: s.SchemaDefinition, DryRun: true}
	result, err := call(sp.plan.cluster, api.RegisterSchema, request)
	if err != nil || result.Schema != nil {
		return nil, err
	}
	return s, nil
}

// definition returns the schema, which it reads from its file if necessary.
func (v version) definition() (d api.SchemaDefinition, err error) {
	d = api.SchemaDefinition{
		Type: cmp.Or(v.Type, api.Avro), Text: v.Schema, References: v.References, Metadata: v.Metadata,
	}
	switch extension := filepath.Ext(v.SchemaFile); {
	case (v.Schema == "") == (v.SchemaFile == ""):
		return d, errors.New("a version needs either schema or schema_file")
	case v.SchemaFile == "":
		return d, nil
	case v.Type == "" && extension == ".json":
		return d, fmt.Errorf("the key type is missing, and %s can be AVRO or JSON", v.SchemaFile)
	case v.Type == "" && extension == ".proto":
		d.Type = api.Protobuf
	}
	text, err := usertext.ReadFile(program.FromCaller(v.resolve(v.SchemaFile)))
	d.Text = string(text)
	return d, cmp.Or(err, usertext.CheckUTF8(text))
}

// checkCompatibility returns an error if a schema is invalid, or breaks the level of a subject with these versions.
func checkCompatibility(s api.Schema, versions []api.Schema, level string) error {
	candidate, err := schema.Parse(s)
	if err != nil || level == "NONE" {
		return err
	}
	if !strings.HasSuffix(level, "_TRANSITIVE") {
		versions = versions[max(len(versions)-1, 0):]
	}
	for _, v := range versions {
		if v.Type != s.Type {
			return fmt.Errorf("it breaks the level %s, because version %d has the type %s", level, v.Version, v.Type)
		}
		old, err := schema.Parse(v)
		if err != nil {
			return fmt.Errorf("version %d: %w", v.Version, err)
		}
		var found []format.Incompatibility
		if !strings.HasPrefix(level, "FORWARD") {
			found = candidate.CanRead(old)
		}
		if !strings.HasPrefix(level, "BACKWARD") {
			found = append(found, old.CanRead(candidate)...)
		}
		if len(found) > 0 {
			return fmt.Errorf("it breaks the level %s, compared with version %d: %s: %s",
				level, v.Version, found[0].Path, found[0].Reason)
		}
	}
	return nil
}

// planDeletions soft-deletes the subjects that the files omit, each after those that refer to it.
func (sp *schemaPlanner) planDeletions() error {
	p := sp.plan
	names, err := p.cluster.subjects()
	if err != nil {
		return err
	}
	var pruned []api.Subject
	isPruned := map[string]bool{}
	for _, name := range names {
		if _, listed := sp.listed[name]; listed || !p.prunes(subjectsSection, name, "subject "+name) {
			continue
		}
		described, err := call(p.cluster, api.DescribeSubject, api.SubjectName{Subject: name})
		if err != nil {
			return err
		}
		pruned = append(pruned, described)
		isPruned[name] = true
	}
	// ReferencedBy includes indirect references, so it is longer for a subject than for those that refer to it.
	slices.SortStableFunc(pruned, func(a, b api.Subject) int { return len(a.ReferencedBy) - len(b.ReferencedBy) })
	for _, described := range pruned {
		s := step{Change: "soft-delete subject " + described.Name, run: func() error {
			_, err := call(p.cluster, api.DeleteSubject, api.SubjectDeletion{Subject: described.Name})
			return err
		}}
		_, listedReferrer := sp.versions[described.Name] // it was read only if a new version refers to it
		stays := func(name string) bool { return !isPruned[name] }
		if listedReferrer || slices.ContainsFunc(described.ReferencedBy, stays) {
			p.problems.add(s.refused(errors.New("a subject that stays refers to it")))
		}
		if err := sp.add(s, api.PermissionAlterConfigs, described.Name, described.Settings.Mode); err != nil {
			return err
		}
	}
	return nil
}
