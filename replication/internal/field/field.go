// Package field reads and writes the fields of messages, states and control entries. FORMAT.md describes their bytes.
package field

import (
	"encoding/binary"
	"fmt"
	"math"
)

// AppendUvarints appends numbers of variable length.
func AppendUvarints(b []byte, values ...uint64) []byte {
	for _, v := range values {
		b = binary.AppendUvarint(b, v)
	}
	return b
}

// Reader decodes binary fields in order. Numbers of fixed length are little-endian. After the first error, all fields
// read as zero and no bytes are left, so a decoder needs to check for an error only once, at the end.
type Reader struct {
	rest   []byte
	length int // of all fields
	err    error
}

// NewReader returns a reader of b.
func NewReader(b []byte) Reader { return Reader{rest: b, length: len(b)} }

// Fail records a decoding error, unless there is an earlier one, and discards the remaining bytes.
func (r *Reader) Fail(reason string) {
	if r.err == nil {
		r.err = fmt.Errorf("%s, after %d bytes of fields", reason, r.length-len(r.rest))
	}
	r.rest = nil
}

// Failed reports whether there was a decoding error.
func (r *Reader) Failed() bool { return r.err != nil }

// Len returns the number of bytes that are left.
func (r *Reader) Len() int { return len(r.rest) }

// End returns the first decoding error, or nil. Unread bytes count as an error.
func (r *Reader) End() error {
	if len(r.rest) > 0 {
		r.Fail("extra bytes at its end")
	}
	return r.err
}

// Bytes reads n bytes, and does not copy them. It returns nil if fewer are left.
func (r *Reader) Bytes(n uint64) []byte {
	if n > uint64(len(r.rest)) {
		r.Fail("it ends in a field")
		return nil
	}
	b := r.rest[:n:n]
	r.rest = r.rest[n:]
	return b
}

// zeros is what a Reader decodes fixed-length numbers from after an error.
var zeros [8]byte

// fixed reads the n bytes of a fixed-length number, or returns zeros if fewer are left.
func (r *Reader) fixed(n uint64) []byte {
	if b := r.Bytes(n); b != nil {
		return b
	}
	return zeros[:]
}

// Byte reads one byte.
func (r *Reader) Byte() byte { return r.fixed(1)[0] }

// Uint16 reads a number of 2 bytes.
func (r *Reader) Uint16() uint16 { return binary.LittleEndian.Uint16(r.fixed(2)) }

// Uint32 reads a number of 4 bytes.
func (r *Reader) Uint32() uint32 { return binary.LittleEndian.Uint32(r.fixed(4)) }

// Uint64 reads a number of 8 bytes.
func (r *Reader) Uint64() uint64 { return binary.LittleEndian.Uint64(r.fixed(8)) }

// Bool reads a byte that must be 0 or 1.
func (r *Reader) Bool() bool {
	v := r.Byte()
	if v > 1 {
		r.Fail("a flag is neither 0 nor 1")
	}
	return v == 1
}

// Uvarint reads a number of variable length, which must have its shortest encoding.
func (r *Reader) Uvarint() uint64 { return r.UvarintUpTo(math.MaxUint64) }

// UvarintUpTo reads a number of variable length, which must have its shortest encoding, and be at most limit.
func (r *Reader) UvarintUpTo(limit uint64) uint64 {
	v, n := binary.Uvarint(r.rest)
	switch {
	case n <= 0 || v > limit:
		r.Fail("a number is incomplete or too large")
		return 0
	case n > 1 && r.rest[n-1] == 0:
		r.Fail("a number is not in its shortest encoding")
		return 0
	}
	r.rest = r.rest[n:]
	return v
}

// AppendBool appends v as one byte, which is 0 or 1.
func AppendBool(b []byte, v bool) []byte {
	if v {
		return append(b, 1)
	}
	return append(b, 0)
}
