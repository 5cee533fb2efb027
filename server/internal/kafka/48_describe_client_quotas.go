package kafka

import (
	"cmp"
	"fmt"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/api"
)

// DescribeClientQuotas lists the quotas that match a filter. Required permission: describe-configs on the cluster.
//
//   - The list is empty, because Zue has no quotas. kafka-configs needs it to describe users.
func init() {
	register(requestType{
		key: kmsg.DescribeClientQuotas, minVersion: 0, maxVersion: 1,
		handle: reply(describeClientQuotas),
		// The wire format, used to estimate a request's memory before decoding it.
		// Fields: filter components, strict.
		layout: []field{structs(text, fixed(1), text), fixed(1)},
	})
}

// describeClientQuotas handles DescribeClientQuotas. Zue has no client quotas, so a valid request gets an empty list.
func describeClientQuotas(
	s *session, r *kmsg.DescribeClientQuotasRequest, resp *kmsg.DescribeClientQuotasResponse,
) error {
	err := cmp.Or(s.caller.CheckCluster(api.PermissionDescribeConfigs), checkQuotaFilter(r.Components))
	resp.ErrorCode, resp.ErrorMessage = codeAndMessageOrEmpty(err)
	if resp.ErrorCode == 0 {
		resp.Entries = []kmsg.DescribeClientQuotasResponseEntry{}
	}
	return nil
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
