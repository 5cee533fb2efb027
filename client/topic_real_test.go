package client

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/storage/batch"
)

// TestTopicsOnARealServer writes to a topic and to the default one in all ways, and reads both and the whole log before
// and after a restart.
func TestTopicsOnARealServer(t *testing.T) {
	t.Parallel()
	s := startReal(t)
	c := dialClient(t, quick, s.address)
	ctx := within(t, time.Minute)
	s.fill(0, 20) // as long as there are no topics, the server sends entries
	topic := topicOf(t, c, "orders", 3)
	early := c.Tail(0, TailOptions{MaxBytes: 200})
	defer early.Close()
	expect(t, early, 0, 10)

	var want []string // of the topic
	add := func(p *Partition, value string) { want = append(want, fmt.Sprintf("%s: %s", p, value)) }
	producer, err := topic.Producer(ProducerOptions{Idempotent: true, Codec: batch.CodecLZ4})
	require.NoError(t, err)
	for i := range 500 {
		p, err := producer.Send(ctx, Record{Key: fmt.Append(nil, i%20), Value: fmt.Append(nil, i)},
			func(_ uint64, err error) { require.NoError(t, err) })
		require.NoError(t, err)
		add(p, fmt.Sprint(i))
	}
	require.NoError(t, producer.Close())
	for i := range 50 {
		p, _, err := topic.Append(ctx, nil, fmt.Append(nil, "single ", i))
		require.NoError(t, err)
		add(p, fmt.Sprint("single ", i))
	}
	_, err = c.AppendAtomic(ctx, PartitionBatch{Partition: topic.Partitions()[0], Batch: values(t, "x", "y")},
		PartitionBatch{Partition: topic.Partitions()[2], Batch: values(t, "z")})
	require.NoError(t, err)
	want = append(want, "orders/0: x", "orders/0: y", "orders/2: z")
	s.fill(20, 40)
	slices.Sort(want)
	expect(t, early, 10, 40)

	for range 2 {
		checkTopic(t, topic, want)
		s.stop()
		s.start()
	}
	tail := topic.Tail(nil, TailOptions{})
	defer tail.Close()
	collect(t, tail, len(want))
	require.NoError(t, c.DeleteTopics(ctx, "orders"))
	require.False(t, tail.Next(ctx))
	require.ErrorIs(t, tail.Err(), ErrUnknownTopic)
	expect(t, early, 40, 40)
}

// Records are trimmed while a tail reads them. The tail reports each missing one.
func TestTrimOnARealServer(t *testing.T) {
	t.Parallel()
	s := startReal(t)
	c := dialClient(t, quick, s.address)
	ctx := within(t, time.Minute)
	s.fill(0, 100) // sent as entries
	topic := topicOf(t, c, "orders", 1)
	p := topic.Partitions()[0]
	for i := range 100 {
		_, err := p.Append(ctx, nil, fmt.Append(nil, "record ", i))
		require.NoError(t, err)
	}
	for _, p := range []*Partition{&c.Partition, p} {
		next := uint64(0)
		tail := p.Tail(0, TailOptions{MaxBytes: 300, To: []uint64{100}, Skipped: func(of *Partition, first, to uint64) {
			require.Same(t, p, of)
			require.Equal(t, next, first)
			next = to
		}})
		for tail.Next(ctx) {
			require.Equal(t, next, tail.Record().Offset)
			require.Equal(t, fmt.Sprintf("record %d", next), string(tail.Record().Value))
			if next++; next == 20 {
				first, err := p.Trim(ctx, 60)
				require.NoError(t, err)
				require.EqualValues(t, 60, first)
			}
		}
		require.NoError(t, tail.Err())
		require.EqualValues(t, 100, next)
		require.NoError(t, tail.Close())
		_, err := p.Read(ctx, 59)
		requireCode(t, wire.CodeInvalidOffset, err)
	}
	require.NoError(t, c.AlterTopics(ctx, Settings{"cleanup.policy": "compact"}, "orders"))
	s.stop()
	s.start()
	settings, err := topic.Settings(ctx)
	require.NoError(t, err)
	require.Contains(t, settings, api.Setting{Name: "cleanup.policy", Value: "compact", Overridden: true})
	usage, err := topic.Usage(ctx)
	require.NoError(t, err)
	require.Equal(t, []uint64{60, 100}, []uint64{usage[0].First, usage[0].End})
}

// checkTopic reads the records of a topic in all ways. The default topic has 40 test records.
func checkTopic(t *testing.T, topic *Topic, want []string) {
	c, ctx := topic.client, within(t, time.Minute)
	ends, err := topic.EndOffsets(ctx)
	require.NoError(t, err)
	require.EqualValues(t, len(want), ends[0]+ends[1]+ends[2])
	for _, o := range []TailOptions{{}, {MaxBytes: 300}} {
		tail := topic.Tail(nil, o)
		got := collect(t, tail, len(want))
		slices.Sort(got)
		require.Equal(t, want, got)
		require.NoError(t, tail.Close())

		tail = c.Tail(0, o)
		expect(t, tail, 0, 40)
		require.NoError(t, tail.Close())

		tail = c.Log().Tail(0, o)
		var orders []string
		for range len(want) + 40 {
			require.True(t, tail.Next(ctx), "%v", tail.Err())
			if tail.Partition().Topic() == "orders" {
				orders = append(orders, fmt.Sprintf("%s: %s", tail.Partition(), tail.Record().Value))
			}
		}
		slices.Sort(orders)
		require.Equal(t, want, orders)
		require.EqualValues(t, len(want)+40, tail.End())
		require.NoError(t, tail.Close())
	}
	p := topic.Partitions()[1]
	for i := range ends[1] {
		rec, err := p.Read(ctx, i)
		require.NoError(t, err)
		require.Equal(t, i, rec.Offset)
	}
	first, err := p.OffsetForTime(ctx, time.UnixMilli(0))
	require.NoError(t, err)
	require.Zero(t, first)
	last, err := p.OffsetForTime(ctx, time.Now().Add(time.Hour))
	require.NoError(t, err)
	require.Equal(t, ends[1], last)
}
