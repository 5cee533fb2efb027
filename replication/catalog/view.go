package catalog

import (
	"cmp"
	"fmt"
	"math"
	"sync"

	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/storage/batch"
)

// Outcomes knows the aborted batches. A reader must get it before it reads the batches. It may be used concurrently.
type Outcomes struct {
	mu      *sync.RWMutex // of the catalog
	aborted *abortedSet   // nil: the catalog does not know all
}

// outcomes returns the present outcomes. The caller holds the lock.
func (s *tables) outcomes() Outcomes {
	if !s.watermarks().KnowsOutcomes(s.durable) {
		return Outcomes{}
	}
	return Outcomes{&s.mu, s.transactions.aborted}
}

// CoversLog reports whether the catalog is complete, knows each aborted batch in the node's log, and the object of each batch that has left
// it. Only then can a snapshot of the log be restored.
func (r *Reader) CoversLog() bool {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return r.outcomes().aborted != nil && !r.lacksObjects()
}

// Aborted reports whether the batch that begins at an offset of a partition belongs to an aborted transaction. The error wraps
// [ErrIncomplete] if the batch is transactional, and the node cannot tell.
func (o Outcomes) Aborted(partition uint32, offset uint64, body []byte) (bool, error) {
	if !batch.Transactional(body) {
		return false, nil
	}
	if o.aborted == nil {
		return false, fmt.Errorf("outcome of a transaction: %w", ErrIncomplete)
	}
	o.mu.RLock()
	defer o.mu.RUnlock()
	return o.aborted.has(pair{batch.ProducerID(body), partition}, offset), nil
}

// WithoutAborted is a [storage.KeepFunc] that removes aborted batches. Its error is that of Aborted.
func (o Outcomes) WithoutAborted(_ uint64, row batch.Row, body []byte) ([]byte, error) {
	if aborted, err := o.Aborted(row.Partition, row.Offset, body); aborted || err != nil {
		return nil, err
	}
	return body, nil
}

// AbortedAfter returns the first entry after an index that may have an aborted batch, or 0 if it knows none. It visits all ranges.
func (o Outcomes) AbortedAfter(index uint64) (first uint64) {
	if o.aborted == nil {
		return 0
	}
	o.mu.RLock()
	ranges := o.aborted.all
	o.mu.RUnlock()
	for _, r := range ranges {
		if from := max(r.firstIndex, index+1); from <= r.lastIndex {
			first = min(cmp.Or(first, from), from)
		}
	}
	return first
}

// View describes a partition at one moment.
type View struct {
	Usage
	// Stable is the stable end: the first offset of the oldest open transaction, or else End. It is at least Start.
	Stable uint64
	// Outcomes is final for the batches before Stable.
	Outcomes
}

// View returns the view of a partition, or an error of [Reader.Usage].
func (r *Reader) View(partition uint32) (View, error) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	p := r.topics.get(partition, applied)
	switch {
	case p != nil:
		u := Usage{*r.topics.start(partition), p.applied.end, p.applied.bytes}
		if planted.Bug("open records visible") {
			return View{u, u.End, r.outcomes()}, nil
		}
		return View{u, max(u.Start, min(u.End, r.transactions.open.firstOpen(partition).first)), r.outcomes()}, nil
	case !r.log.complete():
		return View{}, ErrIncomplete
	}
	return View{}, ErrUnknown
}

// LogView describes the whole log at one moment.
type LogView struct {
	// Up to index Decided, no entry has a batch of an open transaction.
	Decided uint64
	// FirstOpen is the global offset of the first entry with such a batch, or math.MaxUint64.
	FirstOpen uint64
	// Outcomes is final for the entries up to Decided.
	Outcomes
}

// LogView returns the view of the whole log. It visits all open transactions.
func (r *Reader) LogView() LogView {
	r.mu.RLock()
	defer r.mu.RUnlock()
	v := LogView{r.log.applied, math.MaxUint64, r.outcomes()}
	if v.aborted == nil {
		v.Decided = 0
	}
	for _, t := range r.transactions.open.byProducer {
		if len(t.ranges) > 0 {
			v.Decided, v.FirstOpen = min(v.Decided, t.ranges[0].firstIndex-1), min(v.FirstOpen, t.offset)
		}
	}
	return v
}
