package registry

import (
	"cmp"
	"encoding/json"
	"errors"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/server/internal/audit"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/limit"
)

// parseCandidate validates a schema that the client has sent. The client must be allowed to see the schemas of its
// subject, and all that it refers to, because errors and comparisons reveal their fields.
func (r *Service) parseCandidate(c *broker.Caller, in api.Registration) (candidate *Candidate, err error) {
	err = r.viewCurrentSchemas(c, func(s *State) (err error) {
		if err := cmp.Or(checkSchemaText(c, in.Subject), CheckSubject(in.Subject)); err != nil {
			return err
		}
		for _, reference := range in.References {
			if err := checkSchemaText(c, reference.Subject); err != nil {
				return err
			}
		}
		if candidate, err = s.Resolve(in); err != nil {
			return err
		}
		return checkImports(c, candidate.Imports)
	})
	if err != nil {
		return nil, err
	}
	ctx, cancel := r.parserContext(c)
	defer cancel()
	return candidate, r.parser.Canonicalize(ctx, c.Meter.Owner(), candidate)
}

// compareSchemas runs comparisons, and returns the incompatibilities with the first version that has any.
func (r *Service) compareSchemas(
	c *broker.Caller, candidate *Candidate, comparisons []Comparison,
) (found []api.Incompatibility, err error) {
	ctx, cancel := r.parserContext(c)
	defer cancel()
	for _, comparison := range comparisons {
		if len(found) > 0 && found[0].Version != comparison.Old.Number {
			break
		}
		var old Bundle
		err := r.viewSchemas(c, func(s *State) (err error) {
			old, err = bundle(c, s, comparison.Old, true)
			return err
		})
		if err != nil {
			return nil, err
		}
		more, err := r.parser.Compare(ctx, c.Meter.Owner(), candidate, comparison, old)
		if err != nil {
			return nil, err
		}
		found = append(found, more...)
	}
	return found, nil
}

// CheckSchema compares a schema with a version of its subject or, for version 0, with those that the subject's level
// selects. It requires the read or the write permission.
func (r *Service) CheckSchema(c *broker.Caller, in api.Registration, version int32) ([]api.Incompatibility, error) {
	candidate, err := r.parseCandidate(c, in)
	if err != nil {
		return nil, err
	}
	var comparisons []Comparison
	err = r.viewSchemas(c, func(s *State) error {
		only, err := s.Version(in.Subject, version, false)
		if err != nil && version > 0 {
			return errcode.New(errcode.UnknownVersion, "version %d of subject %q not found", version, in.Subject)
		}
		comparisons = s.Comparisons(candidate, only)
		return s.CheckUnambiguous(candidate)
	})
	if err != nil {
		return nil, err
	}
	return r.compareSchemas(c, candidate, comparisons)
}

// LookupSchema returns the version of a subject that has a schema. It requires the read or the write permission.
func (r *Service) LookupSchema(c *broker.Caller, in api.Registration, withDeleted bool) (api.Schema, error) {
	candidate, err := r.parseCandidate(c, in)
	if err != nil {
		return api.Schema{}, err
	}
	var found Bundle
	err = r.viewSchemas(c, func(s *State) (err error) {
		found.Version, err = s.Lookup(candidate, withDeleted)
		return err
	})
	if err != nil {
		return api.Schema{}, err
	}
	return expand(c, found)
}

// updateSchemas commits the change that decide returns, together with the audit record that describe returns for it.
func (r *Service) updateSchemas(
	c *broker.Caller, decide func(*State, Author) (Change, error), describe func(Change) []audit.Event,
) (Change, error) {
	b := r.broker
	leave, err := c.Meter.EnterChange()
	if err != nil {
		return Change{}, err
	}
	defer leave()
	if err := c.AwaitCurrent(); err != nil {
		return Change{}, err
	}
	by := Author{MaxMemory: b.Limits.Plan.Schemas, BootstrapID: b.Catalog.Producers().BootstrapID()}
	if !c.Administrator() {
		by.User = c.UserName()
	}
	audited := func(change Change, commit func() error) error {
		if b.DiskFull() { // the space that remains for internal topics is needed for users and offsets
			return core.ErrDiskFull
		}
		event := describe(change)[0]
		return c.Audited(audit.Ordinary, []audit.Event{event}, func() error {
			before := b.Log.EndOffset() // a restore to this offset undoes the change
			err := commit()
			b.LogChangeAt(before, c.Requester(), err, event.Name, event.Attrs...)
			// If recovery dropped this entry, another schema would get its id. A commit that has timed out can still take
			// effect, and the client's retry would then find nothing to commit, so sync in that case too.
			return cmp.Or(err, b.Log.SyncDurableIndex())
		})
	}
	change, err := r.store.Update(b.Limits.Aborted,
		func(s *State) (Change, error) { return decide(s, by) }, audited)
	if errors.Is(err, errcode.RegistryFull) {
		b.Limits.Reached.Schemas.Add()
	}
	return change, err
}

// tryRegistration returns the version that has a schema already, or else the schema's incompatibilities.
func (r *Service) tryRegistration(c *broker.Caller, in api.Registration) (result api.Registered, err error) {
	candidate, err := r.parseCandidate(c, in)
	if err != nil {
		return result, err
	}
	var existing Bundle
	var comparisons []Comparison
	err = r.viewSchemas(c, func(s *State) error {
		if existing.Version = s.Existing(candidate); existing.Version != nil {
			return nil
		}
		comparisons = s.Comparisons(candidate, nil)
		return s.CheckUnambiguous(candidate)
	})
	if err != nil {
		return result, err
	}
	if existing.Version != nil {
		registered, err := expand(c, existing)
		return api.Registered{Schema: &registered}, err
	}
	result.Incompatibilities, err = r.compareSchemas(c, candidate, comparisons)
	return result, err
}

func (r *Service) registerSchema(c *broker.Caller, in api.Registration) (result api.Registered, err error) {
	if c.Forwarded() { // otherwise, the protocol has reserved the memory
		if err := c.Meter.Take(limit.TextFactor * len(in.Text)); err != nil {
			return result, err
		}
	}
	if in.DryRun {
		return r.tryRegistration(c, in)
	}
	if err := c.CheckSubject(api.PermissionWrite, in.Subject); err != nil {
		return result, err
	}
	candidate, err := r.parseCandidate(c, in)
	if err != nil {
		return result, err
	}
	register := func(s *State, by Author) (Change, error) {
		// All subjects share the ids, so one team could otherwise use them up, or take those that a restore has lost.
		if in.ID != 0 && s.Existing(candidate) == nil {
			if err := c.CheckCluster(api.PermissionAlterConfigs); err != nil {
				return Change{}, err
			}
		}
		return s.Register(candidate, by)
	}
	describe := func(change Change) []audit.Event {
		v := change.Versions[0]
		return audit.Events("schema registered", "subject", v.Subject, "version", v.Number, "id", v.ID)
	}
	// Comparisons are slow, so they run between two attempts. Another registration may then make more necessary.
	for {
		change, err := r.updateSchemas(c, register, describe)
		if err != nil {
			return result, err
		}
		if len(change.Pending) == 0 {
			// The memory of the request covers the response, and an error would hide that the change was made.
			registered, err := Bundle{Version: change.Versions[0]}.Expand()
			return api.Registered{Schema: &registered, Created: !change.Empty()}, err
		}
		found, err := r.compareSchemas(c, candidate, change.Pending)
		if err != nil {
			return result, err
		}
		if len(found) > 0 {
			return result, Refusal(in.Subject, found)
		}
	}
}

func (r *Service) deleteSubject(c *broker.Caller, in api.SubjectDeletion) (result api.DeletedVersions, err error) {
	if err := c.CheckSubject(api.PermissionAlterConfigs, in.Subject); err != nil {
		return result, err
	}
	decide := func(s *State, _ Author) (Change, error) {
		change, err := s.Delete(in)
		for _, v := range change.Versions {
			result.Versions = append(result.Versions, v.Number)
		}
		return change, err
	}
	_, err = r.updateSchemas(c, decide, func(Change) []audit.Event {
		return audit.Events("schema deleted",
			"subject", in.Subject, "versions", result.Versions, "permanent", in.Permanent)
	})
	return result, err
}

func (r *Service) alterSchemaSettings(
	c *broker.Caller, in api.SchemaSettingsChange,
) (settings api.ScopeSettings, err error) {
	if in.Subject == "" {
		err = c.CheckCluster(api.PermissionAlterConfigs)
	} else {
		err = cmp.Or(c.CheckSubject(api.PermissionAlterConfigs, in.Subject), CheckSubject(in.Subject))
	}
	if err != nil {
		return settings, err
	}
	decide := func(s *State, by Author) (Change, error) { return s.Alter(in, by) }
	_, err = r.updateSchemas(c, decide, func(Change) []audit.Event {
		change, _ := broker.EncodeJSON(in) // the type cannot fail
		return audit.Events("schema settings changed", "subject", in.Subject, "change", json.RawMessage(change))
	})
	if err != nil {
		return settings, err
	}
	err = r.viewSchemas(c, func(s *State) error {
		settings = s.Settings(in.Subject)
		return nil
	})
	return settings, err
}
