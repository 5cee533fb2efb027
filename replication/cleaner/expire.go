package cleaner

import (
	"cmp"
	"maps"
	"slices"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/storage"
)

// retention selects a topic's age and size limits, either total (retention.ms, retention.bytes) or local
// (local.retention.ms, local.retention.bytes). A negative value means no limit.
type retention struct {
	millis, bytes  func(*catalog.Policy) int64
	includesTiered bool // it also applies to records in the bucket
}

// The two kinds of retention. The total one deletes records, and is suspended while a topic is imported from Kafka. The
// local one moves records to tiered storage, and applies only to topics that upload.
var (
	totalRetention = retention{
		millis:         func(p *catalog.Policy) int64 { return unlessImporting(p, p.RetentionMillis) },
		bytes:          func(p *catalog.Policy) int64 { return unlessImporting(p, p.RetentionBytes) },
		includesTiered: true,
	}
	localRetention = retention{
		millis: func(p *catalog.Policy) int64 { return ifUploads(p, p.Tiering.LocalMillis) },
		bytes:  func(p *catalog.Policy) int64 { return ifUploads(p, p.Tiering.LocalBytes) },
	}
)

// ifUploads returns a local retention limit if the topic moves records to tiered storage, and otherwise -1 for no
// limit.
func ifUploads(p *catalog.Policy, limit int64) int64 {
	if p.Tiering.Uploads {
		return limit
	}
	return -1
}

// expiry finds the records that have outlived their total or their local retention. It remembers its progress, so that
// each check examines only what has changed.
type expiry struct {
	log     *storage.Log
	catalog *catalog.Reader
	retention

	settingsIndex     uint64            // index of the last change of topic settings; another change resets the maps
	expiredUpTo       map[int64]uint64  // by age limit: index of the last entry that was found expired
	bytesAtLastCheck  map[uint32]uint64 // by partition: Usage.Bytes when the size limit was last applied
	newStarts         map[uint32]uint64 // by partition: new start offsets that the catalog does not have yet
	nextImportedCheck map[uint32]int64  // by partition: the time at which expireImported checks again
}

// Expired returns the new log start offsets that follow from retention.ms and retention.bytes. now is a lower bound of
// the time, in milliseconds since 1970. Only the leader calls Expired, and proposes the result. An offset is returned
// again until the catalog has it, so a failed proposal does no harm. Tiered records expire in whole objects.
//
// If a topic's settings change after Expired has begun, the result is stale and must not be appended.
// catalog.AdvanceLogStarts checks that.
//
// The errors are those of storage.Log.PartitionEnds and catalog.ObjectReader.Live. The next call tries again.
func (c *Cleaner) Expired(now int64) ([]catalog.Start, error) { return c.expired.expireAll(now) }

// expireAll applies the total retention to the local and the tiered records.
func (e *expiry) expireAll(now int64) ([]catalog.Start, error) {
	if err := e.expire(now); err != nil {
		return nil, err
	}
	all, err := e.catalog.Objects().AllLive()
	if err != nil {
		return nil, err
	}
	for _, objects := range all {
		e.expireTiered(objects, now)
	}
	// Return only the offsets that are ahead of their partition's current log start offset.
	return e.pendingStarts(func(partition uint32) (uint64, bool) {
		_, start, exists := e.catalog.Policy(partition)
		return start, exists
	}), nil
}

// expireTiered moves a partition's new log start offset past its oldest objects in tiered storage, if they have
// outlived retention.ms or tiering was turned off. Records imported from Kafka also expire by their own timestamps.
func (e *expiry) expireTiered(objects []catalog.Object, now int64) {
	partition := objects[0].Partition
	policy, _, _ := e.catalog.Policy(partition)
	retentionMillis := e.millis(&policy)
	lastExpiredIndex := e.expiredUpTo[retentionMillis]
	for i := range objects {
		o := &objects[i]
		tooOld := o.Index <= lastExpiredIndex // o.Index is the log entry with the object's last record
		if !tooOld && !policy.DropsObjects() && !importedExpired(o, &policy, now, retentionMillis) {
			return
		}
		e.newStarts[partition] = max(e.newStarts[partition], o.End)
	}
}

// ExpiredLocally applies local.retention.ms and local.retention.bytes at the time now, in Unix milliseconds. For each
// partition with records beyond these limits, it returns the offset before which they may move to tiered storage.
func (c *Cleaner) ExpiredLocally(now int64) ([]catalog.Start, error) {
	if err := c.expiredLocally.expire(now); err != nil {
		return nil, err
	}
	// Leave out the partitions whose local records already begin at the computed offset, or later.
	starts := c.expiredLocally.pendingStarts(func(partition uint32) (uint64, bool) {
		_, first, exists := c.catalog.PolicyAndLocalStart(partition)
		return first, exists
	})
	// If a topic used to be compacted, other nodes may have removed tombstones while this node still has older values
	// of their keys. Uploading these would bring the keys back, so the topic waits until this node has compacted them.
	return slices.DeleteFunc(starts, func(s catalog.Start) bool {
		topic, err := c.catalog.Compaction().Partition(s.Partition)
		return err != nil || !topic.MayTier(c.progress.compacted())
	}), nil
}

// expire applies retention by age and by size, and collects the resulting log start offsets in e.newStarts. The time is
// in milliseconds since 1970.
func (e *expiry) expire(now int64) error {
	// Start over in the first call, and whenever topic settings have changed.
	if settings := e.catalog.AppliedSettingsIndex(); e.newStarts == nil || e.settingsIndex != settings {
		e.settingsIndex = settings
		e.expiredUpTo = map[int64]uint64{}
		e.bytesAtLastCheck = map[uint32]uint64{}
		e.newStarts = map[uint32]uint64{}
		e.nextImportedCheck = map[uint32]int64{}
	}
	expired := e.expiredEntries(now)
	// The simulator needs a fixed order.
	for _, entries := range slices.SortedFunc(maps.Keys(expired), compareIndexRanges) {
		if err := e.expireOld(entries, expired[entries]); err != nil {
			return err
		}
	}
	for _, partition := range e.catalog.Oversized(e.bytes) {
		if err := e.expireOversized(partition); err != nil {
			return err
		}
	}
	maps.DeleteFunc(e.bytesAtLastCheck, func(number uint32, _ uint64) bool { return isDeleted(e.catalog, number) })
	return e.expireImported(now)
}

// pendingStarts returns the start offsets that retention has computed, but that have not taken effect yet, ordered by
// partition. It forgets those that a partition has reached, according to currentStart.
func (e *expiry) pendingStarts(currentStart func(partition uint32) (start uint64, exists bool)) []catalog.Start {
	var starts []catalog.Start
	for partition, start := range e.newStarts {
		if current, exists := currentStart(partition); !exists || current >= start {
			delete(e.newStarts, partition)
			continue
		}
		starts = append(starts, catalog.Start{Partition: partition, Offset: start})
	}
	slices.SortFunc(starts, func(a, b catalog.Start) int { return cmp.Compare(a.Partition, b.Partition) })
	return starts
}

// expiredEntries returns the ranges of log entries that have expired since the last check, each with the retention
// times (in milliseconds) to which it applies. For example, entries 101 to 200 may have just become a day old, and
// entries 901 to 950 an hour old. Ages are approximate, so similar retention times often get the same range, which the
// caller then scans only once.
func (e *expiry) expiredEntries(now int64) map[indexRange][]int64 {
	expired := map[indexRange][]int64{}
	stillUsed := map[int64]uint64{}
	for _, p := range e.catalog.Policies() {
		age := e.millis(&p)
		if age < 0 {
			continue // no limit
		}
		checkedUpTo := e.expiredUpTo[age]
		stillUsed[age] = checkedUpTo
		if lastExpired := e.catalog.Clock().LastIndexOlderThan(now, age); lastExpired > checkedUpTo {
			entries := indexRange{prevIndex: checkedUpTo, lastIndex: lastExpired}
			expired[entries] = append(expired[entries], age)
		}
	}
	e.expiredUpTo = stillUsed // drops the retention times that no topic uses any more
	return expired
}

// expireOld applies retention.ms. The given range of log entries has outlived each retention time in ages. For each
// partition with one of these times, expireOld moves the start offset in e.newStarts past its records in the range.
func (e *expiry) expireOld(entries indexRange, ages []int64) error {
	slices.Sort(ages)
	wanted := func(partition uint32) bool {
		p, _, exists := e.catalog.Policy(partition)
		_, found := slices.BinarySearch(ages, e.millis(&p))
		return exists && found
	}
	err := e.log.PartitionEnds(entries.prevIndex, entries.lastIndex, wanted, func(partition uint32, end uint64) {
		e.newStarts[partition] = max(e.newStarts[partition], end)
	})
	if err != nil {
		return err
	}
	for _, age := range ages {
		e.expiredUpTo[age] = entries.lastIndex
	}
	return nil
}

// expireOversized computes the new start offset of a partition that may exceed its size limit, and stores it in
// e.newStarts.
func (e *expiry) expireOversized(partition uint32) error {
	p, _, exists := e.catalog.Policy(partition)
	u, err := e.catalog.Usage(partition)
	limit := e.bytes(&p)
	if err != nil || !exists || limit < 0 {
		return nil // it was just deleted, or its settings were changed
	}
	// To save work, wait until 3 % of the limit has been appended since the last check.
	if last, ok := e.bytesAtLastCheck[partition]; ok && u.Bytes-last <= uint64(limit/32) {
		return nil
	}
	start, err := e.startForSize(partition, u, limit)
	if err != nil {
		return err
	}
	e.newStarts[partition] = max(e.newStarts[partition], start)
	e.bytesAtLastCheck[partition] = u.Bytes
	return nil
}

// startForSize returns the start offset at which a partition retains about this many bytes of its newest records.
// Unlike storage.Log.StartForSize, it also counts the partition's tiered objects.
func (e *expiry) startForSize(partition uint32, u catalog.Usage, bytes int64) (uint64, error) {
	start, err := e.log.StartForSize(partition, u.End, bytes)
	if err != nil {
		return 0, err
	}
	// List the tiered objects only now. If a batch moved from the log to the bucket during the search, the list has it.
	objects, err := e.catalog.Objects().Live(partition)
	if planted.Bug("retention ignores objects") { // a deliberate bug, only in test builds
		objects = nil
	}
	if len(objects) == 0 {
		return start, err
	}
	// If even the batch before start is not tiered, the untiered records alone fill the limit, and start is right.
	previousBatch, err := e.log.StartForSize(partition, start, 1) // going back by 1 byte finds that batch
	untieredFillLimit := objects.End() <= previousBatch && previousBatch < start
	if err != nil || untieredFillLimit {
		return start, err
	}
	// Otherwise keep all records that are not tiered, and add whole objects, newest first, until the limit is reached.
	untieredBytes, _, err := e.log.PartitionBytes(partition, objects.End(), u.End)
	start = min(objects.End(), u.End)
	remaining := bytes - untieredBytes
	for i := len(objects) - 1; i >= 0 && remaining > 0; i-- {
		if objects[i].First < u.End { // skip objects whose records were appended after the caller read u
			start = objects[i].First
			remaining -= objects[i].Size
		}
	}
	return start, err
}
