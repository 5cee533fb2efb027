package batch

import (
	"encoding/binary"
	"math"
)

// NextKey is like Next, but does not decode the record's value and headers, so that it never allocates: rec.Headers is
// nil, and rec.Value is nil for a null value and empty for all others.
func (r *Reader) NextKey(rec *Record) (bool, error) {
	if r.done() {
		return false, r.checkNoTrailingBytes()
	}
	timestampDelta, offsetDelta, at, keyLength, end := fastParseHead(r.body, r.pos)
	if fastPathOK := end >= 0 && keyLength >= 0 && keyLength < end-at; fastPathOK {
		rec.Key = r.body[at : at+keyLength : at+keyLength]
		at += keyLength
	} else {
		b, start := r.recordBounds()
		end = len(b)
		timestampDelta, at = varint(b, start+1) // skips the attributes: none are defined
		offsetDelta, at = varint(b, at)
		rec.Key, at = field(b, at)
	}
	valueLength, at := varint(r.body[:end], at)
	// The position is negative if any field so far was malformed.
	if at < 0 || valueLength < nullLength || valueLength > int64(end-at) || !r.validOffsetDelta(offsetDelta) {
		return false, r.malformed()
	}
	rec.Value = nil
	if valueLength != nullLength {
		rec.Value = r.body[at:at:at] // empty, but not nil
	}
	rec.Headers = nil
	rec.Timestamp = r.timestamp(timestampDelta)
	rec.Offset = r.baseOffset + uint64(offsetDelta)
	r.advance(end)
	return true, nil
}

// Retain filters the records of body, an uncompressed batch, as compaction does, and appends the resulting batch to
// dst. keep[i] says whether to keep the i-th record. The remaining records keep their offsets and timestamps. The batch
// keeps its producer id and its offset range, even if its first or last record is removed. dst may be body[:0];
// otherwise, body must not overlap the free capacity of dst.
//
// On an error Retain returns dst. The error is that of [NewReader], or wraps ErrMalformed if keep does not
// match the batch.
func Retain(dst, body []byte, keep []bool) ([]byte, error) {
	r, err := NewReader(body, 0)
	if err != nil {
		return dst, err
	}
	out := append(dst, body[:HeaderSize]...)
	count := 0
	maxTimestamp := int64(math.MinInt64)
	from := HeaderSize // start of the records that are kept, but not copied yet
	for _, keepRecord := range keep {
		at := r.Position()
		_, timestamp, ok, err := r.SkipTime()
		if err != nil || !ok {
			return dst, r.malformed()
		}
		if keepRecord {
			maxTimestamp = max(maxTimestamp, timestamp)
			count++
			continue
		}
		out = append(out, body[from:at]...)
		from = r.Position()
	}
	if r.recordsLeft != 0 || r.pos != len(body) {
		return dst, r.malformed()
	}
	out = append(out, body[from:]...)
	header := out[len(dst):]
	if count > 0 {
		binary.BigEndian.PutUint64(header[maxTimestampPos:], uint64(maxTimestamp))
	}
	binary.BigEndian.PutUint32(header[recordCountPos:], uint32(count))
	return out, nil
}
