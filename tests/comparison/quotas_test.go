package comparison

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"strings"
	"testing"

	"github.com/twmb/franz-go/pkg/kmsg"
)

type (
	quotaEntity = kmsg.AlterClientQuotasRequestEntryEntity
	quotaOp     = kmsg.AlterClientQuotasRequestEntryOp
	quotaFilter = kmsg.DescribeClientQuotasRequestComponent
)

func alterQuota(op quotaOp, entity ...quotaEntity) *kmsg.AlterClientQuotasRequest {
	entry := kmsg.AlterClientQuotasRequestEntry{Entity: entity, Ops: []quotaOp{op}}
	return &kmsg.AlterClientQuotasRequest{Entries: []kmsg.AlterClientQuotasRequestEntry{entry}}
}

// expectQuotas compares the quotas that match a filter, in sorted order.
func (s *script) expectQuotas(name string, strict bool, filter ...quotaFilter) {
	var quotas []string
	r := &kmsg.DescribeClientQuotasRequest{Components: filter, Strict: strict}
	for _, entry := range s.send(r).(*kmsg.DescribeClientQuotasResponse).Entries {
		var words []string
		for _, e := range entry.Entity {
			words = append(words, e.Type+"="+strings.TrimPrefix(*cmp.Or(e.Name, new("<default>")), s.name("")))
		}
		for _, v := range entry.Values {
			words = append(words, fmt.Sprint(v.Key, "=", v.Value))
		}
		slices.Sort(words)
		quotas = append(quotas, strings.Join(words, " "))
	}
	slices.Sort(quotas)
	s.expect(name, &struct{ Quotas string }{strings.Join(quotas, "; ")})
}

func TestAlterClientQuotas(t *testing.T) {
	compare(t, withUsers, kmsg.AlterClientQuotas, func(s *script) {
		named := func(kind, name string) quotaEntity { return quotaEntity{Type: kind, Name: &name} }
		rate := func(value float64) quotaOp { return quotaOp{Key: "producer_byte_rate", Value: value} }
		user, id := named("user", s.name("u")), named("client-id", s.name("c"))
		s.ask("user", alterQuota(rate(1), user))
		s.ask("second rate", alterQuota(quotaOp{Key: "consumer_byte_rate", Value: math.MaxInt64}, user))
		s.ask("client id", alterQuota(rate(2), id))
		s.ask("both", alterQuota(rate(3), id, user))
		s.ask("default", alterQuota(rate(4), quotaEntity{Type: "client-id"}, user))
		s.ask("no entity", alterQuota(rate(5)))
		s.ask("unknown entity", alterQuota(rate(5), named("other", "a")))
		s.ask("unknown quota", alterQuota(quotaOp{Key: "partitions", Value: 1}, user))
		for _, value := range []float64{0, -1, 1.5, 1e30} {
			s.ask(fmt.Sprint("value ", value), alterQuota(rate(value), user))
		}
		dryRun := alterQuota(rate(6), user)
		dryRun.ValidateOnly = true
		s.ask("validate only", dryRun)
		s.ask("remove", alterQuota(quotaOp{Key: "producer_byte_rate", Remove: true}, id))
		s.settle()
		ofUser := quotaFilter{EntityType: "user", Match: user.Name}
		s.expectQuotas("of the user", false, ofUser)
		s.expectQuotas("strict", true, ofUser)
		s.expectQuotas("of the client id", false, quotaFilter{EntityType: "client-id", Match: id.Name})
		s.expectQuotas("default id", true, ofUser, quotaFilter{EntityType: "client-id", MatchType: 1})
		s.expectQuotas("any id", true, ofUser, quotaFilter{EntityType: "client-id", MatchType: 2})
		s.ask("not enforced", alterQuota(quotaOp{Key: "request_percentage", Value: 50}, user))
	})
}
