// Package recordtext writes records as lines of JSON or by a template, and reads the JSON back. docs/guides/records.md
// describes both forms.
package recordtext

import (
	"encoding/base64"
	"encoding/binary"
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

// Record is a record together with its topic and partition.
type Record struct {
	batch.Record
	Topic     string
	Partition int // the index in the topic, or NoPartition
	// DecodedKey and DecodedValue are nil unless a reader has tried to decode the key or value with its schema.
	DecodedKey, DecodedValue *Decoded
}

const (
	// NoPartition is the Partition of a parsed record whose JSON does not specify one.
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

// Spill is a callback with which the JSON encoder flushes its buffer, so that a large record need not be held in memory
// as a whole. It receives the buffer, may write it out, and returns the buffer to continue with. Its second result is
// true if the output is broken; the encoder then skips the rest of the current key or value.
type Spill func(text []byte) (rest []byte, failed bool)

// chunkBytes is how many bytes of a long key or value are encoded at a time. It is a multiple of 3, so that base64
// needs no padding between chunks.
const chunkBytes = 3 << 10

// AppendMembers appends a record as the members of a JSON object, without the braces. If spill is not nil, it is called
// at least once per 20 KiB, so that it can flush the output.
func AppendMembers(dst []byte, r *Record, values ValueFormat, spill Spill) []byte {
	dst = AppendMember(dst, "topic", []byte(r.Topic))
	dst = strconv.AppendInt(append(dst, `,"partition":`...), int64(r.Partition), 10)
	dst = strconv.AppendUint(append(dst, `,"offset":`...), r.Offset, 10)
	dst = append(dst, `,"timestamp":`...)
	switch {
	case r.Timestamp == noTimestamp:
		dst = append(dst, "null"...)
	case !fitsRFC3339(r.Timestamp):
		dst = strconv.AppendInt(dst, r.Timestamp, 10)
	default:
		dst = append(appendTime(append(dst, '"'), r.Timestamp), '"')
	}
	dst = appendPair(append(dst, ','), r.Key, r.Value, values, spill)
	if r.DecodedKey != nil {
		dst = r.DecodedKey.appendMembers(dst, "key", spill)
	}
	if r.DecodedValue != nil {
		dst = r.DecodedValue.appendMembers(dst, "value", spill)
	}
	return AppendHeaders(append(dst, `,"headers":`...), r.Headers, spill)
}

// AppendHeaders appends headers as a JSON array. spill may be nil.
func AppendHeaders(dst []byte, headers []batch.RecordHeader, spill Spill) []byte {
	dst = append(dst, '[')
	for i, h := range headers {
		if i > 0 {
			dst = append(dst, ',')
		}
		dst = append(appendPair(append(dst, '{'), h.Key, h.Value, TextValues, spill), '}')
	}
	return append(dst, ']')
}

// fitsRFC3339 reports whether a time in Unix milliseconds is in the years 0 to 9999.
func fitsRFC3339(ms int64) bool { return ms >= -62_167_219_200_000 && ms < 253_402_300_800_000 }

// appendTime appends a time in Unix milliseconds as UTC in the [TimeLayout]. It inserts the milliseconds itself,
// because package time formats plain RFC 3339 several times as fast as any other layout.
func appendTime(dst []byte, ms int64) []byte {
	t := time.UnixMilli(ms).UTC()
	dst = t.AppendFormat(dst, time.RFC3339)
	n := t.Nanosecond() / 1e6
	return append(dst[:len(dst)-len("Z")], '.', byte('0'+n/100), byte('0'+n/10%10), byte('0'+n%10), 'Z')
}

// appendPair appends the JSON members for the key and the value of a record or a header.
// spill, if not nil, is a callback that may flush dst to the output.
func appendPair(dst, key, value []byte, values ValueFormat, spill Spill) []byte {
	dst = appendMember(dst, "key", key, spill)
	dst = appendValueMembers(append(dst, ','), value, values, spill)
	dst, _ = spill.call(dst) // the second result tells us to stop encoding, but we are done anyway
	return dst
}

// call lets the callback s flush the output buffer dst, and returns the buffer to continue with. A nil s does nothing.
func (s Spill) call(dst []byte) (rest []byte, failed bool) {
	if s == nil {
		return dst, false
	}
	return s(dst)
}

// AppendMember appends "name":"value" as a member of a JSON object. A nil value is written as null. A value that is not
// UTF-8 is written in base64, and "_base64" is added to the name.
func AppendMember(dst []byte, name string, value []byte) []byte {
	return appendMember(dst, name, value, nil)
}

// appendMember appends "name":"value" as a member of a JSON object, or "name_base64" if the value is not UTF-8. The
// optional callback spill may flush dst to the output in the middle of a long value.
func appendMember(dst []byte, name string, value []byte, spill Spill) []byte {
	dst = append(append(dst, '"'), name...)
	if value == nil {
		return append(dst, `":null`...)
	}
	encode := appendEscaped
	if !utf8.Valid(value) {
		dst = append(dst, "_base64"...)
		encode = base64.StdEncoding.AppendEncode
	}
	dst = appendChunks(append(dst, `":"`...), value, encode, spill)
	return append(dst, '"')
}

// appendChunks encodes value in chunks, and appends them to dst. After each chunk, the optional callback spill may
// flush dst to the output. If the output is broken, the remaining chunks are skipped.
func appendChunks(dst, value []byte, encode func(dst, chunk []byte) []byte, spill Spill) []byte {
	for failed := false; len(value) > 0 && !failed; {
		n := min(len(value), chunkBytes)
		dst, failed = spill.call(encode(dst, value[:n]))
		value = value[n:]
	}
	return dst
}

// escapes has the text for each byte in a JSON string, in the first bytes of a little-endian number. The last byte of
// the number is the length of the text.
var escapes = func() (table [256]uint64) {
	const hex = "0123456789abcdef"
	for c := range table {
		text := [8]byte{byte(c), 7: 1}
		// Five characters have a short escape, such as \n. The other control characters are written as \u00XX.
		if k := strings.IndexByte("\"\\\n\r\t", byte(c)); k >= 0 {
			text = [8]byte{'\\', `"\nrt`[k], 7: 2}
		} else if c < ' ' {
			text = [8]byte{'\\', 'u', '0', '0', hex[c>>4], hex[c&0xf], 7: 6}
		}
		table[c] = binary.LittleEndian.Uint64(text[:])
	}
	return table
}()

// appendEscaped appends text with the escapes that a JSON string requires, without the quotes. It treats all bytes
// alike, because a branch would be mispredicted at most quotes of a value that is itself JSON.
func appendEscaped(dst, text []byte) []byte {
	const longestEscape, entryBytes = len(`\u0000`), 8
	end := len(dst)
	dst = slices.Grow(dst, longestEscape*len(text)+entryBytes)
	for _, c := range text {
		entry := escapes[c]
		binary.LittleEndian.PutUint64(dst[end:end+entryBytes], entry)
		end += int(entry >> 56)
	}
	return dst[:end]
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
	// These are pointers, so that records without schemas stay small.
	*KeyMembers
	*ValueMembers
	// ValueExact is the text of a JSON Value with its original white space. It is present only if embedding the value
	// in one line has removed some white space.
	ValueExact *string        `json:"value_exact"`
	Topic      ignored        `json:"topic"`
	Partition  *Integer       `json:"partition"`
	Offset     ignored        `json:"offset"`
	Timestamp  jsontext.Value `json:"timestamp"`
	Headers    []pair         `json:"headers"`
}

// ignored is a member that may have any value.
type ignored struct{}

// UnmarshalJSON implements json.Unmarshaler.
func (*ignored) UnmarshalJSON([]byte) error { return nil }

// ParseJSON parses a line such as {"key":"k","value":"v"} into a record, which shares no memory with the line. A record
// without a timestamp gets nowMillis. Keys and values are encoded with their schemas, if they have any.
func (e *Encoding) ParseJSON(line []byte, nowMillis int64) (r Record, err error) {
	var in Object
	err = Decode(line, &in)
	if errors.Is(err, errUnknownMember) && in.Value == nil && in.ValueMembers == nil {
		// The user has probably passed a bare value instead of a record.
		return r, fmt.Errorf(`%w: to store the object itself, wrap it in {"value":...}`, err)
	}
	if err != nil {
		return r, err
	}
	return in.Record(nowMillis, e)
}

// Record converts the decoded JSON to a record, and ignores its topic and offset. Only the value is required. A missing
// timestamp defaults to nowMillis.
func (in *Object) Record(nowMillis int64, e *Encoding) (r Record, err error) {
	if r.Partition, err = Partition(in.Partition); err != nil {
		return r, err
	}
	if r.Timestamp, err = parseTimestamp(in.Timestamp, nowMillis); err != nil {
		return r, err
	}
	if r.Key, r.Value, err = in.keyAndValue(e); err != nil {
		return r, err
	}
	r.Headers = slices.Grow(r.Headers, len(in.Headers))
	for i, h := range in.Headers {
		key, value, err := h.bytes()
		if err == nil && !h.hasValue() {
			err = errNoValue
		}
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

// Partition validates the "partition" of a JSON record and returns it, or NoPartition if n is nil.
func Partition(n *Integer) (int, error) {
	switch {
	case n == nil:
		return NoPartition, nil
	case *n < 0 || *n > math.MaxUint16:
		return 0, fmt.Errorf(`"partition":%d: must be 0 to %d`, *n, math.MaxUint16)
	}
	return int(*n), nil
}

var errNoValue = errors.New(`missing: "value"; for a tombstone, write "value":null`)

// hasValue reports whether the value is given as text, as base64 or as null.
func (p *pair) hasValue() bool { return p.Value != nil || p.ValueBase64 != nil }

// bytes returns the key and the value, each of which may be given as text or as base64, but not both.
func (p *pair) bytes() (key, value []byte, err error) {
	if p.Key != nil && p.KeyBase64 != nil || p.Value != nil && p.ValueBase64 != nil {
		return nil, nil, errors.New("has a member both as text and as base64")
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
