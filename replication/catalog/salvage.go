package catalog

import (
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
	catalog        *Catalog
	knewAllTopics  bool   // the catalog knew all topics at the moment of the first loss
	hasLostEntries bool   // entries were lost
	lostRecords    uint64 // number of records that were lost so far
	// lostAtLastBatch says, by partition, how many records had been lost when its latest batch was read.
	lostAtLastBatch map[uint32]uint64
	// unknownPartitions are partitions with batches whose topics are unknown.
	unknownPartitions map[uint32]*Usage
	holes             []Hole             // ranges of offsets whose records are lost
	damagedTxns       []*openTransaction // transactions that may have lost entries
	markerPartitions  map[uint32]bool    // partitions that hold transaction markers
	stubPartitions    map[uint32]bool    // partitions that hold stubs of direct topics
	newestGeneration  uint64             // of the bundles that these stubs name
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
		catalog:           c,
		lostAtLastBatch:   map[uint32]uint64{},
		unknownPartitions: map[uint32]*Usage{},
		markerPartitions:  map[uint32]bool{},
		stubPartitions:    map[uint32]bool{},
	}
}

// NoteStub must be called for every surviving stub of the log, even for those whose entries are not passed to Add. The
// bundles of these stubs would otherwise be deleted if the entries about their topic or their generation are lost.
func (s *Salvager) NoteStub(partition uint32, bundle batch.BundleID) {
	s.stubPartitions[partition] = true
	s.newestGeneration = max(s.newestGeneration, bundle.Generation)
}

// NoteLostRecords tells the salvager that the replay of a damaged log skips unreadable entries here, with this many
// records in all.
func (s *Salvager) NoteLostRecords(records uint64) {
	if !s.hasLostEntries {
		s.hasLostEntries = true
		s.knewAllTopics = s.catalog.log.fullyLoaded()
		// Mark the catalog as still loading, because it then tolerates changes of topics that it does not know.
		s.catalog.log.state.committed.fullyLoaded = false
	}
	s.lostRecords += records
	t := &s.catalog.transactions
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
	open := &s.catalog.transactions.open
	suspectAll := true
	var suspects map[int64]bool
	if lostEntry != nil {
		suspects, suspectAll = s.affectedProducers(lostEntry)
	}
	if suspectAll {
		open.logLostEntries = true // transactions that appear later without a begin marker are suspect too
	}
	for _, txn := range open.sorted() {
		txn.damaged = txn.damaged || suspectAll || suspects[txn.producer]
		s.noteIfDamaged(txn)
	}
}

// affectedProducers returns the ids of the producers that may have had a batch in a damaged log entry. affectsAll is
// true if the entry may have held transaction markers, which can concern any producer.
func (s *Salvager) affectedProducers(damaged *storage.Entry) (ids map[int64]bool, affectsAll bool) {
	ids = map[int64]bool{}
	for row, body := range damaged.Batches() {
		affectsAll = affectsAll || batch.Control(body) || s.markerPartitions[row.Partition]
		ids[batch.ProducerID(body)] = true
		// The batch's producer id may be damaged, so suspect each transaction that is open in the partition.
		for _, txn := range s.catalog.transactions.open.byPartition[row.Partition] {
			if !txn.ended {
				ids[txn.id] = true
			}
		}
	}
	return ids, affectsAll
}

// lostSinceLastBatch returns how many records, of any partition, were lost after this partition's last surviving batch.
func (s *Salvager) lostSinceLastBatch(partition uint32) uint64 {
	return s.lostRecords - s.lostAtLastBatch[partition]
}

// CopyTransactionsFrom replaces the open and aborted transactions that were inferred from a damaged log with the true
// ones. The argument is a fully loaded catalog of the same entries.
func (s *Salvager) CopyTransactionsFrom(exact *Catalog) {
	s.catalog.transactions.restore(exact.transactions.state())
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
		if s.catalog.transactions.open.byProducer[t.producer] != t {
			torn = append(torn, t.describe())
		}
	}
	return torn
}

// Add adds the next surviving entry of the damaged log. It ignores an entry that contradicts the ones before it.
func (s *Salvager) Add(e *storage.Entry) {
	c := s.catalog
	c.log.nextIndex = e.Index
	// Remember which partitions hold transaction markers, because damage there can affect any transaction.
	for row, body := range e.Batches() {
		if !row.IsGap() && batch.Control(body) {
			s.markerPartitions[row.Partition] = true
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
	c := s.catalog
	end := r.Offset + uint64(r.Count)
	// An import from Kafka may skip offsets on purpose.
	importedGap := s.lostSinceLastBatch(r.Partition) == 0 && c.topics.policies.policy(r.Partition).Importing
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
	u.End = max(u.End, end)
	u.Bytes += uint64(r.Length)
}

// track updates the state of producers and transactions with a batch. It returns false if the batch affects neither, or
// is malformed.
func (s *Salvager) track(from *storage.Entry, r *batch.Row, body []byte) bool {
	e := &entry{Index: from.Index, globalOffset: from.Offset}
	if !isTracked(body) || e.track(*r, body) != nil {
		return false
	}
	return errors.Join(s.catalog.transactions.add(e), s.catalog.producers.add(e)) == nil
}

// Finish completes the catalog (the metadata) after a damaged log has been read. nextIndex is the index of the next
// entry, and endOffsets has the end offset of each partition that still has batches. If the entry that created a
// partition is lost, the partition gets a new topic with a name such as "recovered-17". Finish returns these names, and
// the ranges of offsets that it has found to be lost.
func (s *Salvager) Finish(nextIndex uint64, endOffsets map[uint32]uint64) (unnamed []string, holes []Hole) {
	c := s.catalog
	if !s.hasLostEntries {
		s.NoteLostRecords(0) // initializes s.knewAllTopics
	}
	// Each change of the catalog must belong to an entry, so make one up.
	last := &entry{Index: nextIndex - 1}
	counters := c.topics.counters.change(last)
	s.findUnknownPartitions(counters, endOffsets)

	// Skip the partition numbers and the offsets that lost entries may have used, so that none is used twice.
	counters.nextPartition += MaxPartitions
	c.topics.visit(func(n uint32, p *partition) {
		p.latestEndOffset += s.lostSinceLastBatch(n)
		p.committed.endOffset = p.latestEndOffset
	})
	unnamed = s.createRecoveredTopics(last, counters)
	// A partition's first stub determines which bundles are kept, so later stubs must not get a lower generation.
	if s.newestGeneration > c.generation.latest().Current {
		c.generation.change(last).Current = s.newestGeneration
	}

	// Mark the catalog as fully loaded, and commit the new topics.
	c.log.state.change(last).fullyLoaded = true
	c.producers.edits.push(last, producerEdit{finishesLoading: true})
	c.log.nextIndex = nextIndex
	c.Commit(nextIndex)
	return unnamed, s.holes
}

// findUnknownPartitions completes the list of partitions that need a new topic, because the log entry that created them
// is lost. endOffsets has the end offset of each partition that still has batches.
func (s *Salvager) findUnknownPartitions(counters *topicCounters, endOffsets map[uint32]uint64) {
	for n, end := range endOffsets {
		counters.nextPartition = max(counters.nextPartition, n+1)
		if s.lostItsTopic(n) && s.unknownPartitions[n] == nil {
			s.unknownPartitions[n] = &Usage{End: end}
		}
	}
	for _, n := range slices.Sorted(maps.Keys(s.catalog.objects.byPartition)) {
		if s.lostItsTopic(n) {
			s.rescueTieredRecords(counters, n)
		}
	}
	// The topic "default" must always exist, with partition 0.
	if _, found := s.catalog.topics.find(Default, inLatest); !found && s.unknownPartitions[0] == nil {
		s.unknownPartitions[0] = &Usage{}
	}
}

// lostItsTopic reports whether a partition has no topic because of damage to the log, and not because it was deleted.
func (s *Salvager) lostItsTopic(partition uint32) bool {
	hasTopic := s.catalog.topics.get(partition, inLatest) != nil
	// If the catalog knew all topics before the damage, a partition that it does not know was either deleted, or
	// created by a lost entry. Only in the second case can batches follow the damage, so without any, assume a
	// deletion.
	deleted := s.knewAllTopics && s.unknownPartitions[partition] == nil
	return !hasTopic && !deleted
}

// rescueTieredRecords keeps a partition's records in tiered storage after damage has destroyed the log entry that
// created its topic. It lists the partition among those that get a new topic, with a log start offset at its first
// unexpired object.
func (s *Salvager) rescueTieredRecords(counters *topicCounters, partition uint32) {
	objects := s.catalog.objects.byPartition[partition]
	firstLive := len(objects)
	for firstLive > 0 && !objects[firstLive-1].markedExpired() {
		firstLive--
	}
	if firstLive == len(objects) {
		return
	}
	logStart := objects[firstLive].First
	offsets := s.unknownPartitions[partition]
	if offsets == nil {
		offsets = &Usage{}
		s.unknownPartitions[partition] = offsets
	}
	// Report the local records before the new log start offset as lost.
	if _, hasBatches := s.lostAtLastBatch[partition]; hasBatches && offsets.Start < logStart {
		s.holes = append(s.holes, Hole{partition, offsets.Start, logStart})
	}
	offsets.Start, offsets.End = logStart, max(offsets.End, objects.End())
	counters.nextPartition = max(counters.nextPartition, partition+1)
}

// createRecoveredTopics creates one topic for each partition whose own topic was lost to damage, and returns the names
// that it has made up. The topics become visible when log entry e is committed.
func (s *Salvager) createRecoveredTopics(e *entry, counters *topicCounters) (names []string) {
	topics := &s.catalog.topics
	onCommit := topics.edits.push(e, topicEdit{})
	var created []Topic
	for _, n := range slices.Sorted(maps.Keys(s.unknownPartitions)) {
		name := Default // partition 0 always belongs to this topic
		if n > 0 {
			name = fmt.Sprintf("recovered-%d", n)
			names = append(names, name)
		}
		usage := *s.unknownPartitions[n]
		usage.End += s.lostSinceLastBatch(n) // skip the offsets that lost records may have had
		if err := topics.createPartitions(counters, onCommit, []uint32{n}, []Usage{usage}); err != nil {
			continue
		}
		created = append(created, Topic{name, []uint32{n}})
		if s.stubPartitions[n] {
			direct := settingTable{Storage: {Setting: Storage, Value: directStorage}}
			onCommit.altered = append(onCommit.altered, alteration{n, []uint32{n}, direct.settings()})
		}
	}
	// A lost entry may have undeleted a hidden topic, which the new cluster would purge.
	hider := renamer{topics}
	for t := range hider.hidden("") {
		first := t.Partitions[0]
		r := rename{e.Index, t.Name, fmt.Sprintf("recovered-%d", first), t.Partitions}
		if _, taken := topics.find(r.to, inLatest); !taken {
			hider.queue(e, onCommit, r, topics.policies.settings(first).undeleted(r.from, r.to))
			names = append(names, r.to)
		}
	}
	slices.SortFunc(created, compareNames)
	topics.insertTopics(counters, created)
	return names
}
