package conn

import (
	"bytes"
	"errors"
	"io"
	"net"
	"os"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/zue-log/zue/net/transport"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/server/internal/slow"
	"github.com/zue-log/zue/storage/batch"
)

const (
	// smallResponse is how many bytes of responses a connection may buffer for a slow client without reserving memory.
	smallResponse = 2 << 10
	// maxPooled is the capacity, in bytes, of the largest response buffer that is returned to the pool.
	maxPooled = 2 * limit.FlushBytes
	// Each chunk of a response or a file has its own deadline, so that only clients that stop reading are disconnected,
	// not slow ones.
	writeChunkBytes = 256 << 10
	fileChunkBytes  = 1 << 20
	// maxUncopiedBytes is the total length of large batches, queued by reference, at which a connection flushes its
	// output. They were just verified, and so are still in the processor's cache.
	maxUncopiedBytes = 960 << 10
)

// errUnread ends a connection whose client does not read its responses while the server has no memory for them.
var errUnread = errors.New("the client does not read, and the server has no free memory for its responses")

// uncopied is a large slice that is sent without being copied into the output buffer. It belongs after Conn.Out[:at].
type uncopied struct {
	at    int
	bytes []byte
}

// buffers recycles the buffers in which connections encode their responses.
var buffers = sync.Pool{New: func() any { return new([]byte) }}

// TakeBuffer gives Out a buffer from a pool, unless it has one.
func (c *Conn) TakeBuffer() {
	if c.pooled == nil && len(c.Out) == 0 {
		c.pooled = buffers.Get().(*[]byte)
		c.Out = (*c.pooled)[:0]
	}
}

// parkBuffer returns the output buffer to the pool before a wait, because the buffer may be much larger than its
// contents. c.Out keeps a copy of any unsent bytes.
func (c *Conn) parkBuffer() {
	out := c.Out
	switch {
	case len(out) == 0:
		c.Out = nil
	case cap(out) <= maxPooled: // a larger buffer stays in c.Out, because the request has reserved memory for it
		c.Out = bytes.Clone(out)
	}
	if c.pooled == nil {
		return
	}
	if cap(out) > maxPooled {
		// The buffer has grown too large for the pool.
		out = nil
	}
	*c.pooled = out
	buffers.Put(c.pooled)
	c.pooled = nil
}

// Pause must be called before the connection blocks. It flushes the buffered responses, so that they are not delayed,
// and releases their buffer.
func (c *Conn) Pause() error {
	err := c.Flush()
	c.parkBuffer()
	return err
}

// Flush writes the buffered responses. After an error, it is unknown how much was written. So all later writes do
// nothing, and return the same error.
func (c *Conn) Flush() error {
	if len(c.Out) == 0 && len(c.largeSlices) == 0 {
		return nil
	}
	err := c.write()
	c.Out, c.largeSlices = c.Out[:0], nil
	if cap(c.Out) > maxPooled {
		c.Out = nil // do not keep the buffer of a large response
	}
	return err
}

// FlushIfFull is like Flush, if there are enough responses for an efficient write.
func (c *Conn) FlushIfFull() error {
	uncopiedBytes := 0
	for _, large := range c.largeSlices {
		uncopiedBytes += len(large.bytes)
	}
	if len(c.Out) < limit.FlushBytes && uncopiedBytes < maxUncopiedBytes {
		return nil
	}
	return c.Flush()
}

// gather queues b for sending. It copies only short slices and keeps a reference to long ones, so that sending a
// memory-mapped file to a slow client takes no heap memory.
func (c *Conn) gather(b []byte) {
	if len(b) <= limit.MaxCopy {
		c.Out = append(c.Out, b...)
		return
	}
	if c.largeSlices == nil {
		c.largeSlices = make([]uncopied, 0, maxUncopiedBytes/limit.MaxCopy)
	}
	c.largeSlices = append(c.largeSlices, uncopied{len(c.Out), b})
}

// Send queues b behind the bytes in c.Out, and flushes if any queued data was too large to copy. After it returns, the
// connection no longer refers to b, or to the bodies passed to SendBatch.
func (c *Conn) Send(b []byte) error {
	c.gather(b)
	if len(c.largeSlices) == 0 {
		return nil
	}
	return c.Flush()
}

// SendBatch queues a record batch, in Kafka's wire format, behind the bytes in c.Out. epoch is the batch's leader
// epoch, or -1. Many batches share one system call, so body must stay valid until the next Send or Flush, or an error.
// After a write, SendBatch may yield the processor to other connections.
func (c *Conn) SendBatch(offset uint64, epoch int32, checksum uint32, body []byte) error {
	c.TakeBuffer()
	c.Out = batch.AppendFrameInEpoch(c.Out, offset, epoch, checksum, len(body))
	c.gather(body)
	if err := c.FlushIfFull(); err != nil {
		return err
	}
	if len(c.Out) == 0 {
		c.Meter.Yield() // writes to a fast client never block
	}
	return nil
}

// SendZeros is like [Conn.Send] with n zero bytes.
func SendZeros(c *Conn, n int64) (err error) {
	zeros := make([]byte, min(n, limit.FlushBytes))
	for ; n > 0 && err == nil; n -= limit.FlushBytes {
		err = c.Send(zeros[:min(n, limit.FlushBytes)])
	}
	return err
}

// SendFile sends n bytes of a file after Out, from its current position. The kernel copies them from its cache to the
// connection. If the disk cannot read them, the client gets zeros, and unreadable is true.
func (c *Conn) SendFile(f *os.File, n int64) (unreadable bool, err error) {
	defer c.Meter.Timer.Begin(slow.Client).End()
	err = c.Flush()
	for n > 0 && err == nil {
		var sent int64
		if err = c.stream.SetWriteDeadline(time.Now().Add(c.server.Limits.Timeouts.Write)); err == nil {
			sent, err = io.CopyN(c.stream, f, min(n, fileChunkBytes))
		}
		c.countSent(sent)
		n -= sent
	}
	if err == io.EOF || errors.Is(err, syscall.EIO) {
		// The client expects n more bytes, so send zeros in place of the unreadable ones.
		unreadable, err = true, SendZeros(c, n)
	}
	if err == nil {
		err = c.stream.SetWriteDeadline(time.Time{})
	}
	if err != nil {
		return unreadable, c.responses.fail(err)
	}
	return unreadable, nil
}

// LimitUnsent makes writes wait while the kernel has about n bytes that it has not sent yet. Otherwise each client that
// does not read takes megabytes of the kernel's memory for TCP, and thousands of them slow down all connections of the
// machine. Bytes in flight do not count.
func (c *Conn) LimitUnsent(n int) {
	// The connection also works without this option.
	control(c.socket, func(fd int) { _ = unix.SetsockoptInt(fd, unix.IPPROTO_TCP, unix.TCP_NOTSENT_LOWAT, n) })
}

// tryWrite writes as many bytes as fit in the send buffer of the connection. It does not block.
func (c *Conn) tryWrite(b []byte) (int, error) {
	if c.writeNonblocking == nil {
		return 0, nil
	}
	n, err := c.writeNonblocking(b)
	c.countSent(int64(n))
	return n, err
}

// write sends the buffered responses: the bytes in c.Out, interleaved with the large slices that were queued by
// reference. It first tries without blocking, because it must reserve memory for c.Out before it may block.
func (c *Conn) write() error {
	if err := c.WriteError(); err != nil {
		return err
	}
	written := 0
	reserved := c.Meter.Taken()
	// Large slices need a system call of their own. With them, trying first pays off only if it avoids a reservation.
	needsReservation := len(c.Out) > max(reserved, smallResponse)
	if len(c.largeSlices) == 0 || needsReservation {
		head := c.Out
		if len(c.largeSlices) > 0 {
			head = head[:c.largeSlices[0].at]
		}
		var err error
		if written, err = c.tryWrite(head); err != nil {
			return c.responses.fail(err)
		}
	}
	if written == len(c.Out) {
		c.Out, written = c.Out[:0], 0
	}
	if len(c.Out)+len(c.largeSlices) == 0 {
		return nil
	}
	// The write may block. Responses to small requests were buffered without reserving memory, so reserve it now.
	if unreserved := len(c.Out) - reserved; unreserved > smallResponse {
		if !c.Meter.Account.TryTake(int64(unreserved)) {
			c.server.Limits.Reached.Unread.Add()
			return c.responses.fail(errUnread)
		}
		defer c.Meter.Account.GiveBack(int64(unreserved))
	}
	if cap(c.Out) > reserved {
		// Do not hold a large pooled buffer while blocked: keep only a copy of its contents.
		c.parkBuffer()
	}
	defer c.Meter.Timer.Begin(slow.Client).End()
	return c.writeBlocking(c.Meter.Account, interleave(c.Out, written, c.largeSlices))
}

// interleave returns the buffers for a vectored write of out[from:], with each large slice inserted at its position.
func interleave(out []byte, from int, largeSlices []uncopied) net.Buffers {
	parts := make(net.Buffers, 0, 2*len(largeSlices)+1)
	for _, large := range largeSlices {
		at := min(large.at, len(out)) // out is empty if all of it has been sent
		parts = append(parts, out[from:at], large.bytes)
		from = at
	}
	return append(parts, out[from:])
}

// chunkEnd finds where the first writeChunkBytes of parts end: after parts[index][:length]. If parts has fewer bytes,
// that is the end of the last part.
func chunkEnd(parts net.Buffers) (index, length int) {
	remaining := writeChunkBytes
	for ; index < len(parts)-1 && len(parts[index]) < remaining; index++ {
		remaining -= len(parts[index])
	}
	return index, min(remaining, len(parts[index]))
}

// writeBlocking writes parts, which it modifies, and blocks while the client is not reading. memory is the account that
// the bytes are charged to; if it is evicted because the client stalls, the connection is closed.
func (c *Conn) writeBlocking(memory *limit.Account, parts net.Buffers) error {
	var chunk net.Buffers
	for len(parts) > 0 {
		if err := c.stream.SetWriteDeadline(time.Now().Add(c.server.Limits.Timeouts.Write)); err != nil {
			return c.responses.fail(err)
		}
		// Take the next writeChunkBytes, splitting a part if necessary. Each chunk has its own deadline, so that a
		// client that reads slowly but steadily is not disconnected.
		last, length := chunkEnd(parts)
		restOfLast := parts[last][length:]
		parts[last] = parts[last][:length]
		chunk = parts[:last+1]

		memory.AwaitClient(c.hangUp)
		n, err := transport.WriteBuffers(c.stream, &chunk)
		memory.Resume(int(n))
		c.countSent(n)
		if err != nil {
			return c.responses.fail(err)
		}
		// Continue with the unsent bytes of the part that was split.
		parts[last] = restOfLast
		parts = parts[last:]
		if len(restOfLast) == 0 {
			parts = parts[1:]
		}
	}
	if err := c.stream.SetWriteDeadline(time.Time{}); err != nil {
		return c.responses.fail(err)
	}
	return nil
}
