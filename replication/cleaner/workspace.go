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
	o        Options
	view              // the time and the cleaning limits, cached for one run
	progress progress // how far the log is cleaned, as published to other goroutines
	ledger   ledger   // how far each topic is compacted, in full detail

	lowOnSpace bool            // disk space is short
	failed     map[uint64]bool // the segments that could not be cleaned in this run, by the index of their last entry
	firstErr   error           // the first error of such a segment
	unpaced    int             // bytes processed since the last call of the rate limiter, Options.Pace
	paceErr    error           // the result of that call
}

// cleanableIndex returns the entry index up to which the log may be cleaned. The leader must have permitted that, and
// the entries must be committed. Those from State.KeepFromIndex on must stay, because the node rebuilds its metadata
// from them after a crash.
func (w *workspace) cleanableIndex() uint64 {
	return w.catalog.Watermarks().CleanableIndex(w.log.State().KeepFromIndex, w.log.Metrics().CommittedIndex)
}

// tolerate decides whether the cleaner can continue with other segments after an error. If it can, the error is logged
// and remembered. If not, the error is returned as the second result. The first result says whether there was any
// error.
func (w *workspace) tolerate(err error) (failed bool, fatal error) {
	switch {
	case err == nil:
		return false, nil
	case w.paceErr != nil, errors.Is(err, catalog.ErrStillLoading), errors.Is(err, errCompactionStale),
		errors.Is(err, storage.ErrClosed), errors.Is(err, storage.ErrFailed), errors.Is(err, storage.ErrReadOnly):
		return true, err
	}
	w.o.Logger.Warn("could not clean a part of the log", "err", err)
	if damage := storage.DamageIn(err); damage != nil && w.o.Damaged != nil {
		w.o.Damaged(damage)
	}
	w.firstErr = cmp.Or(w.firstErr, err)
	return true, nil
}

// throttle counts n bytes of I/O, and calls Options.Pace about once per MiB to throttle the cleaner.
func (w *workspace) throttle(n int) error {
	w.unpaced += n
	if w.unpaced < 1<<20 || w.o.Pace == nil {
		return nil
	}
	n, w.unpaced = w.unpaced, 0
	w.paceErr = w.o.Pace(n)
	return w.paceErr
}

// clampTimeLimit clamps a time limit for cleaning, such as segment.ms, to the range from Options.MinBound to maxBound.
func (w *workspace) clampTimeLimit(millis int64) int64 {
	// At least 2 ms, so that half of the limit, after which work is due, is not 0.
	return min(max(millis, w.o.MinBound.Milliseconds(), 2), maxBound)
}

// compactionBound returns the milliseconds from when compaction may remove a record of a topic until it must have done
// so: max.compaction.lag.ms minus min.compaction.lag.ms. The result is at least a quarter of the minimum lag, because
// compactions would otherwise run constantly if the two settings are close.
func (w *workspace) compactionBound(p *catalog.Policy) int64 {
	return w.clampTimeLimit(max(p.MaxCompactionLagMillis-p.MinCompactionLagMillis, p.MinCompactionLagMillis/4))
}

// defaultCompactionBound returns the milliseconds allowed for compacting a topic that has the default settings.
func (w *workspace) defaultCompactionBound() int64 {
	return w.compactionBound(new(w.catalog.Defaults()))
}

// shortestErasureBound returns the shortest effective segment.ms of all topics. That is the time allowed for erasing
// bytes whose topic is unknown.
func (w *workspace) shortestErasureBound() int64 {
	least := int64(maxBound)
	for _, p := range w.catalog.Policies() {
		least = min(least, w.clampTimeLimit(p.SegmentMillis))
	}
	return least
}

// view caches the time and the cleaning limits from the catalog for one run of the cleaner.
type view struct {
	catalog *catalog.Reader
	// These change only in refresh.
	now        int64                        // the time that the leader last recorded in the log, in milliseconds since 1970 (a lower bound)
	watermarks watermark.View               // how far the cluster permits cleaning
	older      map[int64]uint64             // by age in milliseconds: the index up to which all entries are that old
	permitted  map[int64]watermark.PerTopic // by delete.retention.ms: the index up to which tombstones may go
}

// refresh reads the current time and cleaning limits from the catalog, and clears the cached results.
func (v *view) refresh() {
	v.now, _ = v.catalog.Clock().Time() // the log records the time as a range; use its start, so nothing expires early
	v.watermarks = v.catalog.Watermarks()
	v.older, v.permitted = map[int64]uint64{}, map[int64]watermark.PerTopic{}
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
	// first is the partition's first offset that the node must keep on its own disk.
	_, first, exists := v.catalog.PolicyAndLocalStart(row.Partition)
	partition, err := v.catalog.View(row.Partition)
	switch end := row.Offset + uint64(row.Count); {
	case errors.Is(err, catalog.ErrUnknown), err == nil && end <= max(first, partition.Start):
		return unneeded, nil // its topic was deleted, or it is below the log start offset, or in tiered storage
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
	case err != nil, row.Offset+uint64(row.Count) > partition.LastStableOffset:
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
	// If the lag was shorter earlier, other nodes may have removed tombstones that now count as too young. This node
	// must still compact that far (t.MustCompactUpTo), so that it does not keep the values that those tombstones have
	// deleted.
	return max(v.olderThan(t.Policy.MinCompactionLagMillis), t.MustCompactUpTo(v.watermarks.Limits))
}

// permittedTombstones returns the entry index up to which the cluster permits removing each topic's tombstones,
// assuming a delete.retention.ms of ageMillis. It caches the result.
//
// The result never exceeds what the cluster permitted when this cleaning cycle began. That matters because the caller
// combines it with topic settings that it has read since then. A permission that is newer than the settings could make
// it miss a change of cleanup.policy.
func (v *view) permittedTombstones(ageMillis int64) watermark.PerTopic {
	permitted, ok := v.permitted[ageMillis]
	if !ok {
		// A tombstone's age counts from when all nodes had compacted up to it. (The planted bug, which exists only in
		// test builds, counts from its append.)
		aged := v.catalog.Clock().PastTombstoneLimit(v.now, ageMillis)
		if planted.Bug("tombstone ages from append") {
			aged = watermark.NewPerTopic(v.olderThan(ageMillis))
		}
		permitted = v.watermarks.PermittedTombstones(v.catalog.SavedCleaningState(), aged)
		v.permitted[ageMillis] = permitted
	}
	return permitted
}
