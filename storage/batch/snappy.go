package batch

import (
	"bytes"
	"encoding/binary"
	"io"
	"slices"

	"github.com/klauspost/compress/s2"
	"github.com/klauspost/compress/snappy"
)

// The Java client writes several snappy blocks in a framing that begins with xerialMagic, which no snappy block begins
// with. Two 32-bit numbers follow: the version, and the lowest version that can read it. Then come the blocks, each
// with its length before it.
const (
	xerialMagic  = "\x82SNAPPY\x00"
	xerialHeader = len(xerialMagic) + 8
)

func appendSnappy(dst, src []byte) []byte {
	start := len(dst)
	dst = slices.Grow(dst, s2.MaxEncodedLen(len(src)))
	block := s2.EncodeSnappy(dst[start:cap(dst)], src) // in place, because there is room
	return dst[:start+len(block)]
}

// snappyTotal returns the decompressed size that all blocks of src state.
func snappyTotal(src []byte, limit int) (total int, err error) {
	if !bytes.HasPrefix(src, []byte(xerialMagic)) {
		return snappySize(src, limit)
	}
	for at := xerialHeader; at != len(src); {
		_, size, next, err := xerialBlock(src, at, limit)
		if err != nil {
			return 0, err
		}
		if total += size; total > limit {
			return 0, tooLarge(CodecSnappy, limit)
		}
		at = next
	}
	return total, nil
}

func readSnappy(dst, src []byte, limit int) ([]byte, error) {
	total, err := snappyTotal(src, limit)
	if err != nil {
		return nil, err
	}
	dst = slices.Grow(dst, total)
	if !bytes.HasPrefix(src, []byte(xerialMagic)) {
		return readSnappyBlock(dst, src, total)
	}
	for at := xerialHeader; at != len(src); {
		block, size, next, err := xerialBlock(src, at, limit)
		if err != nil {
			return nil, err
		}
		if dst, err = readSnappyBlock(dst, block, size); err != nil {
			return nil, err
		}
		at = next
	}
	return dst, nil
}

// xerialBlock returns the block whose length is at src[at:], the decompressed size that it states, and the position of
// the next block.
func xerialBlock(src []byte, at, limit int) (block []byte, size, next int, err error) {
	if at > len(src)-4 {
		return nil, 0, 0, badData(CodecSnappy, io.ErrUnexpectedEOF)
	}
	n := int64(binary.BigEndian.Uint32(src[at:]))
	at += 4
	if n > int64(len(src)-at) {
		return nil, 0, 0, badData(CodecSnappy, io.ErrUnexpectedEOF)
	}
	next = at + int(n)
	block = src[at:next]
	size, err = snappySize(block, limit)
	return block, size, next, err
}

// snappyRatio is the maximum number of bytes that one compressed byte can stand for, rounded up: a copy of 64 bytes
// takes 3.
const snappyRatio = 22

// snappySize returns the decompressed size that a block states.
func snappySize(block []byte, limit int) (int, error) {
	size, err := s2.DecodedLen(block)
	if err != nil {
		return 0, badData(CodecSnappy, err)
	}
	if size > limit {
		return 0, tooLarge(CodecSnappy, limit)
	}
	if int64(size) > int64(len(block))*snappyRatio {
		return 0, badData(CodecSnappy, "claims more bytes than it can contain")
	}
	return size, nil
}

// readSnappyBlock appends the size decompressed bytes of a block to dst, which must have room for them. It uses the
// strict decoder, because the default one accepts blocks that other clients cannot read.
func readSnappyBlock(dst, block []byte, size int) ([]byte, error) {
	start := len(dst)
	end := start + size
	if _, err := snappy.DecodeStrict(dst[start:end:end], block); err != nil {
		return nil, badData(CodecSnappy, err)
	}
	return dst[:end], nil
}
