package client

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/tests/harness"
	"github.com/zue-log/zue/tests/wiretest"
)

// topicOf creates a topic.
func topicOf(t testing.TB, c *Client, name string, partitions int) *Topic {
	t.Helper()
	require.NoError(t, c.CreateTopics(t.Context(), partitions, name))
	topic, err := c.Topic(t.Context(), name)
	require.NoError(t, err)
	return topic
}

// values encodes a batch.
func values(t testing.TB, values ...string) Batch {
	t.Helper()
	records := make([]Record, len(values))
	for i, v := range values {
		records[i].Value = []byte(v)
	}
	b, err := EncodeBatch(records, batch.CodecNone)
	require.NoError(t, err)
	return b
}

func requireCode(t testing.TB, code wire.Code, err error) {
	t.Helper()
	var refusal *wire.Error
	require.ErrorAs(t, err, &refusal)
	require.Equal(t, code, refusal.Code, "%v", err)
}

func TestTopic(t *testing.T) {
	t.Parallel()
	s := wiretest.Start(t, wiretest.Options{})
	c := dialClient(t, Options{}, s.Address())
	ctx := within(t, time.Minute)
	topic := topicOf(t, c, "orders", 4)
	require.Equal(t, "orders", topic.Name())
	require.Len(t, topic.Partitions(), 4)

	p, offset, err := topic.Append(ctx, []byte("abc"), []byte("v"))
	require.NoError(t, err)
	require.Zero(t, offset)
	require.Equal(t, "orders/3", p.String()) // murmur2("abc") % 4
	require.Equal(t, 3, p.Index())
	require.Equal(t, "orders", p.Topic())
	require.Equal(t, []wiretest.Record{{Key: []byte("abc"), Value: []byte("v")}}, s.RecordsOf("orders", 3))
	used := map[int]int{}
	for range 8 {
		used[topic.PartitionFor(nil).Index()]++
	}
	require.Equal(t, map[int]int{0: 2, 1: 2, 2: 2, 3: 2}, used, "null keys use all partitions in turn")

	receipt, err := p.AppendBatchAt(ctx, 1, values(t, "w", "x"))
	require.NoError(t, err)
	require.Equal(t, Receipt{First: 1, Count: 2, Term: 2}, receipt)
	_, err = p.AppendBatchAt(ctx, 1, values(t, "w", "x"))
	requireCode(t, wire.CodeOffsetMismatch, err)
	require.ErrorContains(t, err, "append for orders/3 to "+s.Address()+": not appended: offset_mismatch")
	rec, err := p.Read(ctx, 0)
	require.NoError(t, err)
	require.Equal(t, Record{Key: []byte("abc"), Value: []byte("v")}, rec)
	_, err = p.Read(ctx, 3)
	requireCode(t, wire.CodeInvalidOffset, err)
	require.ErrorContains(t, err, "read offset 3 of orders/3 from "+s.Address())
	f, err := p.Fetch(ctx, 1, FetchOptions{})
	require.NoError(t, err)
	require.EqualValues(t, 3, f.Next())
	end, err := p.EndOffset(ctx)
	require.NoError(t, err)
	require.EqualValues(t, 3, end)
	ends, err := topic.EndOffsets(ctx)
	require.NoError(t, err)
	require.Equal(t, []uint64{0, 0, 0, 3}, ends)
	usage, err := topic.Usage(ctx)
	require.NoError(t, err)
	require.Equal(t, Usage{End: 3, Bytes: usage[3].Bytes}, usage[3])
	require.Greater(t, usage[3].Bytes, uint64(2*batch.HeaderSize))

	another := dialClient(t, Options{}, s.Address())
	offset, err = p.Via(another).Append(ctx, nil, nil)
	require.NoError(t, err)
	require.EqualValues(t, 3, offset)
	require.Empty(t, s.Records(), "nothing was appended to the default topic")
}

// The default topic and the client itself are the same partition.
func TestDefaultTopic(t *testing.T) {
	t.Parallel()
	s := wiretest.Start(t, wiretest.Options{})
	c := dialClient(t, Options{}, s.Address())
	topic, err := c.Topic(t.Context(), "default")
	require.NoError(t, err)
	require.Same(t, &c.Partition, topic.Partitions()[0])
	_, _, err = topic.Append(t.Context(), nil, []byte("v"))
	require.NoError(t, err)
	rec, err := c.Read(t.Context(), 0)
	require.NoError(t, err)
	require.Equal(t, "v", string(rec.Value))
	err = c.DeleteTopics(t.Context(), "default")
	requireCode(t, wire.CodeInvalidTopic, err)
}

// A topic never forgets partitions, even if an older response is processed last.
func TestTopicLearnsConcurrently(t *testing.T) {
	t.Parallel()
	found := api.Topic{Name: "t", Partitions: make([]api.TopicPartition, 1000)}
	for i := range found.Partitions {
		found.Partitions[i].Number = uint32(i + 1)
	}
	older := found
	older.Partitions = found.Partitions[:999]
	for range 300 {
		topic := new(Client).newTopic(api.Topic{Name: "t", Partitions: found.Partitions[:1]})
		var done sync.WaitGroup
		for _, response := range []api.Topic{found, older, older} {
			done.Go(func() { topic.update(response) })
		}
		done.Wait()
		require.Equal(t, 1000, len(topic.Partitions()))
	}
}

// If the response to a change is lost, or the leader cannot tell the outcome, the client tries again. Then it accepts
// the result of its first attempt.
func TestChangeOfTopicsIsRepeated(t *testing.T) {
	t.Parallel()
	var action *wiretest.Action
	s := wiretest.Start(t, wiretest.Options{Script: func(_ int, f wire.Frame) (a *wiretest.Action) {
		if wiretest.Calls(f, api.ChangeTopics) {
			a, action = action, nil
		}
		return a
	}})
	c := dialClient(t, quick, s.Address())
	ctx := within(t, time.Minute)
	require.NoError(t, c.CreateTopics(ctx, 3, "old"))
	action = &wiretest.Action{ApplyAndHang: true}
	err := c.CreateTopics(ctx, 2, "a", "old", "b")
	var refused TopicErrors
	require.ErrorAs(t, err, &refused)
	require.Len(t, refused, 1, "it has another number of partitions")
	require.Equal(t, "old", refused[0].Topic)
	action = &wiretest.Action{ApplyAndHang: true}
	require.NoError(t, c.SetPartitions(ctx, "a", 4))
	action = &wiretest.Action{ApplyAndHang: true}
	require.NoError(t, c.DeleteTopics(ctx, "a", "b"))
	requireCode(t, wire.CodeUnknownTopic, c.DeleteTopics(ctx, "a"))
	requireCode(t, wire.CodeTopicExists, c.CreateTopics(ctx, 3, "old"))

	action = wiretest.Refuse(wire.CodeQuorumFailed, "leadership was lost")
	require.NoError(t, c.CreateTopics(ctx, 1, "c"))
}

// A retry accepts an existing topic only if its source and its state match the request.
func TestBeginImportIsRepeated(t *testing.T) {
	t.Parallel()
	var lose atomic.Bool
	s := wiretest.Start(t, wiretest.Options{Script: func(_ int, f wire.Frame) *wiretest.Action {
		if wiretest.Calls(f, api.ChangeTopics) && lose.Swap(false) {
			return &wiretest.Action{ApplyAndHang: true}
		}
		return nil
	}})
	c, ctx := dialClient(t, quick, s.Address()), within(t, time.Minute)
	require.NoError(t, c.CreateTopics(ctx, 1, "plain"))
	lose.Store(true)
	require.NoError(t, c.BeginImport(ctx, "orders", "here", 1, nil))
	lose.Store(true)
	requireCode(t, wire.CodeTopicExists, c.BeginImport(ctx, "orders", "there", 1, nil))
	lose.Store(true)
	requireCode(t, wire.CodeTopicExists, c.BeginImport(ctx, "plain", "here", 1, nil))
	lose.Store(true)
	requireCode(t, wire.CodeTopicExists, c.CreateTopics(ctx, 1, "orders"))
}

func TestBeginImportRefusesLongSource(t *testing.T) {
	t.Parallel()
	c := dialClient(t, Options{}, wiretest.Start(t, wiretest.Options{}).Address())
	err := c.BeginImport(within(t, time.Minute), "orders", strings.Repeat("s", 101), 1, nil)
	require.NotErrorIs(t, err, ErrMaybeApplied)
	require.ErrorContains(t, err, "source: expected length <= 100")
}

func TestErrorsOfTopics(t *testing.T) {
	t.Parallel()
	s := wiretest.Start(t, wiretest.Options{})
	c := dialClient(t, Options{}, s.Address())
	ctx := within(t, time.Minute)
	_, err := c.Topic(ctx, "orders")
	require.ErrorIs(t, err, ErrUnknownTopic)
	require.EqualError(t, err, `get topics from `+s.Address()+`: unknown_topic: topic "orders" does not exist`)

	topic := topicOf(t, c, "orders", 2)
	for _, i := range []int{-1, 2, math.MaxInt} {
		_, err := topic.Partition(i)
		require.ErrorIs(t, err, ErrUnknownTopic)
		require.ErrorContains(t, err, fmt.Sprintf(`topic "orders" has no partition %d: it has partitions 0 to 1`, i))
	}
	p, err := topic.Partition(1)
	require.NoError(t, err)

	err = c.CreateTopics(ctx, 1, "a", "orders", "b", "")
	require.Regexp(t, `^create topic "orders": .*exists.*; create topic "": .*1 to 249`, err)
	var refused TopicErrors
	require.ErrorAs(t, err, &refused)
	require.Equal(t, []string{"orders", ""}, []string{refused[0].Topic, refused[1].Topic})
	for _, name := range []string{"a", "b"} {
		_, err := c.Topic(ctx, name)
		require.NoError(t, err)
	}
	requireCode(t, wire.CodeInvalidTopic, c.SetPartitions(ctx, "orders", 1))
	require.ErrorIs(t, c.SetPartitions(ctx, "lost", 1), ErrUnknownTopic)
	require.ErrorIs(t, c.DeleteTopics(ctx, "lost"), ErrUnknownTopic)

	// Requests for a deleted topic fail, even if there is a new one of the same name.
	require.NoError(t, c.DeleteTopics(ctx, "orders"))
	require.NoError(t, c.CreateTopics(ctx, 2, "orders"))
	_, err = p.Append(ctx, nil, nil)
	require.ErrorIs(t, err, ErrUnknownTopic)
	requireOutcome(t, ErrNotApplied, err)
	_, err = p.Read(ctx, 0)
	require.ErrorIs(t, err, ErrUnknownTopic)
	_, err = p.Fetch(ctx, 0, FetchOptions{Wait: time.Second})
	require.ErrorIs(t, err, ErrUnknownTopic)
	_, err = p.EndOffset(ctx)
	require.ErrorIs(t, err, ErrUnknownTopic)
	_, err = topic.Usage(ctx)
	require.ErrorIs(t, err, ErrUnknownTopic)
	_, err = topic.EndOffsets(ctx)
	require.ErrorIs(t, err, ErrUnknownTopic)
}

// A follower that has not heard of a topic asks the leader, with a read index request, before the client gives up.
func TestTopicAtALaggingFollower(t *testing.T) {
	t.Parallel()
	cluster := wiretest.StartCluster(t, 2)
	c := dialClient(t, Options{}, cluster.Nodes[1].Address())
	require.NoError(t, c.CreateTopics(t.Context(), 1, "new"))
	var lags atomic.Bool
	lags.Store(true)
	hook := func(node int, f wire.Frame) *wiretest.Action {
		switch {
		case f.Type == wire.TypeReadIndexRequest:
			lags.Store(false)
		case wiretest.Calls(f, api.LookUpTopics) && lags.Load():
			return wiretest.Result(api.FoundTopics{Topics: []api.Topic{{Name: "new"}}})
		case f.Type == wire.TypeFetchRequest && lags.Load():
			m, err := wire.Parse[wire.FetchRequest](f.Payload)
			require.NoError(t, err)
			return fetched(wire.FetchedPartition{
				Partition: m.Partitions[0].Partition, Error: &wire.Error{Code: wire.CodeUnknownTopic, Message: "lag"},
			})
		}
		return nil
	}
	cluster.Hook(hook)
	topic, err := c.Topic(t.Context(), "new")
	require.NoError(t, err)
	require.False(t, lags.Load())
	p, _, err := topic.Append(t.Context(), nil, []byte("v"))
	require.NoError(t, err)
	lags.Store(true)
	rec, err := p.Read(t.Context(), 0)
	require.NoError(t, err)
	require.Equal(t, "v", string(rec.Value))
	lags.Store(true)
	tail := topic.Tail(nil, TailOptions{})
	defer tail.Close()
	require.True(t, tail.Next(t.Context()), "%v", tail.Err())
}

func TestManyTopics(t *testing.T) {
	t.Parallel()
	var requests atomic.Int32
	s := wiretest.Start(t, wiretest.Options{Script: func(_ int, f wire.Frame) *wiretest.Action {
		if wiretest.Calls(f, api.ChangeTopics) {
			requests.Add(1)
		}
		return nil
	}})
	c := dialClient(t, Options{}, s.Address())
	names := make([]string, 2*api.MaxTopics+1)
	for i := range names {
		names[i] = fmt.Sprintf("t%05d", i)
	}
	require.NoError(t, c.CreateTopics(t.Context(), 1, names...))
	require.EqualValues(t, 3, requests.Load())
	var found []string
	for topic, err := range c.Topics(t.Context()) {
		require.NoError(t, err)
		found = append(found, topic.Name())
	}
	require.Equal(t, append([]string{"default"}, names...), found)
	for range c.Topics(t.Context()) {
		break
	}
	err := c.CreateTopics(t.Context(), 1, names...)
	var refused TopicErrors
	require.ErrorAs(t, err, &refused)
	require.Len(t, refused, len(names))
	require.True(t, strings.HasSuffix(err.Error(), "; and 19998 more"), err)
	require.NoError(t, c.DeleteTopics(t.Context(), names...))

	ended, cancel := context.WithCancel(t.Context())
	cancel()
	for _, err := range c.Topics(ended) {
		require.ErrorIs(t, err, context.Canceled)
	}
	require.ErrorIs(t, c.CreateTopics(ended, 1, "x"), context.Canceled)
}

func TestAppendAtomic(t *testing.T) {
	t.Parallel()
	s := wiretest.Start(t, wiretest.Options{})
	c := dialClient(t, Options{}, s.Address())
	topic := topicOf(t, c, "accounts", 2)
	from, to := topic.Partitions()[0], topic.Partitions()[1]
	transfer := []PartitionBatch{
		{Partition: from, Batch: values(t, "-100"), Conditional: true, End: 0},
		{Partition: to, Batch: values(t, "+100", "note")},
		{Partition: &c.Partition, Batch: values(t, "log")},
	}
	receipts, err := c.AppendAtomic(t.Context(), transfer...)
	require.NoError(t, err)
	require.Equal(t, []Receipt{{Count: 1, Term: 2}, {Count: 2, Term: 2}, {Count: 1, Term: 2}}, receipts)
	_, err = c.AppendAtomic(t.Context(), transfer...)
	requireCode(t, wire.CodeOffsetMismatch, err)
	require.Len(t, s.RecordsOf("accounts", 1), 2, "nothing was appended")
	for _, wrong := range [][]PartitionBatch{nil, make([]PartitionBatch, wire.MaxAppendBatches+1)} {
		for i := range wrong {
			wrong[i].Partition = from
		}
		_, err := c.AppendAtomic(t.Context(), wrong...)
		requireOutcome(t, ErrNotApplied, err)
		require.ErrorContains(t, err, "batches: must be 1 to 1000")
	}
}

// collect reads n records, and returns them as "partition: value".
func collect(t testing.TB, tail *Tail, n int) (got []string) {
	t.Helper()
	ctx := within(t, time.Minute)
	for range n {
		require.True(t, tail.Next(ctx), "%v", tail.Err())
		got = append(got, fmt.Sprintf("%s: %s", tail.Partition(), tail.Record().Value))
	}
	return got
}

func TestTailOfATopic(t *testing.T) {
	t.Parallel()
	s := wiretest.Start(t, wiretest.Options{})
	c := dialClient(t, Options{}, s.Address())
	topic := topicOf(t, c, "orders", 3)
	var want []string
	for i := range 300 {
		p, offset, err := topic.Append(t.Context(), nil, fmt.Append(nil, i))
		require.NoError(t, err)
		require.EqualValues(t, i/3, offset)
		want = append(want, fmt.Sprintf("%s: %d", p, i))
	}
	slices.Sort(want)
	for _, o := range []TailOptions{{}, {MaxBytes: 1}, {MaxBytes: 100}} {
		tail := topic.Tail(nil, o)
		got := collect(t, tail, 300)
		slices.Sort(got)
		require.Equal(t, want, got)
		require.EqualValues(t, 100, tail.End())
		require.NoError(t, tail.Close())
	}
	tail := topic.Tail([]uint64{99, 100}, TailOptions{})
	defer tail.Close()
	require.Len(t, collect(t, tail, 1+0+100), 101)

	// The tail also reads partitions that are added.
	require.NoError(t, c.SetPartitions(t.Context(), "orders", 4))
	topic.refreshedAt.Store(0)
	require.False(t, tail.Next(within(t, 10*time.Millisecond)))
	require.ErrorIs(t, tail.Err(), context.DeadlineExceeded)
	_, err := topic.Partitions()[0].Append(t.Context(), nil, []byte("wakes the tail"))
	require.NoError(t, err)
	require.Equal(t, []string{"orders/0: wakes the tail"}, collect(t, tail, 1))
	require.Eventually(t, func() bool { return len(topic.Partitions()) == 4 }, time.Minute, time.Millisecond)
	_, err = topic.Partitions()[3].Append(t.Context(), nil, []byte("added"))
	require.NoError(t, err)
	_, err = topic.Partitions()[0].Append(t.Context(), nil, []byte("again"))
	require.NoError(t, err)
	got := collect(t, tail, 2)
	slices.Sort(got)
	require.Equal(t, []string{"orders/0: again", "orders/3: added"}, got)

	require.NoError(t, c.DeleteTopics(t.Context(), "orders"))
	require.False(t, tail.Next(t.Context()))
	require.ErrorIs(t, tail.Err(), ErrUnknownTopic)
	require.ErrorContains(t, tail.Err(), "of orders/")
}

// If a response has room for few records, each partition gets its turn.
func TestTailIsFairToPartitions(t *testing.T) {
	t.Parallel()
	s := wiretest.Start(t, wiretest.Options{})
	c := dialClient(t, Options{}, s.Address())
	topic := topicOf(t, c, "t", 4)
	for range 400 {
		_, _, err := topic.Append(t.Context(), nil, []byte("v"))
		require.NoError(t, err)
	}
	tail := topic.Tail(nil, TailOptions{MaxBytes: 1})
	defer tail.Close()
	count := map[string]int{}
	for _, r := range collect(t, tail, 40) {
		count[r]++
	}
	require.Equal(t, map[string]int{"t/0: v": 10, "t/1: v": 10, "t/2: v": 10, "t/3: v": 10}, count)
}

// A tail that starts with the first records does not need to know their offsets. It learns them from one response.
func TestTailStartsAfterRetention(t *testing.T) {
	t.Parallel()
	var fetches atomic.Int32
	s := wiretest.Start(t, wiretest.Options{Script: func(_ int, f wire.Frame) *wiretest.Action {
		if f.Type != wire.TypeFetchRequest {
			return nil
		}
		fetches.Add(1)
		m, err := wire.Parse[wire.FetchRequest](f.Payload)
		require.NoError(t, err)
		var out []wire.FetchedPartition
		for _, p := range m.Partitions {
			got := wire.FetchedPartition{Partition: p.Partition, First: 7, End: 8}
			switch p.Offset {
			case 7:
				b := values(t, "seven")
				got.Data = append(batch.AppendFrame(nil, 7, b.Checksum, len(b.Body)), b.Body...)
			case 8:
				continue
			default:
				got.Error = &wire.Error{Code: wire.CodeInvalidOffset, Message: "removed"}
			}
			out = append(out, got)
		}
		if len(out) == 0 {
			return &wiretest.Action{Ignore: true}
		}
		return fetched(out...)
	}})
	c := dialClient(t, Options{}, s.Address())
	topic := topicOf(t, c, "t", 50)
	tail := topic.Tail(nil, TailOptions{})
	defer tail.Close()
	for i, got := range collect(t, tail, 50) {
		require.Equal(t, fmt.Sprintf("t/%d: seven", i), got)
	}
	require.LessOrEqual(t, fetches.Load(), int32(3))

	// A tail that starts at an offset reports which records were removed before it has read them.
	var skipped []string
	named := topic.Tail([]uint64{3, 7}, TailOptions{Skipped: func(p *Partition, first, next uint64) {
		skipped = append(skipped, fmt.Sprintf("%s: %d to before %d", p, first, next))
	}})
	defer named.Close()
	require.Len(t, collect(t, named, 50), 50)
	require.Equal(t, []string{"t/0: 3 to before 7"}, skipped)
}

// A tail ends at the offsets of TailOptions.To, also if the last records before them were removed.
func TestTailEnds(t *testing.T) {
	t.Parallel()
	m := wiretest.StartCompacting(t)
	c := dialClient(t, Options{}, m.Addr().String())
	topic := topicOf(t, c, "t", 2)
	require.NoError(t, c.AlterTopics(t.Context(), Settings{"cleanup.policy": "compact"}, "t"))
	add := func(partition int, key string, value []byte) {
		_, err := topic.Partitions()[partition].Append(t.Context(), []byte(key), value)
		require.NoError(t, err)
	}
	for i, key := range strings.Split("x a b c x x d e x x", " ") {
		add(0, fmt.Sprint(i), nil)
		add(1, key, nil)
	}
	ends, err := topic.EndOffsets(t.Context())
	require.NoError(t, err)
	harness.Eventually(t, "the compaction of key x", func() error {
		add(1, "x", make([]byte, storage.MinSegmentBytes)) // only full segments are compacted
		for _, offset := range []uint64{0, 4, 5, 8, 9} {
			if _, err := topic.Partitions()[1].Read(t.Context(), offset); err == nil {
				return fmt.Errorf("offset %d is still there", offset)
			}
		}
		return nil
	})
	add(0, "later", nil)
	for _, o := range []TailOptions{{To: ends}, {To: ends, MaxBytes: 1}, {To: []uint64{7, 9}}, {To: []uint64{0, 0}}} {
		waits := 0
		o.Waiting = func() error { waits++; return nil }
		tail := topic.Tail(nil, o)
		count := [2]uint64{}
		for tail.Next(within(t, time.Minute)) {
			count[tail.Partition().Index()]++
			require.Less(t, tail.Record().Offset, o.To[tail.Partition().Index()])
		}
		require.NoError(t, tail.Err())
		require.False(t, tail.Next(t.Context()), "it stays at the end")
		require.NoError(t, tail.Err())
		require.Equal(t, [2]uint64{o.To[0], min(o.To[1], 5)}, count)
		require.Equal(t, o.To[0] > 0, waits > 0)
		require.NoError(t, tail.Close())
	}

	failed := errors.New("cannot print")
	tail := topic.Tail(nil, TailOptions{Waiting: func() error { return failed }})
	defer tail.Close()
	require.False(t, tail.Next(t.Context()))
	require.ErrorIs(t, tail.Err(), failed)
	_, err = topic.Partitions()[1].Read(t.Context(), 4)
	requireCode(t, wire.CodeRecordNotFound, err)
}

func TestSettingsAndTrim(t *testing.T) {
	t.Parallel()
	var action *wiretest.Action
	s := wiretest.Start(t, wiretest.Options{Script: func(_ int, f wire.Frame) (a *wiretest.Action) {
		if wiretest.Calls(f, api.ChangeTopics) || wiretest.Calls(f, api.TrimPartition) {
			a, action = action, nil
		}
		return a
	}})
	c := dialClient(t, quick, s.Address())
	ctx := within(t, time.Minute)
	week := Settings{"retention.ms": "604800000"}
	action = &wiretest.Action{ApplyAndHang: true} // the repeated request finds the topic
	require.NoError(t, c.CreateTopicsWith(ctx, 1, week, "a"))
	action = &wiretest.Action{ApplyAndHang: true}
	requireCode(t, wire.CodeTopicExists, c.CreateTopicsWith(ctx, 1, Settings{"retention.ms": "1"}, "a"))
	require.NoError(t, c.AlterTopics(ctx, Settings{"retention.ms": "", "cleanup.policy": "compact"}, "a"))
	topic, err := c.Topic(ctx, "a")
	require.NoError(t, err)
	settings, err := topic.Settings(ctx)
	require.NoError(t, err)
	require.Subset(t, settings, []api.Setting{
		{Name: "retention.ms", Value: "-1"}, {Name: "cleanup.policy", Value: "compact", Overridden: true},
	})
	err = c.AlterTopics(ctx, Settings{"x": "1"}, "a", "lost")
	require.ErrorContains(t, err, `change topic "a": unknown setting "x"`)
	require.ErrorIs(t, c.AlterTopics(ctx, week, "a", "lost"), ErrUnknownTopic)

	// These changes have about 13 MB, so the client must split them into requests that fit into frames.
	names := make([]string, 1000)
	for i := range names {
		names[i] = fmt.Sprintf("%0240d", i)
	}
	many := Settings{}
	for i := range 64 {
		many[fmt.Sprintf("%0100d", i)] = strings.Repeat("v", 100)
	}
	requireCode(t, wire.CodeInvalidTopic, c.AlterTopics(ctx, many, names...))

	p := topic.Partitions()[0]
	for range 5 {
		_, err := p.Append(ctx, []byte("key"), nil)
		require.NoError(t, err)
	}
	action = &wiretest.Action{ApplyAndHang: true}
	first, err := p.Trim(ctx, 3)
	require.NoError(t, err)
	require.EqualValues(t, 3, first)
	first, err = p.Trim(ctx, 1)
	require.NoError(t, err)
	require.EqualValues(t, 3, first)
	_, err = p.Trim(ctx, 6)
	requireCode(t, wire.CodeInvalidOffset, err)
	require.ErrorContains(t, err, "remove records before offset 6 of a/0 via "+s.Address())
	usage, err := topic.Usage(ctx)
	require.NoError(t, err)
	require.Equal(t, Usage{First: 3, End: 5, Bytes: usage[0].Bytes}, usage[0])
}

func TestTailOfTheWholeLog(t *testing.T) {
	t.Parallel()
	s := wiretest.Start(t, wiretest.Options{})
	c := dialClient(t, Options{}, s.Address())
	orders, users, lost := topicOf(t, c, "orders", 2), topicOf(t, c, "users", 1), topicOf(t, c, "lost", 1)
	var want []string
	add := func(topic *Topic, value string) {
		p, _, err := topic.Append(t.Context(), nil, []byte(value))
		require.NoError(t, err)
		want = append(want, fmt.Sprintf("%s: %s", p, value))
	}
	_, err := c.Append(t.Context(), nil, []byte("first"))
	require.NoError(t, err)
	want = append(want, "default/0: first")
	for i := range 20 {
		add([]*Topic{orders, users}[i%2], fmt.Sprint(i))
	}
	add(lost, "lost")
	want = want[:len(want)-1]
	require.NoError(t, c.DeleteTopics(t.Context(), "lost"))
	tail := c.Log().Tail(0, TailOptions{MaxBytes: 500})
	defer tail.Close()
	require.Equal(t, want, collect(t, tail, len(want)))
	require.EqualValues(t, len(want)-1, tail.GlobalOffset())
	end, err := c.Log().EndOffset(t.Context())
	require.NoError(t, err)
	require.EqualValues(t, len(want)+1, end, "the deleted topic's record keeps its global offset")

	add(topicOf(t, c, "new", 1), "n") // the tail learns its name
	require.Equal(t, want[len(want)-1:], collect(t, tail, 1))
	require.Zero(t, tail.Record().Offset)

	// A tail continues after the last global offset.
	next := c.Log().Tail(5, TailOptions{})
	defer next.Close()
	require.Equal(t, want[5:], collect(t, next, len(want)-5))
}

func TestTopicProducer(t *testing.T) {
	t.Parallel()
	s := wiretest.Start(t, wiretest.Options{})
	c := dialClient(t, Options{}, s.Address())
	topic := topicOf(t, c, "events", 5)
	for _, o := range []ProducerOptions{{}, {Idempotent: true}} {
		p, err := topic.Producer(o)
		require.NoError(t, err)
		var stored atomic.Int32
		for i := range 1000 {
			key := fmt.Append(nil, "key ", i%50)
			to, err := p.Send(t.Context(), Record{Key: key, Value: fmt.Append(nil, i)}, func(_ uint64, err error) {
				if err == nil {
					stored.Add(1)
				}
			})
			require.NoError(t, err)
			require.Same(t, topic.PartitionFor(key), to)
		}
		require.NoError(t, p.Flush(t.Context()))
		require.EqualValues(t, 1000, stored.Load())
		require.NoError(t, p.Close())
		require.NoError(t, p.Close())
		_, err = p.Send(t.Context(), Record{}, nil)
		require.ErrorIs(t, err, ErrClosed)
		requireOutcome(t, ErrNotApplied, err)
	}
	total := 0
	for i := range 5 {
		last := map[string]int{}
		for _, r := range s.RecordsOf("events", i) {
			var n int
			_, err := fmt.Sscan(string(r.Value), &n)
			require.NoError(t, err)
			if before, ok := last[string(r.Key)]; ok && n != 0 && n > 49 {
				require.Equal(t, before+50, n, "the records of a key are in order")
			}
			last[string(r.Key)] = n
			total++
		}
	}
	require.Equal(t, 2000, total)
	_, err := topic.Producer(ProducerOptions{Linger: -1})
	require.Error(t, err)
	require.False(t, errors.Is(err, ErrClosed))
}
