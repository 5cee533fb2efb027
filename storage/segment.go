package storage

import (
	"errors"
	"fmt"
	"math"
	"path/filepath"
	"sync/atomic"

	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/internal/layout"
	"github.com/zue-log/zue/storage/vfs"
)

// segment is one .log file and its indexes. A sealed (complete) segment is memory-mapped only on demand, so a goroutine
// must hold a reference while it uses the mapped bytes: see acquire. The log itself holds a reference until the segment
// is sealed.
type segment struct {
	log          *Log
	path         string
	file         vfs.File
	mapping      vfs.Mapping
	data         []byte      // the whole file, mapped for reading
	writeMapping vfs.Mapping // the file mapped for writing, so that small appends need no system call; may be nil
	index        *index
	mapState
	damageFound atomic.Bool // damage was found in it, so indexes that span many segments (summaries) leave it out

	cachedPages    pageCacheTracker // which pages of mapping were recently loaded from the disk
	partitionIndex partitionIndex   // locates each partition's batches

	storedSeed uint32      // a random number from the file's header
	seed       layout.Seed // derived from storedSeed; the initial value of each entry header's checksum
	// cleaned says that entries, batches and records may be missing: see [Log.Clean]. Such a segment is always sealed.
	cleaned     bool
	startLogPos Position     // log position before the first entry
	endFilePos  atomic.Int64 // file position after the last readable entry
	// verifiedBodies marks the large entries whose checksums need not be verified again. An entry at file position pos
	// has bit pos/verifyOnceBytes.
	verifiedBodies bitSet
	// equalSizeRanges has bit i set if all records between the index points i and i+1 have the same size.
	equalSizeRanges bitSet

	// maxTime is the largest timestamp of its records, or layout.NoTime if it has no records.
	maxTime       atomic.Int64
	createdMillis int64 // when it was created, in Unix milliseconds
	size          int64 // of the file when it was first mapped
	prefilled     bool  // this process has filled the file with zeros
	// footerFilePos is the file position of the footer, or 0 if it is simply the next sector after the last entry. It
	// is always set after a truncation: the segment then gets no more appends, and the footer goes after the truncated
	// entries.
	footerFilePos int64

	// Only the goroutine that writes appends accesses these without Log.mu.
	endLogPos Position // after the last entry
	sealed    bool
}

// firstIndex returns the index of the segment's first entry, which is also the name of its files.
func (s *segment) firstIndex() uint64 { return s.startLogPos.Index + 1 }

// openSegmentFile maps an existing segment file, and reads its header and its footer, if it has one. It does not open
// the index.
func (l *Log) openSegmentFile(path string, writable bool) (*segment, error) {
	f, err := l.fs.Open(path, writable)
	if err != nil {
		return nil, err
	}
	size, err := f.Size()
	if err != nil {
		return nil, errors.Join(err, f.Close())
	}
	if size < layout.SegmentHeaderSize || size > math.MaxUint32 {
		return nil, errors.Join(fmt.Errorf("%s: %d bytes: %w", path, size, layout.ErrNoSegment), f.Close())
	}
	s := l.segmentForFile(f, path)
	if err := s.mapFile(size); err != nil {
		return nil, errors.Join(err, s.release())
	}
	h, err := layout.ParseSegmentHeader(s.data)
	if err != nil {
		return nil, errors.Join(fmt.Errorf("%s: %w", path, err), s.release())
	}
	s.initFromHeader(h)
	// A valid footer marks the segment as sealed. A missing or damaged one is no error: recovery deals with it.
	if at := size - layout.FooterSize; at >= layout.SegmentHeaderSize {
		f, err := layout.ParseFooter(s.data[at:], at)
		if err == nil {
			s.endFilePos.Store(f.EndFilePos)
			s.endLogPos = f.EndLogPos
			s.maxTime.Store(f.MaxTime)
			s.footerFilePos, s.sealed = at, true
		} else if errors.Is(err, ErrVersion) {
			return nil, errors.Join(fmt.Errorf("%s: %w", path, err), s.release())
		}
	}
	return s, nil
}

// segmentForFile returns a segment for a file that is not mapped yet, with one reference, which the log holds.
func (l *Log) segmentForFile(f vfs.File, path string) *segment {
	s := &segment{log: l, path: path, file: f}
	s.hasLogRef = true
	s.maxTime.Store(layout.NoTime)
	s.refs.Store(1)
	return s
}

// mapFile maps the first size bytes of the file for reading.
func (s *segment) mapFile(size int64) error {
	m, err := s.file.Map(int(size), readOnly)
	if err != nil {
		return fmt.Errorf("map segment: %w", err)
	}
	s.mapping, s.data = m, m.Bytes()
	s.log.mapped.count.Add(1)
	if s.size == 0 {
		s.size = size
	}
	return nil
}

// initFromHeader sets the fields that the segment's header determines.
func (s *segment) initFromHeader(h layout.SegmentHeader) {
	s.startLogPos, s.endLogPos = h.StartLogPos, h.StartLogPos
	s.createdMillis = h.Created
	s.storedSeed, s.seed = h.Seed, layout.NewSeed(h.Seed)
	s.cleaned = h.Flags&layout.FlagCleaned != 0
	s.endFilePos.Store(layout.SegmentHeaderSize)
}

// makeHeader returns the segment's header, made from memory and not read from the file.
func (s *segment) makeHeader() layout.SegmentHeader {
	h := layout.SegmentHeader{StartLogPos: s.startLogPos, Created: s.createdMillis, Seed: s.storedSeed}
	if s.cleaned {
		h.Flags = layout.FlagCleaned
	}
	return h
}

// makeFooter returns the segment's footer, made from memory. No entry may be added meanwhile.
func (s *segment) makeFooter() layout.Footer {
	return layout.Footer{EndFilePos: s.endFilePos.Load(), EndLogPos: s.endLogPos, MaxTime: s.maxTime.Load()}
}

// indexPath returns the path of the segment's index file.
func (s *segment) indexPath() string {
	return filepath.Join(filepath.Dir(s.path), layout.IndexName(s.firstIndex()))
}

// closeWriteMapping unmaps the mapping for writing.
func (s *segment) closeWriteMapping() error {
	if s.writeMapping == nil {
		return nil
	}
	err := s.writeMapping.Close()
	s.writeMapping = nil
	return err
}

// footerPosition returns the file position at which the segment's footer is, or will be written.
func (s *segment) footerPosition() int64 {
	if s.footerFilePos > 0 {
		return s.footerFilePos
	}
	return layout.FooterAt(s.endFilePos.Load())
}

// fileSize returns the size of the .log file. l.mu must be held.
func (s *segment) fileSize() int64 {
	if s.sealed {
		return s.sealedSize()
	}
	return s.size
}

// sealedSize returns the size that the .log file has when the segment is sealed.
func (s *segment) sealedSize() int64 { return s.footerPosition() + layout.FooterSize }

// closeFiles closes the file descriptors. A sealed segment does not need them, because its mappings for reading remain.
func (s *segment) closeFiles() error {
	err := s.closeWriteMapping()
	if s.file != nil {
		err = errors.Join(err, s.file.Close())
		s.file = nil
	}
	if s.index != nil && s.index.file != nil {
		err = errors.Join(err, s.index.file.Close())
		s.index.file = nil
	}
	return err
}

// indexHeader returns the header for the index file of s, which declares that all current entries are indexed.
func (s *segment) indexHeader() layout.IndexHeader {
	return layout.IndexHeader{
		Seed: s.storedSeed, EndFilePos: s.endFilePos.Load(), EndLogPos: s.endLogPos, MaxTime: s.maxTime.Load(),
	}
}

// indexEntry updates the sparse index and the largest timestamp of s for the entry at file position pos. The index has
// a point about every interval bytes, which maps a record to its file position. A point normally refers to the start of
// an entry. If the entry is one long, uncompressed batch (KindData), records inside it get points too.
func (s *segment) indexEntry(pos int64, h *layout.EntryHeader, body []byte, interval int64) {
	entry := layout.Point{
		RelativeOffset: uint32(h.Offset - s.startLogPos.Offset),
		RelativeIndex:  uint32(h.Index - s.startLogPos.Index - 1),
		EntryFilePos:   uint32(pos),
		MaxTimeBefore:  s.maxTime.Load(),
	}
	s.maxTime.Store(max(entry.MaxTimeBefore, layout.MaxTime(h.Kind, body)))
	if h.Offset-s.startLogPos.Offset > math.MaxUint32-uint64(h.OffsetCount) {
		// The relative offset does not fit into a point's 32 bits. A Log never writes such a segment, but readers can
		// still scan it from the last point.
		return
	}
	if pos >= s.index.nextPointPos {
		s.index.add(entry)
		s.index.nextPointPos = pos + interval
	}
	pointDueInBody := pos+layout.EntryHeaderSize+int64(len(body)) >= s.index.nextPointPos
	if h.Kind == layout.KindData && pointDueInBody {
		indexRecords(s, entry, h.Offset, body, interval)
	}
}

// indexRecords adds a point to the sparse index of s about every interval bytes within one long batch, so that readers
// need not scan the batch from its start. entry is the point for the start of the batch's log entry.
func indexRecords(s *segment, entry layout.Point, baseOffset uint64, body []byte, interval int64) {
	records, err := batch.NewReader(body, baseOffset)
	if err != nil {
		return // the batch is compressed or malformed, and readers find it by the point at its start
	}
	bodyFilePos := int64(entry.EntryFilePos) + layout.EntryHeaderSize
	point := entry
	for previousOffset := baseOffset; ; {
		posInBody := int64(records.Position())
		offset, timestamp, ok, err := records.SkipTime()
		if err != nil || !ok || offset < previousOffset {
			return
		}
		previousOffset = offset
		if filePos := bodyFilePos + posInBody; filePos >= s.index.nextPointPos {
			point.RelativeOffset = uint32(offset - s.startLogPos.Offset)
			point.RecordBodyPos = uint32(posInBody)
			s.index.add(point)
			s.index.nextPointPos = filePos + interval
		}
		// Cap the timestamp at the maximum from the batch headers, so that the points stay in order even if a header
		// understates its timestamps.
		point.MaxTimeBefore = max(point.MaxTimeBefore, min(timestamp, s.maxTime.Load()))
	}
}

// unknownIndex is the entry index in a CorruptionError if the damaged entry cannot be identified.
const unknownIndex = 0

// corruptionAt returns the error for damage at position pos.
func (s *segment) corruptionAt(pos int64, index, offset uint64, reason error) *CorruptionError {
	return &CorruptionError{Path: s.path, Position: pos, Index: index, Offset: offset, Reason: reason.Error()}
}
