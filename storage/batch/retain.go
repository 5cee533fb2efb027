package batch

import (
	"encoding/binary"
	"math"
)

// NextKey is like Next, but does not decode the record's value and headers, so that it never allocates: rec.Headers is
// nil, and rec.Value is nil for a null value and empty for all others.
func (r *Reader) NextKey(rec *Record) (bool, error) {
	if r.done() {
		return false, r.end()
	}
	// parseHead is the fast path. It returns the timestamp delta (stamp), the offset delta, the key's position (at) and
	// length (key), and the record's end, which is -1 if it cannot handle the record.
	stamp, delta, at, key, end := parseHead(r.body, r.at)
	if end >= 0 && key >= 0 && key < end-at {
		rec.Key, at = r.body[at:at+key:at+key], at+key
	} else { // slow path
		b, start := r.frame()
		end = len(b)
		stamp, at = varint(b, start+1) // skips the attributes: none are defined
		delta, at = varint(b, at)
		rec.Key, at = field(b, at)
	}
	// Read the value's length, which is -1 for null. at is negative if any field so far was malformed.
	length, at := varint(r.body[:end], at)
	if at < 0 || length < -1 || length > int64(end-at) || uint64(delta) > uint64(r.header.LastOffsetDelta) {
		return false, r.malformed()
	}
	rec.Value = nil
	if length >= 0 {
		rec.Value = r.body[at:at:at]
	}
	rec.Headers = nil
	rec.Timestamp = r.base + stamp&r.mask // the mask drops the delta for LogAppendTime
	rec.Offset = r.first + uint64(delta)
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
	count, latest := 0, int64(math.MinInt64)
	from := HeaderSize // start of the records that are kept, but not copied yet
	for _, k := range keep {
		at := r.Position()
		_, stamp, ok, err := r.SkipTime()
		if err != nil || !ok {
			return dst, r.malformed()
		}
		if k {
			latest = max(latest, stamp)
			count++
			continue
		}
		out = append(out, body[from:at]...)
		from = r.Position()
	}
	if r.left != 0 || r.at != len(body) {
		return dst, r.malformed()
	}
	out = append(out, body[from:]...)
	// Update the header's maximum timestamp, at byte 14, and its record count, at byte 36.
	h := out[len(dst):]
	if count > 0 {
		binary.BigEndian.PutUint64(h[14:], uint64(latest))
	}
	binary.BigEndian.PutUint32(h[36:], uint32(count))
	return out, nil
}
