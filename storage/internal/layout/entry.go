package layout

import (
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"unsafe"

	"github.com/cespare/xxhash/v2"

	"github.com/zue-log/zue/storage/batch"
)

// Sizes of entries, in bytes.
const (
	EntryHeaderSize = 64
	EntryAlign      = 8
	MaxEntryBytes   = 10<<20 + 32<<10 // of the body
)

// Kinds of entries.
const (
	KindData    = 1 // one record batch, without a partition
	KindControl = 2 // no records; the log's user defines the body
	KindBatches = 3 // a table that lists batches with their partitions, followed by the batches
)

// EntryHeader is the header of an entry. Put and DecodeEntryHeader encode and decode it field by field, because
// encoding/binary is too slow to do this for each entry. They take the positions from the struct with unsafe.Offsetof.
// The tags label the fields in hex dumps, where "#" selects hexadecimal.
type EntryHeader struct {
	CRC             uint32  `name:"#header CRC"`
	BodyCRC         uint32  `name:"#body CRC"` // of the body or, with KindBatches, of the table that lists the batches
	Index           uint64  `name:"index"`
	Offset          uint64  `name:"offset"` // of the first record
	Term            uint64  `name:"term"`
	ChainHash       uint64  `name:"#chain hash"`   // a running hash of this entry and all earlier ones
	DurableIndex    uint64  `name:"durable index"` // entries up to this index were durable when this one was written
	BodyLen         uint32  `name:"body length"`
	OffsetCount     uint32  `name:"span"`      // the number of offsets that the entry takes
	OriginalBodyCRC uint32  `name:"#born CRC"` // the body CRC before compaction
	Kind            uint8   `name:"kind"`
	Zeros           [3]byte `name:"#zeros"`
}

// The reasons why there is no valid entry.
var (
	ErrNoEntry       = errors.New("zeros where an entry should be")
	ErrShortEntry    = errors.New("the file ends within the entry")
	ErrOutOfSequence = errors.New("it does not follow the previous entry")
	errHeaderCRC     = errors.New("header checksum mismatch")
	ErrBodyCRC       = errors.New("body checksum mismatch")
	errHeaderField   = errors.New("impossible header field")
)

// EntrySize returns the number of bytes that an entry takes in a segment: its header, and its body padded to a multiple
// of EntryAlign.
func EntrySize(bodyLen uint32) int64 {
	return EntryHeaderSize + (int64(bodyLen)+EntryAlign-1)&^(EntryAlign-1)
}

// Seed is the initial value of the header checksums in a segment. Each segment has a random seed. Clients do not know
// it, so they cannot send records whose bytes would pass for a valid header.
type Seed uint32

// NewSeed returns the initial CRC value for a segment's entry headers. stored is the random number in the segment's
// own header.
func NewSeed(stored uint32) Seed {
	return Seed(batch.Checksum(binary.LittleEndian.AppendUint32(nil, stored)))
}

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// Checksum returns the CRC-32C of the seed (4 bytes) and b.
func (s Seed) Checksum(b []byte) uint32 { return crc32.Update(uint32(s), castagnoli, b) }

// ComputeChainHash computes the chain hash of h, which covers this entry and, through previousHash, all earlier ones.
// It hashes only the fields that are equal on all nodes and that compaction does not change. That is why it uses
// OriginalBodyCRC, the checksum of the body as it was first appended.
func (h *EntryHeader) ComputeChainHash(previousHash uint64) uint64 {
	var b [48]byte
	le.PutUint64(b[0:], previousHash)
	le.PutUint64(b[8:], h.Index)
	le.PutUint64(b[16:], h.Offset)
	le.PutUint64(b[24:], h.Term)
	le.PutUint32(b[32:], h.OffsetCount)
	le.PutUint32(b[36:], h.OriginalBodyCRC)
	b[40] = h.Kind
	return xxhash.Sum64(b[:])
}

// LogPosAfter returns the log position after the entry.
func (h *EntryHeader) LogPosAfter() Position {
	return Position{Index: h.Index, Term: h.Term, Offset: h.Offset + uint64(h.OffsetCount), ChainHash: h.ChainHash}
}

// CheckFollows returns ErrOutOfSequence unless h is the next entry after p.
func (h *EntryHeader) CheckFollows(p Position) error {
	isNext := h.Index == p.Index+1 && h.Offset == p.Offset && h.Term >= p.Term
	if !isNext || h.ChainHash != h.ComputeChainHash(p.ChainHash) {
		return ErrOutOfSequence
	}
	return nil
}

// CheckContinues returns ErrOutOfSequence unless h can be the next entry after p. If gaps is true, as in a cleaned
// segment, entries between them may be missing.
func (h *EntryHeader) CheckContinues(p Position, gaps bool) error {
	if !gaps || h.Index == p.Index+1 {
		return h.CheckFollows(p)
	}
	if h.Index <= p.Index || h.Offset < p.Offset || h.Term < p.Term {
		return ErrOutOfSequence
	}
	return nil
}

// CheckSegmentEnd checks the end that a segment declares, for example in its footer, against the log position after its
// last entry. It returns ErrOutOfSequence if they differ. With allowGaps, the declared end may also be later, because
// compaction may have removed the segment's final entries.
func CheckSegmentEnd(afterLastEntry, declared Position, allowGaps bool) error {
	declaredIsLater := declared.Index > afterLastEntry.Index &&
		declared.Offset >= afterLastEntry.Offset &&
		declared.Term >= afterLastEntry.Term
	if declared == afterLastEntry || allowGaps && declaredIsLater {
		return nil
	}
	return ErrOutOfSequence
}

// CheckHasOffset returns ErrOutOfSequence unless the entry contains the record at offset.
func (h *EntryHeader) CheckHasOffset(offset uint64) error {
	// For an offset before the entry, the subtraction wraps around to a large number.
	if offset-h.Offset >= uint64(h.OffsetCount) {
		return ErrOutOfSequence
	}
	return nil
}

// Put encodes h, with its checksum, into the first EntryHeaderSize bytes of b.
func (h *EntryHeader) Put(b []byte, s Seed) {
	b = b[:EntryHeaderSize]
	le.PutUint32(b[unsafe.Offsetof(h.BodyCRC):], h.BodyCRC)
	le.PutUint64(b[unsafe.Offsetof(h.Index):], h.Index)
	le.PutUint64(b[unsafe.Offsetof(h.Offset):], h.Offset)
	le.PutUint64(b[unsafe.Offsetof(h.Term):], h.Term)
	le.PutUint64(b[unsafe.Offsetof(h.ChainHash):], h.ChainHash)
	le.PutUint64(b[unsafe.Offsetof(h.DurableIndex):], h.DurableIndex)
	le.PutUint32(b[unsafe.Offsetof(h.BodyLen):], h.BodyLen)
	le.PutUint32(b[unsafe.Offsetof(h.OffsetCount):], h.OffsetCount)
	le.PutUint32(b[unsafe.Offsetof(h.OriginalBodyCRC):], h.OriginalBodyCRC)
	b[unsafe.Offsetof(h.Kind)] = h.Kind
	clear(b[unsafe.Offsetof(h.Zeros):])
	le.PutUint32(b, s.Checksum(b[4:]))
}

// StampDurableIndex updates the encoded entry header at the start of b with the index up to which the log is now
// synced, and recomputes the header's checksum.
func StampDurableIndex(b []byte, s Seed, durableIndex uint64) {
	at := b[unsafe.Offsetof(EntryHeader{}.DurableIndex):]
	if le.Uint64(at) == durableIndex {
		return // unchanged since the header was encoded, as always without concurrent appends
	}
	le.PutUint64(at, durableIndex)
	le.PutUint32(b, s.Checksum(b[4:EntryHeaderSize]))
}

// PeekEntryHeader decodes only the fields that are needed to skip over the entry at the start of b. It does not verify
// the checksum.
func PeekEntryHeader(b []byte) (bodyLen uint32, offset uint64, offsetCount uint32) {
	var h EntryHeader
	bodyLen = le.Uint32(b[unsafe.Offsetof(h.BodyLen):])
	offset = le.Uint64(b[unsafe.Offsetof(h.Offset):])
	offsetCount = le.Uint32(b[unsafe.Offsetof(h.OffsetCount):])
	return bodyLen, offset, offsetCount
}

// DecodeEntryHeader decodes the header at the start of b without checking it.
func DecodeEntryHeader(b []byte) (h EntryHeader) {
	b = b[:EntryHeaderSize]
	h.CRC = le.Uint32(b)
	h.BodyCRC = le.Uint32(b[unsafe.Offsetof(h.BodyCRC):])
	h.Index = le.Uint64(b[unsafe.Offsetof(h.Index):])
	h.Offset = le.Uint64(b[unsafe.Offsetof(h.Offset):])
	h.Term = le.Uint64(b[unsafe.Offsetof(h.Term):])
	h.ChainHash = le.Uint64(b[unsafe.Offsetof(h.ChainHash):])
	h.DurableIndex = le.Uint64(b[unsafe.Offsetof(h.DurableIndex):])
	h.BodyLen = le.Uint32(b[unsafe.Offsetof(h.BodyLen):])
	h.OffsetCount = le.Uint32(b[unsafe.Offsetof(h.OffsetCount):])
	h.OriginalBodyCRC = le.Uint32(b[unsafe.Offsetof(h.OriginalBodyCRC):])
	h.Kind = b[unsafe.Offsetof(h.Kind)]
	h.Zeros = [3]byte(b[unsafe.Offsetof(h.Zeros):])
	return h
}

// mayBeEntryHeader reports whether b may start with an entry header. It is a fast test that excludes most other bytes.
func mayBeEntryHeader(b []byte) bool {
	var h EntryHeader
	kind := b[unsafe.Offsetof(h.Kind)]
	return kind >= KindData && kind <= KindBatches && [3]byte(b[unsafe.Offsetof(h.Zeros):]) == h.Zeros
}

// ParseEntryHeader decodes the header at the start of b. It checks the checksum, and that each field has a valid value.
func ParseEntryHeader(b []byte, s Seed) (EntryHeader, error) {
	if len(b) < EntryHeaderSize {
		return EntryHeader{}, ErrShortEntry
	}
	h := DecodeEntryHeader(b)
	if h.CRC != s.Checksum(b[4:EntryHeaderSize]) {
		return EntryHeader{}, errHeaderCRC
	}
	switch {
	case h.Kind < KindData || h.Kind > KindBatches:
		return EntryHeader{}, fmt.Errorf("%w: kind %d", errHeaderField, h.Kind)
	case h.Zeros != [3]byte{}:
		return EntryHeader{}, fmt.Errorf("%w: reserved bytes", errHeaderField)
	case h.BodyLen > MaxEntryBytes:
		return EntryHeader{}, fmt.Errorf("%w: body length %d", errHeaderField, h.BodyLen)
	case (h.OffsetCount == 0) != (h.Kind == KindControl): // control entries, and only those, take no offsets
		return EntryHeader{}, fmt.Errorf("%w: entry of kind %d that spans %d offsets",
			errHeaderField, h.Kind, h.OffsetCount)
	case h.Index == 0 || h.DurableIndex >= h.Index:
		return EntryHeader{}, fmt.Errorf("%w: index %d, durable index %d", errHeaderField, h.Index, h.DurableIndex)
	}
	return h, nil
}

// SplitEntry decodes the entry at the start of b. It checks the header, but not the body, which points into b.
func SplitEntry(b []byte, s Seed) (h EntryHeader, body []byte, err error) {
	if h, err = ParseEntryHeader(b, s); err != nil {
		return h, nil, err
	}
	if int64(len(b)) < EntrySize(h.BodyLen) {
		return h, nil, ErrShortEntry
	}
	end := EntryHeaderSize + int(h.BodyLen)
	return h, b[EntryHeaderSize:end:end], nil
}

// ParseEntry decodes the entry at the start of b, and verifies both its header and its body, which points into b.
func ParseEntry(b []byte, s Seed) (h EntryHeader, body []byte, err error) {
	if h, body, err = SplitEntry(b, s); err != nil {
		return h, nil, err
	}
	if err = CheckBody(h.Kind, body, h.BodyCRC); err != nil {
		return h, nil, err
	}
	return h, body, nil
}

// BodyChecksum returns the checksum that an entry's header has for its body: the CRC-32C of the body or, for
// KindBatches, of its table only. The table has the checksum of each batch. The error wraps batch.ErrMalformed if there
// is no valid table.
func BodyChecksum(kind uint8, body []byte) (uint32, error) {
	if kind != KindBatches {
		return batch.Checksum(body), nil
	}
	t, err := batch.ParseTable(body)
	if err != nil {
		return 0, err
	}
	return batch.Checksum(t), nil
}

// CheckBody verifies an entry's body against sum, the checksum in the entry's header. For KindBatches, sum covers the
// table of batches, and each batch is verified against the table. Errors wrap ErrBodyCRC.
func CheckBody(kind uint8, body []byte, sum uint32) error {
	if kind == KindBatches {
		return checkBatches(body, sum)
	}
	if batch.Checksum(body) != sum {
		return ErrBodyCRC
	}
	return nil
}

// ParseTable returns the table that lists the batches in the body of a KindBatches entry, after verifying it against
// sum, the checksum in the entry's header. The table may have gap rows for removed batches. Errors wrap ErrBodyCRC.
func ParseTable(body []byte, sum uint32) (batch.Table, error) {
	t, err := batch.ParseCleaned(body)
	if err != nil {
		return nil, fmt.Errorf("%w: %w", ErrBodyCRC, err)
	}
	if batch.Checksum(t) != sum {
		return nil, fmt.Errorf("%w in the table", ErrBodyCRC)
	}
	return t, nil
}

// checkBatches verifies the body of a KindBatches entry: its batch table against sum, and each batch against the table.
func checkBatches(body []byte, sum uint32) error {
	t, err := ParseTable(body, sum)
	if err != nil {
		return err
	}
	for r, b := range t.Batches(body) {
		if batch.Checksum(b) != r.Checksum {
			return fmt.Errorf("%w in the batch of partition %d at offset %d", ErrBodyCRC, r.Partition, r.Offset)
		}
	}
	return nil
}

// MaxTime returns the largest timestamp of the records in a body. It returns NoTime if there are no records, or if a
// batch is malformed.
func MaxTime(kind uint8, body []byte) int64 {
	latest := int64(NoTime)
	switch kind {
	case KindData:
		if h, err := batch.ParseHeader(body); err == nil {
			latest = h.MaxTimestamp
		}
	case KindBatches:
		t, _ := batch.ParseCleaned(body) // has no rows after an error
		for _, b := range t.Batches(body) {
			latest = max(latest, MaxTime(KindData, b))
		}
	}
	return latest
}
