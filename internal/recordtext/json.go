// Package recordtext writes records as lines of JSON or by a template, and reads the JSON back. docs/guides/records.md describes both forms.
package recordtext

import (
	"encoding/base64"
	"errors"
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/go-json-experiment/json/jsontext"

	"github.com/zue-log/zue/storage/batch"
)

// Record is a record with its place.
type Record struct {
	batch.Record
	Topic     string
	Partition int // the index in the topic, or NoPartition
}

const (
	// NoPartition is the partition of a parsed record that names none.
	NoPartition = -1
	// noTimestamp is Kafka's timestamp of a record that has none.
	noTimestamp = -1
	// TimeLayout is RFC 3339 with milliseconds.
	TimeLayout = "2006-01-02T15:04:05.000Z07:00"
)

// AppendJSON appends a record as a JSON object with a line feed.
func AppendJSON(dst []byte, r *Record, values ValueFormat) []byte {
	return append(AppendMembers(append(dst, '{'), r, values, nil), "}\n"...)
}

// Spill gets the text so far, and returns the slice to which the rest is appended. So it can write the text, and reuse its memory.
// It sets failed if the text can no longer be written. Then the rest of a long key or value is left out.
type Spill func(text []byte) (rest []byte, failed bool)

// archivedSegmentBytes is the length of the pieces of a long key or value. Base64 needs a multiple of 3.
const archivedSegmentBytes = 3 << 10

// AppendMembers appends the members of a record's object, without the braces. Unless spill is nil, it calls it at least once for each 20 KiB.
func AppendMembers(dst []byte, r *Record, values ValueFormat, spill Spill) []byte {
	dst = AppendMember(dst, "topic", []byte(r.Topic))
	dst = strconv.AppendInt(append(dst, `,"partition":`...), int64(r.Partition), 10)
	dst = strconv.AppendUint(append(dst, `,"offset":`...), r.Offset, 10)
	dst = append(dst, `,"timestamp":`...)
	switch t := time.UnixMilli(r.Timestamp).UTC(); {
	case r.Timestamp == noTimestamp:
		dst = append(dst, "null"...)
	case t.Year() < 0 || t.Year() > 9999: // RFC 3339 has no such years
		dst = strconv.AppendInt(dst, r.Timestamp, 10)
	default:
		dst = append(t.AppendFormat(append(dst, '"'), TimeLayout), '"')
	}
	dst = append(appendPair(append(dst, ','), r.Key, r.Value, values, spill), `,"headers":[`...)
	for i, h := range r.Headers {
		if i > 0 {
			dst = append(dst, ',')
		}
		dst = append(appendPair(append(dst, '{'), h.Key, h.Value, TextValues, spill), '}')
	}
	return append(dst, ']')
}

func appendPair(dst, key, value []byte, values ValueFormat, spill Spill) []byte {
	dst = appendMember(dst, "key", key, spill)
	dst = appendValueMembers(append(dst, ','), value, values, spill)
	dst, _ = spill.call(dst)
	return dst
}

func (s Spill) call(dst []byte) (rest []byte, failed bool) {
	if s == nil {
		return dst, false
	}
	return s(dst)
}

// AppendMember appends a member of a JSON object. nil is null. If the value is not UTF-8, it appends base64, and adds "_base64" to the name.
func AppendMember(dst []byte, name string, value []byte) []byte {
	return appendMember(dst, name, value, nil)
}

func appendMember(dst []byte, name string, value []byte, spill Spill) []byte {
	dst = append(append(dst, '"'), name...)
	if value == nil {
		return append(dst, `":null`...)
	}
	encode := appendEscaped
	if !utf8.Valid(value) {
		dst, encode = append(dst, "_base64"...), base64.StdEncoding.AppendEncode
	}
	dst = appendArchivedSegments(append(dst, `":"`...), value, encode, spill)
	return append(dst, '"')
}

// appendArchivedSegments encodes a value piece by piece, and spills after each piece.
func appendArchivedSegments(dst, value []byte, encode func(dst, piece []byte) []byte, spill Spill) []byte {
	for piece := range slices.Chunk(value, archivedSegmentBytes) {
		var failed bool
		if dst, failed = spill.call(encode(dst, piece)); failed {
			break
		}
	}
	return dst
}

func appendEscaped(dst, text []byte) []byte {
	const hex = "0123456789abcdef"
	start := 0
	for i, c := range text {
		if c >= ' ' && c != '"' && c != '\\' {
			continue
		}
		dst, start = append(dst, text[start:i]...), i+1
		if k := strings.IndexByte("\"\\\n\r\t", c); k >= 0 {
			dst = append(dst, '\\', `"\nrt`[k])
		} else {
			dst = append(dst, '\\', 'u', '0', '0', hex[c>>4], hex[c&0xf])
		}
	}
	return append(dst, text[start:]...)
}

// pair is the key and the value of a record or a header in JSON.
type pair struct {
	Key         *string        `json:"key"`
	KeyBase64   base64Text     `json:"key_base64"`
	Value       jsontext.Value `json:"value"` // raw, because a missing value differs from null
	ValueBase64 base64Text     `json:"value_base64"`
}

// Object is the JSON of a record, as [Decode] fills it in.
type Object struct {
	pair
	// ValueExact is the text of Value with its original white space: see appendValueMembers.
	ValueExact *string        `json:"value_exact"`
	Topic      jsontext.Value `json:"topic"`
	Partition  *Integer       `json:"partition"`
	Offset     jsontext.Value `json:"offset"`
	Timestamp  jsontext.Value `json:"timestamp"`
	Headers    []pair         `json:"headers"`
}

// ParseJSON parses a line of [AppendJSON]: see [Decode] and [Object.Record]. The result does not refer to line.
func ParseJSON(line []byte, now int64) (r Record, err error) {
	var in Object
	err = Decode(line, &in)
	if errors.Is(err, errUnknownMember) && in.Value == nil {
		return r, fmt.Errorf(`%w: to store the object itself, wrap it in {"value":...}`, err)
	}
	if err != nil {
		return r, err
	}
	return in.Record(now)
}

// Record returns the record, without topic and offset. Only the value is required; the default of the timestamp is now, in ms.
func (in *Object) Record(now int64) (r Record, err error) {
	if r.Partition, err = Partition(in.Partition); err != nil {
		return r, err
	}
	if r.Timestamp, err = parseTimestamp(in.Timestamp, now); err != nil {
		return r, err
	}
	if r.Key, r.Value, err = in.bytes(); err != nil {
		return r, err
	}
	if in.ValueExact != nil {
		r.Value = []byte(*in.ValueExact)
		if !sameTokens(in.Value, r.Value) || !embeddable(r.Value) {
			return r, errors.New(`"value_exact" is not the JSON of "value": remove it if you have changed the value`)
		}
	}
	r.Headers = slices.Grow(r.Headers, len(in.Headers))
	for i, h := range in.Headers {
		key, value, err := h.bytes()
		if err == nil && key == nil {
			err = errors.New(`missing: "key"`)
		}
		if err != nil {
			return r, fmt.Errorf("header %d: %w", i+1, err)
		}
		r.Headers = append(r.Headers, batch.RecordHeader{Key: key, Value: value})
	}
	return r, nil
}

// Partition returns the number in the member "partition", or NoPartition for nil.
func Partition(n *Integer) (int, error) {
	switch {
	case n == nil:
		return NoPartition, nil
	case *n < 0 || *n > math.MaxUint16:
		return 0, fmt.Errorf(`"partition":%d: must be 0 to %d`, *n, math.MaxUint16)
	}
	return int(*n), nil
}

func (p *pair) bytes() (key, value []byte, err error) {
	switch {
	case p.Key != nil && p.KeyBase64 != nil, p.Value != nil && p.ValueBase64 != nil:
		return nil, nil, errors.New("has a member both as text and as base64")
	case p.Value == nil && p.ValueBase64 == nil:
		return nil, nil, errors.New(`missing: "value"; for a tombstone, write "value":null`)
	}
	key, value = p.KeyBase64, p.ValueBase64
	if p.Key != nil {
		key = []byte(*p.Key)
	}
	if p.Value != nil {
		value = bytesOf(p.Value)
	}
	return key, value, nil
}
