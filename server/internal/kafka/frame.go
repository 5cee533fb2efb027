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
	// minRequest is the length of a request's key, version, correlation id and client id without a name.
	minRequest = 10
	// maxRequest is the default of Kafka's socket.request.max.bytes. Clients combine batches up to this length.
	maxRequest = 100 << 20
	// maxClientID is the length, in bytes, at which the name of a client is cut.
	maxClientID = 255
	// readAhead is enough bytes to read a heartbeat or a small commit, with its length, in one system call. produceAhead is
	// the same for a few small produce requests.
	readAhead    = 128
	produceAhead = 2 << 10
	// minRate is the rate, in bytes per second, at which a request must arrive. Clients give up after 30 s or so.
	minRate = 1 << 20
	// The buffer for a request has at first freeFrame bytes, which cost nothing. When these have arrived, it gets
	// up to limit.MaxPooled, and then frameGrowth times as many in each step.
	freeFrame   = 4 << 10
	frameGrowth = 4
)

// awaitRequest waits until s.unread begins with the length field of the next request.
func (s *session) awaitRequest() error {
	if len(s.unread) >= 4 {
		return nil
	}
	old := copy(s.ahead, s.unread)
	n, err := io.ReadAtLeast(s.Conn, s.ahead[old:], 4-old)
	s.unread = s.ahead[:old+n]
	return err
}

// expectProduce lets the session read further ahead, because its client is a producer.
func (s *session) expectProduce() {
	if len(s.ahead) < produceAhead {
		s.ahead = make([]byte, produceAhead) // s.unread stays in the old buffer
	}
}

// longestRequest returns the length of the longest request for which the server has the memory.
func (s *session) longestRequest() int {
	return int(min(maxRequest, s.Limits().Plan.Request*frameGrowth/(frameGrowth+1)))
}

// readFrame reads the next request into s.frame.
func (s *session) readFrame() error {
	n := int(binary.BigEndian.Uint32(s.unread))
	most := s.longestRequest()
	if s.Unauthenticated() {
		most = conn.MaxUnauthenticatedFrame
	}
	if n < minRequest && !s.sasl.bare || n > most {
		if n > most && !s.Unauthenticated() { // otherwise more memory would not help
			s.Limits().Requests.TooLarge.Add()
		}
		return &violation{fmt.Errorf("request of %d bytes: must have %d to %d", n, minRequest, most)}
	}
	s.unread = s.unread[4:]
	if n > len(s.unread) {
		if err := s.SetReadDeadline(time.Now().Add(s.Limits().Timeouts.Frame + time.Duration(n)*time.Second/minRate)); err != nil {
			return err
		}
	}
	for len(s.frame) < n {
		if len(s.frame) == cap(s.frame) {
			if err := s.growFrame(n); err != nil {
				return err
			}
		}
		room := s.frame[len(s.frame):min(cap(s.frame), n)]
		read := copy(room, s.unread)
		s.unread = s.unread[read:]
		var err error
		if read == 0 {
			read, err = s.Read(room)
		}
		s.frame = s.frame[:len(s.frame)+read]
		if err != nil && len(s.frame) < n {
			return fmt.Errorf("read a request: %w", err)
		}
	}
	return nil
}

// growFrame moves a request of n bytes, whose buffer is full, to a larger one. So a length alone costs no memory.
func (s *session) growFrame(n int) error {
	size := n
	if len(s.frame) == 0 {
		size = min(n, freeFrame)
	}
	for size > max(limit.MaxPooled, len(s.frame)*frameGrowth) {
		size = (size + frameGrowth - 1) / frameGrowth
	}
	var frame []byte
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
	s.Meter.Keep(cap(frame))
	return nil
}

// dropFrame ends the use of s.frame, and of the bytes in the decoded request.
func (s *session) dropFrame() {
	limit.PutBuffer(s.frame)
	s.frame = nil
}

// appendResponse appends a response with its header.
func appendResponse(out []byte, correlation int32, a kmsg.Response) []byte {
	at := len(out)
	out = binary.BigEndian.AppendUint32(append(out, 0, 0, 0, 0), uint32(correlation))
	if a.IsFlexible() && a.Key() != int16(kmsg.ApiVersions) {
		out = append(out, 0)
	}
	out = a.AppendTo(out)
	binary.BigEndian.PutUint32(out[at:], uint32(len(out)-at-4))
	return out
}
