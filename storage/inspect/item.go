package inspect

import (
	"fmt"
	"iter"
	"time"

	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/internal/layout"
)

// Item is one thing that [Walk] finds: a *[StateItem], *[SegmentItem], *[EntryItem], *[DamageItem], *[GapItem],
// *[SpaceItem], *[FooterItem] or *[IndexItem]. An item, and all that it points to, is valid until the visitor returns.
type Item interface{ item() }

func (*StateItem) item()   {}
func (*SegmentItem) item() {}
func (*EntryItem) item()   {}
func (*DamageItem) item()  {}
func (*GapItem) item()     {}
func (*SpaceItem) item()   {}
func (*FooterItem) item()  {}
func (*IndexItem) item()   {}

// StateItem is the state file, which has what a log stores outside its segments.
type StateItem struct {
	Path    string
	Missing bool // the file does not exist, or was never written
	// Copies has an error for each of the two copies that is damaged. A crash may damage one of them; nothing is lost
	// then.
	Copies          [2]error
	Sequence        uint64           // of the copy that is used; each change increments it
	Origin          storage.Position // the place before the first entry of the log
	Reset           bool             // a reset to Origin was interrupted: all segments are void
	storage.State                    // what the log's user stores: Data and Shared
	DurableIndex    uint64           // all entries up to this index were durable; 0: unknown
	DurableIndexErr error            // why Mark cannot be read; Mark is then 0

	fingerprints layout.Fingerprints
}

// SegmentItem is a segment. The items after it, up to the next SegmentItem, belong to it.
type SegmentItem struct {
	Path    string
	Size    int64            // of the file, in bytes
	Before  storage.Position // the place before its first entry; zero if Err is set
	Created time.Time        // with a precision of 1 ms
	Sealed  bool             // it has a footer
	Cleaned bool             // entries may be missing: see [storage.Log.Clean]
	// Void: the state file says that this segment does not belong to the log, or no longer does, or a cleaned segment has
	// replaced it. The log will remove it when it is opened next. A walk does not visit its entries.
	Void bool
	// Beyond: the log ends before this segment, which is not known to have been durable. The log will move it to a cut file when it is opened next.
	// A walk does not visit its entries.
	Beyond bool
	Err    error // why its header is invalid; a *DamageItem follows
}

// EntryItem is an undamaged entry.
type EntryItem struct {
	Path     string
	Position int64 // of its header, in the file
	Size     int64 // in the file, with padding, in bytes
	// Resumed: the bytes before this entry are damaged or missing. Its checksums are valid, but nothing proves that it
	// is the next entry.
	Resumed bool
	Entry   storage.Entry
}

// DamageItem is a range of damaged bytes. They were durable, or are below the end of an open log, and have changed
// since.
type DamageItem struct {
	Path     string
	From, To int64  // positions of the first byte, and after the last byte
	Index    uint64 // the entry that should be here; 0: none, or unknown
	Offset   uint64 // its first offset, if Index is not 0
	Err      error  // the reason
	// DurableIndex proves that these bytes were durable. It is zero if their position proves it, as in a sealed segment.
	DurableIndex DurableIndex
	// Entry has Index, Span, Kind and a copy of Body if the range is one entry with a valid header, and a valid table without gaps.
	// Its batches are damaged. Otherwise it is nil.
	Entry *storage.Entry

	diagnosis diagnosis
}

// Corruption returns d as an error.
func (d *DamageItem) Corruption() *storage.CorruptionError {
	return &storage.CorruptionError{Path: d.Path, Position: d.From, Index: d.Index, Offset: d.Offset, Reason: d.Err.Error()}
}

// Flaws compares the damaged bytes with the expected ones, field by field, in the order of their positions. It returns
// nothing if the expected bytes are unknown. It can take up to a second for the largest body.
func (d *DamageItem) Flaws() []Flaw { return d.diagnosis.flaws() }

// GapItem reports missing entries: a segment does not follow the segment before it, or the origin in the state file. At
// the end of the log, it reports that durable entries are missing there.
type GapItem struct {
	Path         string           // the segment after the gap; at the end, the directory
	Want         storage.Position // the place before the gap
	Found        storage.Position // the place that the segment follows; at the end, zero
	AtEnd        bool
	DurableIndex DurableIndex // at the end: proves that there were more entries
}

// Corruption returns g as an error.
func (g *GapItem) Corruption() *storage.CorruptionError {
	reason := layout.Gap(g.Want, g.Found)
	if g.AtEnd {
		reason = fmt.Errorf("entries up to %d were durable, but are missing", g.DurableIndex.Index)
	}
	return &storage.CorruptionError{Path: g.Path, Index: g.Want.Index + 1, Offset: g.Want.Offset, Reason: reason.Error()}
}

// SpaceItem is the space after the last entry of a segment that is not sealed.
type SpaceItem struct {
	Path     string
	From, To int64 // positions of the end of the last entry, and of the end of the file
	// Used is the number of bytes up to the last one that is not zero. These bytes are torn: nothing proves that they
	// were durable, and the log will overwrite them after it is opened next. If a process is appending to the log, they
	// may be an entry that is being written.
	Used int64
	Err  error // why there is no valid entry at From, if Used is not 0
	// Next is the place that the next entry will follow.
	Next storage.Position
	// DurableIndex is the highest durable mark in the log. It is not higher than Next.
	DurableIndex DurableIndex

	diagnosis diagnosis
}

// Flaws is like [DamageItem.Flaws].
func (s *SpaceItem) Flaws() []Flaw { return s.diagnosis.flaws() }

// FooterItem is the footer of a segment.
type FooterItem struct {
	Path     string
	Position int64            // in the file
	End      int64            // position after the last entry
	Last     storage.Position // the place after the last entry
	// MaxTime is the largest timestamp of the segment's records, in milliseconds since the Unix epoch. It is valid if
	// HasTime is true.
	MaxTime int64
	HasTime bool // the segment has records
}

// IndexHealth says whether an index file can be used.
type IndexHealth int

// The states of an index file. When the log is opened next, it writes missing, open and wrong indexes again. If the
// index of a sealed segment is wrong, a *DamageItem follows.
const (
	IndexGood    IndexHealth = iota // it matches the entries that it covers
	IndexOpen                       // the log is open, or was not closed cleanly; or a crash has interrupted [storage.Log.Clean]
	IndexMissing                    // the file does not exist
	IndexWrong                      // it is damaged, or belongs to another segment
)

// String returns good, open, missing or wrong.
func (h IndexHealth) String() string {
	return [...]string{"good", "open", "missing", "wrong"}[min(uint(h), uint(IndexWrong))]
}

// IndexItem is the index file of a segment.
type IndexItem struct {
	Path   string
	Health IndexHealth
	Err    error            // why it is wrong or cannot be read
	Count  int              // number of points
	End    int64            // position in the segment up to which it covers the entries
	Last   storage.Position // the place at End

	base storage.Position
	b    []byte
}

// IndexPoint is one point of an index. It locates a record.
type IndexPoint struct {
	Offset   uint64 // of the record
	Index    uint64 // of its entry
	Position int64  // of the entry, in the segment
	Record   int64  // of the record, in the entry's body; 0: it is the first record
	Before   int64  // largest timestamp before the record in the segment, if HasTime
	HasTime  bool
}

// Points returns the points in order, as they are in the file. Those of a wrong index may be wrong.
func (x *IndexItem) Points() iter.Seq[IndexPoint] {
	return func(yield func(IndexPoint) bool) {
		for i := range x.Count {
			if !yield(x.point(i)) {
				return
			}
		}
	}
}

func (x *IndexItem) point(i int) IndexPoint {
	p := layout.ParsePoint(x.b[layout.IndexHeaderSize+i*layout.PointSize:])
	return IndexPoint{Offset: x.base.Offset + uint64(p.Offset), Index: x.base.Index + 1 + uint64(p.Index), Position: int64(p.Entry),
		Record: int64(p.Record), Before: p.Before, HasTime: p.Before != layout.NoTime}
}

// DurableIndexSource says which part of a log contains a durable mark.
type DurableIndexSource int

// The sources of durable marks.
const (
	SourceNone   DurableIndexSource = iota // there is no mark
	SourceState                            // the state file
	SourceEntry                            // the header of an entry
	SourceFooter                           // the footer of a segment
)

// DurableIndex is a statement in a log's files that all entries up to an index were durable. It distinguishes damage
// from writes that a crash interrupted. The zero DurableIndex is no mark.
type DurableIndex struct {
	Index    uint64
	Source   DurableIndexSource
	Path     string // of the file that contains the mark
	Position int64  // in that file: of the entry header or the footer
}

// String returns a sentence that says where the mark is.
func (m DurableIndex) String() string {
	switch m.Source {
	case SourceState:
		return fmt.Sprintf("the state file says that entries up to %d were durable", m.Index)
	case SourceEntry:
		return fmt.Sprintf("the entry header at position %d of %s says that entries up to %d were durable", m.Position, m.Path, m.Index)
	case SourceFooter:
		return fmt.Sprintf("the footer at position %d of %s says that entries up to %d were durable", m.Position, m.Path, m.Index)
	default:
		return "there is no durable mark"
	}
}
