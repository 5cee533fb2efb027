package cleaner

import (
	"cmp"
	"maps"
	"slices"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/storage"
)

// retention selects two limits of a policy. A negative value means no limit.
type retention struct {
	millis, bytes func(*catalog.Policy) int64
	whole         bool // it also applies to records in the bucket
}

var (
	wholeRetention = retention{
		millis: func(p *catalog.Policy) int64 { return unlessImporting(p, p.RetentionMillis) },
		bytes:  func(p *catalog.Policy) int64 { return unlessImporting(p, p.RetentionBytes) },
		whole:  true,
	}
	localRetention = retention{
		millis: func(p *catalog.Policy) int64 { return ifUploads(p, p.Tiering.LocalMillis) },
		bytes:  func(p *catalog.Policy) int64 { return ifUploads(p, p.Tiering.LocalBytes) },
	}
)

func ifUploads(p *catalog.Policy, limit int64) int64 {
	if p.Tiering.Uploads {
		return limit
	}
	return -1
}

// expiry is what Expired or Leaving remembers between calls.
type expiry struct {
	log     *storage.Log
	catalog *catalog.Reader
	retention

	settings uint64            // the settings that the rest follows from
	old      map[int64]uint64  // by the limit of age: the entries up to this index were looked at
	sizes    map[uint32]uint64 // by partition: Usage.Bytes when the limit of bytes was applied
	starts   map[uint32]uint64 // results that the catalog does not have yet
	imported map[uint32]int64  // by partition: the time at which expireImported looks again
}

// Expired returns the new starts of partitions that follow from retention.ms and retention.bytes at time now, a lower
// estimate in milliseconds since 1970. Only the leader needs it, and proposes the result. Expired returns a start again
// until the catalog has it, so the result may get lost. Tiered records expire in whole objects.
//
// The result follows from the settings that the catalog has applied when Expired begins. It must not be proposed if
// there are later ones: see catalog.MoveStarts.
//
// Errors: as of storage.Log.PartitionEnds and catalog.ObjectReader.Live. The next call tries again.
func (c *Cleaner) Expired(now int64) ([]catalog.Start, error) {
	e := &c.expired
	if err := e.expire(now); err != nil {
		return nil, err
	}
	all, err := c.catalog.Objects().AllLive()
	if err != nil {
		return nil, err
	}
	for _, objects := range all {
		partition := objects[0].Partition
		p, _, _ := c.catalog.Policy(partition)
		age := e.millis(&p)
		for i := 0; i < len(objects) && (objects[i].Index <= e.old[age] || p.DropsObjects() || importedExpired(&objects[i], &p, now, age)); i++ {
			e.starts[partition] = max(e.starts[partition], objects[i].End)
		}
	}
	return e.after(func(partition uint32) (uint64, bool) {
		_, start, exists := c.catalog.Policy(partition)
		return start, exists
	}), nil
}

// Leaving is like [Cleaner.Expired] for the local retention. The records before each start may move to the bucket.
func (c *Cleaner) Leaving(now int64) ([]catalog.Start, error) {
	if err := c.leaving.expire(now); err != nil {
		return nil, err
	}
	starts := c.leaving.after(func(partition uint32) (uint64, bool) {
		_, first, exists := c.catalog.Stored(partition)
		return first, exists
	})
	return slices.DeleteFunc(starts, func(s catalog.Start) bool {
		topic, err := c.catalog.Compaction().Partition(s.Partition)
		return err != nil || !topic.MayTier(c.progress.compacted())
	}), nil
}

// expire adds the starts that follow from the retention.
func (e *expiry) expire(now int64) error {
	if settings := e.catalog.AppliedSettings(); e.starts == nil || e.settings != settings {
		e.settings = settings
		e.old, e.sizes, e.starts, e.imported = map[int64]uint64{}, map[uint32]uint64{}, map[uint32]uint64{}, map[uint32]int64{}
	}
	expired := e.expiredEntries(now)
	for _, entries := range slices.SortedFunc(maps.Keys(expired), compareSpans) { // in a fixed order, for the simulator
		if err := e.expireOld(entries, expired[entries]); err != nil {
			return err
		}
	}
	for _, partition := range e.catalog.Oversized(e.bytes) {
		if err := e.expireOversized(partition); err != nil {
			return err
		}
	}
	maps.DeleteFunc(e.sizes, func(partition uint32, _ uint64) bool { return isDeleted(e.catalog, partition) })
	return e.expireImported(now)
}

// after returns the starts that are greater than the present ones, in the order of their partitions. It forgets the others.
func (e *expiry) after(present func(partition uint32) (start uint64, exists bool)) (starts []catalog.Start) {
	for partition, start := range e.starts {
		if now, exists := present(partition); !exists || now >= start {
			delete(e.starts, partition)
			continue
		}
		starts = append(starts, catalog.Start{Partition: partition, Offset: start})
	}
	slices.SortFunc(starts, func(a, b catalog.Start) int { return cmp.Compare(a.Partition, b.Partition) })
	return starts
}

// expiredEntries returns the entries that have expired since the last call, and for which limits of age. Each topic may
// have another value, but the catalog knows at most 1,000 times, so values share their entries.
func (e *expiry) expiredEntries(now int64) map[span][]int64 {
	expired, old := map[span][]int64{}, map[int64]uint64{}
	for _, p := range e.catalog.Policies() {
		age := e.millis(&p)
		if age < 0 {
			continue
		}
		old[age] = e.old[age]
		if entries := (span{old[age], e.catalog.Clock().OlderThan(now, age)}); entries.last > entries.before {
			expired[entries] = append(expired[entries], age)
		}
	}
	e.old = old // without the values of deleted topics
	return expired
}

// expireOld finds the new starts of the partitions whose limit is one of ages, for which these entries have expired.
func (e *expiry) expireOld(entries span, ages []int64) error {
	slices.Sort(ages)
	wanted := func(partition uint32) bool {
		p, _, exists := e.catalog.Policy(partition)
		_, found := slices.BinarySearch(ages, e.millis(&p))
		return exists && found
	}
	err := e.log.PartitionEnds(entries.before, entries.last, wanted, func(partition uint32, end uint64) {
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

// expireOversized finds the new start of a partition that may have more bytes than its limit.
func (e *expiry) expireOversized(partition uint32) error {
	p, _, exists := e.catalog.Policy(partition)
	u, err := e.catalog.Usage(partition)
	limit := e.bytes(&p)
	if err != nil || !exists || limit < 0 {
		return nil // it was just deleted, or its settings were changed
	}
	// Look again only after 3 % of the limit were appended.
	if last, ok := e.sizes[partition]; ok && u.Bytes-last <= uint64(limit/32) {
		return nil
	}
	start, err := e.startForSize(partition, u, limit)
	if err == nil {
		e.starts[partition] = max(e.starts[partition], start)
		e.sizes[partition] = u.Bytes
	}
	return err
}

// startForSize is like storage.Log.StartForSize, and also counts the objects of a partition.
func (e *expiry) startForSize(partition uint32, u catalog.Usage, bytes int64) (uint64, error) {
	start, err := e.log.StartForSize(partition, u.End, bytes)
	if err != nil {
		return 0, err
	}
	objects, err := e.catalog.Objects().Live(partition) // after the search, so that it has all batches that the log lacked
	if planted.Bug("retention ignores objects") {
		objects = nil
	}
	if len(objects) == 0 {
		return start, err
	}
	if before, err := e.log.StartForSize(partition, start, 1); err != nil || objects.End() <= before && before < start {
		return start, err // the log has enough
	}
	local, err := e.log.PartitionBytes(partition, objects.End(), u.End)
	start, bytes = min(objects.End(), u.End), bytes-local
	for i := len(objects) - 1; i >= 0 && bytes > 0; i-- {
		if objects[i].First < u.End { // otherwise it is newer than u
			start, bytes = objects[i].First, bytes-objects[i].Size
		}
	}
	return start, err
}
