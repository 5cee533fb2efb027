package server

import (
	"encoding/binary"
	"errors"
	"fmt"

	"github.com/zue-log/zue/net/wire"
)

const (
	// maxCopy is the longest value, batch, or run of entries, in bytes, that is copied into the gathered answers. Longer
	// ones are written from the mapped file.
	maxCopy = 16 << 10
	// parsedFactor is the memory for a parsed request other than an append, as a multiple of its length.
	parsedFactor = 4
)

// request describes how the server answers one type of request.
type request struct {
	from   audience
	by     answerer
	answer handler
}

// answerer says which node can answer a request, and when.
type answerer uint8

const (
	// anyNode means that every node answers the request, after all appends before it.
	anyNode answerer = iota
	// leader means the same, but only for the leader. Other nodes refuse the request and name the leader.
	leader
	// leaderAtOnce is for appends, which do not wait for earlier appends. The core checks whether this node leads.
	leaderAtOnce
)

// requests has an entry for each type of request.
var requests = [256]request{
	wire.TypeAppendRequest:          {perTopic, leaderAtOnce, (*session).takeRecord},
	wire.TypeReadRequest:            {perTopic, anyNode, parsed(wire.ParseReadRequest, (*session).read)},
	wire.TypePeerHello:              {everyone, anyNode, (*session).refusePeer},
	wire.TypeHelloRequest:           {everyone, anyNode, parsed(wire.ParseHelloRequest, (*session).hello)},
	wire.TypeBatchAppendRequest:     {perTopic, leaderAtOnce, onLog(wire.ParseBatchAppendRequest, (*session).takeBatches)},
	wire.TypePartitionReadRequest:   {perTopic, anyNode, onLog(wire.ParsePartitionReadRequest, (*session).readPartition)},
	wire.TypePartitionAppendRequest: {perTopic, leaderAtOnce, onLog(wire.ParsePartitionAppendRequest, (*session).takePartitionRecord)},
	wire.TypeFetchRequest:           {perTopic, anyNode, onLog(wire.ParseFetchRequest, (*session).fetch)},
	wire.TypeOffsetForTimeRequest:   {perTopic, anyNode, onLog(wire.ParseOffsetForTimeRequest, (*session).offsetForTime)},
	wire.TypeStatusRequest:          {observers, anyNode, onLog(wire.ParseStatusRequest, (*session).status)},
	wire.TypeBarrierRequest:         {observers, anyNode, onLog(wire.ParseBarrierRequest, (*session).barrier)},
	wire.TypeProducerRequest:        {writers, leader, onLog(wire.ParseProducerRequest, (*session).newProducer)},
	wire.TypeTransferRequest:        {administrators, leader, change(wire.ParseTransferRequest, (*service).transfer)},
	wire.TypeChainRequest:           {administrators, anyNode, onLog(wire.ParseChainRequest, (*session).chain)},
	wire.TypeRemoveRequest:          {administrators, leader, change(wire.ParseRemoveRequest, (*service).remove)},
	wire.TypeAddNodeRequest:         {administrators, leader, change(wire.ParseAddNodeRequest, (*service).addNode)},
	wire.TypeRaiseLevelRequest:      {administrators, leader, change(wire.ParseRaiseLevelRequest, (*service).raiseLevel)},
	wire.TypeTopicChangeRequest:     {perTopic, leader, onLog(wire.ParseTopicChangeRequest, (*session).changeTopics)},
	wire.TypeTopicsRequest:          {perTopic, anyNode, onLog(wire.ParseTopicsRequest, (*session).topics)},
	wire.TypeTrimRequest:            {perTopic, leader, onLog(wire.ParseTrimRequest, (*session).trim)},
	wire.TypeSnapshotRequest:        {administrators, anyNode, onLog(wire.ParseSnapshotRequest, (*session).snapshot)},
	wire.TypeSnapshotReadRequest:    {administrators, anyNode, onLog(wire.ParseSnapshotReadRequest, (*session).readSnapshot)},
	wire.TypeLoginRequest:           {everyone, anyNode, parsed(wire.ParseLoginRequest, (*session).login)},
	wire.TypeUserChangeRequest:      {perTopic, anyNode, parsed(wire.ParseUserChangeRequest, (*session).changeUser)},
	wire.TypeUsersRequest:           {perTopic, anyNode, parsed(wire.ParseUsersRequest, (*session).listUsers)},
}

// handler answers a request, and appends the answer to c.out. If it fails with a finalRefusal or an error of
// c.write, the session ends. The client gets all other errors as a refusal.
type handler func(c *session, payload []byte) error

// parsed returns a handler that parses the request and passes it to answer.
func parsed[M any](parse func([]byte) (M, error), answer func(*session, M) error) handler {
	return func(c *session, payload []byte) error {
		m, err := parse(payload)
		if err != nil {
			return err
		}
		return answer(c, m)
	}
}

// onLog is like parsed, for requests that start with the id of a log. The only log is 0.
func onLog[M any](parse func([]byte) (M, error), answer func(*session, M) error) handler {
	handle := parsed(parse, answer)
	return func(c *session, payload []byte) error {
		if len(payload) < 4 || binary.LittleEndian.Uint32(payload) == 0 {
			return handle(c, payload)
		}
		text := fmt.Sprintf("log %d does not exist: the only log is 0", binary.LittleEndian.Uint32(payload))
		return &wire.Error{Code: wire.CodeUnknownLog, Message: text}
	}
}

// handle answers one request. The answer is in c.out, or follows when its append completes.
func (c *session) handle(f wire.Frame) error {
	if len(c.records) == 0 { // further records of a run cost less than a look at the clock
		c.takeTurn()
	}
	c.takeBuffers()
	if c.isPeer(f) {
		if err := c.checkNodeCertificate(); err != nil {
			return &finalRefusal{err}
		}
		return &peerHello{f}
	}
	c.gotRequest = true
	if !c.countRequest() {
		return &finalRefusal{errNoLogin}
	}
	r := &requests[f.Type]
	if r.by != leaderAtOnce {
		c.awaitAnswers() // so that the answers are in order, and reads see earlier appends
		if err := c.writeError(); err != nil {
			return err // appends may still be in flight
		}
	}
	var err error
	if r.answer == nil {
		err = &wire.Error{Code: wire.CodeInvalidMessage, Message: fmt.Sprintf("%s is not a request that this server supports", f.Type)}
	} else if r.from == perTopic && r.by == anyNode && c.server.cluster.removed() {
		err = errRemoved
	} else if err = c.permit(r.from); err == nil && r.by == leader {
		err = c.server.checkLeader()
	}
	defer c.freeRequest()
	if err == nil && r.by != leaderAtOnce {
		err = c.take(parsedFactor * len(f.Payload))
	}
	if err == nil {
		err = r.answer(c, f.Payload)
	}
	if err != nil {
		if errors.As(err, new(*finalRefusal)) || c.writeError() != nil {
			return err
		}
		c.awaitAnswers()
		c.refuse(err)
	}
	if len(c.out) < flushBytes {
		return nil
	}
	return c.flush()
}

func (c *session) hello(m wire.HelloRequest) error {
	if m.Version == 0 {
		return &wire.Error{Code: wire.CodeInvalidMessage, Message: "hello with version 0: versions start at 1"}
	}
	c.server.logger.Debug("hello", "client", c.conn.RemoteAddr().String(), "name", m.Client, "version", m.Version)
	c.saidHello = true
	c.out = wire.HelloResponse{
		Version: min(m.Version, wire.ProtocolVersion), Server: "zue-server/" + Version, MaxFrame: wire.MaxLargeFrame,
	}.AppendTo(c.out)
	return nil
}

func (c *session) status(wire.StatusRequest) error {
	leave, err := c.enter(c.server.limits.scans)
	if err != nil {
		return err
	}
	defer leave()
	c.out = c.server.status().Response().AppendTo(c.out)
	return nil
}

// read answers an original read request, which is for partition 0.
func (c *session) read(r wire.ReadRequest) error {
	return c.readPartition(wire.PartitionReadRequest{Offset: r.Offset})
}

// readPartition answers a request for a record. The read response cannot express a null value, so it returns an empty
// one instead.
func (c *session) readPartition(r wire.PartitionReadRequest) error {
	if err := c.permitPartition(wire.RightRead, r.Partition); err != nil {
		return err
	}
	rec, lease, err := c.server.record(r.Partition, r.Offset, c.reserveBatch)
	if err != nil && c.awaitRepair(err) {
		rec, lease, err = c.server.record(r.Partition, r.Offset, c.reserveBatch)
	}
	if err != nil {
		return err
	}
	defer lease.Release()
	c.server.sentRecords.Add(1)
	m := wire.ReadResponse{Key: rec.Key, Value: rec.Value}
	if len(m.Key) > maxCopy {
		if err := c.take(len(m.Key)); err != nil {
			return err
		}
	}
	if c.out, err = m.AppendHeaderTo(c.out); err != nil {
		return err
	}
	return c.send(m.Value)
}

// send sends b after c.out. It copies b only if b is short. A long b is written from the mapped file, so that slow
// clients cost no memory.
func (c *session) send(b []byte) error {
	if len(b) <= maxCopy {
		c.out = append(c.out, b...)
		return nil
	}
	return c.write(b)
}
