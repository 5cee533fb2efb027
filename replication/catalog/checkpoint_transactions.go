package catalog

import (
	"encoding/binary"
	"fmt"
	"math"
	"slices"

	"github.com/zue-log/zue/replication/internal/field"
	"github.com/zue-log/zue/replication/internal/planted"
	"github.com/zue-log/zue/storage"
)

// MaxTransactionPartitions is the number of partitions that a transaction may have, so that it fits into one entry of a checkpoint. The
// writer of the markers must ensure that.
const MaxTransactionPartitions = 100_000

// rangeBytes is about the length of a range in a checkpoint.
const rangeBytes = 25

// transactionState has open transactions and aborted ranges as they were at the first part of a checkpoint. It is in entries of
// its own, which follow that part.
type transactionState struct {
	open    []*openTransaction
	aborted []batchRange
}

func (s *transactionState) empty() bool { return len(s.open)+len(s.aborted) == 0 }

// state returns a copy of the state after all added entries. It may have ranges that an added entry forgets.
func (t *transactions) state() *transactionState {
	next := transactions{open: newOpenSet(), aborted: newAbortedSet(nil)}
	for _, open := range t.open.byProducer {
		next.open.insert(*open)
	}
	for n := t.events.first(); n <= t.events.last(); n++ {
		next.apply(t.events.at(n))
	}
	if planted.Bug("checkpoint without aborts") {
		return &transactionState{open: next.open.sorted()}
	}
	return &transactionState{next.open.sorted(), append(slices.Clip(t.aborted.all), next.aborted.all...)}
}

// restore replaces the committed state.
func (t *transactions) restore(s *transactionState) {
	t.open, t.aborted = newOpenSet(), newAbortedSet(s.aborted)
	for _, open := range s.open {
		t.open.insert(*open)
	}
}

// take returns the body of a control entry with about maxBytes of the state, which loses them.
func (s *transactionState) take(forgotten uint64, maxBytes int) []byte {
	var b []byte
	count := uint64(0)
	for ; len(s.open) > 0 && len(b) < maxBytes; s.open, count = s.open[1:], count+1 {
		t := s.open[0]
		b = field.AppendUvarints(b, uint64(t.producer), uint64(uint16(t.epoch)), t.offset, uint64(len(t.ranges)))
		for _, r := range t.ranges {
			b = r.appendTo(b)
		}
	}
	for ; len(s.aborted) > 0 && len(b) < maxBytes; s.aborted = s.aborted[1:] {
		b = s.aborted[0].appendTo(binary.AppendUvarint(b, uint64(s.aborted[0].id)))
	}
	return append(field.AppendUvarints([]byte{controlTransactions}, forgotten, count), b...)
}

// appendTo appends the range without its producer.
func (r *batchRange) appendTo(dst []byte) []byte {
	return field.AppendUvarints(dst, uint64(r.partition), r.first, r.last-r.first, r.firstIndex, r.lastIndex-r.firstIndex)
}

func readRange(d *field.Reader, producer int64) batchRange {
	r := batchRange{pair: pair{producer, uint32(d.UvarintUpTo(math.MaxUint32))}, first: d.UvarintUpTo(maxOffset)}
	r.last = r.first + d.UvarintUpTo(maxOffset)
	r.firstIndex = d.UvarintUpTo(maxOffset)
	r.lastIndex = r.firstIndex + d.UvarintUpTo(maxOffset)
	return r
}

// addTransactions adds an entry with transactions of a checkpoint.
func (c *Catalog) addTransactions(e *storage.Entry) error {
	d := field.NewReader(e.Body[1:])
	forgotten := d.UvarintUpTo(e.Index)
	var s transactionState
	for n := d.Uvarint(); n > 0 && !d.Failed(); n-- {
		t := &openTransaction{producer: int64(d.UvarintUpTo(math.MaxInt64)), epoch: int16(d.UvarintUpTo(math.MaxUint16)), offset: d.Uvarint()}
		for k := d.Uvarint(); k > 0 && !d.Failed(); k-- {
			t.ranges = append(t.ranges, &openRange{batchRange: readRange(&d, t.producer)})
		}
		s.open = append(s.open, t)
	}
	for d.Len() > 0 {
		s.aborted = append(s.aborted, readRange(&d, int64(d.UvarintUpTo(math.MaxInt64))))
	}
	if d.Failed() {
		return fmt.Errorf("%w: transactions of a checkpoint", ErrMalformed)
	}
	c.added.forgotten = max(c.added.forgotten, forgotten)
	c.addControl(e.Index).transactions = s
	return nil
}

// commitControl applies a control entry. before is the summary before it.
func (t *transactions) commitControl(op *control, before *summary) {
	if op.firstPart && !before.complete {
		t.loading, t.later = &transactionState{}, nil
	}
	if s := t.loading; s != nil {
		s.open, s.aborted = append(s.open, op.transactions.open...), append(s.aborted, op.transactions.aborted...)
	}
	loaded := t.loading != nil && op.after.complete
	if loaded {
		t.finishLoading()
	}
	if loaded || op.after.forgotten > before.forgotten {
		t.forget(op.after.forgotten)
	}
}

// finishLoading continues the state in a checkpoint with the events since.
func (t *transactions) finishLoading() {
	t.restore(t.loading)
	for i := range t.later {
		t.apply(&t.later[i])
	}
	t.loading, t.later = nil, nil
	t.findEpochs()
}
