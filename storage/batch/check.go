package batch

import (
	"fmt"
	"math"
)

// Check verifies a body that a client encoded, before it is stored unchanged, and returns its header. The body must be
// one that Kafka's own clients can write and read:
//
//   - It has at least one record, and the offset deltas are 0, 1, 2, ... without a gap.
//   - The producer's id, epoch and sequence are either all set or all unset.
//   - The header's maximum timestamp is the maximum of the records' timestamps.
//
// The error wraps ErrTooLarge if the records take more than limit bytes, decompressed, or if one exceeds MaxRecordBytes or
// MaxHeaders; ErrUnsupported if an attribute other than the codec is set; and ErrMalformed in all other cases.
//
// The CRC is not part of the body; see Checksum. Check allocates nothing for a valid uncompressed body.
func Check(body []byte, limit int) (Header, error) {
	h, latest, err := checkBody(body, limit)
	if err != nil {
		return Header{}, err
	}
	if latest != h.MaxTimestamp {
		return Header{}, fmt.Errorf("%w: maximum timestamp %d, but the records' maximum is %d", ErrMalformed, h.MaxTimestamp, latest)
	}
	return h, nil
}

// Correct is like [Check], but accepts a wrong maximum timestamp, as Kafka's brokers do: several clients send -1, or the
// time of the last record. Correct writes the right one into f.Body, and updates f.Checksum. The caller must have verified
// the checksum before.
func (f *Framed) Correct(limit int) error {
	h, latest, err := checkBody(f.Body, limit)
	if err != nil {
		return err
	}
	if latest != h.MaxTimestamp {
		h.MaxTimestamp = latest
		appendHeader(f.Body[:0], h)
		f.Checksum = Checksum(f.Body)
	}
	return nil
}

// checkBody checks all of a body except its maximum timestamp. latest is the maximum of the records' timestamps.
func checkBody(body []byte, limit int) (h Header, latest int64, err error) {
	if h, err = ParseHeader(body); err != nil {
		return h, 0, err
	}
	if err := h.check(limit); err != nil {
		return h, 0, err
	}
	section := body[HeaderSize:]
	if c := h.Codec(); c != CodecNone {
		s := getScratch()
		defer s.put()
		if section, err = decompress(s.b[:0], section, c, limit); err != nil {
			return h, 0, err
		}
		s.b = section
	}
	if len(section) > limit {
		return h, 0, tooLarge(h.Codec(), limit)
	}
	if int(h.Count) > len(section)/minRecord {
		return h, 0, fmt.Errorf("%w: %d records in %d bytes", ErrMalformed, h.Count, len(section))
	}
	latest, err = checkRecords(section, h)
	return h, latest, err
}

// check checks the header alone, before the records are decompressed.
func (h Header) check(limit int) error {
	switch {
	case h.Attributes&^attrCodecMask != 0:
		return fmt.Errorf("%w: attributes %#x", ErrUnsupported, uint16(h.Attributes))
	case h.Count < 1 || h.Count-1 != h.LastOffsetDelta:
		return fmt.Errorf("%w: %d records with a last offset delta of %d", ErrMalformed, h.Count, h.LastOffsetDelta)
	case int(h.Count) > limit/minRecord:
		return fmt.Errorf("%w: %d records in at most %d bytes", ErrTooLarge, h.Count, limit)
	}
	// Without a producer, some clients (franz-go, Sarama) write the sequence 0. kafkajs also writes the epoch 0.
	none := h.ProducerID == -1 && (h.ProducerEpoch == -1 || h.ProducerEpoch == 0) && (h.BaseSequence == -1 || h.BaseSequence == 0)
	if !none && (h.ProducerID < 0 || h.ProducerEpoch < 0 || h.BaseSequence < 0) {
		return fmt.Errorf("%w: producer %d, epoch %d, sequence %d", ErrMalformed, h.ProducerID, h.ProducerEpoch, h.BaseSequence)
	}
	return nil
}

// checkRecords checks the decompressed records against the header, and returns the maximum of their timestamps.
func checkRecords(section []byte, h Header) (int64, error) {
	at, latest := 0, int64(math.MinInt64)
	for i := range int64(h.Count) {
		delta, offset, next := checkSimple(section, at)
		if next < 0 {
			var err error
			if delta, offset, next, err = checkRecord(section, at); err != nil {
				return 0, fmt.Errorf("%w: record %d, at byte %d of the records", err, i, at)
			}
		}
		stamp := h.BaseTimestamp + delta
		switch {
		case offset != i:
			return 0, fmt.Errorf("%w: record %d has the offset delta %d", ErrMalformed, i, offset)
		case stamp < h.BaseTimestamp != (delta < 0):
			return 0, fmt.Errorf("%w: timestamp of record %d overflows", ErrMalformed, i)
		}
		latest = max(latest, stamp)
		at = next
	}
	if at != len(section) {
		return 0, fmt.Errorf("%w: %d bytes after the last record", ErrMalformed, len(section)-at)
	}
	return latest, nil
}

// checkSimple reads the record at b[at:] if it is simple (see parseHead and simpleValue). It returns the record's
// deltas and the position after it, or -1 if checkRecord must read it.
func checkSimple(b []byte, at int) (timestampDelta, offsetDelta int64, next int) {
	timestampDelta, offsetDelta, key, keyLength, end := parseHead(b, at)
	if end < 0 || keyLength < -1 || keyLength > end-key {
		return 0, 0, -1
	}
	if value := simpleValue(b[:end], key+max(keyLength, 0)); value < 0 {
		return 0, 0, -1
	}
	return timestampDelta, offsetDelta, end
}

// checkRecord is like checkSimple, for any record. Its error wraps ErrMalformed, ErrUnsupported or ErrTooLarge.
func checkRecord(b []byte, at int) (timestampDelta, offsetDelta int64, next int, err error) {
	n, at := varint32(b, at)
	if at < 0 || n < 1 || n > int64(len(b)-at) {
		return 0, 0, 0, ErrMalformed
	}
	end := at + int(n)
	b = b[:end]
	if b[at] != 0 {
		return 0, 0, 0, ErrUnsupported // an attribute: none are defined
	}
	timestampDelta, at = varint(b, at+1)
	offsetDelta, at = varint32(b, at)
	keyLength, at := checkField(b, at, -1)
	valueLength, at := checkField(b, at, -1)
	count, at := varint32(b, at)
	if at < 0 || count < 0 || count > int64(end-at)/2 {
		return 0, 0, 0, ErrMalformed
	}
	if count > MaxHeaders {
		return 0, 0, 0, fmt.Errorf("%w: %d headers, but at most %d are allowed", ErrTooLarge, count, MaxHeaders)
	}
	for range count {
		_, at = checkField(b, at, 0)
		_, at = checkField(b, at, -1)
	}
	if at != end {
		return 0, 0, 0, ErrMalformed
	}
	if size := keyLength + valueLength; size > MaxRecordBytes {
		return 0, 0, 0, fmt.Errorf("%w: key and value have %d bytes, but at most %d are allowed", ErrTooLarge, size, MaxRecordBytes)
	}
	return timestampDelta, offsetDelta, end, nil
}

// checkField returns the length of the field at b[at:], and the position after it. least is the smallest valid length: 0,
// or -1 if the field may be null.
func checkField(b []byte, at int, least int64) (length, next int) {
	n, at := varint32(b, at)
	if at < 0 || n < least || n > int64(len(b)-at) {
		return 0, -1
	}
	length = max(int(n), 0)
	return length, at + length
}

// varint32 is like varint, for numbers that have 32 bits in Kafka. Kafka's clients read at most five bytes of them.
func varint32(b []byte, at int) (int64, int) {
	v, next := varint(b, at)
	if next-at > 5 {
		return 0, -1
	}
	return v, next
}
