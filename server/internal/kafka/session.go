// Package kafka speaks Kafka's protocol. docs/reference/kafka.md says what its clients can do. The log stores Kafka's record batches, so
// they are neither encoded nor decoded here.
//
// Each request has a file whose name begins with the request's key. The file registers the request: see api.go.
package kafka

import (
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/conn"
	"github.com/zue-log/zue/server/internal/coordinator"
)

// Options configure the protocol. All fields are required.
type Options struct {
	Access      broker.Access
	Coordinator *coordinator.Coordinator
	// AutoCreate creates the topics that clients ask for.
	AutoCreate bool
	// DefaultPartitions is the number of partitions of a new topic, unless the client names one.
	DefaultPartitions int
	// These settings of the node are only described.
	CleanInterval time.Duration
	SegmentBytes  int64
}

// Protocol returns the protocol. Its requests begin with a length below 16 MiB, and a key below 256. No message of Zue has type 0.
func Protocol(o Options) conn.Protocol {
	return conn.Protocol{
		Starts:  func(start []byte) bool { return start[0] == 0 && start[4] == 0 },
		Serve:   func(c *conn.Conn) { (&session{Conn: c, options: &o, ahead: make([]byte, readAhead)}).run() },
		Refusal: func(error) []byte { return nil }, // each response needs a request
	}
}

// session answers the requests of one connection, in order. While appends are in flight, it reads on.
type session struct {
	*conn.Conn
	options *Options

	ahead  []byte // the buffer of unread
	unread []byte // the next bytes from the client
	frame  []byte // of the current request; see growFrame

	// The current request.
	caller      broker.Caller
	correlation int32
	client      string // the name that the client gives itself
	librdkafka  bool   // the client has named librdkafka, or a binding of it, as its software

	sasl      saslAuth
	streaming bool     // the session does not expect a long wait: see run
	longPoll  longPoll // waits for records; without a fetch, the session waits for a request

	committedTo string // the group of the last commit of offsets

	inRack       bool // the client has fetched with a rack
	last         bool // the connection ends after the current answer
	fetchSession fetchSession
	prepared     *broker.Prepared // for the next fetch; may be nil
	slowFetcher  bool             // the last prepared answer has expired
	share        *shareSession    // may be nil
}

// violation is why a request cannot be answered. As with Kafka, the connection ends.
type violation struct{ error }

func (e *violation) Unwrap() error { return e.error }

// run answers requests until the client disconnects, sends an invalid one, or the server stops.
//
// Each consumer has several connections, which mostly wait. Answering grows a stack to 8 KiB or more, and a stack
// rarely shrinks. So before a long wait, the session moves to a new goroutine.
func (s *session) run() {
	defer s.CloseAfterPanic()
	for {
		var err error
		if s.longPoll.Fetch != nil {
			err = s.finishLongPoll()
		} else if err = s.awaitRequest(); err == nil {
			err = s.handle()
		}
		if err == nil {
			err = s.prepareWait()
		}
		if err != nil || s.last {
			s.end(err)
			return
		}
		if !s.streaming {
			go s.run()
			return
		}
	}
}

// prepareWait sends the answers, and returns the buffers.
func (s *session) prepareWait() error {
	if err := s.Pause(); err != nil {
		return err
	}
	s.dropFrame()
	if s.longPoll.Fetch == nil {
		s.Meter.FreeRequest()
	}
	if err := s.AwaitWindow(); err != nil {
		return err
	}
	if s.prepared != nil {
		return s.prepareFetch()
	}
	return s.SetReadDeadline(time.Time{})
}

// handle reads and answers the request whose length has arrived.
func (s *session) handle() error {
	s.Meter.TakeTimeSlice()
	if err := s.readFrame(); err != nil {
		return err
	}
	s.caller = s.options.Access(&s.Identity, s.Meter)
	// Clients keep asking a removed node while they are connected to it.
	if err := cmp.Or(s.CountRequest(), s.caller.CheckMember()); err != nil {
		return &violation{err}
	}
	if s.sasl.bare {
		return s.saslBare()
	}
	key, version := kmsg.Key(binary.BigEndian.Uint16(s.frame)), int16(binary.BigEndian.Uint16(s.frame[2:]))
	s.correlation = int32(binary.BigEndian.Uint32(s.frame[4:]))
	a := apis[key]
	if key == kmsg.ApiVersions && (version < a.min || version > a.max) {
		return s.refuseVersions()
	}
	r, err := s.decode(a, version)
	if err != nil {
		return &violation{fmt.Errorf("%s, version %d: %w", key.Name(), version, err)}
	}
	if !a.pipelined {
		if err := s.AwaitResponses(); err != nil { // so that the answers are in order, and reads see earlier appends
			return err
		}
	}
	if key != kmsg.Fetch {
		s.dropPrepared()
	}
	s.streaming = a.streaming
	return a.answer(s, r)
}

// decode decodes s.frame, if the client may send this request, and when it has the memory for that. a is nil for an unknown key.
func (s *session) decode(a *requestType, version int16) (kmsg.Request, error) {
	if a == nil || version < a.min || version > a.max {
		return nil, kerr.UnsupportedVersion
	}
	if s.caller.Err != nil && !a.beforeAuth {
		return nil, s.caller.Err
	}
	r := a.key.Request()
	r.SetVersion(version)
	client, body, err := afterHeader(s.frame, r.IsFlexible())
	if err != nil {
		return nil, err
	}
	if name := client[:min(len(client), maxClientID)]; string(name) != s.client {
		s.client = string(name)
	}
	memory, err := scanRequest(r, a.layout, body)
	if err != nil {
		return nil, err
	}
	if err := s.Meter.Take(memory); err != nil {
		return nil, err
	}
	return r, r.ReadFrom(body)
}

// respond appends the response to the current request.
func (s *session) respond(a kmsg.Response) {
	s.TakeBuffer()
	s.Out = appendResponse(s.Out, s.correlation, a)
}

// end closes the connection after the last answer.
func (s *session) end(err error) {
	defer s.Close()
	s.dropPrepared()
	s.endShareSession()
	if s.longPoll.Fetch != nil {
		s.longPoll.Release()
	}
	_ = s.AwaitResponses() // after an error, nothing more is written
	switch {
	case s.Stopped(err):
		s.Linger()
	case errors.As(err, new(*violation)):
		s.Warn("closed the connection of a Kafka client", "err", err)
	default:
		s.Lost(err)
	}
}
