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
	// readBufferBytes is enough bytes to read a heartbeat or a small commit, with its length, in one system call.
	// producerReadBufferBytes is the same for a few small produce requests.
	readBufferBytes         = 128
	producerReadBufferBytes = 2 << 10
	// minRate is the rate, in bytes per second, at which a request must arrive. Clients give up after 30 s or so.
	minRate = 1 << 20
	// A request's buffer starts with at most initialFrameBytes, which do not count against the memory limit. When it is
	// full, it grows to at most limit.MaxPooled, and after that by a factor of frameGrowth at a time.
	initialFrameBytes = 4 << 10
	frameGrowth       = 4
)

// awaitRequest waits until s.unread begins with the length field of the next request.
func (s *session) awaitRequest() error {
	if len(s.unread) >= 4 {
		return nil
	}
	// Move the unread bytes to the front of the read-ahead buffer, and read more behind them.
	old := copy(s.readBuffer, s.unread)
	n, err := io.ReadAtLeast(s.Conn, s.readBuffer[old:], 4-old)
	s.unread = s.readBuffer[:old+n]
	return err
}

// growReadBuffer enlarges the read-ahead buffer once the client has turned out to be a producer, so that one system
// call can read several small Produce requests.
func (s *session) growReadBuffer() {
	if len(s.readBuffer) < producerReadBufferBytes {
		s.readBuffer = make([]byte, producerReadBufferBytes) // s.unread stays in the old buffer
	}
}

// maxRequestBytes returns the size limit for a Kafka request, in bytes. While a request's buffer grows by the factor
// frameGrowth, the old and the new buffer must both fit in the memory budget for one request.
func (s *session) maxRequestBytes() int {
	return int(min(maxRequest, s.Limits().Plan.Request*frameGrowth/(frameGrowth+1)))
}

// checkRequestLength rejects a request whose announced length, in bytes, is too short or too long. Unauthenticated
// clients have a lower limit.
func checkRequestLength(s *session, length int) error {
	maxLength := s.maxRequestBytes()
	if s.Unauthenticated() {
		maxLength = conn.MaxAuthFrame(s.Conn)
	}
	tooShort := length < minRequest && !s.sasl.headerless
	tooLong := length > maxLength
	if tooLong && !s.Unauthenticated() { // the metric counts only requests for which more memory could help
		s.Limits().Requests.TooLarge.Add()
	}
	if tooShort || tooLong {
		return &violation{fmt.Errorf("request of %d bytes: must have %d to %d", length, minRequest, maxLength)}
	}
	return nil
}

// readFrame reads the next request into s.frame. s.unread must begin with the request's 4-byte length.
func (s *session) readFrame() error {
	requestBytes := int(binary.BigEndian.Uint32(s.unread))
	if err := checkRequestLength(s, requestBytes); err != nil {
		return err
	}
	s.unread = s.unread[4:]
	mayHaveToWait := s.Identity.IsUser() || s.direct != nil
	if requestBytes > initialFrameBytes && mayHaveToWait && !s.sasl.headerless {
		if err := s.prepayProduce(requestBytes); err != nil {
			return err
		}
	}
	return s.fillFrame(requestBytes)
}

// prepayProduce reads the beginning of a large request. If that is a Produce request, it waits for the client's byte
// rate, and for the memory of direct topics, so that the rest stays in the network instead of the server's memory.
func (s *session) prepayProduce(requestBytes int) error {
	if err := s.fillFrame(initialFrameBytes); err != nil {
		return err
	}
	flexible := binary.BigEndian.Uint16(s.frame[2:]) >= 9
	clientID, body, err := parseHeader(s.frame, flexible)
	if err != nil || len(body) < 4 || kmsg.Key(binary.BigEndian.Uint16(s.frame)) != kmsg.Produce {
		return nil // with a client id that is too long to parse here, the request waits after it has been read
	}
	s.noteClientID(clientID)
	// Acks follows the transactional id, which with acks=0 is only a length: two bytes, or one in flexible versions.
	acks := body[2:]
	if flexible {
		acks = body[1:]
	}
	s.Meter.NoResponse = binary.BigEndian.Uint16(acks) == 0
	s.caller = s.options.Access(&s.Identity, s.Meter)
	if err := s.caller.PrepayAppend(requestBytes); err != nil || s.direct == nil {
		return err
	}
	return s.direct.Reserve(&s.caller, requestBytes)
}

// fillFrame reads until s.frame has the first requestBytes of the request.
func (s *session) fillFrame(requestBytes int) error {
	if requestBytes > len(s.unread) {
		// Allow more time for a larger request.
		timeout := s.Limits().Timeouts.Frame + time.Duration(requestBytes)*time.Second/minRate
		if err := s.SetReadDeadline(time.Now().Add(timeout)); err != nil {
			return err
		}
	}
	for len(s.frame) < requestBytes {
		if len(s.frame) == cap(s.frame) {
			if err := s.growFrame(requestBytes); err != nil {
				return err
			}
		}
		free := s.frame[len(s.frame):min(cap(s.frame), requestBytes)]
		// Use the bytes that were read ahead before reading from the socket.
		read := copy(free, s.unread)
		s.unread = s.unread[read:]
		var err error
		if read == 0 {
			read, err = s.Read(free)
		}
		s.frame = s.frame[:len(s.frame)+read]
		if err != nil && len(s.frame) < requestBytes {
			return fmt.Errorf("read a request: %w", err)
		}
	}
	return nil
}

// nextBufferSize returns the size to which a full buffer grows while a request is being read. The buffer grows in
// steps as data arrives, so that a client cannot tie up memory just by announcing a large length. For a request of
// 16 MiB, the steps are about 4 KiB, 1 MiB, 4 MiB and 16 MiB.
func nextBufferSize(receivedBytes, requestBytes int) int {
	size := requestBytes
	if receivedBytes == 0 {
		size = min(requestBytes, initialFrameBytes)
	}
	// Divide down from the request's size, so that the last step ends exactly there.
	for size > max(limit.MaxPooled, receivedBytes*frameGrowth) {
		size = (size + frameGrowth - 1) / frameGrowth
	}
	return size
}

// growFrame moves the partly received request in s.frame to a larger buffer, and reserves memory for that buffer.
func (s *session) growFrame(requestBytes int) error {
	size := nextBufferSize(len(s.frame), requestBytes)
	var frame []byte
	// For a large request, grow to the full size at once if the pool has such a buffer and its memory is available now.
	if size > limit.MaxPooled {
		frame = limit.FindBuffer(requestBytes)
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
		out = append(out, noTaggedFields)
	}
	out = resp.AppendTo(out)
	binary.BigEndian.PutUint32(out[at:], uint32(len(out)-at-4))
	return out
}
