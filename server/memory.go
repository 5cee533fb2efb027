package server

import (
	"bytes"
	"context"
	"slices"
	"sync"
	"time"

	"github.com/zue-log/zue/net/transport"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// This file has the memory of a session: see MEMORY.md.

const (
	// growthFactor is the memory for an answer as a multiple of its size. While its buffer grows, the old and the new one exist.
	growthFactor = 3
	// watchInterval is the time between two checks whether the client of a waiting request is gone. A request that waits at
	// most shortWait, and has little memory, is not checked.
	watchInterval = time.Second
	shortWait     = 5 * time.Second
)

// take takes n bytes until the current request is answered. It waits until they are free. The error is one of
// limit.Account.Take, or of c.write.
func (c *session) take(n int) error {
	err := c.acquire(n)
	if err == nil {
		c.requestBytes += n
	}
	return err
}

// tryTake is like take, but does not wait.
func (c *session) tryTake(n int) bool {
	free := c.memory.TryTake(int64(n))
	if free {
		c.requestBytes += n
	}
	return free
}

// acquire is like take, for memory that the caller gives back itself.
func (c *session) acquire(n int) error {
	if c.memory.TryTake(int64(n)) {
		return nil
	}
	if err := c.flush(); err != nil { // the answers to earlier requests must not wait
		return err
	}
	c.parkBuffers()
	ctx, cancel := context.WithTimeout(c.server.waits, c.server.frameTimeout)
	defer cancel()
	return c.memory.Take(ctx, int64(n))
}

// keep gives back the memory of the current request, except for n bytes.
func (c *session) keep(n int) {
	if n < c.requestBytes {
		c.memory.GiveBack(int64(c.requestBytes - n))
		c.requestBytes = n
	}
}

// reserver takes n bytes for the decompression of a batch. The memory of the previous batch is free then.
type reserver func(n int) error

// unreserved is the reserver of readers whose number is bounded otherwise.
func unreserved(int) error { return nil }

// reserveBatch is the reserver of a session. It also ends long work that keeps memory from other requests.
func (c *session) reserveBatch(n int) error {
	c.freeBatch()
	if err := c.memory.Err(); err != nil {
		return err
	}
	if err := c.acquire(n); err != nil {
		return err
	}
	c.batchBytes = n
	return nil
}

// decompressed returns the argument of a reserver for a batch.
func decompressed(body []byte) int { return batch.DecompressedSize(body, storage.MaxDecompressedBytes) }

// freeBatch gives back the memory of reserveBatch.
func (c *session) freeBatch() {
	c.memory.GiveBack(int64(c.batchBytes))
	c.batchBytes = 0
}

// freeRequest gives back the memory of a request that is answered.
func (c *session) freeRequest() {
	c.freeBatch()
	c.keep(0)
}

// growInput takes the memory for the next read of the decoder.
func (c *session) growInput() error {
	now, next := c.dec.Memory()
	if next == now || c.inputBytes >= now+next {
		return nil
	}
	if err := c.acquire(now + next - c.inputBytes); err != nil {
		return err
	}
	c.inputBytes = now + next
	return nil
}

// settleInput gives back the memory that the decoder no longer has.
func (c *session) settleInput() {
	if now, _ := c.dec.Memory(); now < c.inputBytes {
		c.memory.GiveBack(int64(c.inputBytes - now))
		c.inputBytes = now
	}
}

// releaseInput frees the frames that the session has handled. It invalidates their payloads.
func (c *session) releaseInput() {
	c.dec.Release()
	c.settleInput()
}

// watch returns a context for a long wait. It ends with parent, or soon after the client has closed the connection.
func (c *session) watch(parent context.Context) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancel(parent)
	var check func()
	check = func() {
		if ctx.Err() != nil || transport.PeerClosed(c.socket) {
			cancel()
			return
		}
		time.AfterFunc(watchInterval, check)
	}
	first := time.AfterFunc(watchInterval, check)
	return ctx, func() {
		first.Stop()
		cancel()
	}
}

// buffers are the buffers that a session needs only while it is answering requests.
type buffers struct {
	records []storage.Record
	out     []byte
}

var pool = sync.Pool{New: func() any { return new(buffers) }}

// takeBuffers takes buffers from the pool, unless the session has some.
func (c *session) takeBuffers() {
	if c.pooled == nil && len(c.out) == 0 && len(c.records) == 0 {
		c.pooled = pool.Get().(*buffers)
		c.records, c.out = c.pooled.records[:0], c.pooled.out[:0]
	}
}

// parkBuffers returns the buffers to the pool before a wait, because they may be much larger than their contents. The
// session keeps copies of the contents.
func (c *session) parkBuffers() {
	out, records := c.out, c.records
	c.out, c.records = nil, nil
	if len(records) > 0 {
		c.records = slices.Clone(records)
		clear(records)
	}
	if len(out) > 0 && cap(out) > maxPooledOut {
		c.out = out // its request has paid for it
	} else if len(out) > 0 {
		c.out = bytes.Clone(out)
	}
	if c.pooled == nil {
		return
	}
	if cap(out) > maxPooledOut {
		out = nil
	}
	c.pooled.records, c.pooled.out = records, out
	pool.Put(c.pooled)
	c.pooled = nil
}
