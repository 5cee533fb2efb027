// Package kafka implements the server side of Kafka's wire protocol. It decodes requests, passes them to packages
// broker and coordinator, and translates results and errors into Kafka's terms. The log stores Kafka's record batches
// as they are, so records are neither encoded nor decoded here. docs/reference/kafka.md describes what clients can do.
//
// Zue keeps all partitions in one replicated log. Clients therefore see one node as the leader of every partition, the
// controller and the coordinator, and every voting node as a replica of every partition. The exception is
// direct topics, whose partitions are divided among the nodes.
//
// A session serves one connection. Before it decodes a request or builds a large response, it reserves memory from the
// connection's Meter, which enforces the server's memory limits.
//
// Each API is implemented and registered in a file whose name begins with the API key. docs/internals/kafka-requests.md
// explains how to add one.
package kafka

import (
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/admin"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/conn"
	"github.com/zue-log/zue/server/internal/coordinator"
	"github.com/zue-log/zue/server/internal/direct"
	"github.com/zue-log/zue/server/internal/settings"
)

// Options configure the Kafka protocol handler. All fields are required.
type Options struct {
	Access      broker.Access
	Coordinator *coordinator.Coordinator
	Direct      *direct.Service
	Topics      *admin.Topics
	Users       *admin.Users
	Nodes       *admin.Nodes
	Settings    settings.Values
	// SSO offers the SASL mechanism OAUTHBEARER.
	SSO bool
	// CleanInterval and SegmentBytes are only reported by DescribeConfigs.
	CleanInterval time.Duration
	SegmentBytes  int64
}

// Protocol returns the handler for Kafka connections on the server's port, which several protocols share. A Kafka
// client is recognized by two zero bytes: the high bytes of its first request's length and API key. In Zue's native
// protocol, byte 4 is the message type, which is never 0.
func Protocol(o Options) conn.Protocol {
	return conn.Protocol{
		Name:   "kafka",
		Starts: func(start []byte) bool { return start[0] == 0 && start[4] == 0 },
		Serve: func(c *conn.Conn) {
			s := &session{Conn: c, options: &o, readBuffer: make([]byte, readBufferBytes)}
			s.run()
		},
		Refusal: func(error) []byte { return nil }, // Kafka's protocol cannot send an error without a request
	}
}

// session serves one Kafka connection, and responds to its requests in order. It continues to read requests while
// Produce requests are in flight.
type session struct {
	*conn.Conn
	options *Options

	readBuffer []byte // the read-ahead buffer, which backs unread
	unread     []byte // bytes that were received but not consumed yet
	frame      []byte // the encoded current request; see growFrame

	// The current request.
	caller        broker.Caller
	correlationID int32
	clientID      string

	clientTraits

	sasl            saslAuth
	nextRequestSoon bool // the next request probably follows at once, so keep this goroutine and its grown stack
	closing         bool // the connection ends after the current response

	direct     *direct.Writer // nil until the client writes to a direct topic
	hasRefused atomic.Bool    // a batch has failed with an error after which the client retries

	// The state of a consumer.
	longPoll     longPoll          // the Fetch that is waiting for records, if any
	fetchSession fetchSession      // KIP-227
	prefetched   *broker.Prefetch  // batches read ahead for the next Fetch; may be nil
	redirector   broker.Redirector // KIP-392
	share        *shareSession     // KIP-932; may be nil
}

// clientTraits is what the earlier requests of a connection have shown about its client.
type clientTraits struct {
	librdkafka      bool   // it has named librdkafka, or a binding of it, as its software
	movableLibrary  bool   // it has named a library whose consumer returns to the leader if a follower fails
	slowFetcher     bool   // the last prefetched batches expired before it asked for them
	lastCommitGroup string // further routine commits for this group are not logged
}

// violation wraps an error that cannot be reported in a response, such as a malformed request. As in Kafka, the server
// logs it and closes the connection.
type violation struct{ error }

func (e *violation) Unwrap() error { return e.error }

// run handles requests until the client disconnects, sends an invalid one, or the server stops.
//
// Each consumer has several connections, which are mostly idle. Handling a request grows the goroutine's stack to 8 KiB
// or more, and stacks rarely shrink. To save memory, the session therefore moves to a new goroutine before a long wait.
func (s *session) run() {
	defer s.CloseAfterPanic()
	for {
		var err error
		if s.longPoll.pending() {
			err = s.finishLongPoll()
		} else if err = s.awaitRequest(); err == nil {
			err = s.handle()
		}
		if err != nil || !s.longPoll.pending() {
			s.Meter.Timer.Finish()
		}
		if err == nil {
			err = s.prepareWait()
		}
		if err != nil || s.closing {
			s.end(err)
			return
		}
		if !s.nextRequestSoon {
			// The next request or record may take long to arrive, so wait for it on a fresh, small stack.
			go s.run()
			return
		}
	}
}

// prepareWait runs between requests. It flushes the responses, releases the last request's buffers, and blocks while
// too many appended bytes are in flight. For a consumer, it also prefetches the next batches.
func (s *session) prepareWait() error {
	if err := s.Pause(); err != nil {
		return err
	}
	s.dropFrame()
	s.direct.EndRequest()
	s.Meter.PrepaidBytes, s.Meter.NoResponse = 0, false
	if !s.longPoll.pending() {
		s.Meter.FreeRequest()
	}
	if err := s.AwaitWindow(); err != nil {
		return err
	}
	if s.prefetched != nil {
		return s.prefetch()
	}
	return s.SetReadDeadline(time.Time{})
}

// handle reads, decodes and dispatches one request, whose length prefix must already be in s.unread.
func (s *session) handle() error {
	// Let other connections run first if this one has been busy for long.
	s.Meter.StartRequest()
	if err := s.readFrame(); err != nil {
		return err
	}
	// Look up the user's current permissions.
	s.caller = s.options.Access(&s.Identity, s.Meter)
	// Disconnect a client that sends too many requests without authenticating. A node that was removed from the cluster
	// disconnects all clients, which would otherwise keep using it.
	if err := cmp.Or(s.CountRequest(), s.caller.CheckMember()); err != nil {
		return &violation{err}
	}
	if s.sasl.headerless {
		// The frame is a raw SASL message, without a request header.
		return s.handleHeaderlessSASL()
	}
	key := kmsg.Key(binary.BigEndian.Uint16(s.frame))
	version := int16(binary.BigEndian.Uint16(s.frame[2:]))
	s.correlationID = int32(binary.BigEndian.Uint32(s.frame[4:]))
	reqType := apis[key]
	if key == kmsg.ApiVersions && !reqType.supports(version) {
		return s.refuseVersions()
	}
	r, err := s.decode(reqType, version)
	if err != nil {
		return &violation{fmt.Errorf("%s, version %d: %w", key.Name(), version, err)}
	}
	s.Meter.Timer.SetType("kafka", key.Name())
	if !reqType.pipelined {
		// Wait for earlier Produce requests, so that responses stay in order and reads see earlier appends.
		if err := s.AwaitResponses(); err != nil {
			return err
		}
	}
	if key != kmsg.Fetch {
		s.dropPrefetched()
	}
	switch key {
	case kmsg.JoinGroup, kmsg.SyncGroup, kmsg.ConsumerGroupHeartbeat, kmsg.ShareGroupHeartbeat:
		// The log stores the subscriptions and assignments in these requests. A plain heartbeat has neither, and must
		// not wait.
		const maxPlainHeartbeat = 512
		if len(s.frame) <= maxPlainHeartbeat {
			break
		}
		if err := s.caller.PayForState(len(s.frame)); err != nil {
			return err
		}
	}
	s.nextRequestSoon = reqType.nextRequestSoon
	return reqType.handle(s, r)
}

// decode decodes the request in s.frame, after checking its version and the client's authentication, and reserving
// memory for it. reqType is nil if the API key is unknown.
func (s *session) decode(reqType *requestType, version int16) (kmsg.Request, error) {
	if reqType == nil || !reqType.supports(version) {
		return nil, kerr.UnsupportedVersion
	}
	if s.caller.Err != nil && !reqType.beforeAuth {
		return nil, s.caller.Err
	}
	r := reqType.key.Request()
	r.SetVersion(version)
	client, body, err := parseHeader(s.frame, r.IsFlexible())
	if err != nil {
		return nil, err
	}
	s.noteClientID(client)
	memory, err := scanRequest(r, reqType.layout, body)
	if err != nil {
		return nil, err
	}
	if err := s.Meter.Take(memory); err != nil {
		return nil, err
	}
	return r, r.ReadFrom(body)
}

// noteClientID remembers the client id from the header of the current request.
func (s *session) noteClientID(id []byte) {
	if name := id[:min(len(id), maxClientID)]; string(name) != s.clientID {
		s.clientID = string(name)
		s.SetClientID(s.clientID)
	}
}

// respond encodes the response to the current request into the connection's output buffer.
func (s *session) respond(resp kmsg.Response) {
	s.TakeBuffer()
	s.Out = appendResponse(s.Out, s.correlationID, resp)
}

// end releases the session's resources, waits for outstanding responses and closes the connection. err is the reason.
func (s *session) end(err error) {
	defer s.Close()
	s.caller.RefundAppend()
	s.direct.EndRequest()
	s.dropPrefetched()
	s.endShareSession()
	if s.longPoll.pending() {
		s.longPoll.Release()
	}
	_ = s.AwaitResponses() // after an error, nothing more is written
	switch {
	case s.Stopped(err):
		// The server is shutting down. Give the client time to read the last responses.
		s.Linger()
	case errors.As(err, new(*violation)):
		s.Warn("closed the connection of a Kafka client", "err", err)
	default:
		// Log the error, unless the client simply disconnected.
		s.LogDisconnect(err)
	}
}
