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
	log *storage.Log
	o   Options
	view
	progress progress
	ledger   ledger

	urgent  bool            // disk space is short
	failed  map[uint64]bool // the last entries of the segments that could not be cleaned in this run
	problem error           // the first reason for that
	unpaced int             // bytes since the last call of Pace
	stopped error           // of Pace
}

// limit returns the index up to which the log may be cleaned.
func (w *workspace) limit() uint64 {
	return w.catalog.Watermarks().Cleanable(w.log.State().Keep, w.log.Metrics().CommittedIndex)
}

// tolerate returns err if Run must end with it. Otherwise, it reports whether there was an error, and Run goes on.
func (w *workspace) tolerate(err error) (failed bool, fatal error) {
	switch {
	case err == nil:
		return false, nil
	case w.stopped != nil, errors.Is(err, catalog.ErrIncomplete), errors.Is(err, errOvertaken),
		errors.Is(err, storage.ErrClosed), errors.Is(err, storage.ErrFailed), errors.Is(err, storage.ErrReadOnly):
		return true, err
	}
	w.o.Logger.Warn("could not clean a part of the log", "err", err)
	if damage := storage.DamageIn(err); damage != nil && w.o.Damaged != nil {
		w.o.Damaged(damage)
	}
	w.problem = cmp.Or(w.problem, err)
	return true, nil
}

// pace calls Options.Pace if enough bytes were read or written.
func (w *workspace) pace(n int) error {
	if w.unpaced += n; w.unpaced < 1<<20 || w.o.Pace == nil {
		return nil
	}
	n, w.unpaced = w.unpaced, 0
	w.stopped = w.o.Pace(n)
	return w.stopped
}

// bound returns the bound that applies for a setting.
func (w *workspace) bound(millis int64) int64 {
	return min(max(millis, w.o.MinBound.Milliseconds(), 2), maxBound)
}

// compactionBound returns the time from when compaction may remove a record of a topic until it must have done so. It leaves
// room after a min.compaction.lag.ms that is close to the maximum, or above it. Otherwise compactions would never pause.
func (w *workspace) compactionBound(p *catalog.Policy) int64 {
	return w.bound(max(p.MaxCompactionLagMillis-p.MinCompactionLagMillis, p.MinCompactionLagMillis/4))
}

// defaultCompactionBound is compactionBound for a topic without settings.
func (w *workspace) defaultCompactionBound() int64 {
	return w.compactionBound(new(w.catalog.Defaults()))
}

// anyRemoved returns the bound for bytes that may be removed records of any topic.
func (w *workspace) anyRemoved() int64 {
	least := int64(maxBound)
	for _, p := range w.catalog.Policies() {
		least = min(least, w.bound(p.SegmentMillis))
	}
	return least
}

// view has answers of the catalog.
type view struct {
	catalog *catalog.Reader
	// These change only in refresh.
	now        int64 // a lower estimate, from the newest clock entry
	watermarks watermark.View
	older      map[int64]uint64             // results of olderThan
	permitted  map[int64]watermark.PerTopic // results of permittedTombstones
}

// refresh gets the state of the catalog.
func (v *view) refresh() {
	v.now, _ = v.catalog.Clock().Time()
	v.watermarks = v.catalog.Watermarks()
	v.older, v.permitted = map[int64]uint64{}, map[int64]watermark.PerTopic{}
}

// fate says whether readers need a batch.
type fate uint8

const (
	undecided fate = iota // it is not before the stable end
	needed
	unneeded // it is before the start of its partition, of a deleted topic, aborted, empty, or in the bucket
)

// judge returns the fate of a batch. The error wraps catalog.ErrIncomplete if the catalog cannot tell,
// because the node has emptied it to copy the log.
func (v *view) judge(row batch.Row, body []byte) (fate, error) {
	_, first, exists := v.catalog.Stored(row.Partition)
	partition, err := v.catalog.View(row.Partition)
	switch end := row.Offset + uint64(row.Count); {
	case errors.Is(err, catalog.ErrUnknown), err == nil && end <= max(first, partition.Start):
		return unneeded, nil
	case err != nil || !exists:
		return undecided, catalog.ErrIncomplete
	}
	aborted, err := partition.Aborted(row.Partition, row.Offset, body)
	if planted.Bug("aborted record kills") {
		aborted = false
	}
	switch {
	case aborted, len(body) >= batch.HeaderSize && batch.IsEmpty(body):
		return unneeded, nil
	case err != nil, row.Offset+uint64(row.Count) > partition.Stable:
		return undecided, err
	}
	return needed, nil
}

// isDeleted reports whether a partition was deleted. The catalog may become complete at any time, so it must answer at once.
func isDeleted(topics *catalog.Reader, partition uint32) bool {
	_, err := topics.Usage(partition)
	return errors.Is(err, catalog.ErrUnknown)
}

// olderThan is catalog.ClockReader.OlderThan.
func (v *view) olderThan(age int64) uint64 {
	index, ok := v.older[age]
	if !ok {
		index = v.catalog.Clock().OlderThan(v.now, age)
		v.older[age] = index
	}
	return index
}

// oldEnough returns the last entry whose records of a topic have reached its min.compaction.lag.ms. Up to the limit for tombstones,
// the lag does not count: other nodes have compacted that far, perhaps before the lag was raised.
func (v *view) oldEnough(t *catalog.Compactable) uint64 {
	if t.Policy.MinCompactionLagMillis <= 0 {
		return none
	}
	return max(v.olderThan(t.Policy.MinCompactionLagMillis), t.Required(v.watermarks.Limits))
}

// permittedTombstones says how far the cluster lets tombstones go in topics with this delete.retention.ms. The result is limited
// by v.watermarks, so it is not newer than any topic that the catalog has described since refresh.
func (v *view) permittedTombstones(age int64) watermark.PerTopic {
	permitted, ok := v.permitted[age]
	if !ok {
		aged := v.catalog.Clock().AgedTombstones(v.now, age)
		if planted.Bug("tombstone ages from append") {
			aged = watermark.NewPerTopic(v.olderThan(age))
		}
		permitted = v.watermarks.PermittedTombstones(v.catalog.Durable(), aged)
		v.permitted[age] = permitted
	}
	return permitted
}
