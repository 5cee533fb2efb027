// Package batch encodes, decodes and validates Apache Kafka record batches (magic 2).
//
// Most functions work on the "body" of a batch: the bytes from its attributes field to its end, which are those that
// Kafka's CRC-32C covers. A body is the same on the wire and in the log. The fields that precede it in Kafka's protocol
// (base offset, length, leader epoch, magic and CRC) are called the "frame"; see [Framed]. Zue's log can store batches
// of several partitions in one entry, which then begins with a [Table] that lists them.
//
// The format is described in Kafka's protocol documentation ("Record Batch") and in ../FORMAT.md. Integers of the batch
// header are big-endian; integers of records are zigzag varints.
//
// The records of a body may be compressed together. [Reader] needs an uncompressed body; [Decompress] makes one.
// [Check] verifies a body that a client sent.
package batch

import (
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"math"
)

// HeaderSize is the length in bytes of a record batch's header from the attributes field up to the first record.
const HeaderSize = 40

// Byte positions of the header fields of a Kafka record batch, counted from its attributes field.
const (
	flagsPos           = 1 // the low byte of the attributes, which has the codec and the flags
	lastOffsetDeltaPos = 2
	baseTimestampPos   = 6
	maxTimestampPos    = 14
	producerIDPos      = 22
	producerEpochPos   = 30
	baseSequencePos    = 32
	recordCountPos     = 36
)

// MaxRecords is the maximum number of records in a batch.
const MaxRecords = math.MaxInt32

// MaxHeaders is the maximum number of headers in a record. It bounds a reader's memory, because an empty header takes
// only 2 bytes in a batch, but 48 once decoded.
const MaxHeaders = 10_000

// MaxRecordBytes is the maximum combined length of a record's key and value. It is the most that a read response in
// Zue's native protocol can carry: 10 MiB, less the response's other fields.
const MaxRecordBytes = 10<<20 - 9

// MaxInFlight is the number of batches that an idempotent producer may have in flight to a partition, as in Kafka. A
// server recognises that many when they are sent again.
const MaxInFlight = 5

// ErrMalformed is wrapped by every error about bytes that are not a valid batch.
var ErrMalformed = errors.New("malformed record batch")

// ErrUnsupported is wrapped by every error about a valid batch that this library does not support: an unknown codec, or
// an attribute that the sender may not set.
var ErrUnsupported = errors.New("unsupported record batch")

// ErrCompressed is wrapped by the error that NewReader returns for a compressed body. Call Decompress first.
var ErrCompressed = errors.New("compressed record batch")

// ErrTooLarge is wrapped by every error about records that take more bytes than the limit.
var ErrTooLarge = errors.New("record batch too large")

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// Checksum returns the CRC-32C (Castagnoli) of a Kafka record batch, given its bytes from the attributes field on.
func Checksum(body []byte) uint32 { return crc32.Checksum(body, castagnoli) }

// Record is one record. A nil Key or Value is null, which differs from an empty one.
type Record struct {
	// Offset is the record's number in the log. Appending ignores it.
	Offset uint64
	// Timestamp is in milliseconds since the Unix epoch. When a record is appended, 0 means the current time.
	Timestamp int64
	Key       []byte
	Value     []byte
	Headers   []RecordHeader
}

// RecordHeader is one header of a record. Its key must not be null; its value may be.
type RecordHeader struct {
	Key   []byte
	Value []byte
}

// Attribute bits of a batch, with Kafka's names.
const (
	attrCodecMask     = 0x07
	attrLogAppendTime = 0x08
	attrTransactional = 0x10
	attrControl       = 0x20
)

// minRecordBytes is the length in bytes of the smallest record: one byte each for the length, the attributes, two
// deltas, a null key, a null value, and the number of headers.
const minRecordBytes = 7

// Header holds the header fields of a Kafka record batch, from the attributes on. Kafka's documentation describes them.
type Header struct {
	Attributes      int16
	LastOffsetDelta int32
	BaseTimestamp   int64
	MaxTimestamp    int64
	ProducerID      int64
	ProducerEpoch   int16
	BaseSequence    int32
	Count           int32
}

// Codec returns the codec that compressed the records.
func (h Header) Codec() Codec { return Codec(h.Attributes & attrCodecMask) }

// Transactional reports whether the batch belongs to a transaction.
func (h Header) Transactional() bool { return h.Attributes&attrTransactional != 0 }

// Size returns the encoded size of records as an uncompressed batch: the number of bytes that [Append] would add.
func Size(records []Record, now int64) int {
	if len(records) == 0 {
		return 0
	}
	total := HeaderSize
	baseTimestamp := records[0].time(now)
	for i := range records {
		length := recordSize(&records[i], records[i].time(now)-baseTimestamp, i)
		total += varintSize(int64(length)) + length
	}
	return total
}

// time returns the record's timestamp, or now if it is 0.
func (r *Record) time(now int64) int64 {
	if r.Timestamp == 0 {
		return now
	}
	return r.Timestamp
}

// Append encodes records as an uncompressed batch without a producer id, and appends it to dst. A Timestamp of 0 is
// replaced by now. If there are no records, Append returns dst unchanged.
func Append(dst []byte, records []Record, now int64) []byte {
	b := NewBuilder(dst)
	b.Add(records, now)
	return b.Body()
}

// Empty returns an encoded batch that has no records, but occupies one offset.
func Empty() []byte {
	return appendHeader(nil, Header{
		BaseTimestamp: noTimestamp,
		MaxTimestamp:  noTimestamp,
		ProducerID:    -1,
		ProducerEpoch: -1,
		BaseSequence:  -1,
	})
}

// IsEmpty reports whether an encoded batch has no records. body must have at least HeaderSize bytes.
func IsEmpty(body []byte) bool { return Count(body) == 0 }

// Count returns the number of records in an encoded batch. body must have at least HeaderSize bytes.
func Count(body []byte) uint32 { return binary.BigEndian.Uint32(body[recordCountPos:]) }

// Ordinary reports whether every reader gets an encoded batch as it is: it has records, and is neither transactional,
// nor a control batch, nor a stub. It is safe to call on malformed input.
func Ordinary(body []byte) bool {
	return len(body) >= HeaderSize && body[flagsPos]&(attrTransactional|attrControl) == 0 && !IsStub(body) &&
		!IsEmpty(body)
}

// Builder encodes a batch whose records are added in several steps.
type Builder struct {
	buf   []byte
	start int // position of the batch in buf
	count int // number of records

	baseTimestamp, maxTimestamp int64
}

// NewBuilder returns a Builder that appends a batch to dst.
func NewBuilder(dst []byte) Builder { return Builder{buf: dst, start: len(dst)} }

// Add encodes records into the batch. A Timestamp of 0 is replaced by now.
func (b *Builder) Add(records []Record, now int64) {
	if len(records) == 0 {
		return
	}
	dst, count := b.buf, b.count
	baseTimestamp, maxTimestamp := b.baseTimestamp, b.maxTimestamp
	if count == 0 {
		baseTimestamp = records[0].time(now)
		maxTimestamp = baseTimestamp
		// Leave space for the header, which Body fills in.
		dst = append(dst, make([]byte, HeaderSize)...)
	}
	for i := range records {
		r := &records[i]
		timestamp := r.time(now)
		maxTimestamp = max(maxTimestamp, timestamp)
		delta := timestamp - baseTimestamp
		dst = binary.AppendVarint(dst, int64(recordSize(r, delta, count)))
		dst = append(dst, 0) // attributes: none are defined
		dst = binary.AppendVarint(dst, delta)
		dst = binary.AppendVarint(dst, int64(count))
		dst = appendBytes(dst, r.Key)
		dst = appendBytes(dst, r.Value)
		dst = binary.AppendVarint(dst, int64(len(r.Headers)))
		for _, h := range r.Headers {
			dst = binary.AppendVarint(dst, int64(len(h.Key)))
			dst = append(dst, h.Key...)
			dst = appendBytes(dst, h.Value)
		}
		count++
	}
	b.buf, b.count = dst, count
	b.baseTimestamp, b.maxTimestamp = baseTimestamp, maxTimestamp
}

// Count returns the number of records that were added.
func (b *Builder) Count() int { return b.count }

// Size returns the length of the batch in bytes.
func (b *Builder) Size() int { return len(b.buf) - b.start }

// Body fills in the batch's header, and returns the slice given to NewBuilder with the batch appended. The batch is
// uncompressed and has no producer id. If no record was added, the slice is returned unchanged.
func (b *Builder) Body() []byte {
	if b.count > 0 {
		// This overwrites the space that Add has left for the header.
		appendHeader(b.buf[:b.start], Header{
			LastOffsetDelta: int32(b.count - 1),
			BaseTimestamp:   b.baseTimestamp,
			MaxTimestamp:    b.maxTimestamp,
			ProducerID:      -1,
			ProducerEpoch:   -1,
			BaseSequence:    -1,
			Count:           int32(b.count),
		})
	}
	return b.buf
}

func appendHeader(dst []byte, h Header) []byte {
	be := binary.BigEndian
	dst = be.AppendUint16(dst, uint16(h.Attributes))
	dst = be.AppendUint32(dst, uint32(h.LastOffsetDelta))
	dst = be.AppendUint64(dst, uint64(h.BaseTimestamp))
	dst = be.AppendUint64(dst, uint64(h.MaxTimestamp))
	dst = be.AppendUint64(dst, uint64(h.ProducerID))
	dst = be.AppendUint16(dst, uint16(h.ProducerEpoch))
	dst = be.AppendUint32(dst, uint32(h.BaseSequence))
	return be.AppendUint32(dst, uint32(h.Count))
}

// ParseHeader decodes and checks the header of an encoded batch, which may be compressed. It does not read the records.
func ParseHeader(body []byte) (Header, error) {
	if len(body) < HeaderSize {
		return Header{}, fmt.Errorf("%w: %d bytes, less than the header's %d", ErrMalformed, len(body), HeaderSize)
	}
	be := binary.BigEndian
	h := Header{
		Attributes:      int16(be.Uint16(body)),
		LastOffsetDelta: int32(be.Uint32(body[lastOffsetDeltaPos:])),
		BaseTimestamp:   int64(be.Uint64(body[baseTimestampPos:])),
		MaxTimestamp:    int64(be.Uint64(body[maxTimestampPos:])),
		ProducerID:      int64(be.Uint64(body[producerIDPos:])),
		ProducerEpoch:   int16(be.Uint16(body[producerEpochPos:])),
		BaseSequence:    int32(be.Uint32(body[baseSequencePos:])),
		Count:           int32(be.Uint32(body[recordCountPos:])),
	}
	// A compacted batch may have fewer records than offsets.
	if h.Count < 0 || h.LastOffsetDelta < 0 || int64(h.Count) > int64(h.LastOffsetDelta)+1 {
		return Header{}, fmt.Errorf("%w: %d records with a last offset delta of %d",
			ErrMalformed, h.Count, h.LastOffsetDelta)
	}
	if h.Codec() > CodecZstd {
		return Header{}, fmt.Errorf("%w: attributes %#x", ErrUnsupported, uint16(h.Attributes))
	}
	return h, nil
}

// ProducerID returns the producer id of an encoded batch, or a negative number if it has none. body must have at least
// HeaderSize bytes.
func ProducerID(body []byte) int64 { return int64(binary.BigEndian.Uint64(body[producerIDPos:])) }

// MaxTimestamp returns the maximum timestamp field of an encoded batch. body must have at least HeaderSize bytes.
func MaxTimestamp(body []byte) int64 { return int64(binary.BigEndian.Uint64(body[maxTimestampPos:])) }

// CodecOf returns the compression codec of an encoded batch. body must have at least HeaderSize bytes.
func CodecOf(body []byte) Codec { return Codec(body[flagsPos] & attrCodecMask) }

// Transactional reports whether an encoded batch has the transactional flag. It is safe to call on malformed input.
func Transactional(body []byte) bool {
	return len(body) >= HeaderSize && body[flagsPos]&attrTransactional != 0
}

// Control reports whether an encoded batch is a control batch, whose records are internal to the server and not meant
// for clients. body must have at least HeaderSize bytes.
func Control(body []byte) bool { return body[flagsPos]&attrControl != 0 }

// MarkControl sets the control flag of an encoded batch. The caller must recompute the checksum. body must have at
// least HeaderSize bytes.
func MarkControl(body []byte) { body[flagsPos] |= attrControl }

// MarkTransactional sets the transactional flag of an encoded batch. The caller must recompute the checksum. body must
// have at least HeaderSize bytes.
func MarkTransactional(body []byte) { body[flagsPos] |= attrTransactional }

// SetLastOffsetDelta sets the last offset of a batch, relative to its first one. No record of the batch may have a
// later offset.
func SetLastOffsetDelta(body []byte, delta int32) {
	binary.BigEndian.PutUint32(body[lastOffsetDeltaPos:], uint32(delta))
}

// recordSize returns the length of a record without its length prefix.
func recordSize(r *Record, timestampDelta int64, offsetDelta int) int {
	// The attributes take one byte, and so does a header count of 0.
	n := 1 + varintSize(timestampDelta) + varintSize(int64(offsetDelta)) +
		bytesSize(r.Key) + bytesSize(r.Value)
	if len(r.Headers) == 0 {
		return n + 1
	}
	n += varintSize(int64(len(r.Headers)))
	for i := range r.Headers {
		h := &r.Headers[i]
		n += varintSize(int64(len(h.Key))) + len(h.Key) + bytesSize(h.Value)
	}
	return n
}

// bytesSize returns the encoded length of a field. The length -1 of a null field takes one byte, like the length 0.
func bytesSize(b []byte) int { return varintSize(int64(len(b))) + len(b) }

// appendBytes appends b with a varint length prefix. A nil slice is encoded as null, with the length -1.
func appendBytes(dst, b []byte) []byte {
	if b == nil {
		return append(dst, 1) // zigzag of -1
	}
	return append(binary.AppendVarint(dst, int64(len(b))), b...)
}

// SetProducer writes the id and epoch of a producer, and the sequence number of the first record, into an encoded body.
// This changes the body's checksum. The error wraps ErrMalformed if the body is shorter than its header, or if a number
// is negative.
func SetProducer(body []byte, id int64, epoch int16, sequence int32) error {
	if len(body) < HeaderSize || id < 0 || epoch < 0 || sequence < 0 {
		return fmt.Errorf("set producer %d, epoch %d, sequence %d in %d bytes: %w",
			id, epoch, sequence, len(body), ErrMalformed)
	}
	be := binary.BigEndian
	be.PutUint64(body[producerIDPos:], uint64(id))
	be.PutUint16(body[producerEpochPos:], uint16(epoch))
	be.PutUint32(body[baseSequencePos:], uint32(sequence))
	return nil
}
