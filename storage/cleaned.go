package storage

import (
	"errors"
	"fmt"
	"io/fs"
	"math"
	"slices"
	"sync"

	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/internal/layout"
)

// writeChunk is the number of bytes that a cleanedWriter writes at a time.
const writeChunk = 1 << 20

// cleanedWriter sequentially writes a cleaned segment: one from which entries, batches and records may be missing, as
// after compaction. The files have temporary names until the segment is added to the log.
type cleanedWriter struct {
	log  *Log
	s    *segment // not mapped yet; its index is on the heap
	buf  []byte   // the last bytes before pos, which are not written yet
	pos  int64    // position of the next entry
	at   Position // after the last entry
	rows *liveRows
}

// newCleaned creates a temporary file for a cleaned segment that starts at the log position before, and returns its
// writer. The caller must call finish, or discard the segment.
func (l *Log) newCleaned(before Position, created int64, seed uint32) (*cleanedWriter, error) {
	path := l.tempName()
	f, err := l.fs.Create(path)
	if err != nil {
		return nil, err
	}
	s := l.segmentIn(f, path)
	s.ix = &index{b: make([]byte, layout.IndexHeaderSize)}
	h := layout.SegmentHeader{Before: before, Created: created, Seed: seed, Flags: layout.FlagCleaned}
	s.begin(h)
	buf := h.Encode() // grows up to writeChunk
	return &cleanedWriter{log: l, s: s, buf: buf, pos: int64(len(buf)), at: before, rows: newLiveRows(0)}, nil
}

// seedAfter returns a checksum seed for the segment that will replace s. It differs from the seed of s, so that the old
// index files, which record the seed, are recognized as stale. l.mu is held.
func (l *Log) seedAfter(s *segment) uint32 {
	seed := l.generateSeed()
	if seed == s.storedSeed {
		seed++
	}
	return seed
}

// fits returns an error that wraps ErrTooLarge unless the segment can grow by size bytes and end at the log position p.
// The limits come from the index file, which has 32 bits for a file position, a relative entry index or a relative
// offset.
func (w *cleanedWriter) fits(size int64, p Position) error {
	before, end := &w.s.before, w.pos+size
	sizeFits := end <= math.MaxUint32-2*layout.FooterSize
	rangeFits := max(p.Index-before.Index, p.Offset-before.Offset) <= math.MaxUint32
	if sizeFits && rangeFits {
		return nil
	}
	return fmt.Errorf("%w for one segment: entries %d to %d, %d bytes", ErrTooLarge, before.Index+1, p.Index, end)
}

// add adds an entry, which must come after the last one. It sets the length of the body, and the header's checksum.
func (w *cleanedWriter) add(h *layout.EntryHeader, body []byte) error {
	h.BodyLen = uint32(len(body))
	size := layout.EntrySize(h.BodyLen)
	if err := w.fits(size, h.After()); err != nil {
		return err
	}
	if len(w.buf)+int(size) > writeChunk {
		if err := w.flush(); err != nil {
			return err
		}
	}
	start := len(w.buf)
	w.buf = slices.Grow(w.buf, int(size))[:start+int(size)]
	entry := w.buf[start:]
	h.Put(entry, w.s.seed)
	clear(entry[layout.EntryHeaderSize+copy(entry[layout.EntryHeaderSize:], body):])

	interval := int64(w.log.opts.IndexInterval)
	ix := w.s.ix
	if need := layout.IndexHeaderSize + int(ix.count.Load()+size/interval+2)*layout.PointSize; need > len(ix.b) {
		ix.b = append(ix.b, make([]byte, max(need, 2*len(ix.b))-len(ix.b))...)
	}
	w.s.addPoints(w.pos, h, body, interval)
	if h.Kind == layout.KindBatches {
		if t, err := batch.ParseCleaned(body); err == nil {
			w.rows.add(w.pos, h.Term, t, body, false)
		}
	}
	w.pos += size
	w.at = h.After()
	return nil
}

func (w *cleanedWriter) flush() error {
	_, err := w.s.file.WriteAt(w.buf, w.pos-int64(len(w.buf)))
	w.buf = w.buf[:0]
	return err
}

// finish writes the buffered entries, the footer and the index of the segment, which ends at last. The files are then
// durable, but still have temporary names. After ErrTooLarge, nothing has changed; after other errors, the caller must
// discard the segment.
func (w *cleanedWriter) finish(last Position) (*segment, error) {
	s := w.s
	if w.pos > layout.SegmentHeaderSize { // an empty segment may span any range, because its index has no points
		if err := w.fits(0, last); err != nil {
			return nil, err
		}
	}
	s.last, s.sealed, s.footerPos = last, true, layout.FooterAt(w.pos)
	s.end.Store(w.pos)
	w.buf = append(w.buf, make([]byte, s.footerPos-w.pos)...)
	w.pos = s.footerPos
	if err := w.flush(); err != nil {
		return nil, err
	}
	if err := s.writeFooter(s.footerPos); err != nil {
		return nil, err
	}
	if err := w.log.timedSync(s, s.fileSize()); err != nil {
		return nil, err
	}
	if err := w.log.saveIndex(s); err != nil {
		return nil, err
	}
	if err := s.mapFile(s.fileSize()); err != nil {
		return nil, err
	}
	s.partitions.sorted.Store(w.rows.sealed())
	return s, s.closeFiles()
}

// saveIndex moves the index of s from the heap to a file with a temporary name, durably.
func (l *Log) saveIndex(s *segment) error {
	count := s.ix.count.Load()
	b := s.ix.b[:layout.IndexHeaderSize+count*layout.PointSize]
	ix, err := createIndex(l.fs, l.tempName(), int64(len(b)))
	if err != nil {
		return err
	}
	s.ix = ix
	ix.count.Store(count)
	s.points.Store(count) // snapshots and summaries find s before allowUnmap
	if _, err := ix.file.WriteAt(b, 0); err != nil {
		return fmt.Errorf("write index: %w", err)
	}
	return ix.seal(s.coverage())
}

// ErrNotSealed reports that a range of entries does not, or no longer does, begin and end at boundaries of sealed
// segments. See [Log.Sealed].
var ErrNotSealed = errors.New("the range does not match the boundaries of sealed segments")

// sealedRange returns the sealed segments that cover exactly the entry indexes (after, last], or ErrNotSealed. l.mu is
// held.
func (l *Log) sealedRange(after, last uint64) ([]*segment, error) {
	segments := *l.segments.Load()
	i := searchSegments(segments, after+1)
	for k := i; i >= 0 && segments[i].before.Index == after && k < len(segments) && segments[k].sealed; k++ {
		if segments[k].last.Index == last {
			return segments[i : k+1], nil
		}
	}
	return nil, ErrNotSealed
}

// replaceSealed replaces the adjacent sealed segments old with the cleaned segment s, and deletes their files. Readers
// that hold an old segment can keep using it. adds is true if s may contain batches that old does not. After an error,
// s and its files are gone. l.mu is held, and released during system calls.
func (l *Log) replaceSealed(old []*segment, s *segment, adds bool) error {
	l.awaitSync()
	resume := func() {}
	if l.active != nil && l.active.sealed { // old may include it, and the goroutine that commits uses it
		resume = sync.OnceFunc(l.quiesce())
	}
	defer resume()
	err := l.usable()
	now, gone := l.sealedRange(s.before.Index, s.last.Index)
	// A repaired copy of a segment has the same seed and the same entries.
	same := func(a, b *segment) bool { return a.before == b.before && a.storedSeed == b.storedSeed }
	if err == nil && (gone != nil || !slices.EqualFunc(now, old, same)) {
		err = fmt.Errorf("%w any more", ErrNotSealed)
	}
	if err == nil {
		// s takes the file names of the first old segment before readers can find s, so keep the old one mapped for
		// them. If its file is missing, no reader can map it anyway.
		if err = now[0].pin(); err == nil {
			defer l.releaseUnlocked(now[0])
		} else if DamageIn(err) != nil {
			err = nil
		}
	}
	if err != nil {
		return errors.Join(err, l.discard(s))
	}
	l.syncing = true
	files, err := l.swap(now, s, adds, resume)
	l.syncing = false
	l.changed.Broadcast()
	if err != nil {
		return err
	}
	l.mu.Unlock()
	defer l.mu.Lock()
	if err := l.removeAside(now, files); err != nil {
		l.warnLeftoverFiles(err)
	}
	return nil
}

// releaseUnlocked releases a reference to s. l.mu is held, and released meanwhile, because it takes long to free a
// removed file.
func (l *Log) releaseUnlocked(s *segment) {
	l.mu.Unlock()
	defer l.mu.Lock()
	Lease{s}.Release()
}

// moveAside gives temporary names to the files of segments that have left the log, deletes their indexes, and returns
// the new paths. Deleting a large file is slow; renaming frees the name at once, so that syncs need not wait for the
// deletion.
func (l *Log) moveAside(segments []*segment) (files []string, err error) {
	for _, s := range segments {
		s.markGone()
		path := l.tempName()
		e := l.fs.Rename(l.path(layout.SegmentName(s.first())), path)
		if e == nil {
			files = append(files, path)
		}
		err = errors.Join(err, e, l.removeIndexes(s.first()))
	}
	return files, err
}

// removeAside completes the removal of segments: it releases them, and deletes the files that moveAside has renamed.
func (l *Log) removeAside(segments []*segment, files []string) (err error) {
	for _, s := range segments {
		err = errors.Join(err, s.releaseLogRef())
	}
	for _, path := range files {
		err = errors.Join(err, l.fs.Remove(path))
	}
	return err
}

// swap gives the cleaned segment s its final name and shows it to readers instead of old. It calls resume as soon as
// appends may continue, and returns the renamed old files, which the caller must delete. adds is true if s may contain
// batches that old does not. l.mu is held, and released during system calls. l.syncing is set.
func (l *Log) swap(old []*segment, s *segment, adds bool, resume func()) (files []string, err error) {
	l.mu.Unlock()
	err = l.forgetSummaries(spanOf(s), adds)
	l.mu.Lock()
	if err != nil {
		return nil, errors.Join(err, l.discard(s))
	}
	if err := l.nameCleaned(old, s); err != nil {
		return nil, err
	}
	segments := *l.segments.Load()
	i := searchSegments(segments, s.first())
	l.advanceCleanedEnd(new(Position(s.last)))
	l.publish(slices.Concat(segments[:i], []*segment{s}, segments[i+len(old):]))
	if slices.Contains(old, l.active) {
		l.active = s
	}
	l.scheduleSummaries(summarizeAfter)
	resume()
	l.mu.Unlock()
	defer l.mu.Lock()
	old[0].markGone()
	l.saveCleanedPartitions(s)
	l.allowUnmap(s)
	if files, err = l.moveAside(old[1:]); err != nil { // s has the name of the first one
		l.warnLeftoverFiles(err)
	}
	return files, nil
}

func (l *Log) warnLeftoverFiles(err error) {
	l.opts.Logger.Warn("could not remove segments after cleaning; the next start removes them",
		"dir", l.dir, "err", err)
}

// nameCleaned records in the state file that the cleaned segment s will replace old, and then durably renames s to its
// final name. After an error, s is released. If the rename found the disk full, the log is unchanged; any other error
// fails the log. l.mu is held, and released during system calls. l.syncing is set.
func (l *Log) nameCleaned(old []*segment, s *segment) error {
	l.mu.Unlock()
	fingerprints, err := l.announceFingerprint(old, s)
	if err != nil {
		l.mu.Lock()
		return errors.Join(l.fail(fmt.Errorf("announce a cleaned segment: %w", err)), l.discard(s))
	}
	named, err := l.assignFinalNames(s)
	unchanged := !named && IsFull(err)
	if err == nil {
		l.state.settleFingerprint(fingerprints.Next)
	} else if unchanged {
		l.state.settleFingerprint(fingerprints.Present)
	}
	l.mu.Lock()
	switch {
	case err == nil:
		return nil
	case unchanged:
		return errors.Join(err, l.discard(s))
	}
	return errors.Join(l.fail(fmt.Errorf("rename %s: %w", s.path, err)), s.release())
}

// saveCleanedPartitions saves the partition index of s, which is on the heap, in a file.
func (l *Log) saveCleanedPartitions(s *segment) {
	x := &s.partitions
	x.loading.Lock()
	defer x.loading.Unlock()
	if err := l.fs.Remove(s.partitionsPath()); err != nil && !errors.Is(err, fs.ErrNotExist) {
		l.opts.Logger.Warn("could not remove an old partition index", "file", s.partitionsPath(), "err", err)
	}
	x.sorted.Store(l.savePartitions(s, x.sorted.Load()))
}
