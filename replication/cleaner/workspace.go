package cleaner

import (
	"cmp"
	"errors"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/replication/watermark"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// workspace is what all parts of a cleaner share. Except for progress, only Run changes it.
type workspace struct {
	log      *storage.Log
	opts     Options
	view              // the time and the cleaning limits, cached for one run
	progress progress // how far the log is cleaned, as published to other goroutines
	ledger   ledger   // how far each topic is compacted, in full detail

	lowOnSpace     bool            // disk space is short
	failedSegments map[uint64]bool // the segments that could not be cleaned in this run, by their last entry index
	firstErr       error           // the first error of such a segment
	unpaced        int             // bytes processed since the last call of the rate limiter, Options.Pace
	paceErr        error           // the result of that call
}

// cleanableIndex returns the entry index up to which the log may be cleaned. The leader must have permitted that, and
// the entries must be committed. Those from State.KeepFromIndex on must stay, because the node rebuilds its metadata
// from them after a crash.
func (w *workspace) cleanableIndex() uint64 {
	return w.catalog.Watermarks().CleanableIndex(w.log.State().KeepFromIndex, w.log.Metrics().CommittedIndex)
}

// compactionIsBehindCluster reports whether this node has yet to compact entries in which other nodes may already have
// removed tombstones.
func (w *workspace) compactionIsBehindCluster() bool {
	return w.watermarks.MustCompactUpTo(w.progress.compacted()) > 0
}

// logUnlessFatal returns err if it must end the cleaner's run. If the cleaner can continue with other segments, it logs
// and remembers the error instead, and returns nil.
func (w *workspace) logUnlessFatal(err error) (fatal error) {
	switch {
	case err == nil:
		return nil
	case w.paceErr != nil, errors.Is(err, catalog.ErrStillLoading), errors.Is(err, errCompactionStale),
		errors.Is(err, storage.ErrClosed), errors.Is(err, storage.ErrFailed), errors.Is(err, storage.ErrReadOnly):
		return err
	}
	w.opts.Logger.Warn("could not clean a part of the log", "err", err)
	if damage := storage.DamageIn(err); damage != nil && w.opts.Damaged != nil {
		w.opts.Damaged(damage)
	}
	w.firstErr = cmp.Or(w.firstErr, err)
	return nil
}

// throttle counts n bytes of I/O, and calls Options.Pace about once per MiB to throttle the cleaner.
func (w *workspace) throttle(n int) error {
	w.unpaced += n
	if w.unpaced < 1<<20 || w.opts.Pace == nil {
		return nil
	}
	n, w.unpaced = w.unpaced, 0
	w.paceErr = w.opts.Pace(n)
	return w.paceErr
}

// clampTimeLimit clamps a time limit for cleaning, such as segment.ms, to the range from Options.MinBound to
// maxTimeLimit.
func (w *workspace) clampTimeLimit(millis int64) int64 {
	// At least 2 ms, so that half of the limit, after which work is due, is not 0.
	return min(max(millis, w.opts.MinBound.Milliseconds(), 2), maxTimeLimit)
}

// compactionTimeLimit returns the milliseconds from when compaction may remove a record of a topic until it must have
// done so: max.compaction.lag.ms minus min.compaction.lag.ms. The result is at least a quarter of the minimum lag,
// because compactions would otherwise run constantly if the two settings are close.
func (w *workspace) compactionTimeLimit(p *catalog.Policy) int64 {
	return w.clampTimeLimit(max(p.MaxCompactionLagMillis-p.MinCompactionLagMillis, p.MinCompactionLagMillis/4))
}

// defaultCompactionTimeLimit returns the milliseconds allowed for compacting a topic that has the default settings.
func (w *workspace) defaultCompactionTimeLimit() int64 {
	return w.compactionTimeLimit(new(w.catalog.Defaults()))
}

// shortestErasureTimeLimit returns the shortest effective segment.ms of all topics. That is the time allowed for
// erasing bytes whose topic is unknown.
func (w *workspace) shortestErasureTimeLimit() int64 {
	least := int64(maxTimeLimit)
	for _, p := range w.catalog.Policies() {
		least = min(least, w.clampTimeLimit(p.SegmentMillis))
	}
	return least
}

// view caches the time and the cleaning limits from the catalog for one run of the cleaner.
type view struct {
	catalog *catalog.Reader
	// These change only in refresh.
	now        int64                        // the time that the leader last recorded in the log; a lower bound
	watermarks watermark.View               // how far the cluster permits cleaning
	older      map[int64]uint64             // by age in milliseconds: the index up to which all entries are that old
	permitted  map[int64]watermark.PerTopic // by delete.retention.ms: the index up to which tombstones may go
}

// refresh reads the current time and cleaning limits from the catalog, and clears the cached results.
func (v *view) refresh() {
	v.now, _ = v.catalog.Clock().Time() // the log records the time as a range; use its start, so nothing expires early
	v.watermarks = v.catalog.Watermarks()
	v.older = map[int64]uint64{}
	v.permitted = map[int64]watermark.PerTopic{}
}

// fate says whether readers need a batch.
type fate uint8

// The cleaner's verdicts on whether readers need a batch.
const (
	undecided fate = iota // the batch reaches beyond the last stable offset
	needed                // readers may still read the batch
	unneeded              // it is before the log start offset, of a deleted topic, aborted, empty, or tiered
)

// classifyBatch decides whether readers still need a batch. The error wraps catalog.ErrStillLoading if the catalog
// cannot tell, because the node has reset it in order to copy the log from another node.
func (v *view) classifyBatch(row batch.Row, body []byte) (fate, error) {
	_, localStart, exists := v.catalog.PolicyAndLocalStart(row.Partition)
	partition, err := v.catalog.View(row.Partition)
	batchEnd := row.Offset + uint64(row.Count)
	switch {
	case errors.Is(err, catalog.ErrUnknown):
		return unneeded, nil // its topic was deleted
	case err == nil && batchEnd <= max(localStart, partition.Start):
		return unneeded, nil // it is in tiered storage, or below the log start offset
	case err != nil || !exists:
		return undecided, catalog.ErrStillLoading
	}
	aborted, err := partition.Aborted(row.Partition, row.Offset, body)
	if planted.Bug("aborted record kills") { // a deliberate bug, only in test builds
		aborted = false
	}
	switch {
	case aborted, len(body) >= batch.HeaderSize && batch.IsEmpty(body):
		return unneeded, nil
	case err != nil, batchEnd > partition.LastStableOffset:
		return undecided, err // its transaction may still be open
	}
	return needed, nil
}

// isDeleted reports whether a partition was deleted. It returns false while the catalog is loading, and may just not
// know the partition yet. One call of Usage checks both, because the load could finish between two separate checks.
func isDeleted(topics *catalog.Reader, partition uint32) bool {
	_, err := topics.Usage(partition)
	return errors.Is(err, catalog.ErrUnknown)
}

// olderThan returns an index up to which all log entries are at least ageMillis old. It caches the result.
func (v *view) olderThan(ageMillis int64) uint64 {
	index, ok := v.older[ageMillis]
	if !ok {
		index = v.catalog.Clock().LastIndexOlderThan(v.now, ageMillis)
		v.older[ageMillis] = index
	}
	return index
}

// pastMinLagUpTo returns the entry index up to which a topic's min.compaction.lag.ms allows compaction.
func (v *view) pastMinLagUpTo(t *catalog.Compactable) uint64 {
	if t.Policy.MinCompactionLagMillis <= 0 {
		return none // no limit
	}
	oldEnoughUpTo := v.olderThan(t.Policy.MinCompactionLagMillis)
	// If the lag used to be shorter, other nodes may have removed tombstones that now count as too young. This node
	// must still compact that far, or it would keep the values that those tombstones have deleted.
	return max(oldEnoughUpTo, t.MustCompactUpTo(v.watermarks.Limits))
}

// permittedTombstones returns the entry index up to which the cluster permits removing each topic's tombstones, given
// their delete.retention.ms. It caches the result.
func (v *view) permittedTombstones(retentionMillis int64) watermark.PerTopic {
	if cached, ok := v.permitted[retentionMillis]; ok {
		return cached
	}
	// A tombstone's age counts from when all nodes had compacted up to it.
	expiredUpTo := v.catalog.Clock().PastTombstoneLimit(v.now, retentionMillis)
	if planted.Bug("tombstone ages from append") { // a deliberate bug, only in test builds
		expiredUpTo = watermark.NewPerTopic(v.olderThan(retentionMillis))
	}
	// v.watermarks is the permission from the start of this run, before the caller read the topic's settings. With a
	// newer permission than settings, the caller could miss a change of cleanup.policy.
	permitted := v.watermarks.PermittedTombstones(v.catalog.SavedCleaningState(), expiredUpTo)
	v.permitted[retentionMillis] = permitted
	return permitted
}
