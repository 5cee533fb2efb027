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
	// BeforeGlobalOffset is a global offset, a record's number across all partitions. The log ends with the last entry
	// whose records all have lower offsets. It is ignored if Time is set.
	BeforeGlobalOffset uint64
	// DeletionOf ends the log before the last entry that deletes a topic with this name. The other fields must be zero
	// then.
	DeletionOf string
}

// Ending describes where a point-in-time recovery (Options.Until) has actually cut the log.
type Ending struct {
	// ClockTime is set in a recovery to a time (Point.Time). Leaders regularly record their clock in the log, and this
	// is the recorded time at the cut. It is zero if record timestamps determined the cut instead.
	ClockTime time.Time
	// MaybeBeforeTarget are the log-wide offsets of records that were cut off, although they may have been appended
	// before Point.Time. Leaders record the time only every few seconds.
	MaybeBeforeTarget Range
	// A recovery can also stop before the deletion of a topic (Point.DeletionOf), whose name may have been used several
	// times. EarlierDeletions are the log-wide offsets at which earlier topics with that name were deleted.
	EarlierDeletions []uint64
	// Recreated says that a topic with that name was created again after the cut, and exists at the end of the old log.
	Recreated bool
}

// cutAtTarget applies the target of a point-in-time recovery, Options.Until. It finds the last entry to keep, and
// reloads s up to that entry. It fails if records that existed at that point have been removed since. The whole log
// must have been loaded before.
func (s *Source) cutAtTarget(ctx context.Context) error {
	if len(s.Damage) > 0 {
		// The caller finds the damage in s.Damage.
		return nil
	}
	find := s.findTargetIndex
	if s.o.Until.DeletionOf != "" {
		find = s.findDeletion
	}
	index, err := find(ctx)
	if err != nil {
		return err
	}
	// The search can stop too early, because the log records the time only now and then. If the cluster itself made the
	// base backup (Cluster != 0) and finished it before the target (!TargetInBaseBackup), keep at least that whole
	// backup.
	p := s.plan
	baseBeforePoint := p != nil && p.BaseBackup.Cluster != 0 && !p.TargetInBaseBackup && s.o.Until.DeletionOf == ""
	if baseBeforePoint && index < p.BaseBackup.End.Index {
		index = p.BaseBackup.End.Index
		if !s.o.Until.Time.IsZero() {
			s.ClockTime = p.BaseBackup.Time
		}
	}
	// The log cannot end inside the segments that the cleaner has rewritten, because entries are missing there.
	cleanedEnd, cleanedUpTo := s.First, s.catalog.Reader().Watermarks().CleanableUpTo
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
	// Keep the metadata of the uncut log, to compare it with the metadata at the target.
	finalCatalog := s.catalog
	s.stopIndex = index
	if err := s.load(ctx); err != nil {
		return err
	}
	// MaybeBeforeTarget reports the records that were cut off although they may precede the target time.
	s.MaybeBeforeTarget.First = s.End.Offset
	s.MaybeBeforeTarget.End = max(s.MaybeBeforeTarget.End, s.End.Offset)
	_, found := s.catalog.Reader().Lookup(s.o.Until.DeletionOf)
	if s.o.Until.DeletionOf != "" && !(found && s.catalog.Reader().FullyLoaded()) {
		return fmt.Errorf("%w: it has lost the list of topics from before the deletion; use an older backup",
			ErrIncomplete)
	}
	if planted.Bug("base backup cut freely") { // a deliberate bug, only in test builds
		if s.plan != nil {
			return nil
		}
	}
	// A dropped entry may have made the cleaner remove earlier records, for example by overwriting their keys. Check
	// for that, unless all dropped entries came after the base backup, whose files they cannot have affected.
	if index >= s.baseBackupEndIndex() {
		return nil
	}
	return s.checkRecordsKept(finalCatalog.Reader(), cleanedUpTo)
}

// findDeletion returns the index of the entry before the last deletion of the topic Options.Until.DeletionOf.
func (s *Source) findDeletion(ctx context.Context) (index uint64, err error) {
	topic := s.o.Until.DeletionOf
	var offsets []uint64
	err = s.walk(ctx, func(item inspect.Item) error {
		s.reportProgress(item)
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

// findTargetIndex returns the index of the last entry to keep in a restore to the time or offset in Options.Until.
//
// For a time, it relies on clock entries, in which the leader has recorded the time every few seconds. Suppose that the
// target is 12:00:03, and that clock entries say 12:00:00 and 12:00:05. It returns the first of the two, and stores
// its time in s.ClockTime. The records between them are cut off although they may be old enough;
// s.MaybeBeforeTarget.End says where they end. Only if no clock entry is old enough does it go by the timestamps of the
// records.
func (s *Source) findTargetIndex(ctx context.Context) (uint64, error) {
	until := s.o.Until
	if until.Time.IsZero() && until.BeforeGlobalOffset > s.End.Offset {
		return s.End.Index, nil
	}
	var lastClock uint64 // index of the last clock entry that is not after the target
	var last uint64      // index of the last entry whose records are before the target
	passed := false      // the walk has gone past the target, so only clock entries still matter
	if !until.Time.IsZero() {
		s.MaybeBeforeTarget.End = s.End.Offset
	}
	err := s.walk(ctx, func(item inspect.Item) error {
		s.reportProgress(item)
		e, ok := item.(*inspect.EntryItem)
		switch {
		case !ok:
		case e.Entry.Kind == storage.KindControl:
			clock, ok := catalog.ParseClockEntry(e.Entry.Body)
			if ok && clock.Latest <= until.Time.UnixMilli() {
				// Everything up to here was certainly appended by the target time.
				lastClock = e.Entry.Index
				s.ClockTime = time.UnixMilli(clock.Latest).UTC()
				s.MaybeBeforeTarget.End = s.End.Offset
			} else if ok && clock.Earliest > until.Time.UnixMilli() {
				// Everything from here on was certainly appended after the target time.
				s.MaybeBeforeTarget.End = min(s.MaybeBeforeTarget.End, e.Entry.Offset)
			}
			passed = passed || ok && clock.Latest > until.Time.UnixMilli() && !until.Time.IsZero()
		case passed:
		case until.includes(&e.Entry):
			last = e.Entry.Index
		case until.Time.IsZero():
			return errStopWalk // the target is an offset, and the walk has reached it
		default:
			passed = true // but a later clock entry may prove that this entry is old enough
		}
		return nil
	})
	return cmp.Or(lastClock, last), err
}

// includes reports whether all records of e come before the restore point p. The point is either a time or, if p.Time
// is zero, the log-wide offset p.BeforeGlobalOffset. includes judges only by the records' timestamps or offsets.
func (p *Point) includes(e *storage.Entry) bool {
	if p.Time.IsZero() {
		return e.Offset+uint64(e.OffsetCount) <= p.BeforeGlobalOffset
	}
	for row, body := range e.Batches() {
		// A gap row stands for batches that the cleaner has removed, so it has no timestamp.
		if h, err := batch.ParseHeader(body); !row.IsGap() && err == nil && h.MaxTimestamp > p.Time.UnixMilli() {
			return false
		}
	}
	return true
}

// noteBatch tracks which offsets of each partition the log still has, so that a restore can detect lost records. r
// describes the next batch, which spans r.Count offsets but has only recordsLeft records.
func (s *Source) noteBatch(r *batch.Row, recordsLeft uint32) {
	if recordsLeft < r.Count {
		// Unless the topic is compacted, the removed records are the first ones of the batch. So if a batch at offset
		// 100 has 7 of its 10 records left, the partition is intact only from 103 on.
		s.untrimmedFrom[r.Partition] = r.Offset + uint64(r.Count-recordsLeft)
	}
	if _, ok := s.firstOffsets[r.Partition]; !ok {
		s.firstOffsets[r.Partition] = r.Offset
	}
	if end, ok := s.endOffsets[r.Partition]; !ok || end != r.Offset {
		// The batch does not follow the previous one directly, so a new contiguous range begins.
		s.gaplessFrom[r.Partition] = r.Offset
	}
	s.endOffsets[r.Partition] = r.Offset + uint64(r.Count)
}

// checkRecordsKept verifies that the log still has the records that existed at the restore point. Later changes, such
// as the deletion of a topic, may have made the cleaner remove them. finalCatalog is the metadata at the end of the
// uncut log. cleanedUpTo is the last entry index that the cleaner may have processed.
func (s *Source) checkRecordsKept(finalCatalog *catalog.Reader, cleanedUpTo uint64) error {
	for _, t := range s.catalog.Reader().List("", math.MaxInt) {
		if err := s.checkTopicKept(t, finalCatalog, cleanedUpTo); err != nil {
			return err
		}
	}
	return nil
}

// checkTopicKept is for a restore to an earlier point in the log. The cleaner may have run after that point, on entries
// up to cleanedUpTo, so checkTopicKept verifies that the records that topic t had then still exist. s.catalog is the
// metadata at the point, and finalCatalog that at the end of the log. Records that have expired since are noted in
// s.ExpiredPartitions, and uncertain losses in s.MaybeIncompleteTopics. Neither is an error.
func (s *Source) checkTopicKept(t catalog.Topic, finalCatalog *catalog.Reader, cleanedUpTo uint64) error {
	for i, n := range t.Partitions {
		policy, _, _ := s.catalog.Reader().Policy(n)
		u, err := s.catalog.Reader().Usage(n)
		if err != nil {
			return err
		}
		if err := s.checkCompaction(t.Name, n, finalCatalog, cleanedUpTo); err != nil {
			return err
		}
		objects, _ := s.catalog.Reader().Objects().Live(n) // fails only in a running node's catalog
		// Tiered records are in the bucket, so the log needs only the offsets after them.
		u.Start = max(u.Start, objects.End())
		// From the offset gaplessFrom on, no batch is missing. From untrimmedFrom on, no batch has lost records.
		hasBatches := s.gaplessFrom[n] <= u.Start && s.endOffsets[n] >= u.End
		if hasBatches && s.untrimmedFrom[n] <= u.Start || u.Start == u.End {
			continue
		}
		// Offsets are missing, so find out why. An error here means that the topic was deleted later.
		later, err := finalCatalog.Usage(n)
		switch {
		case err == nil && later.Start <= u.Start: // the gaps are overwritten or aborted records
		case err == nil:
			// The log start offset has advanced since the restore point.
			s.ExpiredPartitions = append(s.ExpiredPartitions, fmt.Sprintf("topic %s, partition %d", t.Name, i))
		case hasBatches && policy.Compact: // the topic was deleted, but only compaction has removed records
		case s.mayHaveHadGaps(t, finalCatalog):
			// The topic was deleted, but an import or aborted transactions could also explain the missing offsets.
			s.MaybeIncompleteTopics = append(s.MaybeIncompleteTopics, t.Name)
			return nil
		default:
			return fmt.Errorf("%w: topic %q was deleted since, and its records were removed; use an older backup",
				ErrIncomplete, t.Name)
		}
	}
	return nil
}

// checkCompaction returns an error if compaction has made it impossible to restore a partition to the point s.End. Say
// entry 10 sets k=1, entry 30 sets k=2, and compaction has removed k=1. A log that is cut at entry 20 would have no k.
// finalCatalog is the metadata at the end of the uncut log. cleanedUpTo is the last entry that compaction may have
// seen. (planted.Bug is true only in tests that inject a deliberate bug.)
func (s *Source) checkCompaction(
	topic string, partition uint32, finalCatalog *catalog.Reader, cleanedUpTo uint64,
) error {
	then, errThen := s.catalog.Reader().Compaction().Partition(partition)
	later, errLater := finalCatalog.Compaction().Partition(partition)
	if err := cmp.Or(errThen, errLater); err != nil {
		return fmt.Errorf("%w: it has lost the list of topics at this point; choose a later point, or use an older backup",
			ErrIncomplete)
	}
	// Records after the restore point may have replaced earlier values of their keys.
	sawLaterRecords := s.End.Index < cleanedUpTo
	if planted.Bug("later records ignored") {
		sawLaterRecords = false
	}
	// So may the records of a transaction that was open at the restore point, and has ended since.
	// FirstOpenGlobalOffset is the entry at which the partition's oldest open transaction begins.
	sawLaterCommit := then.FirstOpenTxnIndex <= cleanedUpTo && then.FirstOpenTxnIndex < later.FirstOpenTxnIndex
	if planted.Bug("later commit ignored") {
		sawLaterCommit = false
	}
	switch {
	case cleanedUpTo > 0 && later.TurnedOnIndex > s.End.Index:
		// Compaction was turned on after the restore point.
		return fmt.Errorf("%w: topic %q was compacted since, and may have lost records; use an older backup",
			ErrIncomplete, topic)
	case then.Compact && sawLaterCommit:
		return fmt.Errorf("%w: a transaction was open, and compaction may have removed the values before it; choose a later point, or use an older backup",
			ErrIncomplete)
	case then.Compact && sawLaterRecords:
		return fmt.Errorf("%w: topic %q was compacted since, so the log cannot end before entry %d; use an older backup",
			ErrIncomplete, topic, cleanedUpTo)
	}
	return nil
}

// mayHaveHadGaps reports whether the gaps in a topic's offsets could be harmless, because they come from an import or
// from aborted transactions.
func (s *Source) mayHaveHadGaps(t catalog.Topic, finalCatalog *catalog.Reader) bool {
	// Any abort in any topic counts, because the metadata eventually forgets which offsets were aborted.
	// AbortsForgottenUpTo is above 0 once that has happened.
	hadAborts := finalCatalog.Watermarks().AbortsForgottenUpTo > 0 || finalCatalog.Transactions().AbortedRanges() > 0
	source, _ := s.catalog.Reader().ImportSource(t.Name)
	// Neither cause explains a topic that has no batches at all.
	return (hadAborts || source != "") &&
		slices.ContainsFunc(t.Partitions, func(n uint32) bool { return s.endOffsets[n] > 0 })
}
