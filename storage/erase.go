package storage

import (
	"fmt"
	"runtime/debug"
	"slices"

	"github.com/zue-log/zue/storage/internal/layout"
)

// These methods are for a caller that must remove records from the files by a deadline: see [Log.Clean].

// Segments describes all segments, oldest first, in two lists. Sealed segments are complete. The open list has the
// segments that are still being sealed, and the active one, up to its last written entry, committed or not. Empty open
// segments are omitted.
func (l *Log) Segments() (sealed, open []Segment) {
	l.mu.Lock()
	all := *l.segments.Load()
	sealedCount := l.countSealed()
	unsealed := all[sealedCount:]
	for i, s := range unsealed {
		last := l.writtenLogPos
		if i+1 < len(unsealed) {
			last = unsealed[i+1].startLogPos
		}
		if last.Index > s.startLogPos.Index {
			open = append(open, s.describe(last, l.opts.Executor.Now()))
		}
	}
	l.mu.Unlock()
	return l.describeSealed(all[:sealedCount]), open
}

// Roll makes the next append start a new segment, so that the active one is sealed. It returns the index of the last
// entry so far. Roll creates the new file first, so a full disk cannot refuse that append. If the append does not fit
// into the file, or if the log is still preparing it, a later append starts the segment. Closing the log cancels Roll.
//
// Errors: a full disk (see [IsFull]) and other errors of the file system, ErrClosed, ErrReadOnly, ErrFailed.
func (l *Log) Roll() (last uint64, err error) {
	allowClose, err := l.holdOpen()
	if err != nil {
		return 0, fmt.Errorf("start a segment: %w", err)
	}
	defer allowClose()
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.nextSegment.ready == nil && !l.nextSegment.preparing {
		size := l.nextSegmentBytes()
		l.nextSegment.preparing = true
		l.mu.Unlock()
		s, err := l.preallocateSegment(preallocation{fileBytes: size})
		l.mu.Lock()
		l.nextSegment.preparing = false
		if err != nil {
			return 0, fmt.Errorf("start a segment: %w", err)
		}
		l.nextSegment.ready = s
	}
	l.tail.rollRequested = true
	return l.tail.logPos.Index, nil
}

// HasTruncatedBytes reports whether the file of a sealed segment still has bytes of entries that [Log.TruncateSuffix]
// has removed. index is that of an entry in the segment. [Log.Clean] removes these bytes.
//
// Errors: *IndexError if the log has no such segment; *FaultError; ErrClosed.
func (l *Log) HasTruncatedBytes(index uint64) (has bool, err error) {
	err = l.scanSegment(index, func(s *segment) (err error) {
		defer catchMmapFault(s.path, &err, debug.SetPanicOnFault(true))
		// Truncated entries stay between the last valid entry and the footer, where there are otherwise only zeros.
		has = s.footerFilePos > 0 && !layout.IsZero(s.data[s.endFilePos.Load():s.footerFilePos])
		return nil
	})
	return has, err
}

// HoldsRemoved reports whether snap refers to a segment that the log has since removed or replaced. The file of such a
// segment is unlinked, but its bytes stay on the disk until the snapshot is released.
func (l *Log) HoldsRemoved(snap *Snapshot) bool {
	return slices.ContainsFunc(snap.files, func(f snapshotFile) bool {
		return !f.isStateFile() && !l.hasSegment(f.segment)
	})
}
