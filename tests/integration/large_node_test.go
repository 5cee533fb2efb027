package integration

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/tests/harness"
)

// largeNode is a server with 1,024 file descriptors, and a client of it.
type largeNode struct {
	*harness.Node
	t *testing.T
	c *client.Client
}

func newLargeNode(t *testing.T, dir string, flags ...string) *largeNode {
	n := &largeNode{Node: harness.NewNode(t, 1, flags...), t: t}
	n.Dir = dir
	return n
}

// start returns the time until the server responds to a request.
func (n *largeNode) start() time.Duration {
	began := time.Now()
	n.Log = &harness.Output{}
	n.Start("/bin/sh", "-c", `ulimit -n 1024; exec "$@"`, "sh")
	n.Await(`msg=listening`)
	c, err := client.Dial(n.t.Context(), []string{n.Address()}, client.Options{StallTimeout: time.Minute})
	require.NoError(n.t, err)
	n.t.Cleanup(func() { _ = c.Close() })
	_, err = c.Log().EndOffset(n.t.Context())
	require.NoError(n.t, err)
	n.c = c
	return time.Since(began).Round(time.Millisecond)
}

func (n *largeNode) partitions(topic string) []*client.Partition {
	found, err := n.c.Topic(n.t.Context(), topic)
	require.NoError(n.t, err)
	return found.Partitions()
}

func (n *largeNode) batch(size int, at time.Time) client.Batch {
	b, err := client.EncodeBatch([]client.Record{{Timestamp: at.UnixMilli(), Value: make([]byte, size)}},
		batch.CodecNone)
	require.NoError(n.t, err)
	return b
}
