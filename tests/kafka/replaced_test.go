package kafka

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
)

// TestClusterReplaced replaces the cluster of a running producer by an empty one, which has not issued the producer's id.
func TestClusterReplaced(t *testing.T) {
	for _, d := range clients {
		if d.idempotent {
			t.Run(d.name, func(t *testing.T) {
				t.Parallel()
				d.skipIfMissing(t)
				d.checkReplaced(t)
			})
		}
	}
}

func (d *tested) checkReplaced(t *testing.T) {
	c := newCluster(t)
	ctx, cancel := context.WithTimeout(t.Context(), 2*timeout)
	defer cancel()
	sending, stop := context.WithCancel(ctx)
	produced := make(chan error, 1)
	go func() {
		produced <- d.client.produce(ctx, c.servers, "default", "none", endless(sending))
		stop()
	}()
	_, _, err := fetchAll(sending, c.servers, "default", 3)
	require.NoError(t, err)
	c.replace()
	stored, _, err := fetchAll(sending, c.servers, "default", 10)
	stop()
	if d.name == "kafkajs" { // it never starts a new epoch
		require.ErrorContains(t, <-produced, "UNKNOWN_PRODUCER_ID")
		return
	}
	if failed := <-produced; d.name == "sarama" { // it reports the refused records, and continues with the next ones
		require.ErrorIs(t, failed, sarama.ErrUnknownProducerID)
	} else {
		require.NoError(t, failed)
	}
	require.NoError(t, err)
	var values []string
	for _, r := range stored {
		values = append(values, string(r.Value[:9]))
	}
	require.IsIncreasing(t, values)
}

// endless returns records with increasing values, until ctx ends. They are long, because kcat reads its input in blocks.
func endless(ctx context.Context) <-chan record {
	to := make(chan record)
	go func() {
		defer close(to)
		for i, next := 0, time.Tick(50*time.Millisecond); ; i++ {
			<-next
			select {
			case to <- record{Value: fmt.Appendf(nil, "%09d%1000s", i, ""), Millis: time.Now().UnixMilli()}:
			case <-ctx.Done():
				return
			}
		}
	}()
	return to
}

// replace starts a new cluster with empty directories at the same addresses.
func (c *cluster) replace() {
	for i := range c.nodes {
		c.kill(i)
		require.NoError(c.t, os.RemoveAll(filepath.Join(c.dir, strconv.Itoa(i+1))))
	}
	for i := range c.nodes {
		c.start(i)
	}
	c.client = c.newClient()
	c.admin = kadm.NewClient(c.client)
	c.leader()
}
