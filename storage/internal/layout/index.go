package layout

import (
	"encoding/binary"
	"errors"
	"hash/crc32"
	"unsafe"
)

// Sizes in an index file, in bytes.
const (
	IndexHeaderSize = 80
	PointSize       = 28 // a point maps one record to its position in the segment
	// pointCRCSize is the size of a point's own CRC, which must come before its fields. The reason is that the header
	// has a second CRC, over all points. Any data followed by its own CRC has the same effect on such an outer CRC. So
	// with the point's CRC last, the header's CRC would not notice an old but valid point in place of the right one.
	pointCRCSize = 4
)

var indexMagic = magic("ZUEINDX\n")

// IndexHeader is the header of a segment's sparse index file. It is followed by points, each of which maps a record to
// its position in the segment.
type IndexHeader struct {
	Preamble            // its checksum covers the points, too
	PointCount uint32   // number of points
	Seed       uint32   // the segment's checksum seed, which ties the index to that version of the segment
	EndFilePos int64    // the index covers the segment's entries up to this file position
	EndLogPos  Position // the log position after the last covered entry
	MaxTime    int64    // the largest timestamp in the covered entries; NoTime if there are no records
	_          uint64
}

// Point is an element of a segment's sparse index. It maps a record to its position in the segment file.
type Point struct {
	RelativeOffset uint32 // of the record, relative to the segment's first offset
	RelativeIndex  uint32 // of the entry, relative to the segment's first index
	EntryFilePos   uint32 // byte position of the record's entry in the segment file
	RecordBodyPos  uint32 // byte position of the record in the entry's body; 0 for the first record
	MaxTimeBefore  int64  // no earlier record in the segment has a larger timestamp
}

// Byte positions, within an encoded index [Point], of the fields by which the index can be searched.
const (
	PointOffsetField  = pointCRCSize + int(unsafe.Offsetof(Point{}.RelativeOffset))
	PointIndexField   = pointCRCSize + int(unsafe.Offsetof(Point{}.RelativeIndex))
	PointFilePosField = pointCRCSize + int(unsafe.Offsetof(Point{}.EntryFilePos))
)

// The reasons why an index cannot be used.
var (
	ErrIndexOpen   = errors.New("the log was not closed cleanly")
	errIndexHeader = errors.New("index header is not valid")
	errIndexPoint  = errors.New("an index point is damaged")
	errIndexOrder  = errors.New("index points are out of order")
)

// Put encodes the header at the start of the index file b. b must already contain the h.PointCount index points that
// follow the header, because the header's checksum covers them too.
func (h IndexHeader) Put(b []byte) {
	encode(b[:IndexHeaderSize+int(h.PointCount)*PointSize], &h, &h.Preamble, indexMagic)
}

// ParseIndex verifies a segment's sparse index file b, and returns its header. The header is followed by points, each
// of which maps a record to its position in the segment. All checksums must match, and the points must be in order.
func ParseIndex(b []byte) (h IndexHeader, err error) {
	if len(b) >= IndexHeaderSize && IsZero(b[:IndexHeaderSize]) {
		// The header is written only when the segment is sealed or the log is closed.
		return h, ErrIndexOpen
	}
	_, err = binary.Decode(b, le, &h)
	maxPoints := int64(len(b)-IndexHeaderSize) / PointSize
	if err != nil || int64(h.PointCount) > maxPoints || h.EndFilePos < SegmentHeaderSize {
		return h, errIndexHeader
	}
	end := IndexHeaderSize + int(h.PointCount)*PointSize
	if h.check(b[:end], indexMagic, "index", errIndexHeader) != nil {
		return h, errIndexHeader
	}
	last := Point{EntryFilePos: SegmentHeaderSize, MaxTimeBefore: NoTime}
	for at := IndexHeaderSize; at < end; at += PointSize {
		if !ValidPoint(b[at:]) {
			return h, errIndexPoint
		}
		p := ParsePoint(b[at:])
		descends := p.RelativeOffset < last.RelativeOffset || p.RelativeIndex < last.RelativeIndex ||
			p.EntryFilePos < last.EntryFilePos || p.MaxTimeBefore < last.MaxTimeBefore
		if descends || int64(p.EntryFilePos) >= h.EndFilePos {
			return h, errIndexOrder
		}
		last = p
	}
	return h, nil
}

// Put encodes p into the first PointSize bytes of b.
func (p *Point) Put(b []byte) {
	fields := b[pointCRCSize:PointSize]
	_, _ = binary.Encode(fields, le, p) // fails only if fields is too short
	le.PutUint32(b, crc32.Checksum(fields, castagnoli))
}

// ValidPoint reports whether the point at the start of b has the right checksum.
func ValidPoint(b []byte) bool {
	return le.Uint32(b) == crc32.Checksum(b[pointCRCSize:PointSize], castagnoli)
}

// ParsePoint decodes one element of a segment's sparse index from the start of b. The encoding is a checksum, which
// ParsePoint does not verify, followed by the fields in the same layout as in the struct.
func ParsePoint(b []byte) (p Point) {
	b = b[:PointSize]
	p.RelativeOffset = le.Uint32(b[PointOffsetField:])
	p.RelativeIndex = le.Uint32(b[PointIndexField:])
	p.EntryFilePos = le.Uint32(b[PointFilePosField:])
	p.RecordBodyPos = le.Uint32(b[pointCRCSize+unsafe.Offsetof(p.RecordBodyPos):])
	p.MaxTimeBefore = int64(le.Uint64(b[pointCRCSize+unsafe.Offsetof(p.MaxTimeBefore):]))
	return p
}
