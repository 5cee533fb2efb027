package catalog

import (
	"fmt"
	"math"
	"sync"

	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/storage/batch"
)

// Outcomes tells which batches belong to aborted transactions. Obtain it before reading the batches, because the
// catalog forgets a transaction once its batches are gone from the disks. It is safe for concurrent use.
type Outcomes struct {
	mu      *sync.RWMutex // of the catalog
	aborted *abortedSet   // nil if the catalog does not know all aborted transactions
}

// known reports whether o can tell for every batch in the log whether its transaction was aborted.
func (o Outcomes) known() bool { return o.aborted != nil }

// outcomes returns the current set of aborted transactions, or the zero value if the log may contain aborted batches
// that the catalog cannot recognize. The caller holds the lock.
func (s *tables) outcomes() Outcomes {
	if !s.watermarks().KnowsAllAborts(s.savedCleaning) {
		return Outcomes{}
	}
	return Outcomes{&s.mu, s.transactions.aborted}
}

// CoversLog reports whether the catalog is fully loaded, recognizes every aborted batch in the node's log, and knows
// the tiered object of every batch that has moved to the bucket. Only then can a snapshot of the log be restored.
func (r *Reader) CoversLog() bool {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return r.outcomes().known() && !r.missingObjects()
}

// Aborted reports whether the batch that begins at an offset of a partition belongs to an aborted transaction. The
// error wraps [ErrStillLoading] if the batch is transactional, and the node cannot tell.
func (o Outcomes) Aborted(partition uint32, offset uint64, body []byte) (bool, error) {
	if !batch.Transactional(body) {
		return false, nil
	}
	if !o.known() {
		return false, fmt.Errorf("outcome of a transaction: %w", ErrStillLoading)
	}
	o.mu.RLock()
	defer o.mu.RUnlock()
	return o.aborted.has(producerPartition{batch.ProducerID(body), partition}, offset), nil
}

// WithoutAborted is a filter for rewriting segments. It returns nil for a batch of an aborted transaction, and any
// other batch unchanged. It fails like [Outcomes.Aborted].
func (o Outcomes) WithoutAborted(_ uint64, row batch.Row, body []byte) ([]byte, error) {
	if aborted, err := o.Aborted(row.Partition, row.Offset, body); aborted || err != nil {
		return nil, err
	}
	return body, nil
}

// NextAbortedIndex returns the index of the first log entry after index that may contain an aborted batch, or 0 if none
// is known. It scans all aborted transactions.
func (o Outcomes) NextAbortedIndex(index uint64) (first uint64) {
	if !o.known() {
		return 0
	}
	o.mu.RLock()
	ranges := o.aborted.all
	o.mu.RUnlock()
	for _, r := range ranges {
		candidate := max(r.firstIndex, index+1)
		if candidate <= r.lastIndex && (first == 0 || candidate < first) {
			first = candidate
		}
	}
	return first
}

// View is a consistent snapshot of a partition's offsets and aborted transactions.
type View struct {
	Usage
	// LastStableOffset is the first offset of the oldest open transaction, or else End. It is at least
	// Start.
	LastStableOffset uint64
	// Outcomes tells which batches are aborted. The answer is final for the batches before LastStableOffset.
	Outcomes
	// Removal is the zero value if the partition has lost no record since [SafeDefaultsLevel].
	Removal Removal
	// OpenProducer is the producer id of the oldest open transaction. It is valid only if LastStableOffset < End.
	OpenProducer int64
}

// View returns a snapshot of a partition's offsets and aborted transactions. It fails like [Reader.Usage].
func (r *Reader) View(partition uint32) (View, error) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	p := partitionFor(r, partition)
	switch {
	case p != nil:
		u := Usage{*r.topics.logStartOffset(partition), p.committed.endOffset, p.committed.bytes}
		if planted.Bug("open records visible") {
			return View{u, u.End, r.outcomes(), r.removals.byPartition[partition], 0}, nil
		}
		// The last stable offset is where the oldest open transaction begins, clamped to the partition's offsets.
		oldest := r.transactions.open.firstOpen(partition)
		lastStable := max(u.Start, min(u.End, oldest.firstOffset))
		return View{u, lastStable, r.outcomes(), r.removals.byPartition[partition], oldest.id}, nil
	case !r.log.fullyLoaded():
		return View{}, ErrStillLoading
	}
	return View{}, ErrUnknown
}

// LogView is a consistent snapshot of the state of transactions across all partitions.
type LogView struct {
	// LastStableIndex is the entry index up to which every transactional batch is known to be committed or aborted.
	LastStableIndex uint64
	// FirstOpenGlobalOffset is the offset, counted across all partitions, of the first entry with a batch of an open
	// transaction. It is math.MaxUint64 if there is none.
	FirstOpenGlobalOffset uint64
	// Outcomes tells which batches are aborted. The answer is final for the entries up to LastStableIndex.
	Outcomes
}

// LogView returns the state of the transactions in all partitions: the entry index up to which all have ended, the
// log-wide offset at which the oldest open one begins, and which ones were aborted. It scans all open transactions.
func (r *Reader) LogView() LogView {
	r.mu.RLock()
	defer r.mu.RUnlock()
	v := LogView{LastStableIndex: r.log.appliedIndex, FirstOpenGlobalOffset: math.MaxUint64, Outcomes: r.outcomes()}
	if !v.Outcomes.known() {
		v.LastStableIndex = 0 // the catalog does not know all aborted transactions, so no outcome is certain
	}
	for _, t := range r.transactions.open.byProducer {
		if len(t.ranges) > 0 {
			v.LastStableIndex = min(v.LastStableIndex, t.ranges[0].firstIndex-1)
			v.FirstOpenGlobalOffset = min(v.FirstOpenGlobalOffset, t.firstGlobalOffset)
		}
	}
	return v
}
