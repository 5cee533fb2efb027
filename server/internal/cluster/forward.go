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

// A node forwards requests on the connections that the nodes keep for replication, so a forwarded request needs no
// authentication of its own, and does not count towards the leader's connection limit. net/PEERS.md has the frames.

const (
	// forwardTimeout limits how long a node waits for the leader's response.
	forwardTimeout = 10 * time.Second
	// maxServing is the number of forwarded requests that a node works on at a time. It drops further ones.
	maxServing = 4096
	// idSize is the length, in bytes, of the correlation id at the start of a forwarded request and of its response.
	idSize = 8
)

var errNoResponse = errcode.New(errcode.QuorumFailed,
	"the leader has not responded to this node, and may have made the change: retry")

// forwards tracks the forwarded requests in progress, both incoming and outgoing.
type forwards struct {
	serving atomic.Int32 // number of requests from other nodes that are being served
	// waiting maps the forwardID of each outgoing request to a channel that receives the response, or nil on failure.
	waiting sync.Map
}

// forwardID matches a forwarded request with its response.
type forwardID struct {
	node          uint16 // the other one
	correlationID uint64 // random, so that it differs from those before a restart
}

// Forward sends a request to the leader, and returns the response from its [Options.ServeForwarded]. The error is an
// [errcode.Error]. If its kind is QuorumFailed, the leader may have received the request.
func (c *Cluster) Forward(ctx context.Context, leader core.NodeID, request []byte) ([]byte, error) {
	if !c.links()[leader].up {
		return nil, c.NotLeader(leader)
	}
	id := forwardID{uint16(leader), rand.Uint64()}
	response := make(chan []byte, 1)
	c.forwards.waiting.Store(id, response)
	defer c.forwards.waiting.Delete(id)
	if err := c.sendForward(wire.TypeForward, id, request); err != nil {
		return nil, err
	}
	select {
	case b := <-response:
		if b != nil {
			return b, nil
		}
	case <-time.After(forwardTimeout):
	case <-ctx.Done():
	}
	return nil, errNoResponse
}

// sendForward sends a forwarded client request, or the response to one, to the node id.node.
func (c *Cluster) sendForward(t wire.Type, id forwardID, payload []byte) error {
	// The frame consists of a header that SealPeerFrame fills in, the correlation id, and the payload.
	frame := [][]byte{binary.LittleEndian.AppendUint64(make([]byte, wire.PeerHeaderSize), id.correlationID), payload}
	if err := wire.SealPeerFrame(t, frame); err != nil {
		return errcode.New(errcode.TooLarge, "pass the request to the leader: %w", err)
	}
	if !c.peers.Send(id.node, transport.Bulk, net.Buffers(frame), nil) {
		return errcode.New(errcode.Overloaded, "too many requests are on their way to the leader: retry")
	}
	return nil
}

// receiveForward handles a client request that another node has forwarded, or the response to one that this node has
// forwarded. It serves each request in a new goroutine.
func (c *Cluster) receiveForward(from uint16, f wire.Frame) error {
	if len(f.Payload) <= idSize {
		return fmt.Errorf("%s of %d bytes: %w", f.Type, len(f.Payload), core.ErrMessage)
	}
	if !c.isListed(core.NodeID(from)) { // without a secret, any host passes the handshake
		return fmt.Errorf("%s from node %d, which is not in the cluster: %w", f.Type, from, core.ErrMessage)
	}
	id := forwardID{node: from, correlationID: binary.LittleEndian.Uint64(f.Payload)}
	payload := bytes.Clone(f.Payload[idSize:])
	if f.Type == wire.TypeForwardResponse {
		c.forwards.finish(id, payload)
		return nil
	}
	if c.forwards.serving.Add(1) > maxServing {
		// Too many requests are in progress. Drop this one, so that it times out on the sender.
		c.forwards.serving.Add(-1)
		return nil
	}
	c.tasks.Go(func() {
		defer c.forwards.serving.Add(-1)
		// Without a response, the request times out.
		_ = c.sendForward(wire.TypeForwardResponse, id, c.opts.ServeForwarded(payload))
	})
	return nil
}

// finish delivers the response to a forwarded request, if that request is still waiting. nil means failure.
func (f *forwards) finish(id forwardID, response []byte) {
	if waiting, ok := f.waiting.LoadAndDelete(id); ok {
		waiting.(chan []byte) <- response
	}
}

// fail fails all requests that were forwarded to a node. It is called when messages to that node were lost.
func (f *forwards) fail(leader uint16) {
	for key := range f.waiting.Range {
		if id := key.(forwardID); id.node == leader {
			f.finish(id, nil)
		}
	}
}
