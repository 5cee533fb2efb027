package batch

import (
	"io"
	"slices"
	"sync"

	"github.com/klauspost/compress/zstd"
)

// zstdMaxWindow is the largest window that Kafka's clients read, the default of the zstd library. The decoder allocates
// no window, because it uses the output as the window.
const zstdMaxWindow = 128 << 20

// zstdBlock is the size of the largest block. zstdSlack is the extra capacity that the decoder needs to copy 32 bytes
// at a time. With less, it falls back to slower code.
const (
	zstdBlock = 128 << 10
	zstdSlack = 32
)

// zstdWindow is the encoder's usual window size. Input of more than twice that size uses zstdLongWindow, the largest
// window of zstd's ordinary levels. Otherwise a batch could grow tenfold when compaction recompresses it.
const (
	zstdWindow     = 1 << 20
	zstdLongWindow = 8 << 20
)

// The pools contain encoders and decoders. Creating one fails only if an option is invalid, and the options are
// constant.
var (
	zstdWriters     = sync.Pool{New: func() any { return newZstdWriter(zstdWindow, zstd.SpeedDefault) }}
	longZstdWriters = sync.Pool{New: func() any { return newZstdWriter(zstdLongWindow, zstd.SpeedBetterCompression) }}
	zstdReaders     = sync.Pool{New: func() any {
		z, _ := zstd.NewReader(nil, zstd.WithDecoderConcurrency(1), zstd.WithDecoderLowmem(true),
			zstd.WithDecoderMaxWindow(zstdMaxWindow), zstd.WithDecodeAllCapLimit(true))
		return z
	}}
)

func newZstdWriter(window int, level zstd.EncoderLevel) *zstd.Encoder {
	// The batch has a checksum, so the frame needs none, as in the Java client.
	z, _ := zstd.NewWriter(nil, zstd.WithEncoderConcurrency(1), zstd.WithEncoderCRC(false),
		zstd.WithEncoderLevel(level), zstd.WithWindowSize(window), zstd.WithLowerEncoderMem(true))
	return z
}

// appendZstd compresses src with Zstandard, and appends the result to dst. Large input gets a longer window, so that
// distant repetitions still compress.
func appendZstd(dst, src []byte) []byte {
	writers := &zstdWriters
	if len(src) > 2*zstdWindow {
		writers = &longZstdWriters
	}
	z := writers.Get().(*zstd.Encoder)
	defer writers.Put(z)
	return z.EncodeAll(src, dst)
}

// readZstd decompresses src, a single Zstandard frame, and appends the result to dst. It fails above limit bytes.
func readZstd(dst, src []byte, limit int) ([]byte, error) {
	least, most, err := zstdSize(src)
	if err != nil {
		return nil, err
	}
	if least > int64(limit) {
		return nil, tooLarge(CodecZstd, limit)
	}
	maxSize := int(min(most, int64(limit)))
	if least < most && maxSize <= maxScratch {
		// Only a bound of the size is known, and it may be far too large for a small frame. Decode into a scratch
		// buffer, and grow dst by the actual size.
		s := getScratch()
		defer s.put()
		s.b = slices.Grow(s.b[:0], maxSize+zstdSlack)
		out, err := decodeZstd(s.b, src, maxSize, limit)
		if err != nil {
			return nil, err
		}
		return append(dst, out...), nil
	}
	start := len(dst)
	dst = slices.Grow(dst, maxSize+zstdSlack)
	out, err := decodeZstd(dst[start:start], src, maxSize, limit)
	if err != nil {
		return nil, err
	}
	return dst[:start+len(out)], nil
}

// decodeZstd decodes src into dst, an empty slice with a capacity of at least maxSize+zstdSlack. maxSize is the most
// output to expect. Output that exceeds limit is reported as ErrTooLarge, and other failures as ErrMalformed.
func decodeZstd(dst, src []byte, maxSize, limit int) ([]byte, error) {
	z := zstdReaders.Get().(*zstd.Decoder)
	defer zstdReaders.Put(z)
	out, err := z.DecodeAll(src, dst[:0:maxSize+zstdSlack])
	// The decoder returns the same errors for a block that does not fit and for an invalid one. If the output so far is
	// within one block of the limit, assume that the next block did not fit.
	full := err != nil && maxSize == limit && len(out) > maxSize-zstdBlock
	switch {
	case full, err == nil && len(out) > limit:
		return nil, tooLarge(CodecZstd, limit)
	case err != nil:
		return nil, badData(CodecZstd, err)
	}
	return out, nil
}

// zstdSize returns bounds of the decompressed size of src, a single frame. The bounds are equal if the frame states its
// size. Otherwise they follow from its blocks.
func zstdSize(src []byte) (least, most int64, err error) {
	var h zstd.Header
	rest, err := h.DecodeAndStrip(src)
	if err != nil {
		return 0, 0, badData(CodecZstd, err)
	}
	if h.Skippable || h.DictionaryID != 0 {
		return 0, 0, badData(CodecZstd, "a skippable frame or a dictionary")
	}
	block := int64(zstdBlock)
	if !h.SingleSegment {
		block = int64(min(zstdBlock, h.WindowSize))
	}
	for last := false; !last; {
		if len(rest) < 3 {
			return 0, 0, badData(CodecZstd, io.ErrUnexpectedEOF)
		}
		// A block's 3-byte header has a last-block flag in bit 0, the type in bits 1 and 2, and then the size.
		header := int64(rest[0]) | int64(rest[1])<<8 | int64(rest[2])<<16
		last = header&1 != 0
		n := header >> 3
		switch header >> 1 & 3 {
		case 0: // raw
			least, most = least+n, most+n
		case 1: // one byte, repeated
			least, most = least+n, most+n
			n = 1
		default: // compressed, or reserved, which the decoder rejects
			most += block
		}
		if n > int64(len(rest)-3) {
			return 0, 0, badData(CodecZstd, io.ErrUnexpectedEOF)
		}
		rest = rest[3+n:]
	}
	if h.HasCheckSum {
		rest = rest[min(4, len(rest)):] // the decoder notices if it is too short
	}
	if len(rest) > 0 {
		return 0, 0, badData(CodecZstd, "bytes after the end")
	}
	if h.HasFCS {
		// The frame states its content size.
		if h.FrameContentSize > uint64(most) {
			return 0, 0, badData(CodecZstd, "claims more bytes than it can contain")
		}
		least, most = int64(h.FrameContentSize), int64(h.FrameContentSize)
	}
	return least, most, nil
}
