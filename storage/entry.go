package storage

import (
	"fmt"

	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/internal/layout"
)

const (
	// MaxEntryBytes is the maximum length of an entry's body, in bytes: 10 MiB of batches, and 32 KiB for their table
	// and headers. It holds for every entry of every log, also after cleaning. Zue's frames are sized to carry such an
	// entry.
	MaxEntryBytes = layout.MaxEntryBytes
	// MaxBatchBytes is the maximum length of a record batch, in bytes. It leaves space in the entry for the table that
	// lists the batch.
	MaxBatchBytes = MaxEntryBytes - batch.MinTableBytes
	// MaxDecompressedBytes is the maximum length of a batch's records after decompression, in bytes.
	MaxDecompressedBytes = 32 << 20
)

// Kind says what an entry's body contains. Zero is not a valid kind, because preallocated space contains zeros.
type Kind uint8

const (
	// KindData is the kind of a plain entry, whose body is a record batch. [Log.Append] writes such entries, and a
	// server never does.
	KindData Kind = layout.KindData
	// KindControl is the kind of an entry without records, which takes up no offset. The caller of [Log.AppendEntries]
	// chooses its body, which may be empty. Replication uses control entries for changes of the leader or the
	// membership.
	KindControl Kind = layout.KindControl
	// KindBatches is the kind of an entry with the batches of one or more partitions.
	// Its body starts with a table that lists the batches (see [batch.Table]), and the batches follow.
	// No KindData entry may come after such an entry.
	KindBatches Kind = layout.KindBatches
)

// String returns the name of the kind.
func (k Kind) String() string {
	switch k {
	case KindData:
		return "data"
	case KindControl:
		return "control"
	case KindBatches:
		return "batches"
	}
	return fmt.Sprintf("kind %d", uint8(k))
}

// Entry is the log's unit of replication and of checksums. Like a Raft entry, it has an index and a term. It holds
// record batches or a control message.
type Entry struct {
	Index uint64 // number of the entry; the first one is 1
	Term  uint64 // term of the leader that proposed the entry; without replication, see [Log.Append]
	// Offset is the offset of the first record; for a control entry, the offset of the next record. The log sets
	// Offset, OffsetCount, ChainHash and DurableIndex: [Log.AppendEntries] ignores them.
	Offset      uint64
	OffsetCount uint32 // number of offsets that the entry takes up; 0 for a control entry
	Kind        Kind
	// Body depends on Kind. KindData: one Kafka record batch, without the header fields before its attributes.
	// KindBatches: a table that lists several batches and their checksums, followed by the batches. KindControl: the
	// control message.
	Body     []byte
	Checksum uint32 // CRC-32C (Castagnoli) of Body; for KindBatches, only of the table
	// OriginalChecksum is the checksum that the body had when the entry was created. It differs from Checksum if the
	// body was compacted since. The chain hash includes it, so that compaction does not change the chain hash.
	OriginalChecksum uint32
	ChainHash        uint64 // hash of this entry and all entries before it; all nodes compute the same one
	DurableIndex     uint64 // all entries up to this index were durable when this one was written
}

// CheckBody returns an error unless an entry's body matches its [Entry].Checksum. For KindBatches, it also verifies the
// checksum of each batch. It does not decode the records.
func CheckBody(kind Kind, body []byte, checksum uint32) error {
	return layout.CheckBody(uint8(kind), body, checksum)
}

// NewEntry returns an entry that refers to body. It sets both Checksum and OriginalChecksum, which stays the
// same when compaction later changes the body. If the body's table of batches is invalid, both are 0, and a log
// refuses the entry.
func NewEntry(index, term uint64, kind Kind, body []byte) Entry {
	sum, _ := layout.BodyChecksum(uint8(kind), body)
	return Entry{Index: index, Term: term, Kind: kind, Body: body, Checksum: sum, OriginalChecksum: sum}
}

// WithTable converts a KindData entry, which has one batch and no partition, to a KindBatches entry in which the batch
// belongs to partition 0 and keeps its offsets. previousChain is the chain hash of the entry that will precede the
// result. The new body is a copy. The error wraps ErrTooLarge if the batch exceeds MaxBatchBytes.
func (e *Entry) WithTable(previousChain uint64) (Entry, error) {
	if len(e.Body) > MaxBatchBytes {
		return Entry{}, tooLarge(len(e.Body), MaxBatchBytes)
	}
	table := batch.AppendTable(make([]byte, 0, batch.TableBytes(1)+len(e.Body)), []batch.Row{e.singleBatchRow()})
	sum := batch.Checksum(table)
	h := layout.EntryHeader{
		Index:           e.Index,
		Offset:          e.Offset,
		Term:            e.Term,
		DurableIndex:    e.DurableIndex,
		OffsetCount:     e.OffsetCount,
		Kind:            layout.KindBatches,
		BodyCRC:         sum,
		OriginalBodyCRC: sum,
	}
	h.ChainHash = h.ComputeChainHash(previousChain)
	return asEntry(&h, append(table, e.Body...)), nil
}

// Position is a log position: a point between two entries, which determines what entry can come next. The zero Position
// is the start of a new log.
type Position struct {
	Index     uint64 // index of the entry before
	Term      uint64 // term of the entry before
	Offset    uint64 // offset of the next record
	ChainHash uint64 // hash of all entries before this point
}

// payload is the content of an entry that is about to be appended, and has no header or offsets yet.
type payload struct {
	kind             Kind
	index            uint64 // the index that the caller requires, or 0 for the next one
	term             uint64 // the term that the caller requires, if index is not 0
	offsetCount      uint32 // number of offsets that the entry takes up
	bodyBytes        int    // length of the body
	body             []byte // nil if records is set
	checksum         uint32 // checksum of the body (Entry.Checksum)
	originalChecksum uint32 // checksum that the body had before any compaction (Entry.OriginalChecksum)
	// records, if set, are encoded later, directly into the write buffer. Records without a timestamp get the value of
	// now, in Unix milliseconds.
	records []batch.Record
	now     int64
	maxTime int64 // the largest timestamp in body
}

// isReplicated reports whether the entry comes from replication, and so already has its index and term.
func (w *payload) isReplicated() bool { return w.index != 0 }

// follows reports whether Raft allows this replicated entry to be the next one after the log position p.
func (w *payload) follows(p Position) bool { return w.index == p.Index+1 && w.term >= p.Term }

// These values tell a check of consecutive entries or records whether some may be missing, as after compaction.
const (
	gapsAllowed = true
	noGaps      = false
)

// appendEntry encodes content as the entry that follows the log position previous, and appends it to dst. seed is the
// checksum seed of the segment, and durableIndex the index of the last synced entry. It also returns the log position
// after the new entry.
func appendEntry(
	dst []byte, seed layout.Seed, previous Position, durableIndex uint64, content *payload,
) ([]byte, Position) {
	start := len(dst)
	var header [layout.EntryHeaderSize]byte
	dst = append(dst, header[:]...)
	h := layout.EntryHeader{
		Index:        previous.Index + 1,
		Offset:       previous.Offset,
		Term:         content.term,
		DurableIndex: durableIndex,
		OffsetCount:  content.offsetCount,
		Kind:         uint8(content.kind),
	}
	// content holds either new records, which are encoded here, or a body that is already encoded and has its
	// checksums.
	if content.records != nil {
		dst = batch.Append(dst, content.records, content.now)
		h.BodyCRC = batch.Checksum(dst[start+layout.EntryHeaderSize:])
		h.OriginalBodyCRC = h.BodyCRC
	} else {
		dst = append(dst, content.body...)
		h.BodyCRC, h.OriginalBodyCRC = content.checksum, content.originalChecksum
	}
	h.BodyLen = uint32(len(dst) - start - layout.EntryHeaderSize)
	h.ChainHash = h.ComputeChainHash(previous.ChainHash) // a hash of this entry and all earlier ones
	h.Put(dst[start:], seed)
	var padding [layout.EntryAlign]byte
	dst = append(dst, padding[:layout.EntrySize(h.BodyLen)-int64(len(dst)-start)]...)
	return dst, h.LogPosAfter()
}

// asEntry returns the Entry for a header and a body.
func asEntry(h *layout.EntryHeader, body []byte) Entry {
	return Entry{
		Index: h.Index, Term: h.Term, Offset: h.Offset, OffsetCount: h.OffsetCount, Kind: Kind(h.Kind), Body: body,
		Checksum: h.BodyCRC, OriginalChecksum: h.OriginalBodyCRC, ChainHash: h.ChainHash, DurableIndex: h.DurableIndex,
	}
}
