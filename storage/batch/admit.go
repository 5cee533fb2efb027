package batch

import (
	"encoding/binary"
	"errors"
	"fmt"
	"math"
)

// noTimestamp is the timestamp of a record that has none.
const noTimestamp = -1

// Rules control how [Framed.Admit] validates a produced batch. The zero value is not useful: start from [NoRules].
type Rules struct {
	// MaxBytes limits all records together, after decompression. MaxCompressedRecord limits each record of a compressed
	// batch.
	MaxBytes, MaxCompressedRecord int
	// KeyRequired refuses records with the null key.
	KeyRequired bool
	// ForbiddenHeader, unless it is empty, refuses a batch in which a record has a header with this key, ignoring case.
	ForbiddenHeader string
	// Earliest and Latest bound the timestamps of records that have one.
	Earliest, Latest int64
	// AppendTime, if not 0, becomes the timestamp of all records, as with message.timestamp.type=LogAppendTime.
	AppendTime int64
	// Lenient accepts the header mistakes that Kafka's brokers tolerate, and corrects them: a wrong maximum timestamp
	// (several clients send -1, or the time of the last record), attributes that have no meaning for producers, and an
	// epoch or a sequence number without a producer id.
	Lenient bool
	// Transactional accepts the batches of transactions.
	Transactional bool
	// Imported accepts a batch that was copied from another log, such as Kafka's. Its offsets may have gaps, it may be
	// [Empty], and it keeps its timestamp type. Its producer id and transactional flag are cleared. Imported requires
	// Lenient.
	Imported bool
	// MaxListed is the maximum number of records that a [RecordsError] lists. At least one is always listed.
	MaxListed int
}

// NoRules returns Rules without topic-specific restrictions. Like [Check], they require only a well-formed batch with
// at most maxBytes of decompressed records.
func NoRules(maxBytes int) Rules {
	return Rules{MaxBytes: maxBytes, MaxCompressedRecord: math.MaxInt, Earliest: math.MinInt64, Latest: math.MaxInt64}
}

// Admit validates a produced batch like [Check], applies the given rules, and returns the batch's maximum timestamp.
// It may rewrite the header in f.Body, and then recomputes f.Checksum, so the caller must verify the checksum first.
//
// If records break the rules for keys or timestamps, the error is a [*RecordsError].
func (f *Framed) Admit(rules Rules) (maxTimestamp int64, err error) {
	sent, err := ParseHeader(f.Body)
	if err != nil {
		return 0, err
	}
	c := checker{Rules: rules}
	sentAsLogAppendTime := sent.Attributes&attrLogAppendTime != 0
	c.producerSetAppendTime = sentAsLogAppendTime && rules.AppendTime != 0
	h := rules.normalizeHeader(sent)
	if err := c.checkBody(f.Body, h); err != nil {
		return 0, err
	}
	switch {
	case h.Count == 0:
		h.MaxTimestamp = noTimestamp
	case rules.Imported && sentAsLogAppendTime: // keep the time that the original broker has set
		h.Attributes |= attrLogAppendTime
	case rules.AppendTime != 0:
		h.Attributes |= attrLogAppendTime
		h.MaxTimestamp = rules.AppendTime
	default:
		h.MaxTimestamp = c.maxTimestamp
	}
	if h != sent {
		// Overwrite the header in place.
		appendHeader(f.Body[:0], h)
		f.Checksum = Checksum(f.Body)
	}
	return h.MaxTimestamp, nil
}

// normalizeHeader clears the fields of a produced batch's header that must not be stored. Lenient rules drop the stray
// attributes and producer fields that Kafka's brokers tolerate. A batch that is imported from another log loses its
// producer and its transactional flag.
func (r *Rules) normalizeHeader(h Header) Header {
	if r.Lenient {
		h.Attributes &= attrCodecMask | attrTransactional | attrControl
		if h.ProducerID < 0 && !h.withoutProducer() {
			h.ProducerID, h.ProducerEpoch, h.BaseSequence = -1, -1, -1
		}
	}
	if r.Imported {
		h.Attributes &^= attrTransactional
		h.ProducerID, h.ProducerEpoch, h.BaseSequence = -1, -1, -1
	}
	return h
}

// MarkAppendTime sets the timestamp type of an encoded batch to LogAppendTime, which gives all its records the batch's
// maximum timestamp. The caller must recompute the checksum. body must have at least HeaderSize bytes.
func MarkAppendTime(body []byte) {
	binary.BigEndian.PutUint16(body, binary.BigEndian.Uint16(body)|attrLogAppendTime)
}

// Errors about records that break [Rules].
var (
	ErrNoKey     = errors.New("the topic is compacted, so each record needs a key")
	ErrTimestamp = errors.New("invalid timestamp")
	ErrHeader    = errors.New("forbidden header")
)

// RecordsError reports the records for which a batch was rejected. It wraps [ErrTimestamp] if any of them has an
// invalid timestamp, and otherwise [ErrNoKey].
type RecordsError struct {
	Records []RefusedRecord // the first invalid records, up to Rules.MaxListed
	Count   int             // the total number of invalid records

	earliest, latest      int64         // the allowed timestamps
	producerSetAppendTime bool          // the producer has set LogAppendTime itself
	example               RefusedRecord // the record that the error's text describes
}

// RefusedRecord identifies a record that was rejected because it has no key or because its timestamp is not allowed.
type RefusedRecord struct {
	Index     int32 // in the batch
	NoKey     bool
	Timestamp int64
}

// refuse adds an invalid record to the error with which the batch will be rejected. In the error's message, an invalid
// timestamp takes precedence over a missing key.
func (c *checker) refuse(r RefusedRecord) {
	if c.refused == nil {
		c.refused = &RecordsError{
			earliest: c.Earliest, latest: c.Latest, producerSetAppendTime: c.producerSetAppendTime, example: r,
		}
	}
	e := c.refused
	if e.example.NoKey && !r.NoKey {
		e.example = r
	}
	if e.Count < max(c.MaxListed, 1) {
		e.Records = append(e.Records, r)
	}
	e.Count++
}

// Reason returns why a record was refused.
func (e *RecordsError) Reason(r RefusedRecord) error {
	switch {
	case r.NoKey:
		return ErrNoKey
	case e.producerSetAppendTime:
		return fmt.Errorf("%w: the batch has the type LogAppendTime, which only the server may set", ErrTimestamp)
	case r.Timestamp < e.earliest:
		return fmt.Errorf("%w %d: message.timestamp.before.max.ms allows none before %d",
			ErrTimestamp, r.Timestamp, e.earliest)
	}
	return fmt.Errorf("%w %d: message.timestamp.after.max.ms allows none after %d", ErrTimestamp, r.Timestamp, e.latest)
}

// Error implements error.
func (e *RecordsError) Error() string {
	if e.Count == 1 {
		return fmt.Sprintf("record %d: %v", e.example.Index, e.Unwrap())
	}
	return fmt.Sprintf("record %d, and %d more: %v", e.example.Index, e.Count-1, e.Unwrap())
}

// Unwrap returns the reason for one of the records.
func (e *RecordsError) Unwrap() error { return e.Reason(e.example) }
