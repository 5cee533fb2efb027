package registry

import (
	"cmp"
	"math"
	"slices"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/errcode"
)

// Change is what a request does to the registry, once a [Store] commits it.
type Change struct {
	// Versions are the versions that the request has registered, found or deleted.
	Versions []*Version
	// Pending, unless it is empty, has the comparisons that a registration must pass before it is tried again.
	Pending []Comparison

	items []item
}

// Empty reports whether the request leaves the registry as it is.
func (c Change) Empty() bool { return len(c.items) == 0 }

// Author describes who makes a change, and in which cluster.
type Author struct {
	// User is charged for the memory. It is empty for an administrator, who may use all of it.
	User string
	// MaxMemory limits the registry, in bytes.
	MaxMemory int64
	// BootstrapID is 0 in a new cluster, and gets another random value with each restore or recovery.
	BootstrapID uint64
}

// checkMemory returns an error unless the author may add items. Like limit.Quota, it gives a user at most three
// quarters of what the others leave free.
func (s *State) checkMemory(by Author, items []item) error {
	var added int64
	for _, it := range items {
		added += it.memory()
	}
	free := by.MaxMemory - s.memory - added
	if free < 0 || by.User != "" && s.memoryByOwner[by.User]+added > 3*free {
		return errcode.New(errcode.RegistryFull, "the schema registry has no memory left for this client: "+
			"delete unused subjects permanently, or raise --max-memory")
	}
	return nil
}

// checkWritable returns an error if the mode of a subject, or of the registry, forbids changes.
func (s *State) checkWritable(subject string) error {
	switch mode := s.Settings(subject).Effective.Mode; {
	case mode != api.ModeReadOnly && mode != api.ModeReadOnlyOverride:
		return nil
	case subject == wholeRegistry:
		return errcode.New(errcode.SchemaChangeRefused, "the schema registry is in read-only mode")
	}
	return errcode.New(errcode.SchemaChangeRefused, "subject %q is in read-only mode", subject)
}

// Register returns the change that adds a candidate to its subject. Unless it has pending comparisons, it has one
// version.
func (s *State) Register(c *Candidate, by Author) (Change, error) {
	r := &c.request
	if v := s.Existing(c); v != nil {
		return Change{Versions: []*Version{v}}, nil
	}
	if err := cmp.Or(s.checkWritable(r.Subject), s.checkMode(r), s.checkReferences(c)); err != nil {
		return Change{}, err
	}
	if pending := s.Comparisons(c, nil); len(pending) > 0 && r.ID == 0 {
		return Change{Pending: pending}, nil
	}
	number, err := s.chooseVersion(r)
	if err != nil {
		return Change{}, err
	}
	stored, items, err := s.chooseID(c, by)
	if err != nil {
		return Change{}, err
	}
	added := &Version{
		Subject: r.Subject, Number: number, ID: stored.id, Deleted: r.Deleted, Owner: by.User, schema: stored,
	}
	items = append(items, added)
	if err := s.checkMemory(by, items); err != nil {
		return Change{}, err
	}
	// As in Confluent, the new version replaces the soft-deleted ones with the same schema.
	for _, v := range s.appendUses(nil, added.ID, r.Subject) {
		if r.ID == 0 && v.Deleted && len(s.referrers[v.versionKey()]) == 0 {
			items = append(items, &Version{Subject: v.Subject, Number: v.Number})
		}
	}
	return Change{Versions: []*Version{added}, items: items}, nil
}

// Existing returns the version that makes a registration unnecessary, or nil.
func (s *State) Existing(c *Candidate) *Version {
	r := &c.request
	return c.findIn(s.similar(c), c.anySpelling, func(v *Version) bool {
		asRequested := cmp.Or(r.ID, v.ID) == v.ID && cmp.Or(r.Version, v.Number) == v.Number
		return asRequested && (r.Deleted || !v.Deleted)
	})
}

// checkMode checks that a registration brings its own id in the mode IMPORT, and only then.
func (s *State) checkMode(r *api.Registration) error {
	switch importing := s.Settings(r.Subject).Effective.Mode == api.ModeImport; {
	case importing && r.ID == 0:
		return errcode.New(errcode.SchemaChangeRefused,
			"subject %q is not in read-write mode: until the import is finished, a new schema needs an id", r.Subject)
	case !importing && (r.ID != 0 || r.Deleted):
		return errcode.New(errcode.SchemaChangeRefused,
			"subject %q is not in import mode, so the registry chooses the id", r.Subject)
	}
	return nil
}

// checkReferences checks that the versions to which a candidate refers were not deleted or replaced, even while it was
// being parsed. A schema that is copied from another registry with its id must be taken as it is, so it may refer to
// soft-deleted versions, and need not pass [State.CheckUnambiguous].
func (s *State) checkReferences(c *Candidate) error {
	for _, r := range c.request.References {
		if _, err := s.Version(r.Subject, r.Version, c.request.ID != 0); err != nil {
			return errMissingReference(r)
		}
	}
	for _, imported := range c.Imports {
		if now := s.find(imported.versionKey()); now == nil || now.ID != imported.ID {
			return errChanged
		}
	}
	if c.request.ID != 0 {
		return nil
	}
	return s.CheckUnambiguous(c)
}

var errChanged = errcode.New(errcode.Overloaded, "the schemas have changed in the meantime: retry")

// chooseVersion returns the number of the version that a registration adds.
func (s *State) chooseVersion(r *api.Registration) (int32, error) {
	versions := s.subjects[r.Subject]
	next := int64(1)
	if len(versions) > 0 {
		next += int64(versions[len(versions)-1].Number)
	}
	// If a recovery has lost a version to which others refer, a new schema in its place would change their meaning.
	for len(s.referrers[versionKey{r.Subject, int32(next)}]) > 0 {
		next++
	}
	occupant := s.find(versionKey{r.Subject, r.Version})
	switch {
	case len(versions) >= MaxVersions || next > math.MaxInt32:
		return 0, errcode.New(errcode.SchemaChangeRefused,
			"subject %q can have at most %d versions, with numbers below 2^31: delete some permanently",
			r.Subject, MaxVersions)
	case r.Version == 0:
		return int32(next), nil
	case r.ID == 0 && int64(r.Version) != next:
		return 0, errcode.New(errcode.InvalidSchema, "version %d: the next version of subject %q is %d",
			r.Version, r.Subject, next)
	case occupant != nil && occupant.ID != r.ID:
		return 0, errcode.New(errcode.SchemaChangeRefused, "version %d of subject %q already has the schema with id %d",
			r.Version, r.Subject, occupant.ID)
	}
	return r.Version, nil
}

// chooseID returns the candidate's schema with its id, and the items that add it unless the registry has it already.
func (s *State) chooseID(c *Candidate, by Author) (*storedSchema, []item, error) {
	added := new(c.schema)
	added.id = c.request.ID
	added.Owner = by.User
	if added.id != 0 {
		switch old := s.schemas[added.id]; {
		case old == nil, old.erased() && old.Digest == added.Digest:
			return added, []item{added}, nil
		case old.Digest == added.Digest && old.Metadata == added.Metadata:
			return old, nil, nil
		}
		return nil, nil, errcode.New(errcode.SchemaChangeRefused,
			"id %d has been given to another schema, and to overwrite it is not permitted", added.id)
	}
	if latest := Latest(s.subjects[c.request.Subject]); latest != nil && c.request.Metadata == nil {
		added.Metadata = latest.schema.Metadata
	}
	for _, old := range s.byDigest[added.Digest.prefix()] {
		if old.Digest == added.Digest && old.Metadata == added.Metadata {
			return old, nil, nil
		}
	}
	ids := s.ids.after(by.BootstrapID)
	if ids.Max == math.MaxInt32 {
		return nil, nil, errcode.New(errcode.SchemaChangeRefused,
			"the highest id, %d, has been used: register the schema in the mode IMPORT, with an unused id", ids.Max)
	}
	added.id = ids.Max + 1
	if ids != s.ids {
		return added, []item{&ids, added}, nil
	}
	return added, []item{added}, nil
}

// after returns the ids that may be in use, given the cluster's [Author.BootstrapID]. A restore or recovery may have lost
// ids that clients still cache, so it skips 1/1024 of the unused ids, about two million. It skips a random number more,
// because the same backup may be restored twice.
func (r idRange) after(bootstrapID uint64) idRange {
	if bootstrapID == r.BootstrapID {
		return r
	}
	unused := uint64(math.MaxInt32 - r.Max)
	return idRange{Max: r.Max + int32(unused/1024+bootstrapID%(unused/16+1)), BootstrapID: bootstrapID}
}

// Delete returns the change that deletes versions. Permanently deleting a schema's last version erases its text.
func (s *State) Delete(d api.SubjectDeletion) (Change, error) {
	versions, err := s.versionsToDelete(d)
	if err != nil {
		return Change{}, err
	}
	err = cmp.Or(s.checkWritable(d.Subject), s.checkUnreferenced(d, versions), checkSoftDeleted(d, versions))
	if err != nil {
		return Change{}, err
	}
	change := Change{Versions: slices.Clone(versions)}
	erasedUses := map[int32]int{}
	for _, v := range versions {
		if !d.Permanent {
			deleted := *v
			deleted.Deleted = true
			change.items = append(change.items, &deleted)
			continue
		}
		change.items = append(change.items, &Version{Subject: v.Subject, Number: v.Number})
		erasedUses[v.ID]++
		if erasedUses[v.ID] == len(s.uses[v.ID]) {
			change.items = append(change.items, &storedSchema{id: v.ID, Digest: v.schema.Digest, Owner: v.schema.Owner})
		}
	}
	if d.Permanent && len(versions) == len(s.subjects[d.Subject]) && s.settings[d.Subject] != nil {
		change.items = append(change.items, &storedSettings{subject: d.Subject})
	}
	return change, nil
}

// versionsToDelete returns the versions that a deletion selects.
func (s *State) versionsToDelete(d api.SubjectDeletion) ([]*Version, error) {
	const already = "is already soft-deleted: only a permanent deletion is possible"
	if d.Version != nil {
		v, err := s.Version(d.Subject, *d.Version, true)
		switch {
		case err != nil:
			return nil, err
		case v.Deleted && !d.Permanent:
			return nil, errcode.New(errcode.VersionDeleted, "version %d of subject %q %s", v.Number, d.Subject, already)
		}
		return []*Version{v}, nil
	}
	all, err := s.Versions(d.Subject, true)
	switch {
	case err != nil || d.Permanent:
		return all, err
	case Latest(all) == nil:
		return nil, errcode.New(errcode.SubjectDeleted, "subject %q %s", d.Subject, already)
	}
	return Live(all), nil
}

// checkSoftDeleted checks that a soft deletion of the versions has preceded a permanent one.
func checkSoftDeleted(d api.SubjectDeletion, versions []*Version) error {
	const notYet = "must be soft-deleted before it can be deleted permanently"
	switch {
	case !d.Permanent || Latest(versions) == nil:
		return nil
	case d.Version == nil:
		return errcode.New(errcode.SubjectNotDeleted, "subject %q %s", d.Subject, notYet)
	}
	return errcode.New(errcode.VersionNotDeleted, "version %d of subject %q %s", versions[0].Number, d.Subject, notYet)
}

// checkUnreferenced checks that no remaining schema needs the versions. The records of a soft-deleted schema must stay
// readable, so such a schema still prevents a permanent deletion.
func (s *State) checkUnreferenced(d api.SubjectDeletion, versions []*Version) error {
	checked := map[int32]bool{}
	remains := func(v *Version) bool {
		deletedToo := d.Version == nil && v.Subject == d.Subject
		return !deletedToo && (d.Permanent || !v.Deleted)
	}
	for _, v := range versions {
		for id := range s.referrers[v.versionKey()] {
			if !checked[id] && slices.ContainsFunc(s.uses[id], remains) {
				return errcode.New(errcode.SchemaReferenced,
					"one or more references exist to version %d of subject %q: "+
						`first delete the referring version in the same way; "zue-client schema show --id %d" finds it`,
					v.Number, v.Subject, id)
			}
			checked[id] = true
		}
	}
	return nil
}

// Alter returns the change of the settings of a subject, or of the registry.
func (s *State) Alter(in api.SchemaSettingsChange, by Author) (Change, error) {
	if err := s.checkSettings(in); err != nil {
		return Change{}, err
	}
	old := s.ownSettings(in.Subject)
	altered := &storedSettings{subject: in.Subject, Owner: by.User, SchemaSettings: api.SchemaSettings{
		Compatibility: alter(old.Compatibility, in.Compatibility, slices.Contains(in.Unset, "compatibility")),
		Normalize:     alter(old.Normalize, in.Normalize, slices.Contains(in.Unset, "normalize")),
		Mode:          alter(old.Mode, in.Mode, slices.Contains(in.Unset, "mode")),
	}}
	var change Change
	if altered.SchemaSettings != old {
		change.items = append(change.items, altered)
	}
	if in.MaxID > s.ids.Max {
		change.items = append(change.items, &idRange{Max: in.MaxID, BootstrapID: s.ids.BootstrapID})
	}
	if change.Empty() || in.Subject == wholeRegistry || s.settings[in.Subject] != nil {
		return change, nil
	}
	return change, s.checkMemory(by, change.items)
}

// alter returns the new value of a setting.
func alter[T comparable](old, requested T, unset bool) T {
	if unset {
		return requested
	}
	return cmp.Or(requested, old)
}

var modes = []string{api.ModeReadWrite, api.ModeReadOnly, api.ModeReadOnlyOverride, api.ModeImport}

// checkSettings checks that a change of settings is valid, and that the current mode allows it.
func (s *State) checkSettings(in api.SchemaSettingsChange) error {
	_, knownLevel := levels[in.Compatibility]
	beginsImport := in.Mode == api.ModeImport && s.Settings(in.Subject).Effective.Mode != api.ModeImport
	changesOnlyMode := in.Compatibility == "" && in.Normalize == nil &&
		!slices.ContainsFunc(in.Unset, func(name string) bool { return name != "mode" })
	isUnknown := func(name string) bool { return name != "compatibility" && name != "normalize" && name != "mode" }
	switch {
	case slices.ContainsFunc(in.Unset, isUnknown): // a newer follower has forwarded the change
		return errcode.New(errcode.InvalidRequest, "the leader cannot unset %q: upgrade all nodes", in.Unset)
	case in.Compatibility != "" && !knownLevel:
		return ErrInvalidLevel
	case in.Mode != "" && !slices.Contains(modes, in.Mode):
		return ErrInvalidMode
	case in.MaxID != 0 && in.Subject != wholeRegistry:
		return errcode.New(errcode.Contradiction, "max_id applies to the registry, not to a subject")
	case beginsImport && !in.Force && s.hasLiveVersions(in.Subject):
		return errcode.New(errcode.SchemaChangeRefused,
			"cannot import, because the ids of existing subjects may conflict: use force to import anyway")
	case changesOnlyMode:
		return nil
	}
	return s.checkWritable(in.Subject)
}

// Errors for the values of settings.
var (
	ErrInvalidLevel = errcode.New(errcode.InvalidLevel, "invalid compatibility level: must be NONE, BACKWARD, "+
		"BACKWARD_TRANSITIVE, FORWARD, FORWARD_TRANSITIVE, FULL or FULL_TRANSITIVE")
	ErrInvalidMode = errcode.New(errcode.InvalidMode,
		"invalid mode: must be READWRITE, READONLY, READONLY_OVERRIDE or IMPORT")
)

// hasLiveVersions reports whether a subject, or the registry, has a version that is not deleted.
func (s *State) hasLiveVersions(subject string) bool {
	if subject != wholeRegistry {
		return Latest(s.subjects[subject]) != nil
	}
	for _, versions := range s.subjects {
		if Latest(versions) != nil {
			return true
		}
	}
	return false
}
