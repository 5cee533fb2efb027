package replication

import (
	"context"
	"slices"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/tests/harness"
)

const (
	// maxFailover is the maximum time without an acknowledgement after the leader has failed, with default settings.
	maxFailover = 2 * time.Second
	// failovers is the number of attempts with -measure. One fast failover is enough, since other programs may delay
	// the others.
	failovers = 5
)

// failover makes the leader fail, measures how long a client waits for its next acknowledgement, and repairs the
// leader. The client has default options and knows only the leader's address. Only with -measure, failover repeats this
// and judges the times.
func (c *cluster) failover(fail, recover func(leader *node)) {
	c.t.Helper()
	ctx, cancel := context.WithTimeout(c.t.Context(), failovers*clusterTimeout)
	defer cancel()
	var took []time.Duration
	for range failovers {
		leader := c.leader()
		c.waitHealthy()
		cl, err := client.Dial(ctx, []string{leader.Address()}, client.Options{Dial: c.connect})
		require.NoError(c.t, err)
		for start := time.Now(); time.Since(start) < time.Second; { // the client learns the other nodes' addresses
			c.eventually("an acknowledgement", func() error { // a busy machine causes elections
				_, err := cl.Append(ctx, nil, []byte("before"))
				return err
			})
		}
		leader = c.leader()
		fail(leader)
		start := time.Now()
		c.eventually("an acknowledgement", func() error {
			_, err := cl.Append(ctx, nil, []byte("after"))
			return err
		})
		took = append(took, time.Since(start).Round(time.Millisecond))
		require.NoError(c.t, cl.Close())
		recover(leader)
		if !*harness.Measure {
			return
		}
	}
	slices.Sort(took)
	c.t.Logf("from the failure to the next acknowledgement: median %v, all %v", took[len(took)/2], took)
	require.LessOrEqual(c.t, took[0], maxFailover)
}
