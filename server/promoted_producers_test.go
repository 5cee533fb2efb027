package server_test

import (
	"io"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/server/internal/servertest"
)

// The standby is missing the last record of three idle producers. librdkafka would stop for good if their next records
// got OUT_OF_ORDER_SEQUENCE_NUMBER.
func TestIdleProducersContinueAfterPromotion(t *testing.T) {
	t.Parallel()
	first, standby := startSites(t, withBucket(t))
	topics := []string{"ordinary", "direct"}
	require.NoError(t, first.AdminClient().CreateTopicsWith(t.Context(), 1, nil, "ordinary"))
	require.NoError(t, first.AdminClient().CreateTopicsWith(t.Context(), 1, servertest.DirectSettings, "direct"))
	hasBaseBackup := func(b *api.BucketStatus) bool { return !b.NewestBaseBackup.IsZero() }
	first.AwaitBucket("a base backup", hasBaseBackup)

	// produce sends a batch to both topics, and requires the same error from each.
	produce := func(n *servertest.Node, id int64, sequence int32, value string, want error) {
		t.Helper()
		for _, topic := range topics {
			request := servertest.ProduceRequest(topic, servertest.Produced(id, 0, sequence, value).Body)
			_, err := servertest.ProduceOn(t, servertest.Dial(t, n.Address), request)
			require.ErrorIs(t, err, want, "%q in topic %s", value, topic)
		}
	}
	known, withoutBatches := first.Dial().Producer(), first.Dial().Producer()
	produce(first, known, 0, "kept", nil)
	awaitComplete(standby)
	standby.Shutdown()
	withLostID := first.Dial().Producer()
	produce(first, known, 1, "lost", nil)
	produce(first, withoutBatches, 0, "lost", nil)
	produce(first, withLostID, 0, "lost", nil)
	first.Shutdown()
	standby.Start()
	awaitSilence(standby)
	_, err := promote(standby, client.Options{}, api.PromoteRequest{Mode: api.ModeTakeover, Force: true})
	require.NoError(t, err)
	standby.AwaitBucket("a base backup", hasBaseBackup)

	produce(standby, known, 0, "kept", nil) // a retry
	produce(standby, known, 2, "a", nil)
	produce(standby, withoutBatches, 1, "b", nil)
	produce(standby, standby.Dial().Producer(), 1, "gap of a new producer", kerr.OutOfOrderSequenceNumber)

	standby.Shutdown()
	standby.Start()
	standby.AwaitBucket("a base backup", hasBaseBackup)
	produce(standby, withLostID, 1, "c", nil)
	produce(standby, known, 4, "second gap", kerr.OutOfOrderSequenceNumber)
	// DUPLICATE_SEQUENCE_NUMBER would tell the client that the batch is stored.
	produce(standby, withoutBatches, 0, "skipped", kerr.OutOfOrderSequenceNumber)
	for _, topic := range topics {
		require.Equal(t, []string{"kept", "a", "b", "c"}, standby.Values(topic), topic)
	}
}

// librdkafka would conclude from the success of the second batch that the first one is stored too.
func TestRefusedBatchIsNotSkippedAfterPromotion(t *testing.T) {
	t.Parallel()
	var refuses atomic.Bool
	first, standby := startSites(t, servertest.WatchAppends(func(*core.Append) error {
		if refuses.Swap(false) {
			return core.ErrInsufficientISR
		}
		return nil
	}))
	id := first.Dial().Producer()
	_, err := servertest.ProduceOn(t, servertest.Dial(t, first.Address),
		servertest.ProduceRequest("default", servertest.Produced(id, 0, 0, "before").Body))
	require.NoError(t, err)
	awaitComplete(standby)
	first.Shutdown()
	awaitSilence(standby)
	_, err = promote(standby, client.Options{}, api.PromoteRequest{Mode: api.ModeTakeover, Force: true})
	require.NoError(t, err)

	sendBoth := func(want ...error) {
		conn := servertest.Dial(t, standby.Address)
		servertest.SendProduce(t, conn, "default", servertest.Produced(id, 0, 1, "a").Body)
		servertest.SendProduce(t, conn, "default", servertest.Produced(id, 0, 2, "b").Body)
		for _, wanted := range want {
			_, err := servertest.ReadProduced(t, conn)
			require.ErrorIs(t, err, wanted)
		}
	}
	refuses.Store(true)
	sendBoth(kerr.NotEnoughReplicas, io.EOF)
	sendBoth(nil, nil)
	require.Equal(t, []string{"early", "before", "a", "b"}, standby.Values("default"))
}
