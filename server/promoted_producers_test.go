package server

import (
	"io"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication/core"
)

// The standby is missing the last record of three idle producers. librdkafka would stop for good if their next records
// got OUT_OF_ORDER_SEQUENCE_NUMBER.
func TestIdleProducersContinueAfterPromotion(t *testing.T) {
	t.Parallel()
	first, standby := startSites(t, withBucket(t))
	topics := []string{"ordinary", "direct"}
	require.NoError(t, first.adminClient().CreateTopicsWith(t.Context(), 1, nil, "ordinary"))
	require.NoError(t, first.adminClient().CreateTopicsWith(t.Context(), 1, direct, "direct"))
	hasBaseBackup := func(b *api.BucketStatus) bool { return !b.NewestBaseBackup.IsZero() }
	first.awaitBucket("a base backup", hasBaseBackup)

	// produce sends a batch to both topics, and requires the same error from each.
	produce := func(n *testNode, id int64, sequence int32, value string, want error) {
		t.Helper()
		for _, topic := range topics {
			request := produceRequest(topic, produced(id, 0, sequence, value).Body)
			_, err := produceOn(t, dial(t, n.addr), request)
			require.ErrorIs(t, err, want, "%q in topic %s", value, topic)
		}
	}
	known, withoutBatches := first.dial().producer(), first.dial().producer()
	produce(first, known, 0, "kept", nil)
	standby.awaitComplete()
	standby.stop()
	withLostID := first.dial().producer()
	produce(first, known, 1, "lost", nil)
	produce(first, withoutBatches, 0, "lost", nil)
	produce(first, withLostID, 0, "lost", nil)
	first.stop()
	standby.start()
	standby.awaitSilence()
	_, err := standby.promote(client.Options{}, api.PromoteRequest{Mode: api.ModeTakeover, Force: true})
	require.NoError(t, err)
	standby.awaitBucket("a base backup", hasBaseBackup)

	produce(standby, known, 0, "kept", nil) // a retry
	produce(standby, known, 2, "a", nil)
	produce(standby, withoutBatches, 1, "b", nil)
	produce(standby, standby.dial().producer(), 1, "gap of a new producer", kerr.OutOfOrderSequenceNumber)

	standby.stop()
	standby.start()
	standby.awaitBucket("a base backup", hasBaseBackup)
	produce(standby, withLostID, 1, "c", nil)
	produce(standby, known, 4, "second gap", kerr.OutOfOrderSequenceNumber)
	// DUPLICATE_SEQUENCE_NUMBER would tell the client that the batch is stored.
	produce(standby, withoutBatches, 0, "skipped", kerr.OutOfOrderSequenceNumber)
	for _, topic := range topics {
		require.Equal(t, []string{"kept", "a", "b", "c"}, standby.values(topic), topic)
	}
}

// librdkafka would conclude from the success of the second batch that the first one is stored too.
func TestRefusedBatchIsNotSkippedAfterPromotion(t *testing.T) {
	t.Parallel()
	var refuses atomic.Bool
	first, standby := startSites(t, watchAppends(func(*core.Append) error {
		if refuses.Swap(false) {
			return core.ErrInsufficientISR
		}
		return nil
	}))
	id := first.dial().producer()
	_, err := produceOn(t, dial(t, first.addr), produceRequest("default", produced(id, 0, 0, "before").Body))
	require.NoError(t, err)
	standby.awaitComplete()
	first.stop()
	standby.awaitSilence()
	_, err = standby.promote(client.Options{}, api.PromoteRequest{Mode: api.ModeTakeover, Force: true})
	require.NoError(t, err)

	sendBoth := func(want ...error) {
		conn := dial(t, standby.addr)
		sendProduce(t, conn, "default", produced(id, 0, 1, "a").Body)
		sendProduce(t, conn, "default", produced(id, 0, 2, "b").Body)
		for _, wanted := range want {
			_, err := readProduced(t, conn)
			require.ErrorIs(t, err, wanted)
		}
	}
	refuses.Store(true)
	sendBoth(kerr.NotEnoughReplicas, io.EOF)
	sendBoth(nil, nil)
	require.Equal(t, []string{"early", "before", "a", "b"}, standby.values("default"))
}
