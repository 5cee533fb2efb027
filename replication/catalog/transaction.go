package catalog

import (
	"cmp"
	"maps"
	"math"
	"slices"

	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/storage/batch"
)

// batchRange is the range of offsets and log entries that one transaction's batches span in one partition.
type batchRange struct {
	producerPartition                  // the producer id and the partition
	firstOffset, lastBaseOffset uint64 // base offsets of the transaction's first and last batch
	firstIndex, lastIndex       uint64 // indexes of the log entries with these two batches
}

// openRange locates the batches of an open transaction in one partition. When the transaction ends, the range is only
// flagged, and is removed later.
type openRange struct {
	batchRange
	ended bool
}

// openTransaction is a transaction that has not ended.
type openTransaction struct {
	producer          int64
	epoch             int16
	ranges            []*openRange          // in the order of their first batches
	byPartition       map[uint32]*openRange // the same, by partition
	firstGlobalOffset uint64                // global offset of the entry with its first batch
	damaged           bool                  // it may have lost entries, so even a commit counts as an abort
}

// transactionEvent is something in the log that affects a transaction: a marker that begins, commits or aborts it or,
// if Kind is 0, one of its batches.
type transactionEvent struct {
	Marker
	index uint64 // of the log entry

	// These fields are set only for a batch.
	partition    uint32
	offset       uint64 // the batch's offset in its partition
	globalOffset uint64 // its entry's offset, counted across all partitions
}

// isBatch reports whether the event is a batch of records, rather than a marker that begins or ends a transaction.
func (e *transactionEvent) isBatch() bool { return e.Kind == 0 }

// openSet holds the transactions that are open at one position of the log.
type openSet struct {
	byProducer map[int64]*openTransaction
	// byPartition lists the offset ranges of the transactions in each partition, oldest first. The range of an ended
	// transaction stays until the partition gets a new one, so that a commit need not update this map.
	byPartition                   map[uint32][]*openRange
	numOpenRanges, numEndedRanges int  // numbers of open and of ended ranges in byPartition
	logLostEntries                bool // the log is being salvaged, and has lost earlier entries
}

// maxEnded is how many offset ranges of ended transactions may accumulate among the open ones before they are all
// removed. Removing them lazily keeps commits cheap.
const maxEnded = 1 << 14

// newOpenSet returns an empty set of open transactions.
func newOpenSet() openSet {
	return openSet{byProducer: map[int64]*openTransaction{}, byPartition: map[uint32][]*openRange{}}
}

// apply updates the open transactions with a batch or a marker. If the event ends a transaction, apply returns that
// transaction's range in each partition, and whether it was aborted.
func (s *openSet) apply(e *transactionEvent) (ended []*openRange, aborted bool) {
	if e.isBatch() {
		s.addBatch(e)
		return nil, false
	}
	// Any marker ends the producer's open transaction. Even a Begin does, if damage has destroyed the marker before it.
	// A transaction that may have lost entries counts as aborted.
	if t := s.byProducer[e.Producer]; t != nil {
		s.remove(t)
		ended = t.ranges
		aborted = e.Kind != Commit || t.damaged
	}
	if e.Kind == Begin {
		s.byProducer[e.Producer] = &openTransaction{producer: e.Producer, epoch: e.Epoch}
	}
	return ended, aborted
}

// addBatch extends the producer's open transaction by the batch that e describes.
func (s *openSet) addBatch(e *transactionEvent) {
	t := s.byProducer[e.Producer]
	// The Begin marker is missing if the catalog started in the middle of the log, or if damage has destroyed it.
	// If the log has lost entries, the transaction may lack batches, so it will count as aborted.
	if t == nil {
		t = &openTransaction{producer: e.Producer, epoch: e.Epoch, damaged: s.logLostEntries}
		s.byProducer[e.Producer] = t
	}
	// A transaction has one range of offsets and entry indexes for each partition. Extend it, or start it.
	if r := t.byPartition[e.partition]; r != nil {
		r.lastBaseOffset, r.lastIndex = e.offset, e.index
		return
	}
	if len(t.ranges) == 0 {
		t.firstGlobalOffset = e.globalOffset // where the transaction begins, as an offset counted across all partitions
	}
	s.addRange(t, batchRange{
		producerPartition: producerPartition{e.Producer, e.partition},
		firstOffset:       e.offset, lastBaseOffset: e.offset,
		firstIndex: e.index, lastIndex: e.index,
	})
}

// addRange records the batches of open transaction t in a partition to which it had not written before.
func (s *openSet) addRange(t *openTransaction, batches batchRange) {
	r := &openRange{batchRange: batches}
	list := s.dropEnded(s.byPartition[batches.partition])
	at, _ := slices.BinarySearchFunc(list, r.firstOffset, func(o *openRange, first uint64) int {
		return cmp.Compare(o.firstOffset, first)
	})
	s.byPartition[r.partition] = slices.Insert(list, at, r)
	s.numOpenRanges++
	if t.byPartition == nil {
		t.byPartition = map[uint32]*openRange{}
	}
	t.ranges = append(t.ranges, r)
	t.byPartition[r.partition] = r
}

// dropEnded removes the ranges of ended transactions from one partition's list. The caller must store the result in
// s.byPartition.
func (s *openSet) dropEnded(list []*openRange) []*openRange {
	open := slices.DeleteFunc(list, func(r *openRange) bool { return r.ended })
	s.numEndedRanges -= len(list) - len(open)
	return open
}

// insert adds a deep copy of an open transaction, including its offset range in each partition.
func (s *openSet) insert(t openTransaction) {
	ranges := t.ranges
	t.ranges, t.byPartition = nil, nil // addRange rebuilds both
	s.byProducer[t.producer] = &t
	for _, r := range ranges {
		s.addRange(&t, r.batchRange)
	}
}

// remove removes a transaction that has ended. Its offset ranges, one for each partition, stay in s.byPartition and are
// only marked as ended, which keeps commits cheap. Once more than maxEnded are marked, remove sweeps them all out.
func (s *openSet) remove(t *openTransaction) {
	delete(s.byProducer, t.producer)
	for _, r := range t.ranges {
		r.ended = true
	}
	s.numOpenRanges -= len(t.ranges)
	s.numEndedRanges += len(t.ranges)
	if s.numEndedRanges <= maxEnded {
		return
	}
	for partition, list := range s.byPartition {
		if open := s.dropEnded(list); len(open) > 0 {
			s.byPartition[partition] = open
		} else {
			delete(s.byPartition, partition)
		}
	}
}

// find returns the range of a producer's open transaction in a partition, or nil.
func (s *openSet) find(k producerPartition) *openRange {
	if t := s.byProducer[k.id]; t != nil {
		return t.byPartition[k.partition]
	}
	return nil
}

// sorted returns the transactions in the order of their producers, so that a simulation is repeatable.
func (s *openSet) sorted() []*openTransaction {
	return slices.SortedFunc(maps.Values(s.byProducer), func(a, b *openTransaction) int {
		return cmp.Compare(a.producer, b.producer)
	})
}

// firstOpen returns the offsets and entry indexes that a partition's oldest open transaction spans. If there is none,
// the range begins at math.MaxUint64.
func (s *openSet) firstOpen(partition uint32) batchRange {
	// Ended transactions are removed from the list lazily, so skip them.
	for _, r := range s.byPartition[partition] {
		if !r.ended {
			return r.batchRange
		}
	}
	return batchRange{firstOffset: math.MaxUint64, firstIndex: math.MaxUint64}
}

var (
	controlForgetAborts = defineControl(0x16) // forgets aborted transactions whose batches all nodes have removed
	controlTransactions = defineControl(0x17) // transactions of a checkpoint
)

// transactionTable is the part of the catalog with the open transactions, and the offset ranges of aborted ones. While
// the catalog is still loading, some may be missing.
type transactionTable struct {
	topics  *topicTable
	waiters *waiters

	open          openSet
	aborted       *abortedSet
	forgottenUpTo versioned[uint64] // entry index up to which aborted transactions have been dropped
	abortArchive  *abortedSet       // the dropped ones; nil unless [Catalog.RememberAllAborts] was called

	events     queue[transactionEvent] // uncommitted transactional batches and markers
	openEpochs map[int64]int16         // of the producers with an open transaction after all added entries
	loadSteps  effects[loadStep]       // uncommitted entries of a checkpoint (a metadata snapshot)

	// While the catalog loads a checkpoint, these hold the transactions read from it so far, and the events to replay
	// on top of them. Otherwise both are nil.
	loading               *transactionState
	eventsSinceCheckpoint []transactionEvent
}

func (t *transactionTable) reset(*origin) {
	*t = transactionTable{
		topics:     t.topics,
		waiters:    t.waiters,
		open:       newOpenSet(),
		aborted:    newAbortedSet(nil),
		openEpochs: map[int64]int16{},
	}
}

// add queues the effects of a log entry on the transactions until the entry is committed.
func (t *transactionTable) add(e *entry) error {
	switch e.controlType {
	case controlForgetAborts:
		return t.addForget(e)
	case controlTransactions:
		return t.addTransactions(e)
	case controlCheckpoint:
		// Note whether this part of a metadata snapshot begins or completes the loading of the catalog.
		t.loadSteps.push(e, loadStep{first: e.catalogLoading && e.beginsCheckpoint(), last: e.finishesLoading})
	}
	for i := range e.producerBatches {
		if err := t.addBatch(e, &e.producerBatches[i]); err != nil {
			return err
		}
	}
	return nil
}

// commit applies the queued effects of the log entries up to index to the open and aborted transactions.
func (t *transactionTable) commit(index uint64) {
	t.commitEvents(index)             // transactional batches and markers
	t.loadSteps.commit(index, t.load) // transactions from a metadata snapshot
	// forgottenUpTo is the entry index up to which all nodes have removed aborted batches from their disks. If it
	// advances, the catalog no longer needs to remember the aborted transactions up to there.
	before := t.forgottenUpTo.committed
	t.forgottenUpTo.commit(index)
	if t.forgottenUpTo.committed > before {
		t.forget(t.forgottenUpTo.committed)
	}
}

// addBatch notes how a newly appended batch affects transactions. It queues one event if the batch belongs to a
// transaction, and one for each marker (begin, commit or abort) in a control batch. The events are applied when the
// entry e is committed.
func (t *transactionTable) addBatch(e *entry, b *trackedBatch) error {
	if h := &b.header; h.Transactional() {
		t.events.push(transactionEvent{
			Marker:       Marker{Producer: h.ProducerID, Epoch: h.ProducerEpoch},
			index:        e.Index,
			partition:    b.row.Partition,
			offset:       b.row.Offset,
			globalOffset: e.globalOffset,
		})
	}
	if !batch.Control(b.body) {
		return nil
	}
	markers, err := Markers(b.body)
	for _, m := range markers {
		t.events.push(transactionEvent{Marker: m, index: e.Index})
		t.noteEpoch(m) // takes effect at once, before the commit
	}
	return err
}

// noteEpoch updates the epochs of the producers with an open transaction for a transaction marker.
func (t *transactionTable) noteEpoch(m Marker) {
	switch m.Kind {
	case Begin:
		t.openEpochs[m.Producer] = m.Epoch
	case Commit, Abort:
		delete(t.openEpochs, m.Producer)
	}
}

// truncate discards the uncommitted changes of the entries from index on, which raft has removed from the log. It then
// recomputes which producers have an open transaction.
func (t *transactionTable) truncate(index uint64) {
	for t.events.len() > 0 && t.events.back().index >= index {
		t.events.popLast()
	}
	t.loadSteps.truncate(index)
	t.forgottenUpTo.truncate(index)
	t.rebuildEpochs()
}

// rebuildEpochs recomputes which producers have an open transaction in which epoch, including uncommitted markers.
func (t *transactionTable) rebuildEpochs() {
	clear(t.openEpochs)
	for producer, open := range t.open.byProducer {
		t.openEpochs[producer] = open.epoch
	}
	for n := t.events.first(); n <= t.events.last(); n++ {
		t.noteEpoch(t.events.at(n).Marker)
	}
}

// apply applies a committed transactional batch or marker. If the event ends a transaction, apply returns that
// transaction's range in each partition.
func (t *transactionTable) apply(e *transactionEvent) []*openRange {
	ended, aborted := t.open.apply(e)
	if aborted {
		for _, r := range ended {
			t.aborted.add(r.batchRange)
		}
	}
	return ended
}

// commitEvents applies the queued transactional batches and markers up to index, and wakes the readers that wait for
// a transaction to end. The caller holds the lock.
func (t *transactionTable) commitEvents(index uint64) {
	for ; t.events.len() > 0 && t.events.front().index <= index; t.events.popFirst() {
		e := t.events.front()
		if t.loading != nil {
			// A metadata snapshot is still being loaded. Keep the event, to replay it on top of the snapshot.
			t.eventsSinceCheckpoint = append(t.eventsSinceCheckpoint, *e)
		}
		endedRanges := t.apply(e) // one for each partition, if e ends a transaction
		for _, r := range endedRanges {
			if t.waiters.byPartition[r.partition] == nil {
				continue // no reader waits for this partition
			}
			if p := t.topics.get(r.partition, inCommitted); p != nil {
				t.waiters.wake(r.partition, p.committed.endOffset)
			}
		}
	}
}

// abortAll aborts the open transactions, so that none survives a restore. The table must have no uncommitted batches or
// markers.
func (t *transactionTable) abortAll() {
	if planted.Bug("transaction survives restore") {
		return
	}
	for _, open := range t.open.sorted() {
		t.apply(&transactionEvent{Marker: Marker{Kind: Abort, Producer: open.producer}})
	}
	clear(t.openEpochs)
}

// Transaction describes a transaction.
type Transaction struct {
	Producer int64
	// Starts has the first offset of its batches in each partition.
	Starts []Start
}

// describe returns the transaction's producer, and its first offset in each partition.
func (t *openTransaction) describe() Transaction {
	d := Transaction{Producer: t.producer}
	for _, r := range t.ranges {
		d.Starts = append(d.Starts, Start{Partition: r.partition, Offset: r.firstOffset})
	}
	return d
}

// TransactionReader is the part of a [Reader] that knows all transactions. [Reader.View] has those of one partition.
type TransactionReader struct{ *tables }

// Open returns the open transactions, sorted by producer.
func (r TransactionReader) Open() (open []Transaction) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	for _, t := range r.transactions.open.sorted() {
		open = append(open, t.describe())
	}
	return open
}
