package inspect

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"

	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/internal/layout"
	"github.com/zue-log/zue/storage/vfs"
)

// indexCheck verifies a segment's sparse index file against the segment's entries as they are read.
type indexCheck struct {
	item           IndexItem
	size           int64              // of the file
	header         layout.IndexHeader // says how much of the segment the index covers
	nextPoint      int                // the next point (index record) to compare
	unverifiable   bool               // the segment's header is damaged, so the points cannot be compared
	cleaned        bool               // entries of the segment may be missing
	segmentDamaged bool               // some entries are damaged, and points may refer to them
}

// openIndex reads the index file of segment s, and checks it against the segment's header and footer. It reads an
// invalid file up to three times, because another process may be writing it.
func (d *dirWalk) openIndex(s *walkedSegment) *indexCheck {
	base := s.header.StartLogPos
	if s.headerErr != nil {
		// The header is damaged, so take the segment's start from the previous segment and from the file name.
		base = d.logPosition
		if first, ok := s.firstIndex(); ok {
			base.Index = first - 1
		}
	}
	index := &indexCheck{unverifiable: s.headerErr != nil, cleaned: s.cleaned()}
	for range 3 {
		index.item = IndexItem{Path: filepath.Join(filepath.Dir(s.path), layout.IndexName(base.Index+1)), base: base}
		index.read(d.fs, s.size)
		if index.item.Health != IndexWrong {
			break
		}
	}
	if index.item.Health == IndexGood && s.headerErr == nil && index.header.Seed != s.header.Seed {
		// The index belongs to another version of the segment: a crash has interrupted the cleaner between renaming the
		// two files. That counts as unfinished, not as damage.
		index.item.Health = IndexOpen
	}
	endsWithSegment := index.header.EndFilePos == s.footer.EndFilePos && index.header.EndLogPos == s.footer.EndLogPos
	if index.item.Health == IndexGood && s.sealed && !endsWithSegment {
		index.markWrong("it ends at position %d (offset %d), but the segment at %d (offset %d)",
			index.header.EndFilePos, index.header.EndLogPos.Offset, s.footer.EndFilePos, s.footer.EndLogPos.Offset)
	}
	return index
}

// markWrong marks the index file as invalid for the given reason, unless a problem has already been recorded.
func (x *indexCheck) markWrong(format string, args ...any) {
	if x.item.Health == IndexGood {
		x.item.Health, x.item.Err = IndexWrong, fmt.Errorf(format, args...)
	}
}

// read loads the index file of a segment of segmentSize bytes. It records any failure in x.item.
func (x *indexCheck) read(fsys vfs.FS, segmentSize int64) {
	f, err := fsys.Open(x.item.Path, false)
	if errors.Is(err, fs.ErrNotExist) {
		x.item.Health, x.item.Err = IndexMissing, nil
		return
	}
	if err != nil {
		x.markWrong("%w", err)
		return
	}
	defer f.Close() // only read, so the error does not matter
	if x.size, err = f.Size(); err != nil {
		x.markWrong("%w", err)
		return
	}
	// Read the header, and then the index records (points) that it announces. The header may be damaged, so read no
	// more points than a segment of this size can have.
	b, _ := layout.ReadUpTo(f, 0, min(x.size, layout.IndexHeaderSize)) // ParseIndex rejects missing bytes
	if _, err := binary.Decode(b, binary.LittleEndian, &x.header); err == nil {
		maxPoints := segmentSize/storage.MinIndexInterval + 2
		count := min(int64(x.header.PointCount), maxPoints)
		b, _ = layout.ReadUpTo(f, 0, min(x.size, layout.IndexHeaderSize+count*layout.PointSize))
	}
	x.header, err = layout.ParseIndex(b)
	switch {
	case errors.Is(err, layout.ErrIndexOpen):
		x.item.Health = IndexOpen
		return
	case err != nil:
		x.markWrong("%w", err)
		return
	}
	x.item.Count = int(x.header.PointCount)
	x.item.End, x.item.Last = x.header.EndFilePos, x.header.EndLogPos
	x.item.data = b
}

// checkEntry checks the segment's sparse index against the log entry e. The index consists of points, each of which
// locates one record. checkEntry checks the next points, up to the last one inside e, and marks the index as wrong on a
// mismatch. maxTime is the largest timestamp before e in the segment.
func (x *indexCheck) checkEntry(e *EntryItem, maxTime int64) {
	if x.item.Health != IndexGood || x.unverifiable || e.Position >= x.header.EndFilePos {
		return
	}
	for ; x.nextPoint < x.item.Count; x.nextPoint++ {
		point := x.item.point(x.nextPoint)
		if point.EntryFilePos > e.Position {
			break
		}
		if point.EntryFilePos < e.Position {
			// In a damaged segment, the point may refer to an entry that was lost.
			if !x.segmentDamaged {
				x.markWrong("point %d refers to position %d, where no entry starts", x.nextPoint, point.EntryFilePos)
			}
			continue
		}
		timeTooLow := point.MaxTimeBefore < maxTime && !x.segmentDamaged
		if timeTooLow || !point.liesWithin(&e.Entry) {
			x.markWrong("point %d does not match the entry at position %d", x.nextPoint, e.Position)
		}
	}
	x.checkEnd(e)
}

// liesWithin reports whether p, an element of a segment's sparse index, can refer to a record of the log entry e.
func (p IndexPoint) liesWithin(e *storage.Entry) bool {
	if p.Index != e.Index {
		return false
	}
	if isFirstRecord := p.RecordBodyPos == 0; isFirstRecord {
		return p.Offset == e.Offset
	}
	offsetInEntry := p.Offset >= e.Offset && p.Offset-e.Offset <= uint64(e.OffsetCount)
	return offsetInEntry && int(p.RecordBodyPos) < len(e.Body)
}

// checkEnd verifies the index file's header, which says where the indexed part of the segment ends. If the log entry e
// reaches that far, it must end exactly there, both in the file and in the log. Otherwise the index is marked as wrong.
func (x *indexCheck) checkEnd(e *EntryItem) {
	endFilePos := e.Position + e.Size
	if endFilePos < x.header.EndFilePos {
		return
	}
	endLogPos := storage.Position{
		Index:     e.Entry.Index,
		Term:      e.Entry.Term,
		Offset:    e.Entry.Offset + uint64(e.Entry.OffsetCount),
		ChainHash: e.Entry.ChainHash,
	}
	if endFilePos != x.header.EndFilePos || layout.CheckSegmentEnd(endLogPos, x.header.EndLogPos, x.cleaned) != nil {
		x.markWrong("it ends at position %d (offset %d), but no entry ends there",
			x.header.EndFilePos, x.header.EndLogPos.Offset)
	}
}

// finishIndex reports the index file of segment s to the visitor. It also reports damage if the index is invalid and a
// crash cannot explain that. entriesEnd is the file position after the segment's last entry.
func (d *dirWalk) finishIndex(s *walkedSegment, entriesEnd int64) error {
	index := d.index
	if index.header.EndFilePos > entriesEnd && !index.segmentDamaged {
		index.markWrong("it ends at position %d, after the segment's last entry", index.header.EndFilePos)
	}
	if err := d.visitor(&index.item); err != nil {
		return err
	}
	// A crash can leave an invalid index until both s and the next segment are sealed, so report damage only after
	// that. If a single file is inspected, it is enough that s is sealed.
	next := d.nextSegment()
	nextSealed := next != nil && next.sealed
	mustBeValid := s.sealed && (nextSealed || d.singleFile)
	if index.item.Health != IndexWrong || !mustBeValid {
		return nil
	}
	reason := fmt.Errorf("the index is wrong: %w", index.item.Err)
	return d.visitor(&DamageItem{Path: index.item.Path, To: index.size, Err: reason})
}
