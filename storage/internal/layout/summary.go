package layout

import (
	"encoding/binary"
	"errors"
	"fmt"
	"math/bits"

	"github.com/zue-log/zue/storage/batch"
)

// Sizes, in bytes, of the parts of a summary file, which lists the partitions in many adjacent segments.
const (
	SummaryHeaderSize  = 60
	SummarySegmentSize = 68 // the description of one segment
	PostingSize        = 36 // the description of one partition in one segment
)

var summaryMagic = magic("ZUESUMM\n")

// ErrBadSummary says that a summary cannot be used.
var ErrBadSummary = errors.New("summary is not valid")

// SummaryName returns the file name of the summary (an index over many segments) that starts at the entry firstIndex.
func SummaryName(firstIndex uint64) string { return fmt.Sprintf("%020d.summary", firstIndex) }

// SummaryHeader is the header of a summary file, which lists the partitions in each of many adjacent segments. Three
// sections follow it:
//   - for each segment, a copy of its header and footer ([SummarySegment]);
//   - the filter, a bitmap that quickly rules out absent partitions;
//   - one [Posting] for each partition in each segment, sorted by partition and segment.
type SummaryHeader struct {
	Preamble             // its checksum also covers the first two sections
	Segments    uint32   // number of segments
	FilterWords uint32   // length of the filter in 64-bit words; a power of two
	Postings    uint32   // number of postings
	StartLogPos Position // the log position before the first segment
}

// SummarySegment is a summary file's copy of the header and the footer of one sealed segment, so that the log can be
// opened without opening that segment. The segment's start is not stored: it is the end of the previous one.
type SummarySegment struct {
	EndLogPos        Position // log position after the last entry
	Created, MaxTime int64    // the creation time and the largest record timestamp, in Unix milliseconds
	EndFilePos       uint32   // file position after the last entry
	FooterFilePos    uint32   // file position of the footer
	IndexPointCount  uint32   // number of elements in the segment's sparse index
	Seed, Flags      uint32   // the initial value of the entry headers' checksums, and flags such as FlagCleaned
}

// Posting describes the batches of one partition in one segment. It is an element of a [Summary]. In the file, a
// checksum precedes it.
type Posting struct {
	Partition       uint32
	SegmentNum      uint32 // number of the segment in the summary, from 0
	FirstOffset     uint64 // of the first record, in the partition
	MaxTime         int64  // no record has a greater timestamp
	MaxTimeFromHere int64  // the greatest MaxTime of this posting and the later ones of the partition
}

// Summary is a decoded summary file: an inverted index that says which of many adjacent segments have batches of each
// partition.
type Summary struct {
	StartLogPos Position         // the log position before the first segment
	Segments    []SummarySegment // a copy of each segment's header and footer
	// Filter rules out absent partitions quickly. Each partition p that has batches in the segments sets bit p, modulo
	// the number of bits.
	Filter   []uint64
	Postings []byte // an encoded [Posting] for each partition in each segment; their checksums are not verified yet
}

// EncodeHead encodes the first part of a summary file: the header, the list of segments and the bitmap of partitions.
// The caller must write the given number of postings, or (partition, segment) pairs, after it. s.Postings is ignored.
func (s *Summary) EncodeHead(postings int) []byte {
	h := SummaryHeader{
		Segments:    uint32(len(s.Segments)),
		FilterWords: uint32(len(s.Filter)),
		Postings:    uint32(postings),
		StartLogPos: s.StartLogPos,
	}
	b, _ := binary.Append(make([]byte, SummaryHeaderSize), le, s.Segments) // fails only for other types
	b, _ = binary.Append(b, le, s.Filter)
	encode(b, &h, &h.Preamble, summaryMagic)
	return b
}

// ParseSummary decodes and verifies the summary file b, which says which segments contain each partition. The file has
// four parts: a header, a description of each segment, a bitmap of the partitions (the filter), and (partition,
// segment) pairs (the postings). The postings stay encoded and unverified.
//
// Before ParseSummary accesses the first n bytes, it calls load(n), so that the caller can read them from the disk.
func ParseSummary(b []byte, load func(bytes int64)) (s Summary, err error) {
	var h SummaryHeader
	load(SummaryHeaderSize)
	_, err = binary.Decode(b, le, &h)
	filterIsPowerOfTwo := bits.OnesCount32(h.FilterWords) == 1
	if err != nil || h.Segments == 0 || !filterIsPowerOfTwo {
		return s, ErrBadSummary
	}
	filterPos := SummaryHeaderSize + int64(h.Segments)*SummarySegmentSize
	postingsPos := filterPos + int64(h.FilterWords)*8
	if postingsPos+int64(h.Postings)*PostingSize != int64(len(b)) {
		return s, ErrBadSummary
	}
	load(postingsPos)
	if err := h.check(b[:postingsPos], summaryMagic, "summary", ErrBadSummary); err != nil {
		return s, err
	}
	s = Summary{
		StartLogPos: h.StartLogPos,
		Segments:    make([]SummarySegment, h.Segments),
		Filter:      make([]uint64, h.FilterWords),
		Postings:    b[postingsPos:],
	}
	_, _ = binary.Decode(b[SummaryHeaderSize:], le, s.Segments) // b is long enough
	_, _ = binary.Decode(b[filterPos:], le, s.Filter)
	return s, s.checkSegments()
}

// checkSegments verifies that the segments listed in a summary file are in log order, and that each one's entries end
// between its header and its footer.
func (s *Summary) checkSegments() error {
	previousEndIndex := s.StartLogPos.Index
	for i := range s.Segments {
		segment := &s.Segments[i]
		validEnd := SegmentHeaderSize <= segment.EndFilePos && segment.EndFilePos <= segment.FooterFilePos
		if segment.EndLogPos.Index <= previousEndIndex || !validEnd {
			return ErrBadSummary
		}
		previousEndIndex = segment.EndLogPos.Index
	}
	return nil
}

// AppendTo appends the encoded posting to dst.
func (s *Posting) AppendTo(dst []byte) []byte {
	start := len(dst)
	// Leave space for the checksum.
	dst = le.AppendUint32(dst, 0)
	dst = le.AppendUint32(dst, s.Partition)
	dst = le.AppendUint32(dst, s.SegmentNum)
	dst = le.AppendUint64(dst, s.FirstOffset)
	dst = le.AppendUint64(dst, uint64(s.MaxTime))
	dst = le.AppendUint64(dst, uint64(s.MaxTimeFromHere))
	le.PutUint32(dst[start:], batch.Checksum(dst[start+4:]))
	return dst
}

// ParsePosting decodes the posting at the start of b. A posting is an element of a summary file, and says that a
// segment has batches of a partition. Its first 4 bytes are a checksum, which ParsePosting does not verify.
func ParsePosting(b []byte) Posting {
	b = b[:PostingSize]
	return Posting{
		Partition:       le.Uint32(b[4:]),
		SegmentNum:      le.Uint32(b[8:]),
		FirstOffset:     le.Uint64(b[12:]),
		MaxTime:         int64(le.Uint64(b[20:])),
		MaxTimeFromHere: int64(le.Uint64(b[28:])),
	}
}

// ParsePostingKey decodes the search key of the posting at the start of b, after its 4-byte checksum. A posting is an
// index row that describes the batches of one partition in one segment.
func ParsePostingKey(b []byte) (partition, segment uint32, offset uint64) {
	return le.Uint32(b[4:]), le.Uint32(b[8:]), le.Uint64(b[12:])
}

// ValidPosting reports whether the posting at the start of b has the right checksum.
func ValidPosting(b []byte) bool { return le.Uint32(b) == batch.Checksum(b[4:PostingSize]) }
