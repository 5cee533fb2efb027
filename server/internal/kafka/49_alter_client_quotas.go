package kafka

import (
	"cmp"
	"math"
	"slices"

	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/auth"
	"github.com/zue-log/zue/server/internal/errcode"
)

// AlterClientQuotas sets and removes byte rates. Required permission: alter-configs on the cluster.
//
//   - Kafka's other quotas are refused, because Zue would not enforce them.
//   - Only a cluster with users can have quotas.
func init() {
	register(requestType{
		key: kmsg.AlterClientQuotas, minVersion: 0, maxVersion: 1,
		handle: reply(alterClientQuotas),
		// The wire format, used to estimate a request's memory before decoding it.
		// Fields: entries with their entities and operations, validate only.
		layout: []field{structs(structs(text, text), structs(text, fixed(9))), fixed(1)},
	})
}

// alterClientQuotas handles AlterClientQuotas. Invalid entries fail on their own, and the valid ones are applied
// together.
func alterClientQuotas(s *session, r *kmsg.AlterClientQuotasRequest, resp *kmsg.AlterClientQuotasResponse) error {
	forbidden := s.caller.CheckChange(auth.UserChange{Op: auth.SetQuota}, &s.Identity)
	var valid []auth.UserChange
	errs := make([]error, len(r.Entries))
	for i, entry := range r.Entries {
		changes, err := quotaChanges(entry)
		errs[i] = cmp.Or(forbidden, err)
		if errs[i] == nil && !r.ValidateOnly {
			valid = append(valid, changes...)
		}
	}
	applyErr := s.changeUsers(valid)
	for i, entry := range r.Entries {
		var out kmsg.AlterClientQuotasResponseEntry
		out.ErrorCode, out.ErrorMessage = codeAndMessage(cmp.Or(errs[i], applyErr))
		for _, e := range entry.Entity {
			out.Entity = append(out.Entity, kmsg.AlterClientQuotasResponseEntryEntity{Type: e.Type, Name: e.Name})
		}
		resp.Entries = append(resp.Entries, out)
	}
	return nil
}

// quotaChanges validates and converts one entry of an AlterClientQuotas request.
func quotaChanges(entry kmsg.AlterClientQuotasRequestEntry) (changes []auth.UserChange, err error) {
	var entity api.QuotaEntity
	fields := map[string]*string{"user": &entity.User, "client-id": &entity.ClientID}
	for _, e := range entry.Entity {
		field := fields[e.Type]
		switch {
		case field == nil || *field != "":
			return nil, errcode.New(errcode.InvalidRequest,
				"type of entity %.100q: must be user or client-id, each at most once", e.Type)
		case e.Name != nil && (*e.Name == "" || *e.Name == api.DefaultEntity):
			return nil, errcode.New(errcode.InvalidRequest, "%s %q: use the default entity instead", e.Type, *e.Name)
		}
		*field = cmp.Or(orEmpty(e.Name), api.DefaultEntity)
	}
	for _, op := range entry.Ops {
		q := api.Quota{QuotaEntity: entity, Name: api.QuotaName(op.Key)}
		switch {
		case slices.ContainsFunc(changes, func(m auth.UserChange) bool { return m.Quota.Name == q.Name }):
			return nil, errcode.New(errcode.InvalidRequest, "quota %s: must not be repeated", q.Name)
		case op.Remove:
		case op.Value < 1 || op.Value > math.MaxInt64 || op.Value != math.Trunc(op.Value):
			return nil, errcode.New(errcode.InvalidRequest, "quota %s=%v: must be a positive integer", q.Name, op.Value)
		case op.Value == math.MaxInt64: // Java's Long.MAX_VALUE, which as a float is too large to convert
			q.Value = math.MaxInt64
		default:
			q.Value = int64(op.Value)
		}
		change := auth.UserChange{Op: auth.SetQuota, Quota: q, Lenient: true}
		if err := auth.Validate(change); err != nil {
			return nil, err
		}
		changes = append(changes, change)
	}
	return changes, nil
}
