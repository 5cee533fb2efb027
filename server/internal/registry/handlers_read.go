package registry

import (
	"cmp"
	"context"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/zue-log/zue/internal/schema/format"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/server/internal/slow"
	"github.com/zue-log/zue/server/internal/top"
)

const (
	// schemaRefresh is how often a node reads new schemas in the background, so that a request finds them in memory.
	schemaRefresh = time.Second
	// parserTimeout limits the parsing or the comparisons of a request. A follower waits no longer for the leader.
	parserTimeout = 10 * time.Second
	// subjectPage is the default number of subjects in a page.
	subjectPage = 1000
	// listedVersionMemory is the memory, in bytes, for a version in a list, without its subject's name.
	listedVersionMemory = 64
)

// Used reports whether the schema registry is in use. It does not wait.
func (r *Service) Used() bool { return r.store.Used() }

// viewSchemas calls read, which must not wait, with this node's copy of the registry.
func (r *Service) viewSchemas(c *broker.Caller, read func(*State) error) error {
	if err := cmp.Or(c.Err, c.CheckMember()); err != nil {
		return err
	}
	return r.broker.Error(r.store.View(r.broker.Limits.Aborted, read))
}

// viewCurrentSchemas is like viewSchemas, but first catches up with the leader, unless the client accepts stale data.
func (r *Service) viewCurrentSchemas(c *broker.Caller, read func(*State) error) error {
	if !c.AcceptsStale {
		if err := c.AwaitCurrent(); err != nil {
			return err
		}
	}
	return r.viewSchemas(c, read)
}

// findSchema is like viewSchemas, but if find fails, it catches up with the leader and tries again. Consumers thus get
// their schemas even without a quorum, and never hear that a new schema does not exist.
func (r *Service) findSchema(c *broker.Caller, find func(*State) error) error {
	c.BeginFiltering()
	err := r.viewSchemas(c, find)
	c.EndFiltering()
	if err == nil {
		return nil
	}
	return r.viewCurrentSchemas(c, find)
}

// MaySeeSchemas reports whether the caller may see the schemas of a subject. Producers need them as much as consumers.
func MaySeeSchemas(c *broker.Caller, subject string) bool {
	return c.MayUseSubject(api.PermissionRead, subject) || c.MayUseSubject(api.PermissionWrite, subject)
}

// checkSchemaText returns an error unless [MaySeeSchemas].
func checkSchemaText(c *broker.Caller, subject string) error {
	if MaySeeSchemas(c, subject) {
		return nil
	}
	return c.CheckSubject(api.PermissionRead, subject)
}

func checkImports(c *broker.Caller, imports []Import) error {
	for _, imported := range imports {
		if err := checkSchemaText(c, imported.Subject); err != nil {
			return err
		}
	}
	return nil
}

// bundle returns a version, on request with its imports, which the caller must be allowed to see.
func bundle(c *broker.Caller, s *State, v *Version, withImports bool) (Bundle, error) {
	if !withImports {
		return Bundle{Version: v}, nil
	}
	b, err := s.Bundle(v)
	return b, cmp.Or(err, checkImports(c, b.Imports))
}

// readableUse returns a version with a schema's id, from a subject that the caller may read. in.Subject is only a
// preference, because deserializers name the subject of their topic even if the record was copied from another topic.
func readableUse(c *broker.Caller, s *State, in api.SchemaID) (*Version, error) {
	if in.Subject != "" && c.MayUseSubject(api.PermissionRead, in.Subject) {
		if uses, err := s.Uses(in.ID, in.Subject); err == nil {
			return uses[0], nil
		}
	}
	uses, err := s.Uses(in.ID, "")
	if err != nil {
		return nil, err
	}
	for _, v := range uses {
		if c.MayUseSubject(api.PermissionRead, v.Subject) {
			return v, nil
		}
	}
	err = errcode.New(errcode.SubjectForbidden, "user %q is not allowed to read any subject of schema %d",
		c.UserName(), in.ID)
	return nil, c.AuditCheck(err, api.PermissionRead, api.SubjectResource, uses[0].Subject)
}

// bundleByID returns a schema with its imports. It checks the permissions on the imports only if in.Imports is set.
func (r *Service) bundleByID(c *broker.Caller, in api.SchemaID) (b Bundle, err error) {
	err = r.findSchema(c, func(s *State) error {
		v, err := readableUse(c, s, in)
		if err != nil {
			return err
		}
		if in.Imports {
			b, err = bundle(c, s, v, true)
		} else {
			b, err = s.Bundle(v)
		}
		return err
	})
	return b, err
}

func (r *Service) bundleByVersion(c *broker.Caller, in api.VersionQuery) (b Bundle, err error) {
	view := r.viewCurrentSchemas
	if in.Version > 0 && !c.CatchUp() { // consumers fetch references by their versions
		view = r.findSchema
	}
	err = view(c, func(s *State) error {
		if err := checkSchemaText(c, in.Subject); err != nil {
			return err
		}
		v, err := s.Version(in.Subject, cmp.Or(in.Version, api.LatestVersion), in.Deleted)
		if err != nil {
			return err
		}
		b, err = bundle(c, s, v, in.Imports)
		return err
	})
	return b, err
}

// expand returns the texts of a bundle, and reserves the memory for a response with them.
func expand(c *broker.Caller, b Bundle) (api.Schema, error) {
	if err := c.Meter.Take(limit.TextFactor * b.Bytes()); err != nil {
		return api.Schema{}, err
	}
	return b.Expand()
}

// Schema implements [api.GetSchema]. It requires the read permission on one of the schema's subjects.
func (r *Service) Schema(c *broker.Caller, in api.SchemaID) (api.Schema, error) {
	b, err := r.bundleByID(c, in)
	if err != nil {
		return api.Schema{}, err
	}
	// Expanding verifies the imports. A client that fetches them itself could not tell if they have changed.
	s, err := expand(c, b)
	if !in.Imports {
		s.Imports = nil
	}
	return s, err
}

// SchemaVersion implements [api.GetSchemaVersion]. It requires the read or the write permission.
func (r *Service) SchemaVersion(c *broker.Caller, in api.VersionQuery) (api.Schema, error) {
	b, err := r.bundleByVersion(c, in)
	if err != nil {
		return api.Schema{}, err
	}
	return expand(c, b)
}

// parserContext returns the context that limits a request's use of the parser.
func (r *Service) parserContext(c *broker.Caller) (context.Context, context.CancelFunc) {
	timeout, stop := context.WithTimeout(r.broker.Limits.Stopping, parserTimeout)
	ctx, cancel := c.Meter.Watch(timeout)
	c.Meter.Account.OnEviction(cancel) // a queue of large schemas must not keep the memory that appends need
	return ctx, func() {
		c.Meter.Account.OnEviction(nil)
		cancel()
		stop()
	}
}

func (r *Service) parseBundle(c *broker.Caller, b Bundle) (format.Schema, error) {
	if parsed := r.parser.Cached(b); parsed != nil {
		return parsed, nil
	}
	ctx, cancel := r.parserContext(c)
	defer cancel()
	return r.parser.Parse(ctx, c.Meter.Owner(), b)
}

// ParsedSchema is like [Service.Schema], for decoding and encoding records. It may wait.
func (r *Service) ParsedSchema(c *broker.Caller, id int32) (format.Schema, error) {
	b, err := r.bundleByID(c, api.SchemaID{ID: id, Imports: true})
	if err != nil {
		return nil, err
	}
	return r.parseBundle(c, b)
}

// ParsedVersion is like [Service.SchemaVersion], for encoding records. Version 0 is the latest. It may wait.
func (r *Service) ParsedVersion(
	c *broker.Caller, subject string, version int32,
) (id int32, parsed format.Schema, err error) {
	b, err := r.bundleByVersion(c, api.VersionQuery{Subject: subject, Version: version, Imports: true})
	if err != nil {
		return 0, nil, err
	}
	parsed, err = r.parseBundle(c, b)
	return b.ID, parsed, err
}

// BeginConverting waits for the client's turn to decode or encode keys and values. The caller must call leave before it
// waits for anything else.
func (r *Service) BeginConverting(c *broker.Caller) (leave func(), err error) {
	slots := r.broker.Limits.Conversions
	if leave, entered := slots.TryEnter(r.broker.Limits.Stopping, c.Meter.Owner()); entered {
		return leave, nil // the timers for a wait cost more than converting a small record
	}
	ctx, cancel := r.parserContext(c)
	defer cancel()
	defer c.Meter.Timer.Begin(slow.Queue).End()
	if leave, err = slots.Enter(ctx, c.Meter.Owner()); err != nil {
		r.broker.Limits.Reached.Busy.Add()
		return nil, errcode.New(errcode.Overloaded, "too many records wait to be decoded or encoded: retry")
	}
	return leave, nil
}

// RenderSchema returns the text of a registered schema as Confluent's parameter "format" asks for it.
func (r *Service) RenderSchema(c *broker.Caller, s api.Schema, form string) (string, error) {
	if !CanRender(form, s.Type) {
		return s.Text, nil
	}
	var b Bundle
	err := r.findSchema(c, func(state *State) error {
		uses, err := state.Uses(s.ID, s.Subject)
		if err := cmp.Or(checkSchemaText(c, s.Subject), err); err != nil {
			return err
		}
		b, err = bundle(c, state, uses[0], true)
		return err
	})
	if err != nil {
		return "", err
	}
	if s, err = expand(c, b); err != nil {
		return "", err
	}
	ctx, cancel := r.parserContext(c)
	defer cancel()
	return r.parser.Render(ctx, c.Meter.Owner(), s, form)
}

// SchemaOf returns the schema of a listed version. It requires the read or the write permission.
func (r *Service) SchemaOf(c *broker.Caller, v *Version) (api.Schema, error) {
	if err := checkSchemaText(c, v.Subject); err != nil {
		return api.Schema{}, err
	}
	return expand(c, Bundle{Version: v})
}

// listVersions returns the versions that find selects, sorted by subject and number, and without those whose subjects
// the caller may not describe.
func (r *Service) listVersions(c *broker.Caller, find func(*State) ([]*Version, error)) ([]*Version, error) {
	return r.firstVersions(c, math.MaxInt, find)
}

// firstVersions is like listVersions, but returns only the first n.
func (r *Service) firstVersions(c *broker.Caller, n int, find func(*State) ([]*Version, error)) ([]*Version, error) {
	leave, err := c.Meter.EnterScan()
	if err != nil {
		return nil, err
	}
	defer leave()
	var found []*Version
	err = r.viewCurrentSchemas(c, func(s *State) error {
		versions, err := find(s)
		found = slices.Clone(versions)
		return err
	})
	if err != nil {
		return nil, err
	}
	found = slices.DeleteFunc(found,
		func(v *Version) bool { return !c.MayUseSubject(api.PermissionDescribe, v.Subject) })
	found = top.Of(found, n, func(a, b *Version) int {
		return cmp.Or(strings.Compare(a.Subject, b.Subject), cmp.Compare(a.Number, b.Number))
	})
	return found, c.Meter.Take(len(found) * listedVersionMemory)
}

// SelectVersions returns versions of all subjects whose names match, and that the caller may describe.
func (r *Service) SelectVersions(
	c *broker.Caller, match func(subject string) bool, choose Selector,
) ([]*Version, error) {
	return r.listVersions(c, func(s *State) (found []*Version, _ error) {
		for name, versions := range s.Subjects() {
			if match(name) {
				found = append(found, choose(versions)...)
			}
		}
		return found, nil
	})
}

// SubjectVersions returns the versions of a subject. It requires the describe permission.
func (r *Service) SubjectVersions(c *broker.Caller, subject string, withDeleted bool) ([]*Version, error) {
	return r.listVersions(c, func(s *State) ([]*Version, error) {
		if err := c.CheckSubject(api.PermissionDescribe, subject); err != nil {
			return nil, err
		}
		return s.Versions(subject, withDeleted)
	})
}

// SchemaUses returns the versions that have a schema. It requires the same permission as [Service.Schema].
func (r *Service) SchemaUses(c *broker.Caller, in api.SchemaID) ([]*Version, error) {
	return r.listVersions(c, func(s *State) ([]*Version, error) {
		if _, err := readableUse(c, s, in); err != nil {
			return nil, err
		}
		return s.Uses(in.ID, "")
	})
}

// Referrers returns the versions that refer to a version, and are not deleted. It requires the describe permission.
func (r *Service) Referrers(c *broker.Caller, subject string, version int32) ([]*Version, error) {
	return r.listVersions(c, func(s *State) ([]*Version, error) {
		v, err := s.Version(subject, version, true)
		if err := cmp.Or(c.CheckSubject(api.PermissionDescribe, subject), err); err != nil {
			return nil, err
		}
		return Live(s.Referrers(v)), nil
	})
}

// MaxSchemaID returns the highest id that the registry has used or skipped.
func (r *Service) MaxSchemaID(c *broker.Caller) (id int32, err error) {
	err = r.viewCurrentSchemas(c, func(s *State) error {
		id = s.MaxID()
		return nil
	})
	return id, err
}

func (r *Service) listSubjects(c *broker.Caller, in api.SubjectQuery) (list api.SubjectList, err error) {
	search := strings.ToLower(in.Search)
	size := cmp.Or(in.Limit, subjectPage)
	latest, err := r.firstVersions(c, size+1, func(s *State) (found []*Version, _ error) {
		for name, versions := range s.Subjects() {
			if name <= in.After || search != "" && !strings.Contains(strings.ToLower(name), search) {
				continue
			}
			if v := LatestOrLast(versions)[0]; in.Deleted || !v.Deleted {
				found = append(found, v)
			}
		}
		return found, nil
	})
	if err != nil {
		return list, err
	}
	if len(latest) > size {
		latest = latest[:size]
		list.Next = latest[size-1].Subject
	}
	if err := c.Meter.Take(len(latest) * limit.ShownMemory); err != nil {
		return list, err
	}
	list.Subjects = []api.SubjectSummary{}
	err = r.viewSchemas(c, func(s *State) error {
		for _, v := range latest {
			list.Subjects = append(list.Subjects, api.SubjectSummary{
				Name: v.Subject, Latest: v.Summary(), Compatibility: s.Settings(v.Subject).Effective.Compatibility,
			})
		}
		return nil
	})
	return list, err
}

func (r *Service) describeSubject(c *broker.Caller, in api.SubjectName) (d api.Subject, err error) {
	d.Name = in.Subject
	var dependents []string
	versions, err := r.listVersions(c, func(s *State) ([]*Version, error) {
		if err := c.CheckSubject(api.PermissionDescribe, in.Subject); err != nil {
			return nil, err
		}
		d.Settings = s.Settings(in.Subject).Effective
		dependents = s.Dependents(in.Subject)
		return s.Versions(in.Subject, true)
	})
	if err != nil {
		return d, err
	}
	for _, v := range versions {
		d.Versions = append(d.Versions, v.Summary())
	}
	for _, name := range dependents {
		if len(d.ReferencedBy) < subjectPage && c.MayUseSubject(api.PermissionDescribe, name) {
			d.ReferencedBy = append(d.ReferencedBy, name)
		}
	}
	for _, name := range append([]string{in.Subject}, d.ReferencedBy...) {
		// Serializers append "-key", "-value" or, with TopicRecordNameStrategy, "-" and the name of the record's type.
		topic := name[:max(strings.LastIndex(name, "-"), 0)]
		if _, exists := r.broker.Catalog.Lookup(topic); exists && c.Allows(api.PermissionDescribe, topic) {
			d.Topics = append(d.Topics, topic)
		}
	}
	slices.Sort(d.Topics)
	d.Topics = slices.Compact(d.Topics)
	return d, c.Meter.Take(len(d.ReferencedBy)*limit.ShownMemory + len(versions)*limit.GrowthFactor*listedVersionMemory)
}

// SchemaSettings implements [api.GetSchemaSettings]. Every user may see the registry's settings. Those of a subject
// require the describe or the describe-configs permission, because some producers read them before they register.
func (r *Service) SchemaSettings(c *broker.Caller, in api.SchemaScope) (settings api.ScopeSettings, err error) {
	err = r.viewCurrentSchemas(c, func(s *State) error {
		if in.Subject != "" && !c.MayUseSubject(api.PermissionDescribeConfigs, in.Subject) {
			if err := c.CheckSubject(api.PermissionDescribe, in.Subject); err != nil {
				return err
			}
		}
		settings = s.Settings(in.Subject)
		return nil
	})
	return settings, err
}
