package storage

import (
	"errors"
	"fmt"
	"runtime/debug"
	"time"

	"github.com/zue-log/zue/storage/internal/layout"
)

// maxMappedWrite is the size, in bytes, of the largest write that is copied into the memory mapping of a segment that
// was not prefilled with zeros. Larger writes use pwrite: copying saves a system call, but each new page costs a page
// fault. On a machine with slow page faults, 232 bytes take 1.1 us through the mapping and 2.2 us with pwrite, whereas
// 1.1 KiB take 5.1 us and 3.6 us.
const maxMappedWrite = 512

// Under SyncAlways, once smallStreak writes in a row have had at most smallGroupBytes bytes, the log writes zerosAhead
// bytes of zeros after its end. Later small syncs are then faster, because they change no file metadata.
const (
	zerosAhead      = 512 << 10
	smallGroupBytes = 128 << 10
	smallStreak     = 8
)

// zeroing tracks the zeros that are written ahead of small appends. The first sync of a preallocated block also changes
// the file's metadata, which is slow. Zeroing many blocks at once lets one sync pay that cost for all of them. Only the
// goroutine that writes the appends uses it.
type zeroing struct {
	endFilePos        int64 // position in the active segment up to which zeros were written
	smallWritesInARow int   // number of small writes since the last large one, in this segment
}

// writeAndIndex writes the group of appends g to the active segment or to a new one, makes it as durable as
// Options.Sync asks, and indexes it. If it returns an error with fatal set, the caller must fail the log. After any
// other error, nothing has changed.
func (l *Log) writeAndIndex(g *writeGroup) (fatal bool, err error) {
	s := l.active
	if g.startsSegment() {
		if s, err = l.newSegment(g); err != nil {
			return false, fmt.Errorf("start a segment at offset %d: %w", g.tailBefore.logPos.Offset, err)
		}
	}
	if fatal, err := l.write(g, s); err != nil {
		switch {
		case !fatal:
			// The disk was too full to start the new segment s.
			err = errors.Join(err, l.discard(s))
		case g.startsSegment():
			err = errors.Join(err, s.release())
		}
		return fatal, err
	}
	if err := l.indexGroup(s, g, s.endFilePos.Load()); err != nil {
		if g.startsSegment() {
			err = errors.Join(err, s.release())
		}
		return true, err
	}
	if g.hasBatchTables {
		// The entries name partitions, so also record where each partition's batches are.
		s.indexPartitions(g.buf, s.endFilePos.Load())
	}
	if l.opts.ManualCommit && l.opts.Sync.always() {
		// This log is a replica. Note in the state file that the entries are synced, so that recovery does not mistake
		// damage in them for a torn write.
		l.noteReplicaSync(g.logPosAfter.Index)
	}
	s.endLogPos = g.logPosAfter
	s.endFilePos.Add(int64(len(g.buf)))
	if g.startsSegment() {
		l.activate(s)
	}
	// Show the records to readers. On a replica, they stay hidden until Log.Commit is called.
	if !l.opts.ManualCommit {
		l.endOffset.Store(g.logPosAfter.Offset)
		l.readerWakeup.notify()
	}
	return false, nil
}

// write writes the group of appends g to s, and syncs it under SyncAlways. If it returns an error with fatal set, the
// log is unusable. The only error that is not fatal is a full disk while g was starting the new segment s.
func (l *Log) write(g *writeGroup, s *segment) (fatal bool, err error) {
	// Each entry header records how far the log had been synced, for use by recovery. More may have been synced since g
	// was encoded, so update its last header.
	layout.StampDurableIndex(g.buf[g.lastEntryPos:], s.seed, l.durableIndex.Load())
	fatal = true
	switch {
	case g.startsSegment(): // g is the first write to s
		l.zeroing = zeroing{} // zeroAhead starts over in the new file
		fatal, err = l.startSegment(g, s)
	case s.writeMapping != nil && (s.prefilled || len(g.buf) <= maxMappedWrite):
		// A copy into the memory mapping is faster than a system call, unless it causes many page faults.
		err = s.store(g.buf, s.endFilePos.Load())
	default:
		_, err = s.file.WriteAt(g.buf[g.writtenBytes:], s.endFilePos.Load()+int64(g.writtenBytes))
	}
	if err == nil && l.opts.Sync.always() && !g.startsSegment() {
		// zeroAhead writes zeros to the blocks after g, which makes the following syncs faster.
		if err = l.zeroAhead(g, s); err == nil {
			err = l.timedSync(s, int64(len(g.buf)))
		}
	}
	if err != nil {
		return fatal, fmt.Errorf("append at offset %d to %s: %w", g.tailBefore.logPos.Offset, s.path, err)
	}
	return false, nil
}

// zeroAhead speeds up a series of small syncs. The first sync of a preallocated block also changes the file's metadata,
// which doubles its time. So after several small writes in a row, zeroAhead overwrites the next blocks with zeros, and
// one sync pays that cost for all of them. g is the group of appends that was just written to s.
func (l *Log) zeroAhead(g *writeGroup, s *segment) error {
	zeros := &l.zeroing
	end := s.endFilePos.Load() + int64(len(g.buf))
	if len(g.buf) > smallGroupBytes {
		// For large writes, writing each block twice would cost more than it saves.
		zeros.smallWritesInARow = 0
		return nil
	}
	zeros.smallWritesInARow = min(zeros.smallWritesInARow+1, smallStreak)
	if zeros.smallWritesInARow < smallStreak || end <= zeros.endFilePos {
		return nil
	}
	// The earlier zeros are used up. End the new ones at a chunk boundary, within the segment's space for entries.
	zeros.endFilePos = min((end+zerosAhead)&^(zeroChunk-1), g.tailBefore.maxFilePos)
	neverCanceled := func() error { return nil }
	err := writeZeros(s.file, end, zeros.endFilePos-end, zeroChunk, neverCanceled)
	if IsFull(err) {
		return nil // the zeros are only an optimization, and g itself has been written
	}
	return err
}

// startSegment writes the header of the new segment s and its first entries, which are in g. It then gives s its final
// file name. It syncs even if the log is configured not to, so that after any crash a segment with a final name has a
// header and an entry. A full disk before the rename leaves the log usable. All other errors are fatal, since the disk
// may be failing.
func (l *Log) startSegment(g *writeGroup, s *segment) (fatal bool, err error) {
	b := append(s.makeHeader().Encode(), g.buf...)
	err = l.timed(s, int64(len(b)), func() error { return s.file.WriteSync(b, 0) })
	renamed := false
	if err == nil {
		renamed, err = l.assignFinalNames(s)
	}
	return renamed || !IsFull(err), err
}

// store copies b to file position pos of the active segment, through its writable mapping. The blocks are preallocated,
// so a full disk is no problem.
func (s *segment) store(b []byte, pos int64) (err error) {
	defer catchMmapFault(s.path, &err, debug.SetPanicOnFault(true))
	s.writeMapping.Store(b, pos)
	return nil
}

// timedSync syncs s, to which n bytes were written, and records the duration.
func (l *Log) timedSync(s *segment, n int64) error { return l.timed(s, n, s.file.Sync) }

// timed calls sync, which makes n bytes of s durable, and records its duration.
func (l *Log) timed(s *segment, n int64, sync func() error) error {
	start := l.opts.Executor.Now()
	err := sync()
	d := l.opts.Executor.Now().Sub(start)
	l.stats.syncs.Add(1)
	l.stats.syncTime.Add(int64(d))
	if hook := l.opts.Events.Synced; hook != nil {
		hook(SyncEvent{Path: s.path, Bytes: n, Duration: d, Err: err})
	}
	return err
}

// indexGroup updates the sparse index and the largest timestamp of s for g, which was written at file position pos.
func (l *Log) indexGroup(s *segment, g *writeGroup, pos int64) (err error) {
	interval := int64(l.opts.IndexInterval)
	if pos+int64(len(g.buf)) < s.index.nextPointPos {
		// The index needs no new point within these bytes, so there is no need to decode the entries.
		s.maxTime.Store(max(s.maxTime.Load(), g.maxTime))
		return nil
	}
	defer catchMmapFault(s.path, &err, debug.SetPanicOnFault(true))
	for at := 0; at < len(g.buf); {
		h, err := layout.ParseEntryHeader(g.buf[at:], s.seed)
		if err != nil {
			return err // cannot happen: the header was encoded here
		}
		body := g.buf[at+layout.EntryHeaderSize:][:h.BodyLen]
		s.indexEntry(pos+int64(at), &h, body, interval)
		at += int(layout.EntrySize(h.BodyLen))
	}
	return nil
}

// Commit declares all entries up to index committed: readers see them, TruncateSuffix keeps them, and retention may
// remove them. index may be larger than that of the last entry; then it also applies to entries appended later. A
// smaller index than before has no effect. Commit requires Options.ManualCommit.
//
// After a *CorruptionError or *FaultError, the entries are committed, but readers do not see all of them yet, because
// the header of entry index cannot be read. Call Commit again after the repair.
func (l *Log) Commit(index uint64) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	switch {
	case !l.opts.ManualCommit:
		return errors.New("commit: the log was opened without ManualCommit")
	case l.closed:
		return ErrClosed
	}
	l.visible.commitIndex = max(l.visible.commitIndex, index)
	return l.showCommitted()
}

// showCommitted shows readers all written entries that are committed. l.mu is held.
func (l *Log) showCommitted() error {
	index := min(l.visible.commitIndex, l.writtenLogPos.Index)
	if index <= l.visible.lastVisibleIndex {
		return nil
	}
	visibleEnd := l.writtenLogPos
	if index != visibleEnd.Index {
		var err error
		if visibleEnd, err = l.PositionAfter(index); err != nil {
			return fmt.Errorf("show committed entries: %w", err)
		}
	}
	l.visible.lastVisibleIndex = index
	l.endOffset.Store(visibleEnd.Offset)
	l.readerWakeup.notify()
	return nil
}

// scheduleSync schedules the sync that SyncInterval asks for. l.mu is held.
func (l *Log) scheduleSync() {
	d := l.opts.Sync.interval
	if d == 0 || l.scheduled.sync {
		return
	}
	l.scheduled.sync = true
	l.background(d, func() {
		l.mu.Lock()
		defer l.mu.Unlock()
		l.scheduled.sync = false
		_ = l.syncLocked() // sets l.failed if it fails
	})
}

// idleAfter is how long the log must be idle before it syncs the durable index (the index of the last synced entry) to
// the state file. With an up-to-date durable index, recovery can tell damage from a torn write.
const idleAfter = time.Second

// scheduleDurableIndexSync arranges to save the index of the last synced entry in the state file, once the log has been
// idle for idleAfter. After a crash, recovery then knows that an invalid entry up to that index is damaged, and is not
// just an interrupted (torn) write. l.mu is held.
func (l *Log) scheduleDurableIndexSync() {
	if l.scheduled.durableIndex {
		return
	}
	l.scheduled.durableIndex = true
	indexWhenScheduled := l.durableIndex.Load()
	l.background(idleAfter, func() {
		l.mu.Lock()
		l.scheduled.durableIndex = false
		idle := l.durableIndex.Load() == indexWhenScheduled
		if !idle {
			l.scheduleDurableIndexSync()
		}
		idle = idle && l.failed == nil
		l.mu.Unlock()
		if !idle {
			return
		}
		if err := l.syncDurableIndex(); err != nil {
			// The only consequence is that recovery may mistake more damage for a torn write.
			l.opts.Logger.Warn("could not save the durable index", "dir", l.dir, "err", err)
		}
	})
}
