package kafka

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
)

// TestClusterReplaced replaces the cluster of a running producer by an empty one, which has not issued the producer's
// id. The producer is idle then, and the cluster has one node, because librdkafka gives up if a retry gets
// UNKNOWN_PRODUCER_ID.
func TestClusterReplaced(t *testing.T) {
	for _, d := range clients {
		// kcat exits when all nodes are down. kafka-python 2.3 keeps its id, and its last records never fail.
		// franz-go refuses a topic whose id has changed, also with Kafka.
		if d.idempotent && d.name != "kcat" && d.name != "franz-go" && d.name != "kafka-python-2.3" {
			t.Run(d.name, func(t *testing.T) {
				t.Parallel()
				d.skipIfMissing(t)
				d.checkReplaced(t)
			})
		}
	}
}

func (d *tested) checkReplaced(t *testing.T) {
	c := newClusterOf(t, 1)
	ctx, cancel := context.WithTimeout(t.Context(), 2*timeout)
	defer cancel()
	sending, stop := context.WithCancel(ctx)
	produced, replaced := make(chan error, 1), make(chan struct{})
	go func() {
		produced <- d.client.produce(ctx, c.servers, "default", "none", endless(sending, replaced))
		stop()
	}()
	_, _, err := fetchAll(sending, c.servers, "default", 1)
	require.NoError(t, err)
	c.replace()
	close(replaced)
	stored, _, err := fetchAll(sending, c.servers, "default", 10)
	stop()
	if d.name == "kafkajs" { // it never starts a new epoch
		require.ErrorContains(t, <-produced, "UNKNOWN_PRODUCER_ID")
		return
	}
	switch failed := <-produced; d.name {
	case "sarama", "sarama-1.38", "kafka-python": // they report the refused records, and continue with the next ones
		require.Regexp(t, "could not locate the producer metadata|UnknownProducerIdError", failed)
	default:
		require.NoError(t, failed)
	}
	require.NoError(t, err)
	var values []string
	for _, r := range stored {
		values = append(values, string(r.Value))
	}
	require.IsIncreasing(t, values)
}

// endless returns records with increasing values, until ctx ends. After the first one, it waits until resume is closed.
func endless(ctx context.Context, resume <-chan struct{}) <-chan record {
	to := make(chan record)
	go func() {
		defer close(to)
		for i, next := 0, time.Tick(50*time.Millisecond); ctx.Err() == nil; i++ {
			select {
			case to <- record{Value: fmt.Appendf(nil, "%09d", i), Millis: (<-next).UnixMilli()}:
			case <-ctx.Done():
			}
			select {
			case <-resume:
			case <-ctx.Done():
			}
		}
	}()
	return to
}

// replace starts a new cluster with empty directories at the same addresses.
func (c *cluster) replace() {
	for i := range c.nodes {
		c.nodes[i].Stop() // a kill could lose the acknowledgement of a record that readers already see
		c.nodes[i].Wipe()
	}
	for i := range c.nodes {
		c.nodes[i].Start()
	}
	c.client = c.newClient()
	c.admin = kadm.NewClient(c.client)
	c.leader()
}
