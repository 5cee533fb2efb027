package rebuild

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/watermark"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/inspect"
)

// This file finds the leftovers of a cluster that a promoted standby has replaced: the records and changes that the new
// cluster does not have. See "Leftovers" in docs/internals/standby.md.

// Fork is the point at which the history of a replaced cluster parts from that of the new cluster.
type Fork struct {
	// Offset is the global offset before which both clusters have the same records.
	Offset uint64
	// Exact says that the new cluster is known to have none of the entries after the fork.
	Exact bool

	index      uint64           // of the last entry that both logs are known to have, or 0 if only Offset is known
	standbyEnd storage.Position // zero if it is unknown
}

// maybeShared reports whether the standby may have had the entry e, although it is not known to be before the fork.
func (f Fork) maybeShared(e *storage.Entry) bool {
	return !f.Exact && e.Index <= f.standbyEnd.Index && e.Term <= f.standbyEnd.Term
}

// FindFork compares the log of a replaced cluster with the end of the standby's log, as the promotion p describes it.
func (s *Source) FindFork(ctx context.Context, p catalog.Promotion) (Fork, error) {
	search := forkSearch{standbyEnd: p.End, commitIndex: p.CommitIndex}
	isCandidate := func(seg segment) bool { return seg.last.Index >= p.CommitIndex }
	err := s.walkSegments(ctx, isCandidate, func(item inspect.Item) error {
		switch item := item.(type) {
		case *inspect.SegmentItem:
			return search.visit(item.Before)
		case *inspect.EntryItem:
			return search.visit(positionAfter(&item.Entry))
		}
		return nil
	})
	_ = search.visit(s.End) // there is no walk left to stop
	return search.fork(), err
}

// forkSearch finds the last position of a log that the promoted standby's log had, too.
type forkSearch struct {
	standbyEnd  storage.Position
	commitIndex uint64 // the standby's entries up to this index are in each log that is long enough

	shared storage.Position // the last position that both logs are known to have
	next   storage.Position // the first position after shared, if there is one
	done   bool
}

// visit takes the next position of the log, from which the cleaner may have removed entries. It returns errStopWalk if
// no later position matters.
func (f *forkSearch) visit(p storage.Position) error {
	// All entries of a term come from one leader. So if both logs have entries of the standby's last term, the shorter
	// run of them is the beginning of the longer one.
	sameLeader := p.Term == f.standbyEnd.Term
	switch {
	case f.done:
		return errStopWalk
	case p == f.standbyEnd, sameLeader && p.Index > f.standbyEnd.Index:
		f.shared, f.next = f.standbyEnd, storage.Position{}
	case p.Index <= f.commitIndex, sameLeader && p.Index < f.standbyEnd.Index:
		f.shared, f.next = p, storage.Position{}
	case f.next == storage.Position{}:
		f.next = p
	}
	f.done = p.Index >= f.standbyEnd.Index
	return nil
}

// fork returns the result of the search.
func (f *forkSearch) fork() Fork {
	if f.commitIndex == f.standbyEnd.Index && f.done {
		f.shared = f.standbyEnd // even if the cleaner has removed that entry
	}
	logEndsThere := f.next == storage.Position{}
	// The standby has no entry of a later term than its last one.
	nextIsNewer := f.next.Index == f.shared.Index+1 && f.next.Term > f.standbyEnd.Term
	return Fork{
		Offset:     f.shared.Offset,
		Exact:      f.shared == f.standbyEnd || logEndsThere || nextIsNewer,
		index:      f.shared.Index,
		standbyEnd: f.standbyEnd,
	}
}

// walkSegments calls visit for each item of the wanted segments, until it returns errStopWalk.
func (s *Source) walkSegments(ctx context.Context, wanted func(segment) bool, visit func(inspect.Item) error) error {
	for _, seg := range s.segments {
		if !wanted(seg) {
			continue
		}
		err := inspect.WalkSegment(s.opts.FS, seg.path, inspect.Options{}, func(item inspect.Item) error {
			if damage, ok := item.(*inspect.DamageItem); ok {
				return fmt.Errorf("%w: %w", ErrDamaged, damage.Corruption())
			}
			return cmp.Or(visit(item), ctx.Err())
		})
		if err == errStopWalk {
			return nil
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// Outcome says whether the replaced cluster has committed a record.
type Outcome string

// The outcomes of leftovers. The records of aborted transactions are not leftovers.
const (
	Committed Outcome = "committed"
	// Unconfirmed means that this node did not know whether a majority had the record, or the commit of its
	// transaction. The record may have been acknowledged.
	Unconfirmed Outcome = "unconfirmed"
	// Undecided means that the record's transaction is still open at the end of the log.
	Undecided Outcome = "open"
)

// Leftover is a record that the new cluster does not have.
type Leftover struct {
	batch.Record
	Topic     string
	Partition int // the index in the topic
	Outcome   Outcome
	// MaybeShared says that the new cluster may have the record after all, because the fork is not exact.
	MaybeShared bool
}

// OtherLeftovers describes what the log has after a fork, apart from the records that can be read.
type OtherLeftovers struct {
	// Changes has each operation on each topic once, in the order of the log. Only Op and Name are set.
	Changes []catalog.Change
	// Cleaned says that the cleaner has rewritten entries after the fork. It may have removed changes of topics, and
	// the markers which show that a transaction was open at the fork.
	Cleaned bool
	// Removed counts the offsets whose records were tiered, expired, trimmed or compacted, or whose topic is
	// direct or was deleted. It includes the records of aborted transactions if the cleaner has removed them.
	Removed uint64
	// RemovedFrom names the existing topics to which the removed records may have belonged, and Tiered describes the
	// ranges of offsets in the bucket that may have some of them.
	RemovedFrom, Tiered []string
	// Aborted counts the records of aborted transactions.
	Aborted uint64
	// UnknownBeginnings counts the committed transactions whose first marker was compacted away. If one of them began
	// before the fork, its earlier records were not found.
	UnknownBeginnings int
}

// leftoverScan is the state of [Source.Leftovers]. Its size depends on the numbers of partitions and of concurrent
// transactions, but not on the number of records.
type leftoverScan struct {
	OtherLeftovers
	fork        Fork
	commitIndex uint64
	topics      *catalog.Reader // at the end of the log
	outcomes    catalog.Outcomes
	visit       func(*Leftover) error

	// These maps give the global offset at which a transaction began, by producer. spanning has the transactions that
	// were open at the fork, unconfirmed those whose commit is after commitIndex, and open those that never ended.
	spanning, unconfirmed, open map[int64]uint64
	// openAtEnd is like open, but comes from the catalog, so it does not need markers, which may be compacted.
	openAtEnd map[int64][]catalog.Start

	nextOffsets map[uint32]uint64 // by partition: the offset after the last record so far
	hasGap      map[uint32]bool   // the partitions in which offsets are missing before a leftover
	firstStubs  map[uint32]uint64 // by partition: the offset of the first leftover that is in a bundle
	cleanedEnd  uint64            // the global offset from which no record was removed from the files
	seenChanges map[topicChange]bool
}

// topicChange is the comparable part of a catalog.Change.
type topicChange struct {
	op   catalog.Op
	name string
}

// Leftovers calls visit for each record that only the replaced cluster has, including those of internal topics, in the
// order of the log. A record is valid only during the call. The promotion has aborted the transactions that were open
// at the fork, so their earlier records are leftovers, too.
//
// The error is one of visit or [Source.Topics]. After the call, no new log must be built from s.
func (s *Source) Leftovers(ctx context.Context, fork Fork, visit func(*Leftover) error) (OtherLeftovers, error) {
	if err := s.checkUsable(); err != nil {
		return OtherLeftovers{}, err
	}
	// checkUsable has made sure that the log has no batch of an aborted transaction that the catalog has forgotten.
	s.catalog.SetSavedCleaningState(watermark.BootstrapState(s.catalog.Reader().Watermarks()))
	l := &leftoverScan{
		fork: fork, commitIndex: s.lastCommittedIndex(), topics: s.catalog.Reader(), visit: visit,
		spanning: map[int64]uint64{}, unconfirmed: map[int64]uint64{}, open: map[int64]uint64{},
		openAtEnd:   map[int64][]catalog.Start{},
		nextOffsets: map[uint32]uint64{}, hasGap: map[uint32]bool{}, seenChanges: map[topicChange]bool{},
		firstStubs: map[uint32]uint64{},
	}
	l.outcomes = l.topics.LogView().Outcomes
	for _, t := range l.topics.Transactions().Open() {
		l.openAtEnd[t.Producer] = t.Starts
	}
	cleanedEnd := s.First
	for _, seg := range s.segments {
		if seg.cleaned {
			cleanedEnd = seg.last
		}
	}
	l.cleanedEnd = cleanedEnd.Offset
	l.Cleaned = l.isAfterFork(cleanedEnd.Index, cleanedEnd.Offset)
	l.Removed = l.cleanedEnd - min(fork.Offset, l.cleanedEnd) // visitBatch subtracts those that are still there

	if err := s.walkUpTo(ctx, s.End.Index, l.findTransactions); err != nil {
		return OtherLeftovers{}, err
	}
	firstOffset := fork.Offset
	for producer, began := range l.open {
		if began < fork.Offset {
			l.spanning[producer] = began
		}
	}
	for _, began := range l.spanning {
		firstOffset = min(firstOffset, began)
	}
	hasLeftovers := func(seg segment) bool { return seg.last.Offset >= firstOffset }
	if err := s.walkSegments(ctx, hasLeftovers, l.visitItem); err != nil {
		return OtherLeftovers{}, err
	}
	if l.Removed > 0 {
		l.locateRemoved(allTopics(s.catalog))
	}
	return l.OtherLeftovers, nil
}

// lastCommittedIndex returns the index of the last entry that the log's node knew to be committed.
func (s *Source) lastCommittedIndex() uint64 {
	if s.Alone || s.Backup {
		return s.End.Index
	}
	log, err := storage.Open(s.dir, storage.Options{ReadOnly: true, ManualCommit: true, FS: s.opts.FS})
	if err != nil {
		return s.CommitIndex // which is lower, so more records count as unconfirmed
	}
	defer log.Close() // only read, so the error does not matter
	return s.KnownCommitIndex(log)
}

// isAfterFork reports whether the control entry with this index and global offset is after the fork.
func (l *leftoverScan) isAfterFork(index, offset uint64) bool {
	return index > l.fork.index && offset >= l.fork.Offset
}

// findTransactions is the first pass over the log. It finds where the transactions begin, and also where the
// partitions ended at the fork.
func (l *leftoverScan) findTransactions(e *storage.Entry) {
	offset := e.Offset
	for row, body := range e.Batches() {
		if offset < l.fork.Offset {
			l.nextOffsets[row.Partition] = row.Offset + uint64(row.Count)
		}
		if len(body) >= batch.HeaderSize && batch.Control(body) {
			// Open has checked the markers.
			_ = catalog.VisitMarkers(body, func(m catalog.Marker, _ []byte) { l.noteMarker(m, e.Index, offset) })
		}
		offset += uint64(row.Count)
	}
}

// noteMarker follows a transaction marker in the entry with this index, whose batch is at this global offset.
func (l *leftoverScan) noteMarker(m catalog.Marker, index, offset uint64) {
	began, isOpen := l.open[m.Producer]
	if m.Kind == catalog.Begin {
		if !isOpen {
			l.open[m.Producer] = offset
		}
		return
	}
	delete(l.open, m.Producer)
	if m.Kind != catalog.Commit || offset < l.fork.Offset {
		return
	}
	if !isOpen {
		l.UnknownBeginnings++
	} else if began < l.fork.Offset {
		l.spanning[m.Producer] = began
	}
	if _, known := l.unconfirmed[m.Producer]; !known && index > l.commitIndex {
		l.unconfirmed[m.Producer] = began
	}
}

// visitItem is the second pass over the log, which reports the leftovers.
func (l *leftoverScan) visitItem(item inspect.Item) error {
	entryItem, ok := item.(*inspect.EntryItem)
	if !ok {
		return nil
	}
	e := &entryItem.Entry
	if e.Kind == storage.KindControl && l.isAfterFork(e.Index, e.Offset) {
		for _, ch := range catalog.ChangesIn(e.Body) {
			if key := (topicChange{ch.Op, ch.Name}); !l.seenChanges[key] {
				l.seenChanges[key] = true
				l.Changes = append(l.Changes, ch)
			}
		}
	}
	offset := e.Offset
	for row, body := range e.Batches() {
		if err := l.visitBatch(e, offset, row, body); err != nil {
			return fmt.Errorf("entry %d: %w", e.Index, err)
		}
		offset += uint64(row.Count)
	}
	return nil
}

// belongsTo reports whether the batch at a global offset is part of one of the transactions, which are given as the
// global offsets of their beginnings.
func belongsTo(transactions map[int64]uint64, offset uint64, body []byte) bool {
	began, found := transactions[batch.ProducerID(body)]
	return found && batch.Transactional(body) && offset >= began
}

// visitBatch reports the leftovers in the batch of e that begins at a global offset.
func (l *leftoverScan) visitBatch(e *storage.Entry, offset uint64, row batch.Row, body []byte) error {
	endsBeforeFork := offset+uint64(row.Count) <= l.fork.Offset
	if row.IsGap() || endsBeforeFork && !belongsTo(l.spanning, offset, body) {
		return nil
	}
	aborted, err := l.outcomes.Aborted(row.Partition, row.Offset, body)
	if err != nil {
		return err
	}
	topic, topicExists := l.topics.Visible().TopicOf(row.Partition)
	view, _ := l.topics.View(row.Partition) // fails only if the topic does not exist
	r := Leftover{
		Topic:       topic.Name,
		Partition:   slices.Index(topic.Partitions, row.Partition),
		Outcome:     l.outcomeOf(e, offset, row, body),
		MaybeShared: l.fork.maybeShared(e),
	}
	if batch.IsStub(body) {
		l.visitStub(offset, row, aborted, topicExists && row.Offset+uint64(row.Count) > view.Start)
		return nil
	}
	records, err := batch.Open(body, row.Offset, storage.MaxDecompressedBytes)
	if err != nil {
		return err
	}
	for {
		if more, err := records.Next(&r.Record); !more {
			return err
		}
		globalOffset := offset + r.Offset - row.Offset
		isAfterFork := globalOffset >= l.fork.Offset
		if !isAfterFork && !endsBeforeFork {
			continue // the operator has named an offset in the middle of the batch
		}
		if isAfterFork && globalOffset < l.cleanedEnd {
			l.Removed--
		}
		if !topicExists || r.Offset < view.Start {
			l.Removed++ // consumers could not read it any more, although the files still have it
			l.hasGap[row.Partition] = true
			continue
		}
		if isAfterFork {
			l.hasGap[row.Partition] = l.hasGap[row.Partition] || r.Offset != l.nextOffsets[row.Partition]
			l.nextOffsets[row.Partition] = r.Offset + 1
		}
		if aborted {
			l.Aborted++
		} else if err := l.visit(&r); err != nil {
			return err
		}
	}
}

// visitStub counts the records of the stub at a global offset. Only the bucket has them, so they count as removed.
func (l *leftoverScan) visitStub(offset uint64, row batch.Row, aborted, readable bool) {
	countedAlready := offset >= l.fork.Offset && offset < l.cleanedEnd
	if countedAlready {
		l.Removed -= uint64(row.Count)
	}
	if aborted {
		l.Aborted += uint64(row.Count)
		return
	}
	l.Removed += uint64(row.Count)
	l.hasGap[row.Partition] = true
	if _, known := l.firstStubs[row.Partition]; readable && !known {
		l.firstStubs[row.Partition] = row.Offset
	}
}

// outcomeOf returns the outcome of the batch of e that begins at a global offset, provided that it is not aborted.
func (l *leftoverScan) outcomeOf(e *storage.Entry, offset uint64, row batch.Row, body []byte) Outcome {
	includesBatch := func(s catalog.Start) bool { return s.Partition == row.Partition && s.Offset <= row.Offset }
	switch {
	case slices.ContainsFunc(l.openAtEnd[batch.ProducerID(body)], includesBatch):
		return Undecided
	case e.Index > l.commitIndex, belongsTo(l.unconfirmed, offset, body):
		return Unconfirmed
	}
	return Committed
}

// locateRemoved finds the topics and the tiered objects that may have had the removed records.
func (l *leftoverScan) locateRemoved(topics []catalog.Topic) {
	for _, t := range topics {
		hasGap := false
		for index, partition := range t.Partitions {
			usage, _ := l.topics.Usage(partition) // the partition exists
			if first, found := l.firstStubs[partition]; found {
				l.Tiered = append(l.Tiered, fmt.Sprintf("offsets %d to %d of the direct topic %q, partition %d",
					first, usage.End-1, t.Name, index))
			}
			if !l.hasGap[partition] && l.nextOffsets[partition] >= usage.End {
				continue
			}
			hasGap = true
			objects, _ := l.topics.Objects().Live(partition) // fails only in a running node's catalog
			first := slices.IndexFunc(objects, func(o catalog.Object) bool { return o.GlobalEnd > l.fork.Offset })
			if first >= 0 {
				all := objects[first]
				all.End = objects.End()
				l.Tiered = append(l.Tiered, l.topics.Objects().Describe(&all))
			}
		}
		if hasGap {
			l.RemovedFrom = append(l.RemovedFrom, t.Name)
		}
	}
}
