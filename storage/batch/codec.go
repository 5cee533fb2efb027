package batch

import (
	"fmt"
	"math"
	"slices"
	"sync"
)

// Codec is a compression algorithm, with its number in the attributes of a Kafka batch.
type Codec uint8

// Kafka's codecs. All records of a batch are compressed together, as one gzip file, snappy block, LZ4 frame or
// Zstandard frame. Batches with several snappy blocks, which the Java client writes, can be read.
const (
	CodecNone Codec = iota
	CodecGzip
	CodecSnappy
	CodecLZ4
	CodecZstd
)

var codecNames = [...]string{"none", "gzip", "snappy", "lz4", "zstd"}

// String returns the codec's name in Kafka's configuration: none, gzip, snappy, lz4 or zstd.
func (c Codec) String() string {
	if int(c) < len(codecNames) {
		return codecNames[c]
	}
	return fmt.Sprintf("codec %d", uint8(c))
}

// ParseCodec returns the codec with the given name. The error wraps ErrUnsupported.
func ParseCodec(name string) (Codec, error) {
	if i := slices.Index(codecNames[:], name); i >= 0 {
		return Codec(i), nil
	}
	return CodecNone, fmt.Errorf("%w: compression %q: must be one of %q", ErrUnsupported, name, codecNames)
}

// maxSection is the maximum size in bytes of all records of a batch, compressed or not. Kafka's lengths have 32 bits.
const maxSection = math.MaxInt32

// AppendCompressed is like Append, and compresses the records with codec, unless that would not make them smaller. On
// an error it returns dst unchanged. The error wraps ErrUnsupported if the codec is unknown, and ErrTooLarge if the
// records take more than 2 GiB.
func AppendCompressed(dst []byte, records []Record, now int64, codec Codec) ([]byte, error) {
	if codec == CodecNone || len(records) == 0 {
		return Append(dst, records, now), nil
	}
	s := getScratch()
	defer s.put()
	s.b = Append(s.b[:0], records, now)
	return Compress(dst, s.b, codec)
}

// Compress appends a compressed copy of body, an uncompressed batch, to dst. The copy stays uncompressed if codec would
// not make it smaller. Errors are as for [AppendCompressed].
func Compress(dst, body []byte, codec Codec) ([]byte, error) {
	if codec > CodecZstd {
		return dst, fmt.Errorf("%w: %v", ErrUnsupported, codec)
	}
	if codec == CodecNone {
		return append(dst, body...), nil
	}
	plain := body[HeaderSize:]
	if len(plain) > maxSection {
		return dst, fmt.Errorf("%w: %d bytes of records", ErrTooLarge, len(plain))
	}
	start := len(dst)
	out := append(dst, body[:HeaderSize]...)
	out, err := compress(out, plain, codec)
	if err != nil {
		return dst, err
	}
	if len(out)-start-HeaderSize >= len(plain) {
		return append(out[:start+HeaderSize], plain...), nil
	}
	out[start+flagsPos] |= byte(codec)
	return out, nil
}

// Decompress appends the uncompressed form of body to dst, and returns the result. An uncompressed body is copied,
// whatever its length. The free capacity of dst must not overlap body.
//
// On an error Decompress returns dst unchanged. The error wraps ErrTooLarge if the records take more than limit bytes,
// ErrMalformed if they cannot be decompressed, or is ParseHeader's.
//
// Decompress does not trust the sizes in the body. It allocates at most limit bytes, and a few MiB that later calls
// reuse. The exception is a Zstandard frame that does not state its size: if it exceeds limit, the decoder may allocate
// another 1.25 times limit.
func Decompress(dst, body []byte, limit int) ([]byte, error) {
	h, err := ParseHeader(body)
	if err != nil {
		return dst, err
	}
	if IsStub(body) {
		return dst, ErrStub
	}
	if h.Codec() == CodecNone {
		return append(dst, body...), nil
	}
	start := len(dst)
	out := append(dst, body[:HeaderSize]...)
	if out, err = decompress(out, body[HeaderSize:], h.Codec(), limit); err != nil {
		return dst, err
	}
	// Clear the codec in the copy's attributes.
	out[start+flagsPos] &^= attrCodecMask
	return out, nil
}

// DecompressedSize returns how many bytes [Decompress] and [Check] allocate for the records of body with this limit,
// without decompressing them. It is 0 if they are not compressed, or so malformed that nothing is allocated.
func DecompressedSize(body []byte, limit int) int {
	h, err := ParseHeader(body)
	if err != nil || IsStub(body) {
		return 0
	}
	var size int64
	switch src := body[HeaderSize:]; h.Codec() {
	case CodecNone:
	case CodecGzip:
		size, _ = gzipSize(src)
	case CodecSnappy:
		n, _ := snappySize(src, limit)
		size = int64(n)
	case CodecLZ4:
		if f, blocks, err := parseLZ4(src); err == nil {
			size, _ = f.maxDecompressedSize(blocks)
		}
	default:
		_, size, _ = zstdSize(src)
	}
	return int(min(size, int64(limit)))
}

// compress appends the compressed form of src to dst.
func compress(dst, src []byte, codec Codec) ([]byte, error) {
	switch codec {
	case CodecGzip:
		return appendGzip(dst, src)
	case CodecSnappy:
		return appendSnappy(dst, src), nil
	case CodecLZ4:
		return appendLZ4(dst, src)
	default:
		return appendZstd(dst, src), nil
	}
}

// decompress appends the decompressed form of src to dst, at most limit bytes.
//
// src must be exactly one gzip member, or one LZ4 or Zstandard frame, because some Kafka clients read no more than one.
// The decompressed size is therefore known or bounded in advance, and dst grows only once.
func decompress(dst, src []byte, codec Codec, limit int) ([]byte, error) {
	limit = min(max(limit, 0), maxSection)
	switch codec {
	case CodecGzip:
		return readGzip(dst, src, limit)
	case CodecSnappy:
		return readSnappy(dst, src, limit)
	case CodecLZ4:
		return readLZ4(dst, src, limit)
	default:
		return readZstd(dst, src, limit)
	}
}

// tooLarge is the error for records that take more than limit bytes.
func tooLarge(codec Codec, limit int) error {
	return fmt.Errorf("%w: %v records of more than %d bytes", ErrTooLarge, codec, limit)
}

// badData is the error for bytes that cannot be decompressed.
func badData(codec Codec, reason any) error {
	return fmt.Errorf("%w: %v: %v", ErrMalformed, codec, reason)
}

// scratch is a pooled temporary buffer for compression and decompression.
type scratch struct{ b []byte }

// maxScratch is the largest buffer capacity that is returned to the pool, so that a rare huge batch pins no memory.
const maxScratch = 4 << 20

var scratches = sync.Pool{New: func() any { return new(scratch) }}

func getScratch() *scratch { return scratches.Get().(*scratch) }

// put returns the buffer to the pool, unless it has grown too large to keep.
func (s *scratch) put() {
	if cap(s.b) <= maxScratch {
		scratches.Put(s)
	}
}
