package wire

import (
	"encoding/binary"
	"errors"
	"io"
	"math/bits"
	"sync"
)

const (
	// idleBufferSize is the size of the read buffer of an idle connection.
	idleBufferSize = 4 << 10
	// busyBufferSize is the size of the read buffer of a busy connection. It holds enough small frames to make the cost
	// of a read negligible.
	busyBufferSize = 1 << busyBufferBits
	busyBufferBits = 16
	// maxPooledBuffer is the size of the largest read buffer that is returned to a pool for reuse.
	maxPooledBuffer = 1 << maxPooledBits
	maxPooledBits   = 23
	// maxEmptyReads is how many reads in a row may return nothing and no error, as in bufio.
	maxEmptyReads = 100
)

// Decoder splits a stream of bytes into frames. Only [Decoder.Fill] reads from the stream, so a server can handle all
// frames that arrived in one read, and send the responses in one write:
//
//	for {
//		for {
//			frame, ok, err := d.Next()
//			if err != nil {
//				return err // the rest of the stream cannot be decoded
//			}
//			if !ok {
//				break
//			}
//			respond(frame)
//		}
//		flush()
//		if err := d.Fill(); err != nil {
//			return err // io.EOF: the peer closed the connection between two frames
//		}
//	}
//
// The buffer grows with the bytes that arrive, not with the length that a frame claims. It has at most twice the size
// of the unread bytes, but at least 4 KiB, or 64 KiB once a read has filled it. It shrinks after a large frame, and
// in [Decoder.Release].
//
// A Decoder is not safe for concurrent use.
type Decoder struct {
	r        io.Reader
	maxFrame int

	buf        []byte
	idleBuf    []byte // buf while the connection is idle
	start, end int    // unread bytes are buf[start:end]

	err         error // returned by all later calls of Fill
	deferredErr error // returned with the bytes of the last read; for the next Fill
	full        bool  // the last read filled the buffer: more bytes may have arrived
}

// NewDecoder returns a Decoder that reads from r. It accepts frames whose length field is at most maxFrame; if maxFrame
// is 0 or less, the limit is [MaxFrame].
func NewDecoder(r io.Reader, maxFrame int) *Decoder {
	small := make([]byte, idleBufferSize)
	d := &Decoder{r: r, buf: small, idleBuf: small}
	d.SetMaxFrame(maxFrame)
	return d
}

// SetMaxFrame changes the limit of the length field, from the next frame on. If maxFrame is 0 or less, the limit is
// [MaxFrame].
func (d *Decoder) SetMaxFrame(maxFrame int) {
	if maxFrame <= 0 {
		maxFrame = MaxFrame
	}
	d.maxFrame = maxFrame
}

// Next returns the next frame if it has arrived completely; it never reads from the stream. ok is false if more bytes
// are needed. The payload must not be used after the next call of [Decoder.Fill] or [Decoder.Release], when another
// connection may use the memory. The error is a [*FrameError]; later calls return it, too.
func (d *Decoder) Next() (f Frame, ok bool, err error) {
	size, err := d.frameSize()
	if err != nil || size == 0 || size > d.Buffered() {
		return Frame{}, false, err
	}
	b := d.buf[d.start : d.start+size : d.start+size]
	d.start += size
	return Frame{Type: Type(b[HeaderSize]), Payload: b[HeaderSize+typeSize:]}, true, nil
}

// Read waits for the next frame: it calls Next and Fill until one of them fails or Next returns a frame.
func (d *Decoder) Read() (Frame, error) {
	for {
		f, ok, err := d.Next()
		if ok || err != nil {
			return f, err
		}
		if err := d.Fill(); err != nil {
			return Frame{}, err
		}
	}
}

// Buffered returns the number of bytes that were read and not yet returned by Next. If Next has returned no frame, they
// are the beginning of a frame.
func (d *Decoder) Buffered() int { return d.end - d.start }

// Fill reads once from the stream, which blocks until at least one byte arrives. It invalidates all payloads that
// [Decoder.Next] has returned. If a whole frame is already buffered, Fill reads only if a burst of frames has filled
// the small buffer of an idle connection.
//
// The error is io.EOF if the stream ended between two frames, io.ErrUnexpectedEOF if it ended within a frame, the
// [*FrameError] of Next, or the error of the reader. After an error of the reader, such as a timeout, no bytes are
// lost, and Fill can be called again.
func (d *Decoder) Fill() error {
	size, err := d.frameSize()
	if err != nil {
		return err
	}
	if d.err != nil {
		return d.err
	}
	frameComplete := size > 0 && size <= d.Buffered()
	if frameComplete && !d.AtBurst() {
		return nil
	}
	// Report an error that the previous read returned together with data.
	if err := d.deferredErr; err != nil {
		d.deferredErr = nil
		return d.readError(err)
	}
	d.moveTo(d.nextBufferSize(size))
	free := d.buf[d.end:]
	if size > busyBufferSize {
		// Read only a little beyond a large frame, so that the leftover bytes fit in a normal buffer afterwards.
		missing := size - d.end
		free = free[:min(len(free), missing+busyBufferSize-1)]
	}
	return d.readInto(free)
}

// readInto reads at least one byte from the stream into free, the unused part of the decoder's buffer. If the reader
// returns an error together with data, the error is kept for the next Fill.
func (d *Decoder) readInto(free []byte) error {
	for range maxEmptyReads {
		n, err := d.r.Read(free)
		if n < 0 || n > len(free) {
			return errors.New("wire: reader returned an impossible count")
		}
		d.end += n
		d.full = n == len(free)
		if n > 0 {
			d.deferredErr = err
			return nil
		}
		if err != nil {
			return d.readError(err)
		}
	}
	return io.ErrNoProgress
}

// Release frees the memory of the frames that Next has returned, without waiting for the next call of Fill. It
// invalidates all payloads. Unread bytes, at most 64 KiB after a large frame, are kept.
func (d *Decoder) Release() {
	switch unread := d.Buffered(); {
	case unread == 0:
		d.full = false // the connection may be idle
		d.moveTo(idleBufferSize)
	case unread < idleBufferSize:
		d.moveTo(idleBufferSize)
	case unread < busyBufferSize:
		d.moveTo(min(busyBufferSize, len(d.buf)))
	}
}

// Memory returns the size of the decoder's buffer now, and after the next call of [Decoder.Fill], for memory
// accounting. The 4 KiB buffer of an idle decoder counts as 0. If the two sizes differ, Fill briefly needs both
// buffers.
func (d *Decoder) Memory() (now, next int) {
	accounted := func(size int) int {
		if size == idleBufferSize {
			return 0
		}
		return size
	}
	return accounted(len(d.buf)), accounted(d.nextBufferSize(d.FrameSize()))
}

// AtBurst reports whether the small buffer of an idle decoder is full of unread bytes, so that a long series of frames
// may have begun.
func (d *Decoder) AtBurst() bool {
	return len(d.buf) == idleBufferSize && d.Buffered() == idleBufferSize
}

// Full reports whether the last read filled the buffer, so that more bytes may have arrived.
func (d *Decoder) Full() bool { return d.full }

// frameSize returns the size of the next frame, including its length field, or 0 if too little has arrived to tell. It
// returns a *FrameError if the length is invalid.
func (d *Decoder) frameSize() (int, error) {
	if d.Buffered() < HeaderSize {
		return 0, nil
	}
	length := binary.LittleEndian.Uint32(d.buf[d.start:])
	if length == 0 || uint64(length) > uint64(d.maxFrame) {
		// The bytes stay in the buffer, so that later calls return the error again.
		return 0, &FrameError{Length: length, Limit: d.maxFrame}
	}
	// Only some message types may exceed MaxFrame, even if d.maxFrame is larger.
	if length > MaxFrame {
		if d.Buffered() < HeaderSize+typeSize {
			return 0, nil // the limit depends on the type
		}
		if limit := Type(d.buf[d.start+HeaderSize]).limit(d.maxFrame); int(length) > limit {
			return 0, &FrameError{Length: length, Limit: limit}
		}
	}
	return HeaderSize + int(length), nil
}

// FrameSize returns the size of the next frame, length field included, or 0 if its length field has not arrived. The
// rest of the frame may never arrive.
func (d *Decoder) FrameSize() int {
	size, _ := d.frameSize() // Next returns the error
	return size
}

// FrameType returns the type of the next frame, which may be incomplete, or 0 if the type has not arrived yet.
func (d *Decoder) FrameType() Type {
	if d.Buffered() < HeaderSize+typeSize {
		return 0
	}
	return Type(d.buf[d.start+HeaderSize])
}

// nextBufferSize returns the buffer size for the next read. The buffer doubles only when it is full, so a peer cannot
// claim memory without sending data. frameBytes is the size of the incomplete frame in the buffer, or 0 if it is
// unknown.
func (d *Decoder) nextBufferSize(frameBytes int) int {
	unread := d.Buffered()
	switch {
	case len(d.buf) == idleBufferSize && !d.full:
		// The last read did not fill the small buffer, so the connection still counts as idle.
		return idleBufferSize
	case unread < busyBufferSize:
		return busyBufferSize
	case unread < len(d.buf):
		return len(d.buf)
	case 2*unread > maxPooledBuffer:
		// A buffer this large is not pooled, so its size need not be a power of two.
		return min(2*unread, frameBytes)
	}
	return 2 * unread
}

// moveTo moves the unread bytes to the start of a buffer of this size.
//
// The unread bytes are a part of one frame, which then stays at the start until it is complete. So each byte is moved
// once or twice, and again only when the buffer grows. The total work is linear in the number of bytes.
func (d *Decoder) moveTo(size int) {
	old := d.buf
	unread := old[d.start:d.end]
	if size != len(old) {
		if size == idleBufferSize {
			d.buf = d.idleBuf
		} else {
			d.buf = getBuffer(size)
		}
		copy(d.buf, unread)
		putBuffer(old)
	} else if d.start > 0 {
		copy(d.buf, unread)
	}
	d.start, d.end = 0, len(unread)
}

// readError returns the error that Fill reports for an error of the reader. The end of the stream is permanent, and
// becomes io.ErrUnexpectedEOF if unread bytes remain.
func (d *Decoder) readError(err error) error {
	if err != io.EOF {
		return err
	}
	d.err = io.EOF
	if d.end > d.start {
		d.err = io.ErrUnexpectedEOF
	}
	return d.err
}

// largeBuffers pools the read buffers of all connections, with one pool for each power of two from 64 KiB to 8 MiB.
// Without it, a connection that sends frames of 1 MiB spends 90% of its time on allocations (BenchmarkDecoder).
var largeBuffers [maxPooledBits - busyBufferBits + 1]sync.Pool

// getBuffer returns a buffer of the given size. It reuses one if there is a pool for that size.
func getBuffer(size int) []byte {
	if i := poolOf(size); i >= 0 {
		if b, ok := largeBuffers[i].Get().(*[]byte); ok {
			return *b
		}
	}
	return make([]byte, size)
}

func putBuffer(b []byte) {
	if i := poolOf(len(b)); i >= 0 {
		largeBuffers[i].Put(&b)
	}
}

// poolOf returns the index in largeBuffers for buffers of this size, or -1 if they are not pooled.
func poolOf(size int) int {
	powerOfTwo := size&(size-1) == 0
	if size < busyBufferSize || size > maxPooledBuffer || !powerOfTwo {
		return -1
	}
	return bits.TrailingZeros(uint(size)) - busyBufferBits
}
