package batch

import (
	"encoding/binary"
	"io"
	"math/bits"
	"slices"

	"github.com/pierrec/lz4/v4"
)

// An LZ4 frame consists of the magic number, two bytes of flags, optionally the content's size, a checksum of the
// header, the blocks, each with its length before it, the length 0, and optionally the content's checksum. This file
// reads and writes frames itself, because the library's reader and writer copy all data through buffers of up to 4 MiB.
const (
	lz4Magic = 0x184d2204

	lz4Version     = 0x40 // its mask is 0xc0
	lz4Independent = 0x20
	lz4BlockSum    = 0x10
	lz4ContentSize = 0x08
	lz4ContentSum  = 0x04

	lz4MinBlock = 64 << 10
	lz4Stored   = 1 << 31 // bit of a block's length: the block is not compressed
	lz4Ratio    = 255     // maximum number of bytes that one compressed byte can stand for
)

// lz4Header is the header of the frames that this package writes, like the Java client's: version 1, independent blocks
// of up to 64 KiB, no checksums.
const lz4Header = "\x04\x22\x4d\x18" + "\x60\x40" + "\x82"

// appendLZ4 compresses src as one LZ4 frame, and appends it to dst. Each block is preceded by its 4-byte length, and a
// length of 0 ends the frame.
func appendLZ4(dst, src []byte) ([]byte, error) {
	le := binary.LittleEndian
	dst = append(dst, lz4Header...)
	for len(src) > 0 {
		block := src[:min(len(src), lz4MinBlock)]
		src = src[len(block):]
		at := len(dst) + 4
		dst = slices.Grow(dst, 4+len(block))[:at+len(block)]
		// CompressBlock returns 0 if the compressed block does not fit, that is if compression would make it larger.
		n, err := lz4.CompressBlock(block, dst[at:], nil)
		if err != nil {
			return nil, err
		}
		if n == 0 || n >= len(block) {
			// Store the block uncompressed.
			n = copy(dst[at:], block)
			le.PutUint32(dst[at-4:], uint32(n)|lz4Stored)
		} else {
			le.PutUint32(dst[at-4:], uint32(n))
		}
		dst = dst[:at+n]
	}
	return le.AppendUint32(dst, 0), nil
}

// lz4Frame has the fields of a frame's header.
type lz4Frame struct {
	blockMax    int   // maximum size of a decompressed block
	blockSum    bool  // each block is followed by a checksum
	contentSum  bool  // the frame ends with a checksum of its content
	contentSize int64 // of the content; -1 if unknown
}

// parseLZ4 decodes the header of an LZ4 frame, and returns the bytes after it.
func parseLZ4(src []byte) (f lz4Frame, rest []byte, err error) {
	le := binary.LittleEndian
	if len(src) < len(lz4Header) {
		return f, nil, badData(CodecLZ4, io.ErrUnexpectedEOF)
	}
	// The size codes 4 to 7 stand for maximum block sizes of 64 KiB, 256 KiB, 1 MiB and 4 MiB.
	sizeCode := src[5] >> 4
	flags := src[4]
	// Kafka's clients cannot read frames with reserved bits, a dictionary, other block sizes, or blocks that refer to
	// earlier ones.
	const optionalFlags = lz4BlockSum | lz4ContentSize | lz4ContentSum
	validFlags := flags&^optionalFlags == lz4Version|lz4Independent
	validBlockSize := 4 <= sizeCode && sizeCode <= 7 && src[5]&0x0f == 0
	if le.Uint32(src) != lz4Magic || !validFlags || !validBlockSize {
		return f, nil, badData(CodecLZ4, "not a frame of independent blocks")
	}
	f = lz4Frame{
		blockMax:    1 << (8 + 2*sizeCode),
		blockSum:    flags&lz4BlockSum != 0,
		contentSum:  flags&lz4ContentSum != 0,
		contentSize: -1,
	}
	// The magic number and the flags take 6 bytes. An optional content size and a one-byte checksum follow.
	end := 6
	if flags&lz4ContentSize != 0 {
		end += 8
		if len(src) <= end {
			return f, nil, badData(CodecLZ4, io.ErrUnexpectedEOF)
		}
		if f.contentSize = int64(le.Uint64(src[6:])); f.contentSize < 0 {
			return f, nil, badData(CodecLZ4, "claims more bytes than it can contain")
		}
	}
	if src[end] != byte(xxh32(src[4:end])>>8) {
		return f, nil, badData(CodecLZ4, "header checksum does not match")
	}
	return f, src[end+1:], nil
}

// nextBlock returns the first LZ4 block of b, and the bytes after it. stored is true if the block is not compressed. An
// empty block marks the end of the blocks.
func (f *lz4Frame) nextBlock(b []byte) (block []byte, stored bool, rest []byte, err error) {
	le := binary.LittleEndian
	if len(b) < 4 {
		return nil, false, nil, badData(CodecLZ4, io.ErrUnexpectedEOF)
	}
	head := le.Uint32(b)
	if head == 0 {
		return nil, false, b[4:], nil
	}
	n := int64(head &^ lz4Stored)
	stored = head&lz4Stored != 0
	end := 4 + n
	if f.blockSum {
		end += 4
	}
	if n == 0 || n > int64(f.blockMax) || end > int64(len(b)) {
		return nil, false, nil, badData(CodecLZ4, "bad block length")
	}
	block = b[4 : 4+n]
	return block, stored, b[end:], nil
}

// maxDecompressedSize returns an upper bound on the decompressed size of the LZ4 blocks in b. It fails if anything
// other than the content checksum follows them.
func (f *lz4Frame) maxDecompressedSize(b []byte) (int64, error) {
	total := int64(0)
	for {
		block, stored, rest, err := f.nextBlock(b)
		if err != nil {
			return 0, err
		}
		b = rest
		switch {
		case len(block) == 0: // the end of the blocks
			checksumBytes := 0
			if f.contentSum {
				checksumBytes = 4
			}
			if len(b) != checksumBytes {
				return 0, badData(CodecLZ4, "frame is too long or too short")
			}
			return total, nil
		case stored:
			total += int64(len(block))
		default:
			total += min(int64(f.blockMax), int64(len(block))*lz4Ratio)
		}
	}
}

// readLZ4 decompresses src, a single LZ4 frame, and appends the result to dst. It fails above limit bytes.
func readLZ4(dst, src []byte, limit int) ([]byte, error) {
	le := binary.LittleEndian
	f, b, err := parseLZ4(src)
	if err != nil {
		return nil, err
	}
	maxSize, err := f.maxDecompressedSize(b)
	if err != nil {
		return nil, err
	}
	if f.contentSize > maxSize {
		return nil, badData(CodecLZ4, "claims more bytes than it can contain")
	}
	if f.contentSize >= 0 {
		maxSize = f.contentSize
	}
	if f.contentSize > int64(limit) {
		return nil, tooLarge(CodecLZ4, limit)
	}
	start := len(dst)
	end := start + int(min(maxSize, int64(limit)))
	dst = slices.Grow(dst, end-start)
	for {
		block, stored, rest, err := f.nextBlock(b)
		if err != nil {
			return nil, err
		}
		if len(block) == 0 {
			b = rest
			break
		}
		if f.blockSum && le.Uint32(b[4+len(block):]) != xxh32(block) {
			return nil, badData(CodecLZ4, "block checksum does not match")
		}
		b = rest
		to := dst[len(dst):min(len(dst)+f.blockMax, end)]
		n, ok := readLZ4Block(to, block, stored)
		switch {
		case !ok && len(to) < f.blockMax && maxSize > int64(limit):
			// The limit has shortened the output buffer, so assume that the block did not fit.
			return nil, tooLarge(CodecLZ4, limit)
		case !ok:
			return nil, badData(CodecLZ4, "bad block")
		}
		dst = dst[:len(dst)+n]
	}
	if f.contentSize >= 0 && int64(len(dst)-start) != f.contentSize {
		return nil, badData(CodecLZ4, "size does not match")
	}
	if f.contentSum && le.Uint32(b) != xxh32(dst[start:]) {
		return nil, badData(CodecLZ4, "checksum does not match")
	}
	return dst, nil
}

// readLZ4Block decompresses a block into dst and returns its size, or false if the block is invalid or does not fit.
func readLZ4Block(dst, block []byte, stored bool) (int, bool) {
	if stored {
		// The block is not compressed.
		return copy(dst, block), len(block) <= len(dst)
	}
	n, err := lz4.UncompressBlock(block, dst)
	return n, err == nil
}

// xxh32 returns the 32-bit xxHash of b with seed 0, which is the checksum in LZ4 frames.
func xxh32(b []byte) uint32 {
	const p1, p2, p3, p4, p5 = 2654435761, 2246822519, 3266489917, 668265263, 374761393
	le := binary.LittleEndian
	h := uint32(p5)
	n := uint32(len(b))
	if len(b) >= 16 {
		v := [4]uint32{(p1 + p2) & 0xffffffff, p2, 0, -p1 & 0xffffffff}
		for ; len(b) >= 16; b = b[16:] {
			for i := range v {
				v[i] = bits.RotateLeft32(v[i]+le.Uint32(b[4*i:])*p2, 13) * p1
			}
		}
		h = bits.RotateLeft32(v[0], 1) + bits.RotateLeft32(v[1], 7) +
			bits.RotateLeft32(v[2], 12) + bits.RotateLeft32(v[3], 18)
	}
	h += n
	for ; len(b) >= 4; b = b[4:] {
		h = bits.RotateLeft32(h+le.Uint32(b)*p3, 17) * p4
	}
	for _, c := range b {
		h = bits.RotateLeft32(h+uint32(c)*p5, 11) * p1
	}
	h = (h ^ h>>15) * p2
	h = (h ^ h>>13) * p3
	return h ^ h>>16
}
