package native

import (
	"fmt"
	"strings"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/conn"
	"github.com/zue-log/zue/server/internal/errcode"
)

// request describes how the server handles one type of request. Permissions are checked by the broker.
type request struct {
	when  condition
	serve handler
}

// condition says which nodes serve a type of request, and what must hold first.
type condition uint8

const (
	// onAnyNode requests are served by every node, once the connection's earlier appends have completed.
	onAnyNode condition = iota
	// beforeAuth is like onAnyNode, but the client need not have authenticated.
	beforeAuth
	// onMember is like onAnyNode, but a node that was removed from the cluster refuses the request.
	onMember
	// onLeader is like onAnyNode, but followers redirect the client to the leader.
	onLeader
	// atOnce is for appends, which do not wait for earlier appends. The node checks whether it leads.
	atOnce
)

// requests maps each frame type of Zue's protocol to the precondition for serving it, and to its handler. Appends are
// served atOnce; all other requests wait for the connection's earlier appends. onMember excludes a node that was
// removed from the cluster.
var requests = [256]request{
	wire.TypeAppendRequest:          {atOnce, (*session).handleAppend},
	wire.TypePartitionAppendRequest: {atOnce, parsed((*session).handlePartitionAppend)},
	wire.TypeBatchAppendRequest:     {atOnce, parsed((*session).handleBatchAppend)},
	wire.TypeImportRequest:          {atOnce, parsed((*session).handleImport)},
	wire.TypeProducerRequest:        {onLeader, parsed(reply(newProducer))},
	wire.TypeReadRequest:            {onMember, parsed((*session).read)},
	wire.TypePartitionReadRequest:   {onMember, parsed((*session).readPartition)},
	wire.TypeFetchRequest:           {onMember, parsed((*session).fetch)},
	wire.TypeOffsetForTimeRequest:   {onMember, parsed(reply(offsetForTime))},
	wire.TypeReadIndexRequest:       {onAnyNode, parsed(reply(readIndex))},
	wire.TypeHelloRequest:           {beforeAuth, parsed((*session).hello)},
	wire.TypeAuthRequest:            {beforeAuth, parsed((*session).authenticate)},
	wire.TypeCallRequest:            {onAnyNode, parsed((*session).call)},
	wire.TypeSnapshotRequest:        {onAnyNode, parsed((*session).snapshot)},
	wire.TypeSnapshotReadRequest:    {onAnyNode, parsed((*session).readSnapshot)},
	wire.TypePeerHello:              {beforeAuth, (*session).refusePeer},
}

// requestNames has the name of each frame type in the metrics and in the log of slow requests.
var requestNames = func() (names [len(requests)]string) {
	for t, r := range requests {
		names[t] = "other"
		if r.serve != nil {
			names[t] = strings.TrimSuffix(wire.Type(t).String(), "_request")
		}
	}
	names[wire.TypePartitionAppendRequest] = singleAppendName
	return names
}()

// singleAppendName names both requests for a single record, because they are appended and timed together.
const singleAppendName = "append"

// handler serves a request, and appends the response to s.Out. A finalRefusal or a write error ends the session. Any
// other error is sent to the client, and the session continues.
type handler func(s *session, payload []byte) error

// parsed returns a handler that parses the payload as a message of type M, and passes it to serve.
func parsed[M any](serve func(*session, M) error) handler {
	return func(s *session, payload []byte) error {
		m, err := wire.Parse[M](payload)
		if err != nil {
			return err
		}
		return serve(s, m)
	}
}

// encodable is a response that can append its frame to a buffer.
type encodable interface{ AppendTo([]byte) []byte }

// reply adapts a function that returns a response to one that writes it to the session's output. The response must
// always fit in a frame.
func reply[M any, R encodable](serve func(*broker.Caller, M) (R, error)) func(*session, M) error {
	return func(s *session, m M) error {
		response, err := serve(&s.caller, m)
		if err == nil {
			s.Out = response.AppendTo(s.Out)
		}
		return err
	}
}

// hello negotiates the protocol version with the client.
func (s *session) hello(m wire.HelloRequest) error {
	if m.Version < wire.MinProtocolVersion {
		message := fmt.Sprintf("hello with version %d: this server needs version %d, so upgrade the client",
			m.Version, wire.MinProtocolVersion)
		return &wire.Error{Code: wire.CodeInvalidMessage, Message: message}
	}
	s.Debug("hello", "name", m.Client, "version", m.Version)
	s.saidHello = true
	s.SetSoftware(m.Client)
	s.Out = wire.HelloResponse{Version: min(m.Version, wire.ProtocolVersion), Server: s.software}.AppendTo(s.Out)
	return nil
}

// authenticate handles a bearer token, or one message of a SCRAM exchange. A failure closes the connection.
func (s *session) authenticate(m wire.AuthRequest) (err error) {
	var response string
	switch token, isToken := strings.CutPrefix(m.Message, wire.BearerPrefix); {
	case isToken:
		err = s.AuthToken(token)
		response = fmt.Sprint(s.Identity.LifetimeMillis())
	case len(m.Message) > wire.MaxAuthMessage:
		err = conn.ErrAuth
	default:
		response, _, err = s.AuthSCRAM(conn.AnyMechanism, m.Message)
	}
	if err != nil {
		return &finalRefusal{err}
	}
	s.Out = wire.AuthResponse{Message: response}.AppendTo(s.Out)
	return nil
}

// refusePeer rejects a node-to-node handshake on a client connection. That handshake is valid only as a connection's
// first frame.
func (s *session) refusePeer([]byte) error {
	return &wire.Error{Code: wire.CodeInvalidMessage, Message: "a peer hello must be the first frame of a connection"}
}

// call runs an administrative operation. If the operation needs the leader, a follower redirects the client, as it does
// for appends.
func (s *session) call(m wire.CallRequest) error {
	op, err := s.caller.Operation(m.Operation)
	if err != nil {
		return err
	}
	s.Meter.Timer.SetType(protocolName, op.Name)
	if op.OnLeader {
		if err := s.caller.CheckLeader(); err != nil {
			return err
		}
	}
	s.caller.External = s.External()
	result, err := op.Invoke(&s.caller, m.Argument)
	if err != nil {
		return err
	}
	if len(result) > wire.MaxCallJSON {
		return errcode.New(errcode.IO, "the result of %s has %d bytes, which do not fit into a frame: use the HTTP API",
			op.Name, len(result))
	}
	s.TakeBuffer()
	s.Out = wire.CallResponse{Result: result}.AppendTo(s.Out)
	return nil
}
