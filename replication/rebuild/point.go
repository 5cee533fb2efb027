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

// Point is a point of a log, between two entries. The zero Point is the end.
type Point struct {
	// Time ends the log at the last mark of the time that is not later. Servers write one every few seconds. If there is
	// none, the log ends before the first record with a later timestamp.
	Time time.Time
	// Before ends the log after the last entry that only has records before this global offset, if Time is zero.
	Before uint64
	// DeletionOf ends the log before the last entry that deletes a topic with this name. The other fields must be zero then.
	DeletionOf string
}

// Ending says how a log ends at Options.Until.
type Ending struct {
	// ClockTime is the time of the mark at which the log ends for Point.Time. It is zero if the timestamps of records have decided.
	ClockTime time.Time
	// Undecided are the global offsets after the end whose records may have been appended before Point.Time.
	Undecided Range
	// EarlierDeletions are the global offsets at which earlier topics with the name Point.DeletionOf were deleted.
	EarlierDeletions []uint64
	// Recreated says that the old log ends with a later topic of that name.
	Recreated bool
}

// cut lets the source end at Options.Until. It has been read to its end.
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
	if p := s.plan; p != nil && p.BaseBackup.Cluster != 0 && !p.Inside && s.o.Until.DeletionOf == "" && index < p.BaseBackup.End.Index {
		index = p.BaseBackup.End.Index // the base is before the point, but after the last mark or record
		if !s.o.Until.Time.IsZero() {
			s.ClockTime = p.BaseBackup.Time
		}
	}
	base, clean := s.First, s.catalog.Reader().Watermarks().Clean
	for i := range s.segments {
		if s.segments[i].cleaned {
			base = s.segments[i].last
		}
	}
	if index == 0 && base.Index == 0 {
		return fmt.Errorf("%w: it has no whole entry with records before this point; choose a later one", ErrIncomplete)
	}
	if index < base.Index || index == s.First.Index {
		return fmt.Errorf("%w: it has lost records from before offset %d, so it cannot end earlier; use an older backup", ErrIncomplete, base.Offset)
	}
	end := s.catalog
	s.last = index
	if err := s.load(ctx); err != nil {
		return err
	}
	s.Undecided.First = s.End.Offset
	s.Undecided.End = max(s.Undecided.End, s.End.Offset)
	if _, found := s.catalog.Reader().Lookup(s.o.Until.DeletionOf); s.o.Until.DeletionOf != "" && !(found && s.catalog.Reader().Complete()) {
		return fmt.Errorf("%w: it has lost the list of topics from before the deletion; use an older backup", ErrIncomplete)
	}
	if planted.Bug("base cut freely") {
		if s.plan != nil {
			return nil
		}
	}
	if index >= s.baseEnd() {
		return nil
	}
	return s.compare(end.Reader(), clean)
}

// findDeletion returns the index of the entry before the last deletion of the topic Options.Until.DeletionOf.
func (s *Source) findDeletion(ctx context.Context) (index uint64, err error) {
	topic := s.o.Until.DeletionOf
	var offsets []uint64
	err = s.walk(ctx, func(item inspect.Item) error {
		s.progress(item)
		if e, ok := item.(*inspect.EntryItem); ok && e.Entry.Kind == storage.KindControl && catalog.Deletes(e.Entry.Body, topic) {
			index, offsets = e.Entry.Index-1, append(offsets, e.Entry.Offset)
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
		return 0, fmt.Errorf("%w of topic %q, and ends with this topic: restore the whole log, or use a later backup", ErrNoDeletion, topic)
	case cleaned:
		return 0, fmt.Errorf("%w of topic %q, nor such a topic: check the name; if the log was cleaned since the deletion, use an older backup",
			ErrNoDeletion, topic)
	}
	return 0, fmt.Errorf("%w of topic %q, and never had such a topic: check the name, or use a later backup", ErrNoDeletion, topic)
}

// find returns the index of the last entry before a time or an offset in Options.Until.
func (s *Source) find(ctx context.Context) (uint64, error) {
	until := s.o.Until
	if until.Time.IsZero() && until.Before > s.End.Offset {
		return s.End.Index, nil
	}
	var marked, last uint64 // indexes of the last mark that is not later, and of the last entry with such records
	passed := false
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
				marked, s.ClockTime, s.Undecided.End = e.Entry.Index, time.UnixMilli(clock.Latest).UTC(), s.End.Offset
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
			passed = true // but a later mark may prove that the entry is old enough
		}
		return nil
	})
	return cmp.Or(marked, last), err
}

// includes reports whether an entry with records comes before p, without considering marks.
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

// has notes that the log has a batch with this many records. Without compaction, a batch can lose only its first records.
func (s *Source) has(r *batch.Row, records uint32) {
	if records < r.Count {
		s.uncut[r.Partition] = r.Offset + uint64(r.Count-records)
	}
	if _, ok := s.firsts[r.Partition]; !ok {
		s.firsts[r.Partition] = r.Offset
	}
	if end, ok := s.ends[r.Partition]; !ok || end != r.Offset {
		s.whole[r.Partition] = r.Offset
	}
	s.ends[r.Partition] = r.Offset + uint64(r.Count)
}

// compare checks that the log still has the records that it had at Options.Until. Later entries may be the reason why
// earlier records were removed. end is the catalog at the end of the log. Segments up to index clean may have been cleaned.
func (s *Source) compare(end *catalog.Reader, clean uint64) error {
	for _, t := range s.catalog.Reader().List("", math.MaxInt) {
		if err := s.compareTopic(t, end, clean); err != nil {
			return err
		}
	}
	return nil
}

// compareTopic is [Source.compare] for one topic.
func (s *Source) compareTopic(t catalog.Topic, end *catalog.Reader, clean uint64) error {
	for i, n := range t.Partitions {
		policy, _, _ := s.catalog.Reader().Policy(n)
		u, err := s.catalog.Reader().Usage(n)
		if err != nil {
			return err
		}
		if err := s.compareCompaction(t.Name, n, end, clean); err != nil {
			return err
		}
		objects, _ := s.catalog.Reader().Objects().Live(n) // this catalog has no SetDurable
		u.Start = max(u.Start, objects.End())
		hasBatches := s.whole[n] <= u.Start && s.ends[n] >= u.End
		if hasBatches && s.uncut[n] <= u.Start || u.Start == u.End {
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
			return fmt.Errorf("%w: topic %q was deleted since, and its records were removed; use an older backup", ErrIncomplete, t.Name)
		}
	}
	return nil
}

// compareCompaction checks that compaction has removed no records of a partition because of later entries.
func (s *Source) compareCompaction(topic string, partition uint32, end *catalog.Reader, clean uint64) error {
	then, errThen := s.catalog.Reader().Compaction().Partition(partition)
	later, errLater := end.Compaction().Partition(partition)
	if err := cmp.Or(errThen, errLater); err != nil {
		return fmt.Errorf("%w: it has lost the list of topics at this point; choose a later point, or use an older backup", ErrIncomplete)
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
		return fmt.Errorf("%w: topic %q was compacted since, and may have lost records; use an older backup", ErrIncomplete, topic)
	case then.Compact && sawLaterCommit:
		return fmt.Errorf("%w: a transaction was open, and compaction may have removed the values before it; choose a later point, or use an older backup",
			ErrIncomplete)
	case then.Compact && sawLaterRecords:
		return fmt.Errorf("%w: topic %q was compacted since, so the log cannot end before entry %d; use an older backup", ErrIncomplete, topic, clean)
	}
	return nil
}

// mayHaveHadGaps reports whether an import or aborted transactions can explain the gaps of a topic. Aborted ranges may be forgotten, so
// only a topic without any batch, or a log without any abort, rules these out.
func (s *Source) mayHaveHadGaps(t catalog.Topic, end *catalog.Reader) bool {
	hadAborts := end.Watermarks().Forgotten > 0 || end.Transactions().AbortedRanges() > 0
	source, _ := s.catalog.Reader().ImportSource(t.Name)
	return (hadAborts || source != "") && slices.ContainsFunc(t.Partitions, func(n uint32) bool { return s.ends[n] > 0 })
}
