package catalog

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// Salvager builds the catalog of a damaged log from the entries that remain. The lost entries may have created
// partitions and appended records, so it skips enough partition numbers and offsets that none is used twice.
type Salvager struct {
	c                *Catalog
	loadedBeforeLoss bool   // c knew all topics at the moment of the first loss
	hasLostEntries   bool   // entries were lost
	lostRecords      uint64 // number of records that were lost so far
	// lostAtLastBatch says, by partition, how many records had been lost when its latest batch was read.
	lostAtLastBatch map[uint32]uint64
	// unknownPartitions are partitions with batches whose topics are unknown.
	unknownPartitions map[uint32]*Usage
	holes             []Hole // ranges of offsets whose records are lost
	// damagedTxns lists the transactions that may have lost entries. withMarkers has the partitions with transaction
	// markers.
	damagedTxns []*openTransaction
	withMarkers map[uint32]bool
}

// Hole is a range of offsets of a partition whose records are lost.
type Hole struct {
	Partition  uint32
	First, End uint64
}

// NewSalvager returns a Salvager, which rebuilds the metadata of a damaged log from the surviving entries. It adds them
// to the catalog c, whose entries so far must all be committed. The caller must not use c until Finish.
func NewSalvager(c *Catalog) *Salvager {
	return &Salvager{
		c:                 c,
		lostAtLastBatch:   map[uint32]uint64{},
		unknownPartitions: map[uint32]*Usage{},
		withMarkers:       map[uint32]bool{},
	}
}

// NoteLostRecords tells the salvager that the replay of a damaged log skips unreadable entries here, with this many
// records in all.
func (s *Salvager) NoteLostRecords(records uint64) {
	if !s.hasLostEntries {
		// At the first loss, remember whether the catalog (the metadata) had been fully loaded.
		s.hasLostEntries, s.loadedBeforeLoss = true, s.c.log.fullyLoaded()
		// Mark the catalog as still loading, because it then tolerates changes of topics that it does not know.
		s.c.log.state.committed.fullyLoaded = false
	}
	s.lostRecords += records
	t := &s.c.transactions
	// The loss has interrupted a metadata snapshot, so use the transactions that were read from it so far.
	if t.loading != nil {
		t.finishLoading()
	}
}

// MarkOpenTxnsDamaged is called after [Salvager.NoteLostRecords] has skipped damaged entries that had records. A
// transaction that was open there may have lost a batch or a marker. MarkOpenTxnsDamaged marks each such transaction as
// damaged, so that it counts as aborted.
//
// If exactly one entry was lost, and its list of batches is intact, pass it as lostEntry to narrow down the affected
// transactions. With nil, all open transactions are marked.
func (s *Salvager) MarkOpenTxnsDamaged(lostEntry *storage.Entry) {
	open := &s.c.transactions.open
	all, producers := lostEntry == nil, map[int64]bool{}
	if lostEntry != nil {
		for row, body := range lostEntry.Batches() {
			// A batch of transaction markers can concern any transaction.
			all = all || batch.Control(body) || s.withMarkers[row.Partition]
			producers[batch.ProducerID(body)] = true
			// The batch's producer id may be damaged, so suspect each transaction that is open in the partition.
			for _, r := range open.byPartition[row.Partition] {
				producers[r.id] = producers[r.id] || !r.ended
			}
		}
	}
	open.logLostEntries = open.logLostEntries || all // transactions that appear later without a begin marker are suspect too
	for _, t := range open.sorted() {
		t.damaged = t.damaged || all || producers[t.producer]
		s.noteIfDamaged(t)
	}
}

// CopyTransactionsFrom replaces the open and aborted transactions that were inferred from a damaged log with the true
// ones. The argument is a fully loaded catalog of the same entries.
func (s *Salvager) CopyTransactionsFrom(exact *Catalog) {
	s.c.transactions.restore(exact.transactions.state())
	s.damagedTxns = nil // no transaction has to be aborted on suspicion any more
}

// noteIfDamaged remembers transaction t for the final report if it may have lost entries to damage.
// t may be nil.
func (s *Salvager) noteIfDamaged(t *openTransaction) {
	if t != nil && t.damaged && !slices.Contains(s.damagedTxns, t) {
		s.damagedTxns = append(s.damagedTxns, t)
	}
}

// DamagedTransactions returns the transactions that have ended, and count as aborted because they may have lost
// entries.
func (s *Salvager) DamagedTransactions() (torn []Transaction) {
	for _, t := range s.damagedTxns {
		// A transaction has ended if it is no longer its producer's open one.
		if s.c.transactions.open.byProducer[t.producer] != t {
			torn = append(torn, t.describe())
		}
	}
	return torn
}

// Add adds the next surviving entry of the damaged log. It ignores an entry that contradicts the ones before it.
func (s *Salvager) Add(e *storage.Entry) {
	c := s.c
	c.log.nextIndex = e.Index
	// Remember which partitions hold transaction markers, because damage there can affect any transaction.
	for row, body := range e.Batches() {
		if !row.IsGap() && batch.Control(body) {
			s.withMarkers[row.Partition] = true
		}
	}
	switch {
	case s.hasLostEntries && e.Kind != storage.KindControl:
		// After a loss, offsets may jump and partitions may be unknown. addBatch tolerates that, unlike Catalog.Add.
		for row, body := range e.Batches() {
			s.addBatch(e, &row, body)
		}
	case s.hasLostEntries && len(e.Body) > 0 && e.Body[0] == controlCheckpoint:
		// Skip checkpoints: Catalog.Add would require them to agree with a catalog that has missed entries.
	default:
		if err := c.Add(e, e.Offset); err != nil && !s.hasLostEntries {
			// The first contradiction shows that something is missing. Retry under the lenient rules for a loss.
			s.NoteLostRecords(0)
			s.Add(e)
			return
		}
	}
	c.log.nextIndex = e.Index + 1
	c.Commit(e.Index)
}

// addBatch updates the catalog with a batch of a damaged log, in which earlier entries may be lost. Unlike
// [Catalog.Add], it accepts unknown partitions. If offsets are missing before the batch, it records them as a hole.
func (s *Salvager) addBatch(e *storage.Entry, r *batch.Row, body []byte) {
	c := s.c
	end := r.Offset + uint64(r.Count)
	// An import from Kafka may skip offsets on purpose. s.lostRecords counts all records lost so far. If it has not
	// grown since the partition's previous batch, a gap in an importing partition is not a loss.
	importedGap := s.lostAtLastBatch[r.Partition] == s.lostRecords && c.topics.policies.policy(r.Partition).Importing
	s.lostAtLastBatch[r.Partition] = s.lostRecords
	// Update the producers and transactions, and note the batch's transaction if it may have lost entries.
	if len(body) >= batch.HeaderSize && s.track(e, r, body) {
		c.transactions.commitEvents(e.Index)
		s.noteIfDamaged(c.transactions.open.byProducer[batch.ProducerID(body)])
	}
	if p := c.topics.get(r.Partition, inLatest); p != nil {
		if r.Offset > p.latestEndOffset && !importedGap {
			s.holes = append(s.holes, Hole{r.Partition, p.latestEndOffset, r.Offset})
		}
		p.latestEndOffset = max(p.latestEndOffset, end)
		p.committed = appended{p.latestEndOffset, p.committed.bytes + uint64(r.Length)}
		return
	}
	// The partition's topic is unknown. Collect its offsets, so that Finish can create a topic for it.
	u := s.unknownPartitions[r.Partition]
	if u == nil {
		u = &Usage{Start: r.Offset}
		s.unknownPartitions[r.Partition] = u
	}
	u.End, u.Bytes = max(u.End, end), u.Bytes+uint64(r.Length)
}

// track updates the state of producers and transactions with a batch. It returns false if the batch affects neither, or
// is malformed.
func (s *Salvager) track(from *storage.Entry, r *batch.Row, body []byte) bool {
	e := &entry{Index: from.Index, globalOffset: from.Offset}
	if !isTracked(body) || e.track(*r, body) != nil {
		return false
	}
	return errors.Join(s.c.transactions.add(e), s.c.producers.add(e)) == nil
}

// Finish completes the catalog (the metadata) after a damaged log has been read. nextIndex is the index of the next
// entry, and endOffsets has the end offset of each partition that still has batches. If the entry that created a
// partition is lost, the partition gets a new topic with a name such as "recovered-17". Finish returns these names, and
// the ranges of offsets that it has found to be lost.
func (s *Salvager) Finish(nextIndex uint64, endOffsets map[uint32]uint64) (unnamed []string, holes []Hole) {
	c := s.c
	if !s.hasLostEntries {
		s.NoteLostRecords(0) // sets s.loadedBeforeLoss, which says whether all topics were known before any loss
	}
	// Each change of the catalog must belong to an entry, so make one up.
	last := &entry{Index: nextIndex - 1}
	summary := c.topics.summary.change(last)
	for n, end := range endOffsets {
		summary.nextPartition = max(summary.nextPartition, n+1)
		// A partition has batches but no topic. If all topics were known, it was deleted. Otherwise, recover it.
		if !s.loadedBeforeLoss && s.unknownPartitions[n] == nil && c.topics.get(n, inLatest) == nil {
			s.unknownPartitions[n] = &Usage{End: end}
		}
	}
	s.adoptObjects(summary) // also keep the unknown partitions' records in tiered storage
	// The topic "default" must always exist, with partition 0.
	if _, found := c.topics.find(Default, inLatest); !found && s.unknownPartitions[0] == nil {
		s.unknownPartitions[0] = &Usage{}
	}
	summary.nextPartition += MaxPartitions // skip the partition numbers that lost entries may have used
	// Any record lost since a partition's last batch may have belonged to it. Skip that many offsets, so none is
	// reused.
	c.topics.visit(func(n uint32, p *partition) {
		p.latestEndOffset += s.lostRecords - s.lostAtLastBatch[n]
		p.committed.endOffset = p.latestEndOffset
	})
	// Create one topic for each unknown partition.
	edit := c.topics.edits.push(last, topicEdit{})
	var created []Topic
	for _, n := range slices.Sorted(maps.Keys(s.unknownPartitions)) {
		name := Default
		if n > 0 {
			name = fmt.Sprintf("recovered-%d", n)
			unnamed = append(unnamed, name)
		}
		u := *s.unknownPartitions[n]
		u.End += s.lostRecords - s.lostAtLastBatch[n]
		if err := c.topics.createPartitions(summary, edit, []uint32{n}, []Usage{u}); err == nil {
			created = append(created, Topic{name, []uint32{n}})
		}
	}
	slices.SortFunc(created, func(a, b Topic) int { return cmp.Compare(a.Name, b.Name) })
	c.topics.insertTopics(summary, created)
	// Mark the catalog as fully loaded, and commit the new topics.
	c.log.state.change(last).fullyLoaded = true
	c.producers.edits.push(last, producerEdit{finishesLoading: true})
	c.log.nextIndex = nextIndex
	c.Commit(nextIndex)
	return unnamed, s.holes
}

// adoptObjects rescues records in tiered storage after damage has destroyed the log entry that created their topic. The
// catalog then has objects of a partition that belongs to no topic. adoptObjects enters each such partition in
// s.unknownPartitions, with a log start offset at its first object that has not expired.
func (s *Salvager) adoptObjects(summary *topicSummary) {
	c := s.c
	for _, n := range slices.Sorted(maps.Keys(c.objects.byPartition)) {
		l, u := c.objects.byPartition[n], s.unknownPartitions[n]
		// l[first:] are the objects after the last expired one.
		first := len(l)
		for first > 0 && l[first-1].expiredAtIndex == 0 {
			first--
		}
		// A partition also has no topic if it was deleted. That is the case if the catalog knew all topics before the
		// damage (s.loadedBeforeLoss), and no batch of the partition has turned up since (u is nil).
		deleted := s.loadedBeforeLoss && u == nil
		if c.topics.get(n, inLatest) != nil || first == len(l) || deleted {
			continue
		}
		if u == nil {
			u = &Usage{}
		}
		// Report the local records before the new log start offset as lost.
		if _, hasBatches := s.lostAtLastBatch[n]; hasBatches && u.Start < l[first].First {
			s.holes = append(s.holes, Hole{n, u.Start, l[first].First})
		}
		u.Start, u.End = l[first].First, max(u.End, l.End())
		s.unknownPartitions[n], summary.nextPartition = u, max(summary.nextPartition, n+1)
	}
}
