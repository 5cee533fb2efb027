package kafka

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/limit"
)

// DescribeClientQuotas lists the quotas that match a filter. Required permission: describe-configs on the cluster.
//
//   - It omits the quotas of prefixes, which Kafka does not have.
func init() {
	register(requestType{
		key: kmsg.DescribeClientQuotas, minVersion: 0, maxVersion: 1,
		handle: reply(describeClientQuotas),
		// The wire format, used to estimate a request's memory before decoding it.
		// Fields: filter components, strict.
		layout: []field{structs(text, fixed(1), text), fixed(1)},
	})
}

// describeClientQuotas handles DescribeClientQuotas.
func describeClientQuotas(
	s *session, r *kmsg.DescribeClientQuotasRequest, resp *kmsg.DescribeClientQuotasResponse,
) error {
	table, err := s.userTable(api.PermissionDescribeConfigs)
	err = cmp.Or(err, checkQuotaFilter(r.Components))
	resp.ErrorCode, resp.ErrorMessage = codeAndMessageOrEmpty(err)
	if err != nil {
		return nil
	}
	resp.Entries = []kmsg.DescribeClientQuotasResponseEntry{}
	var last api.QuotaEntity
	for _, q := range table.Quotas().List() {
		entity := quotaEntity(q.QuotaEntity)
		if q.Prefix != "" || !matchesQuotaFilter(entity, r) {
			continue
		}
		if err := s.Meter.Take(elementMemory + limit.TextFactor*(len(q.User)+len(q.ClientID))); err != nil {
			return err
		}
		if q.QuotaEntity != last { // the list is sorted by entity
			last = q.QuotaEntity
			resp.Entries = append(resp.Entries, kmsg.DescribeClientQuotasResponseEntry{Entity: entity})
		}
		entry := &resp.Entries[len(resp.Entries)-1]
		entry.Values = append(entry.Values,
			kmsg.DescribeClientQuotasResponseEntryValue{Key: string(q.Name), Value: float64(q.Value)})
	}
	return nil
}

// entityPart is the user or the client id of a quota. Its name is nil for the default.
type entityPart = kmsg.DescribeClientQuotasResponseEntryEntity

func quotaEntity(e api.QuotaEntity) (parts []entityPart) {
	for _, part := range []entityPart{{Type: "client-id", Name: &e.ClientID}, {Type: "user", Name: &e.User}} {
		switch *part.Name {
		case "":
			continue
		case api.DefaultEntity:
			part.Name = nil
		}
		parts = append(parts, part)
	}
	return parts
}

// matchesQuotaFilter reports whether an entity has all components of a valid filter and, if that is strict, no others.
func matchesQuotaFilter(entity []entityPart, r *kmsg.DescribeClientQuotasRequest) bool {
	for _, c := range r.Components {
		matches := func(p entityPart) bool {
			sameName := (p.Name == nil) == (c.Match == nil) && orEmpty(p.Name) == orEmpty(c.Match)
			return p.Type == c.EntityType && (sameName || c.MatchType == kmsg.QuotasMatchTypeAny)
		}
		if !slices.ContainsFunc(entity, matches) {
			return false
		}
	}
	return !r.Strict || len(entity) == len(r.Components)
}

// checkQuotaFilter validates the filter of a DescribeClientQuotas request.
func checkQuotaFilter(components []kmsg.DescribeClientQuotasRequestComponent) error {
	seen := map[string]bool{}
	for _, c := range components {
		switch {
		case c.EntityType == "" || seen[c.EntityType]:
			return fmt.Errorf("%w: type of entity %q: must be neither empty nor repeated", kerr.InvalidRequest,
				c.EntityType)
		case c.EntityType != "user" && c.EntityType != "client-id" && c.EntityType != "ip":
			return fmt.Errorf("%w: type of entity %q: must be user, client-id or ip", kerr.UnsupportedVersion,
				c.EntityType)
		case c.MatchType < kmsg.QuotasMatchTypeExact || c.MatchType > kmsg.QuotasMatchTypeAny:
			return fmt.Errorf("%w: type of match %d: must be 0 to 2", kerr.InvalidRequest, c.MatchType)
		case (c.MatchType == kmsg.QuotasMatchTypeExact) != (c.Match != nil):
			return fmt.Errorf("%w: an exact match needs a name, and other matches must have none", kerr.InvalidRequest)
		}
		seen[c.EntityType] = true
	}
	if seen["ip"] && len(seen) > 1 {
		return fmt.Errorf("%w: a filter for ip cannot have further types of entities", kerr.InvalidRequest)
	}
	return nil
}
