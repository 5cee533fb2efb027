package admin

import (
	"cmp"
	"slices"

	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
)

// partitionQuotas returns the quotas against which a change counts.
func (tp *Topics) partitionQuotas(ch catalog.Change) []api.Quota {
	addsPartitions := ch.Op == catalog.Create || ch.Op == catalog.Grow || ch.Op == catalog.Undelete
	name := cmp.Or(ch.NewName, ch.Name)
	if !addsPartitions || wire.ReservedTopic(name) {
		return nil
	}
	return tp.broker.Users.Quotas().OfTopic(api.PartitionCount, name)
}

// commitTopicsWithinQuotas is like [Topics.commitTopics], but refuses the changes that would give a prefix too many
// partitions.
func (tp *Topics) commitTopicsWithinQuotas(c *broker.Caller, request topicChanges) ([]*errcode.Error, error) {
	b := tp.broker
	if !slices.ContainsFunc(request.Changes, func(ch catalog.Change) bool { return tp.partitionQuotas(ch) != nil }) {
		return tp.commitTopics(c, request)
	}
	if err := authorizeChanges(c, request); err != nil {
		return nil, err
	}
	tp.addingPartitions.Lock()
	defer tp.addingPartitions.Unlock()
	if _, err := b.ReadIndex(b.Limits.Stopping); err != nil {
		return nil, err
	}
	all := request.Changes
	request.Changes = nil
	refused := make([]*errcode.Error, len(all))
	var positions []int // of request.Changes in all
	counts := map[string]int64{}
	// Other errors take precedence, because many programs create their topics at each start, and expect "exists".
	for i, err := range b.Catalog.Check(all) {
		if err == nil {
			err = tp.countNewPartitions(all[i], counts)
		}
		if err != nil {
			refused[i] = errcode.Of(b.Error(err))
			continue
		}
		request.Changes = append(request.Changes, all[i])
		positions = append(positions, i)
	}
	if len(positions) == 0 {
		return refused, nil
	}
	results, err := tp.commitTopics(c, request)
	for i, result := range results {
		refused[positions[i]] = result
	}
	return refused, err
}

// countNewPartitions adds the partitions of a valid change to the counts of its prefixes, unless that exceeds a quota.
func (tp *Topics) countNewPartitions(ch catalog.Change, counts map[string]int64) error {
	existing, _ := tp.broker.Catalog.Lookup(cmp.Or(ch.NewName, ch.Name))
	added := int64(ch.Partitions) - int64(len(existing.Partitions))
	quotas := tp.partitionQuotas(ch)
	for _, q := range quotas {
		if _, counted := counts[q.Prefix]; !counted {
			counts[q.Prefix] = int64(len(tp.broker.Storage.PartitionsWithPrefix(q.Prefix)))
		}
		if total := counts[q.Prefix] + added; total > q.Value {
			return errcode.New(errcode.QuotaExceeded,
				"the topics with the prefix %q would have %s, but their quota is %d: "+
					"delete a topic, or ask for a higher quota", q.Prefix, units.Count(total, "partition"), q.Value)
		}
	}
	for _, q := range quotas {
		counts[q.Prefix] += added
	}
	return nil
}
