package servertest

import (
	"context"
	"fmt"
	"log/slog"
	"net"
	"strings"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/tests/harness"
)

// Node is a node of a Cluster. Member is nil while the node is stopped.
type Node struct {
	*Cluster
	ID      core.NodeID
	Address string
	Dir     string
	Log     *harness.Output
	*server.Member
}

// Options returns the options with which the node starts on a listener.
func (n *Node) Options(l net.Listener) server.MemberOptions {
	logger := slog.New(slog.NewTextHandler(n.Log, nil))
	o := server.MemberOptions{
		Dir: n.Dir, Conf: n.conf, Self: n.ID, Listener: l.(server.Listener),
		Storage: storage.Options{SegmentBytes: 1 << 20, Logger: logger},
	}
	TuneBroker(&o, func(b *broker.Options) {
		b.AuditInterval = 0 // so that the log grows only when the test causes it
	})
	n.Tune(&o)
	return o
}

// Start starts a node that was stopped.
func (n *Node) Start() {
	n.T.Helper()
	n.StartOn(n.Listen())
}

// StartOn is like [Node.Start], with a listener that is already open.
func (n *Node) StartOn(l net.Listener) {
	n.T.Helper()
	var err error
	n.Member, err = server.StartMember(n.Options(l))
	require.NoError(n.T, err)
}

// Listen opens a listener at the node's address.
func (n *Node) Listen() net.Listener {
	n.T.Helper()
	l, err := net.Listen("tcp", n.Address)
	require.NoError(n.T, err)
	return l
}

// Shutdown stops a node in order.
func (n *Node) Shutdown() {
	n.T.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), Patience)
	defer cancel()
	m := n.Member
	n.Member = nil
	require.NoError(n.T, m.Stop(ctx))
}

// Instance returns the current layers of a running node.
func (n *Node) Instance() *Instance { return InstanceOf(n.Member) }

// Dial opens a connection for Zue's protocol.
func (n *Node) Dial() *Peer { return NewPeer(n.T, n.Address) }

// AdminClient returns a Go client without credentials, which is an administrator while there are no users.
func (n *Node) AdminClient() *client.Client {
	c, err := client.Dial(n.T.Context(), []string{n.Address}, client.Options{})
	require.NoError(n.T, err)
	n.T.Cleanup(func() { _ = c.Close() })
	return c
}

// Add asks the node to add another one to its cluster.
func (n *Node) Add(other *Node) {
	n.T.Helper()
	p := n.Dial()
	p.Send(CallOf(api.AddNode,
		api.NewNode{Node: uint16(other.ID), Address: other.Address, Leader: n.Address, Force: true}))
	f := p.Frame()
	require.Equal(n.T, wire.TypeCallResponse, f.Type, "%q", f.Payload)
}

// AwaitLogged waits until the node has logged a text.
func (n *Node) AwaitLogged(text string) {
	n.T.Helper()
	n.AwaitBucket("the log line "+text, func(*api.BucketStatus) bool { return strings.Contains(n.Log.String(), text) })
}

// AwaitBucket waits until holds accepts the node's status of its bucket.
func (n *Node) AwaitBucket(what string, holds func(*api.BucketStatus) bool) {
	n.T.Helper()
	n.Eventually(what, func() error {
		if b := n.Status().Bucket; !holds(b) {
			return fmt.Errorf("node %d: %+v", n.ID, b)
		}
		return nil
	})
}

// Values returns the values in partition 0 of a topic, as a node serves them over HTTP.
func (n *Node) Values(topic string) []string {
	return NewAPI(n.T, n.Address).Page("/v1/topics/" + topic + "/records?partition=0&from=start").Values()
}

// AppendBatch appends a batch on the leader, and returns the index of its entry.
func (n *Node) AppendBatch(partition uint32, body []byte) uint64 {
	n.T.Helper()
	a := core.NewAppend([]core.Batch{{Partition: partition, Checksum: batch.Checksum(body)}}, body)
	require.NoError(n.T, n.Instance().Node.Append(n.T.Context(), &a))
	return a.Index
}

// AwaitCompacted appends to a compacted partition, until all nodes have compacted their logs up to an index.
func (n *Node) AwaitCompacted(partition uint32, index uint64) {
	n.T.Helper()
	filler := batch.Append(nil, []storage.Record{{Key: []byte("filler"), Value: make([]byte, 200_000)}}, 1)
	n.Eventually("all logs are compacted", func() error {
		if limits := n.Instance().Node.Catalog().Watermarks(); limits.TombstoneLimit.Of(partition) < index {
			n.AppendBatch(partition, filler)
			return fmt.Errorf("limits %+v, index %d", limits, index)
		}
		return nil
	})
}
