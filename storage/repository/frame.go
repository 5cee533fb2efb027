package repository

import (
	"context"
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"math"

	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/bucket"
)

// TieredHeader is the header of a batch in a tiered object. It has its own checksum, and also describes the previous
// batch. So a reader that remembers one header can download just the batches before or after it, without the object's
// index.
type TieredHeader struct {
	Offset, GlobalOffset uint64 // the first record's offset in its partition, and across all partitions
	// PreviousEndOffset and PreviousGlobalEnd are the offsets after the previous batch of the object, or 0 for the
	// first batch.
	PreviousEndOffset, PreviousGlobalEnd uint64
	// BytePos is where the header begins in the object. Bytes is the length of this batch, and PreviousBytes that of
	// the previous one, each including its header.
	BytePos, Bytes, PreviousBytes int

	term                  uint64 // the raft term in which the batch was appended
	offsetCount, checksum uint32 // the number of the batch's offsets, and its CRC
}

// End returns the offset after the batch.
func (f *TieredHeader) End() uint64 { return f.Offset + uint64(f.offsetCount) }

// GlobalEnd returns the log-wide offset, counted across all partitions, after the batch's last record.
func (f *TieredHeader) GlobalEnd() uint64 { return f.GlobalOffset + uint64(f.offsetCount) }

// BatchBytes returns the length of the batch without f, the header that precedes it in a tiered object.
func (f *TieredHeader) BatchBytes() int { return f.Bytes - tieredHeaderBytes }

// next returns the header for b, the batch that follows f's batch in a tiered object. For the first batch, f is zero.
func (f *TieredHeader) next(b *TieredBatch) TieredHeader {
	return TieredHeader{
		Offset:       b.Offset,
		GlobalOffset: b.GlobalOffset,
		BytePos:      f.BytePos + f.Bytes,
		Bytes:        tieredHeaderBytes + len(b.Body),
		term:         b.Term,
		offsetCount:  uint32(b.Bounds().End - b.Offset),
		checksum:     b.Checksum,

		PreviousEndOffset: f.End(),
		PreviousGlobalEnd: f.GlobalEnd(),
		PreviousBytes:     f.Bytes,
	}
}

// follows reports whether the offsets and length that f records for the preceding batch match that batch's own header.
func (f *TieredHeader) follows(previous *TieredHeader) bool {
	return f.PreviousEndOffset == previous.End() &&
		f.PreviousGlobalEnd == previous.GlobalEnd() &&
		f.PreviousBytes == previous.Bytes
}

// appendTo encodes the header of a tiered batch, followed by the header's own CRC, and appends it to dst.
func (f *TieredHeader) appendTo(dst []byte) []byte {
	le := binary.LittleEndian
	start := len(dst)
	for _, field := range []uint64{f.Offset, f.GlobalOffset, f.term, f.PreviousEndOffset, f.PreviousGlobalEnd} {
		dst = le.AppendUint64(dst, field)
	}
	for _, field := range []uint32{f.offsetCount, f.checksum, uint32(f.Bytes), uint32(f.PreviousBytes)} {
		dst = le.AppendUint32(dst, field)
	}
	return le.AppendUint32(dst, crc32.Checksum(dst[start:], castagnoli))
}

// Extent is a downloaded range of a tiered object, with the consecutive, verified batches in it. It is one block, or
// the result of [Tiered.ReadAround].
type Extent struct {
	Batches []TieredBatch

	data            []byte
	bytePos         int     // where data begins in the object
	headerPositions []int32 // where each batch's header begins in data
}

// Bytes returns how many bytes were read for the extent.
func (e *Extent) Bytes() int { return len(e.data) }

// HeaderCount returns the number of batch headers in e, a downloaded byte range of a tiered object. That is
// len(e.Batches), or one more if the range ends within a batch, but includes its header.
func (e *Extent) HeaderCount() int { return len(e.headerPositions) }

// Header returns the header that precedes batch i in the tiered object. i must be less than [Extent.HeaderCount].
func (e *Extent) Header(i int) TieredHeader { return e.decodeHeader(int(e.headerPositions[i])) }

// decodeHeader decodes the batch header at e.data[at:], without verifying it.
func (e *Extent) decodeHeader(at int) TieredHeader {
	le := binary.LittleEndian
	b := e.data[at:]
	return TieredHeader{
		Offset:            le.Uint64(b),
		GlobalOffset:      le.Uint64(b[8:]),
		term:              le.Uint64(b[16:]),
		PreviousEndOffset: le.Uint64(b[24:]),
		PreviousGlobalEnd: le.Uint64(b[32:]),
		offsetCount:       le.Uint32(b[40:]),
		checksum:          le.Uint32(b[44:]),
		Bytes:             int(le.Uint32(b[48:])),
		PreviousBytes:     int(le.Uint32(b[52:])),
		BytePos:           e.bytePos + at,
	}
}

// verifyHeader decodes the batch header at e.data[at:], and reports whether it has the right checksum and plausible
// values.
func (e *Extent) verifyHeader(at int) (header TieredHeader, valid bool) {
	const checked = tieredHeaderBytes - crc32.Size
	header = e.decodeHeader(at)
	intact := crc32.Checksum(e.data[at:at+checked], castagnoli) == binary.LittleEndian.Uint32(e.data[at+checked:])
	ordered := header.PreviousEndOffset <= header.Offset && header.Offset <= math.MaxInt64
	return header, intact && ordered && header.Bytes > tieredHeaderBytes
}

// parse decodes the downloaded bytes e.data[at:] into e.Batches. The last batch may be cut off, and then only its
// header is noted. parse returns false if anything is invalid, or if there is no complete batch.
func (e *Extent) parse(at int) (valid bool) {
	var previous TieredHeader
	for at+tieredHeaderBytes <= len(e.data) {
		header, valid := e.verifyHeader(at)
		hasPrevious := len(e.headerPositions) > 0
		if !valid || hasPrevious && !header.follows(&previous) {
			return false
		}
		e.headerPositions = append(e.headerPositions, int32(at))
		end := at + header.Bytes
		if end > len(e.data) {
			break
		}
		body := e.data[at+tieredHeaderBytes : end : end]
		b := TieredBatch{
			Framed:       batch.Framed{Offset: header.Offset, Term: header.term, Checksum: header.checksum, Body: body},
			GlobalOffset: header.GlobalOffset,
		}
		if _, err := batch.ParseHeader(b.Body); err != nil || b.Bounds().End != header.End() {
			return false
		}
		e.Batches = append(e.Batches, b)
		previous = header
		at = end
	}
	return len(e.Batches) > 0
}

// ReadAround downloads a few batches of a tiered object, near a batch header that is known from an earlier read. It
// reads that header with bytesBefore and bytesAfter on its two sides, and returns the complete batches in this range,
// of which there must be at least one. For example, if bytesAfter is known.Bytes, the result has the known header's
// batch and the next header. Errors: [ErrMissing], [ErrDamaged].
func (o *Tiered) ReadAround(
	ctx context.Context, b bucket.Bucket, known TieredHeader, bytesBefore, bytesAfter int,
) (Extent, error) {
	batchesEnd := int(o.Size - o.IndexBytes())
	start := max(known.BytePos-bytesBefore, 0)
	end := min(known.BytePos+tieredHeaderBytes+bytesAfter, batchesEnd)
	e := Extent{bytePos: start}
	err := o.readRange(ctx, b, int64(start), []int{end - start}, func(_ int, data []byte) error {
		e.data = data
		if !e.parseAround(known) {
			return damagedError(o.Key(), fmt.Sprintf("a batch near offset %d is wrong", known.Offset))
		}
		return nil
	})
	return e, err
}

// parseAround decodes the batches in e.data, a downloaded byte range that may begin in the middle of a batch. known is
// a batch header within that range. Each header has the length of the previous batch, so parseAround walks back
// from known to the first complete batch, and decodes from there.
func (e *Extent) parseAround(known TieredHeader) (valid bool) {
	at := known.BytePos - e.bytePos
	header, valid := e.verifyHeader(at)
	if header != known {
		return false
	}
	for valid && header.PreviousBytes > 0 && header.PreviousBytes <= at {
		at -= header.PreviousBytes
		header, valid = e.verifyHeader(at)
	}
	if !e.parse(at) {
		return false
	}
	// An arbitrary range has no checksum as a whole, so verify each batch.
	for _, b := range e.Batches {
		if batch.Checksum(b.Body) != b.Checksum {
			return false
		}
	}
	return true
}
