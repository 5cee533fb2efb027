package importer

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
)

const (
	// reservedIDs is how many ids after the source's highest one Zue leaves unused. If topics move in several imports,
	// both registries give out ids in between, and these must not collide.
	reservedIDs = 100_000
	// schemaPauseFactor is the pause between two comparisons of the registries, as a multiple of the time that the last
	// one took. It limits the load on a large registry, and the delay for the records.
	schemaPauseFactor = 10
)

// OpenRegistryAdvice says how to let clients register schemas in Zue again.
const OpenRegistryAdvice = `to allow new schemas, run "zue-client schema alter --mode READWRITE"`

// errSchemas is wrapped by the errors about schemas that only the user can resolve.
var errSchemas = errors.New("cannot import the schemas")

// CheckRegistry returns an error if the user may have forgotten to name the source's registry. If Zue has schemas,
// either an earlier command has copied them, and the newer ones would be missing, or their ids may mean something else
// in the source's records.
func (im *Importer) CheckRegistry(ctx context.Context) error {
	if im.opts.Registry != nil || im.opts.SkipSchemas {
		return nil
	}
	list, err := call(ctx, im, api.ListSubjects, api.SubjectQuery{Limit: 1, Deleted: true})
	if err != nil || len(list.Subjects) == 0 {
		return err
	}
	return errors.New("missing: --from-registry, because Zue has schemas, with which it would decode the imported " +
		"records; if these records use no schema registry, add --skip-schemas")
}

// planSchemas adds the schemas to the import plan.
func (im *Importer) planSchemas(ctx context.Context, s *snapshot, plan *Plan) error {
	if err := im.checkSamples(ctx, s); errors.Is(err, errSchemas) {
		plan.Refused = append(plan.Refused, err.Error())
	} else if err != nil {
		return err
	}
	if im.opts.Registry == nil {
		plan.Left = append(plan.Left, "schemas: if the source has a schema registry, name it with --from-registry")
		return nil
	}
	sampled := im.takeSamples(ctx, s.topics)
	d, err := im.compareSchemas(ctx)
	if err != nil {
		return err
	}
	if misfits := d.misfits(sampled); len(misfits) > 0 {
		plan.Refused = slices.Concat(plan.Refused, misfits, []string{misfitAdvice})
	}
	_, notes, err := im.compareSchemaSettings(ctx, d)
	plan.Schemas = &PlannedSchemas{Subjects: len(d.subjects), Versions: len(d.source), Missing: len(d.missing)}
	plan.Refused = append(plan.Refused, d.refused...)
	plan.Left = slices.Concat(plan.Left, d.notes, notes, []string{"users and ACLs of the schema registry"})
	return err
}

// followSchemas copies the schemas if that is due, and if s has topics to import.
func (im *Importer) followSchemas(ctx context.Context, s *snapshot) error {
	if err := im.checkSamples(ctx, s); err != nil {
		return err
	}
	start := time.Now()
	if im.opts.Registry == nil || len(s.topics) == 0 || start.Before(im.schemaChecks.dueAt) {
		return nil
	}
	var sampled []samples
	if im.schemaChecks.dueAt.IsZero() { // this also serves Finish, which begins with a Run
		sampled = im.takeSamples(ctx, s.topics)
		start = time.Now()
	}
	d, err := im.copySchemas(ctx, sampled)
	if err != nil {
		return err
	}
	// Setting the mode in each round could undo what a concurrent Finish has just done.
	if im.schemaChecks.dueAt.IsZero() {
		if err := im.enterImportMode(ctx, d); err != nil {
			return err
		}
	}
	im.schemaChecks.dueAt = time.Now().Add(max(roundPause, schemaPauseFactor*time.Since(start)))
	return nil
}

// copySchemas brings Zue's registry up to date, and leaves it in the mode IMPORT if there was something to do. It
// changes nothing if the comparison finds a version that Zue cannot have, or if the samples do not fit the schemas.
func (im *Importer) copySchemas(ctx context.Context, sampled []samples) (*schemaDiff, error) {
	d, err := im.compareSchemas(ctx)
	if err == nil && len(d.refused) > 0 {
		// Reading a registry is not atomic, so a new schema can refer to a version that the first reading has missed.
		d, err = im.compareSchemas(ctx)
	}
	if err != nil {
		return nil, err
	}
	for _, message := range slices.Concat(d.notes, d.refused) {
		im.warn(message)
	}
	if len(d.refused) > 0 {
		return nil, fmt.Errorf("%w: see above; to leave subjects out, use --exclude-subjects", errSchemas)
	}
	if misfits := d.misfits(sampled); len(misfits) > 0 {
		for _, message := range misfits {
			im.warn(message)
		}
		return nil, fmt.Errorf("%w: %s", errSchemas, misfitAdvice)
	}
	if d.upToDate() {
		return d, nil
	}
	if err := im.enterImportMode(ctx, d); err != nil {
		return nil, err
	}
	slices.Reverse(d.deleted) // a version cannot be deleted before those that refer to it
	for _, s := range slices.Concat(d.deleted, d.missing) {
		_, exists := d.zue[s.key()]
		err := im.copyVersion(ctx, s, exists)
		if refusedWith(err, wire.CodeSchemaRefused, wire.CodeInvalidMessage) {
			return nil, fmt.Errorf("%w: %s: %v; to leave it out, use --exclude-subjects", errSchemas, s.key(), err)
		}
		if err != nil {
			return nil, fmt.Errorf("copy %s: %w", s.key(), err)
		}
	}
	return d, nil
}

// enterImportMode stops clients from registering schemas in Zue, and reserves the source's ids.
func (im *Importer) enterImportMode(ctx context.Context, d *schemaDiff) error {
	mode, err := im.registryMode(ctx)
	if err != nil {
		return err
	}
	if isReadOnly(mode) {
		if d.upToDate() {
			return nil
		}
		return fmt.Errorf("%w: Zue's registry is in the mode %s: %s", errSchemas, mode, OpenRegistryAdvice)
	}
	change := api.SchemaSettingsChange{Force: true, MaxID: d.maxID + min(reservedIDs, (math.MaxInt32-d.maxID)/2)}
	change.Mode = api.ModeImport
	_, err = call(ctx, im, api.AlterSchemaSettings, change)
	return err
}

func isReadOnly(mode string) bool {
	return mode == api.ModeReadOnly || mode == api.ModeReadOnlyOverride
}

// copyVersion adds a version to Zue, or soft-deletes it if it exists there.
func (im *Importer) copyVersion(ctx context.Context, s *sourceSchema, exists bool) error {
	settings, err := call(ctx, im, api.GetSchemaSettings, api.SchemaScope{Subject: s.Subject})
	if err != nil {
		return err
	}
	if settings.Own.Mode != "" { // for example from an earlier import; it takes precedence over the registry's mode
		im.warn(fmt.Sprintf(`subject %s has changed in the source, so it loses its mode %s in Zue, and gets the `+
			`source's mode with "import finish"`, s.Subject, settings.Own.Mode))
		change := api.SchemaSettingsChange{Subject: s.Subject, Unset: []string{"mode"}}
		if _, err := call(ctx, im, api.AlterSchemaSettings, change); err != nil {
			return err
		}
	}
	if exists {
		_, err := call(ctx, im, api.DeleteSubject, api.SubjectDeletion{Subject: s.Subject, Version: &s.Version})
		return err
	}
	result, err := call(ctx, im, api.RegisterSchema, api.Registration{
		Subject:          s.Subject,
		SchemaDefinition: s.SchemaDefinition,
		ID:               s.ID,
		Version:          s.Version,
		Deleted:          s.Deleted,
	})
	if result.Created {
		im.schemas.Add(1)
	}
	return err
}

// compareSchemaSettings returns the changes that give Zue the source's settings, with that for the registry as a whole
// first, and notes about the settings that are not copied. It never overwrites a setting that was made in Zue. It also
// leaves read-only subjects alone, and the registry's settings if they apply to subjects that are not imported.
func (im *Importer) compareSchemaSettings(
	ctx context.Context, d *schemaDiff,
) (changes []api.SchemaSettingsChange, notes []string, err error) {
	var registryMode string
	for _, subject := range slices.Concat([]string{""}, d.subjects) {
		wanted, unsupported, err := im.registry.settings(ctx, subject)
		if err != nil {
			return nil, nil, err
		}
		zue, err := call(ctx, im, api.GetSchemaSettings, api.SchemaScope{Subject: subject})
		if err != nil {
			return nil, nil, err
		}
		scope, kept := "subject "+subject, zue.Own
		if subject == "" {
			scope = "the registry"
			registryMode = wanted.Mode
			kept.Mode = "" // the import has set it
		} else if wanted.Mode == registryMode {
			wanted.Mode = "" // registries can report an inherited mode like the subject's own
		}
		if subject == "" && d.shared || isReadOnly(kept.Mode) {
			kept.Compatibility = zue.Effective.Compatibility
			kept.Normalize = cmp.Or(zue.Effective.Normalize, new(false))
			kept.Mode = cmp.Or(kept.Mode, api.ModeReadWrite)
		}
		for _, name := range unsupported {
			notes = append(notes, fmt.Sprintf("%s: Zue does not have the setting %s", scope, name))
		}
		for _, difference := range dropKept(&wanted, kept) {
			notes = append(notes, scope+": "+difference)
		}
		if subject == "" || wanted != (api.SchemaSettings{}) {
			changes = append(changes, api.SchemaSettingsChange{Subject: subject, SchemaSettings: wanted, Force: true})
		}
	}
	return changes, notes, nil
}

// dropKept clears the settings in wanted that are set in kept, and describes those whose values differ.
func dropKept(wanted *api.SchemaSettings, kept api.SchemaSettings) (differences []string) {
	note := func(name string, source, zue any) {
		if source != zue {
			differences = append(differences,
				fmt.Sprintf("%s is %v in the source, but Zue keeps %v", name, source, zue))
		}
	}
	if wanted.Compatibility != "" && kept.Compatibility != "" {
		note("compatibility", wanted.Compatibility, kept.Compatibility)
		wanted.Compatibility = ""
	}
	if wanted.Normalize != nil && kept.Normalize != nil {
		note("normalize", *wanted.Normalize, *kept.Normalize)
		wanted.Normalize = nil
	}
	if wanted.Mode != "" && kept.Mode != "" {
		note("the mode", wanted.Mode, kept.Mode)
		wanted.Mode = ""
	}
	return differences
}

// finishSchemas copies the last schemas and the settings, and ends the mode IMPORT. s has the topics to finish.
func (im *Importer) finishSchemas(ctx context.Context, s *snapshot, sampled []samples) error {
	if im.opts.Registry != nil {
		d, err := im.copySchemas(ctx, sampled)
		if err != nil {
			return err
		}
		if err := im.leaveImportMode(ctx, s, d); err != nil {
			return err
		}
	}
	mode, err := im.registryMode(ctx)
	if err == nil && mode != api.ModeReadWrite {
		im.warn(fmt.Sprintf("Zue's registry is in the mode %s: %s", mode, OpenRegistryAdvice))
	}
	return err
}

// leaveImportMode copies the settings, including the registry's mode, unless an earlier Finish has done so.
func (im *Importer) leaveImportMode(ctx context.Context, s *snapshot, d *schemaDiff) error {
	if mode, err := im.registryMode(ctx); err != nil || mode != api.ModeImport {
		return err
	}
	changes, notes, err := im.compareSchemaSettings(ctx, d)
	if err != nil {
		return err
	}
	for _, note := range notes {
		im.warn(note)
	}
	whole := &changes[0]
	switch {
	case slices.ContainsFunc(s.unselected, func(name string) bool { return d.topics[name].Importing }):
		im.warn("clients cannot register schemas until the import of the other topics is finished")
		whole.Mode = api.ModeImport
	case whole.Mode == "", len(s.topics) == 0: // freezing the old registry after the import must not freeze Zue's
		whole.Mode = api.ModeReadWrite
	}
	// The registry comes last, so that its mode says whether all settings have been copied.
	for _, change := range slices.Backward(changes) {
		if _, err := call(ctx, im, api.AlterSchemaSettings, change); err != nil {
			return fmt.Errorf("copy the settings of %s: %w", cmp.Or(change.Subject, "the registry"), err)
		}
	}
	return nil
}

// registryMode returns the mode of Zue's registry.
func (im *Importer) registryMode(ctx context.Context) (string, error) {
	settings, err := call(ctx, im, api.GetSchemaSettings, api.SchemaScope{})
	return settings.Effective.Mode, err
}

// withoutBrokenValidation removes a topic's settings for schema validation if they would make Zue refuse records that
// the source accepts, and returns a message for each.
func (im *Importer) withoutBrokenValidation(configs []kadm.Config) (kept []kadm.Config, refused []string) {
	values := map[string]string{}
	for _, c := range configs {
		values[c.Key] = c.MaybeValue()
	}
	for _, c := range configs {
		prefix, isValidation := strings.CutSuffix(c.Key, ".schema.validation")
		strategy := values[prefix+".subject.name.strategy"]
		switch {
		case !isValidation || !strings.EqualFold(c.MaybeValue(), "true"):
			kept = append(kept, c)
		case im.opts.Registry == nil:
			refused = append(refused, c.Key+"=true: needs the source's schemas: add --from-registry")
		case strategy != "" && !strings.HasSuffix(strategy, "TopicNameStrategy"):
			refused = append(refused, c.Key+"=true: Zue cannot validate with "+strategy)
		default:
			kept = append(kept, c)
		}
	}
	return kept, refused
}
