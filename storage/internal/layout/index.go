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
	Preamble          // its checksum covers the points, too
	Count    uint32   // number of points
	Seed     uint32   // the segment's checksum seed, which ties the index to that version of the segment
	End      int64    // the index covers the segment's entries up to this file position
	Last     Position // the log position after the last covered entry
	MaxTime  int64    // the largest timestamp in the covered entries; NoTime if there are no records
	_        uint64
}

// Point is an element of a segment's sparse index. It maps a record to its position in the segment file.
type Point struct {
	Offset uint32 // of the record, relative to the segment's first offset
	Index  uint32 // of the entry, relative to the segment's first index
	Entry  uint32 // position of the entry in the segment
	Record uint32 // position of the record in the entry's body; 0: it is the first record
	Before int64  // no earlier record in the segment has a larger timestamp
}

// Byte positions, within an encoded index [Point], of the fields by which the index can be searched.
const (
	PointOffset = pointCRCSize + int(unsafe.Offsetof(Point{}.Offset))
	PointIndex  = pointCRCSize + int(unsafe.Offsetof(Point{}.Index))
	PointEntry  = pointCRCSize + int(unsafe.Offsetof(Point{}.Entry))
)

// The reasons why an index cannot be used.
var (
	ErrIndexOpen   = errors.New("the log was not closed cleanly")
	errIndexHeader = errors.New("index header is not valid")
	errIndexPoint  = errors.New("an index point is damaged")
	errIndexOrder  = errors.New("index points are out of order")
)

// Put encodes the header at the start of the index file b. b must already contain the h.Count index points that follow
// the header, because the header's checksum covers them too.
func (h IndexHeader) Put(b []byte) {
	encode(b[:IndexHeaderSize+int(h.Count)*PointSize], &h, &h.Preamble, indexMagic)
}

// ParseIndex verifies a segment's sparse index file b, and returns its header. The header is followed by points, each
// of which maps a record to its position in the segment. All checksums must match, and the points must be in order.
func ParseIndex(b []byte) (h IndexHeader, err error) {
	if len(b) >= IndexHeaderSize && IsZero(b[:IndexHeaderSize]) {
		// The header is written only when the segment is sealed or the log is closed.
		return h, ErrIndexOpen
	}
	_, err = binary.Decode(b, le, &h)
	if err != nil || int64(h.Count) > int64(len(b)-IndexHeaderSize)/PointSize || h.End < SegmentHeaderSize {
		return h, errIndexHeader
	}
	end := IndexHeaderSize + int(h.Count)*PointSize
	if h.check(b[:end], indexMagic, "index", errIndexHeader) != nil {
		return h, errIndexHeader
	}
	last := Point{Entry: SegmentHeaderSize, Before: NoTime}
	for at := IndexHeaderSize; at < end; at += PointSize {
		if !ValidPoint(b[at:]) {
			return h, errIndexPoint
		}
		p := ParsePoint(b[at:])
		descends := p.Offset < last.Offset || p.Index < last.Index || p.Entry < last.Entry || p.Before < last.Before
		if descends || int64(p.Entry) >= h.End {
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
	p.Offset = le.Uint32(b[PointOffset:])
	p.Index = le.Uint32(b[PointIndex:])
	p.Entry = le.Uint32(b[PointEntry:])
	p.Record = le.Uint32(b[pointCRCSize+unsafe.Offsetof(p.Record):])
	p.Before = int64(le.Uint64(b[pointCRCSize+unsafe.Offsetof(p.Before):]))
	return p
}
