package storage

import (
	"errors"
	"fmt"
	"slices"
	"sort"
	"sync"
	"time"

	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/internal/layout"
)

// Segment describes a segment file, usually a sealed one, which receives no more appends.
type Segment struct {
	StartLogPos Position // the log position before its first entry
	EndLogPos   Position // the log position after its last entry
	Bytes       int64    // size of its entries, with their headers
	// Cleaned says that entries, batches and records may be missing: see [Log.Clean].
	Cleaned bool
	// Age is the time since the segment was created; a cleaned segment has the age of the newest segment that it
	// replaces. It is negative if the clock was set back.
	Age time.Duration
}

// Sealed returns the sealed segments, oldest first. They are adjacent: each starts where the one before it ends.
func (l *Log) Sealed() []Segment { return l.describeSealed(l.sealedSegments()) }

// describeSealed returns the public description of each of the segments, which must be sealed.
func (l *Log) describeSealed(segments []*segment) []Segment {
	now := l.opts.Executor.Now()
	sealed := slices.Grow([]Segment(nil), len(segments))
	for _, s := range segments {
		sealed = append(sealed, s.describe(s.endLogPos, now))
	}
	return sealed
}

// SealedFrom returns the first sealed segment whose last entry index is at least index, and whether one exists.
// Unlike [Log.Sealed], it does not visit all segments.
func (l *Log) SealedFrom(index uint64) (Segment, bool) {
	sealed := l.sealedSegments()
	return l.describeSealedAt(sealed, countEndingBefore(sealed, index))
}

// SealedBefore returns the last sealed segment whose last entry index is less than index, and whether one exists.
func (l *Log) SealedBefore(index uint64) (Segment, bool) {
	sealed := l.sealedSegments()
	return l.describeSealedAt(sealed, countEndingBefore(sealed, index)-1)
}

// countEndingBefore returns the number of sealed segments whose entries all precede the given entry index.
func countEndingBefore(sealed []*segment, index uint64) int {
	return sort.Search(len(sealed), func(i int) bool { return sealed[i].endLogPos.Index >= index })
}

// describeSealedAt returns the public description of the sealed segments[i], or false if i is out of range.
func (l *Log) describeSealedAt(segments []*segment, i int) (Segment, bool) {
	if i < 0 || i >= len(segments) {
		return Segment{}, false
	}
	return segments[i].describe(segments[i].endLogPos, l.opts.Executor.Now()), true
}

// sealedSegments returns the sealed segments. Their bounds and sizes never change, so the caller needs no lock to read
// them.
func (l *Log) sealedSegments() []*segment {
	l.mu.Lock()
	defer l.mu.Unlock()
	return (*l.segments.Load())[:l.countSealed()]
}

// describe returns the exported description of s. last is the log position after the last entry of s.
func (s *segment) describe(last Position, now time.Time) Segment {
	age := time.Duration(now.UnixMilli()-s.createdMillis) * time.Millisecond
	return Segment{
		StartLogPos: s.startLogPos,
		EndLogPos:   last,
		Bytes:       s.endFilePos.Load() - layout.SegmentHeaderSize,
		Cleaned:     s.cleaned,
		Age:         age,
	}
}

// KeepFunc decides what [Log.Clean] does with a batch. index is that of the batch's entry, and row gives its partition
// and offsets. The function returns body to keep the batch, nil to remove it, or a replacement with fewer records. As
// in Kafka's compaction, a replacement must preserve the last offset delta and the offsets of the remaining records.
//
// body must not be modified, and is valid during the call. The result need only be valid until the next call.
type KeepFunc func(index uint64, row batch.Row, body []byte) ([]byte, error)

// Clean removes batches and records from old segments. It rewrites the sealed segments with the entry indexes
// (after, last] as a single segment, which is called a cleaned segment. keep is called for each batch, in log order.
// Control entries are always removed.
//
// Clean syncs all committed entries before it removes any record, because they may be the reason for the removal.
//
// The other records keep their offsets. [Log.Read] returns ErrNoRecord for the offset of a removed record, and all
// methods that return several records skip it. Methods that find entries by their indexes see only those after the
// newest cleaned segment: see [Log.CleanedEnd].
//
// Clean reads and writes sequentially. It verifies what it reads. keep may wait, to limit the load on the disk. Appends
// and reads do not wait for keep, and leases stay valid. Retention, [Log.Verify], [Log.Repair] and other calls of Clean
// may run concurrently. Clean releases the old files in the background; a later call waits for that.
//
// The following errors leave the log unchanged:
//   - an error returned by keep;
//   - ErrNotSealed if after and last are not boundaries of sealed segments (see [Log.Sealed]), or no longer are when
//     the new segment is complete;
//   - ErrTooLarge if the new segment would span 2^32 offsets or entries, or exceed 4 GiB;
//   - *CorruptionError, ErrClosed, ErrReadOnly, or a full disk (see [IsFull]);
//   - the error for an entry last that is not committed, or is protected by [State].KeepFromIndex.
//
// After an error that wraps ErrFailed, the log must be opened again, and may have the old segments or the new one.
func (l *Log) Clean(after, last uint64, keep KeepFunc) error {
	if err := l.clean(after, last, keep); err != nil {
		l.reportDamage(err)
		return fmt.Errorf("clean entries %d to %d: %w", after+1, last, err)
	}
	return nil
}

// clean implements [Log.Clean]: it copies what keep retains to a temporary segment, and then swaps that into the log.
func (l *Log) clean(after, last uint64, keep KeepFunc) error {
	allowClose, err := l.holdOpen()
	if err != nil {
		return err
	}
	defer allowClose()
	l.retired.release() // free the files that the last call deleted, because the new segment may need their space
	l.mu.Lock()
	old, err := l.cleanable(after, last)
	if err != nil {
		l.mu.Unlock()
		return err
	}
	seed := l.replacementSeed(old[0]) // a new checksum seed, by which the old index files can be recognized as stale
	l.mu.Unlock()

	newest := old[len(old)-1]
	writer, err := l.newCleanedWriter(old[0].startLogPos, newest.createdMillis, seed)
	if err != nil {
		return err
	}
	c := cleaning{cleanedWriter: writer, tableFilter: tableFilter{keep: keep}}
	defer c.releaseInBackground()
	// Before copying, check that one segment can span all these indexes and offsets.
	if err = writer.checkFits(0, newest.endLogPos); err == nil {
		err = c.copyAll(old)
	}
	// A newer record may be the reason why an old one was removed, so it must be durable before the old one is gone.
	if err == nil && l.Metrics().CommittedIndex > l.DurableIndex() {
		err = l.Sync()
	}
	var rewritten *segment
	if err == nil {
		rewritten, err = writer.finish(newest.endLogPos)
	}
	if err != nil {
		return errors.Join(err, l.discard(writer.segment))
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.replaceSealed(old, rewritten, addsNothing)
}

// releaseInBackground releases the references to the old segments in the background. Releasing the last reference to a
// removed file frees its blocks, which can take as long as cleaning it.
func (c *cleaning) releaseInBackground() {
	l, copiedBytes := c.log, c.copiedBytes
	l.retired.mu.Lock()
	l.retired.segments = append(l.retired.segments, c.pinned...)
	l.retired.mu.Unlock()
	l.mu.Lock()
	defer l.mu.Unlock()
	l.background(0, func() {
		l.retired.release()
		l.stats.cleaningBytes.Add(-copiedBytes)
	})
}

// retiredSegments holds references to segments that Clean has finished reading, until a background task releases them.
// Releasing the last reference to a deleted file is slow, because the file system then frees its blocks.
type retiredSegments struct {
	mu       sync.Mutex
	segments []*segment
}

// release drops the references that r holds to removed segments, so that their disk space can be freed. It holds the
// lock throughout, so a concurrent call also returns only when all of them are dropped.
func (r *retiredSegments) release() {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, s := range r.segments {
		Lease{s}.Release()
	}
	r.segments = nil
}

// cleanable returns the sealed segments with the entry indexes (after, last]. It fails if they must not be rewritten
// yet, because an entry is uncommitted or replication still needs it. l.mu is held.
func (l *Log) cleanable(after, last uint64) ([]*segment, error) {
	if l.opts.ManualCommit && last > l.visible.commitIndex {
		return nil, fmt.Errorf("only entries up to %d are committed", l.visible.commitIndex)
	}
	if keep := l.keepFromIndex.Load(); keep > 0 && last >= keep {
		return nil, fmt.Errorf("replication needs the entries from %d on", keep)
	}
	return l.sealedRange(after, last)
}

// cleaning holds the state of one call of [Log.Clean], which filters old segments into a new one.
type cleaning struct {
	*cleanedWriter               // writes the new segment
	tableFilter                  // drops the unwanted batches from each entry
	source         layout.Source // reads the old segments
	// pinned holds references to the first few old segments. Dropping the last reference to a deleted file frees its
	// disk blocks, which is slow, so these references are dropped in the background.
	pinned      []*segment
	copiedBytes int64 // this call's share of Metrics.CleaningBytes
}

// copyAll copies the old segments to the new one, without the batches and records that the KeepFunc rejects.
func (c *cleaning) copyAll(old []*segment) error {
	for _, s := range old {
		readUpTo, err := c.copy(s)
		if err != nil {
			return err
		}
		// Check that the entries that were read are consistent with the segment's recorded end.
		if err := layout.CheckSegmentEnd(readUpTo, s.endLogPos, s.cleaned); err != nil {
			return s.corruptionAt(s.endFilePos.Load(), readUpTo.Index+1, readUpTo.Offset, err)
		}
	}
	return nil
}

// maxRetired is the number of old segments that Clean keeps mapped, to release them in the background.
const maxRetired = 64

// copy filters the entries of the old segment s into the new segment. It returns the log position after the last entry
// read.
func (c *cleaning) copy(s *segment) (Position, error) {
	if err := s.pin(); errors.Is(err, errSegmentGone) {
		// s has left the log. Continue with its repaired copy, if it has one.
		if s = c.log.replacementOf(s); s == nil {
			return Position{}, fmt.Errorf("%w any more", ErrNotSealed)
		}
	} else if err != nil {
		return Position{}, err
	}
	// Releasing the last reference to a deleted file is slow, so keep some references for a background task to release.
	if len(c.pinned) < maxRetired {
		c.pinned = append(c.pinned, s)
	} else {
		defer Lease{s}.Release()
	}
	return c.log.readAll(s, &c.source, c.copyEntry)
}

// copyEntry passes the batches of an entry through the KeepFunc, and writes what is left to the new segment. It drops
// control entries.
func (c *cleaning) copyEntry(h layout.EntryHeader, body []byte) error {
	if err := c.log.errIfClosed(); err != nil || h.Kind == layout.KindControl {
		return err
	}
	if h.Kind == layout.KindBatches {
		left, _, err := c.filter(&h, body)
		if err != nil || left == nil {
			return err
		}
		return c.addCopy(&h, left)
	}
	// A KindData body is a single batch. No table describes it, so build the row that the KeepFunc expects.
	row := batch.Row{Count: h.OffsetCount, Offset: h.Offset, Length: uint32(len(body)), Checksum: h.BodyCRC}
	left, err := c.applyKeep(h.Index, &row, body)
	if err != nil || left == nil {
		return err
	}
	h.BodyCRC = row.Checksum
	return c.addCopy(&h, left)
}

// addCopy adds an entry to the new segment. It counts the entry in Metrics.CleaningBytes before writing it.
func (c *cleaning) addCopy(h *layout.EntryHeader, body []byte) error {
	size := layout.EntrySize(uint32(len(body)))
	c.copiedBytes += size
	c.log.stats.cleaningBytes.Add(size)
	return c.add(h, body)
}
