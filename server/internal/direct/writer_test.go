package direct

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/storage/batch"
)

func TestWindowIsFullOnlyForAProducerThatHasOne(t *testing.T) {
	var w producerWindow
	require.False(t, w.isFull(batch.MaxInFlight-1))
	require.True(t, w.isFull(batch.MaxInFlight))
	require.False(t, w.isFull(batch.MaxInFlight+1))
	require.False(t, w.isFull(batch.MaxInFlight), "the producer has shown that it sends more")
}

// A producer gives up after a gap in its sequence, so a gap that follows a retried error must be retried too.
func TestGapAfterARetriedErrorIsRetried(t *testing.T) {
	failedWith := func(err error) *request {
		return &request{Append: &broker.Append{Batches: []broker.Batch{{Err: err}}}}
	}
	requests := []*request{failedWith(errcode.SequenceGap), failedWith(errBucketSlow), failedWith(errcode.SequenceGap)}
	require.NoError(t, retriedError(requests[:1]))
	require.ErrorIs(t, retriedError(requests), errcode.NotLeader)
	require.ErrorIs(t, requests[0].Batches[0].Err, errcode.SequenceGap)
	require.True(t, requests[2].Batches[0].IsRetried())
}
