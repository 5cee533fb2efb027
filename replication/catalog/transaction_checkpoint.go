package catalog

import (
	"encoding/binary"
	"fmt"
	"math"
	"slices"

	"github.com/zue-log/zue/replication/internal/field"
	"github.com/zue-log/zue/replication/planted"
)

// MaxTransactionPartitions is the number of partitions that a transaction may have, so that it fits into one log entry
// of a metadata snapshot. The transaction coordinator must enforce it.
const MaxTransactionPartitions = 100_000

// rangeBytes is the approximate size that a transaction takes in a checkpoint for each of its partitions.
const rangeBytes = 25

// transactionState holds the open and aborted transactions for a checkpoint, a snapshot of the metadata that is spread
// over several log entries. They are captured with the checkpoint's first entry, and written in later ones.
type transactionState struct {
	open    []*openTransaction
	aborted []batchRange
}

func (s *transactionState) empty() bool { return len(s.open)+len(s.aborted) == 0 }

// checkpoint adds the open and aborted transactions to a checkpoint, which is a metadata snapshot that is written to
// the log in parts. They go into extra log entries (attachments) that accompany the first part.
func (t *transactionTable) checkpoint(d *checkpointDraft) {
	if !d.isFirstPart() {
		return
	}
	s := t.state()
	// The catalog drops aborted transactions once all nodes have removed their batches, and forgottenUpTo says up to
	// which entry it has done so. The checkpoint must save that index even if there are no transactions.
	if s.empty() && *t.forgottenUpTo.latest() == 0 {
		return
	}
	// Each call of this function yields one more log entry, until the snapshot is used up.
	d.attachments = append(d.attachments, func(maxBytes int) ([]byte, bool) {
		body := s.take(*t.forgottenUpTo.latest(), maxBytes)
		return body, s.empty()
	})
}

// checkpointBytes estimates the size of the transactions in a metadata snapshot. Each has one offset range per
// partition.
func (t *transactionTable) checkpointBytes() int {
	return rangeBytes * (t.open.numOpenRanges + len(t.aborted.all))
}

// state returns the open and aborted transactions as they will be once all entries in the log are committed. There is
// one exception: if an uncommitted entry says to forget old aborted transactions, they may still be listed.
func (t *transactionTable) state() *transactionState {
	// Apply the uncommitted batches and markers to a copy of the open transactions.
	next := transactionTable{open: newOpenSet(), aborted: newAbortedSet(nil)}
	for _, open := range t.open.byProducer {
		next.open.insert(*open)
	}
	for n := t.events.first(); n <= t.events.last(); n++ {
		next.apply(t.events.at(n))
	}
	// A deliberate bug, only in test builds.
	if planted.Bug("checkpoint without aborts") {
		return &transactionState{open: next.open.sorted()}
	}
	return &transactionState{next.open.sorted(), append(slices.Clip(t.aborted.all), next.aborted.all...)}
}

// restore replaces the open and aborted transactions that readers see with those in a snapshot.
func (t *transactionTable) restore(s *transactionState) {
	t.open, t.aborted = newOpenSet(), newAbortedSet(s.aborted)
	for _, open := range s.open {
		t.open.insert(*open)
	}
}

// take removes about maxBytes of transactions from the snapshot, and returns them as the body of a control entry.
// The entry also carries forgottenUpTo, the entry index up to which the catalog has dropped aborted transactions.
func (s *transactionState) take(forgottenUpTo uint64, maxBytes int) []byte {
	var encoded []byte
	var openCount uint64
	for ; len(s.open) > 0 && len(encoded) < maxBytes; s.open = s.open[1:] {
		encoded = s.open[0].appendTo(encoded)
		openCount++
	}
	for ; len(s.aborted) > 0 && len(encoded) < maxBytes; s.aborted = s.aborted[1:] {
		encoded = binary.AppendUvarint(encoded, uint64(s.aborted[0].id))
		encoded = s.aborted[0].appendTo(encoded)
	}
	header := field.AppendUvarints([]byte{controlTransactions}, forgottenUpTo, openCount)
	return append(header, encoded...)
}

// appendTo encodes an open transaction, with its offset range in each partition, for a metadata snapshot.
func (t *openTransaction) appendTo(dst []byte) []byte {
	dst = field.AppendUvarints(dst, uint64(t.producer), uint64(uint16(t.epoch)), t.firstGlobalOffset)
	dst = binary.AppendUvarint(dst, uint64(len(t.ranges)))
	for _, r := range t.ranges {
		dst = r.appendTo(dst)
	}
	return dst
}

// appendTo encodes the offsets and entry indexes that a transaction spans in one partition. It omits the producer id.
func (r *batchRange) appendTo(dst []byte) []byte {
	return field.AppendUvarints(dst, uint64(r.partition),
		r.firstOffset, r.lastBaseOffset-r.firstOffset, r.firstIndex, r.lastIndex-r.firstIndex)
}

// readRange decodes the offsets and entry indexes that a transaction spans in one partition.
func readRange(d *field.Reader, producer int64) batchRange {
	r := batchRange{producerPartition: producerPartition{producer, uint32(d.UvarintUpTo(math.MaxUint32))}}
	r.firstOffset = d.UvarintUpTo(maxOffset)
	r.lastBaseOffset = r.firstOffset + d.UvarintUpTo(maxOffset)
	r.firstIndex = d.UvarintUpTo(maxOffset)
	r.lastIndex = r.firstIndex + d.UvarintUpTo(maxOffset)
	return r
}

// addTransactions decodes a control entry with open and aborted transactions of a checkpoint, and queues them for
// loading.
func (t *transactionTable) addTransactions(e *entry) error {
	d := field.NewReader(e.Body[1:])
	forgotten := d.UvarintUpTo(e.Index) // aborted transactions up to this entry have been dropped
	var s transactionState
	for n := d.Uvarint(); n > 0 && !d.Failed(); n-- {
		open := &openTransaction{
			producer:          int64(d.UvarintUpTo(math.MaxInt64)),
			epoch:             int16(d.UvarintUpTo(math.MaxUint16)),
			firstGlobalOffset: d.Uvarint(),
		}
		for k := d.Uvarint(); k > 0 && !d.Failed(); k-- {
			open.ranges = append(open.ranges, &openRange{batchRange: readRange(&d, open.producer)})
		}
		s.open = append(s.open, open)
	}
	for d.Len() > 0 {
		s.aborted = append(s.aborted, readRange(&d, int64(d.UvarintUpTo(math.MaxInt64))))
	}
	if d.Failed() {
		return fmt.Errorf("%w: transactions of a checkpoint", ErrMalformed)
	}
	upTo := t.forgottenUpTo.change(e)
	*upTo = max(*upTo, forgotten)
	t.loadSteps.push(e, loadStep{transactionState: s})
	return nil
}

// loadStep is one step of loading transactions from a checkpoint. It holds the transactions in one log entry, and says
// whether that entry begins or completes the load.
type loadStep struct {
	first, last bool
	transactionState
}

// load collects the transactions in one entry of a checkpoint, and installs them after the last entry. It does nothing
// unless the catalog is loading that checkpoint.
func (t *transactionTable) load(step *loadStep) {
	if step.first {
		t.loading, t.eventsSinceCheckpoint = &transactionState{}, nil
	}
	if t.loading == nil {
		return
	}
	t.loading.open = append(t.loading.open, step.open...)
	t.loading.aborted = append(t.loading.aborted, step.aborted...)
	if step.last {
		t.finishLoading()
		// Some aborted transactions may have been dropped since the checkpoint began.
		t.forget(t.forgottenUpTo.committed)
	}
}

// finishLoading installs the transactions collected from a checkpoint, and replays the batches and markers that were
// committed since the checkpoint began.
func (t *transactionTable) finishLoading() {
	t.restore(t.loading)
	for i := range t.eventsSinceCheckpoint {
		t.apply(&t.eventsSinceCheckpoint[i])
	}
	t.loading, t.eventsSinceCheckpoint = nil, nil
	t.rebuildEpochs()
}
