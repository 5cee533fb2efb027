package batch

import (
	"encoding/binary"
	"errors"
	"fmt"
)

// Reader decodes the records of an uncompressed batch in order. It allocates memory only for records with headers. A
// Reader is not safe for concurrent use, but a copy of it is independent.
type Reader struct {
	body        []byte
	pos         int // position of the next record in body
	header      Header
	baseOffset  uint64
	recordsLeft int32 // number of unread records, or unknownCount after Seek

	// A record's timestamp is baseTimestamp + delta&timestampDeltaMask. The mask normally has all bits set. With
	// LogAppendTime it is 0, so that all records get the same timestamp.
	baseTimestamp, timestampDeltaMask int64
}

// unknownCount stands in for the number of unread records after a [Reader] has jumped to a byte position.
const unknownCount = -1

// NewReader returns a Reader for the records of an encoded batch. The error wraps ErrCompressed if the batch is
// compressed; see Decompress. It is ErrStub if the records are elsewhere.
func NewReader(body []byte, baseOffset uint64) (Reader, error) {
	h, err := ParseHeader(body)
	if err != nil {
		return Reader{}, err
	}
	if IsStub(body) {
		return Reader{}, ErrStub
	}
	if c := h.Codec(); c != CodecNone {
		return Reader{}, fmt.Errorf("%w: %v", ErrCompressed, c)
	}
	r := Reader{body: body, pos: HeaderSize, header: h, baseOffset: baseOffset, recordsLeft: h.Count}
	const keepDeltas, ignoreDeltas = ^0, 0
	r.baseTimestamp, r.timestampDeltaMask = h.BaseTimestamp, keepDeltas
	if h.Attributes&attrLogAppendTime != 0 {
		// All records have the timestamp that the broker gave to the batch.
		r.baseTimestamp, r.timestampDeltaMask = h.MaxTimestamp, ignoreDeltas
	}
	return r, nil
}

// Open is like NewReader, but decompresses the body if necessary. The error wraps ErrTooLarge if the decompressed
// records take more than limit bytes.
func Open(body []byte, baseOffset uint64, limit int) (Reader, error) {
	r, err := NewReader(body, baseOffset)
	if !errors.Is(err, ErrCompressed) {
		return r, err
	}
	if body, err = Decompress(nil, body, limit); err != nil {
		return Reader{}, err
	}
	return NewReader(body, baseOffset)
}

// Header returns the header of the batch.
func (r *Reader) Header() Header { return r.header }

// Position returns the byte position within the batch of the record that Next will read.
func (r *Reader) Position() int { return r.pos }

// Seek moves to the record at position, a value that Position returned for the same body. After Seek, Next reads to the
// end of the body and does not verify the number of records.
func (r *Reader) Seek(position int) error {
	if position < HeaderSize || position > len(r.body) {
		return fmt.Errorf("%w: no record at byte %d of %d", ErrMalformed, position, len(r.body))
	}
	if position != r.pos {
		r.pos = position
		r.recordsLeft = unknownCount
	}
	return nil
}

// timestamp returns the timestamp of a record with the given delta. With LogAppendTime, the mask is 0, so that all
// records of the batch have the same timestamp.
func (r *Reader) timestamp(delta int64) int64 { return r.baseTimestamp + delta&r.timestampDeltaMask }

// validOffsetDelta reports whether a record's offset lies within the batch. The unsigned comparison also rejects a
// negative delta.
func (r *Reader) validOffsetDelta(delta int64) bool {
	return uint64(delta) <= uint64(r.header.LastOffsetDelta)
}

// Next decodes the next record into rec. The slices of rec point into the body. Next returns false at the end and on an
// error, and rec is then undefined.
func (r *Reader) Next(rec *Record) (bool, error) {
	// This is a fast path, whose helpers return a negative position for an unusual record. nextSlow decodes those
	// records, and reports errors.
	timestampDelta, offsetDelta, keyPos, keyLength, end := fastParseHead(r.body, r.pos)
	if end < 0 || r.recordsLeft == 0 || !r.validOffsetDelta(offsetDelta) {
		return r.nextSlow(rec)
	}
	b := r.body[:end:end]
	rec.Key = nil
	keyEnd := keyPos
	if keyLength >= 0 && keyLength <= end-keyPos {
		keyEnd += keyLength
		rec.Key = b[keyPos:keyEnd:keyEnd]
	} else if keyLength != nullLength {
		return r.nextSlow(rec)
	}
	valuePos := fastValuePos(b, keyEnd)
	if valuePos < 0 {
		return r.nextSlow(rec)
	}
	// The record's last byte is its header count, 0.
	rec.Value = b[valuePos : end-1 : end-1]
	rec.Headers = nil
	rec.Timestamp = r.timestamp(timestampDelta)
	rec.Offset = r.baseOffset + uint64(offsetDelta)
	r.advance(end)
	return true, nil
}

// nextSlow is the slow path of Next. It decodes any record, and reports malformed ones.
func (r *Reader) nextSlow(rec *Record) (bool, error) {
	if r.done() {
		return false, r.checkNoTrailingBytes()
	}
	b, at := r.recordBounds()
	end := len(b)
	timestampDelta, at := varint(b, at+1) // skips the attributes: none are defined
	offsetDelta, at := varint(b, at)
	rec.Key, at = field(b, at)
	rec.Value, at = field(b, at)
	headerCount, at := varint(b, at)
	rec.Headers = nil
	if headerCount != 0 {
		rec.Headers, at = headers(b, at, headerCount)
	}
	if at != end || !r.validOffsetDelta(offsetDelta) {
		return false, r.malformed()
	}
	rec.Timestamp = r.timestamp(timestampDelta)
	rec.Offset = r.baseOffset + uint64(offsetDelta)
	r.advance(end)
	return true, nil
}

// Skip skips the next record and returns its offset, or false at the end.
func (r *Reader) Skip() (offset uint64, ok bool, err error) {
	offset, _, ok, err = r.SkipTime()
	return offset, ok, err
}

// SkipTime skips the next record, and returns its offset and timestamp. ok is false at the end of the batch.
func (r *Reader) SkipTime() (offset uint64, timestamp int64, ok bool, err error) {
	if r.recordsLeft == 0 || len(r.body)-r.pos < 8 {
		return r.skipSlow()
	}
	// Fast path: in most records, the length, the attributes byte and both deltas fit in one 64-bit word. shortVarint
	// returns the varint in the word's lowest bytes, and its width. The values are still zigzag-encoded: x&1 is the
	// sign, and x>>1 the value if it is not negative. "& 63" only saves the compiler a range check.
	const attributeBits = 8
	word := binary.LittleEndian.Uint64(r.body[r.pos:])
	length, lengthBits := shortVarint(word)
	end := r.pos + int(lengthBits/8) + int(length>>1)
	word >>= (lengthBits + attributeBits) & 63
	timestampDelta, timestampBits := shortVarint(word)
	offsetDelta, offsetBits := shortVarint(word >> (timestampBits & 63))
	minLength := uint64(attributeBits+timestampBits+offsetBits) / 8
	switch {
	case lengthBits+timestampBits+offsetBits >= notShort, // a varint has more than two bytes
		length&1 != 0 || end > len(r.body) || length>>1 < minLength,
		offsetDelta&1 != 0 || offsetDelta>>1 > uint64(r.header.LastOffsetDelta):
		return r.skipSlow()
	}
	r.advance(end)
	return r.baseOffset + offsetDelta>>1, r.timestamp(unzigzag(timestampDelta)), true, nil
}

// skipSlow is the slow path of SkipTime. It skips any record, and returns its offset and timestamp.
func (r *Reader) skipSlow() (offset uint64, timestamp int64, ok bool, err error) {
	if r.done() {
		return 0, 0, false, nil
	}
	b, at := r.recordBounds()             // b ends with the record, and at is the position after the record's length
	timestampDelta, at := varint(b, at+1) // skips the attributes byte
	offsetDelta, at := varint(b, at)
	if at < 0 || !r.validOffsetDelta(offsetDelta) {
		return 0, 0, false, r.malformed()
	}
	r.advance(len(b))
	return r.baseOffset + uint64(offsetDelta), r.timestamp(timestampDelta), true, nil
}

// done reports whether all records were read. After Seek, their number is unknown, so the end of the body decides.
func (r *Reader) done() bool {
	return r.recordsLeft == 0 || r.recordsLeft == unknownCount && r.pos == len(r.body)
}

// recordBounds reads the next record's length prefix. It returns the batch cut off at the end of that record, so that
// no field can overrun it, and the position after the prefix. For an invalid length it returns nil, which makes all
// reads fail.
func (r *Reader) recordBounds() ([]byte, int) {
	n, at := varint(r.body, r.pos)
	if at < 0 || n < 0 || n > int64(len(r.body)-at) {
		return nil, 0
	}
	end := at + int(n)
	return r.body[:end:end], at
}

// advance moves to the next record, which starts at the given byte position. It counts down the unread records, if
// their number is known.
func (r *Reader) advance(at int) {
	r.pos = at
	if r.recordsLeft > 0 {
		r.recordsLeft--
	}
}

// checkNoTrailingBytes returns an error if there are bytes after the last record.
func (r *Reader) checkNoTrailingBytes() error {
	if r.pos != len(r.body) {
		return fmt.Errorf("%w: %d bytes after the last record", ErrMalformed, len(r.body)-r.pos)
	}
	return nil
}

func (r *Reader) malformed() error {
	return fmt.Errorf("%w: bad record at byte %d", ErrMalformed, r.pos)
}

// headers decodes count record headers at b[at:]. It also returns the position after them, or -1 if they are malformed.
func headers(b []byte, at int, count int64) ([]RecordHeader, int) {
	// Each header takes at least two bytes. Check count before allocating memory for it.
	if at < 0 || count < 0 || count > int64(len(b)-at)/2 {
		return nil, -1
	}
	out := make([]RecordHeader, count)
	for i := range out {
		if out[i].Key, at = field(b, at); out[i].Key == nil {
			return nil, -1
		}
		out[i].Value, at = field(b, at)
	}
	return out, at
}

// fastParseHead is a fast path that decodes the start of the record at b[at:] from a single 64-bit load. It returns the
// timestamp delta, the offset delta, the key's position and length, and the position of the record's end.
//
// It only handles records without attributes whose length and deltas take at most two bytes each, and whose key length
// takes one. For any other record, end is -1 and the caller must use the slow path.
func fastParseHead(b []byte, at int) (timestampDelta, offsetDelta int64, keyPos, keyLength, end int) {
	if len(b)-at < 8 {
		return 0, 0, 0, 0, -1
	}
	// shortVarint returns the varint in the word's lowest bytes, still zigzag-encoded, and its width. Each shift drops
	// the fields that are already decoded. "& 63" only saves the compiler a range check.
	const attributeBits = 8
	word := binary.LittleEndian.Uint64(b[at:])
	rawLength, lengthBits := shortVarint(word)
	word >>= lengthBits & 63
	attributes := word & 0xff
	rawTimestamp, timestampBits := shortVarint(word >> attributeBits)
	rawOffset, offsetBits := shortVarint(word >> (attributeBits + timestampBits&63))
	rawKeyLength := word >> ((attributeBits + timestampBits + offsetBits) & 63)

	varintBits := lengthBits + timestampBits + offsetBits
	end = at + int(lengthBits/8) + int(rawLength>>1)
	keyPos = at + int((attributeBits+varintBits)/8) + 1 // the key's length takes 1 byte
	switch {
	case varintBits >= notShort, // a varint has more than two bytes
		rawLength&1 != 0, // the length is negative
		attributes != 0,
		rawKeyLength&0x80 != 0, // the key's length has a second byte
		keyPos > end || end > len(b):
		return 0, 0, 0, 0, -1
	}
	return unzigzag(rawTimestamp), unzigzag(rawOffset), keyPos, int(unzigzag(rawKeyLength & 0x7f)), end
}

// fastValuePos is a fast path that returns the position of a record's value, given its length prefix at b[at:]. b must
// end where the record ends. The result is -1 if the slow path is needed: the value is null, its length takes more than
// two bytes, or the record has headers.
func fastValuePos(b []byte, at int) int {
	if len(b)-at < 3 {
		return -1
	}
	zigzagLength, prefixBits := shortVarint(uint64(b[at]) | uint64(b[at+1])<<8)
	start := at + int(prefixBits/8)
	// The value must end just before the record's last byte, which must be a header count of 0. Zigzag encoding doubles
	// a length.
	end := len(b) - 1
	if prefixBits == notShort || start > end || zigzagLength != 2*uint64(end-start) || b[end] != 0 {
		return -1
	}
	return start
}

// Find skips to the record at offset, and decodes it into rec like [Reader.Next]. It returns false if the rest of the
// batch has no such record.
func (r *Reader) Find(offset uint64, rec *Record) (found bool, err error) {
	for {
		at := r.Position()
		next, ok, err := r.Skip()
		if err != nil || !ok || next > offset {
			return false, err
		}
		if next < offset {
			continue
		}
		if err := r.Seek(at); err != nil {
			return false, err
		}
		return r.Next(rec)
	}
}
