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
	c              *Catalog
	complete       bool   // the catalog was complete when the first entries were lost
	hasLostEntries bool   // entries were lost
	lost           uint64 // number of records that were lost so far
	// lostAtLastBatch has, for each partition with a batch since the first loss, the value of lost at its last batch.
	lostAtLastBatch map[uint32]uint64
	// unknown are partitions with batches whose topics are unknown.
	unknown map[uint32]*Usage
	holes   []Hole
	// torn has the transactions that may have lost entries, and withMarkers the partitions that have control batches.
	torn        []*openTransaction
	withMarkers map[uint32]bool
}

// Hole is a range of offsets of a partition whose records are lost.
type Hole struct {
	Partition  uint32
	First, End uint64
}

// NewSalvager returns a Salvager that continues with c, whose entries must all be committed. The caller must not use c
// until Finish.
func NewSalvager(c *Catalog) *Salvager {
	return &Salvager{
		c:               c,
		lostAtLastBatch: map[uint32]uint64{},
		unknown:         map[uint32]*Usage{},
		withMarkers:     map[uint32]bool{},
	}
}

// Lose records that entries with this many records are missing before the entry that is passed to Add next.
func (s *Salvager) Lose(records uint64) {
	if !s.hasLostEntries {
		s.hasLostEntries, s.complete = true, s.c.log.complete()
		s.c.log.state.committed.complete = false // so that it accepts changes after lost ones
	}
	s.lost += records
	t := &s.c.transactions
	if t.loading != nil { // the rest of the checkpoint does not count
		t.finishLoading()
	}
}

// Tear marks the open transactions that may have lost a batch or a marker, so that they count as aborted. Call it after
// Lose if the lost entries had records. If lost is nil, all open transactions are affected. Otherwise it is the only
// lost entry, whose partition table must be intact, although its batches may be damaged.
func (s *Salvager) Tear(lost *storage.Entry) {
	open := &s.c.transactions.open
	all, producers := lost == nil, map[int64]bool{}
	if lost != nil {
		for row, body := range lost.Batches() {
			all = all || batch.Control(body) || s.withMarkers[row.Partition]
			producers[batch.ProducerID(body)] = true
			for _, r := range open.byPartition[row.Partition] {
				producers[r.id] = producers[r.id] || !r.ended
			}
		}
	}
	open.lossy = open.lossy || all
	for _, t := range open.sorted() {
		t.torn = t.torn || all || producers[t.producer]
		s.noteTorn(t)
	}
}

// Correct replaces the salvaged state of transactions with that in exact, a complete catalog of the same entries.
func (s *Salvager) Correct(exact *Catalog) {
	s.c.transactions.restore(exact.transactions.state())
	s.torn = nil
}

// noteTorn adds t, which may be nil, to the transactions to report if it may have lost entries.
func (s *Salvager) noteTorn(t *openTransaction) {
	if t != nil && t.torn && !slices.Contains(s.torn, t) {
		s.torn = append(s.torn, t)
	}
}

// Torn returns the transactions that have ended, and count as aborted because they may have lost entries.
func (s *Salvager) Torn() (torn []Transaction) {
	for _, t := range s.torn {
		if s.c.transactions.open.byProducer[t.producer] != t {
			torn = append(torn, t.describe())
		}
	}
	return torn
}

// Add adds the next surviving entry of the damaged log. It ignores an entry that contradicts the ones before it.
func (s *Salvager) Add(e *storage.Entry) {
	c := s.c
	c.log.next = e.Index
	for row, body := range e.Batches() {
		if !row.IsGap() && batch.Control(body) {
			s.withMarkers[row.Partition] = true
		}
	}
	switch {
	case s.hasLostEntries && e.Kind != storage.KindControl:
		for row, body := range e.Batches() {
			s.addBatch(e, &row, body)
		}
	case s.hasLostEntries && len(e.Body) > 0 && e.Body[0] == controlPart:
		// Skip checkpoints: Catalog.Add would require them to agree with a catalog that has missed entries.
	default:
		if err := c.Add(e, e.Offset); err != nil && !s.hasLostEntries {
			s.Lose(0)
			s.Add(e)
			return
		}
	}
	c.log.next = e.Index + 1
	c.Commit(e.Index)
}

// addBatch accounts for a batch that follows lost entries. Unlike [Catalog.Add], it accepts unknown partitions, and
// records skipped offsets as holes.
func (s *Salvager) addBatch(e *storage.Entry, r *batch.Row, body []byte) {
	c := s.c
	end := r.Offset + uint64(r.Count)
	// An import may skip offsets, so a gap is no hole if nothing was lost since the partition's previous batch.
	importedGap := s.lostAtLastBatch[r.Partition] == s.lost && c.topics.policies.policy(r.Partition).Importing
	s.lostAtLastBatch[r.Partition] = s.lost
	if len(body) >= batch.HeaderSize && s.track(e, r, body) {
		c.transactions.commitEvents(e.Index)
		s.noteTorn(c.transactions.open.byProducer[batch.ProducerID(body)])
	}
	if p := c.topics.get(r.Partition, added); p != nil {
		if r.Offset > p.end && !importedGap {
			s.holes = append(s.holes, Hole{r.Partition, p.end, r.Offset})
		}
		p.end = max(p.end, end)
		p.applied = appended{p.end, p.applied.bytes + uint64(r.Length)}
		return
	}
	u := s.unknown[r.Partition]
	if u == nil {
		u = &Usage{Start: r.Offset}
		s.unknown[r.Partition] = u
	}
	u.End, u.Bytes = max(u.End, end), u.Bytes+uint64(r.Length)
}

// track updates the state of producers and transactions with a batch. It returns false if the batch affects neither, or
// is malformed.
func (s *Salvager) track(from *storage.Entry, r *batch.Row, body []byte) bool {
	e := &entry{Index: from.Index, offset: from.Offset}
	if !isTracked(body) || e.track(*r, body) != nil {
		return false
	}
	return errors.Join(s.c.transactions.add(e), s.c.producers.add(e)) == nil
}

// Finish completes the salvaged catalog. next is the index of the next entry, and ends has the end offset of each
// partition that still has batches. A partition whose topic is unknown gets a new topic with a name such as
// "recovered-17". Finish returns these names, and the ranges of offsets that it has found to be lost.
func (s *Salvager) Finish(next uint64, ends map[uint32]uint64) (unnamed []string, holes []Hole) {
	c := s.c
	if !s.hasLostEntries {
		s.Lose(0)
	}
	last := &entry{Index: next - 1} // stands for an entry that creates the missing topics
	summary := c.topics.summary.change(last)
	for n, end := range ends {
		summary.nextPartition = max(summary.nextPartition, n+1)
		if !s.complete && s.unknown[n] == nil && c.topics.get(n, added) == nil {
			s.unknown[n] = &Usage{End: end}
		}
	}
	s.adoptObjects(summary)
	if _, found := c.topics.find(Default, added); !found && s.unknown[0] == nil {
		s.unknown[0] = &Usage{}
	}
	summary.nextPartition += MaxPartitions // lost entries may have created some
	c.topics.visit(func(n uint32, p *partition) {
		p.end += s.lost - s.lostAtLastBatch[n]
		p.applied.end = p.end
	})
	edit := c.topics.edits.push(last, topicEdit{})
	var created []Topic
	for _, n := range slices.Sorted(maps.Keys(s.unknown)) {
		name := Default
		if n > 0 {
			name = fmt.Sprintf("recovered-%d", n)
			unnamed = append(unnamed, name)
		}
		u := *s.unknown[n]
		u.End += s.lost - s.lostAtLastBatch[n]
		if err := c.topics.createPartitions(summary, edit, []uint32{n}, []Usage{u}); err == nil {
			created = append(created, Topic{name, []uint32{n}})
		}
	}
	slices.SortFunc(created, func(a, b Topic) int { return cmp.Compare(a.Name, b.Name) })
	c.topics.insertTopics(summary, created)
	c.log.state.change(last).complete = true
	c.producers.edits.push(last, producerEdit{completes: true})
	c.log.next = next
	c.Commit(next)
	return unnamed, s.holes
}

// adoptObjects keeps the tiered records of partitions whose topic was lost, by setting their log start offsets to their
// first tiered objects. It skips the objects that garbage collection has found expired.
func (s *Salvager) adoptObjects(summary *topicSummary) {
	c := s.c
	for _, n := range slices.Sorted(maps.Keys(c.objects.byPartition)) {
		l, u := c.objects.byPartition[n], s.unknown[n]
		first := len(l)
		for first > 0 && l[first-1].stamp == 0 {
			first--
		}
		deleted := s.complete && u == nil
		if c.topics.get(n, added) != nil || first == len(l) || deleted {
			continue
		}
		if u == nil {
			u = &Usage{}
		}
		if _, hasBatches := s.lostAtLastBatch[n]; hasBatches && u.Start < l[first].First {
			s.holes = append(s.holes, Hole{n, u.Start, l[first].First})
		}
		u.Start, u.End = l[first].First, max(u.End, l.End())
		s.unknown[n], summary.nextPartition = u, max(summary.nextPartition, n+1)
	}
}
