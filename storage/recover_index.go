package storage

import (
	"cmp"
	"errors"
	"math"

	"github.com/zue-log/zue/storage/internal/layout"
)

// This file has the part of recovery that checks and rebuilds the footers and the indexes of segments.

// restoreFooter makes sure that a sealed segment has a valid footer on the disk. It tries to rebuild a damaged footer
// from the segment's index.
func (r *recovering) restoreFooter(s *segment, isLastSegment bool) error {
	hadValidFooter := s.sealed
	if !hadValidFooter {
		if err := r.remakeFooter(s); err != nil {
			return err
		}
	}
	// Even a valid footer of the last segment may be only in the page cache. It can mark where a truncation has ended
	// the log, so losing it would undo the truncation.
	mustWrite := s.sealed && (!hadValidFooter || isLastSegment)
	if !mustWrite || r.opts.ReadOnly {
		return nil
	}
	if err := s.writeFooter(s.footerFilePos); err != nil {
		return err
	}
	return s.file.Sync()
}

// remakeFooter handles a segment without a valid footer. If s was sealed and only the footer is damaged, it restores
// the footer's values in memory from the header of the index file, and marks s as sealed.
func (r *recovering) remakeFooter(s *segment) error {
	footerPos := int64(len(s.data)) - layout.FooterSize
	if footerPos < layout.SegmentHeaderSize || layout.IsZero(s.data[footerPos:footerPos+layout.FooterUsed]) {
		// No footer was ever written.
		return nil
	}
	ix, header, err := openIndex(r.fs, s.indexPath(), readOnly)
	if err != nil {
		return nil // the segment will be scanned
	}
	if r.checkIndex(s, ix, header) == nil && s.footerPosAfter(header.EndFilePos) == footerPos {
		r.opts.Logger.Warn("segment footer is damaged; using the index instead", "file", s.path)
		s.sealed = true
		s.footerFilePos = footerPos
		s.endLogPos = header.EndLogPos
		s.endFilePos.Store(header.EndFilePos)
		s.maxTime.Store(header.MaxTime)
	}
	return ix.close()
}

// footerPosAfter returns the file position at which the footer belongs if the segment's entries end at pos. It skips
// any entries that TruncateSuffix has left in the file after pos.
func (s *segment) footerPosAfter(pos int64) int64 {
	for {
		h, err := layout.ParseEntryHeader(s.data[min(pos, int64(len(s.data))):], s.seed)
		if err != nil {
			return layout.FooterAt(pos)
		}
		pos += layout.EntrySize(h.BodyLen)
	}
}

// openSealed opens the index file of a sealed segment. If the file is unusable or does not match the segment, it
// rebuilds the index. Finally, it trims any preallocated space from the segment's file.
func (r *recovering) openSealed(s *segment) error {
	ix, header, err := openIndex(r.fs, s.indexPath(), !r.opts.ReadOnly)
	if err == nil {
		if header.Seed == s.storedSeed && header.EndFilePos == s.endFilePos.Load() && header.EndLogPos == s.endLogPos {
			s.index = ix
			return r.trimAndClose(s)
		}
		err = errors.Join(errors.New("the index belongs to another segment"), ix.close())
	}
	// Rebuilding sets the end of s to what the scan finds. If that contradicts the footer, the segment is damaged.
	footer := s.makeFooter()
	entryErr, err := r.rebuildIndex(s, err)
	if err != nil {
		return err
	}
	scanEnd := s.endFilePos.Load()
	if scanEnd != footer.EndFilePos || layout.CheckSegmentEnd(r.recoveredLogPos, footer.EndLogPos, s.cleaned) != nil {
		return r.nextEntryCorrupt(s, scanEnd, cmp.Or(entryErr, layout.ErrOutOfSequence))
	}
	r.recoveredLogPos, s.endLogPos = footer.EndLogPos, footer.EndLogPos
	if !r.opts.ReadOnly {
		if err := s.index.seal(s.indexHeader()); err != nil {
			return err
		}
	}
	return r.trimAndClose(s)
}

// trimAndClose closes the files of the sealed segment s, after trimming any unused space from it. TruncateSuffix writes
// a footer at the very end of the preallocated file, and leaves the trimming for later, so a crash can leave such
// space.
func (r *recovering) trimAndClose(s *segment) error {
	if end := s.endFilePos.Load(); s.footerFilePos > layout.FooterAt(end) && !r.opts.ReadOnly {
		// Truncated entries may still follow end. foot is the first place for a footer after them.
		if foot := s.footerPosAfter(end); foot < s.footerFilePos {
			// Sealing again writes the footer at its proper position, and truncates and closes the file.
			s.footerFilePos = foot
			return r.seal(s)
		}
	}
	return s.closeFiles()
}

// rebuildIndex creates a new index for s by scanning all its entries. reason says why the old index is unusable.
// entryErr describes the invalid entry at which the scan ended, and is nil if only unused space follows.
func (r *recovering) rebuildIndex(s *segment, reason error) (entryErr, err error) {
	r.opts.Logger.Info("rebuilding index", "file", s.indexPath(), "reason", reason)
	r.recovery.IndexesRebuilt++
	capacity := indexCapacity(int64(len(s.data)), r.opts.IndexInterval)
	if r.opts.ReadOnly {
		s.index = &index{path: s.indexPath(), data: make([]byte, capacity)}
	} else {
		r.filesChanged = true
		if s.index, err = createIndex(r.fs, s.indexPath(), capacity); err != nil {
			return nil, err
		}
		// Make the new file durable now. If s is sealed later, a crash must not bring the old index back next to it.
		if err := r.fs.SyncDir(r.dir); err != nil {
			return nil, err
		}
	}
	r.recoveredLogPos = s.startLogPos
	s.maxTime.Store(layout.NoTime)
	return r.scanFrom(s, layout.SegmentHeaderSize)
}

// indexSkippedBatches rebuilds the in-memory index that locates each partition's batches, for the part of s that
// recovery's main scan skips because the segment's index file covers it. If that part is damaged, s gets no in-memory
// index, and therefore takes no more appends.
func (r *recovering) indexSkippedBatches(s *segment, indexHeader layout.IndexHeader) {
	s.endLogPos = indexHeader.EndLogPos
	s.endFilePos.Store(indexHeader.EndFilePos)
	batchIndex := newActiveBatchIndex(len(s.data))
	kind, err := s.lastRecordKind()
	// Only entries of KindBatches name partitions. Each of their batches becomes one row of the index.
	if err == nil && kind == KindBatches {
		err = s.collectRows(batchIndex, indexHeader.EndFilePos)
	}
	if err != nil {
		r.opts.Logger.Warn("cannot index the partitions of a segment; the next append starts a new one", "err", err)
		return
	}
	s.partitionIndex.active.Store(batchIndex)
}

// checkIndex checks that the index file ix belongs to the segment s. The index is sparse: its rows, called points,
// locate only some entries. So checkIndex reads the entries from the last point on, which must end where the index's
// header says.
func (r *recovering) checkIndex(s *segment, ix *index, header layout.IndexHeader) error {
	if header.Seed != s.storedSeed { // each segment has its own checksum seed, which its index repeats
		return errors.New("the index belongs to another segment")
	}
	if header.EndLogPos.Index > r.maxEntryIndex && !s.cleaned {
		return errors.New("the index covers truncated entries")
	}
	// Only the index of a segment that the log cleaner has rewritten may be empty, or have less than the full capacity.
	segmentBytes := int64(len(s.data))
	tooSmall := header.PointCount == 0 || int64(len(ix.data)) < indexCapacity(segmentBytes, r.opts.IndexInterval)
	if header.EndFilePos > segmentBytes || tooSmall && !s.cleaned {
		return errors.New("the index does not cover the segment")
	}
	logPos := s.startLogPos
	pos := ix.scanPosBefore(math.MaxUint32) // the entry of the last point
	for pos >= layout.SegmentHeaderSize && pos < header.EndFilePos {
		h, err := layout.ParseEntryHeader(s.data[pos:], s.seed)
		if err != nil {
			return err
		}
		logPos = h.LogPosAfter()
		pos += layout.EntrySize(h.BodyLen)
	}
	if pos != header.EndFilePos || layout.CheckSegmentEnd(logPos, header.EndLogPos, s.cleaned) != nil {
		return errors.New("the index belongs to another segment")
	}
	return nil
}

// syncIndex makes the index file of the last sealed segment durable. A truncation seals a segment by writing its footer
// first and syncing its index afterwards, and the process may have been killed in between.
func (r *recovering) syncIndex(s *segment) (err error) {
	if err := s.pin(); err != nil {
		return err
	}
	defer Lease{s}.Release()
	if s.index.file, err = r.fs.Open(s.index.path, readWrite); err != nil {
		return err
	}
	// Write the same bytes again: after a failed sync, the kernel may treat unwritten pages as clean.
	if err := s.index.rewrite(); err != nil {
		return err
	}
	if err := s.index.file.Sync(); err != nil {
		return err
	}
	return s.closeFiles()
}
