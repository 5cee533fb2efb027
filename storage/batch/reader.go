package batch

import (
	"encoding/binary"
	"errors"
	"fmt"
)

// Reader decodes the records of an uncompressed batch in order. It allocates memory only for records with headers. A
// Reader is not safe for concurrent use, but a copy of it is independent.
type Reader struct {
	body   []byte
	at     int // position of the next record in body
	header Header
	first  uint64 // base offset of the batch
	left   int32  // number of unread records, or -1 after Seek
	// A record's timestamp is base + delta&mask. If a broker set the timestamps (LogAppendTime), base is MaxTimestamp
	// and mask is 0.
	base, mask int64
}

// NewReader returns a Reader for the records of an encoded batch. The error wraps ErrCompressed if the batch is
// compressed; see Decompress.
func NewReader(body []byte, baseOffset uint64) (Reader, error) {
	h, err := ParseHeader(body)
	if err != nil {
		return Reader{}, err
	}
	if c := h.Codec(); c != CodecNone {
		return Reader{}, fmt.Errorf("%w: %v", ErrCompressed, c)
	}
	// A record's timestamp is base + delta&mask. With LogAppendTime, the mask 0 gives all records the batch's
	// timestamp.
	r := Reader{body: body, at: HeaderSize, header: h, first: baseOffset, left: h.Count, base: h.BaseTimestamp, mask: -1}
	if h.Attributes&attrLogAppendTime != 0 {
		r.base, r.mask = h.MaxTimestamp, 0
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
func (r *Reader) Position() int { return r.at }

// Seek moves to the record at position, a value that Position returned for the same body. After Seek, Next reads to the
// end of the body and does not verify the number of records.
func (r *Reader) Seek(position int) error {
	if position < HeaderSize || position > len(r.body) {
		return fmt.Errorf("%w: no record at byte %d of %d", ErrMalformed, position, len(r.body))
	}
	if position != r.at {
		// -1 means that the number of remaining records is unknown.
		r.at, r.left = position, -1
	}
	return nil
}

// Next decodes the next record into rec. The slices of rec point into the body. Next returns false at the end and on an
// error, and rec is then undefined.
func (r *Reader) Next(rec *Record) (bool, error) {
	// These are the timestamp delta, the offset delta, the key's position and length (-1 for null), and the position of
	// the record's end. end is negative if the record is too unusual for parseHead.
	stamp, delta, at, key, end := parseHead(r.body, r.at)
	if end < 0 || r.left == 0 || uint64(delta) > uint64(r.header.LastOffsetDelta) {
		return r.nextSlow(rec)
	}
	// Fast path for the common case. nextSlow decodes all other records, and reports errors.
	b := r.body[:end:end]
	rec.Key = nil
	if key >= 0 && key <= end-at {
		rec.Key = b[at : at+key : at+key]
		at += key
	} else if key != -1 {
		return r.nextSlow(rec)
	}
	// Skip the value's length. This fails if the value is null or long, or if the record has headers.
	if at = simpleValue(b, at); at < 0 {
		return r.nextSlow(rec)
	}
	// The record's last byte is its header count, 0.
	rec.Value = b[at : end-1 : end-1]
	rec.Headers = nil
	rec.Timestamp = r.base + stamp&r.mask // the mask drops the delta for LogAppendTime
	rec.Offset = r.first + uint64(delta)
	r.advance(end)
	return true, nil
}

// nextSlow is the slow path of Next. It decodes any record, and reports malformed ones.
func (r *Reader) nextSlow(rec *Record) (bool, error) {
	if r.done() {
		return false, r.end()
	}
	b, at := r.frame()
	end := len(b)
	stamp, at := varint(b, at+1) // skips the attributes: none are defined
	delta, at := varint(b, at)
	rec.Key, at = field(b, at)
	rec.Value, at = field(b, at)
	count, at := varint(b, at)
	rec.Headers = nil
	if count != 0 {
		rec.Headers, at = headers(b, at, count)
	}
	if at != end || uint64(delta) > uint64(r.header.LastOffsetDelta) {
		return false, r.malformed()
	}
	rec.Timestamp = r.base + stamp&r.mask // the mask drops the delta for LogAppendTime
	rec.Offset = r.first + uint64(delta)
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
	if r.left == 0 || len(r.body)-r.at < 8 {
		return r.skipSlow()
	}
	// Fast path: in most records, all fields before the key fit in one 64-bit word, w. In order, they are:
	//
	//	n   the record's length   a varint of k bits
	//	    the attributes        8 bits
	//	ts  the timestamp delta   a varint of k1 bits
	//	d   the offset delta      a varint of k2 bits
	//
	// The varints are zigzag-encoded: x&1 is the sign, and x>>1 is the value if it is not negative.
	w := binary.LittleEndian.Uint64(r.body[r.at:])
	n, k := shortVarint(w)
	end := r.at + int(k>>3) + int(n>>1)
	w >>= (k + 8) & 63
	ts, k1 := shortVarint(w)
	d, k2 := shortVarint(w >> (k1 & 63))
	// Use the slow path if a varint has more than two bytes, if the length is negative, beyond the batch or too short
	// for these fields, or if the offset delta is negative or too large.
	if k+k1+k2 >= notShort || n&1 != 0 || end > len(r.body) || n>>1 < uint64(8+k1+k2)>>3 ||
		d&1 != 0 || d>>1 > uint64(r.header.LastOffsetDelta) {
		return r.skipSlow()
	}
	r.advance(end)
	return r.first + d>>1, r.base + unzigzag(ts)&r.mask, true, nil // the mask drops the delta for LogAppendTime
}

// skipSlow is the slow path of SkipTime. It skips any record, and returns its offset and timestamp.
func (r *Reader) skipSlow() (offset uint64, timestamp int64, ok bool, err error) {
	if r.done() {
		return 0, 0, false, nil
	}
	b, at := r.frame()           // b ends with the record, and at is the position after the record's length
	stamp, at := varint(b, at+1) // skips the attributes byte
	delta, at := varint(b, at)
	if at < 0 || uint64(delta) > uint64(r.header.LastOffsetDelta) {
		return 0, 0, false, r.malformed()
	}
	r.advance(len(b))
	// r.mask has all bits set, except with LogAppendTime. Then it is 0, so all records get the timestamp r.base.
	return r.first + uint64(delta), r.base + stamp&r.mask, true, nil
}

// done reports whether all records were read. After Seek, r.left is -1 because their number is unknown, so the end of
// the body decides.
func (r *Reader) done() bool { return r.left == 0 || r.left < 0 && r.at == len(r.body) }

// frame reads the next record's length prefix. It returns the batch cut off at the end of that record, so that no field
// can overrun it, and the position after the prefix. For an invalid length it returns nil, which makes all reads fail.
func (r *Reader) frame() ([]byte, int) {
	n, at := varint(r.body, r.at)
	if at < 0 || n < 0 || n > int64(len(r.body)-at) {
		return nil, 0
	}
	end := at + int(n)
	return r.body[:end:end], at
}

// advance moves to the next record, which starts at the given byte position. It counts down r.left, unless that is -1
// for unknown.
func (r *Reader) advance(at int) {
	r.at = at
	if r.left > 0 {
		r.left--
	}
}

// end returns an error if there are bytes after the last record.
func (r *Reader) end() error {
	if r.at != len(r.body) {
		return fmt.Errorf("%w: %d bytes after the last record", ErrMalformed, len(r.body)-r.at)
	}
	return nil
}

func (r *Reader) malformed() error {
	return fmt.Errorf("%w: bad record at byte %d", ErrMalformed, r.at)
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

// parseHead is a fast path that decodes the start of the record at b[at:] from a single 64-bit load. It returns the
// timestamp delta, the offset delta, the key's position and length, and the position of the record's end.
//
// It only handles records without attributes whose length and deltas take at most two bytes each, and whose key length
// takes one. For any other record, end is -1 and the caller must use the slow path.
func parseHead(b []byte, at int) (stamp, delta int64, key, keyLength, end int) {
	if len(b)-at < 8 {
		return 0, 0, 0, 0, -1
	}
	// shortVarint decodes the varint in the lowest bytes of its argument, and also returns its width in bits (k, k1,
	// k2). Each shift drops the fields that are already decoded. "& 63" only saves the compiler a range check.
	w := binary.LittleEndian.Uint64(b[at:])
	n, k := shortVarint(w)                 // the record's length, zigzag-encoded: n&1 is the sign, and n>>1 the value
	w >>= k & 63                           // the lowest byte is now the attributes
	ts, k1 := shortVarint(w >> 8)          // the timestamp delta
	d, k2 := shortVarint(w >> (8 + k1&63)) // the offset delta
	rest := w >> ((8 + k1 + k2) & 63)      // the lowest byte is the key's length
	end = at + int(k>>3) + int(n>>1)       // >>3 turns bits into bytes
	key = at + int((8+k+k1+k2)>>3) + 1     // after the first four fields and the key's length
	// Give up on a long varint, a negative length, attributes, a long key length, or a record that does not fit.
	if k+k1+k2 >= notShort || n&1 != 0 || w&0xff != 0 || rest&0x80 != 0 || key > end || end > len(b) {
		return 0, 0, 0, 0, -1
	}
	return unzigzag(ts), unzigzag(d), key, int(unzigzag(rest & 0x7f)), end
}

// simpleValue is a fast path that returns the position of a record's value, given its length prefix at b[at:]. b must
// end where the record ends. The result is -1 if the slow path is needed: the value is null, its length takes more than
// two bytes, or the record has headers.
func simpleValue(b []byte, at int) int {
	if len(b)-at < 3 {
		return -1
	}
	// Decode the varint in the next two bytes. u is twice the value's size (zigzag encoding). length is the varint's
	// own width in bits, 8 or 16, or notShort if it is longer.
	u, length := shortVarint(uint64(b[at]) | uint64(b[at+1])<<8)
	at += int(length >> 3)
	// The value must reach exactly to the record's last byte, which must be a header count of 0.
	last := len(b) - 1
	if length == notShort || at > last || u != uint64(last-at)<<1 || b[last] != 0 {
		return -1
	}
	return at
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
