package catalog

import (
	"cmp"
	"maps"
	"math"
	"slices"

	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/storage/batch"
)

// batchRange has the batches of one transaction in one partition.
type batchRange struct {
	pair
	first, last           uint64 // first offsets of its first and its last batch
	firstIndex, lastIndex uint64 // of their entries
}

// openRange is the range of an open transaction, or of one that has ended since.
type openRange struct {
	batchRange
	ended bool
}

// openTransaction is a transaction that has not ended.
type openTransaction struct {
	producer int64
	epoch    int16
	ranges   []*openRange          // in the order of their first batches
	in       map[uint32]*openRange // the same, by partition
	offset   uint64                // global offset of the entry with its first batch
	torn     bool                  // a salvaged log has lost entries of its time, so it cannot commit
}

// event is a marker, or else a transactional batch, whose Kind is 0.
type event struct {
	Marker
	index uint64

	partition      uint32
	offset, global uint64 // of the batch in its partition, and of its entry
}

// openSet has the open transactions at one place of the log.
type openSet struct {
	byProducer map[int64]*openTransaction
	// byPartition has the oldest range first. An ended one stays until the partition gets a new one, so a commit changes no map for it.
	byPartition   map[uint32][]*openRange
	ranges, ended int  // numbers of open and of ended ranges there
	lossy         bool // a salvaged log has lost entries before
}

// maxEnded bounds openSet.ended.
const maxEnded = 1 << 14

func newOpenSet() openSet {
	return openSet{byProducer: map[int64]*openTransaction{}, byPartition: map[uint32][]*openRange{}}
}

// apply applies an event. If that ends a transaction, it returns the transaction's ranges, and whether they are aborted.
func (s *openSet) apply(e *event) (ended []*openRange, aborted bool) {
	if e.Kind == 0 {
		s.addBatch(e)
		return nil, false
	}
	if t := s.byProducer[e.Producer]; t != nil { // before a Begin, only if its end is lost
		s.remove(t)
		ended, aborted = t.ranges, e.Kind != Commit || t.torn
	}
	if e.Kind == Begin {
		s.byProducer[e.Producer] = &openTransaction{producer: e.Producer, epoch: e.Epoch}
	}
	return ended, aborted
}

func (s *openSet) addBatch(e *event) {
	t, k := s.byProducer[e.Producer], pair{e.Producer, e.partition}
	if t == nil { // the catalog has not read its Begin
		t = &openTransaction{producer: e.Producer, epoch: e.Epoch, torn: s.lossy}
		s.byProducer[e.Producer] = t
	}
	if r := t.in[e.partition]; r != nil {
		r.last, r.lastIndex = e.offset, e.index
		return
	}
	if len(t.ranges) == 0 {
		t.offset = e.global
	}
	s.addRange(t, batchRange{k, e.offset, e.offset, e.index, e.index})
}

// addRange adds a range to a transaction of the set.
func (s *openSet) addRange(t *openTransaction, batches batchRange) {
	r, list := &openRange{batchRange: batches}, s.dropEnded(s.byPartition[batches.partition])
	at, _ := slices.BinarySearchFunc(list, r.first, func(o *openRange, first uint64) int { return cmp.Compare(o.first, first) })
	s.byPartition[r.partition] = slices.Insert(list, at, r)
	s.ranges++
	if t.in == nil {
		t.in = map[uint32]*openRange{}
	}
	t.ranges, t.in[r.partition] = append(t.ranges, r), r
}

// dropEnded returns the next value of a list in s.byPartition.
func (s *openSet) dropEnded(list []*openRange) []*openRange {
	open := slices.DeleteFunc(list, func(r *openRange) bool { return r.ended })
	s.ended -= len(list) - len(open)
	return open
}

// insert adds a copy of a transaction.
func (s *openSet) insert(t openTransaction) {
	ranges := t.ranges
	t.ranges, t.in, s.byProducer[t.producer] = nil, nil, &t
	for _, r := range ranges {
		s.addRange(&t, r.batchRange)
	}
}

func (s *openSet) remove(t *openTransaction) {
	delete(s.byProducer, t.producer)
	for _, r := range t.ranges {
		r.ended = true
	}
	s.ranges, s.ended = s.ranges-len(t.ranges), s.ended+len(t.ranges)
	if s.ended <= maxEnded {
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
func (s *openSet) find(k pair) *openRange {
	if t := s.byProducer[k.id]; t != nil {
		return t.in[k.partition]
	}
	return nil
}

// sorted returns the transactions in the order of their producers, so that a simulation is repeatable.
func (s *openSet) sorted() []*openTransaction {
	return slices.SortedFunc(maps.Values(s.byProducer), func(a, b *openTransaction) int { return cmp.Compare(a.producer, b.producer) })
}

// firstOpen returns the range of a partition's oldest open transaction. If there is none, the range begins at math.MaxUint64.
func (s *openSet) firstOpen(partition uint32) batchRange {
	for _, r := range s.byPartition[partition] {
		if !r.ended {
			return r.batchRange
		}
	}
	return batchRange{first: math.MaxUint64, firstIndex: math.MaxUint64}
}

var (
	controlForget       = defineControl(0x16) // forgets aborted ranges
	controlTransactions = defineControl(0x17) // transactions of a checkpoint
)

// transactionTable has the open transactions and the aborted ranges. While the catalog is incomplete, some may be missing.
type transactionTable struct {
	topics  *topicTable
	waiters *waiters

	open          openSet
	aborted       *abortedSet
	forgottenUpTo versioned[uint64] // see watermark.View.Forgotten
	forgotten     *abortedSet       // nil unless [Catalog.KeepForgotten] was called

	events    queue[event]    // added, and not committed
	epochs    map[int64]int16 // of the producers with an open transaction after all added entries
	loadSteps effects[loadStep]

	// An incomplete catalog collects the state in a checkpoint, and the events since its first part. Otherwise both are nil.
	loading *transactionState
	later   []event
}

func (t *transactionTable) reset(*origin) {
	*t = transactionTable{topics: t.topics, waiters: t.waiters, open: newOpenSet(), aborted: newAbortedSet(nil), epochs: map[int64]int16{}}
}

func (t *transactionTable) add(e *entry) error {
	switch e.control {
	case controlForget:
		return t.addForget(e)
	case controlTransactions:
		return t.addTransactions(e)
	case controlPart:
		t.loadSteps.push(e, loadStep{first: e.loading && e.beginsCheckpoint(), last: e.completes})
	}
	for i := range e.tracked {
		if err := t.addBatch(e, &e.tracked[i]); err != nil {
			return err
		}
	}
	return nil
}

func (t *transactionTable) commit(index uint64) {
	t.commitEvents(index)
	t.loadSteps.commit(index, t.load)
	before := t.forgottenUpTo.committed
	t.forgottenUpTo.commit(index)
	if t.forgottenUpTo.committed > before {
		t.forget(t.forgottenUpTo.committed)
	}
}

// addBatch adds the events of a batch.
func (t *transactionTable) addBatch(e *entry, b *trackedBatch) error {
	if h := &b.header; h.Transactional() {
		t.events.push(event{Marker{Producer: h.ProducerID, Epoch: h.ProducerEpoch}, e.Index, b.row.Partition, b.row.Offset, e.offset})
	}
	if !batch.Control(b.body) {
		return nil
	}
	markers, err := Markers(b.body)
	for _, m := range markers {
		t.events.push(event{Marker: m, index: e.Index})
		t.noteEpoch(m)
	}
	return err
}

func (t *transactionTable) noteEpoch(m Marker) {
	switch m.Kind {
	case Begin:
		t.epochs[m.Producer] = m.Epoch
	case Commit, Abort:
		delete(t.epochs, m.Producer)
	}
}

func (t *transactionTable) truncate(index uint64) {
	for t.events.len() > 0 && t.events.back().index >= index {
		t.events.popLast()
	}
	t.loadSteps.truncate(index)
	t.forgottenUpTo.truncate(index)
	t.findEpochs()
}

// findEpochs computes t.epochs from scratch.
func (t *transactionTable) findEpochs() {
	clear(t.epochs)
	for producer, open := range t.open.byProducer {
		t.epochs[producer] = open.epoch
	}
	for n := t.events.first(); n <= t.events.last(); n++ {
		t.noteEpoch(t.events.at(n).Marker)
	}
}

// apply applies a committed event, and returns the ranges of the transaction that it ends.
func (t *transactionTable) apply(e *event) []*openRange {
	ended, aborted := t.open.apply(e)
	if aborted {
		for _, r := range ended {
			t.aborted.add(r.batchRange)
		}
	}
	return ended
}

// commitEvents applies the added events up to an index. The caller holds the lock.
func (t *transactionTable) commitEvents(index uint64) {
	for ; t.events.len() > 0 && t.events.front().index <= index; t.events.popFirst() {
		e := t.events.front()
		if t.loading != nil {
			t.later = append(t.later, *e)
		}
		for _, r := range t.apply(e) {
			if t.waiters.first[r.partition] == nil {
				continue
			}
			if p := t.topics.get(r.partition, applied); p != nil {
				t.waiters.wake(r.partition, p.applied.end)
			}
		}
	}
}

// abortAll aborts the open transactions. All events must be committed.
func (t *transactionTable) abortAll() {
	if planted.Bug("transaction survives restore") {
		return
	}
	for _, open := range t.open.sorted() {
		t.apply(&event{Marker: Marker{Kind: Abort, Producer: open.producer}})
	}
	clear(t.epochs)
}

// Transaction describes a transaction.
type Transaction struct {
	Producer int64
	// Starts has the first offset of its batches in each partition.
	Starts []Start
}

func (t *openTransaction) describe() Transaction {
	d := Transaction{Producer: t.producer}
	for _, r := range t.ranges {
		d.Starts = append(d.Starts, Start{r.partition, r.first})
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
