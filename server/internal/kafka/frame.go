package kafka

import (
	"encoding/binary"
	"fmt"
	"io"
	"time"

	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/conn"
	"github.com/zue-log/zue/server/internal/limit"
)

const (
	// minRequest is the length, in bytes, of the shortest request: API key, version, correlation id and an empty client
	// id.
	minRequest = 10
	// maxRequest is the default of Kafka's socket.request.max.bytes. Clients combine batches up to this length.
	maxRequest = 100 << 20
	// maxClientID is the length, in bytes, to which a client id is truncated.
	maxClientID = 255
	// readAhead is enough bytes to read a heartbeat or a small commit, with its length, in one system call.
	// produceAhead is the same for a few small produce requests.
	readAhead    = 128
	produceAhead = 2 << 10
	// minRate is the rate, in bytes per second, at which a request must arrive. Clients give up after 30 s or so.
	minRate = 1 << 20
	// A request's buffer starts with at most freeFrame bytes, which do not count against the memory limit. When it is
	// full, it grows to at most limit.MaxPooled, and after that by a factor of frameGrowth at a time.
	freeFrame   = 4 << 10
	frameGrowth = 4
)

// awaitRequest waits until s.unread begins with the length field of the next request.
func (s *session) awaitRequest() error {
	if len(s.unread) >= 4 {
		return nil
	}
	// Move the unread bytes to the front of the read-ahead buffer, and read more behind them.
	old := copy(s.ahead, s.unread)
	n, err := io.ReadAtLeast(s.Conn, s.ahead[old:], 4-old)
	s.unread = s.ahead[:old+n]
	return err
}

// expectProduce enlarges the read-ahead buffer once the client has turned out to be a producer, so that one system call
// can read several small Produce requests.
func (s *session) expectProduce() {
	if len(s.ahead) < produceAhead {
		s.ahead = make([]byte, produceAhead) // s.unread stays in the old buffer
	}
}

// longestRequest returns the size limit for a Kafka request, in bytes. While a request's buffer grows by the factor
// frameGrowth, the old and the new buffer must both fit in the memory budget for one request.
func (s *session) longestRequest() int {
	return int(min(maxRequest, s.Limits().Plan.Request*frameGrowth/(frameGrowth+1)))
}

// readFrame reads the next request into s.frame. s.unread must begin with the request's 4-byte length.
func (s *session) readFrame() error {
	n := int(binary.BigEndian.Uint32(s.unread))
	most := s.longestRequest()
	if s.Unauthenticated() {
		most = conn.MaxUnauthenticatedFrame
	}
	// A bare SASL message has no request header, so it can be shorter.
	if n < minRequest && !s.sasl.bare || n > most {
		if n > most && !s.Unauthenticated() { // otherwise more memory would not help
			s.Limits().Requests.TooLarge.Add()
		}
		return &violation{fmt.Errorf("request of %d bytes: must have %d to %d", n, minRequest, most)}
	}
	s.unread = s.unread[4:]
	if n > len(s.unread) {
		// Allow more time for a larger request.
		timeout := s.Limits().Timeouts.Frame + time.Duration(n)*time.Second/minRate
		if err := s.SetReadDeadline(time.Now().Add(timeout)); err != nil {
			return err
		}
	}
	for len(s.frame) < n {
		if len(s.frame) == cap(s.frame) {
			if err := s.growFrame(n); err != nil {
				return err
			}
		}
		free := s.frame[len(s.frame):min(cap(s.frame), n)]
		// Use the bytes that were read ahead before reading from the socket.
		read := copy(free, s.unread)
		s.unread = s.unread[read:]
		var err error
		if read == 0 {
			read, err = s.Read(free)
		}
		s.frame = s.frame[:len(s.frame)+read]
		if err != nil && len(s.frame) < n {
			return fmt.Errorf("read a request: %w", err)
		}
	}
	return nil
}

// growFrame enlarges s.frame, which has filled up while a request of n bytes is being read. The buffer grows in steps
// as data arrives, so that a client cannot tie up memory just by announcing a large length. For a request of 16 MiB,
// the steps are about 4 KiB (freeFrame), 1 MiB, 4 MiB and 16 MiB.
func (s *session) growFrame(n int) error {
	size := n
	if len(s.frame) == 0 {
		size = min(n, freeFrame)
	}
	// Divide down from n, so that the last step ends exactly at n.
	for size > max(limit.MaxPooled, len(s.frame)*frameGrowth) {
		size = (size + frameGrowth - 1) / frameGrowth
	}
	var frame []byte
	// Skip the remaining steps if the pool has a buffer for the whole request, and its memory is available now.
	if size > limit.MaxPooled {
		frame = limit.FindBuffer(n)
	}
	if frame == nil || !s.Meter.TryTake(cap(frame)) {
		if err := s.Meter.Take(limit.BufferSize(size)); err != nil {
			return err
		}
		frame = limit.GetBuffer(size)
	}
	frame = append(frame, s.frame...)
	limit.PutBuffer(s.frame)
	s.frame = frame
	// Release the memory that was reserved for the old buffer.
	s.Meter.Keep(cap(frame))
	return nil
}

// dropFrame returns the current request's buffer to the pool. Byte slices in the decoded request point into that
// buffer, and must not be used afterwards.
func (s *session) dropFrame() {
	limit.PutBuffer(s.frame)
	s.frame = nil
}

// appendResponse appends an encoded Kafka response to out, preceded by its length and its header.
func appendResponse(out []byte, correlation int32, resp kmsg.Response) []byte {
	at := len(out)
	out = binary.BigEndian.AppendUint32(append(out, 0, 0, 0, 0), uint32(correlation))
	// A flexible header ends with an empty list of tagged fields. The header of ApiVersions never has one.
	if resp.IsFlexible() && resp.Key() != int16(kmsg.ApiVersions) {
		out = append(out, 0)
	}
	out = resp.AppendTo(out)
	binary.BigEndian.PutUint32(out[at:], uint32(len(out)-at-4))
	return out
}
