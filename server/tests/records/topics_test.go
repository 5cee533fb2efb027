package records_test

import (
	"context"
	"errors"
	"fmt"
	"math"
	"net"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/tests/harness"
)

func TestTopicChanges(t *testing.T) {
	t.Parallel()
	addr, s, _ := servertest.Start(t, storage.Options{})
	p := servertest.NewPeer(t, addr)
	create := func(name string, partitions uint32) api.TopicChange {
		return api.TopicChange{Op: api.CreateTopic, Name: name, Partitions: partitions}
	}
	require.Equal(t, []string{
		"", "invalid_topic", "", "invalid_topic", "invalid_topic", "invalid_topic", "invalid_topic", "topic_exists",
	}, p.Change(
		create("orders", 2), create("with space", 1), create("a.b_c-D9", 1), create(strings.Repeat("x", 250), 1), create("..", 1),
		create("none", 0), create("many", 10_001), create("default", 1)))
	require.Equal(t, []string{"topic_exists", "unknown_topic", "invalid_topic", "unknown_topic", ""}, p.Change(
		create("orders", 2), api.TopicChange{Op: api.DeleteTopic, Name: "lost"}, api.TopicChange{Op: api.DeleteTopic, Name: "default"},
		api.TopicChange{Op: api.GrowTopic, Name: "lost", Partitions: 3}, api.TopicChange{Op: api.DeleteTopic, Name: "a.b_c-D9"}))
	require.Equal(t, []string{"invalid_topic"},
		p.Change(api.TopicChange{Op: api.GrowTopic, Name: "orders", Partitions: 1}))
	require.Equal(t, []string{""}, p.Change(api.TopicChange{Op: api.GrowTopic, Name: "orders", Partitions: 3}))

	p.AppendTo(2, "v")
	names := []string{"orders", "a.b_c-D9", "default", "orders"}
	a := p.Topics(api.TopicLookup{Usage: true, Names: names})
	require.False(t, a.More)
	require.Len(t, a.Topics, 4)
	for i, name := range names {
		require.Equal(t, name, a.Topics[i].Name)
	}
	require.Len(t, a.Topics[0].Partitions, 3)
	require.EqualValues(t, 1, a.Topics[0].Partitions[1].LastStableOffset+a.Topics[0].Partitions[0].LastStableOffset)
	require.Empty(t, a.Topics[1].Partitions, "it was deleted")
	require.Equal(t, []api.TopicPartition{{}}, a.Topics[2].Partitions)

	all := p.Topics(api.TopicLookup{})
	require.Equal(t, []string{"default", "orders"}, []string{all.Topics[0].Name, all.Topics[1].Name})
	require.Equal(t, all.Topics[1:], p.Topics(api.TopicLookup{After: "default"}).Topics)
	require.Empty(t, p.Topics(api.TopicLookup{After: "orders"}).Topics)

	st := s.Member.Status().Topics
	require.Equal(t,
		api.TopicsStatus{Count: 2, Partitions: 4, MaxPartitions: server.DefaultMaxPartitions, Busiest: st.Busiest}, st)
	require.Len(t, st.Busiest, 1)
	require.Equal(t, "orders", st.Busiest[0].Name)
	require.EqualValues(t, 1, st.Busiest[0].Records)
	require.Positive(t, st.Busiest[0].BytesPerSecond)
}

// settingsOf returns the settings of a topic that are not the default.
func settingsOf(p *servertest.Peer, name string) map[string]string {
	p.T.Helper()
	all := p.Topics(api.TopicLookup{Usage: true, Names: []string{name}}).Topics[0].Settings
	require.Len(p.T, all, 18)
	own := map[string]string{}
	for _, set := range all {
		if set.Overridden {
			own[set.Name] = set.Value
		}
	}
	return own
}

func TestSettings(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{})
	p := servertest.NewPeer(t, addr)
	set := func(op api.TopicOp, name string, settings ...api.SettingChange) api.TopicChange {
		ch := api.TopicChange{Op: op, Name: name, Settings: settings}
		if op == api.CreateTopic {
			ch.Partitions = 2
		}
		return ch
	}
	day, compact := api.SettingChange{Name: "retention.ms", Value: "86400000"}, api.SettingChange{Name: "cleanup.policy", Value: "compact"}
	require.Equal(t, []string{"invalid_topic", "", "invalid_topic", "", "unknown_topic"}, p.Change(
		set(api.CreateTopic, "a", api.SettingChange{Name: "retention", Value: "1"}), set(api.CreateTopic, "b", day, compact),
		set(api.AlterTopic, "default", api.SettingChange{Name: "retention.ms", Value: "1d"}), set(api.CreateTopic, "c"),
		set(api.AlterTopic, "lost", day)), "the errors are those of the invalid changes")
	require.Equal(t, map[string]string{"retention.ms": "86400000", "cleanup.policy": "compact"}, settingsOf(p, "b"))
	require.Empty(t, settingsOf(p, "c"))
	require.Equal(t, []string{"invalid_topic"}, p.Change(set(api.AlterTopic, "c", api.SettingChange{Name: "x"})),
		"no change is valid")

	require.Equal(t, []string{""}, p.Change(set(api.AlterTopic, "b", api.SettingChange{Name: "cleanup.policy"},
		api.SettingChange{Name: "retention.bytes", Value: "5"})))
	require.Equal(t, map[string]string{"retention.ms": "86400000", "retention.bytes": "5"}, settingsOf(p, "b"))
	require.Empty(t, p.Topics(api.TopicLookup{Names: []string{"b"}}).Topics[0].Settings, "only with usage")
	require.Contains(t, p.Topics(api.TopicLookup{Usage: true}).Topics[0].Settings,
		api.Setting{Name: "cleanup.policy", Value: "delete"})
}

// Topics without settings have the server's defaults.
func TestDefaultSettings(t *testing.T) {
	t.Parallel()
	c := servertest.StartCluster(t, 1, func(o *server.MemberOptions) {
		o.RetentionAge, o.RetentionBytes = time.Hour, 1<<30
	})
	all := c.Leader().Dial().Topics(api.TopicLookup{Usage: true, Names: []string{"default"}}).Topics[0].Settings
	require.Equal(t, []api.Setting{{Name: "retention.ms", Value: "3600000"}, {Name: "retention.bytes", Value: "1073741824"}}, all[:2])
	for _, o := range []server.MemberOptions{{Storage: storage.Options{RetentionBytes: 1}}, {RetentionAge: -1}} {
		o.Listener, o.Dir = harness.Listen(t).(*net.TCPListener), t.TempDir()
		_, err := server.StartMember(o)
		require.ErrorContains(t, err, "retention: set RetentionAge and RetentionBytes of MemberOptions")
	}
}

// The limit of a topic applies to batches, and to records that are appended one by one.
func TestMaxMessageBytes(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{})
	p := servertest.NewPeer(t, addr)
	a := p.Create("a", 1)[0]
	require.Equal(t, []string{""}, p.Change(api.TopicChange{
		Op: api.AlterTopic, Name: "a", Settings: []api.SettingChange{{Name: "max.message.bytes", Value: "200"}},
	}))
	overhead := batch.FrameSize + batch.Size([]storage.Record{{Value: make([]byte, 100)}}, 1) - 100
	fits := strings.Repeat("v", 200-overhead)

	require.EqualValues(t, 0, p.AppendTo(a, fits))
	p.Send(servertest.SingleRecord{Partition: a, Value: fits + "v"})
	require.Equal(t, "record too large: its batch has 201 bytes, but max.message.bytes of the topic is 200",
		p.Refused(wire.CodeSerialization))
	require.EqualValues(t, 1, p.Batch(servertest.Encoded(batch.CodecNone, fits).To(a)).First)
	p.SendBatch(servertest.Encoded(batch.CodecNone, fits, "v").To(a))
	p.Refused(wire.CodeSerialization)
	require.EqualValues(t, 2, p.Batch(servertest.Encoded(batch.CodecZstd, strings.Repeat("v", 1000)).To(a)).First,
		"the compressed length counts")
	require.EqualValues(t, 0, p.Append(fits+"v"), "another topic")
}

// A response has as many topics as fit, and the client asks for the others.
func TestManyTopics(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{Sync: storage.SyncNever()})
	p := servertest.NewPeer(t, addr)
	changes := make([]api.TopicChange, 10_000)
	for i := range changes {
		changes[i] = api.TopicChange{Op: api.CreateTopic, Name: fmt.Sprintf("topic-%05d", i), Partitions: 1}
	}
	codes := p.Change(changes...)
	require.Len(t, codes, len(changes))
	require.NotContains(t, codes, "invalid_topic")
	require.Equal(t, []string{"", "", "", ""}, p.Change(
		api.TopicChange{Op: api.CreateTopic, Name: "x1", Partitions: 10_000}, api.TopicChange{Op: api.CreateTopic, Name: "x2", Partitions: 10_000},
		api.TopicChange{Op: api.CreateTopic, Name: "x3", Partitions: 10_000}, api.TopicChange{Op: api.CreateTopic, Name: "x4", Partitions: 10_000}))
	var got []string
	for more, after := true, ""; more; {
		a := p.Topics(api.TopicLookup{After: after})
		for _, topic := range a.Topics {
			got = append(got, topic.Name)
		}
		more, after = a.More, got[len(got)-1]
	}
	require.Len(t, got, 10_005)
	for names := []string{"x1", "x2", "x3", "x4", "lost"}; len(names) > 0; {
		a := p.Topics(api.TopicLookup{Names: names})
		require.Equal(t, len(a.Topics) < len(names), a.More)
		for i, topic := range a.Topics {
			require.Equal(t, names[i], topic.Name)
		}
		names = names[len(a.Topics):]
	}
}

func TestMaxPartitions(t *testing.T) {
	t.Parallel()
	c := servertest.StartCluster(t, 1, func(o *server.MemberOptions) { o.Server.MaxPartitions = 5 })
	p := c.Leader().Dial()
	p.Create("a", 3)
	p.Send(servertest.CallOf(api.ChangeTopics,
		api.TopicChanges{Changes: []api.TopicChange{{Op: api.CreateTopic, Name: "b", Partitions: 2}}}))
	m, err := api.ChangeTopics.Result(p.Frame().Payload)
	require.NoError(t, err)
	require.Equal(t, wire.CodeInvalidTopic, m.Refused[0].Code)
	require.Contains(t, m.Refused[0].Message, "5")
	require.ErrorContains(t, (&server.Options{MaxPartitions: -1}).Validate(), "MaxPartitions")
}

// Each partition has its own offsets. The original messages mean partition 0.
func TestPartitions(t *testing.T) {
	t.Parallel()
	// Without syncs, the log starts no new segment early, which would end a response.
	addr, _, _ := servertest.Start(t, storage.Options{Sync: storage.SyncNever()})
	p := servertest.NewPeer(t, addr)
	require.EqualValues(t, 0, p.Append("first"))
	a := p.Create("a", 2)
	require.EqualValues(t, 1, p.Append("second"))

	require.EqualValues(t, 0, p.AppendTo(a[0], "a0"))
	require.EqualValues(t, 2, p.Append("third"))
	require.EqualValues(t, 3, p.AppendTo(0, "fourth"))
	require.EqualValues(t, 0, p.AppendTo(a[1], "b0"))
	require.EqualValues(t, 1, p.Batch(servertest.Encoded(batch.CodecZstd, "a1", "a2", "a3").To(a[0])).First)
	require.EqualValues(t, 4, p.Batch(servertest.Encoded(batch.CodecZstd, "fifth", "sixth")).First)

	for i, want := range []string{"first", "second", "third", "fourth", "fifth", "sixth"} {
		require.Equal(t, want, p.Value(uint64(i)))
	}
	p.Send(wire.ReadRequest{Offset: 6})
	require.Equal(t, "offset 6 is not in the log, which has 0 to 5", p.Refused(wire.CodeInvalidOffset))

	// The first records of partition 0 are in entries without a table.
	f := p.Fetch(servertest.FetchOne{MaxBytes: 1 << 20})
	require.Equal(t, []string{"first", "second", "third", "fourth", "fifth", "sixth"}, servertest.ValuesOf(t, f, 0))
	f = p.Fetch(servertest.FetchOne{Offset: 2, MaxBytes: 1 << 20})
	require.Equal(t, []uint64{0, 6}, []uint64{f.First, f.End})
	require.Equal(t, []string{"third", "fourth", "fifth", "sixth"}, servertest.ValuesOf(t, f, 2))
	require.Equal(t, []string{"a2", "a3"},
		servertest.ValuesOf(t, p.Fetch(servertest.FetchOne{Partition: a[0], Offset: 2, MaxBytes: 1}), 2),
		"within a batch")
	require.Equal(t, wire.FetchedPartition{Partition: a[1], End: 1, Data: []byte{}},
		p.Fetch(servertest.FetchOne{Partition: a[1], Offset: 1, MaxBytes: 1}))
	whole := servertest.ValuesOf(t, p.Fetch(servertest.FetchOne{Partition: wire.WholeLog, MaxBytes: 1 << 20}), 0)
	require.Equal(t, []string{"first", "second", "a0", "third", "fourth", "b0", "a1", "a2", "a3", "fifth", "sixth"}, whole)

	for partition, end := range map[uint32]uint64{0: 6, a[0]: 4, a[1]: 1, wire.WholeLog: 11} {
		p.Send(wire.ReadIndexRequest{Partition: partition})
		b, err := wire.Parse[wire.ReadIndexResponse](p.Frame().Payload)
		require.NoError(t, err)
		require.Equal(t, end, b.End)
	}
}

// Errors that concern a partition.
func TestPartitionErrors(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{})
	p := servertest.NewPeer(t, addr)
	a := p.Create("a", 1)[0]
	p.AppendTo(a, "v")
	require.Equal(t, wire.CodeInvalidOffset, p.Fetch(servertest.FetchOne{Partition: a, Offset: 2}).Error.Code)
	require.Equal(t, []string{""}, p.Change(api.TopicChange{Op: api.DeleteTopic, Name: "a"}))
	for _, partition := range []uint32{a, 77} {
		f := p.Fetch(servertest.FetchOne{Partition: partition, MinBytes: 1, WaitMillis: 10_000})
		require.Equal(t, wire.CodeUnknownTopic, f.Error.Code)
		require.Empty(t, f.Data)
		p.SendBatch(servertest.Encoded(batch.CodecNone, "v").To(partition))
		p.Refused(wire.CodeUnknownTopic)
		for _, m := range []servertest.Message{
			wire.ReadIndexRequest{Partition: partition}, wire.OffsetForTimeRequest{Partition: partition},
			servertest.SingleRecord{Partition: partition, Value: ""},
		} {
			p.Send(m)
			require.Equal(t, "unknown topic or partition", p.Refused(wire.CodeUnknownTopic),
				"people do not know the numbers of partitions")
		}
	}
	require.EqualValues(t, 0, p.Append("the connection is still usable"))
}

// Batches for several partitions are appended all or none.
func TestAtomicAppend(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{})
	p := servertest.NewPeer(t, addr)
	a := p.Create("a", 2)
	request := func(batches ...servertest.OneBatch) (m wire.BatchAppendRequest) {
		for _, b := range batches {
			m.Batches = append(m.Batches, b.AppendBatch)
		}
		return m
	}
	send := func(m wire.BatchAppendRequest) {
		b, err := m.AppendTo(nil)
		require.NoError(t, err)
		_, err = p.Conn.Write(b)
		require.NoError(t, err)
	}
	p.AppendTo(a[1], "before")
	one, two := servertest.Encoded(batch.CodecNone, "a0", "a1").To(a[0]),
		servertest.Encoded(batch.CodecZstd, "b1").To(a[1])
	send(request(one, two))
	m, err := wire.Parse[wire.BatchAppendResponse](p.Frame().Payload)
	require.NoError(t, err)
	require.Equal(t, []wire.AppendedBatch{{First: 0, Count: 2}, {First: 1, Count: 1}}, m.Batches)

	two.Conditional, two.EndOffset = true, 1
	send(request(one, two))
	p.Refused(wire.CodeOffsetMismatch)
	send(request(one, servertest.Encoded(batch.CodecNone, "x").To(99)))
	p.Refused(wire.CodeUnknownTopic)
	send(request(one, one))
	p.Refused(wire.CodeInvalidMessage)
	bad := two
	bad.Checksum++
	send(request(one, bad))
	p.Refused(wire.CodeInvalidMessage)
	require.EqualValues(t, 2, p.AppendTo(a[0], "nothing was appended in the meantime"))
}

func TestFetchSeveralPartitions(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{})
	p := servertest.NewPeer(t, addr)
	a := p.Create("a", 3)
	from := func(offsets ...uint64) (list []wire.FetchPartition) {
		for i, offset := range offsets {
			list = append(list, wire.FetchPartition{Partition: a[i], Offset: offset})
		}
		return list
	}
	numbers := func(response []wire.FetchedPartition) (n []uint32) {
		for i := range response {
			n = append(n, response[i].Partition)
		}
		return n
	}
	got := p.FetchSeveral(wire.FetchRequest{MaxBytes: 1000, Partitions: from(0, 0, 0)})
	require.Equal(t, []uint32{a[0]}, numbers(got), "without records, the first partition")
	require.Nil(t, got[0].Error)

	p.AppendTo(a[1], "1")
	p.AppendTo(a[2], strings.Repeat("2", 50_000)) // it is sent from the mapped file
	p.AppendTo(a[2], "2b")
	got = p.FetchSeveral(wire.FetchRequest{MaxBytes: 1 << 20, Partitions: from(0, 0, 0)})
	require.Equal(t, a[1:], numbers(got))
	require.Equal(t, []string{"1"}, servertest.ValuesOf(t, got[0], 0))
	require.Len(t, servertest.ValuesOf(t, got[1], 0), 2)
	require.Equal(t, a[2:], numbers(p.FetchSeveral(wire.FetchRequest{MaxBytes: 1 << 20, Partitions: from(0, 1, 1)})))

	// What does not fit is left out, but not the first records.
	require.Equal(t, a[1:2], numbers(p.FetchSeveral(wire.FetchRequest{MaxBytes: 1000, Partitions: from(0, 0, 0)})))
	got = p.FetchSeveral(wire.FetchRequest{MaxBytes: 1, MinBytes: 1, WaitMillis: 10_000, Partitions: from(0, 1, 0)})
	require.Equal(t, a[2:], numbers(got))
	require.Len(t, servertest.ValuesOf(t, got[0], 0), 1)

	list := append(from(0, 5, 0), wire.FetchPartition{Partition: 99})
	got = p.FetchSeveral(wire.FetchRequest{MaxBytes: 1 << 20, MinBytes: 1 << 20, WaitMillis: 10_000, Partitions: list})
	require.Equal(t, []uint32{a[1], a[2], 99}, numbers(got), "errors do not wait")
	require.Equal(t, wire.CodeInvalidOffset, got[0].Error.Code)
	require.EqualValues(t, 1, got[0].End)
	require.Equal(t, wire.CodeUnknownTopic, got[2].Error.Code)
}

func TestFetchWaitsForPartitions(t *testing.T) {
	t.Parallel()
	addr, s, _ := servertest.Start(t, storage.Options{})
	p, q := servertest.NewPeer(t, addr), servertest.NewPeer(t, addr)
	a := p.Create("a", 1000)
	list := make([]wire.FetchPartition, len(a))
	for i := range list {
		list[i].Partition = a[i]
	}
	begin := time.Now()
	require.Len(t, p.FetchSeveral(wire.FetchRequest{MaxBytes: 1000, MinBytes: 1, WaitMillis: 30, Partitions: list}), 1)
	require.GreaterOrEqual(t, time.Since(begin), 30*time.Millisecond)

	p.Send(wire.FetchRequest{MaxBytes: 1 << 20, MinBytes: 150, WaitMillis: 20_000, Partitions: list})
	q.Append("in another topic")
	q.AppendTo(a[500], "a")
	q.AppendTo(a[7], strings.Repeat("b", 100))
	m, err := wire.Parse[wire.FetchResponse](p.Frame().Payload)
	require.NoError(t, err)
	require.Len(t, m.Partitions, 2)
	require.Equal(t, []uint32{a[7], a[500]}, []uint32{m.Partitions[0].Partition, m.Partitions[1].Partition})

	// The topic is deleted while it is read.
	p.Send(servertest.FetchOne{Partition: a[1], MinBytes: 1, WaitMillis: 20_000})
	require.Equal(t, []string{""}, q.Change(api.TopicChange{Op: api.DeleteTopic, Name: "a"}))
	require.Equal(t, wire.CodeUnknownTopic, p.Fetched().Error.Code)

	// A fetch of partition 0 waits across the first record of another partition.
	p.Send(servertest.FetchOne{Offset: 1, MinBytes: 1, WaitMillis: 20_000})
	require.EqualValues(t, 1, q.Append("next"))
	require.Equal(t, []string{"next"}, servertest.ValuesOf(t, p.Fetched(), 1))
	p.Send(servertest.FetchOne{Offset: 2, MinBytes: 1, WaitMillis: 60_000})
	require.Eventually(t, func() bool { return s.Member.Status().Connections == 2 }, time.Minute, time.Millisecond)
	require.NoError(t, s.Member.Stop(context.Background()))
	require.Empty(t, p.Fetched().Data, "a stopping server answers the fetch")
}

// The server does not read a partition forever to find a record by its timestamp.
func TestOffsetForTimeTakesTooLong(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{}, func(s *broker.Options) { s.Limits.Timeouts.Search = -1 })
	p := servertest.NewPeer(t, addr)
	a := p.Create("a", 1)[0]
	p.Batch(servertest.Encoded(batch.CodecNone, "old").To(a)) // its timestamp is 1000
	p.AppendTo(a, "new")
	p.Send(wire.OffsetForTimeRequest{Partition: a, Timestamp: 2000})
	require.Contains(t, p.Refused(wire.CodeUnknown), "it is not before offset 1")
}

func TestOffsetForTimeInPartition(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{})
	p := servertest.NewPeer(t, addr)
	at := func(partition uint32, times ...int64) {
		t.Helper()
		records := make([]storage.Record, len(times))
		for i, ms := range times {
			records[i].Timestamp = ms
		}
		body, err := batch.AppendCompressed(nil, records, 1, batch.CodecZstd)
		require.NoError(t, err)
		p.Batch(servertest.OneBatch{AppendBatch: wire.AppendBatch{
			Partition: partition, Checksum: batch.Checksum(body), Body: body,
		}})
	}
	at(0, 100, 200)
	a := p.Create("a", 2)
	at(a[0], 100, 300, 200)
	at(a[1], 250)
	at(0, 300, 400)
	at(a[0], 150, 500)
	for _, c := range []struct {
		partition uint32
		ms        int64
		want      uint64
	}{
		{0, 0, 0}, {0, 150, 1}, {0, 201, 2}, {0, 301, 3}, {0, 401, 4},
		{a[0], 0, 0}, {a[0], 101, 1}, {a[0], 301, 4}, {a[0], 501, 5},
		{a[1], 0, 0}, {a[1], 250, 0}, {a[1], 251, 1}, {a[1], 600, 1},
		{wire.WholeLog, 201, 3}, {wire.WholeLog, math.MaxInt64, 10},
	} {
		p.Send(wire.OffsetForTimeRequest{Partition: c.partition, Timestamp: c.ms})
		m, err := wire.Parse[wire.OffsetForTimeResponse](p.Frame().Payload)
		require.NoError(t, err)
		require.Equal(t, c.want, m.Offset, "partition %d, time %d", c.partition, c.ms)
	}
}

// The largest record of a partition can be appended, fetched, and read.
func TestLargestPartitionRecord(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{Sync: storage.SyncNever()})
	p := servertest.NewPeer(t, addr)
	a := p.Create("a", 1)[0]
	value := strings.Repeat("v", wire.MaxRecord)
	p.AppendTo(a, value)
	require.Equal(t, []string{value}, servertest.ValuesOf(t, p.Fetch(servertest.FetchOne{Partition: a}), 0))
	p.AppendTo(0, value)
	require.Equal(t, value, p.Value(0))
	require.Greater(t, len(p.Fetch(servertest.FetchOne{Partition: wire.WholeLog}).Data), len(value))
}

// Any node of a cluster answers requests about topics. Only the leader changes them.
func TestClusterTopics(t *testing.T) {
	t.Parallel()
	c := servertest.StartCluster(t, 3)
	led := c.Leader()
	p := led.Dial()
	a := p.Create("a", 2)
	p.AppendTo(a[1], "v")
	for _, node := range c.Followers(led) {
		q := node.Dial()
		q.Hello()
		q.Send(servertest.CallOf(api.ChangeTopics,
			api.TopicChanges{Changes: []api.TopicChange{{Op: api.DeleteTopic, Name: "a"}}}))
		r := q.Refusal()
		require.Equal(t, wire.CodeNotLeader, r.Code)
		require.Equal(t, led.Address, r.Leader)

		q.Send(wire.ReadIndexRequest{Partition: wire.WholeLog})
		require.Equal(t, wire.TypeReadIndexResponse, q.Frame().Type)
		topic := q.Topics(api.TopicLookup{Usage: true, Names: []string{"a"}}).Topics[0]
		require.Equal(t, []api.TopicPartition{{Number: a[0]}, {Number: a[1], LastStableOffset: 1, Bytes: topic.Partitions[1].Bytes}}, topic.Partitions)
		require.Equal(t, []string{"v"},
			servertest.ValuesOf(t, q.Fetch(servertest.FetchOne{Partition: a[1], MinBytes: 1, WaitMillis: 10_000}), 0))
		require.Equal(t, 3, node.Status().Topics.Partitions)
	}
	require.Equal(t, []string{""}, p.Change(api.TopicChange{Op: api.DeleteTopic, Name: "a"}))
}

// Responses are in the order of the requests, also if they concern different partitions, and some are refused.
func TestPipelinedAppendsToPartitions(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{})
	p := servertest.NewPeer(t, addr)
	a := append(p.Create("a", 3), 0, 99)
	ends := map[uint32]uint64{}
	var out []byte
	var want []string
	for i := range 2000 {
		partition := a[(i*i/3)%len(a)]
		var err error
		switch {
		case i%7 == 0:
			out, err = servertest.Encoded(batch.CodecZstd, "x").To(partition).AppendTo(out)
		case partition == 0:
			out, err = wire.AppendRequest{Value: []byte("v")}.AppendTo(out)
		default:
			out, err = wire.PartitionAppendRequest{Partition: partition, Value: []byte("v")}.AppendTo(out)
		}
		require.NoError(t, err)
		if partition == 99 {
			want = append(want, "unknown_topic")
			continue
		}
		want = append(want, fmt.Sprint(ends[partition]))
		ends[partition]++
	}
	go func() { _, _ = p.Conn.Write(out) }()
	var got []string
	for range want {
		switch f := p.Frame(); f.Type {
		case wire.TypeAppendResponse:
			m, err := wire.Parse[wire.AppendResponse](f.Payload)
			require.NoError(t, err)
			got = append(got, fmt.Sprint(m.Offset))
		case wire.TypeBatchAppendResponse:
			m, err := servertest.ParseReceipt(f.Payload)
			require.NoError(t, err)
			got = append(got, fmt.Sprint(m.First))
		default:
			m, err := wire.ParseError(f.Payload)
			require.NoError(t, err)
			got = append(got, m.Code.String())
		}
	}
	require.Equal(t, want, got)
}

// A node that does not know all topics yet refuses requests so that clients try another node.
func TestIncompleteCatalog(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	start := func() (*server.Member, *servertest.Peer) {
		l := harness.Listen(t).(server.Listener)
		member, err := server.StartMember(server.MemberOptions{Dir: dir, Listener: l})
		require.NoError(t, err)
		return member, servertest.NewPeer(t, l.Addr().String())
	}
	member, p := start()
	p.Append("v")
	require.NoError(t, member.Stop(t.Context()))

	// The catalog now begins after the record, and no checkpoint follows.
	log, err := storage.Open(dir, storage.Options{ManualCommit: true})
	require.NoError(t, err)
	state := log.State()
	state.KeepFromIndex = log.LastPosition().Index + 1
	require.NoError(t, errors.Join(log.SetState(state), log.Close()))
	member, p = start()
	t.Cleanup(func() { require.NoError(t, member.Stop(context.Background())) })
	for _, m := range []servertest.Message{
		servertest.CallOf(api.LookUpTopics, api.TopicLookup{}), servertest.CallOf(api.LookUpTopics,
			api.TopicLookup{Names: []string{"a"}}), wire.ReadIndexRequest{Partition: 1},
		wire.OffsetForTimeRequest{Partition: 1}, wire.ReadRequest{},
	} {
		p.Send(m)
		p.Refused(wire.CodeOverloaded)
	}
	require.Equal(t, wire.CodeOverloaded,
		p.Fetch(servertest.FetchOne{Partition: 1, MinBytes: 1, WaitMillis: 60_000}).Error.Code)
	require.Len(t, servertest.ValuesOf(t, p.Fetch(servertest.FetchOne{Partition: wire.WholeLog}), 0), 1)
}

// Readers do not see trimmed records, although they are still on the disk.
func TestTrim(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{})
	p := servertest.NewPeer(t, addr)
	for range 5 {
		p.Append("plain")
	}
	a := p.Create("a", 2)[1]
	p.Batch(servertest.Encoded(batch.CodecNone, "0", "1", "2").To(a))
	p.AppendTo(a, "3")
	p.Append("with a table")

	require.EqualValues(t, 2, p.Trim("a", 1, 2), "within a batch")
	require.EqualValues(t, 2, p.Trim("a", 1, 1), "the first offset never decreases")
	require.EqualValues(t, 3, p.Trim("default", 0, 3))
	p.Send(servertest.TrimOf("a", 1, 5))
	p.Refused(wire.CodeInvalidOffset)
	p.Send(servertest.CallOf(api.TrimPartition, api.Trim{
		TopicName: api.TopicName{Topic: "a"}, Partition: 1, Before: 3, Number: new(a + 1),
	}))
	require.Contains(t, p.Refused(wire.CodeUnknownTopic), "created again")
	p.Send(servertest.TrimOf("a", 99, 0))
	p.Refused(wire.CodeUnknownTopic)
	for partition, first := range map[uint32]uint64{0: 3, a: 2} {
		p.Send(wire.PartitionReadRequest{Partition: partition, Offset: first - 1})
		require.Contains(t, p.Refused(wire.CodeInvalidOffset),
			fmt.Sprintf("offset %d is not in the log, which has %d to ", first-1, first))
		f := p.Fetch(servertest.FetchOne{Partition: partition, Offset: first - 1, MinBytes: 1, WaitMillis: 10_000})
		require.Equal(t, wire.CodeInvalidOffset, f.Error.Code)
		require.Equal(t, first, f.First)
		p.Send(wire.OffsetForTimeRequest{Partition: partition})
		m, err := wire.Parse[wire.OffsetForTimeResponse](p.Frame().Payload)
		require.NoError(t, err)
		require.Equal(t, first, m.Offset)
	}
	require.Equal(t, []string{"2", "3"},
		servertest.ValuesOf(t, p.Fetch(servertest.FetchOne{Partition: a, Offset: 2, MaxBytes: 1000}), 2))
	require.Equal(t, []string{"plain", "plain", "with a table"},
		servertest.ValuesOf(t, p.Fetch(servertest.FetchOne{Offset: 3, MaxBytes: 1000}), 3))

	require.EqualValues(t, 4, p.Trim("a", 1, 4), "all records")
	usage := p.Topics(api.TopicLookup{Usage: true, Names: []string{"a"}}).Topics[0].Partitions[1]
	require.Equal(t, []uint64{4, 4}, []uint64{usage.LogStartOffset, usage.LastStableOffset})
	p.Send(wire.PartitionReadRequest{Partition: a, Offset: 3})
	require.Contains(t, p.Refused(wire.CodeInvalidOffset), "offset 3")
	require.EqualValues(t, 4, p.AppendTo(a, "next"))
}

// Compaction leaves gaps. A read of a removed record says so, and a fetch skips it.
func TestCompactedPartitions(t *testing.T) {
	t.Parallel()
	c := servertest.StartCluster(t, 1, func(o *server.MemberOptions) {
		o.Storage.SegmentBytes = storage.MinSegmentBytes
		o.RetentionBytes = 1 << 20 // more than a partition has, but the log gets more checkpoints
	})
	p, log := c.Leader().Dial(), c.Leader().Instance().Log
	// clean removes batches from all segments that the log permits. It returns the index of the last entry in them.
	clean := func(after uint64, keep func(batch.Row) bool) (last uint64) {
		t.Helper()
		require.Eventually(t, func() bool {
			for _, s := range log.Sealed() {
				if s.EndLogPos.Index < log.State().KeepFromIndex {
					last = s.EndLogPos.Index
				}
			}
			return last > after
		}, time.Minute, time.Millisecond)
		require.NoError(t, log.Clean(0, last, func(_ uint64, r batch.Row, body []byte) ([]byte, error) {
			if keep(r) {
				return body, nil
			}
			return nil, nil
		}))
		return last
	}
	value := func(i int) string { return fmt.Sprint(i, strings.Repeat(" ", 1000)) }
	for i := range 20 {
		p.Append(value(i))
	}
	a := p.Create("a", 1)[0]
	const records = 400
	for i := range records {
		p.AppendTo(a, value(i))
		p.Append(value(20 + i))
	}
	keep := map[uint32]uint64{0: 4, a: 7} // every record at a multiple
	removed := map[uint32]uint64{}        // the offset after the last record that could be removed
	last := clean(100, func(r batch.Row) bool {
		removed[r.Partition] = r.Offset + uint64(r.Count)
		return r.Offset%keep[r.Partition] == 0 && r.Offset > 0
	})
	for partition, n := range keep {
		end := uint64(records)
		if partition == 0 {
			end += 20
		}
		var want, got []uint64
		for offset := range end {
			p.Send(wire.PartitionReadRequest{Partition: partition, Offset: offset})
			if f := p.Frame(); f.Type == wire.TypeReadResponse {
				got = append(got, offset)
			} else {
				m, err := wire.ParseError(f.Payload)
				require.NoError(t, err)
				require.Equal(t, wire.CodeRecordNotFound, m.Code, m.Message)
			}
			if offset >= removed[partition] || offset%n == 0 && offset > 0 {
				want = append(want, offset)
			}
		}
		require.Equal(t, want, got, "partition %d", partition)

		got = nil
		for next := uint64(0); next < end; {
			f := p.Fetch(servertest.FetchOne{Partition: partition, Offset: next, MaxBytes: 5000})
			require.Nil(t, f.Error, "%v", f.Error)
			next = end
			for _, v := range servertest.ValuesOf(t, f, 0) {
				_, err := fmt.Sscan(v, &next)
				require.NoError(t, err)
				got = append(got, next)
				next++
			}
		}
		require.Equal(t, want, got, "partition %d", partition)
	}

	// If the last records of a partition are gone, a fetch has no data, but the client learns the end.
	b := p.Create("b", 2)
	p.AppendTo(b[0], "gone")
	p.AppendTo(b[1], "kept")
	index := log.LastPosition().Index
	for range 2 * records {
		p.Append(value(0))
	}
	require.Greater(t, clean(index, func(r batch.Row) bool { return r.Partition != b[0] }), last)
	require.NoError(t, p.Conn.SetDeadline(time.Now().Add(50*time.Second))) // the fetch must not wait for its minute
	got := p.FetchSeveral(wire.FetchRequest{
		MaxBytes: 1000, MinBytes: 1, WaitMillis: 60_000, Partitions: []wire.FetchPartition{{Partition: b[1], Offset: 1}, {Partition: b[0]}},
	})
	require.Equal(t, []wire.FetchedPartition{{Partition: b[0], End: 1, Data: []byte{}}}, got)
}

// A read request returns a record of any partition, also if its batch is compressed.
func TestPartitionRead(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{})
	p := servertest.NewPeer(t, addr)
	orders := p.Create("orders", 1)[0]
	require.EqualValues(t, 0,
		p.Batch(servertest.Encoded(batch.CodecZstd, "a", strings.Repeat("b", 100)).To(orders)).First)
	p.AppendTo(orders, "c")
	for offset, value := range []string{"a", strings.Repeat("b", 100), "c"} {
		p.Send(wire.PartitionReadRequest{Partition: orders, Offset: uint64(offset)})
		m, err := wire.Parse[wire.ReadResponse](p.Frame().Payload)
		require.NoError(t, err)
		require.Equal(t, value, string(m.Value))
	}
	p.Send(wire.PartitionReadRequest{Partition: orders, Offset: 3})
	p.Refused(wire.CodeInvalidOffset)
	p.Send(wire.PartitionReadRequest{Partition: 99})
	p.Refused(wire.CodeUnknownTopic)
}
