package client

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/tests/wiretest"
)

// The tests of produce and consume in zue-client add faults and many records.
func TestAtomicProducerAndTailInOrder(t *testing.T) {
	t.Parallel()
	c := dialClient(t, Options{}, wiretest.Start(t, wiretest.Options{}).Address())
	orders := topicOf(t, c, "orders", 2)
	partitions := orders.Partitions()
	to := func(partition int, value string) PartitionBatch {
		b, err := EncodeBatch([]Record{{Value: []byte(value)}}, batch.CodecNone)
		require.NoError(t, err)
		return PartitionBatch{Partition: partitions[partition], Batch: b}
	}
	refused := to(0, "refused")
	refused.Conditional, refused.End = true, 9
	p := c.AtomicProducer()
	require.Nil(t, p.Ready())
	for _, batches := range [][]PartitionBatch{
		{to(1, "a"), to(0, "b")}, {to(1, "c")}, {refused}, {to(0, "later")}, {to(1, "elsewhere")},
	} {
		require.NoError(t, p.Submit(t.Context(), batches...))
	}
	require.ErrorContains(t, p.Submit(t.Context(), to(0, "sixth")), "too many")
	for _, want := range []error{nil, nil, ErrNotApplied, ErrNotApplied, ErrNotApplied} {
		<-p.Ready()
		_, err := p.Complete(t.Context())
		require.ErrorIs(t, err, want)
	}
	require.ErrorIs(t, p.Submit(t.Context(), to(0, "after the error")), ErrNotApplied)

	ends, err := orders.EndOffsets(t.Context())
	require.NoError(t, err)
	tail := c.TailInOrder([]Position{{Partition: partitions[0]}, {Partition: partitions[1]}}, TailOptions{To: ends})
	defer tail.Close()
	got := ""
	for tail.Next(t.Context()) {
		got += string(tail.Record().Value)
	}
	require.NoError(t, tail.Err())
	require.Equal(t, "abc", got)

	twice := c.TailInOrder([]Position{{Partition: partitions[0]}, {Partition: partitions[0]}}, TailOptions{})
	defer twice.Close()
	require.False(t, twice.Next(t.Context()))
	require.ErrorContains(t, twice.Err(), "orders/0 is given twice")
}
