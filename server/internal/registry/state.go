// Package registry is the schema registry: its state, rules and handlers. docs/internals/schemas.md has the design.
//
// A [Store] follows the registry's topic. Its [State] answers queries, and turns a request for a change into records
// without applying them. A [Parser] does the slow work, which never happens while the state is locked. Only the
// [Service], which serves the requests, checks permissions. Errors are of type [errcode.Error], unless they come from
// the log.
package registry

import (
	"cmp"
	"iter"
	"maps"
	"slices"
	"strings"
	"unicode"
	"unicode/utf8"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/errcode"
)

const (
	// MaxSubjectBytes limits the length of a subject's name, and of a reference's.
	MaxSubjectBytes = 512
	// MaxVersions limits the versions of a subject, so that one log entry can delete them all.
	MaxVersions = 10_000
	// maxMetadataBytes limits a schema's metadata, as JSON.
	maxMetadataBytes = 32 << 10
	// wholeRegistry takes the place of a subject for the registry's own settings.
	wholeRegistry = ""
)

// CheckSubject returns an error unless a subject can have this name.
func CheckSubject(name string) error {
	if strings.HasPrefix(name, ":.") || strings.HasPrefix(name, ":*:") {
		return errcode.New(errcode.InvalidSubject, "subject %.100q: Zue does not support schema contexts", name)
	}
	reserved := name == "__GLOBAL" || name == "__EMPTY" // as in Confluent
	printable := utf8.ValidString(name) && !strings.ContainsFunc(name, unicode.IsControl)
	if name == "" || len(name) > MaxSubjectBytes || reserved || !printable {
		return errcode.New(errcode.InvalidSubject,
			"subject %.100q: must have 1 to %d bytes of printable text, other than __GLOBAL and __EMPTY",
			name, MaxSubjectBytes)
	}
	return nil
}

// State is the contents of the registry. It and the slices that it returns may be used only inside the function to
// which a [Store] passes it, and must not be modified. A [Version] and a [Bundle] stay valid.
type State struct {
	schemas  map[int32]*storedSchema // by id, including the erased ones
	subjects map[string][]*Version   // in ascending order, and never empty
	settings map[string]*storedSettings
	ids      idRange

	// These indexes leave out the erased schemas.
	byDigest  map[digestPrefix][]*storedSchema // by both Digest and Normalized
	uses      map[int32][]*Version             // by the schema's id
	referrers map[versionKey]map[int32]bool    // the ids of the schemas that refer to a version

	memory        int64
	memoryByOwner map[string]int64
}

// versionKey identifies a version of a subject.
type versionKey struct {
	subject string
	number  int32
}

func newState() *State {
	return &State{
		schemas: map[int32]*storedSchema{}, subjects: map[string][]*Version{}, settings: map[string]*storedSettings{},
		byDigest: map[digestPrefix][]*storedSchema{}, uses: map[int32][]*Version{},
		referrers: map[versionKey]map[int32]bool{}, memoryByOwner: map[string]int64{},
	}
}

// Subjects returns each subject with all its versions, in no particular order.
func (s *State) Subjects() iter.Seq2[string, []*Version] { return maps.All(s.subjects) }

// MaxID returns the highest id that has been used or reserved.
func (s *State) MaxID() int32 { return s.ids.Max }

// Live returns the versions that are not soft-deleted.
func Live(versions []*Version) []*Version {
	deleted := func(v *Version) bool { return v.Deleted }
	if !slices.ContainsFunc(versions, deleted) {
		return versions
	}
	return slices.DeleteFunc(slices.Clone(versions), deleted)
}

// Latest returns the last version that is not soft-deleted, or nil.
func Latest(versions []*Version) *Version {
	for _, v := range slices.Backward(versions) {
		if !v.Deleted {
			return v
		}
	}
	return nil
}

// Selector chooses among the versions of a subject, which are in ascending order and never empty. It must not modify
// them.
type Selector func(versions []*Version) []*Version

// All is a [Selector] for all versions, including the soft-deleted ones.
func All(versions []*Version) []*Version { return versions }

// Last is a [Selector] for the version with the highest number, even if it is soft-deleted.
func Last(versions []*Version) []*Version { return versions[len(versions)-1:] }

// LatestOrLast is a [Selector] for the [Latest] version, or for the last one if all are soft-deleted.
func LatestOrLast(versions []*Version) []*Version {
	for i, v := range slices.Backward(versions) {
		if !v.Deleted {
			return versions[i : i+1]
		}
	}
	return Last(versions)
}

// Versions returns a subject's versions in ascending order, or an error if there are none.
func (s *State) Versions(subject string, withDeleted bool) ([]*Version, error) {
	if err := s.checkExists(subject, withDeleted); err != nil {
		return nil, err
	}
	if withDeleted {
		return s.subjects[subject], nil
	}
	return Live(s.subjects[subject]), nil
}

// checkExists returns an error if a subject has no versions.
func (s *State) checkExists(subject string, withDeleted bool) error {
	if versions := s.subjects[subject]; len(versions) == 0 || !withDeleted && Latest(versions) == nil {
		return errcode.New(errcode.UnknownSubject, "subject %q not found", subject)
	}
	return nil
}

// Version returns a version of a subject. [api.LatestVersion] never selects a soft-deleted one.
func (s *State) Version(subject string, number int32, withDeleted bool) (*Version, error) {
	v := s.find(versionKey{subject, number})
	if number == api.LatestVersion {
		v = Latest(s.subjects[subject])
	}
	if v != nil && (withDeleted || !v.Deleted) {
		return v, nil
	}
	if err := s.checkExists(subject, withDeleted); err != nil {
		return nil, err
	}
	return nil, errcode.New(errcode.UnknownVersion, "version %d of subject %q not found", number, subject)
}

// find returns a version, or nil.
func (s *State) find(key versionKey) *Version {
	if i, found := s.position(key); found {
		return s.subjects[key.subject][i]
	}
	return nil
}

// position returns where a version is, or belongs, among those of its subject.
func (s *State) position(key versionKey) (index int, found bool) {
	return slices.BinarySearchFunc(s.subjects[key.subject], key.number,
		func(v *Version, number int32) int { return cmp.Compare(v.Number, number) })
}

// Uses returns the versions, including soft-deleted ones, that have the schema with an id. Unless subject is empty,
// only its versions count. If there are none, Uses returns an error.
func (s *State) Uses(id int32, subject string) ([]*Version, error) {
	uses := s.uses[id]
	if subject != "" {
		uses = s.appendUses(nil, id, subject)
	}
	if len(uses) == 0 {
		return nil, errcode.New(errcode.UnknownSchema, "schema %d not found", id)
	}
	return uses, nil
}

// appendUses appends the versions of a subject that have the schema with an id.
func (s *State) appendUses(uses []*Version, id int32, subject string) []*Version {
	// Either list can have thousands of versions, and appends wait for this search.
	shorter := s.uses[id]
	if len(s.subjects[subject]) < len(shorter) {
		shorter = s.subjects[subject]
	}
	for _, v := range shorter {
		if v.ID == id && v.Subject == subject {
			uses = append(uses, v)
		}
	}
	return uses
}

// similar returns versions of the candidate's subject in ascending order. They include all that have the candidate's
// digest, or its normalized one.
func (s *State) similar(c *Candidate) (versions []*Version) {
	subject := c.request.Subject
	for _, prefix := range c.schema.prefixes() {
		if len(s.byDigest[prefix]) >= len(s.subjects[subject]) {
			return s.subjects[subject]
		}
		for _, stored := range s.byDigest[prefix] {
			versions = s.appendUses(versions, stored.id, subject)
		}
	}
	slices.SortFunc(versions, func(a, b *Version) int { return cmp.Compare(a.Number, b.Number) })
	return versions
}

// Referrers returns the versions, including soft-deleted ones, whose schemas refer directly to v.
func (s *State) Referrers(v *Version) (referrers []*Version) {
	for id := range s.referrers[v.versionKey()] {
		referrers = append(referrers, s.uses[id]...)
	}
	return referrers
}

// Dependents returns the sorted names of the other subjects that refer to a subject, directly or indirectly, in a
// version that is not deleted.
func (s *State) Dependents(subject string) []string {
	names := map[string]bool{}
	visited := map[int32]bool{}
	for queue := slices.Clone(s.subjects[subject]); len(queue) > 0; queue = queue[1:] {
		names[queue[0].Subject] = true
		for id := range s.referrers[queue[0].versionKey()] {
			if !visited[id] {
				visited[id] = true
				queue = append(queue, Live(s.uses[id])...)
			}
		}
	}
	delete(names, subject)
	return slices.Sorted(maps.Keys(names))
}

// Settings returns the settings of a subject or, for "", of the registry.
func (s *State) Settings(subject string) api.ScopeSettings {
	own, shared := s.ownSettings(subject), s.ownSettings(wholeRegistry)
	effective := api.SchemaSettings{
		Compatibility: cmp.Or(own.Compatibility, shared.Compatibility, defaultLevel),
		Normalize:     cmp.Or(own.Normalize, shared.Normalize),
		Mode:          cmp.Or(own.Mode, shared.Mode, api.ModeReadWrite),
	}
	if shared.Mode == api.ModeReadOnlyOverride {
		effective.Mode = shared.Mode
	}
	return api.ScopeSettings{Own: own, Effective: effective}
}

func (s *State) ownSettings(subject string) api.SchemaSettings {
	if stored := s.settings[subject]; stored != nil {
		return stored.SchemaSettings
	}
	return api.SchemaSettings{}
}
