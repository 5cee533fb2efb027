package native

import (
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
)

// request describes how the server answers one type of request. The broker checks the rights.
type request struct {
	when   condition
	answer handler
}

// condition says which node answers a request, and when.
type condition uint8

const (
	// onAnyNode means that every node answers the request, after all appends before it. The next three differ from it.
	onAnyNode condition = iota
	// beforeAuth also allows clients that need a login, and have none.
	beforeAuth
	// onMember excludes nodes that were removed from the cluster.
	onMember
	// onLeader makes other nodes refuse the request, and name the leader.
	onLeader
	// atOnce is for appends, which do not wait for earlier appends. The node checks whether it leads.
	atOnce
)

// requests has an entry for each type of request.
var requests = [256]request{
	wire.TypeAppendRequest:          {atOnce, (*session).takeRecord},
	wire.TypePartitionAppendRequest: {atOnce, parsed((*session).takePartitionRecord)},
	wire.TypeBatchAppendRequest:     {atOnce, parsed((*session).takeBatches)},
	wire.TypeImportRequest:          {atOnce, parsed((*session).takeImported)},
	wire.TypeProducerRequest:        {onLeader, parsed(reply(newProducer))},
	wire.TypeReadRequest:            {onMember, parsed((*session).read)},
	wire.TypePartitionReadRequest:   {onMember, parsed((*session).readPartition)},
	wire.TypeFetchRequest:           {onMember, parsed((*session).fetch)},
	wire.TypeOffsetForTimeRequest:   {onMember, parsed(reply(offsetForTime))},
	wire.TypeReadIndexRequest:       {onAnyNode, parsed(reply(readIndex))},
	wire.TypeHelloRequest:           {beforeAuth, parsed((*session).hello)},
	wire.TypeAuthRequest:            {beforeAuth, parsed((*session).login)},
	wire.TypeCallRequest:            {onAnyNode, parsed((*session).call)},
	wire.TypeSnapshotRequest:        {onAnyNode, parsed((*session).snapshot)},
	wire.TypeSnapshotReadRequest:    {onAnyNode, parsed((*session).readSnapshot)},
	wire.TypePeerHello:              {beforeAuth, (*session).refusePeer},
}

// handler answers a request, and appends the answer to s.Out. If it fails with a finalRefusal or an error of a write, the
// session ends. The client gets all other errors as a refusal.
type handler func(s *session, payload []byte) error

// parsed returns a handler that parses the request and passes it to answer.
func parsed[M any](answer func(*session, M) error) handler {
	return func(s *session, payload []byte) error {
		m, err := wire.Parse[M](payload)
		if err != nil {
			return err
		}
		return answer(s, m)
	}
}

// reply adapts a function that needs only the caller, and whose response always fits in a frame.
func reply[M any, R interface{ AppendTo([]byte) []byte }](answer func(*broker.Caller, M) (R, error)) func(*session, M) error {
	return func(s *session, m M) error {
		response, err := answer(&s.caller, m)
		if err == nil {
			s.Out = response.AppendTo(s.Out)
		}
		return err
	}
}

func (s *session) hello(m wire.HelloRequest) error {
	if m.Version == 0 {
		return &wire.Error{Code: wire.CodeInvalidMessage, Message: "hello with version 0: versions start at 1"}
	}
	s.Debug("hello", "name", m.Client, "version", m.Version)
	s.saidHello = true
	s.Out = wire.HelloResponse{Version: min(m.Version, wire.ProtocolVersion), Server: s.software}.AppendTo(s.Out)
	return nil
}

func (s *session) login(m wire.AuthRequest) error {
	answer, _, err := s.AuthSCRAM(0, m.Message)
	if err != nil {
		return &finalRefusal{err}
	}
	s.Out = wire.AuthResponse{Message: answer}.AppendTo(s.Out)
	return nil
}

// refusePeer refuses a peer hello. As the first frame, it would have made the connection that of another node.
func (s *session) refusePeer([]byte) error {
	return &wire.Error{Code: wire.CodeInvalidMessage, Message: "a peer hello must be the first frame of a connection"}
}

// call runs an administrative operation. A follower names the leader instead of forwarding, as it does for appends.
func (s *session) call(m wire.CallRequest) error {
	op, err := s.caller.Operation(m.Operation)
	if err != nil {
		return err
	}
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
		return errcode.New(errcode.IO, "the result of %s has %d bytes, which do not fit into a frame: use the HTTP API", op.Name, len(result))
	}
	s.TakeBuffer()
	s.Out = wire.CallResponse{Result: result}.AppendTo(s.Out)
	return nil
}
