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

// Frame is the header of a batch in a tiered object. It has its own checksum, and also describes the previous batch. So
// a reader that remembers one frame can download just the batches before or after it, without the object's index.
type Frame struct {
	Offset, Global uint64 // the first record's offset in its partition, and across all partitions
	// PreviousEnd and PreviousGlobalEnd are the offsets after the previous batch of the object, or 0 for the first
	// batch.
	PreviousEnd, PreviousGlobalEnd uint64
	// Position is where the frame begins in the object. Bytes is the length of this batch, and PreviousBytes that of
	// the previous one, each including its frame.
	Position, Bytes, PreviousBytes int

	term           uint64 // the raft term in which the batch was appended
	span, checksum uint32 // the number of the batch's offsets, and its CRC
}

// End returns the offset after the batch.
func (f *Frame) End() uint64 { return f.Offset + uint64(f.span) }

// GlobalEnd returns the log-wide offset, counted across all partitions, after the batch's last record.
func (f *Frame) GlobalEnd() uint64 { return f.Global + uint64(f.span) }

// BatchBytes returns the length of the batch without f, the header that precedes it in a tiered object.
func (f *Frame) BatchBytes() int { return f.Bytes - tieredFrameBytes }

// next returns the header (frame) for b, the batch that follows the one with header f in a tiered object. For the first
// batch, f is zero.
func (f *Frame) next(b *TieredBatch) Frame {
	return Frame{
		Offset: b.Offset, Global: b.Global, PreviousEnd: f.End(), PreviousGlobalEnd: f.GlobalEnd(),
		Position: f.Position + f.Bytes, Bytes: tieredFrameBytes + len(b.Body), PreviousBytes: f.Bytes,
		term: b.Term, span: uint32(b.Reach().End - b.Offset), checksum: b.Checksum,
	}
}

// appendTo encodes the header of a tiered batch, followed by the header's own CRC, and appends it to dst.
func (f *Frame) appendTo(dst []byte) []byte {
	start, le := len(dst), binary.LittleEndian
	for _, field := range []uint64{f.Offset, f.Global, f.term, f.PreviousEnd, f.PreviousGlobalEnd} {
		dst = le.AppendUint64(dst, field)
	}
	for _, field := range []uint32{f.span, f.checksum, uint32(f.Bytes), uint32(f.PreviousBytes)} {
		dst = le.AppendUint32(dst, field)
	}
	return le.AppendUint32(dst, crc32.Checksum(dst[start:], castagnoli))
}

// Extent is a downloaded range of a tiered object, with the consecutive, verified batches in it. It is one block, or
// the result of [Tiered.ReadAround].
type Extent struct {
	Batches []TieredBatch

	data     []byte
	position int     // where data begins in the object
	starts   []int32 // where each batch's header begins in data
}

// Bytes returns how many bytes were read for the extent.
func (e *Extent) Bytes() int { return len(e.data) }

// Frames returns the number of batch headers in e, a downloaded byte range of a tiered object. That is len(e.Batches),
// or one more if the range ends within a batch, but includes its header.
func (e *Extent) Frames() int { return len(e.starts) }

// Frame returns the header that precedes batch i in the tiered object. i must be less than [Extent.Frames].
func (e *Extent) Frame(i int) Frame { return e.decodeFrame(int(e.starts[i])) }

// decodeFrame decodes the batch header at e.data[at:], without verifying it.
func (e *Extent) decodeFrame(at int) Frame {
	b, le := e.data[at:], binary.LittleEndian
	return Frame{
		Offset:            le.Uint64(b),
		Global:            le.Uint64(b[8:]),
		term:              le.Uint64(b[16:]),
		PreviousEnd:       le.Uint64(b[24:]),
		PreviousGlobalEnd: le.Uint64(b[32:]),
		span:              le.Uint32(b[40:]),
		checksum:          le.Uint32(b[44:]),
		Bytes:             int(le.Uint32(b[48:])),
		PreviousBytes:     int(le.Uint32(b[52:])),
		Position:          e.position + at,
	}
}

// verifyFrame decodes the batch header at e.data[at:], and reports whether it has the right checksum and plausible
// values.
func (e *Extent) verifyFrame(at int) (f Frame, valid bool) {
	const checked = tieredFrameBytes - crc32.Size
	f = e.decodeFrame(at)
	intact := crc32.Checksum(e.data[at:at+checked], castagnoli) == binary.LittleEndian.Uint32(e.data[at+checked:])
	ordered := f.PreviousEnd <= f.Offset && f.Offset <= math.MaxInt64
	return f, intact && ordered && f.Bytes > tieredFrameBytes
}

// parse decodes the downloaded bytes e.data[at:] into e.Batches. The last batch may be cut off, and then only its
// header is noted. parse returns false if anything is invalid, or if there is no complete batch.
func (e *Extent) parse(at int) (valid bool) {
	var previous Frame
	for at+tieredFrameBytes <= len(e.data) {
		f, valid := e.verifyFrame(at)
		// Each header also describes the batch before it.
		linked := f.PreviousEnd == previous.End() &&
			f.PreviousGlobalEnd == previous.GlobalEnd() &&
			f.PreviousBytes == previous.Bytes
		if !valid || len(e.starts) > 0 && !linked {
			return false
		}
		e.starts = append(e.starts, int32(at))
		end := at + f.Bytes
		if end > len(e.data) {
			break
		}
		body := e.data[at+tieredFrameBytes : end : end]
		b := TieredBatch{batch.Framed{Offset: f.Offset, Term: f.term, Checksum: f.checksum, Body: body}, f.Global}
		if _, err := batch.ParseHeader(b.Body); err != nil || b.Reach().End != f.End() {
			return false
		}
		e.Batches = append(e.Batches, b)
		previous, at = f, end
	}
	return len(e.Batches) > 0
}

// ReadAround downloads a few batches of a tiered object instead of a whole block. It reads the batch header f, known
// from an earlier read, with bytesBefore and bytesAfter on its two sides. It returns the complete batches in that
// range, of which there must be at least one. For example, if bytesAfter is f.Bytes, the result has the batch of f and
// the next header. Errors: [ErrMissing], [ErrChanged].
func (o *Tiered) ReadAround(
	ctx context.Context, b bucket.Bucket, f Frame, bytesBefore, bytesAfter int,
) (Extent, error) {
	e := Extent{position: max(f.Position-bytesBefore, 0)}
	end := min(f.Position+tieredFrameBytes+bytesAfter, int(o.Size-o.IndexBytes()))
	err := o.readRange(ctx, b, int64(e.position), []int{end - e.position}, func(_ int, data []byte) error {
		e.data = data
		if !e.parseAround(f) {
			return damagedError(o.Key(), fmt.Sprintf("a batch near offset %d is wrong", f.Offset))
		}
		return nil
	})
	return e, err
}

// parseAround decodes the batches in e.data, a downloaded byte range that may begin in the middle of a batch. known is
// a batch header (frame) within that range. Each header has the length of the previous batch, so parseAround walks back
// from known to the first complete batch, and decodes from there.
func (e *Extent) parseAround(known Frame) (valid bool) {
	at := known.Position - e.position
	f, valid := e.verifyFrame(at)
	if f != known {
		return false
	}
	for valid && f.PreviousBytes > 0 && f.PreviousBytes <= at {
		at -= f.PreviousBytes
		f, valid = e.verifyFrame(at)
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
