package native

import (
	"encoding/binary"
	"fmt"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/internal/broker"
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
	wire.TypePartitionAppendRequest: {atOnce, onLog(wire.Parse[wire.PartitionAppendRequest], (*session).takePartitionRecord)},
	wire.TypeBatchAppendRequest:     {atOnce, onLog(wire.Parse[wire.BatchAppendRequest], (*session).takeBatches)},
	wire.TypeProducerRequest:        {onLeader, onLog(wire.Parse[wire.ProducerRequest], reply(newProducer))},
	wire.TypeReadRequest:            {onMember, parsed(wire.Parse[wire.ReadRequest], (*session).read)},
	wire.TypePartitionReadRequest:   {onMember, onLog(wire.Parse[wire.PartitionReadRequest], (*session).readPartition)},
	wire.TypeFetchRequest:           {onMember, onLog(wire.Parse[wire.FetchRequest], (*session).fetch)},
	wire.TypeOffsetForTimeRequest:   {onMember, onLog(wire.Parse[wire.OffsetForTimeRequest], reply(offsetForTime))},
	wire.TypeBarrierRequest:         {onAnyNode, onLog(wire.Parse[wire.BarrierRequest], reply(barrier))},
	wire.TypeTopicsRequest:          {onMember, onLog(wire.Parse[wire.TopicsRequest], reply(topics))},
	wire.TypeTopicChangeRequest:     {onLeader, onLog(wire.Parse[wire.TopicChangeRequest], reply(changeTopics))},
	wire.TypeTrimRequest:            {onLeader, onLog(wire.Parse[wire.TrimRequest], reply(trim))},
	wire.TypeHelloRequest:           {beforeLogin, parsed(wire.Parse[wire.HelloRequest], (*session).hello)},
	wire.TypeLoginRequest:           {beforeLogin, parsed(wire.Parse[wire.LoginRequest], (*session).login)},
	wire.TypeUsersRequest:           {onMember, parsed(wire.Parse[wire.UsersRequest], reply(listUsers))},
	wire.TypeUserChangeRequest:      {onMember, parsed(wire.Parse[wire.UserChangeRequest], reply(changeUser))},
	wire.TypeStatusRequest:          {onAnyNode, onLog(wire.Parse[wire.StatusRequest], reply(status))},
	wire.TypeChainRequest:           {onAnyNode, onLog(wire.Parse[wire.ChainRequest], reply(chain))},
	wire.TypeTransferRequest:        {onAnyNode, onLog(wire.Parse[wire.TransferRequest], reply(transfer))},
	wire.TypeRemoveRequest:          {onAnyNode, onLog(wire.Parse[wire.RemoveRequest], reply(removeNodes))},
	wire.TypeAddNodeRequest:         {onAnyNode, onLog(wire.Parse[wire.AddNodeRequest], reply(addNode))},
	wire.TypeRaiseLevelRequest:      {onAnyNode, onLog(wire.Parse[wire.RaiseLevelRequest], reply(raiseLevel))},
	wire.TypeSnapshotRequest:        {onAnyNode, onLog(wire.Parse[wire.SnapshotRequest], (*session).snapshot)},
	wire.TypeSnapshotReadRequest:    {onAnyNode, onLog(wire.Parse[wire.SnapshotReadRequest], (*session).readSnapshot)},
	wire.TypePeerHello:              {beforeLogin, (*session).refusePeer},
}

// handler answers a request, and appends the answer to s.Out. If it fails with a finalRefusal or an error of a write, the
// session ends. The client gets all other errors as a refusal.
type handler func(s *session, payload []byte) error

// parsed returns a handler that parses the request and passes it to answer.
func parsed[M any](parse func([]byte) (M, error), answer func(*session, M) error) handler {
	return func(s *session, payload []byte) error {
		m, err := parse(payload)
		if err != nil {
			return err
		}
		return answer(s, m)
	}
}

// onLog is like parsed, for requests that start with the id of a log. The only log is 0.
func onLog[M any](parse func([]byte) (M, error), answer func(*session, M) error) handler {
	handle := parsed(parse, answer)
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
	answer, _, err := s.LoginSCRAM(m.Message)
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
	return wire.UserChangeResponse{}, c.ChangeUser(m)
}

func status(c *broker.Caller, _ wire.StatusRequest) (wire.StatusResponse, error) {
	leave, err := c.Meter.EnterScan()
	if err != nil {
		return wire.StatusResponse{}, err
	}
	defer leave()
	st, err := c.Status()
	return st.Response(), err
}

func chain(c *broker.Caller, m wire.ChainRequest) (wire.ChainResponse, error) {
	return c.Chain(m.Offset)
}

func transfer(c *broker.Caller, m wire.TransferRequest) (wire.TransferResponse, error) {
	to, err := c.Transfer(m.Node)
	return wire.TransferResponse{Node: to}, err
}

func removeNodes(c *broker.Caller, m wire.RemoveRequest) (wire.RemoveResponse, error) {
	return wire.RemoveResponse{}, c.RemoveNodes(m.Nodes)
}

func addNode(c *broker.Caller, m wire.AddNodeRequest) (wire.AddNodeResponse, error) {
	return wire.AddNodeResponse{}, c.AddNode(m.Node, m.Address, m.Leader)
}

func raiseLevel(c *broker.Caller, m wire.RaiseLevelRequest) (wire.RaiseLevelResponse, error) {
	return wire.RaiseLevelResponse{}, c.RaiseLevel(m.Level)
}
