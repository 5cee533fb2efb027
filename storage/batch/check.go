package batch

import (
	"bytes"
	"fmt"
	"math"
)

// Check validates a record batch that a client has encoded, so that it can be stored unchanged, and returns its header.
// body starts at the attributes field. The batch must be one that Kafka's own clients can write and read:
//
//   - It has at least one record, and the offset deltas are 0, 1, 2, ... without a gap.
//   - The producer's id, epoch and sequence are either all set or all unset.
//   - The header's maximum timestamp is the maximum of the records' timestamps.
//
// The error wraps ErrTooLarge if the records take more than limit bytes, decompressed, or if one exceeds MaxRecordBytes
// or MaxHeaders; ErrUnsupported if an attribute other than the codec is set; and ErrMalformed in all other cases.
//
// The CRC is not part of the body; see Checksum. Check allocates nothing for a valid uncompressed body.
func Check(body []byte, limit int) (Header, error) {
	h, err := ParseHeader(body)
	if err != nil {
		return Header{}, err
	}
	c := checker{Rules: NoRules(limit)}
	if err := c.checkBody(body, h); err != nil {
		return Header{}, err
	}
	return h, nil
}

// checker holds the rules for validating one batch, and what has been found so far.
type checker struct {
	Rules
	maxTimestamp int64         // the maximum of the records' timestamps
	refused      *RecordsError // lists the records that break the rules; nil if there are none
	// producerSetAppendTime is true if the batch arrived with the LogAppendTime flag, in a topic where setting it is
	// the server's job. All its records are then refused.
	producerSetAppendTime bool
}

// checkBody validates an encoded batch and its parsed header h, decompressing the records if necessary.
func (c *checker) checkBody(body []byte, h Header) (err error) {
	if c.Transactional && h.ProducerID >= 0 {
		// The flag is allowed, so hide it from h.check, which rejects every attribute except the codec.
		h.Attributes &^= attrTransactional
	}
	if err := h.check(c.MaxBytes, c.Imported); err != nil {
		return err
	}
	records := body[HeaderSize:]
	if codec := h.Codec(); codec != CodecNone {
		s := getScratch()
		defer s.put()
		if records, err = decompress(s.b[:0], records, codec, c.MaxBytes); err != nil {
			return err
		}
		s.b = records
	}
	if len(records) > c.MaxBytes {
		return tooLarge(h.Codec(), c.MaxBytes)
	}
	if int(h.Count) > len(records)/minRecordBytes {
		return fmt.Errorf("%w: %d records in %d bytes", ErrMalformed, h.Count, len(records))
	}
	switch err := c.checkRecords(records, h); {
	case err != nil:
		return err
	case c.refused != nil:
		return c.refused
	case c.maxTimestamp != h.MaxTimestamp && !c.Lenient:
		return fmt.Errorf("%w: maximum timestamp %d, but the records' maximum is %d",
			ErrMalformed, h.MaxTimestamp, c.maxTimestamp)
	}
	return nil
}

// check validates a batch header before the records are decompressed. limit is their maximum size in bytes. Only a
// batch that is imported from another log may have gaps in its offsets, or be empty.
func (h Header) check(limit int, imported bool) error {
	contiguous := h.Count-1 == h.LastOffsetDelta
	// An imported batch without records must occupy exactly one offset.
	gapsAllowed := imported && (h.Count > 0 || h.LastOffsetDelta == 0)
	switch {
	case h.Attributes&^attrCodecMask != 0:
		return fmt.Errorf("%w: attributes %#x", ErrUnsupported, uint16(h.Attributes))
	case !contiguous && !gapsAllowed:
		return fmt.Errorf("%w: %d records with a last offset delta of %d", ErrMalformed, h.Count, h.LastOffsetDelta)
	case int(h.Count) > limit/minRecordBytes:
		return fmt.Errorf("%w: %d records in at most %d bytes", ErrTooLarge, h.Count, limit)
	}
	if !h.withoutProducer() && (h.ProducerID < 0 || h.ProducerEpoch < 0 || h.BaseSequence < 0) {
		return fmt.Errorf("%w: producer %d, epoch %d, sequence %d",
			ErrMalformed, h.ProducerID, h.ProducerEpoch, h.BaseSequence)
	}
	return nil
}

// withoutProducer reports whether the producer id, epoch and sequence are all unset. Besides -1, it accepts a sequence
// of 0, which franz-go, Sarama and kafkajs write, and an epoch of 0, which kafkajs writes.
func (h Header) withoutProducer() bool {
	return h.ProducerID == -1 &&
		(h.ProducerEpoch == -1 || h.ProducerEpoch == 0) &&
		(h.BaseSequence == -1 || h.BaseSequence == 0)
}

// allowsTimestamp reports whether a record's timestamp is within the topic's limits, or absent.
func (r *Rules) allowsTimestamp(timestamp int64) bool {
	return r.Earliest <= timestamp && timestamp <= r.Latest || timestamp == noTimestamp
}

// checkRecords checks the decompressed records against the header and the rules, and sets c.maxTimestamp. A missing key
// or a forbidden timestamp is not returned as an error, but collected in c.refused.
func (c *checker) checkRecords(records []byte, h Header) error {
	maxRecordBytes := math.MaxInt
	if h.Codec() != CodecNone {
		maxRecordBytes = c.MaxCompressedRecord
	}
	at := 0
	minOffsetDelta := int64(0)
	maxTimestamp := int64(math.MinInt64)
	for i := range int64(h.Count) {
		r := fastCheckRecord(records, at)
		if r.end < 0 {
			// The fast path cannot handle this record.
			var err error
			if r, err = checkRecord(records, at, &c.Rules); err != nil {
				return fmt.Errorf("%w: record %d, at byte %d of the records", err, i, at)
			}
		}
		timestamp := h.BaseTimestamp + r.timestampDelta
		switch {
		case r.offsetDelta < minOffsetDelta || r.offsetDelta > int64(h.LastOffsetDelta):
			return fmt.Errorf("%w: record %d has the offset delta %d", ErrMalformed, i, r.offsetDelta)
		case (timestamp < h.BaseTimestamp) != (r.timestampDelta < 0): // the addition overflowed
			return fmt.Errorf(
				"%w: %w %d: too far from %d, the first timestamp of its batch; append the records separately",
				ErrMalformed, ErrTimestamp, timestamp, h.BaseTimestamp)
		case r.end-at > maxRecordBytes && recordLength(records, at) > maxRecordBytes:
			return fmt.Errorf(
				"%w: record %d has %d bytes after decompression, but max.decompressed.message.bytes is %d",
				ErrTooLarge, i, recordLength(records, at), maxRecordBytes)
		case c.KeyRequired && !r.hasKey:
			c.refuse(RefusedRecord{Index: int32(i), NoKey: true})
		case !c.allowsTimestamp(timestamp) || c.producerSetAppendTime:
			c.refuse(RefusedRecord{Index: int32(i), Timestamp: timestamp})
		}
		maxTimestamp = max(maxTimestamp, timestamp)
		minOffsetDelta = r.offsetDelta + 1
		at = r.end
	}
	if at != len(records) {
		return fmt.Errorf("%w: %d bytes after the last record", ErrMalformed, len(records)-at)
	}
	c.maxTimestamp = maxTimestamp
	return nil
}

// recordLength returns the length of the valid record at b[at:], without its length prefix.
func recordLength(b []byte, at int) int {
	n, _ := varint(b, at)
	return int(n)
}

// checkedRecord holds the fields of a record that are needed to validate its batch.
type checkedRecord struct {
	timestampDelta, offsetDelta int64
	end                         int // position after the record
	hasKey                      bool
}

// fastCheckRecord is the fast path for validating the record at b[at:]. It handles the common case of a record with
// short varints, a non-null value and no headers. For other records, the result's end is -1, and checkRecord must be
// used.
func fastCheckRecord(b []byte, at int) checkedRecord {
	timestampDelta, offsetDelta, keyPos, keyLength, end := fastParseHead(b, at)
	validKey := end >= 0 && keyLength >= nullLength && keyLength <= end-keyPos
	keyEnd := keyPos + max(keyLength, 0)
	if !validKey || fastValuePos(b[:end], keyEnd) < 0 {
		end = -1
	}
	return checkedRecord{timestampDelta: timestampDelta, offsetDelta: offsetDelta, end: end, hasKey: keyLength >= 0}
}

// checkRecord validates the encoding, size and headers of the record at b[at:]. Lenient rules ignore the record's
// attributes. The error wraps ErrMalformed, ErrUnsupported, ErrTooLarge or ErrHeader.
func checkRecord(b []byte, at int, rules *Rules) (r checkedRecord, err error) {
	n, at := varint32(b, at)
	if at < 0 || n < 1 || n > int64(len(b)-at) {
		return r, ErrMalformed
	}
	r.end = at + int(n)
	b = b[:r.end]
	if b[at] != 0 && !rules.Lenient {
		return r, ErrUnsupported // an attribute: none are defined
	}
	r.timestampDelta, at = varint(b, at+1)
	r.offsetDelta, at = varint32(b, at)
	// After an error, at is negative and stays so, which lets one test cover several calls.
	const nullable, notNull = nullLength, 0 // the smallest valid length of a field
	keyLength, at := checkField(b, at, nullable)
	valueLength, at := checkField(b, at, nullable)
	headerCount, at := varint32(b, at)
	// Each record header takes at least two bytes.
	if at < 0 || headerCount < 0 || headerCount > int64(r.end-at)/2 {
		return r, ErrMalformed
	}
	if headerCount > MaxHeaders {
		return r, fmt.Errorf("%w: %d headers, but at most %d are allowed", ErrTooLarge, headerCount, MaxHeaders)
	}
	for range headerCount {
		length, end := checkField(b, at, notNull) // the header's key
		if length > 0 && length == len(rules.ForbiddenHeader) && bytes.EqualFold(b[end-length:end], []byte(rules.ForbiddenHeader)) {
			return r, ErrHeader
		}
		_, at = checkField(b, end, nullable) // its value
	}
	if at != r.end {
		return r, ErrMalformed
	}
	if size := max(keyLength, 0) + max(valueLength, 0); size > MaxRecordBytes {
		return r, fmt.Errorf("%w: key and value have %d bytes, but at most %d are allowed",
			ErrTooLarge, size, MaxRecordBytes)
	}
	r.hasKey = keyLength >= 0
	return r, nil
}

// checkField returns the length of the length-prefixed field at b[at:] and the position after it, which is -1 if the
// field is invalid. minLength is 0, or -1 if the field may be null.
func checkField(b []byte, at int, minLength int64) (length, next int) {
	n, at := varint32(b, at)
	if at < 0 || n < minLength || n > int64(len(b)-at) {
		return 0, -1
	}
	return int(n), at + max(int(n), 0)
}

// varint32 is like varint, but rejects encodings longer than five bytes, as Kafka's clients do for 32-bit fields.
func varint32(b []byte, at int) (int64, int) {
	v, next := varint(b, at)
	if next-at > 5 {
		return 0, -1
	}
	return v, next
}
