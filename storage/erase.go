package storage

import (
	"fmt"
	"runtime/debug"
	"slices"

	"github.com/zue-log/zue/storage/internal/layout"
)

// These methods are for a caller that must remove records from the files by a deadline: see [Log.Clean].

// Segments returns what [Log.Sealed] returns, and the segments after these that have entries: the active one, and those
// that are being sealed. The active one ends at the last written entry, which may not be committed.
func (l *Log) Segments() (sealed, open []Segment) {
	l.mu.Lock()
	all, n := *l.segments.Load(), l.countSealed()
	rest := all[n:]
	for i, s := range rest {
		last := l.written
		if i+1 < len(rest) {
			last = rest[i+1].before
		}
		if last.Index > s.before.Index {
			open = append(open, s.describe(last, l.opts.Executor.Now()))
		}
	}
	l.mu.Unlock()
	return l.describeSealed(all[:n]), open
}

// Roll makes the next append start a new segment, so that the active one is sealed. It returns the index of the last
// entry so far. Roll creates the new file first, so a full disk cannot refuse that append. If the append does not fit
// into the file, or if the log is still preparing it, a later append starts the segment. Closing the log cancels Roll.
//
// Errors: a full disk (see [IsFull]) and other errors of the file system, ErrClosed, ErrReadOnly, ErrFailed.
func (l *Log) Roll() (last uint64, err error) {
	letGo, err := l.holdOpen()
	if err != nil {
		return 0, fmt.Errorf("start a segment: %w", err)
	}
	defer letGo()
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.next.ready == nil && !l.next.preparing {
		size := l.nextSize()
		l.next.preparing = true
		l.mu.Unlock()
		s, err := l.makeReady(size, 0, false)
		l.mu.Lock()
		l.next.preparing = false
		if err != nil {
			return 0, fmt.Errorf("start a segment: %w", err)
		}
		l.next.ready = s
	}
	l.tail.ending = true
	return l.tail.place.Index, nil
}

// HasTruncated reports whether the file of a sealed segment still has bytes of entries that [Log.TruncateSuffix] has
// removed. index is that of an entry in the segment. [Log.Clean] removes these bytes.
//
// Errors: *IndexError if the log has no such segment; *FaultError; ErrClosed.
func (l *Log) HasTruncated(index uint64) (has bool, err error) {
	err = l.scanSegment(index, func(s *segment) (err error) {
		defer catchFault(s.path, &err, debug.SetPanicOnFault(true))
		has = s.foot > 0 && !layout.IsZero(s.b[s.end.Load():s.foot])
		return nil
	})
	return has, err
}

// HoldsRemoved reports whether a snapshot of the log has a segment that the log has removed or replaced since. Its file has no name
// any more, but stays on the disk until the snapshot is released.
func (l *Log) HoldsRemoved(snap *Snapshot) bool {
	return slices.ContainsFunc(snap.files, func(f snapshotFile) bool { return f.s != nil && !l.has(f.s) })
}
