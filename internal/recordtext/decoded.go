package recordtext

import (
	"fmt"
	"strconv"
	"strings"

	"github.com/zue-log/zue/internal/schema/format"
	"github.com/zue-log/zue/storage/batch"
)

// Decoded is the result of decoding a key or value in Confluent's wire format.
type Decoded struct {
	SchemaID int32
	// Err says why the bytes cannot be decoded. If it is set, the fields below mean nothing.
	Err     error
	JSON    []byte
	Message string // the Protobuf message type, unless it is the schema's first
	// Truncated says that JSON is only the beginning of the text, for a preview.
	Truncated bool
}

// DecodePayload decodes the bytes that follow the id of the schema s, to at most maxBytes of JSON.
func DecodePayload(s format.Schema, id int32, payload []byte, maxBytes int) *Decoded {
	text, message, err := s.Decode(payload, maxBytes)
	return &Decoded{SchemaID: id, Err: err, JSON: text, Message: message}
}

// Or returns the decoded JSON, or raw if there is none. d may be nil.
func (d *Decoded) Or(raw []byte) []byte {
	if d == nil || d.Err != nil {
		return raw
	}
	return d.JSON
}

// Readable returns the record as searches see it, with JSON in place of a key or value that was decoded.
func (r *Record) Readable() *batch.Record {
	if r.DecodedKey == nil && r.DecodedValue == nil {
		return &r.Record
	}
	readable := r.Record
	readable.Key = r.DecodedKey.Or(r.Key)
	readable.Value = r.DecodedValue.Or(r.Value)
	return &readable
}

// appendMembers appends members such as "value_decoded", each after a comma. part is "key" or "value".
func (d *Decoded) appendMembers(dst []byte, part string, spill Spill) []byte {
	dst = strconv.AppendInt(appendName(dst, part, "_schema_id"), int64(d.SchemaID), 10)
	var checksum string
	err := d.Err
	if err == nil && !d.Truncated {
		checksum, err = checksumOf(d.JSON, d.Message)
	}
	if err != nil {
		// The reason can quote the record, which may be long, and need not be UTF-8.
		reason := strings.ToValidUTF8(fmt.Sprintf("%.1000s", err), "?")
		return appendMember(append(dst, ','), part+"_decode_error", []byte(reason), spill)
	}
	if d.Message != "" {
		dst = appendMember(append(dst, ','), part+"_message", []byte(d.Message), spill)
	}
	if d.Truncated {
		return appendMember(append(dst, ','), part+"_decoded_prefix", d.JSON, spill)
	}
	dst = appendChunks(appendName(dst, part, "_decoded"), d.JSON, appendWithoutLineBreaks, spill)
	dst = append(appendName(dst, part, "_decoded_checksum"), '"')
	return append(append(dst, checksum...), '"')
}

// appendName appends a comma and the name of a member, such as ,"value_decoded": for the part "value".
func appendName(dst []byte, part, suffix string) []byte {
	dst = append(append(dst, `,"`...), part...)
	return append(append(dst, suffix...), `":`...)
}
