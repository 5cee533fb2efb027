package batch

import (
	"bytes"
	"encoding/binary"
	"io"
	"slices"
	"sync"

	"github.com/klauspost/compress/gzip"
)

// gzipWriter is a gzip encoder with its output buffer. They are pooled together to avoid allocations.
type gzipWriter struct {
	z   *gzip.Writer
	out bytes.Buffer
}

// gzipReader is a gzip decoder with its input. They are pooled together to avoid allocations.
type gzipReader struct {
	z    gzip.Reader
	src  bytes.Reader
	more [1]byte // for reading past the end, which verifies the checksum
}

var (
	gzipWriters = sync.Pool{New: func() any { return &gzipWriter{z: gzip.NewWriter(nil)} }}
	gzipReaders = sync.Pool{New: func() any { return new(gzipReader) }}
)

// appendGzip compresses src with gzip, and appends the result to dst.
func appendGzip(dst, src []byte) ([]byte, error) {
	w := gzipWriters.Get().(*gzipWriter)
	defer gzipWriters.Put(w)
	w.out = *bytes.NewBuffer(dst)
	w.z.Reset(&w.out)
	_, err := w.z.Write(src)
	if err == nil {
		err = w.z.Close()
	}
	out := w.out.Bytes()
	// The pooled writer must not keep the caller's buffer.
	w.out = bytes.Buffer{}
	return out, err
}

// minGzip is the length of the smallest gzip file. gzipRatio is the maximum number of bytes that one compressed byte
// can stand for.
const (
	minGzip   = 18
	gzipRatio = 1032
)

// gzipSize returns the decompressed size that the gzip trailer of src declares, unless that size is impossible.
func gzipSize(src []byte) (int64, error) {
	if len(src) < minGzip {
		return 0, badData(CodecGzip, io.ErrUnexpectedEOF)
	}
	// The trailer has the size modulo 4 GiB. Limits are below 4 GiB, so a valid size is exact. The reader verifies it.
	size := int64(binary.LittleEndian.Uint32(src[len(src)-4:]))
	if size > int64(len(src))*gzipRatio {
		return 0, badData(CodecGzip, "claims more bytes than it can contain")
	}
	return size, nil
}

// readGzip decompresses src, a single gzip member, and appends the result to dst. It fails above limit bytes.
func readGzip(dst, src []byte, limit int) ([]byte, error) {
	size, err := gzipSize(src)
	if err != nil {
		return nil, err
	}
	if size > int64(limit) {
		return nil, tooLarge(CodecGzip, limit)
	}
	r := gzipReaders.Get().(*gzipReader)
	defer func() {
		r.src.Reset(nil)
		r.z.Header = gzip.Header{}
		gzipReaders.Put(r)
	}()
	r.src.Reset(src)
	if err := r.z.Reset(&r.src); err != nil {
		return nil, badData(CodecGzip, err)
	}
	r.z.Multistream(false)
	start := len(dst)
	dst = slices.Grow(dst, int(size))[:start+int(size)]
	if _, err := io.ReadFull(&r.z, dst[start:]); err != nil {
		return nil, badData(CodecGzip, err)
	}
	// The reader verifies the checksum only when it is asked to read past the last byte.
	if n, err := r.z.Read(r.more[:]); n > 0 || err != io.EOF {
		return nil, badData(CodecGzip, "size or checksum differs")
	}
	if r.src.Len() > 0 {
		return nil, badData(CodecGzip, "bytes after the end")
	}
	return dst, nil
}
