package layout

import (
	"encoding/binary"
	"errors"
	"fmt"
)

// Sizes of a segment's header and footer, in bytes.
const (
	SegmentHeaderSize = 64
	FooterSize        = 512 // one sector, which a disk writes completely or not at all
	FooterUsed        = 72  // the rest is zeros
)

// The magic numbers of a segment's header and footer.
var SegmentMagic, FooterMagic = magic("ZUESEGM\n"), magic("ZUEFOOT\n")

// SegmentHeader is the header of a segment file. The tags name the fields for dumps of the file.
type SegmentHeader struct {
	Preamble
	// StartLogPos is the log position before the first entry.
	StartLogPos Position `name:"index before,term before,first offset,#chain hash before"`
	Created     int64    `name:"creation time"` // Unix milliseconds
	Seed        uint32   `name:"#seed"`         // a random number that goes into the checksum of each entry header
	Flags       uint32   `name:"flags"`
}

// FlagCleaned is the flag of a cleaned segment: entries, batches and records may be missing.
const FlagCleaned = 1

// Footer ends the file of a sealed segment, which receives no more appends. The tags label the fields in hex dumps. A
// nested struct has one label for each of its fields, and "#" selects hexadecimal.
type Footer struct {
	Preamble
	// EndFilePos is the file position, and EndLogPos the log position, after the last entry.
	EndFilePos int64    `name:"end of the entries"`
	EndLogPos  Position `name:"last index,last term,next offset,#last chain hash"`
	// MaxTime is the largest timestamp of the segment's records, or NoTime if there are none.
	MaxTime int64  `name:"largest timestamp"`
	Zeros   uint64 `name:"#zeros"`
}

// EntryLimit returns the position up to which entries can extend in a segment file of the given size. Space for two
// footers is reserved: the regular one after the entries, and one in the last sector, which a truncation writes.
func EntryLimit(size int64) int64 { return size - 2*FooterSize }

// SegmentSizeFor returns the size of a segment file that can hold entryBytes of entries. It includes the header, and
// space for two footers: the regular one, and one in the last sector, which a truncation writes.
func SegmentSizeFor(entryBytes int64) int64 {
	return FooterAt(SegmentHeaderSize+entryBytes) + 2*FooterSize
}

// FooterAt returns the file position of a segment's footer: entriesEnd, rounded up to a sector boundary. If truncated
// entries are still in the file, entriesEnd must include them.
func FooterAt(entriesEnd int64) int64 { return (entriesEnd + FooterSize - 1) &^ (FooterSize - 1) }

// The reasons why a segment's header or footer is invalid.
var (
	ErrNoSegment     = errors.New("not a Zue segment")
	ErrSegmentHeader = errors.New("segment header is damaged")
	errFooter        = errors.New("not a footer")
)

// SegmentGapError returns the error for a segment that does not start where the previous one ends.
func SegmentGapError(previousEnd, start Position) error {
	if start.Index <= previousEnd.Index {
		return fmt.Errorf("the segment follows entry %d (offset %d) of a different log; "+
			"this log continues after entry %d (offset %d)",
			start.Index, start.Offset, previousEnd.Index, previousEnd.Offset)
	}
	return fmt.Errorf("entries %d to %d are missing before this segment", previousEnd.Index+1, start.Index)
}

// Encode returns the header as it is stored in the file.
func (h SegmentHeader) Encode() []byte {
	b := make([]byte, SegmentHeaderSize)
	encode(b, &h, &h.Preamble, SegmentMagic)
	return b
}

// ParseSegmentHeader decodes and checks the header at the start of b. It returns the decoded fields even with an error.
func ParseSegmentHeader(b []byte) (h SegmentHeader, err error) {
	if _, err := binary.Decode(b, le, &h); err != nil || h.Magic != SegmentMagic {
		return h, ErrNoSegment
	}
	err = h.check(b[:SegmentHeaderSize], SegmentMagic, "segment", ErrSegmentHeader)
	if err == nil && h.Flags&^FlagCleaned != 0 {
		err = fmt.Errorf("%w: segment flags %#x", ErrVersion, h.Flags)
	}
	return h, err
}

// Encode returns the footer as it is stored in the file.
func (f Footer) Encode() []byte {
	b := make([]byte, FooterSize)
	encode(b[:FooterUsed], &f, &f.Preamble, FooterMagic)
	return b
}

// ParseFooter decodes and checks the footer at the start of b, which was read from filePos. The error wraps ErrVersion
// if the footer has another version. ParseFooter returns the decoded fields even with an error.
func ParseFooter(b []byte, filePos int64) (f Footer, err error) {
	if _, err := binary.Decode(b, le, &f); err != nil {
		return f, errFooter
	}
	err = f.check(b[:FooterUsed], FooterMagic, "footer", errFooter)
	validPositions := filePos%FooterSize == 0 && SegmentHeaderSize <= f.EndFilePos && f.EndFilePos <= filePos
	if err == nil && !validPositions {
		err = errFooter
	}
	return f, err
}
