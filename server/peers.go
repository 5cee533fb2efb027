package server

import (
	"errors"
	"time"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/internal/auth"
	"github.com/zue-log/zue/server/internal/conn"
)

const (
	// helloTimeout is how long another node that has begun to send its first frame, the peer hello, may take to finish
	// it.
	helloTimeout = 2 * time.Second
	// maxPeers limits the connections from other nodes. Each node has two; connections that fail the handshake count,
	// too.
	maxPeers = 256
)

// errExternal refuses a node that connects to the optional second port, which is for clients in another network.
var errExternal = errors.New(
	"this is an external listener, which serves only clients: give nodes the address of the other port")

// peerProtocol returns the protocol between nodes. Nodes share the server's main port with clients, and are recognized
// by their first frame, a peer hello.
func (in *instance) peerProtocol() conn.Protocol {
	return conn.Protocol{
		// The fifth byte of a frame is its type, after a length of four bytes.
		Starts: func(start []byte) bool { return len(start) > 4 && wire.Type(start[4]) == wire.TypePeerHello },
		Serve:  in.servePeer,
		Refusal: func(err error) []byte {
			return (&wire.Error{Code: wire.CodeTLSRequired, Message: err.Error()}).AppendTo(nil)
		},
		Unlimited: true,
	}
}

// servePeer serves an incoming connection from another node. It reads the first frame (the peer hello), checks the
// node's TLS certificate, and hands the connection to the cluster layer. It returns when the connection is closed.
func (in *instance) servePeer(c *conn.Conn) {
	in.peers.open.Add(1) // before Detach, after which Shutdown no longer waits
	defer in.peers.open.Done()
	stream, input := c.Detach() // the connection no longer counts as a client
	defer c.ForgetUnauthenticated()
	defer stream.Close()
	peerCount := in.peers.count.Add(1)
	defer in.peers.count.Add(-1)
	if peerCount > maxPeers && !c.Unauthenticated() { // unauthenticated connections have their own limit
		return
	}
	_ = stream.SetDeadline(time.Now().Add(helloTimeout)) // if it fails, so does Read
	dec := wire.NewDecoder(input, conn.MaxUnauthenticatedFrame)
	hello, err := dec.Read()
	if err != nil {
		c.LogDisconnect(err)
		return
	}
	err = auth.CheckNode(stream)
	if c.External() {
		err = errExternal
	}
	if err != nil {
		refusal := &wire.Error{Code: wire.CodeUnauthenticated, Message: err.Error()}
		_, _ = stream.Write(refusal.AppendTo(nil)) // the connection ends anyway
		return
	}
	_ = stream.SetDeadline(time.Time{})
	err = in.cluster.Serve(stream, dec, hello)
	c.LogDisconnect(err)
}
