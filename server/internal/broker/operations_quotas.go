package broker

import (
	"slices"
	"strings"

	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/server/internal/auth"
	"github.com/zue-log/zue/server/internal/errcode"
)

// handleQuotas registers the operations on quotas.
func (b *Broker) handleQuotas() {
	Handle(b, api.ListQuotas, listQuotas)
	Handle(b, api.SetQuotas, setQuotas)
}

func setQuotas(c *Caller, in api.QuotaChanges) (api.None, error) {
	changes := make([]auth.UserChange, len(in.Quotas))
	for i, q := range in.Quotas {
		changes[i] = auth.UserChange{Op: auth.SetQuota, Quota: q}
	}
	return api.None{}, c.ChangeUsers(changes...)
}

func listQuotas(c *Caller, _ api.None) (list api.QuotaList, err error) {
	t, err := c.UserTable(api.PermissionDescribeConfigs)
	if err != nil {
		return list, err
	}
	leave, err := c.Meter.EnterScan()
	if err != nil {
		return list, err
	}
	defer leave()
	all := t.Quotas().List()
	if err := c.Meter.Take(len(all) * shownMemory); err != nil {
		return list, err
	}
	return api.QuotaList{Quotas: c.broker.withUsage(all)}, nil
}

// withUsage adds to each quota of a prefix how much of it is in use, unless that is not known yet.
func (b *Broker) withUsage(quotas []api.Quota) []api.QuotaUsage {
	usages := make([]api.QuotaUsage, len(quotas))
	stored := b.reports.storedBytes(b)
	for i, q := range quotas {
		usages[i].Quota = q
		switch q.Name {
		case api.PartitionCount:
			usages[i].Used = new(int64(len(b.partitionsWithPrefix(q.Prefix))))
		case api.StoredBytes:
			if bytes, known := stored[q.Prefix]; known {
				usages[i].Used = &bytes
			}
		}
	}
	return usages
}

// partitionsWithPrefix returns the partitions of all topics whose names have a prefix, except for internal topics.
func (b *Broker) partitionsWithPrefix(prefix string) (numbers []uint32) {
	if t, exists := b.catalog.Lookup(prefix); exists && !wire.ReservedTopic(prefix) {
		numbers = slices.Clone(t.Partitions)
	}
	for t := range allTopics(b.catalog, prefix) {
		if !strings.HasPrefix(t.Name, prefix) {
			break
		}
		if !wire.ReservedTopic(t.Name) {
			numbers = append(numbers, t.Partitions...)
		}
	}
	return numbers
}

// partitionQuotas returns the quotas against which a change counts.
func (b *Broker) partitionQuotas(ch catalog.Change) []api.Quota {
	addsPartitions := ch.Op == catalog.Create || ch.Op == catalog.Grow
	if !addsPartitions || wire.ReservedTopic(ch.Name) {
		return nil
	}
	return b.Users.Quotas().OfTopic(api.PartitionCount, ch.Name)
}

// commitTopicsWithinQuotas is like [Caller.commitTopics], but refuses the changes that would give a prefix too many
// partitions.
func (c *Caller) commitTopicsWithinQuotas(request topicChanges) ([]*errcode.Error, error) {
	b := c.broker
	if !slices.ContainsFunc(request.Changes, func(ch catalog.Change) bool { return b.partitionQuotas(ch) != nil }) {
		return c.commitTopics(request)
	}
	if err := authorizeChanges(c, request); err != nil {
		return nil, err
	}
	b.prefixes.addingPartitions.Lock()
	defer b.prefixes.addingPartitions.Unlock()
	if _, err := b.readIndex(b.Limits.Stopping); err != nil {
		return nil, err
	}
	all := request.Changes
	request.Changes = nil
	refused := make([]*errcode.Error, len(all))
	var positions []int // of request.Changes in all
	counts := map[string]int64{}
	// Other errors take precedence, because many programs create their topics at each start, and expect "exists".
	for i, err := range b.catalog.Check(all) {
		if err == nil {
			err = b.countNewPartitions(all[i], counts)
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
	results, err := c.commitTopics(request)
	for i, result := range results {
		refused[positions[i]] = result
	}
	return refused, err
}

// countNewPartitions adds the partitions of a valid change to the counts of its prefixes, unless that exceeds a quota.
func (b *Broker) countNewPartitions(ch catalog.Change, counts map[string]int64) error {
	existing, _ := b.catalog.Lookup(ch.Name)
	added := int64(ch.Partitions) - int64(len(existing.Partitions))
	quotas := b.partitionQuotas(ch)
	for _, q := range quotas {
		if _, counted := counts[q.Prefix]; !counted {
			counts[q.Prefix] = int64(len(b.partitionsWithPrefix(q.Prefix)))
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
