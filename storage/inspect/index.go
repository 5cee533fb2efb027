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

// indexCheck compares an index with the entries that the walk visits.
type indexCheck struct {
	item    IndexItem
	size    int64 // of the file
	cover   layout.IndexHeader
	at      int  // the next point to compare
	blind   bool // the segment's header is damaged, so the points cannot be compared
	gaps    bool // entries of the segment may be missing
	damaged bool // some entries are damaged, and points may refer to them
}

// openIndex reads the index of s. It reads a wrong index again, because a process may be writing it.
func (d *dirWalk) openIndex(s *walkedSegment) *indexCheck {
	base := s.header.Before
	if s.err != nil {
		base = d.at
		if first, ok := s.first(); ok {
			base.Index = first - 1
		}
	}
	x := &indexCheck{blind: s.err != nil, gaps: s.cleaned()}
	for range 3 {
		x.item = IndexItem{Path: filepath.Join(filepath.Dir(s.path), layout.IndexName(base.Index+1)), base: base}
		x.read(d.fs, s.size)
		if x.item.Health != IndexWrong {
			break
		}
	}
	if x.item.Health == IndexGood && s.err == nil && x.cover.Seed != s.header.Seed {
		// A crash has interrupted Clean between two renames.
		x.item.Health = IndexOpen
	}
	if x.item.Health == IndexGood && s.sealed && (x.cover.End != s.footer.End || x.cover.Last != s.footer.Last) {
		x.wrong("it ends at position %d (offset %d), but the segment at %d (offset %d)", x.cover.End, x.cover.Last.Offset, s.footer.End, s.footer.Last.Offset)
	}
	return x
}

func (x *indexCheck) wrong(format string, args ...any) {
	if x.item.Health == IndexGood {
		x.item.Health, x.item.Err = IndexWrong, fmt.Errorf(format, args...)
	}
}

// read reads the index of a segment with segmentSize bytes.
func (x *indexCheck) read(fsys vfs.FS, segmentSize int64) {
	f, err := fsys.Open(x.item.Path, false)
	if errors.Is(err, fs.ErrNotExist) {
		x.item.Health, x.item.Err = IndexMissing, nil
		return
	}
	if err != nil {
		x.wrong("%w", err)
		return
	}
	defer f.Close() // only read, so the error does not matter
	if x.size, err = f.Size(); err != nil {
		x.wrong("%w", err)
		return
	}
	// Bound the number of points by the size of the segment, because the header may be damaged.
	b, _ := layout.ReadUpTo(f, 0, min(x.size, layout.IndexHeaderSize)) // ParseIndex rejects missing bytes
	if _, err := binary.Decode(b, binary.LittleEndian, &x.cover); err == nil {
		count := min(int64(x.cover.Count), segmentSize/storage.MinIndexInterval+2)
		b, _ = layout.ReadUpTo(f, 0, min(x.size, layout.IndexHeaderSize+count*layout.PointSize))
	}
	x.cover, err = layout.ParseIndex(b)
	switch {
	case errors.Is(err, layout.ErrIndexOpen):
		x.item.Health = IndexOpen
		return
	case err != nil:
		x.wrong("%w", err)
		return
	}
	x.item.Count, x.item.End, x.item.Last, x.item.b = int(x.cover.Count), x.cover.End, x.cover.Last, b
}

// entry compares the index with an entry. maxTime is the largest timestamp before it in the segment.
func (x *indexCheck) entry(e *EntryItem, maxTime int64) {
	if x.item.Health != IndexGood || x.blind || e.Position >= x.cover.End {
		return
	}
	for ; x.at < x.item.Count; x.at++ {
		p := x.item.point(x.at)
		switch {
		case p.Position > e.Position:
			x.reach(e)
			return
		case p.Position < e.Position:
			if !x.damaged {
				x.wrong("point %d refers to position %d, where no entry starts", x.at, p.Position)
			}
		case p.Index != e.Entry.Index || p.Offset < e.Entry.Offset || p.Before < maxTime && !x.damaged ||
			p.Offset-e.Entry.Offset > uint64(e.Entry.Span) || p.Record == 0 && p.Offset != e.Entry.Offset || int(p.Record) >= max(len(e.Entry.Body), 1):
			x.wrong("point %d does not match the entry at position %d", x.at, e.Position)
		}
	}
	x.reach(e)
}

// reach compares the end of the index with the end of entry e.
func (x *indexCheck) reach(e *EntryItem) {
	stop := e.Position + e.Size
	last := storage.Position{Index: e.Entry.Index, Term: e.Entry.Term, Offset: e.Entry.Offset + uint64(e.Entry.Span), ChainHash: e.Entry.ChainHash}
	if stop > x.cover.End || stop == x.cover.End && layout.CanEnd(last, x.cover.Last, x.gaps) != nil {
		x.wrong("it ends at position %d (offset %d), but no entry ends there", x.cover.End, x.cover.Last.Offset)
	}
}

// finishIndex visits the index of s, whose entries end at stop.
func (d *dirWalk) finishIndex(s *walkedSegment, stop int64) error {
	x := d.index
	if x.cover.End > stop && !x.damaged {
		x.wrong("it ends at position %d, after the segment's last entry", x.cover.End)
	}
	if err := d.visitor(&x.item); err != nil {
		return err
	}
	// A crash can leave such an index. That of a sealed segment is complete when the next one is sealed, too.
	if next := d.next(); x.item.Health != IndexWrong || !s.sealed || !d.alone && (next == nil || !next.sealed) {
		return nil
	}
	return d.visitor(&DamageItem{Path: x.item.Path, To: x.size, Err: fmt.Errorf("the index is wrong: %w", x.item.Err)})
}
