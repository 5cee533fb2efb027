package native

import (
	"encoding/binary"
	"fmt"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/fault"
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
	// beforeLogin also allows clients that need a login, and have none.
	beforeLogin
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
	wire.TypePartitionAppendRequest: {atOnce, onLog((*session).takePartitionRecord)},
	wire.TypeBatchAppendRequest:     {atOnce, onLog((*session).takeBatches)},
	wire.TypeImportRequest:          {atOnce, onLog((*session).takeImported)},
	wire.TypeProducerRequest:        {onLeader, onLog(reply(newProducer))},
	wire.TypeReadRequest:            {onMember, parsed((*session).read)},
	wire.TypePartitionReadRequest:   {onMember, onLog((*session).readPartition)},
	wire.TypeFetchRequest:           {onMember, onLog((*session).fetch)},
	wire.TypeOffsetForTimeRequest:   {onMember, onLog(reply(offsetForTime))},
	wire.TypeBarrierRequest:         {onAnyNode, onLog(reply(barrier))},
	wire.TypeTopicsRequest:          {onMember, onLog(reply(topics))},
	wire.TypeTopicChangeRequest:     {onLeader, onLog((*session).changeTopics)},
	wire.TypeTrimRequest:            {onLeader, onLog(reply(trim))},
	wire.TypeHelloRequest:           {beforeLogin, parsed((*session).hello)},
	wire.TypeLoginRequest:           {beforeLogin, parsed((*session).login)},
	wire.TypeUsersRequest:           {onMember, parsed(reply(listUsers))},
	wire.TypeUserChangeRequest:      {onMember, parsed(reply(changeUser))},
	wire.TypeStatusRequest:          {onAnyNode, onLog((*session).status)},
	wire.TypeChainRequest:           {onAnyNode, onLog(reply((*broker.Caller).Chain))},
	wire.TypeTransferRequest:        {onAnyNode, onLog(reply((*broker.Caller).Transfer))},
	wire.TypeRemoveRequest:          {onAnyNode, onLog(reply((*broker.Caller).RemoveNodes))},
	wire.TypeAddNodeRequest:         {onAnyNode, onLog(reply((*broker.Caller).AddNode))},
	wire.TypeCallRequest:            {onAnyNode, parsed((*session).call)},
	wire.TypeClaimBucketRequest:     {onAnyNode, onLog(reply((*broker.Caller).ClaimBucket))},
	wire.TypeSnapshotRequest:        {onAnyNode, onLog((*session).snapshot)},
	wire.TypeSnapshotReadRequest:    {onAnyNode, onLog((*session).readSnapshot)},
	wire.TypePeerHello:              {beforeLogin, (*session).refusePeer},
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

// onLog is like parsed, for requests that start with the id of a log. The only log is 0.
func onLog[M any](answer func(*session, M) error) handler {
	handle := parsed(answer)
	return func(s *session, payload []byte) error {
		if len(payload) < 4 || binary.LittleEndian.Uint32(payload) == 0 {
			return handle(s, payload)
		}
		text := fmt.Sprintf("log %d does not exist: the only log is 0", binary.LittleEndian.Uint32(payload))
		return &wire.Error{Code: wire.CodeUnknownLog, Message: text}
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
	s.Out = wire.HelloResponse{Version: min(m.Version, wire.ProtocolVersion), Server: s.software, MaxFrame: wire.MaxLargeFrame}.AppendTo(s.Out)
	return nil
}

func (s *session) login(m wire.LoginRequest) error {
	answer, _, err := s.LoginSCRAM(0, m.Message)
	if err != nil {
		return &finalRefusal{err}
	}
	s.Out = wire.LoginResponse{Message: answer}.AppendTo(s.Out)
	return nil
}

// refusePeer refuses a peer hello. As the first frame, it would have made the connection that of another node.
func (s *session) refusePeer([]byte) error {
	return &wire.Error{Code: wire.CodeInvalidMessage, Message: "a peer hello must be the first frame of a connection"}
}

func listUsers(c *broker.Caller, _ wire.UsersRequest) (m wire.UsersResponse, err error) {
	m.Users, err = c.Users()
	return m, err
}

func changeUser(c *broker.Caller, m wire.UserChangeRequest) (wire.UserChangeResponse, error) {
	return wire.UserChangeResponse{}, c.ChangeUsers(m)
}

func (s *session) status(wire.StatusRequest) error {
	leave, err := s.Meter.EnterScan()
	if err != nil {
		return err
	}
	defer leave()
	st, err := s.caller.Status()
	if err != nil {
		return err
	}
	if s.External() {
		st.Cluster.UseExternal()
	}
	s.Out = st.Response().AppendTo(s.Out)
	return nil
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
		return fault.New(fault.IO, "the result of %s has %d bytes, which do not fit into a frame: use the HTTP API", op.Name, len(result))
	}
	s.TakeBuffer()
	s.Out = wire.CallResponse{Result: result}.AppendTo(s.Out)
	return nil
}
