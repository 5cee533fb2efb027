package rebuild

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/inspect"
)

// Point is the target of a point-in-time recovery: where the restored log should end. The zero Point restores
// everything.
type Point struct {
	// Time ends the log at the last clock entry that is not later than Time. Leaders record the time in such an entry
	// every few seconds. If there is none, the log ends before the first record with a later timestamp.
	Time time.Time
	// Before ends the log after the last entry that only has records before this global offset, if Time is zero.
	Before uint64
	// DeletionOf ends the log before the last entry that deletes a topic with this name. The other fields must be zero
	// then.
	DeletionOf string
}

// Ending describes where a point-in-time recovery (Options.Until) has actually cut the log.
type Ending struct {
	// ClockTime is the time in the clock entry at which the log ends for Point.Time. It is zero if record timestamps
	// determined the end.
	ClockTime time.Time
	// Undecided are the global offsets after the end whose records may have been appended before Point.Time.
	Undecided Range
	// EarlierDeletions are the global offsets at which earlier topics with the name Point.DeletionOf were deleted.
	EarlierDeletions []uint64
	// Recreated says that the old log ends with a later topic of that name.
	Recreated bool
}

// cut finds the entry at which Options.Until ends the log, and reloads the source up to that entry. It fails if records
// that existed at that point have been removed since. The whole log must have been loaded before.
func (s *Source) cut(ctx context.Context) error {
	if len(s.Damage) > 0 {
		return nil
	}
	find := s.find
	if s.o.Until.DeletionOf != "" {
		find = s.findDeletion
	}
	index, err := find(ctx)
	if err != nil {
		return err
	}
	p := s.plan
	baseBeforePoint := p != nil && p.BaseBackup.Cluster != 0 && !p.Inside && s.o.Until.DeletionOf == ""
	if baseBeforePoint && index < p.BaseBackup.End.Index {
		index = p.BaseBackup.End.Index // closer to the point than the last clock entry or record
		if !s.o.Until.Time.IsZero() {
			s.ClockTime = p.BaseBackup.Time
		}
	}
	cleanedEnd, clean := s.First, s.catalog.Reader().Watermarks().Clean
	for i := range s.segments {
		if s.segments[i].cleaned {
			cleanedEnd = s.segments[i].last
		}
	}
	if index == 0 && cleanedEnd.Index == 0 {
		return fmt.Errorf("%w: it has no whole entry with records before this point; choose a later one", ErrIncomplete)
	}
	if index < cleanedEnd.Index || index == s.First.Index {
		return fmt.Errorf("%w: it has lost records from before offset %d, so it cannot end earlier; use an older backup",
			ErrIncomplete, cleanedEnd.Offset)
	}
	end := s.catalog
	s.last = index
	if err := s.load(ctx); err != nil {
		return err
	}
	s.Undecided.First = s.End.Offset
	s.Undecided.End = max(s.Undecided.End, s.End.Offset)
	_, found := s.catalog.Reader().Lookup(s.o.Until.DeletionOf)
	if s.o.Until.DeletionOf != "" && !(found && s.catalog.Reader().Complete()) {
		return fmt.Errorf("%w: it has lost the list of topics from before the deletion; use an older backup",
			ErrIncomplete)
	}
	if planted.Bug("base cut freely") {
		if s.plan != nil {
			return nil
		}
	}
	// Entries after the base backup cannot have caused any cleaning of its files, so dropping them is always safe.
	if index >= s.baseEnd() {
		return nil
	}
	return s.checkRecordsKept(end.Reader(), clean)
}

// findDeletion returns the index of the entry before the last deletion of the topic Options.Until.DeletionOf.
func (s *Source) findDeletion(ctx context.Context) (index uint64, err error) {
	topic := s.o.Until.DeletionOf
	var offsets []uint64
	err = s.walk(ctx, func(item inspect.Item) error {
		s.progress(item)
		e, ok := item.(*inspect.EntryItem)
		if ok && e.Entry.Kind == storage.KindControl && catalog.Deletes(e.Entry.Body, topic) {
			index = e.Entry.Index - 1
			offsets = append(offsets, e.Entry.Offset)
		}
		return nil
	})
	_, exists := s.catalog.Reader().Lookup(topic)
	cleaned := s.First.Offset > 0 || slices.ContainsFunc(s.segments, func(seg segment) bool { return seg.cleaned })
	switch {
	case err != nil:
		return 0, err
	case len(offsets) > 0:
		s.EarlierDeletions, s.Recreated = offsets[:len(offsets)-1], exists
		return index, nil
	case exists && cleaned: // cleaning removes the entries that delete topics
		return 0, fmt.Errorf("%w of topic %q, and ends with such a topic: to get it, restore the whole log; to get an earlier one, use an older backup",
			ErrNoDeletion, topic)
	case exists:
		return 0, fmt.Errorf("%w of topic %q, and ends with this topic: restore the whole log, or use a later backup",
			ErrNoDeletion, topic)
	case cleaned:
		return 0, fmt.Errorf("%w of topic %q, nor such a topic: check the name; if the log was cleaned since the deletion, use an older backup",
			ErrNoDeletion, topic)
	}
	return 0, fmt.Errorf("%w of topic %q, and never had such a topic: check the name, or use a later backup",
		ErrNoDeletion, topic)
}

// find returns the index of the last entry before a time or an offset in Options.Until.
func (s *Source) find(ctx context.Context) (uint64, error) {
	until := s.o.Until
	if until.Time.IsZero() && until.Before > s.End.Offset {
		return s.End.Index, nil
	}
	var lastClock uint64 // index of the last clock entry that is not after the point
	var last uint64      // index of the last entry whose records are before the point
	passed := false      // the walk has gone past the point
	if !until.Time.IsZero() {
		s.Undecided.End = s.End.Offset
	}
	err := s.walk(ctx, func(item inspect.Item) error {
		s.progress(item)
		e, ok := item.(*inspect.EntryItem)
		switch {
		case !ok:
		case e.Entry.Kind == storage.KindControl:
			clock, ok := catalog.ParseClockEntry(e.Entry.Body)
			if ok && clock.Latest <= until.Time.UnixMilli() {
				lastClock = e.Entry.Index
				s.ClockTime = time.UnixMilli(clock.Latest).UTC()
				s.Undecided.End = s.End.Offset
			} else if ok && clock.Earliest > until.Time.UnixMilli() {
				s.Undecided.End = min(s.Undecided.End, e.Entry.Offset)
			}
			passed = passed || ok && clock.Latest > until.Time.UnixMilli() && !until.Time.IsZero()
		case passed:
		case until.includes(&e.Entry):
			last = e.Entry.Index
		case until.Time.IsZero():
			return errEnd
		default:
			passed = true // but a later clock entry may prove that this entry is old enough
		}
		return nil
	})
	return cmp.Or(lastClock, last), err
}

// includes reports whether all records of e come before the restore point p, judging only by their offsets or
// timestamps.
func (p *Point) includes(e *storage.Entry) bool {
	if p.Time.IsZero() {
		return e.Offset+uint64(e.Span) <= p.Before
	}
	for row, body := range e.Batches() {
		if h, err := batch.ParseHeader(body); !row.IsGap() && err == nil && h.MaxTimestamp > p.Time.UnixMilli() {
			return false
		}
	}
	return true
}

// noteBatch updates the per-partition offset ranges with a batch that was found in the log. records is the number of
// records left in the batch. Without compaction, only its first records can have been removed.
func (s *Source) noteBatch(r *batch.Row, records uint32) {
	if records < r.Count {
		s.untrimmedFrom[r.Partition] = r.Offset + uint64(r.Count-records)
	}
	if _, ok := s.firsts[r.Partition]; !ok {
		s.firsts[r.Partition] = r.Offset
	}
	if end, ok := s.ends[r.Partition]; !ok || end != r.Offset {
		s.gaplessFrom[r.Partition] = r.Offset
	}
	s.ends[r.Partition] = r.Offset + uint64(r.Count)
}

// checkRecordsKept verifies that the log still has the records that existed at the restore point, because later entries
// may have caused the cleaner to remove them. end is the catalog at the end of the uncut log. Segments up to entry
// index clean may have been cleaned.
func (s *Source) checkRecordsKept(end *catalog.Reader, clean uint64) error {
	for _, t := range s.catalog.Reader().List("", math.MaxInt) {
		if err := s.checkTopicKept(t, end, clean); err != nil {
			return err
		}
	}
	return nil
}

// checkTopicKept verifies that the log still has the records that topic t had at the restore point. Losses that are
// tolerable or uncertain go to s.Expired or s.Doubtful. See [Source.checkRecordsKept] for end and clean.
func (s *Source) checkTopicKept(t catalog.Topic, end *catalog.Reader, clean uint64) error {
	for i, n := range t.Partitions {
		policy, _, _ := s.catalog.Reader().Policy(n)
		u, err := s.catalog.Reader().Usage(n)
		if err != nil {
			return err
		}
		if err := s.checkCompaction(t.Name, n, end, clean); err != nil {
			return err
		}
		objects, _ := s.catalog.Reader().Objects().Live(n) // fails only in a running node's catalog
		u.Start = max(u.Start, objects.End())
		hasBatches := s.gaplessFrom[n] <= u.Start && s.ends[n] >= u.End
		if hasBatches && s.untrimmedFrom[n] <= u.Start || u.Start == u.End {
			continue
		}
		later, err := end.Usage(n)
		switch {
		case err == nil && later.Start <= u.Start: // the gaps are overwritten or aborted records
		case err == nil:
			s.Expired = append(s.Expired, fmt.Sprintf("topic %s, partition %d", t.Name, i))
		case hasBatches && policy.Compact: // the topic was deleted, but only compaction has removed records
		case s.mayHaveHadGaps(t, end):
			s.Doubtful = append(s.Doubtful, t.Name)
			return nil
		default:
			return fmt.Errorf("%w: topic %q was deleted since, and its records were removed; use an older backup",
				ErrIncomplete, t.Name)
		}
	}
	return nil
}

// checkCompaction returns an error if compaction may have removed values of a partition that were still current at the
// restore point.
func (s *Source) checkCompaction(topic string, partition uint32, end *catalog.Reader, clean uint64) error {
	then, errThen := s.catalog.Reader().Compaction().Partition(partition)
	later, errLater := end.Compaction().Partition(partition)
	if err := cmp.Or(errThen, errLater); err != nil {
		return fmt.Errorf("%w: it has lost the list of topics at this point; choose a later point, or use an older backup",
			ErrIncomplete)
	}
	sawLaterRecords := s.End.Index < clean
	if planted.Bug("later records ignored") {
		sawLaterRecords = false
	}
	sawLaterCommit := then.FirstOpen <= clean && then.FirstOpen < later.FirstOpen
	if planted.Bug("later commit ignored") {
		sawLaterCommit = false
	}
	switch {
	case clean > 0 && later.Since > s.End.Index:
		return fmt.Errorf("%w: topic %q was compacted since, and may have lost records; use an older backup",
			ErrIncomplete, topic)
	case then.Compact && sawLaterCommit:
		return fmt.Errorf("%w: a transaction was open, and compaction may have removed the values before it; choose a later point, or use an older backup",
			ErrIncomplete)
	case then.Compact && sawLaterRecords:
		return fmt.Errorf("%w: topic %q was compacted since, so the log cannot end before entry %d; use an older backup",
			ErrIncomplete, topic, clean)
	}
	return nil
}

// mayHaveHadGaps reports whether the gaps in a topic's offsets could come from an import or from aborted transactions,
// rather than from lost records. The catalog eventually forgets which offsets were aborted, so any abort in the log
// counts, unless the topic has no batches at all.
func (s *Source) mayHaveHadGaps(t catalog.Topic, end *catalog.Reader) bool {
	hadAborts := end.Watermarks().Forgotten > 0 || end.Transactions().AbortedRanges() > 0
	source, _ := s.catalog.Reader().ImportSource(t.Name)
	return (hadAborts || source != "") &&
		slices.ContainsFunc(t.Partitions, func(n uint32) bool { return s.ends[n] > 0 })
}
