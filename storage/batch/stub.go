package batch

import (
	"bytes"
	"encoding/binary"
	"fmt"
)

// A stub stands in the log for a batch whose bytes are in object storage. It has the batch's header, so it takes up the
// same offsets, and belongs to the same producer and transaction. ../FORMAT.md has its bytes.

// stubFlag is the bit that marks a stub, in the high byte of the attributes. Kafka does not use it, and [Check] and
// [Framed.Admit] never let it pass.
const stubFlag = 0x40

// StubSize is the length of a stub in bytes.
const StubSize = HeaderSize + 44

// ErrStub is wrapped by the error of an attempt to decode the records of a stub. It wraps [ErrUnsupported].
var ErrStub = fmt.Errorf("%w: it belongs to a direct topic, so its records are in the bucket", ErrUnsupported)

// BundleID identifies a bundle: an object with batches of one direct topic.
type BundleID struct {
	Topic      uint32 // the number of the topic's first partition
	Generation uint64
	Name       [16]byte
}

// Stub says where the batch is for which a stub stands.
type Stub struct {
	Bundle     BundleID
	BundleSize uint32 // in bytes
	// Position and Length locate the batch in the bundle, and Checksum is its CRC-32C.
	Position, Length, Checksum uint32
}

// IsStub reports whether an encoded batch is a stub. It is safe to call on malformed input.
func IsStub(body []byte) bool { return len(body) >= HeaderSize && body[0]&stubFlag != 0 }

// AppendTo appends the encoded stub to dst. header must begin with the header of the batch for which it stands.
func (s Stub) AppendTo(dst, header []byte) []byte {
	be := binary.BigEndian
	dst = append(dst, header[0]|stubFlag)
	dst = append(dst, header[1:HeaderSize]...)
	dst = be.AppendUint32(dst, s.Bundle.Topic)
	dst = be.AppendUint64(dst, s.Bundle.Generation)
	dst = append(dst, s.Bundle.Name[:]...)
	for _, n := range [...]uint32{s.BundleSize, s.Position, s.Length, s.Checksum} {
		dst = be.AppendUint32(dst, n)
	}
	return dst
}

// ParseStub decodes a stub. The error wraps [ErrMalformed].
func ParseStub(body []byte) (Stub, error) {
	if !IsStub(body) || len(body) != StubSize {
		return Stub{}, fmt.Errorf("%w: %d bytes are not a stub", ErrMalformed, len(body))
	}
	be, b := binary.BigEndian, body[HeaderSize:]
	s := Stub{
		Bundle:     BundleID{Topic: be.Uint32(b), Generation: be.Uint64(b[4:]), Name: [16]byte(b[12:28])},
		BundleSize: be.Uint32(b[28:]),
		Position:   be.Uint32(b[32:]),
		Length:     be.Uint32(b[36:]),
		Checksum:   be.Uint32(b[40:]),
	}
	if s.Length < HeaderSize || uint64(s.Position)+uint64(s.Length) > uint64(s.BundleSize) ||
		s.BundleSize > MaxBundleSize {
		return Stub{}, fmt.Errorf("%w: a stub for %d bytes at position %d of a bundle with %d",
			ErrMalformed, s.Length, s.Position, s.BundleSize)
	}
	return s, nil
}

// MaxBundleSize bounds the bytes that a stub or an object can make a reader allocate. Real bundles are much smaller.
const MaxBundleSize = 64 << 20

// Length returns the length of an encoded batch or, for a stub, that of the batch for which it stands.
func Length(body []byte) int {
	if !IsStub(body) {
		return len(body)
	}
	s, err := ParseStub(body)
	if err != nil {
		return len(body)
	}
	return int(s.Length)
}

// SameHeader reports whether a batch has the header that an encoded stub promises. Both must have at least HeaderSize
// bytes.
func SameHeader(stub, body []byte) bool {
	return stub[0]&^stubFlag == body[0] && bytes.Equal(stub[1:HeaderSize], body[1:HeaderSize])
}
