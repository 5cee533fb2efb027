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

// These empty methods only mark the types that implement [Item].

func (*StateItem) item()   {}
func (*SegmentItem) item() {}
func (*EntryItem) item()   {}
func (*DamageItem) item()  {}
func (*GapItem) item()     {}
func (*SpaceItem) item()   {}
func (*FooterItem) item()  {}
func (*IndexItem) item()   {}

// StateItem describes a log's state file, which holds the metadata that is not stored in segments.
type StateItem struct {
	Path    string
	Missing bool // the file does not exist, or was never written
	// The file stores the state twice. Copies has an error for each damaged copy. A crash may damage one of them, which
	// loses nothing.
	Copies          [2]error
	Sequence        uint64           // version of the copy in use; each change increments it
	Origin          storage.Position // the log position before the first entry
	Reset           bool             // a reset to Origin was interrupted, so all segments are obsolete
	storage.State                    // what the application has stored, such as Raft's term and vote
	DurableIndex    uint64           // all entries up to this index were synced to disk; 0 if unknown
	DurableIndexErr error            // why DurableIndex could not be read; it is then 0

	fingerprints layout.Fingerprints
}

// HasFingerprint reports whether the file has a hash of the log's cleaned segments. The state file of a snapshot has
// none, nor has one that was written before release 0.9.
func (s *StateItem) HasFingerprint() bool { return s.fingerprints != layout.Fingerprints{} }

// hasValidCopy reports whether at least one of the state file's two redundant copies was written and is intact.
// Versions are numbered from 1.
func (s *StateItem) hasValidCopy() bool { return s.Sequence > 0 }

// isDamaged reports whether any part of the state file is invalid: one of its two copies of the state, or its record of
// how far the log was synced.
func (s *StateItem) isDamaged() bool {
	return s.Copies[0] != nil || s.Copies[1] != nil || s.DurableIndexErr != nil
}

// SegmentItem describes a segment file. The items that a walk reports after it, up to the next SegmentItem, belong to
// this segment.
type SegmentItem struct {
	Path    string
	Size    int64            // of the file, in bytes
	Before  storage.Position // the log position before its first entry; zero if Err is set
	Created time.Time        // with a precision of 1 ms
	Sealed  bool             // the segment is complete, and ends with a footer
	Cleaned bool             // entries may be missing: see [storage.Log.Clean]
	// Obsolete is true for an obsolete segment: the state file excludes it from the log, or a cleaned segment has
	// replaced it. It will be deleted when the log is next opened. A walk does not visit its entries.
	Obsolete bool
	// AfterLogEnd is true if the log ends before this segment, for example at a write that a crash interrupted. Nothing
	// proves that the segment was synced, so it will be set aside as a cut-*.saved file when the log is next opened. A
	// walk does not visit its entries.
	AfterLogEnd bool
	Err         error // why its header is invalid; a *DamageItem follows
}

// EntryItem describes an intact log entry and where it is in its segment file.
type EntryItem struct {
	Path     string
	Position int64 // of its header, in the file
	Size     int64 // in the file, with padding, in bytes
	// AfterDamage is true if the bytes before this entry are damaged or missing. Its checksums are valid, but nothing
	// proves that it is the next entry of the log.
	AfterDamage bool
	Entry       storage.Entry
}

// DamageItem describes a corrupted range of a file. Unlike a torn write, these bytes were once written completely, and
// have changed since. That is known because they were synced, or because a running log has written past them.
type DamageItem struct {
	Path     string
	From, To int64  // positions of the first byte, and after the last byte
	Index    uint64 // the entry that should be here; 0: none, or unknown
	Offset   uint64 // its first offset, if Index is not 0
	Err      error  // the reason
	// DurableIndex is the evidence that these bytes had been synced. It is zero if none is needed, as in a completed
	// segment.
	DurableIndex DurableIndex
	// Entry is set if the range is exactly one entry in which only the batches are damaged, while its header and its
	// table of batches are valid and no batch has been removed. It has Index, OffsetCount, Kind and a copy of Body.
	Entry *storage.Entry

	diagnosis diagnosis // works out on demand which fields are wrong
}

// Corruption returns d as an error.
func (d *DamageItem) Corruption() *storage.CorruptionError {
	return &storage.CorruptionError{
		Path:     d.Path,
		Position: d.From,
		Index:    d.Index,
		Offset:   d.Offset,
		Reason:   d.Err.Error(),
	}
}

// Flaws compares the damaged bytes with the expected ones, field by field, in the order of their positions. It returns
// nothing if the expected bytes are unknown. It can take up to a second for the largest body.
func (d *DamageItem) Flaws() []Flaw { return d.diagnosis.flaws() }

// GapItem reports missing entries. Either a segment does not start where the previous one ends (or, for the first
// segment, where the state file says that the log starts), or the log ends before entries that are known to be synced.
type GapItem struct {
	Path         string           // the segment after the gap; at the end, the directory
	Want         storage.Position // the log position before the gap
	Found        storage.Position // the log position at which the segment starts; zero if AtEnd
	AtEnd        bool             // the gap is at the end of the log
	DurableIndex DurableIndex     // at the end: proves that there were more entries
}

// Corruption returns g as an error.
func (g *GapItem) Corruption() *storage.CorruptionError {
	reason := layout.SegmentGapError(g.Want, g.Found)
	if g.AtEnd {
		reason = fmt.Errorf("entries up to %d were durable, but are missing", g.DurableIndex.Index)
	}
	return &storage.CorruptionError{
		Path:   g.Path,
		Index:  g.Want.Index + 1,
		Offset: g.Want.Offset,
		Reason: reason.Error(),
	}
}

// SpaceItem describes the rest of the file after the last entry of an unfinished segment. It normally holds only zeros,
// but may contain a torn write.
type SpaceItem struct {
	Path     string
	From, To int64 // positions of the end of the last entry, and of the end of the file
	// TornBytes is the number of bytes up to the last one that is not zero. These bytes are torn: nothing proves that
	// they were durable, and the log will overwrite them after it is opened next. If a process is appending to the log,
	// they may be an entry that is being written.
	TornBytes int64
	Err       error // why there is no valid entry at From, if TornBytes is not 0
	// Next is the log position at which the next entry will be appended.
	Next storage.Position
	// DurableIndex is the highest entry index that is known to have been synced. It does not exceed Next.Index.
	DurableIndex DurableIndex

	diagnosis diagnosis
}

// Flaws lists the fields of a torn write that differ from those of a valid entry, like [DamageItem.Flaws].
func (s *SpaceItem) Flaws() []Flaw { return s.diagnosis.flaws() }

// FooterItem describes the footer that ends a completed segment file.
type FooterItem struct {
	Path     string
	Position int64            // in the file
	End      int64            // file position after the last entry
	Last     storage.Position // log position after the last entry
	// MaxTime is the largest timestamp of the segment's records, in milliseconds since the Unix epoch. It is valid if
	// HasTime is true.
	MaxTime int64
	HasTime bool // the segment has records
}

// IndexHealth says whether an index file can be used.
type IndexHealth int

// The states of an index file. Any index that is not good is rebuilt when the log is next opened. If the index of a
// sealed segment is wrong, a *DamageItem follows.
const (
	IndexGood    IndexHealth = iota // it matches the entries that it covers
	IndexOpen                       // unfinished: the log is open, was not closed cleanly, or crashed in Clean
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
	Count  int              // number of index records; see Points
	End    int64            // position in the segment up to which it covers the entries
	Last   storage.Position // the log position at End

	base storage.Position // where the segment starts; the index records are relative to it
	data []byte           // the contents of the file
}

// IndexPoint is one element of a segment's sparse index. It maps a record's offset to its location in the segment.
type IndexPoint struct {
	Offset        uint64 // of the record
	Index         uint64 // of its entry
	EntryFilePos  int64  // of the entry, in the segment
	RecordBodyPos int64  // of the record, in the entry's body; 0: it is the first record
	MaxTimeBefore int64  // largest timestamp before the record in the segment, if HasTime
	HasTime       bool
}

// Points iterates over the contents of the index file in order. They are unreliable if Health is IndexWrong.
func (x *IndexItem) Points() iter.Seq[IndexPoint] {
	return func(yield func(IndexPoint) bool) {
		for i := range x.Count {
			if !yield(x.point(i)) {
				return
			}
		}
	}
}

// point decodes the i-th element of the index file, and converts its relative offset and entry index to absolute ones.
func (x *IndexItem) point(i int) IndexPoint {
	p := layout.ParsePoint(x.data[layout.IndexHeaderSize+i*layout.PointSize:])
	return IndexPoint{
		Offset:        x.base.Offset + uint64(p.RelativeOffset),
		Index:         x.base.Index + 1 + uint64(p.RelativeIndex),
		EntryFilePos:  int64(p.EntryFilePos),
		RecordBodyPos: int64(p.RecordBodyPos),
		MaxTimeBefore: p.MaxTimeBefore,
		HasTime:       p.MaxTimeBefore != layout.NoTime,
	}
}

// DurableIndexSource says where a [DurableIndex], the record of how far the log had been synced, was found.
type DurableIndexSource int

// The parts of a log's files that record how far the log had been synced.
const (
	SourceNone   DurableIndexSource = iota // no durable index was found
	SourceState                            // the state file
	SourceEntry                            // the header of an entry
	SourceFooter                           // the footer of a segment
)

// DurableIndex is evidence, found in a log's files, that all entries up to Index had been synced to disk, like Kafka's
// recovery point. An invalid entry up to Index is damage, whereas a later one may be a write that a crash interrupted.
// The zero value means that there is no such evidence.
type DurableIndex struct {
	Index    uint64
	Source   DurableIndexSource
	Path     string // of the file that contains the evidence
	Position int64  // in that file: of the entry header or the footer
}

// String returns a sentence that says up to which entry the log was synced, and which file says so.
func (m DurableIndex) String() string {
	switch m.Source {
	case SourceState:
		return fmt.Sprintf("the state file says that entries up to %d were durable", m.Index)
	case SourceEntry:
		return fmt.Sprintf("the entry header at position %d of %s says that entries up to %d were durable",
			m.Position, m.Path, m.Index)
	case SourceFooter:
		return fmt.Sprintf("the footer at position %d of %s says that entries up to %d were durable",
			m.Position, m.Path, m.Index)
	default:
		return "there is no durable index"
	}
}
