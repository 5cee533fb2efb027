package batch

import (
	"encoding/binary"
	"math/bits"
)

// The decoding functions take a position in b, and return the position after the bytes that they read. They return a
// negative position on an error, and also when they are given one, so callers need to check only once per record.

// varint decodes the zigzag varint at b[at:]. It returns the value and the position after it, or -1 on an error.
func varint(b []byte, at int) (int64, int) {
	if at < 0 || at >= len(b) {
		return 0, -1
	}
	b = b[at:]
	if b[0] < 0x80 {
		return unzigzag(uint64(b[0])), at + 1
	}
	if len(b) >= 2 && b[1] < 0x80 {
		return unzigzag(uint64(b[0]&0x7f) | uint64(b[1])<<7), at + 2
	}
	if v, n := binary.Varint(b); n > 0 {
		return v, at + n
	}
	return 0, -1
}

// A short varint has one or two bytes. Nearly all varints in a batch are short. Several of them fit in a word and are
// decoded from it.

// notShort is the bit length that shortVarint returns for a varint of more than two bytes. Three valid lengths add up
// to at most 48, so callers can check three varints at once by comparing the sum with notShort.
const notShort = 64

// shortVarint decodes a one- or two-byte varint from the low bytes of w, and returns it with its length in bits. For a
// longer varint, the length is notShort.
func shortVarint(w uint64) (u uint64, length uint) {
	if w&0x80 == 0 {
		return w & 0x7f, 8
	}
	if w&0x8000 == 0 {
		// Join the low 7 bits of both bytes. The shift closes the gap that the first byte's continuation bit leaves.
		return w&0x7f | w>>1&0x3f80, 16
	}
	return 0, notShort
}

// unzigzag decodes a zigzag-encoded integer: 0, 1, 2, 3 become 0, -1, 1, -2.
func unzigzag(u uint64) int64 { return int64(u>>1) ^ -int64(u&1) }

// varintSize returns the length in bytes of v as a zigzag varint, which stores 7 bits in each byte.
func varintSize(v int64) int {
	u := uint64(v)<<1 ^ uint64(v>>63)
	// For 1 to 64 bits, (bits*9 + 64) / 64 equals bits/7 rounded up, and needs no division.
	return (bits.Len64(u|1)*9 + 64) >> 6
}

// nullLength is the length with which Kafka's record format encodes a null key or value.
const nullLength = -1

// field reads the length-prefixed bytes at b[at:], which are nil for a null field. It also returns the position after
// them, or -1 on an error.
func field(b []byte, at int) ([]byte, int) {
	n, at := varint(b, at)
	if at < 0 || n > int64(len(b)-at) || n < nullLength {
		return nil, -1
	}
	if n < 0 {
		return nil, at
	}
	end := at + int(n)
	return b[at:end:end], end
}
