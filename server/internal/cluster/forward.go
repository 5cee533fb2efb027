package cluster

import (
	"bytes"
	"context"
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"github.com/zue-log/zue/net/transport"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/server/internal/errcode"
)

// A node forwards requests on the connections that the nodes keep for replication. So a forwarded request needs no login, and
// no place among the leader's clients. net/PEERS.md has the frames.

const (
	// forwardTimeout limits how long a node waits for the leader's answer.
	forwardTimeout = 10 * time.Second
	// maxAnswering is the number of forwarded requests that a node works on at a time. It drops further ones.
	maxAnswering = 4096
	// idSize is the length of the number that begins a request and its answer.
	idSize = 8
)

var errNoResponse = errcode.New(errcode.QuorumFailed, "the leader has not answered this node, and may have made the change: retry")

// forwards has the requests that wait for the leader's answer.
type forwards struct {
	answering atomic.Int32 // requests of other nodes
	waiting   sync.Map     // has a channel for each forwardID, which gets the answer, or nil if there will be none
}

type forwardID struct {
	node   uint16 // the other one
	number uint64 // random, so that it differs from those before a restart
}

// Forward sends a request to the leader, and returns its answer: see [Options.Answer]. The error is a fault. After one of kind
// QuorumFailed, the leader may have got the request.
func (c *Cluster) Forward(ctx context.Context, leader core.NodeID, request []byte) ([]byte, error) {
	if !c.links()[leader].up {
		return nil, c.NotLeader(leader)
	}
	id := forwardID{uint16(leader), rand.Uint64()}
	answer := make(chan []byte, 1)
	c.forwards.waiting.Store(id, answer)
	defer c.forwards.waiting.Delete(id)
	if err := c.sendForward(wire.TypeForward, id, request); err != nil {
		return nil, err
	}
	select {
	case b := <-answer:
		if b != nil {
			return b, nil
		}
	case <-time.After(forwardTimeout):
	case <-ctx.Done():
	}
	return nil, errNoResponse
}

// sendForward sends a request or an answer to another node.
func (c *Cluster) sendForward(t wire.Type, id forwardID, payload []byte) error {
	frame := [][]byte{binary.LittleEndian.AppendUint64(make([]byte, wire.PeerHeaderSize), id.number), payload}
	if err := wire.SealPeerFrame(t, frame); err != nil {
		return errcode.New(errcode.TooLarge, "pass the request to the leader: %w", err)
	}
	if !c.peers.Send(id.node, transport.Bulk, net.Buffers(frame), nil) {
		return errcode.New(errcode.Overloaded, "too many requests are on their way to the leader: retry")
	}
	return nil
}

// receiveForward handles a request or an answer of another node.
func (c *Cluster) receiveForward(from uint16, f wire.Frame) error {
	if len(f.Payload) <= idSize {
		return fmt.Errorf("%s of %d bytes: %w", f.Type, len(f.Payload), core.ErrMessage)
	}
	if !c.knows(core.NodeID(from)) { // without a secret, any host passes the handshake
		return fmt.Errorf("%s from node %d, which is not in the cluster: %w", f.Type, from, core.ErrMessage)
	}
	id, payload := forwardID{from, binary.LittleEndian.Uint64(f.Payload)}, bytes.Clone(f.Payload[idSize:])
	if f.Type == wire.TypeForwardResponse {
		c.forwards.finish(id, payload)
		return nil
	}
	if c.forwards.answering.Add(1) > maxAnswering {
		c.forwards.answering.Add(-1)
		return nil
	}
	c.tasks.Go(func() {
		defer c.forwards.answering.Add(-1)
		_ = c.sendForward(wire.TypeForwardResponse, id, c.o.Answer(payload)) // without an answer, the request times out
	})
	return nil
}

// finish ends the wait of a request, unless it has ended.
func (f *forwards) finish(id forwardID, answer []byte) {
	if waiting, ok := f.waiting.LoadAndDelete(id); ok {
		waiting.(chan []byte) <- answer
	}
}

// fail ends the waits for a node to which messages were lost.
func (f *forwards) fail(leader uint16) {
	for key := range f.waiting.Range {
		if id := key.(forwardID); id.node == leader {
			f.finish(id, nil)
		}
	}
}
