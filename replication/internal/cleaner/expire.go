package cleaner

import (
	"cmp"
	"maps"
	"slices"

	"github.com/zue-log/zue/replication/catalog"
)

// expiry is what Expired remembers between calls.
type expiry struct {
	settings uint64            // the settings that the rest follows from
	old      map[int64]uint64  // by retention.ms: Expired has looked at the entries up to this index
	sizes    map[uint32]uint64 // by partition: Usage.Bytes when Expired applied retention.bytes
	starts   map[uint32]uint64 // results that the catalog does not have yet
}

// Expired returns the new starts of partitions that follow from retention.ms and retention.bytes at time now, a lower
// estimate in milliseconds since 1970. Only the leader needs it, and proposes the result. Expired returns a start again
// until the catalog has it, so the result may get lost.
//
// The result follows from the settings that the catalog has applied when Expired begins. It must not be proposed if
// there are later ones: if catalog.SettingsIndex is then greater than catalog.AppliedSettings was before the call.
//
// Errors: as of storage.Log.PartitionEnds. The next call tries again.
func (c *Cleaner) Expired(now int64) ([]catalog.Start, error) {
	e := &c.expiry
	if settings := c.catalog.AppliedSettings(); e.starts == nil || e.settings != settings {
		*e = expiry{settings, map[int64]uint64{}, map[uint32]uint64{}, map[uint32]uint64{}}
	}
	expired := c.expiredEntries(now)
	for _, entries := range slices.SortedFunc(maps.Keys(expired), compareSpans) { // in a fixed order, for the simulator
		if err := c.expireOld(entries, expired[entries]); err != nil {
			return nil, err
		}
	}
	for _, partition := range c.catalog.Oversized() {
		if err := c.expireOversized(partition); err != nil {
			return nil, err
		}
	}
	maps.DeleteFunc(e.sizes, func(partition uint32, _ uint64) bool { return c.unknown(partition) })
	var starts []catalog.Start
	for partition, start := range e.starts {
		if _, now, exists := c.catalog.Policy(partition); !exists || now >= start {
			delete(e.starts, partition)
			continue
		}
		starts = append(starts, catalog.Start{Partition: partition, Offset: start})
	}
	slices.SortFunc(starts, func(a, b catalog.Start) int { return cmp.Compare(a.Partition, b.Partition) })
	return starts, nil
}

// expiredEntries returns the entries that have expired since the last call, and for which values of retention.ms. Each topic may
// have another value, but the catalog knows at most 1,000 times, so values share their entries.
func (c *Cleaner) expiredEntries(now int64) map[span][]int64 {
	expired, old := map[span][]int64{}, map[int64]uint64{}
	for _, p := range c.catalog.Policies() {
		age := p.RetentionMillis
		if age < 0 {
			continue
		}
		old[age] = c.expiry.old[age]
		if entries := (span{old[age], c.catalog.OlderThan(now, age)}); entries.last > entries.before {
			expired[entries] = append(expired[entries], age)
		}
	}
	c.expiry.old = old // without the values of deleted topics
	return expired
}

// expireOld finds the new starts of the partitions whose retention.ms is one of ages, for which these entries have expired.
func (c *Cleaner) expireOld(entries span, ages []int64) error {
	e := &c.expiry
	slices.Sort(ages)
	wanted := func(partition uint32) bool {
		p, _, exists := c.catalog.Policy(partition)
		_, found := slices.BinarySearch(ages, p.RetentionMillis)
		return exists && found
	}
	err := c.log.PartitionEnds(entries.before, entries.last, wanted, func(partition uint32, end uint64) {
		e.starts[partition] = max(e.starts[partition], end)
	})
	if err != nil {
		return err
	}
	for _, age := range ages {
		e.old[age] = entries.last
	}
	return nil
}

// expireOversized finds the new start of a partition that may have more than retention.bytes.
func (c *Cleaner) expireOversized(partition uint32) error {
	e := &c.expiry
	p, _, exists := c.catalog.Policy(partition)
	u, err := c.catalog.Usage(partition)
	if err != nil || !exists || p.RetentionBytes < 0 {
		return nil // it was just deleted, or its settings were changed
	}
	// Look again only after 3 % of the limit were appended.
	if last, ok := e.sizes[partition]; ok && u.Bytes-last <= uint64(p.RetentionBytes/32) {
		return nil
	}
	start, err := c.log.StartForSize(partition, u.End, p.RetentionBytes)
	if err == nil {
		e.starts[partition] = max(e.starts[partition], start)
		e.sizes[partition] = u.Bytes
	}
	return err
}
