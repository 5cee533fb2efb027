package storage

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"math"
	"runtime/debug"
	"slices"

	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/internal/layout"
	"github.com/zue-log/zue/storage/vfs"
)

// Recovery says what Open found and did.
type Recovery struct {
	// Scanned is the number of bytes of entries that were read and checked. It is 0 after a clean close.
	Scanned int64
	// Torn is the number of bytes, up to the last one that was not zero, that were cut off after the last intact entry.
	// Nothing proves that they were durable, but they may have been acknowledged: see [Log.CutFiles].
	Torn int64
	// IndexesRebuilt is the number of index files that were missing or not usable.
	IndexesRebuilt int
}

// Recovery returns what Open found and did.
func (l *Log) Recovery() Recovery { return l.recovery }

// recovering holds the temporary state of Open while it finds the segments and recovers from a crash.
type recovering struct {
	*Log
	starts       []uint64 // indexes of the segments' first entries, from the file names
	obsolete     []uint64 // like starts, for leftover segments from before the beginning of the log
	segments     []*segment
	limit        uint64   // the highest index that the current segment can have: truncated entries may follow it
	at           Position // after the last intact entry
	durableIndex uint64   // the largest durable index seen
	dirty        bool     // files were changed
	source       layout.Source

	indexed      map[uint64]bool // by first entry index: the segments that have an index file
	summaryFiles map[uint64]bool // by first entry index: the summary files that are not in use
	used         []*summary      // the summaries that were loaded
}

// recover opens the segments and scans those without a footer. It cuts off the end of the log if that is invalid
// and not known to have been durable, and makes all other entries durable.
func (l *Log) recover() (err error) {
	defer catchFault(l.dir, &err, debug.SetPanicOnFault(true))
	r := &recovering{Log: l, durableIndex: l.state.durableIndex}
	if err := r.list(); err != nil {
		return err
	}
	if err = r.begin(); err == nil {
		err = r.openAll()
	}
	if err == nil {
		err = r.checkFingerprint()
	}
	if err == nil {
		err = r.fixSealed()
	}
	if err == nil {
		err = r.finish()
	}
	l.segments.Store(&r.segments) // also after an error, since release closes them
	l.summaries.update(func([]*summary) []*summary { return r.used })
	if err != nil {
		return err
	}
	l.origin.Store(new(Position(r.state.current.Origin)))
	l.cleanedEnd.Store(l.origin.Load())
	for _, s := range r.segments {
		if s.cleaned {
			l.advanceCleanedEnd(&s.last)
		}
	}
	l.written = r.at
	l.durable.Store(r.at.Index)
	l.cleanedAsOf.Store(r.at.Index)
	l.tail = tail{logPos: r.at}
	if l.tail.kind, err = kindOfLast(r.segments); err != nil {
		return err
	}
	l.setKeep((*State)(&l.state.current.User))
	l.end.Store(r.at.Offset)
	if l.opts.ManualCommit {
		cleanedEnd := l.cleanedEnd.Load()
		l.visible.committed, l.visible.shown = cleanedEnd.Index, cleanedEnd.Index
		l.end.Store(cleanedEnd.Offset)
	}
	n := len(r.segments)
	if n == 0 {
		return nil
	}
	l.active = r.segments[n-1]
	s := l.active
	if s.sealed || l.opts.ReadOnly {
		return nil
	}
	// If the segment has reached its maximum age, the next append starts a new one at once: a log that is opened for
	// one append at a time would never do so otherwise.
	if !l.tooOld(s.created) {
		l.tail = l.tailOf(s)
	}
	// In a copy of the directory, the files may have holes instead of allocated blocks.
	if err := errors.Join(s.file.Allocate(int64(len(s.b))), s.ix.file.Allocate(int64(len(s.ix.b)))); err != nil {
		return err
	}
	return l.mapForStores(s)
}

// list finds the segments, and removes temporary files and indexes without a segment.
func (r *recovering) list() error {
	names, err := r.fs.List(r.dir)
	if err != nil {
		return err
	}
	for _, name := range names {
		if first, ext, ok := layout.ParseName(name); ok && ext == ".log" {
			r.starts = append(r.starts, first)
		}
	}
	r.indexed, r.summaryFiles = make(map[uint64]bool, len(r.starts)), map[uint64]bool{}
	for _, name := range names {
		first, ext, ok := layout.ParseName(name)
		_, hasSegment := slices.BinarySearch(r.starts, first)
		switch {
		case ok && ext == ".summary":
			r.summaryFiles[first] = true
		case ok && hasSegment && ext == ".index":
			r.indexed[first] = true
		case ok && hasSegment, name == lockName, name == layout.StateName:
		case IsCutFile(name):
			r.cutFiles = append(r.cutFiles, name)
		case (ok || isTemp(name)) && r.opts.ReadOnly:
		case ok, isTemp(name):
			if err := r.fs.Remove(r.path(name)); err != nil {
				return err
			}
		case !slices.Contains(r.opts.OtherFiles, name):
			r.opts.Logger.Warn("unknown file in the data directory; ignored", "file", r.path(name))
		}
	}
	return nil
}

// begin sets r.at to the log position before the log's first entry, and finishes an interrupted Reset.
func (r *recovering) begin() error {
	now := r.state.current
	switch {
	case now.Sequence == 0:
		if len(r.starts) > 0 {
			r.opts.Logger.Warn("the state file is missing; the log starts with the first existing segment",
				"dir", r.dir)
			s, err := r.openSegment(r.starts[0])
			if err != nil {
				return r.badHeader(r.starts[0], err)
			}
			now.Origin = s.before
			if err := s.release(); err != nil {
				return err
			}
		}
		if len(r.starts) == 0 {
			now.Fingerprints = layout.OnlyFingerprint(layout.EmptyFingerprint)
		}
		if !r.opts.ReadOnly {
			if err := r.state.save(now); err != nil {
				return err
			}
		}
		r.state.current.Origin = now.Origin
	case now.Reset:
		if err := r.drop(0, len(r.starts)); err != nil {
			return err
		}
		if r.opts.ReadOnly {
			r.state.durableIndex = now.Origin.Index
		} else if err := r.endReset(); err != nil {
			return err
		}
	default:
		// According to the state, the segments before the origin are no longer part of the log.
		n, _ := slices.BinarySearch(r.starts, now.Origin.Index+1)
		r.obsolete = r.starts[:n]
		r.starts = r.starts[n:]
	}
	r.at = r.state.current.Origin
	r.durableIndex = r.state.durableIndex
	return nil
}

// endReset completes a [Log.Reset] whose segments have been deleted: it syncs the directory, and clears the state
// file's flag for a reset in progress.
func (l *Log) endReset() error {
	if err := l.fs.SyncDir(l.dir); err != nil {
		return err
	}
	next := l.state.current
	if err := l.state.saveDurableIndex(next.Origin.Index, true); err != nil {
		return err
	}
	next.Reset = false
	return l.state.save(next)
}

// drop forgets the segments r.starts[i:k]. Unless the log is read-only, it removes their files, newest first.
func (r *recovering) drop(i, k int) error {
	for n := k - 1; n >= i && !r.opts.ReadOnly; n-- {
		r.dirty = true
		if err := r.removeFiles(r.starts[n]); err != nil {
			return err
		}
	}
	r.starts = slices.Delete(r.starts, i, k)
	return nil
}

// removeFiles removes the files of the segment that starts with entry first.
func (l *Log) removeFiles(first uint64) error {
	return errors.Join(l.fs.Remove(l.path(layout.SegmentName(first))), l.removeIndexes(first))
}

// removeIndexes removes the indexes of the segment that starts with entry first, if it has any.
func (l *Log) removeIndexes(first uint64) (err error) {
	for _, name := range []string{layout.IndexName(first), layout.PartitionsName(first)} {
		if e := l.fs.Remove(l.path(name)); e != nil && !errors.Is(e, fs.ErrNotExist) {
			err = errors.Join(err, e)
		}
	}
	return err
}

// openSegment opens the segment that starts with entry first.
func (r *recovering) openSegment(first uint64) (*segment, error) {
	path := r.path(layout.SegmentName(first))
	s, err := r.openSegmentFile(path, !r.opts.ReadOnly)
	if !isBadHeader(err) || !r.isReplica() {
		return s, err
	}
	if fixed, failed := r.fixSegmentHeader(path); !fixed || failed != nil {
		return nil, cmp.Or(failed, err)
	}
	return r.openSegmentFile(path, true)
}

// isBadHeader reports whether err says that a segment's header is invalid.
func isBadHeader(err error) bool {
	return errors.Is(err, layout.ErrNoSegment) || errors.Is(err, layout.ErrSegmentHeader)
}

// errName reports a segment's file with the wrong name.
var errName = errors.New("the file's name is not the index of its first entry")

// badHeader returns the error for a segment that cannot be opened. An invalid header is corruption, since the header
// was durable before the file got its name.
func (r *recovering) badHeader(first uint64, err error) error {
	if isBadHeader(err) {
		return &CorruptionError{
			Path:   r.path(layout.SegmentName(first)),
			Index:  first,
			Offset: r.at.Offset,
			Reason: err.Error(),
		}
	}
	return err
}

// openAll opens the segments in order, and checks that each continues the previous one. It scans the unsealed ones, and
// cuts off a torn write at the end of the log.
func (r *recovering) openAll() error {
	for i := 0; i < len(r.starts); i++ {
		if n := r.useSummary(i); n > 0 {
			i += n - 1
			continue
		}
		first := r.starts[i]
		r.limit = math.MaxUint64
		if i+1 < len(r.starts) {
			r.limit = r.starts[i+1] - 1
		}
		s, err := r.openSegment(first)
		if err != nil {
			return r.badHeader(first, err)
		}
		if s.first() != first {
			return errors.Join(s.corrupt(0, s.first(), s.before.Offset, errName), s.release())
		}
		if s.before != r.at {
			// Entries before this segment are missing. If they were durable once, that is corruption. Otherwise the
			// log ends before this segment.
			if i == 0 || r.segments[i-1].sealed || s.before.Index == r.at.Index {
				return errors.Join(s.corrupt(0, r.at.Index+1, r.at.Offset, layout.ErrBreak), s.release())
			}
			if err := s.release(); err != nil {
				return err
			}
			return r.cut(i-1, layout.ErrBreak)
		}
		r.segments = append(r.segments, s)
		if err := r.restoreFooter(s, i == len(r.starts)-1); err != nil {
			return err
		}
		if s.cleaned {
			if err := r.dropCovered(s, i+1); err != nil {
				return err
			}
		}
		r.at = s.last
		if s.sealed {
			if err := r.openSealed(s); err != nil {
				return err
			}
			r.allowUnmap(s)
			continue
		}
		stop, err := r.scan(s)
		if err != nil {
			return err
		}
		if stop != nil || i == len(r.starts)-1 {
			return r.cut(i, stop)
		}
	}
	if r.durableIndex > r.at.Index {
		return &CorruptionError{Path: r.dir, Index: r.at.Index + 1, Offset: r.at.Offset,
			Reason: fmt.Sprintf("entries up to %d are missing, although they were durable", r.durableIndex)}
	}
	return nil
}

// dropCovered removes the segments in r.starts[i:] that were merged into the cleaned segment s. They are left over if
// the process was killed during Clean.
func (r *recovering) dropCovered(s *segment, i int) error {
	if !s.sealed {
		reason := errors.New("the footer and the index of a cleaned segment are damaged")
		return s.corrupt(int64(len(s.b)), s.first(), s.before.Offset, reason)
	}
	r.limit = math.MaxUint64 // no truncated entries follow
	n, _ := slices.BinarySearch(r.starts[i:], s.last.Index+1)
	return r.drop(i, i+n)
}

// restoreFooter rewrites and syncs the footer of s in two cases. If the footer is damaged, it is rebuilt from the
// index. And if s is the last segment, its footer may be only in the page cache, where losing it would bring truncated
// entries back.
func (r *recovering) restoreFooter(s *segment, last bool) error {
	if !s.sealed {
		if err := r.remakeFooter(s); err != nil {
			return err
		}
		last = s.sealed
	}
	if !s.sealed || !last || r.opts.ReadOnly {
		return nil
	}
	if err := s.writeFooter(s.footerPos); err != nil {
		return err
	}
	return s.file.Sync()
}

// remakeFooter restores the end of s from its index if s was sealed and only its footer is damaged.
func (r *recovering) remakeFooter(s *segment) error {
	at := int64(len(s.b)) - layout.FooterSize
	if at < layout.SegmentHeaderSize || layout.IsZero(s.b[at:at+layout.FooterUsed]) {
		return nil
	}
	ix, cov, err := openIndex(r.fs, s.indexPath(), false)
	if err != nil {
		return nil // the segment will be scanned
	}
	if r.checkIndex(s, ix, cov) == nil && s.footerBehind(cov.End) == at {
		r.opts.Logger.Warn("segment footer is damaged; using the index instead", "file", s.path)
		s.last, s.footerPos, s.sealed = cov.Last, at, true
		s.end.Store(cov.End)
		s.maxTime.Store(cov.MaxTime)
	}
	return ix.close()
}

// footerBehind returns the file position at which the footer belongs if the segment's entries end at pos. It skips any
// entries that TruncateSuffix has left in the file after pos.
func (s *segment) footerBehind(pos int64) int64 {
	for {
		h, err := layout.ParseEntryHeader(s.b[min(pos, int64(len(s.b))):], s.seed)
		if err != nil {
			return layout.FooterAt(pos)
		}
		pos += layout.EntrySize(h.BodyLen)
	}
}

// openSealed opens a sealed segment's index, or rebuilds it.
func (r *recovering) openSealed(s *segment) error {
	ix, cov, err := openIndex(r.fs, s.indexPath(), !r.opts.ReadOnly)
	if err == nil {
		if cov.Seed == s.storedSeed && cov.End == s.end.Load() && cov.Last == s.last {
			s.ix = ix
			return r.cutToSize(s)
		}
		err = errors.Join(errors.New("the index belongs to another segment"), ix.close())
	}
	last, end := s.last, s.end.Load()
	stop, err := r.rebuild(s, err)
	if err != nil {
		return err
	}
	if s.end.Load() != end || layout.CanEnd(r.at, last, s.cleaned) != nil {
		return s.corrupt(s.end.Load(), r.at.Index+1, r.at.Offset, cmp.Or(stop, layout.ErrBreak))
	}
	r.at, s.last = last, last
	if !r.opts.ReadOnly {
		if err := s.ix.seal(s.coverage()); err != nil {
			return err
		}
	}
	return r.cutToSize(s)
}

// cutToSize closes the files of the sealed segment s. Before that, it trims the unused preallocated space from the file
// if the process was killed between a TruncateSuffix and the trimming.
func (r *recovering) cutToSize(s *segment) error {
	if end := s.end.Load(); s.footerPos > layout.FooterAt(end) && !r.opts.ReadOnly {
		if foot := s.footerBehind(end); foot < s.footerPos {
			s.footerPos = foot
			return r.seal(s)
		}
	}
	return s.closeFiles()
}

// rebuild creates a new index for s by scanning all its entries. reason says why the old index is unusable. stop
// describes the invalid entry at which the scan ended, and is nil if only unused space follows.
func (r *recovering) rebuild(s *segment, reason error) (stop, err error) {
	r.opts.Logger.Info("rebuilding index", "file", s.indexPath(), "reason", reason)
	r.recovery.IndexesRebuilt++
	capacity := indexCapacity(int64(len(s.b)), r.opts.IndexInterval)
	if r.opts.ReadOnly {
		s.ix = &index{path: s.indexPath(), b: make([]byte, capacity)}
	} else {
		r.dirty = true
		if s.ix, err = createIndex(r.fs, s.indexPath(), capacity); err != nil {
			return nil, err
		}
		// After a crash, the old index must not be back next to a new footer.
		if err := r.fs.SyncDir(r.dir); err != nil {
			return nil, err
		}
	}
	r.at = s.before
	s.maxTime.Store(layout.NoTime)
	return r.scanFrom(s, layout.SegmentHeaderSize)
}

// scan verifies and indexes the entries of the unsealed segment s that its index file does not cover yet. stop
// describes the invalid entry at which the scan ended, and is nil if only unused space follows.
func (r *recovering) scan(s *segment) (stop, err error) {
	ix, cov, err := openIndex(r.fs, s.indexPath(), !r.opts.ReadOnly)
	if err == nil {
		if err = r.checkIndex(s, ix, cov); err != nil {
			err = errors.Join(err, ix.close())
		}
	}
	if err != nil {
		s.partitions.live.Store(newLiveRows(len(s.b)))
		return r.rebuild(s, err)
	}
	if r.opts.ReadOnly { // points are added to it in memory
		s.ix, err = ix.inMemory()
	} else {
		s.ix, err = ix, ix.rewrite()
	}
	if err != nil {
		return nil, err
	}
	r.at = cov.Last
	s.maxTime.Store(cov.MaxTime)
	r.collectCovered(s, cov)
	return r.scanFrom(s, cov.End)
}

// collectCovered rebuilds the in-memory partition index of s for the entries that recovery does not scan, because the
// index header cov covers them. If one of them is damaged, s gets no partition index, and therefore no more appends.
func (r *recovering) collectCovered(s *segment, cov layout.IndexHeader) {
	s.last = cov.Last
	s.end.Store(cov.End)
	live := newLiveRows(len(s.b))
	kind, err := s.kindOfLast()
	if err == nil && kind == KindBatches {
		err = s.collectRows(live, cov.End)
	}
	if err != nil {
		r.opts.Logger.Warn("cannot index the partitions of a segment; the next append starts a new one", "err", err)
		return
	}
	s.partitions.live.Store(live)
}

// checkIndex checks that an index belongs to the segment: the entries from its last point on must end where its header
// says.
func (r *recovering) checkIndex(s *segment, ix *index, cov layout.IndexHeader) error {
	if cov.Seed != s.storedSeed {
		return errors.New("the index belongs to another segment")
	}
	if cov.Last.Index > r.limit && !s.cleaned {
		return errors.New("the index covers truncated entries")
	}
	if cov.End > int64(len(s.b)) ||
		!s.cleaned && (cov.Count == 0 || int64(len(ix.b)) < indexCapacity(int64(len(s.b)), r.opts.IndexInterval)) {
		return errors.New("the index does not cover the segment")
	}
	p, pos := s.before, ix.findEntry(math.MaxUint32) // the entry of the last point
	for pos >= layout.SegmentHeaderSize && pos < cov.End {
		h, err := layout.ParseEntryHeader(s.b[pos:], s.seed)
		if err != nil {
			return err
		}
		p, pos = h.After(), pos+layout.EntrySize(h.BodyLen)
	}
	if pos != cov.End || layout.CanEnd(p, cov.Last, s.cleaned) != nil {
		return errors.New("the index belongs to another segment")
	}
	return nil
}

// walk returns a walk through the entries of s, which follow r.at. It reads the file instead of the mapping: the first
// access to a mapped page costs several times as much as copying it, and most pages are not needed again.
func (r *recovering) walk(s *segment) *layout.Walk {
	r.source.Reset(s.file, int64(len(s.b)))
	w := &layout.Walk{Source: &r.source, Seed: s.seed, Limit: int64(len(s.b)), Gaps: s.cleaned, At: r.at, Known: true}
	if s.sealed {
		w.Limit = s.end.Load()
	}
	return w
}

// scanFrom verifies and indexes the entries of s from file position pos on, and advances r.at and s.end past the last
// intact one. stop describes the invalid entry at which the scan ended, and is nil if only unused space follows.
func (r *recovering) scanFrom(s *segment, pos int64) (stop, err error) {
	start, w := pos, r.walk(s)
	for pos+layout.EntryHeaderSize <= w.Limit && w.At.Index < r.limit {
		h, body, bad, err := r.nextEntry(s, w, pos)
		if err != nil {
			return nil, err
		}
		if _, unreadable := errors.AsType[*layout.UnreadableError](bad); unreadable {
			return nil, fmt.Errorf("%s: %w", s.path, bad)
		}
		if bad != nil {
			// An interrupted sealing leaves a footer here.
			if !errors.Is(bad, layout.ErrNoEntry) && !s.footerFollows(pos) {
				stop = bad
			}
			break
		}
		s.addPoints(pos, &h, body, int64(r.opts.IndexInterval))
		if live := s.partitions.live.Load(); live != nil && h.Kind == layout.KindBatches {
			if t, err := batch.ParseTable(body); err == nil {
				live.add(pos, h.Term, t, body, false)
			}
		}
		r.durableIndex = max(r.durableIndex, h.DurableIndex)
		w.At = h.After()
		pos += layout.EntrySize(h.BodyLen)
	}
	r.at = w.At
	s.last = r.at
	s.end.Store(pos)
	r.recovery.Scanned += pos - start
	return stop, nil
}

// footerFollows reports whether a footer follows the entries that end at pos.
func (s *segment) footerFollows(pos int64) bool {
	at := layout.FooterAt(pos)
	if at > int64(len(s.b)) || !layout.IsZero(s.b[pos:at]) {
		return false
	}
	f, err := layout.ParseFooter(s.b[at:], at)
	return err == nil && f.End == pos
}

// cut discards a torn write after r.at, the end of the last intact entry, which is in r.segments[i]. It saves the bytes
// to separate files, removes the later segments, and zeroes the rest of the segment. If a later entry is known to have
// been durable, this is damage instead: cut then changes nothing, and returns a *CorruptionError with the reason why.
func (r *recovering) cut(i int, why error) error {
	s := r.segments[i]
	pos := s.end.Load()
	used, err := r.scanBeyond(s, pos)
	if err != nil {
		return err
	}
	torn := used
	for _, first := range r.starts[i+1:] {
		later, err := r.openSegment(first)
		if err != nil {
			return r.badHeader(first, err)
		}
		if later.sealed {
			// A segment is sealed when it and all segments before it are durable.
			r.durableIndex = max(r.durableIndex, later.last.Index)
		}
		n, err := r.scanBeyond(later, layout.SegmentHeaderSize)
		if err := errors.Join(err, later.release()); err != nil {
			return err
		}
		torn += n
	}
	// A segment gets its name when its first entry is durable, so a segment without entries is damaged.
	if r.durableIndex > r.at.Index || pos == layout.SegmentHeaderSize {
		return s.corrupt(pos, r.at.Index+1, r.at.Offset, cmp.Or(why, layout.ErrNoEntry))
	}
	if r.opts.ReadOnly {
		return nil // readers see nothing after the end
	}
	if err := r.saveCuts(i, used); err != nil {
		return fmt.Errorf("save the invalid end of the log: %w; "+
			"nothing was cut off: check the disk and its free space", err)
	}
	r.recovery.Torn += torn
	if err := r.drop(i+1, len(r.starts)); err != nil {
		return err
	}
	r.dirty = r.dirty || used > 0
	return writeZeros(s.file, pos, used, zeroChunk, r.closing)
}

// finish completes recovery. It deletes obsolete files, seals all segments but the last, and syncs the recovered
// entries, which may be only in the page cache.
func (r *recovering) finish() error {
	if r.opts.ReadOnly {
		return nil
	}
	// Only now is the state file known to match the segments. One from another log must not make recovery delete
	// segments.
	for _, first := range slices.Backward(r.obsolete) {
		if err := r.removeFiles(first); err != nil {
			return err
		}
	}
	for i, s := range r.segments {
		if s.sealed {
			if i == len(r.segments)-1 || !r.segments[i+1].sealed {
				if err := r.syncIndex(s); err != nil {
					return err
				}
			}
			continue
		}
		mustSync := r.durableIndex < s.last.Index || r.dirty
		if planted("recovery not synced") {
			mustSync = false
		}
		if mustSync {
			if err := rewrite(s, r.durableIndex); err != nil {
				return err
			}
			if err := s.file.Sync(); err != nil {
				return err
			}
		}
		if i < len(r.segments)-1 {
			if err := r.seal(s); err != nil {
				return err
			}
			s.sealed = true
			r.allowUnmap(s)
		}
	}
	if err := r.removeUnusedSummaries(); err != nil {
		return err
	}
	// Even if nothing was changed: an earlier process may have been killed before its removals and renames were
	// durable.
	return r.fs.SyncDir(r.dir)
}

// syncIndex makes the index of the last sealed segment durable. If the log was truncated there, the footer was written
// first, and the process may have been killed before the index was durable.
func (r *recovering) syncIndex(s *segment) (err error) {
	if err := s.pin(); err != nil {
		return err
	}
	defer Lease{s}.Release()
	if s.ix.file, err = r.fs.Open(s.ix.path, true); err != nil {
		return err
	}
	if err := s.ix.rewrite(); err != nil {
		return err
	}
	if err := s.ix.file.Sync(); err != nil {
		return err
	}
	return s.closeFiles()
}

// rewrite writes the entries of s after durableIndex again, with the same bytes. If an fdatasync failed before the
// crash, the kernel may have marked their pages clean although they are not on disk. Only a write makes them dirty
// again.
func rewrite(s *segment, durableIndex uint64) error {
	pos, err := s.positionAfter(durableIndex)
	if err != nil {
		return err
	}
	return s.copyTo(s.file, pos, s.end.Load())
}

// scanBeyond looks for proof that the invalid bytes at pos were once synced. Each entry header records the last synced
// index at the time of its write, so it searches the rest of s for headers of later entries, and raises r.durableIndex
// to the highest such value. It returns the number of bytes from pos to the last non-zero one.
func (r *recovering) scanBeyond(s *segment, pos int64) (used int64, err error) {
	w := r.walk(s)
	raise := func(_ int64, durableIndex uint64) { r.durableIndex = max(r.durableIndex, durableIndex) }
	used = w.Beyond(pos, raise) - pos
	if w.Unreadable != nil {
		return 0, fmt.Errorf("%s: %w", s.path, w.Unreadable)
	}
	return used, nil
}

// zeroBytes is never modified. Appends write zeros so often that a new buffer each time would keep the garbage
// collector busy.
var zeroBytes [zeroChunk]byte

// writeZeros overwrites n bytes from pos on, chunk by chunk. It calls stop before each chunk, and returns its error.
func writeZeros(f vfs.File, pos, n int64, chunk int, stop func() error) error {
	zeros := zeroBytes[:]
	if chunk != zeroChunk {
		zeros = make([]byte, min(n, int64(chunk)))
	}
	for end := pos + n; pos < end; pos += int64(len(zeros)) {
		if err := stop(); err != nil {
			return err
		}
		if _, err := f.WriteAt(zeros[:min(int64(len(zeros)), end-pos)], pos); err != nil {
			return err
		}
	}
	return nil
}
