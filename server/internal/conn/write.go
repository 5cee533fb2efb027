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
	"github.com/zue-log/zue/storage/batch"
)

const (
	// smallResponse is the size, in bytes, of the answers that a connection may keep for a slow client without paying.
	smallResponse = 2 << 10
	// maxPooled is the capacity of the largest buffer for answers that is used again.
	maxPooled = 2 * limit.FlushBytes
	// Each chunk of an answer or a file has its own deadline, so that only clients that stop reading are disconnected, not
	// slow ones.
	writeChunk = 256 << 10
	fileChunk  = 1 << 20
	// maxUncopied is the number of long batches at which a connection writes them.
	maxUncopied = 64
)

// errUnread ends a connection whose client does not read its answers while the server has no memory for them.
var errUnread = errors.New("the client does not read, and the server has no free memory for its answers")

// uncopied is a long slice that is sent after the first at bytes of Conn.Out.
type uncopied struct {
	at    int
	bytes []byte
}

var buffers = sync.Pool{New: func() any { return new([]byte) }}

// TakeBuffer gives Out a buffer from a pool, unless it has one.
func (c *Conn) TakeBuffer() {
	if c.pooled == nil && len(c.Out) == 0 {
		c.pooled = buffers.Get().(*[]byte)
		c.Out = (*c.pooled)[:0]
	}
}

// parkBuffer returns the buffer to the pool before a wait, because it may be much larger than its contents. Out keeps a copy.
func (c *Conn) parkBuffer() {
	out := c.Out
	switch {
	case len(out) == 0:
		c.Out = nil
	case cap(out) <= maxPooled: // the request has paid for a larger one
		c.Out = bytes.Clone(out)
	}
	if c.pooled == nil {
		return
	}
	if cap(out) > maxPooled {
		out = nil
	}
	*c.pooled = out
	buffers.Put(c.pooled)
	c.pooled = nil
}

// Pause prepares a wait: it writes the gathered answers, which must not wait too, and frees their buffer.
func (c *Conn) Pause() error {
	err := c.Flush()
	c.parkBuffer()
	return err
}

// Flush writes the gathered answers. After an error, it is unknown how much was written. So all later writes do nothing, and
// return the same error.
func (c *Conn) Flush() error {
	if len(c.Out) == 0 && len(c.long) == 0 {
		return nil
	}
	err := c.write()
	c.Out, c.long = c.Out[:0], nil
	if cap(c.Out) > maxPooled {
		c.Out = nil // do not keep the buffer of a large answer
	}
	return err
}

// FlushIfFull is like Flush, if there are enough answers for an efficient write.
func (c *Conn) FlushIfFull() error {
	if len(c.Out) < limit.FlushBytes && len(c.long) < maxUncopied {
		return nil
	}
	return c.Flush()
}

// gather adds b to the answers. It copies b only if b is short, so that a slow client of a mapped file costs no memory.
func (c *Conn) gather(b []byte) {
	if len(b) <= limit.MaxCopy {
		c.Out = append(c.Out, b...)
		return
	}
	if c.long == nil {
		c.long = make([]uncopied, 0, maxUncopied/2)
	}
	c.long = append(c.long, uncopied{len(c.Out), b})
}

// Send sends b after Out. When it returns, the connection no longer uses b, or the bodies of earlier batches.
func (c *Conn) Send(b []byte) error {
	c.gather(b)
	if len(c.long) == 0 {
		return nil
	}
	return c.Flush()
}

// SendBatch sends a batch of the log after Out, in the form that it has in Kafka's protocol. Many batches share a system call, so
// body must stay valid until the next call of Send or Flush, or an error.
// epoch is the batch's leader epoch, or -1. After each write, the connection's turn may end.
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

// SendFile sends n bytes of a file after Out, from its present position. The kernel copies them from its cache to the
// connection. If the disk cannot read them, the client gets zeros, and unreadable is true.
func (c *Conn) SendFile(f *os.File, n int64) (unreadable bool, err error) {
	err = c.Flush()
	for n > 0 && err == nil {
		var sent int64
		if err = c.stream.SetWriteDeadline(time.Now().Add(c.server.Limits.Timeouts.Write)); err == nil {
			sent, err = io.CopyN(c.stream, f, min(n, fileChunk))
		}
		c.server.sentBytes.Add(uint64(sent))
		n -= sent
	}
	if err == io.EOF || errors.Is(err, syscall.EIO) {
		unreadable, err = true, nil
		for ; n > 0 && err == nil; n -= limit.FlushBytes {
			err = c.Send(make([]byte, min(n, limit.FlushBytes)))
		}
	}
	if err == nil {
		err = c.stream.SetWriteDeadline(time.Time{})
	}
	if err != nil {
		return unreadable, c.responses.fail(err)
	}
	return unreadable, nil
}

// LimitUnsent makes writes wait while the kernel has about n bytes that it has not sent yet. Otherwise each client that does not read takes
// megabytes of the kernel's memory for TCP, and thousands of them slow down all connections of the machine. Bytes in flight do not count.
func (c *Conn) LimitUnsent(n int) {
	control(c.socket, func(fd int) { _ = unix.SetsockoptInt(fd, unix.IPPROTO_TCP, unix.TCP_NOTSENT_LOWAT, n) }) // the connection also works without this option
}

// tryWrite writes as many bytes as fit in the send buffer of the connection. It does not block.
func (c *Conn) tryWrite(b []byte) (int, error) {
	if c.try == nil {
		return 0, nil
	}
	n, err := c.try(b)
	c.server.sentBytes.Add(uint64(n))
	return n, err
}

// write writes Out and the long slices in it, with as few system calls as possible.
func (c *Conn) write() error {
	if err := c.WriteError(); err != nil {
		return err
	}
	written, paid := 0, c.Meter.Taken()
	if len(c.long) == 0 || len(c.Out) > max(paid, smallResponse) {
		first := c.Out
		if len(c.long) > 0 {
			first = first[:c.long[0].at]
		}
		var err error
		if written, err = c.tryWrite(first); err != nil {
			return c.responses.fail(err)
		}
	}
	if written == len(c.Out) {
		c.Out, written = c.Out[:0], 0
	}
	if len(c.Out)+len(c.long) == 0 {
		return nil
	}
	// The write may block. Answers to small requests are gathered without paying, so they pay now.
	if unpaid := len(c.Out) - paid; unpaid > smallResponse {
		if !c.Meter.Account.TryTake(int64(unpaid)) {
			c.server.Limits.Reached.Unread.Add()
			return c.responses.fail(errUnread)
		}
		defer c.Meter.Account.GiveBack(int64(unpaid))
	}
	if cap(c.Out) > paid {
		c.parkBuffer()
	}
	pieces := make(net.Buffers, 0, 2*len(c.long)+1)
	for _, l := range c.long {
		at := min(l.at, len(c.Out)) // Out may be written
		pieces, written = append(pieces, c.Out[written:at], l.bytes), at
	}
	return c.writeBlocking(c.Meter.Account, append(pieces, c.Out[written:]))
}

// writeBlocking writes pieces, which it changes, and waits for the client to read them. memory has paid for them.
func (c *Conn) writeBlocking(memory *limit.Account, pieces net.Buffers) error {
	var chunk net.Buffers
	for len(pieces) > 0 {
		if err := c.stream.SetWriteDeadline(time.Now().Add(c.server.Limits.Timeouts.Write)); err != nil {
			return c.responses.fail(err)
		}
		last, room := 0, writeChunk
		for ; last < len(pieces)-1 && len(pieces[last]) < room; last++ {
			room -= len(pieces[last])
		}
		cut := min(room, len(pieces[last]))
		rest := pieces[last][cut:]
		pieces[last] = pieces[last][:cut]
		chunk, pieces = pieces[:last+1], pieces[last:]

		memory.AwaitClient(c.hangUp)
		n, err := transport.WriteBuffers(c.stream, &chunk)
		memory.Resume(int(n))
		c.server.sentBytes.Add(uint64(n))
		if err != nil {
			return c.responses.fail(err)
		}
		pieces[0] = rest
		if len(rest) == 0 {
			pieces = pieces[1:]
		}
	}
	if err := c.stream.SetWriteDeadline(time.Time{}); err != nil {
		return c.responses.fail(err)
	}
	return nil
}
