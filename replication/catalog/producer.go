package catalog

import (
	"errors"
	"fmt"
	"math"
	"slices"

	"github.com/zue-log/zue/storage/batch"
)

// Limits of the producers that the catalog remembers.
const (
	// MaxBatches is the number of batches that are remembered for each producer and partition.
	MaxBatches = batch.MaxInFlight
	// MaxProducers is the number of pairs of a producer and a partition that are remembered.
	// Above it, idle pairs and those of deleted partitions go first, then the oldest of the users with the most pairs.
	MaxProducers = 100_000
)

// Errors of [Catalog.CheckProducer].
var (
	// ErrUnknownProducer is wrapped by the error for a batch whose producer id the log has not issued to its sender.
	ErrUnknownProducer = errors.New("this cluster has not issued the producer id to this user")
	// ErrFenced is wrapped by the error for a batch whose epoch is older than the producer's current epoch.
	ErrFenced = errors.New("a newer epoch of the producer has appended")
	// ErrGap is wrapped by the error for a batch whose predecessor is missing.
	ErrGap = errors.New("an earlier batch of the producer is missing")
	// ErrSequenceTooOld is wrapped by the error for a batch that is older than all remembered batches of its producer.
	// It is in the log, unless it was never appended.
	ErrSequenceTooOld = errors.New("the batch is too old to tell whether it is a duplicate; it may be in the log")
)

// producerPartition identifies an idempotent producer in one partition. Each pair has its own sequence numbers.
type producerPartition struct {
	id        int64
	partition uint32
}

// storedBatch remembers where an idempotent producer's batch is in the log, so that a retry can be recognized.
type storedBatch struct {
	baseSequence int32 // of its first record
	count        int32
	baseOffset   uint64 // offset of its first record in the partition
	index        uint64 // of its entry
}

// producer holds the latest batches of one idempotent producer in one partition.
type producer struct {
	producerPartition
	epoch      int16
	batchCount uint8                   // number of batches; 0 only in the zero producer
	batches    [MaxBatches]storedBatch // the newest comes last
}

// add remembers a batch, and drops the oldest one if there are too many. A new epoch drops all earlier batches.
func (p *producer) add(epoch int16, b storedBatch) {
	if p.epoch != epoch {
		p.epoch, p.batchCount = epoch, 0
	}
	if p.batchCount == MaxBatches {
		copy(p.batches[:], p.batches[1:])
		p.batchCount--
	}
	p.batches[p.batchCount] = b
	p.batchCount++
}

// recentBatches returns the batches that are remembered for detecting duplicates, oldest first.
func (p *producer) recentBatches() []storedBatch { return p.batches[:p.batchCount] }

// last returns the newest batch.
func (p *producer) last() *storedBatch { return &p.batches[p.batchCount-1] }

// nextSequence returns the sequence number that follows the newest batch.
func (p *producer) nextSequence() int32 {
	return wrapSequence(int64(p.last().baseSequence) + int64(p.last().count))
}

// queuedProducerBatch is a producer's batch that is not committed yet.
type queuedProducerBatch struct {
	producerPartition
	epoch int16
	storedBatch
	// previous is the number, in the queue of uncommitted batches, of the producer's previous batch in this partition.
	// If there is none, it is below the queue's first number.
	previous uint64
}

// controlProducerID is the type byte of the log entry that issues a producer id.
var controlProducerID = defineControl(0x10)

// producerTable is the part of the catalog that detects duplicates. It remembers the latest batches of each pair of an
// idempotent producer and a partition.
type producerTable struct {
	log          *logTable
	topics       *topicTable
	clock        *clockTable
	transactions *transactionTable
	promotions   *promotionTable
	maxPairs     int // MaxProducers, except in tests

	ids versioned[idSpace] // determines which producer ids the log issues
	// states and byPair hold the same committed states. The slice gives them a deterministic order.
	states []*producer
	byPair map[producerPartition]*producer
	// fullyLoaded says that the catalog has finished loading. Until then, no producer is evicted.
	fullyLoaded bool
	// evictionFloors tells whether an unknown producer is new, or may have had its state evicted to save memory. If the
	// 70th producer id ever issued is evicted, the floors of its partition and its user rise above 70. A producer at or
	// above either floor cannot have been evicted, so it is new.
	evictionFloors map[evictionScope]uint64
	evicted        uint64                       // number of states that were evicted although they were in use
	uncommitted    queue[queuedProducerBatch]   // the uncommitted batches
	newestQueued   map[producerPartition]uint64 // number of each pair's newest batch in that queue
	edits          effects[producerEdit]        // other uncommitted changes
	cursor         producerCursor               // what the current metadata snapshot has yet to write
}

// producerEdit is what a metadata entry changes in the state of the idempotent producers once it is committed.
type producerEdit struct {
	// deletedPartitions maps each deleted partition to a hash of its topic's name and its index in the topic. Its
	// producers are kept under that hash, so that they can continue if the topic is created again.
	deletedPartitions map[uint32]uint32

	// These fields come from the metadata snapshot that the catalog is loading.
	producers       []producer
	floors          []evictionFloor // upper bounds for the ids of evicted producers
	finishesLoading bool            // the entry is the snapshot's last part
}

// reset forgets all producers, before the log is read again from the given position. It keeps only the size limit and
// the references to the other tables.
func (t *producerTable) reset(from *origin) {
	*t = producerTable{
		log: t.log, topics: t.topics, clock: t.clock, transactions: t.transactions, promotions: t.promotions,
		maxPairs:       t.maxPairs,
		fullyLoaded:    from.fullyLoaded,
		byPair:         map[producerPartition]*producer{},
		evictionFloors: map[evictionScope]uint64{},
		newestQueued:   map[producerPartition]uint64{},
	}
}

// add queues the effects of a log entry on the idempotent producers until the entry is committed.
func (t *producerTable) add(e *entry) error {
	switch {
	case e.controlType == controlProducerID:
		// The entry issues a producer id.
		return t.addID(e)
	case e.controlType == controlCheckpoint:
		// The entry is part of a metadata snapshot. Always adopt its range of producer ids, which a restore changes.
		// Adopt its producers only if the catalog is loading, and has seen all earlier parts.
		*t.ids.change(e) = e.part.producerIDs
		if e.catalogLoading && e.sawAllEarlierParts {
			t.edits.push(e, producerEdit{
				producers:       e.part.producers,
				floors:          e.part.evictionFloors,
				finishesLoading: e.finishesLoading,
			})
		}
	case len(e.deletedPartitions) > 0:
		t.edits.push(e, producerEdit{deletedPartitions: e.deletedPartitions})
	}
	for i := range e.producerBatches {
		if b := &e.producerBatches[i]; b.header.ProducerID >= 0 {
			t.addBatch(&b.row, &b.header, e.Index)
		}
	}
	return nil
}

// addBatch queues an idempotent producer's batch, from the uncommitted log entry with this index.
func (t *producerTable) addBatch(r *batch.Row, h *batch.Header, index uint64) {
	pair := producerPartition{h.ProducerID, r.Partition}
	t.uncommitted.push(queuedProducerBatch{
		producerPartition: pair,
		epoch:             h.ProducerEpoch,
		storedBatch:       storedBatch{h.BaseSequence, h.Count, r.Offset, index},
		previous:          t.newestQueued[pair], // the pair's queued batches form a linked list
	})
	t.newestQueued[pair] = t.uncommitted.last()
}

// truncate undoes the effects of the uncommitted log entries from index on.
func (t *producerTable) truncate(index uint64) {
	t.edits.truncate(index)
	t.ids.truncate(index)
	for t.uncommitted.len() > 0 && t.uncommitted.back().index >= index {
		b := t.uncommitted.back()
		// The producer's previous batch in this partition becomes its newest one again, if it is still queued.
		if t.uncommitted.wasPopped(b.previous) {
			delete(t.newestQueued, b.producerPartition)
		} else {
			t.newestQueued[b.producerPartition] = b.previous
		}
		t.uncommitted.popLast()
	}
}

// commit updates the producers' states with their batches up to entry index, and evicts states if the table is full.
// There is one state for each pair of a producer and a partition. The caller holds the lock.
func (t *producerTable) commit(index uint64) {
	for t.uncommitted.len() > 0 && t.uncommitted.front().index <= index {
		b := t.uncommitted.front()
		// A producer with an open transaction is never evicted. So advance the transactions to exactly this entry. All
		// nodes then evict the same producers, however many entries they commit at once.
		t.transactions.commitEvents(b.index)
		t.getOrCreate(b.producerPartition).add(b.epoch, b.storedBatch)
		if t.newestQueued[b.producerPartition] == t.uncommitted.first() {
			delete(t.newestQueued, b.producerPartition) // b was the pair's last uncommitted batch
		}
		t.uncommitted.popFirst()
		if t.fullyLoaded && t.overLimit() {
			t.makeSpace()
		}
	}
	t.edits.commit(index, t.commitEdit)
	t.ids.commit(index)
}

// overLimit reports whether the table remembers too many pairs of a producer and a partition. Pairs with an open
// transaction do not count, because they cannot be evicted.
func (t *producerTable) overLimit() bool {
	pairsInTransactions := t.transactions.open.numOpenRanges
	return len(t.states) > t.maxPairs+pairsInTransactions
}

// commitEdit updates the idempotent producers' state for a committed metadata entry. The entry either deletes
// partitions, or is one part of a snapshot of the metadata that is being loaded.
func (t *producerTable) commitEdit(edit *producerEdit) {
	if len(edit.deletedPartitions) > 0 {
		t.markDeleted(edit.deletedPartitions)
	}
	for _, p := range edit.producers {
		*t.getOrCreate(p.producerPartition) = p
	}
	for _, f := range edit.floors {
		t.raiseFloor(f) // a floor bounds the ids of evicted producers, so that they are not mistaken for new ones
	}
	// The table is fully loaded after the snapshot's last part.
	t.fullyLoaded = t.fullyLoaded || edit.finishesLoading
}

// producerCursor holds the producer state that remains to be written to the current checkpoint, a snapshot of the
// metadata that is spread over several log entries.
type producerCursor struct {
	pairs []producerPartition // the remaining producers, each with a partition; nil until all topics were written
	// floors are upper bounds for the ids of producers whose state was evicted. They tell a new producer from a
	// forgotten one. They stay nil until all pairs are written, so that they include evictions in the meantime.
	floors []evictionFloor
}

// checkpoint adds the producers' state to a metadata snapshot, which is spread over several log entries (parts). d is
// the next part. It gets as much as fits, and t.cursor remembers the rest.
func (t *producerTable) checkpoint(d *checkpointDraft) {
	d.producerIDs = *t.ids.latest()
	remaining := &t.cursor
	if d.isFirstPart() {
		*remaining = producerCursor{}
	}
	if d.needsAnotherPart {
		return // the topics, which come first, have filled this part
	}
	if remaining.pairs == nil {
		remaining.pairs = t.pairs() // all (producer, partition) pairs that have state
	}
	for ; len(remaining.pairs) > 0; remaining.pairs = remaining.pairs[1:] {
		if d.freeBytes() == 0 {
			d.needsAnotherPart = true
			return
		}
		if p := t.latest(remaining.pairs[0]); p.batchCount > 0 { // otherwise it was evicted after the list was made
			d.encodedProducers = appendProducer(d.encodedProducers, &p)
		}
	}
	t.checkpointEvictions(d)
}

// checkpointEvictions adds the eviction floors, which are upper bounds for the ids of evicted producers, to the next
// part of a metadata snapshot. It adds as many as fit, but at least one, so that each part makes progress.
func (t *producerTable) checkpointEvictions(d *checkpointDraft) {
	remaining := &t.cursor
	if remaining.floors == nil {
		remaining.floors = t.sortedFloors()
	}
	n := min(len(remaining.floors), 1+d.freeBytes()/floorBytes)
	d.evictionFloors, remaining.floors = remaining.floors[:n], remaining.floors[n:]
	d.needsAnotherPart = len(remaining.floors) > 0
}

// checkpointBytes estimates the size of the producer state in a metadata snapshot.
func (t *producerTable) checkpointBytes() int {
	const pairBytes = 80
	return pairBytes*len(t.states) + floorBytes*len(t.evictionFloors)
}

// getOrCreate returns the committed state of a producer in a partition, and creates an empty one if there is none.
func (t *producerTable) getOrCreate(k producerPartition) *producer {
	p := t.byPair[k]
	if p == nil {
		p = &producer{producerPartition: k}
		t.byPair[k] = p
		t.states = append(t.states, p)
	}
	return p
}

// latest returns the latest batches of a producer in a partition, committed or not. The result may have no batches.
func (t *producerTable) latest(k producerPartition) (p producer) {
	if committed := t.byPair[k]; committed != nil {
		p = *committed
	}
	// The uncommitted batches are linked from newest to oldest, but must be added oldest first.
	var newestFirst [MaxBatches]*queuedProducerBatch
	n := 0
	for number := t.newestQueued[k]; !t.uncommitted.wasPopped(number) && n < MaxBatches; n++ {
		newestFirst[n] = t.uncommitted.at(number)
		number = newestFirst[n].previous
	}
	for ; n > 0; n-- {
		b := newestFirst[n-1]
		p.add(b.epoch, b.storedBatch)
	}
	p.producerPartition = k
	return p
}

// pairs returns all known combinations of a producer and a partition, committed or not.
func (t *producerTable) pairs() []producerPartition {
	pairs := make([]producerPartition, 0, len(t.byPair)+len(t.newestQueued))
	for _, p := range t.states {
		if t.newestQueued[p.producerPartition] == 0 { // otherwise the next loop lists it
			pairs = append(pairs, p.producerPartition)
		}
	}
	// A pair can have several uncommitted batches. List it only once, at its newest one.
	for number := t.uncommitted.first(); number <= t.uncommitted.last(); number++ {
		if k := t.uncommitted.at(number).producerPartition; t.newestQueued[k] == number {
			pairs = append(pairs, k)
		}
	}
	return pairs
}

// CheckProducer checks the producer id, epoch and sequence number of an idempotent batch. It considers all entries that
// were passed to [Catalog.Add], committed or not. There are three outcomes:
//   - The log already has the batch: duplicate is true, and the batch's first offset and entry index are returned.
//   - The batch is new, and should be appended: all results are zero.
//   - The batch is rejected: the error wraps [ErrUnknownProducer], [ErrFenced], [ErrGap] or [ErrSequenceTooOld].
//
// Sequence numbers start at 0 in each partition and each epoch. A producer whose state was evicted may continue with
// any number. If a topic was deleted and recreated, a producer may continue where it was. A producer from before a
// promotion may skip ahead with its first batch in each partition, unless that batch is transactional.
func (c *Catalog) CheckProducer(
	sender UserHash, partition uint32, h *batch.Header,
) (first, index uint64, duplicate bool, err error) {
	// An id belongs to the user who requested it. Transactional batches are exempt, because several users may have
	// permission to use one transactional id.
	if userOfID(h.ProducerID) != sender && !h.Transactional() {
		return 0, 0, false, sequenceError(h, ErrUnknownProducer, "")
	}
	state := c.producers.latest(producerPartition{h.ProducerID, partition})
	if state.batchCount == 0 {
		return 0, 0, false, c.producers.checkWithoutState(partition, h)
	}
	if h.ProducerEpoch == state.epoch {
		for _, b := range state.recentBatches() {
			if b.baseSequence == h.BaseSequence && b.count == h.Count {
				return b.baseOffset, b.index, true, nil
			}
		}
	}
	return 0, 0, false, c.producers.checkNextBatch(&state, h)
}

// checkWithoutState checks a batch from an idempotent producer of which no batch is remembered in this partition. A new
// producer must start at sequence 0, but one whose state was evicted, whose topic was recreated, or whose batches a
// promotion may have lost, may continue.
func (t *producerTable) checkWithoutState(partition uint32, h *batch.Header) error {
	issueOrder, issued := t.issueOrder(h.ProducerID)
	// When their id is refused, Kafka's clients do not request a new one. They raise the epoch, and start again at 0.
	restarts := h.ProducerEpoch > 0 && h.BaseSequence == 0
	if !issued && !restarts {
		return sequenceError(h, ErrUnknownProducer, "")
	}
	if h.BaseSequence == 0 {
		return nil
	}
	maybeEvicted := issueOrder < t.neverEvictedFrom(producerPartition{h.ProducerID, partition})
	ruledOut := func(former producer) bool { return !t.followsLostBatches(&former, h) }
	maybeLost := !slices.ContainsFunc(t.formerStates(producerPartition{h.ProducerID, partition}), ruledOut)
	if maybeEvicted || maybeLost || t.continuesFormerTopic(partition, h) {
		return nil
	}
	return sequenceError(h, ErrGap, ": the producer has appended nothing yet")
}

// checkNextBatch checks that a batch continues the producer's sequence numbers, or begins a newer epoch at sequence 0.
// The caller has found no duplicate among the remembered batches.
func (t *producerTable) checkNextBatch(p *producer, h *batch.Header) error {
	next := p.nextSequence()
	switch {
	case t.followsLostBatches(p, h):
		return nil
	case h.ProducerEpoch < p.epoch:
		return sequenceError(h, ErrFenced, " (epoch %d, not %d)", p.epoch, h.ProducerEpoch)
	case p.isBefore(h) && t.continuesFormerTopic(p.partition, h): // the topic was hidden in between
		return nil
	case h.ProducerEpoch > p.epoch && h.BaseSequence != 0:
		return sequenceError(h, ErrGap, ": epoch %d starts with sequence 0", h.ProducerEpoch)
	case h.ProducerEpoch > p.epoch, h.BaseSequence == next:
		return nil
	}
	// If the batch ends before the oldest remembered one, nobody can tell whether it is a duplicate. Kafka's clients
	// take that error for a success, so a batch that may have been skipped must not get it.
	end := wrapSequence(int64(h.BaseSequence) + int64(h.Count))
	if sequenceDistance(p.batches[0].baseSequence, end) <= 0 && !t.mayHaveSkipped(p) {
		return sequenceError(h, ErrSequenceTooOld, " (next sequence: %d)", next)
	}
	return sequenceError(h, ErrGap, ", or the batch was sent before with other records (next sequence: %d)", next)
}

// sequenceError wraps err with the producer id and sequence number of a rejected batch, and appends optional details.
func sequenceError(h *batch.Header, err error, detailFormat string, args ...any) error {
	detail := fmt.Sprintf(detailFormat, args...)
	return fmt.Errorf("producer %d, sequence %d: %w%s", h.ProducerID, h.BaseSequence, err, detail)
}

// ProducerReader is the part of a [Reader] that knows the idempotent producers.
type ProducerReader struct{ *tables }

// ProducerState describes the last committed batch of a producer in a partition.
type ProducerState struct {
	ID           int64
	Epoch        int16
	LastSequence int32  // of the batch's last record
	Offset       uint64 // of its first record
	// TransactionStart is the first offset of the producer's open transaction in the partition, or -1.
	TransactionStart int64
}

// In returns the producers that the catalog remembers in each of the partitions. It scans the whole producer table.
func (r ProducerReader) In(partitions []uint32) map[uint32][]ProducerState {
	states := make(map[uint32][]ProducerState, len(partitions))
	for _, n := range partitions {
		states[n] = nil
	}
	r.mu.RLock()
	defer r.mu.RUnlock()
	for _, p := range r.producers.states {
		found, wanted := states[p.partition]
		if !wanted || p.deleted() {
			continue
		}
		start := int64(-1)
		if batches := r.transactions.open.find(p.producerPartition); batches != nil {
			start = int64(batches.firstOffset)
		}
		lastSequence := wrapSequence(int64(p.nextSequence()) - 1)
		states[p.partition] = append(found, ProducerState{p.id, p.epoch, lastSequence, p.last().baseOffset, start})
	}
	return states
}

// wrapSequence returns the sequence number n modulo 2^31: 0 follows the largest.
func wrapSequence(n int64) int32 { return int32(n & math.MaxInt32) }

// sequenceDistance returns the difference b-a of two sequence numbers that may have wrapped. It is negative if b comes
// before a.
func sequenceDistance(a, b int32) int64 {
	// Sequences wrap at 2^31, so take the difference modulo 2^31, and treat the upper half as negative. For example,
	// distance(MaxInt32, 0) is 1, and distance(0, MaxInt32) is -1.
	d := (int64(b) - int64(a)) & math.MaxInt32
	if d > math.MaxInt32/2 {
		d -= math.MaxInt32 + 1
	}
	return d
}
