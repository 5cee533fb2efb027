package transport

import (
	"encoding/binary"
	"fmt"
	"net"

	"github.com/zue-log/zue/net/wire"
)

// queued is a frame in a queue.
type queued struct {
	frame net.Buffers
	size  int
	done  func() // called when the frame has been written or dropped; may be nil
}

// callDone reports that the frame's memory is no longer needed.
func (f *queued) callDone() {
	if f.done != nil {
		f.done()
	}
}

// queue is a first-in first-out queue of frames. It reuses its memory.
type queue struct {
	frames []queued
	first  int // index of the oldest frame
	bytes  int // size of the queued frames
}

func (q *queue) len() int { return len(q.frames) - q.first }

// cost returns the bytes that count against the queue's limit: the frames, plus a fixed overhead for each.
func (q *queue) cost() int { return q.bytes + q.len()*frameCost }

func (q *queue) push(f queued) {
	// If at least half of a full slice has been popped, move the frames to its front instead of growing it.
	if q.first > 0 && len(q.frames) == cap(q.frames) && q.first >= len(q.frames)/2 {
		n := copy(q.frames, q.frames[q.first:])
		clear(q.frames[n:])
		q.frames, q.first = q.frames[:n], 0
	}
	q.frames = append(q.frames, f)
	q.bytes += f.size
}

// front returns the oldest frame. The queue must not be empty.
func (q *queue) front() *queued { return &q.frames[q.first] }

// pop removes the oldest frame. The queue must not be empty.
func (q *queue) pop() {
	f := q.front()
	q.bytes -= f.size
	*f = queued{}
	q.first++
	if q.first == len(q.frames) {
		q.frames, q.first = q.frames[:0], 0
	}
}

// clear drops all frames, frees the queue's memory, and returns how many frames there were.
func (q *queue) clear() int {
	n := q.len()
	for i := range q.frames[q.first:] {
		q.frames[q.first+i].callDone()
	}
	*q = queue{}
	return n
}

// frameSize returns the size of a frame, or an error if the frame is invalid.
func frameSize(frame net.Buffers) (int, error) {
	size := 0
	for _, part := range frame {
		size += len(part)
	}
	if len(frame) == 0 || len(frame[0]) < wire.PeerHeaderSize {
		return size, fmt.Errorf("frame of %d bytes: the first part is too short for a header", size)
	}
	length := binary.LittleEndian.Uint32(frame[0])
	typ := wire.Type(frame[0][wire.HeaderSize])
	if !typ.IsPeer() || int64(length) != int64(size-wire.HeaderSize) || int64(length) > int64(typ.MaxLength()) {
		return size, fmt.Errorf("invalid %v frame of %d bytes with length field %d", typ, size-wire.HeaderSize, length)
	}
	return size, nil
}
