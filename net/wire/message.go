package wire

import (
	"encoding/binary"
	"fmt"
	"slices"
	"strings"
	"unicode/utf8"
)

// AppendRequest appends a record to the log. The response is an [AppendResponse] or an [Error].
type AppendRequest struct {
	// Key is nil for the null key, which differs from the empty key.
	Key []byte
	// Value may be empty. A nil value is encoded as an empty one.
	Value []byte
}

// AppendResponse reports that a record is in the log. The server's settings decide how durable it is.
type AppendResponse struct {
	// Offset is the offset of the record, from 0.
	Offset uint64
}

// ReadRequest asks for the record at an offset. The response is a [ReadResponse] or an [Error].
type ReadRequest struct {
	// Offset is the offset of the record, from 0.
	Offset uint64
}

// ReadResponse has the record that a [ReadRequest] asked for.
type ReadResponse struct {
	// Key is nil for the null key, which differs from the empty key.
	Key []byte
	// Value may be empty. A nil value is encoded as an empty one.
	Value []byte
}

// Error is the response to a request that has failed. *Error implements error, so clients can find it with errors.As.
type Error struct {
	// Code is for programs.
	Code Code
	// Message is for people: UTF-8, at most [MaxErrorMessage] bytes in a frame.
	Message string
	// Leader is the address, "host:port", of the leader if Code is [CodeNotLeader] and the server knows the leader.
	// Only a [Refusal] transmits it.
	Leader string
}

// Error implements error. It returns the name of the code, and the message if there is one.
func (e *Error) Error() string {
	if e.Message == "" {
		return e.Code.String()
	}
	return e.Code.String() + ": " + e.Message
}

// RecordSizeError reports a record that does not fit in a frame.
type RecordSizeError struct {
	// KeyLen and ValueLen are the lengths of key and value in bytes. Their sum is greater than [MaxRecord].
	KeyLen, ValueLen int
}

// Error implements error.
func (e *RecordSizeError) Error() string {
	return fmt.Sprintf("record of %d bytes (key %d, value %d) does not fit in a frame: must have at most %d",
		uint64(e.KeyLen)+uint64(e.ValueLen), e.KeyLen, e.ValueLen, MaxRecord)
}

// MalformedError reports a payload that does not match the type of its frame. The next frame can still be decoded.
type MalformedError struct {
	// Type is the type of the frame.
	Type Type
	// Reason describes the invalid field.
	Reason string
}

// Error implements error.
func (e *MalformedError) Error() string {
	return "malformed " + e.Type.String() + ": " + e.Reason
}

// CheckRecord returns a [*RecordSizeError] if the record does not fit in a frame.
func CheckRecord(key, value []byte) error {
	// Written so that it cannot overflow.
	if len(key) > MaxRecord || len(value) > MaxRecord-len(key) {
		return &RecordSizeError{KeyLen: len(key), ValueLen: len(value)}
	}
	return nil
}

// Size returns the size of the frame in bytes, length field included. The record must fit in a frame.
func (m AppendRequest) Size() int {
	return HeaderSize + typeSize + 2*lengthSize + len(m.Key) + len(m.Value)
}

// AppendTo appends the frame to dst and returns the longer slice. If the record does not fit in a frame, it returns dst
// unchanged and a [*RecordSizeError].
func (m AppendRequest) AppendTo(dst []byte) ([]byte, error) {
	if err := CheckRecord(m.Key, m.Value); err != nil {
		return dst, err
	}
	return appendFrame(slices.Grow(dst, m.Size()), &m), nil
}

// AppendTo appends the frame to dst and returns the longer slice.
func (m AppendResponse) AppendTo(dst []byte) []byte {
	// Bypass the codec for speed, because a server sends one response for each record.
	dst = appendHeader(dst, TypeAppendResponse, offsetSize)
	return binary.LittleEndian.AppendUint64(dst, m.Offset)
}

// AppendTo appends the frame to dst and returns the longer slice.
func (m ReadRequest) AppendTo(dst []byte) []byte { return appendFrame(dst, &m) }

// AppendTo appends the frame to dst and returns the longer slice. If the record does not fit in a frame, it returns dst
// unchanged and a [*RecordSizeError].
func (m ReadResponse) AppendTo(dst []byte) ([]byte, error) {
	if err := CheckRecord(m.Key, m.Value); err != nil {
		return dst, err
	}
	return appendFrame(dst, &m), nil
}

// AppendHeaderTo appends the frame without the value to dst, and returns the longer slice. The caller sends the value
// after it, without copying it. Errors are those of [ReadResponse.AppendTo].
func (m ReadResponse) AppendHeaderTo(dst []byte) ([]byte, error) {
	if err := CheckRecord(m.Key, m.Value); err != nil {
		return dst, err
	}
	c := codec{buf: appendHeader(dst, TypeReadResponse, 2*lengthSize+len(m.Key)+len(m.Value))}
	c.bytes(&m.Key, "key", MaxRecord, mayBeNull)
	return binary.LittleEndian.AppendUint32(c.buf, uint32(len(m.Value))), nil
}

// AppendTo appends the frame to dst and returns the longer slice. It replaces invalid UTF-8 in the message by U+FFFD,
// and truncates the message to [MaxErrorMessage] bytes.
func (e *Error) AppendTo(dst []byte) []byte { return appendFrame(dst, e) }

// ParseError parses the payload of a frame of [TypeError]. The message is a copy. Invalid UTF-8 in it becomes U+FFFD,
// because the client needs the code in any case. The error is a [*MalformedError].
func ParseError(payload []byte) (*Error, error) {
	e, err := Parse[Error](payload)
	if err != nil {
		return nil, err
	}
	return &e, nil
}

// truncateText returns s as valid UTF-8 of at most limit bytes.
func truncateText(s string, limit int) string {
	if len(s) > limit {
		// Truncate first, so that ToValidUTF8 does not copy a huge text.
		s = cutAtRune(s, limit)
	}
	// Truncate again, because U+FFFD is longer than the byte that it replaces.
	return cutAtRune(strings.ToValidUTF8(s, "\uFFFD"), limit)
}

// cutAtRune truncates s to at most limit bytes without splitting a character.
func cutAtRune(s string, limit int) string {
	if len(s) <= limit {
		return s
	}
	end := limit
	// A character has at most 4 bytes. Invalid UTF-8 may have no boundary within them, and is cut at limit.
	for i := 0; i < utf8.UTFMax && end > 0; i++ {
		if utf8.RuneStart(s[end]) {
			return s[:end]
		}
		end--
	}
	return s[:limit]
}
