package kafka

import (
	"context"
	"strconv"
	"testing"

	"github.com/stretchr/testify/require"
)

// TestTopicRecreated deletes the topic of a running idempotent producer, and creates it again.
func TestTopicRecreated(t *testing.T) {
	t.Parallel()
	c := newCluster(t)
	for _, d := range clients {
		// franz-go refuses a topic whose id has changed, also with Kafka. kcat does not send a single record before its
		// input ends.
		if !d.idempotent || d.name == "franz-go" || d.name == "kcat" {
			continue
		}
		for _, state := range []string{"idle", "busy"} {
			if d.regroups && state == "busy" {
				continue
			}
			t.Run(d.name+"/"+state, func(t *testing.T) {
				t.Parallel()
				d.skipIfMissing(t)
				d.checkRecreated(t, c, d.name+"-"+state, state == "busy")
			})
		}
	}
}

func (d *tested) checkRecreated(t *testing.T, c *cluster, topic string, busy bool) {
	ctx, cancel := context.WithTimeout(t.Context(), timeout)
	defer cancel()
	c.createTopic(topic, 1)
	sending, stop := context.WithCancel(ctx)
	produced, resume := make(chan error, 1), make(chan struct{})
	go func() {
		produced <- d.client.produce(ctx, c.servers, topic, "none", endless(sending, resume))
		stop()
	}()
	if busy {
		close(resume)
	}
	_, _, err := fetchAll(sending, c.servers, topic, 1)
	require.NoError(t, err)
	_, err = c.admin.DeleteTopic(ctx, topic)
	require.NoError(t, err)
	_, err = c.admin.CreateTopic(ctx, 1, -1, nil, topic)
	if !busy { // a busy producer may have created it
		require.NoError(t, err)
		close(resume)
	}
	stored, _, err := fetchAll(sending, c.servers, topic, 20)
	stop()
	require.NoError(t, <-produced)
	require.NoError(t, err)
	first, _ := strconv.Atoi(string(stored[0].Value))
	for i, r := range stored {
		n, _ := strconv.Atoi(string(r.Value))
		require.Equal(t, first+i, n)
	}
}
