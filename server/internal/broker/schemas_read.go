package broker

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"time"

	"github.com/zue-log/zue/internal/schema/format"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/server/internal/registry"
	"github.com/zue-log/zue/storage"
)

// docs/internals/schemas.md has the design of the schema registry.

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

// handleSchemas registers the operations of the schema registry.
func (b *Broker) handleSchemas() {
	Handle(b, api.GetSchema, (*Caller).Schema)
	Handle(b, api.GetSchemaVersion, (*Caller).SchemaVersion)
	Handle(b, api.ListSubjects, listSubjects)
	Handle(b, api.DescribeSubject, describeSubject)
	Handle(b, api.GetSchemaSettings, (*Caller).SchemaSettings)
	Handle(b, api.RegisterSchema, registerSchema)
	Handle(b, api.DeleteSubject, deleteSubject)
	Handle(b, api.AlterSchemaSettings, alterSchemaSettings)
}

func (b *Broker) refreshSchemasRegularly() {
	for {
		// The next request reports any error to its client, but the status must show damage even without requests.
		if damage := storage.DamageIn(b.schemas.Refresh(b.Limits.Stopping)); damage != nil {
			b.requestRepair(damage)
		}
		if limit.Sleep(b.Limits.Stopping, schemaRefresh) != nil {
			return
		}
	}
}

// HasSchemas reports whether the schema registry is in use. It does not wait.
func (c *Caller) HasSchemas() bool { return c.broker.schemas.Used() }

// viewSchemas calls read, which must not wait, with this node's copy of the registry.
func (c *Caller) viewSchemas(read func(*registry.State) error) error {
	if err := cmp.Or(c.Err, c.CheckMember()); err != nil {
		return err
	}
	return c.broker.Error(c.broker.schemas.View(c.broker.Limits.Aborted, read))
}

// viewCurrentSchemas is like viewSchemas, but first catches up with the leader, unless the client accepts stale data.
func (c *Caller) viewCurrentSchemas(read func(*registry.State) error) error {
	if !c.AcceptsStale {
		if err := c.AwaitCurrent(); err != nil {
			return err
		}
	}
	return c.viewSchemas(read)
}

// findSchema is like viewSchemas, but if find fails, it catches up with the leader and tries again. Consumers thus get
// their schemas even without a quorum, and never hear that a new schema does not exist.
func (c *Caller) findSchema(find func(*registry.State) error) error {
	c.BeginFiltering()
	err := c.viewSchemas(find)
	c.EndFiltering()
	if err == nil {
		return nil
	}
	return c.viewCurrentSchemas(find)
}

// MaySeeSchemas reports whether the caller may see the schemas of a subject. Producers need them as much as consumers.
func (c *Caller) MaySeeSchemas(subject string) bool {
	return c.MayUseSubject(api.PermissionRead, subject) || c.MayUseSubject(api.PermissionWrite, subject)
}

// checkSchemaText returns an error unless [Caller.MaySeeSchemas].
func (c *Caller) checkSchemaText(subject string) error {
	if c.MaySeeSchemas(subject) {
		return nil
	}
	return c.CheckSubject(api.PermissionRead, subject)
}

func (c *Caller) checkImports(imports []registry.Import) error {
	for _, imported := range imports {
		if err := c.checkSchemaText(imported.Subject); err != nil {
			return err
		}
	}
	return nil
}

// bundle returns a version, on request with its imports, which the caller must be allowed to see.
func (c *Caller) bundle(s *registry.State, v *registry.Version, withImports bool) (registry.Bundle, error) {
	if !withImports {
		return registry.Bundle{Version: v}, nil
	}
	b, err := s.Bundle(v)
	return b, cmp.Or(err, c.checkImports(b.Imports))
}

// readableUse returns a version with a schema's id, from a subject that the caller may read. in.Subject is only a
// preference, because deserializers name the subject of their topic even if the record was copied from another topic.
func (c *Caller) readableUse(s *registry.State, in api.SchemaID) (*registry.Version, error) {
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
	return nil, c.auditCheck(err, api.PermissionRead, api.SubjectResource, uses[0].Subject)
}

// bundleByID returns a schema with its imports. It checks the permissions on the imports only if in.Imports is set.
func (c *Caller) bundleByID(in api.SchemaID) (b registry.Bundle, err error) {
	err = c.findSchema(func(s *registry.State) error {
		v, err := c.readableUse(s, in)
		if err != nil {
			return err
		}
		if in.Imports {
			b, err = c.bundle(s, v, true)
		} else {
			b, err = s.Bundle(v)
		}
		return err
	})
	return b, err
}

func (c *Caller) bundleByVersion(in api.VersionQuery) (b registry.Bundle, err error) {
	view := c.viewCurrentSchemas
	if in.Version > 0 && !c.CatchUp() { // consumers fetch references by their versions
		view = c.findSchema
	}
	err = view(func(s *registry.State) error {
		if err := c.checkSchemaText(in.Subject); err != nil {
			return err
		}
		v, err := s.Version(in.Subject, cmp.Or(in.Version, api.LatestVersion), in.Deleted)
		if err != nil {
			return err
		}
		b, err = c.bundle(s, v, in.Imports)
		return err
	})
	return b, err
}

// expand returns the texts of a bundle, and reserves the memory for a response with them.
func (c *Caller) expand(b registry.Bundle) (api.Schema, error) {
	if err := c.Meter.Take(limit.TextFactor * b.Bytes()); err != nil {
		return api.Schema{}, err
	}
	return b.Expand()
}

// Schema implements [api.GetSchema]. It requires the read permission on one of the schema's subjects.
func (c *Caller) Schema(in api.SchemaID) (api.Schema, error) {
	b, err := c.bundleByID(in)
	if err != nil {
		return api.Schema{}, err
	}
	// Expanding verifies the imports. A client that fetches them itself could not tell if they have changed.
	s, err := c.expand(b)
	if !in.Imports {
		s.Imports = nil
	}
	return s, err
}

// SchemaVersion implements [api.GetSchemaVersion]. It requires the read or the write permission.
func (c *Caller) SchemaVersion(in api.VersionQuery) (api.Schema, error) {
	b, err := c.bundleByVersion(in)
	if err != nil {
		return api.Schema{}, err
	}
	return c.expand(b)
}

// parserContext returns the context that limits a request's use of the parser.
func (c *Caller) parserContext() (context.Context, context.CancelFunc) {
	timeout, stop := context.WithTimeout(c.broker.Limits.Stopping, parserTimeout)
	ctx, cancel := c.Meter.Watch(timeout)
	c.Meter.Account.OnEviction(cancel) // a queue of large schemas must not keep the memory that appends need
	return ctx, func() {
		c.Meter.Account.OnEviction(nil)
		cancel()
		stop()
	}
}

func (c *Caller) parseBundle(b registry.Bundle) (format.Schema, error) {
	if parsed := c.broker.parser.Cached(b); parsed != nil {
		return parsed, nil
	}
	ctx, cancel := c.parserContext()
	defer cancel()
	return c.broker.parser.Parse(ctx, c.Meter.Owner(), b)
}

// ParsedSchema is like [Caller.Schema], for decoding and encoding records. It may wait.
func (c *Caller) ParsedSchema(id int32) (format.Schema, error) {
	b, err := c.bundleByID(api.SchemaID{ID: id, Imports: true})
	if err != nil {
		return nil, err
	}
	return c.parseBundle(b)
}

// ParsedVersion is like [Caller.SchemaVersion], for encoding records. Version 0 is the latest. It may wait.
func (c *Caller) ParsedVersion(subject string, version int32) (id int32, parsed format.Schema, err error) {
	b, err := c.bundleByVersion(api.VersionQuery{Subject: subject, Version: version, Imports: true})
	if err != nil {
		return 0, nil, err
	}
	parsed, err = c.parseBundle(b)
	return b.ID, parsed, err
}

// Convert calls convert, which decodes or encodes one key or value and must not wait, when it is the client's turn.
func (c *Caller) Convert(convert func()) error {
	ctx, cancel := c.parserContext()
	defer cancel()
	leave, err := c.broker.Limits.Conversions.Enter(ctx, c.Meter.Owner())
	if err != nil {
		c.broker.Limits.Reached.Busy.Add()
		return errcode.New(errcode.Overloaded, "too many records wait to be decoded or encoded: retry")
	}
	defer leave()
	convert()
	return nil
}

// RenderSchema returns the text of a registered schema as Confluent's parameter "format" asks for it.
func (c *Caller) RenderSchema(s api.Schema, form string) (string, error) {
	if !registry.CanRender(form, s.Type) {
		return s.Text, nil
	}
	var b registry.Bundle
	err := c.findSchema(func(state *registry.State) error {
		uses, err := state.Uses(s.ID, s.Subject)
		if err := cmp.Or(c.checkSchemaText(s.Subject), err); err != nil {
			return err
		}
		b, err = c.bundle(state, uses[0], true)
		return err
	})
	if err != nil {
		return "", err
	}
	if s, err = c.expand(b); err != nil {
		return "", err
	}
	ctx, cancel := c.parserContext()
	defer cancel()
	return c.broker.parser.Render(ctx, c.Meter.Owner(), s, form)
}

// SchemaOf returns the schema of a listed version. It requires the read or the write permission.
func (c *Caller) SchemaOf(v *registry.Version) (api.Schema, error) {
	if err := c.checkSchemaText(v.Subject); err != nil {
		return api.Schema{}, err
	}
	return c.expand(registry.Bundle{Version: v})
}

// listVersions returns the versions that find selects, sorted by subject and number, and without those whose subjects
// the caller may not describe.
func (c *Caller) listVersions(find func(*registry.State) ([]*registry.Version, error)) ([]*registry.Version, error) {
	leave, err := c.Meter.EnterScan()
	if err != nil {
		return nil, err
	}
	defer leave()
	var found []*registry.Version
	err = c.viewCurrentSchemas(func(s *registry.State) error {
		versions, err := find(s)
		found = slices.Clone(versions)
		return err
	})
	if err != nil {
		return nil, err
	}
	found = slices.DeleteFunc(found,
		func(v *registry.Version) bool { return !c.MayUseSubject(api.PermissionDescribe, v.Subject) })
	slices.SortFunc(found, func(a, b *registry.Version) int {
		return cmp.Or(strings.Compare(a.Subject, b.Subject), cmp.Compare(a.Number, b.Number))
	})
	return found, c.Meter.Take(len(found) * listedVersionMemory)
}

// SelectVersions returns versions of all subjects whose names match, and that the caller may describe.
func (c *Caller) SelectVersions(match func(subject string) bool, choose registry.Selector) ([]*registry.Version, error) {
	return c.listVersions(func(s *registry.State) (found []*registry.Version, _ error) {
		for name, versions := range s.Subjects() {
			if match(name) {
				found = append(found, choose(versions)...)
			}
		}
		return found, nil
	})
}

// SubjectVersions returns the versions of a subject. It requires the describe permission.
func (c *Caller) SubjectVersions(subject string, withDeleted bool) ([]*registry.Version, error) {
	return c.listVersions(func(s *registry.State) ([]*registry.Version, error) {
		if err := c.CheckSubject(api.PermissionDescribe, subject); err != nil {
			return nil, err
		}
		return s.Versions(subject, withDeleted)
	})
}

// SchemaUses returns the versions that have a schema. It requires the same permission as [Caller.Schema].
func (c *Caller) SchemaUses(in api.SchemaID) ([]*registry.Version, error) {
	return c.listVersions(func(s *registry.State) ([]*registry.Version, error) {
		if _, err := c.readableUse(s, in); err != nil {
			return nil, err
		}
		return s.Uses(in.ID, "")
	})
}

// Referrers returns the versions that refer to a version, and are not deleted. It requires the describe permission.
func (c *Caller) Referrers(subject string, version int32) ([]*registry.Version, error) {
	return c.listVersions(func(s *registry.State) ([]*registry.Version, error) {
		v, err := s.Version(subject, version, true)
		if err := cmp.Or(c.CheckSubject(api.PermissionDescribe, subject), err); err != nil {
			return nil, err
		}
		return registry.Live(s.Referrers(v)), nil
	})
}

// MaxSchemaID returns the highest id that the registry has used or skipped.
func (c *Caller) MaxSchemaID() (id int32, err error) {
	err = c.viewCurrentSchemas(func(s *registry.State) error {
		id = s.MaxID()
		return nil
	})
	return id, err
}

func listSubjects(c *Caller, in api.SubjectQuery) (list api.SubjectList, err error) {
	search := strings.ToLower(in.Search)
	match := func(name string) bool { return name > in.After && strings.Contains(strings.ToLower(name), search) }
	latest, err := c.SelectVersions(match, registry.LatestOrLast)
	if err != nil {
		return list, err
	}
	if !in.Deleted {
		latest = registry.Live(latest)
	}
	if size := cmp.Or(in.Limit, subjectPage); len(latest) > size {
		latest = latest[:size]
		list.Next = latest[size-1].Subject
	}
	if err := c.Meter.Take(len(latest) * shownMemory); err != nil {
		return list, err
	}
	list.Subjects = []api.SubjectSummary{}
	err = c.viewSchemas(func(s *registry.State) error {
		for _, v := range latest {
			list.Subjects = append(list.Subjects, api.SubjectSummary{
				Name: v.Subject, Latest: v.Summary(), Compatibility: s.Settings(v.Subject).Effective.Compatibility,
			})
		}
		return nil
	})
	return list, err
}

func describeSubject(c *Caller, in api.SubjectName) (d api.Subject, err error) {
	d.Name = in.Subject
	var dependents []string
	versions, err := c.listVersions(func(s *registry.State) ([]*registry.Version, error) {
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
		if _, exists := c.broker.catalog.Lookup(topic); exists && c.Allows(api.PermissionDescribe, topic) {
			d.Topics = append(d.Topics, topic)
		}
	}
	slices.Sort(d.Topics)
	d.Topics = slices.Compact(d.Topics)
	return d, c.Meter.Take(len(d.ReferencedBy)*shownMemory + len(versions)*limit.GrowthFactor*listedVersionMemory)
}

// SchemaSettings implements [api.GetSchemaSettings]. Every user may see the registry's settings. Those of a subject
// require the describe or the describe-configs permission, because some producers read them before they register.
func (c *Caller) SchemaSettings(in api.SchemaScope) (settings api.ScopeSettings, err error) {
	err = c.viewCurrentSchemas(func(s *registry.State) error {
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
