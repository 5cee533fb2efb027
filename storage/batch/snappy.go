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
	block := s2.EncodeSnappy(dst[start:cap(dst)], src) // encodes directly into dst, which has enough capacity
	return dst[:start+len(block)]
}

// eachSnappyBlock calls visit for each snappy block of src, and stops at the first error. src is either a single block,
// or in the Java client's "xerial" format: a header, and then blocks that each follow their 4-byte length.
func eachSnappyBlock(src []byte, visit func(block []byte) error) error {
	if !bytes.HasPrefix(src, []byte(xerialMagic)) {
		return visit(src)
	}
	for at := xerialHeader; at != len(src); {
		if at > len(src)-4 || int64(binary.BigEndian.Uint32(src[at:])) > int64(len(src)-at-4) {
			return badData(CodecSnappy, io.ErrUnexpectedEOF)
		}
		next := at + 4 + int(binary.BigEndian.Uint32(src[at:]))
		if err := visit(src[at+4 : next]); err != nil {
			return err
		}
		at = next
	}
	return nil
}

// snappyRatio is an upper bound on snappy's compression ratio. At best, an instruction of 3 bytes copies 64 bytes of
// earlier output, and 64/3 rounds up to 22.
const snappyRatio = 22

// snappySize returns the total decompressed size that the snappy blocks in src declare. It fails above limit bytes.
func snappySize(src []byte, limit int) (total int, err error) {
	err = eachSnappyBlock(src, func(block []byte) error {
		size, err := s2.DecodedLen(block)
		switch {
		case err != nil:
			return badData(CodecSnappy, err)
		case size <= limit && int64(size) > int64(len(block))*snappyRatio:
			return badData(CodecSnappy, "claims more bytes than it can contain")
		case size > limit-total:
			return tooLarge(CodecSnappy, limit)
		}
		total += size
		return nil
	})
	if err != nil {
		return 0, err
	}
	return total, nil
}

// readSnappy decompresses src and appends the result to dst. It uses the strict decoder, because the default one
// accepts blocks that Kafka's clients cannot read.
func readSnappy(dst, src []byte, limit int) ([]byte, error) {
	total, err := snappySize(src, limit)
	if err != nil {
		return nil, err
	}
	dst = slices.Grow(dst, total)
	err = eachSnappyBlock(src, func(block []byte) error {
		size, _ := s2.DecodedLen(block) // snappySize has checked it
		start, end := len(dst), len(dst)+size
		dst = dst[:end]
		if _, err := snappy.DecodeStrict(dst[start:end:end], block); err != nil {
			return badData(CodecSnappy, err)
		}
		return nil
	})
	return dst, err
}
