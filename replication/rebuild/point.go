package rebuild

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/inspect"
	"github.com/zue-log/zue/storage/repository"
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

// isEndOfLog reports whether p sets no recovery target, so that the whole log is restored.
func (p *Point) isEndOfLog() bool { return *p == Point{} }

// Ending describes where a point-in-time recovery (Options.Until) has actually cut the log.
type Ending struct {
	// UncutEndOffset is the global offset at which the log ended before the cut.
	UncutEndOffset uint64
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
	s.UncutEndOffset = s.End.Offset
	undoesDeletion := s.opts.Until.DeletionOf != ""
	find := s.findTargetIndex
	if undoesDeletion {
		find = s.findDeletion
	}
	index, err := find(ctx)
	if err != nil {
		return err
	}
	// The search can stop too early, because the log records the time only now and then.
	if !undoesDeletion && baseBackupPrecedesTarget(s.plan) && index < s.plan.BaseBackup.End.Index {
		index = s.plan.BaseBackup.End.Index
		if !s.opts.Until.Time.IsZero() {
			s.ClockTime = s.plan.BaseBackup.Time
		}
	}
	if err := checkCanEndAt(index, s.First, s.segments); err != nil {
		return err
	}
	// Keep the metadata of the uncut log, to compare it with the metadata at the target.
	finalCatalog := s.catalog
	cleanedUpTo := finalCatalog.Reader().Watermarks().CleanableUpTo
	s.stopIndex = index
	if err := s.load(ctx); err != nil {
		return err
	}
	// MaybeBeforeTarget reports the records that were cut off although they may precede the target time.
	s.MaybeBeforeTarget.First = s.End.Offset
	s.MaybeBeforeTarget.End = max(s.MaybeBeforeTarget.End, s.End.Offset)
	_, found := s.catalog.Reader().Lookup(s.opts.Until.DeletionOf)
	if undoesDeletion && !(found && s.catalog.Reader().FullyLoaded()) {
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

// baseBackupPrecedesTarget reports whether a restore's base backup is known to have been complete before the recovery
// target, so that all of it must be kept. plan is nil if the log does not come from a backup repository.
func baseBackupPrecedesTarget(plan *repository.Plan) bool {
	if plan == nil {
		return false
	}
	madeByCluster := plan.BaseBackup.Cluster != 0 // rather than by a client
	return madeByCluster && !plan.TargetInBaseBackup
}

// checkCanEndAt returns an error if a log that begins at origin cannot be cut after the entry with this index. It must
// keep at least one entry, and cannot end inside the segments from which the cleaner has removed entries.
func checkCanEndAt(index uint64, origin storage.Position, segments []segment) error {
	cleanedEnd := origin
	for _, seg := range segments {
		if seg.cleaned {
			cleanedEnd = seg.last
		}
	}
	if index == 0 && cleanedEnd.Index == 0 {
		return fmt.Errorf("%w: it has no whole entry with records before this point; choose a later one", ErrIncomplete)
	}
	if index < cleanedEnd.Index || index == origin.Index {
		return fmt.Errorf("%w: it has lost records from before offset %d, so it cannot end earlier; "+
			"use an older backup", ErrIncomplete, cleanedEnd.Offset)
	}
	return nil
}

// findDeletion returns the index of the entry before the last deletion of the topic Options.Until.DeletionOf.
func (s *Source) findDeletion(ctx context.Context) (index uint64, err error) {
	topic := s.opts.Until.DeletionOf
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
		s.EarlierDeletions = offsets[:len(offsets)-1]
		s.Recreated = exists
		return index, nil
	case exists && cleaned: // cleaning removes the entries that delete topics
		return 0, fmt.Errorf("%w of topic %q, and ends with such a topic: to get it, restore the whole log; "+
			"to get an earlier one, use an older backup", ErrNoDeletion, topic)
	case exists:
		return 0, fmt.Errorf("%w of topic %q, and ends with this topic: restore the whole log, or use a later backup",
			ErrNoDeletion, topic)
	case cleaned:
		return 0, fmt.Errorf("%w of topic %q, nor such a topic: check the name; "+
			"if the log was cleaned since the deletion, use an older backup", ErrNoDeletion, topic)
	}
	return 0, fmt.Errorf("%w of topic %q, and never had such a topic: check the name, or use a later backup",
		ErrNoDeletion, topic)
}

// findTargetIndex returns the index of the last entry to keep in a restore to the time or offset in Options.Until.
//
// For a time, it prefers the clock entries in which the leader has recorded the time every few seconds. Only if none is
// old enough does it go by the timestamps of the records.
func (s *Source) findTargetIndex(ctx context.Context) (uint64, error) {
	target := s.opts.Until
	byTime := !target.Time.IsZero()
	if byTime {
		s.MaybeBeforeTarget.End = s.End.Offset // until a clock entry proves otherwise, any record may be old enough
	} else if target.BeforeGlobalOffset > s.End.Offset {
		return s.End.Index, nil
	}
	search := targetSearch{target: target, logEndOffset: s.End.Offset, ending: &s.Ending}
	err := s.walk(ctx, func(item inspect.Item) error {
		s.reportProgress(item)
		if e, ok := item.(*inspect.EntryItem); ok {
			return search.visit(&e.Entry)
		}
		return nil
	})
	return cmp.Or(search.lastClockIndex, search.lastRecordsIndex), err
}

// targetSearch is the state of a scan through the log for the entry at which a point-in-time recovery ends.
type targetSearch struct {
	target       Point
	logEndOffset uint64
	ending       *Ending // where the scan reports how close to the target time it has come

	lastClockIndex   uint64 // the last entry in which the leader recorded a time that is not after the target
	lastRecordsIndex uint64 // the last entry whose records are before the target
	pastTarget       bool   // the scan has seen a time after the target, so lastRecordsIndex is final
}

// visit compares the next log entry with the recovery target. It returns errStopWalk if no later entry matters.
func (t *targetSearch) visit(e *storage.Entry) error {
	targetIsOffset := t.target.Time.IsZero()
	switch {
	case e.Kind == storage.KindControl:
		t.visitClockEntry(e)
	case t.pastTarget: // only clock entries still matter
	case t.target.includes(e):
		t.lastRecordsIndex = e.Index
	case targetIsOffset:
		return errStopWalk
	default:
		// The records' timestamps are too new. Keep scanning, because the leader's clock may prove them wrong.
		t.pastTarget = true
	}
	return nil
}

// visitClockEntry compares the time that the leader has recorded in e, if any, with the recovery target. Say the target
// is 12:00:03, and two entries say 12:00:00 and 12:00:05. The restored log then ends at the first one, and the records
// between the two are reported as MaybeBeforeTarget.
func (t *targetSearch) visitClockEntry(e *storage.Entry) {
	clock, ok := catalog.ParseClockEntry(e.Body)
	if !ok {
		return
	}
	targetMillis := t.target.Time.UnixMilli()
	if clock.Latest <= targetMillis {
		// Everything up to here was certainly appended by the target time. Nothing is known about the rest yet.
		t.lastClockIndex = e.Index
		t.ending.ClockTime = time.UnixMilli(clock.Latest).UTC()
		t.ending.MaybeBeforeTarget.End = t.logEndOffset
		return
	}
	if clock.Earliest > targetMillis {
		// Everything from here on was certainly appended after the target time.
		t.ending.MaybeBeforeTarget.End = min(t.ending.MaybeBeforeTarget.End, e.Offset)
	}
	if !t.target.Time.IsZero() {
		t.pastTarget = true
	}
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

// partitionCoverage tracks which offsets of each partition a log still has, so that a restore can detect lost records.
// The keys of all maps are partitions.
type partitionCoverage struct {
	firstOffsets     map[uint32]uint64 // the offset of the first batch
	endOffsets       map[uint32]uint64 // the offset after the last batch
	gaplessFrom      map[uint32]uint64 // the offset from which no batch is missing
	untrimmedFrom    map[uint32]uint64 // the offset from which no batch has lost records, except by compaction
	lastEntryIndexes map[uint32]uint64 // the index of the entry with the last batch
}

func newPartitionCoverage() partitionCoverage {
	return partitionCoverage{
		firstOffsets:     map[uint32]uint64{},
		endOffsets:       map[uint32]uint64{},
		gaplessFrom:      map[uint32]uint64{},
		untrimmedFrom:    map[uint32]uint64{},
		lastEntryIndexes: map[uint32]uint64{},
	}
}

// noteBatch tracks which offsets of each partition the log still has, so that a restore can detect lost records. row
// describes the next batch, which spans row.Count offsets but has only recordsLeft records.
func (c *partitionCoverage) noteBatch(row *batch.Row, recordsLeft uint32) {
	if recordsLeft < row.Count {
		// Unless the topic is compacted, the removed records are the first ones of the batch. So if a batch at offset
		// 100 has 7 of its 10 records left, the partition is intact only from 103 on.
		c.untrimmedFrom[row.Partition] = row.Offset + uint64(row.Count-recordsLeft)
	}
	if _, ok := c.firstOffsets[row.Partition]; !ok {
		c.firstOffsets[row.Partition] = row.Offset
	}
	if end, ok := c.endOffsets[row.Partition]; !ok || end != row.Offset {
		// The batch does not follow the previous one directly, so a new contiguous range begins.
		c.gaplessFrom[row.Partition] = row.Offset
	}
	c.endOffsets[row.Partition] = row.Offset + uint64(row.Count)
}

// checkRecordsKept verifies that the log still has the records that existed at the restore point. Later changes, such
// as the deletion of a topic, may have made the cleaner remove them. finalCatalog is the metadata at the end of the
// uncut log. cleanedUpTo is the last entry index that the cleaner may have processed.
func (s *Source) checkRecordsKept(finalCatalog *catalog.Reader, cleanedUpTo uint64) error {
	for _, t := range allTopics(s.catalog) {
		if err := s.checkTopicKept(t, finalCatalog, cleanedUpTo); err != nil {
			return err
		}
	}
	return nil
}

// checkTopicKept verifies that compaction has not removed records that topic t had at the restore point. If a later
// deletion, trim or retention may have removed some, the rest is still of use, so that is only noted in s.
//
// s.catalog is the metadata at the restore point, and finalCatalog that at the end of the log. cleanedUpTo is the last
// entry index that the cleaner may have processed.
func (s *Source) checkTopicKept(t catalog.Topic, finalCatalog *catalog.Reader, cleanedUpTo uint64) error {
	for i, partition := range t.Partitions {
		policy, _, _ := s.catalog.Reader().Policy(partition)
		atTarget, err := s.catalog.Reader().Usage(partition)
		if err != nil {
			return err
		}
		if err := s.checkCompaction(t.Name, partition, finalCatalog, cleanedUpTo); err != nil {
			return err
		}
		objects, _ := s.catalog.Reader().Objects().Live(partition) // fails only in a running node's catalog
		// Tiered records are in the bucket, so the log needs only the offsets after them.
		neededFrom := max(atTarget.Start, objects.End())
		hasAllBatches := s.gaplessFrom[partition] <= neededFrom && s.endOffsets[partition] >= atTarget.End
		hasAllRecords := hasAllBatches && s.untrimmedFrom[partition] <= neededFrom
		if hasAllRecords || neededFrom == atTarget.End {
			continue
		}
		// Offsets are missing, so find out why.
		later, err := finalCatalog.Usage(partition)
		stillExists := err == nil
		switch {
		case stillExists && later.Start <= neededFrom: // the gaps are overwritten or aborted records
		case stillExists:
			// The log start offset has advanced since the restore point.
			s.ExpiredPartitions = append(s.ExpiredPartitions, fmt.Sprintf("topic %s, partition %d", t.Name, i))
		case hasAllBatches && policy.Compact: // the topic was deleted, but only compaction has removed records
		default:
			// The topic was deleted. Its offsets may have had gaps before, from an import, from compaction or from
			// aborted transactions, but the log cannot tell such gaps from those that the deletion has left.
			s.MaybeIncompleteTopics = append(s.MaybeIncompleteTopics, t.Name)
			return nil
		}
	}
	return nil
}

// checkCompaction returns an error if compaction has made it impossible to restore a partition to the point s.End. Say
// entry 10 sets k=1, entry 30 sets k=2, and compaction has removed k=1. A log that is cut at entry 20 would have no k.
// finalCatalog is the metadata at the end of the uncut log. cleanedUpTo is the last entry that compaction may have
// seen.
func (s *Source) checkCompaction(
	topic string, partition uint32, finalCatalog *catalog.Reader, cleanedUpTo uint64,
) error {
	atTarget, errThen := s.catalog.Reader().Compaction().Partition(partition)
	atEnd, errLater := finalCatalog.Compaction().Partition(partition)
	if err := cmp.Or(errThen, errLater); err != nil {
		return fmt.Errorf("%w: it has lost the list of topics at this point; "+
			"choose a later point, or use an older backup", ErrIncomplete)
	}
	// Records after the restore point may have replaced earlier values of their keys.
	sawLaterRecords := s.End.Index < cleanedUpTo
	if planted.Bug("later records ignored") {
		sawLaterRecords = false
	}
	// So may the records of a transaction that was open at the restore point, and has ended since.
	txnEndedSince := atTarget.FirstOpenTxnIndex < atEnd.FirstOpenTxnIndex
	sawLaterCommit := txnEndedSince && atTarget.FirstOpenTxnIndex <= cleanedUpTo
	if planted.Bug("later commit ignored") {
		sawLaterCommit = false
	}
	switch {
	case cleanedUpTo > 0 && atEnd.TurnedOnIndex > s.End.Index:
		// Compaction was turned on after the restore point.
		return fmt.Errorf("%w: topic %q was compacted since, and may have lost records; use an older backup",
			ErrIncomplete, topic)
	case atTarget.Compact && sawLaterCommit:
		return fmt.Errorf("%w: a transaction was open, and compaction may have removed the values before it; "+
			"choose a later point, or use an older backup", ErrIncomplete)
	case atTarget.Compact && sawLaterRecords:
		return fmt.Errorf("%w: topic %q was compacted since, so the log cannot end before entry %d; "+
			"use an older backup", ErrIncomplete, topic, cleanedUpTo)
	}
	return nil
}
