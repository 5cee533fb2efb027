package server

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
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/tests/harness"
)

// change changes topics, and returns the code of each error, or "" if there is none.
func (p *peer) change(changes ...api.TopicChange) (codes []string) {
	p.t.Helper()
	p.send(callOf(api.ChangeTopics, api.TopicChanges{Changes: changes}))
	f := p.frame()
	require.Equal(p.t, wire.TypeCallResponse, f.Type, "%s", f.Payload)
	m, err := api.ChangeTopics.Result(f.Payload)
	require.NoError(p.t, err)
	codes = make([]string, len(changes))
	for _, e := range m.Refused {
		codes[e.Index] = e.Code.String()
	}
	return codes
}

func (p *peer) topics(m api.TopicLookup) api.FoundTopics {
	p.t.Helper()
	p.send(callOf(api.LookUpTopics, m))
	f := p.frame()
	require.Equal(p.t, wire.TypeCallResponse, f.Type, "%s", f.Payload)
	a, err := api.LookUpTopics.Result(f.Payload)
	require.NoError(p.t, err)
	return a
}

// create creates a topic, and returns the numbers of its partitions.
func (p *peer) create(name string, partitions uint32) (numbers []uint32) {
	p.t.Helper()
	require.Equal(p.t, []string{""}, p.change(api.TopicChange{Op: api.CreateTopic, Name: name, Partitions: partitions}))
	for _, q := range p.topics(api.TopicLookup{Names: []string{name}}).Topics[0].Partitions {
		numbers = append(numbers, q.Number)
	}
	require.Len(p.t, numbers, int(partitions))
	return numbers
}

// appendTo appends a record to a partition, and returns its offset.
func (p *peer) appendTo(partition uint32, value string) uint64 {
	p.t.Helper()
	b, err := wire.PartitionAppendRequest{Partition: partition, Value: []byte(value)}.AppendTo(nil)
	require.NoError(p.t, err)
	_, err = p.c.Write(b)
	require.NoError(p.t, err)
	return p.offset()
}

// to returns the batch for another partition.
func (m oneBatch) to(partition uint32) oneBatch {
	m.Partition = partition
	return m
}

func (p *peer) fetchSeveral(m wire.FetchRequest) []wire.FetchedPartition {
	p.t.Helper()
	p.send(m)
	f := p.frame()
	require.Equal(p.t, wire.TypeFetchResponse, f.Type, "%s", f.Payload)
	a, err := wire.Parse[wire.FetchResponse](f.Payload)
	require.NoError(p.t, err)
	return a.Partitions
}

func TestTopicChanges(t *testing.T) {
	t.Parallel()
	addr, s, _ := start(t, storage.Options{})
	p := newPeer(t, addr)
	create := func(name string, partitions uint32) api.TopicChange {
		return api.TopicChange{Op: api.CreateTopic, Name: name, Partitions: partitions}
	}
	require.Equal(t, []string{"", "invalid_topic", "", "invalid_topic", "invalid_topic", "invalid_topic", "invalid_topic", "topic_exists"}, p.change(
		create("orders", 2), create("with space", 1), create("a.b_c-D9", 1), create(strings.Repeat("x", 250), 1), create("..", 1),
		create("none", 0), create("many", 10_001), create("default", 1)))
	require.Equal(t, []string{"topic_exists", "unknown_topic", "invalid_topic", "unknown_topic", ""}, p.change(
		create("orders", 2), api.TopicChange{Op: api.DeleteTopic, Name: "lost"}, api.TopicChange{Op: api.DeleteTopic, Name: "default"},
		api.TopicChange{Op: api.GrowTopic, Name: "lost", Partitions: 3}, api.TopicChange{Op: api.DeleteTopic, Name: "a.b_c-D9"}))
	require.Equal(t, []string{"invalid_topic"},
		p.change(api.TopicChange{Op: api.GrowTopic, Name: "orders", Partitions: 1}))
	require.Equal(t, []string{""}, p.change(api.TopicChange{Op: api.GrowTopic, Name: "orders", Partitions: 3}))

	p.appendTo(2, "v")
	names := []string{"orders", "a.b_c-D9", "default", "orders"}
	a := p.topics(api.TopicLookup{Usage: true, Names: names})
	require.False(t, a.More)
	require.Len(t, a.Topics, 4)
	for i, name := range names {
		require.Equal(t, name, a.Topics[i].Name)
	}
	require.Len(t, a.Topics[0].Partitions, 3)
	require.EqualValues(t, 1, a.Topics[0].Partitions[1].LastStableOffset+a.Topics[0].Partitions[0].LastStableOffset)
	require.Empty(t, a.Topics[1].Partitions, "it was deleted")
	require.Equal(t, []api.TopicPartition{{}}, a.Topics[2].Partitions)

	all := p.topics(api.TopicLookup{})
	require.Equal(t, []string{"default", "orders"}, []string{all.Topics[0].Name, all.Topics[1].Name})
	require.Equal(t, all.Topics[1:], p.topics(api.TopicLookup{After: "default"}).Topics)
	require.Empty(t, p.topics(api.TopicLookup{After: "orders"}).Topics)

	st := s.member.Status().Topics
	require.Equal(t, api.TopicsStatus{Count: 2, Partitions: 4, MaxPartitions: DefaultMaxPartitions, Busiest: st.Busiest}, st)
	require.Len(t, st.Busiest, 1)
	require.Equal(t, "orders", st.Busiest[0].Name)
	require.EqualValues(t, 1, st.Busiest[0].Records)
	require.Positive(t, st.Busiest[0].BytesPerSecond)
}

// settings returns the settings of a topic that are not the default.
func (p *peer) settings(name string) map[string]string {
	p.t.Helper()
	all := p.topics(api.TopicLookup{Usage: true, Names: []string{name}}).Topics[0].Settings
	require.Len(p.t, all, 18)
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
	addr, _, _ := start(t, storage.Options{})
	p := newPeer(t, addr)
	set := func(op api.TopicOp, name string, settings ...api.SettingChange) api.TopicChange {
		ch := api.TopicChange{Op: op, Name: name, Settings: settings}
		if op == api.CreateTopic {
			ch.Partitions = 2
		}
		return ch
	}
	day, compact := api.SettingChange{Name: "retention.ms", Value: "86400000"}, api.SettingChange{Name: "cleanup.policy", Value: "compact"}
	require.Equal(t, []string{"invalid_topic", "", "invalid_topic", "", "unknown_topic"}, p.change(
		set(api.CreateTopic, "a", api.SettingChange{Name: "retention", Value: "1"}), set(api.CreateTopic, "b", day, compact),
		set(api.AlterTopic, "default", api.SettingChange{Name: "retention.ms", Value: "1d"}), set(api.CreateTopic, "c"),
		set(api.AlterTopic, "lost", day)), "the errors are those of the invalid changes")
	require.Equal(t, map[string]string{"retention.ms": "86400000", "cleanup.policy": "compact"}, p.settings("b"))
	require.Empty(t, p.settings("c"))
	require.Equal(t, []string{"invalid_topic"}, p.change(set(api.AlterTopic, "c", api.SettingChange{Name: "x"})),
		"no change is valid")

	require.Equal(t, []string{""}, p.change(set(api.AlterTopic, "b", api.SettingChange{Name: "cleanup.policy"}, api.SettingChange{Name: "retention.bytes", Value: "5"})))
	require.Equal(t, map[string]string{"retention.ms": "86400000", "retention.bytes": "5"}, p.settings("b"))
	require.Empty(t, p.topics(api.TopicLookup{Names: []string{"b"}}).Topics[0].Settings, "only with usage")
	require.Contains(t, p.topics(api.TopicLookup{Usage: true}).Topics[0].Settings,
		api.Setting{Name: "cleanup.policy", Value: "delete"})
}

// Topics without settings have the server's defaults.
func TestDefaultSettings(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 1, func(o *MemberOptions) { o.RetentionAge, o.RetentionBytes = time.Hour, 1<<30 })
	all := c.leader().dial().topics(api.TopicLookup{Usage: true, Names: []string{"default"}}).Topics[0].Settings
	require.Equal(t, []api.Setting{{Name: "retention.ms", Value: "3600000"}, {Name: "retention.bytes", Value: "1073741824"}}, all[:2])
	for _, o := range []MemberOptions{{Storage: storage.Options{RetentionBytes: 1}}, {RetentionAge: -1}} {
		o.Listener, o.Dir = harness.Listen(t).(*net.TCPListener), t.TempDir()
		_, err := StartMember(o)
		require.ErrorContains(t, err, "retention: set RetentionAge and RetentionBytes of MemberOptions")
	}
}

// The limit of a topic applies to batches, and to records that are appended one by one.
func TestMaxMessageBytes(t *testing.T) {
	t.Parallel()
	addr, _, _ := start(t, storage.Options{})
	p := newPeer(t, addr)
	a := p.create("a", 1)[0]
	require.Equal(t, []string{""}, p.change(api.TopicChange{
		Op: api.AlterTopic, Name: "a", Settings: []api.SettingChange{{Name: "max.message.bytes", Value: "200"}},
	}))
	overhead := batch.FrameSize + batch.Size([]storage.Record{{Value: make([]byte, 100)}}, 1) - 100
	fits := strings.Repeat("v", 200-overhead)

	require.EqualValues(t, 0, p.appendTo(a, fits))
	p.send(singleRecord{a, fits + "v"})
	require.Equal(t, "record too large: its batch has 201 bytes, but max.message.bytes of the topic is 200",
		p.refused(wire.CodeSerialization))
	require.EqualValues(t, 1, p.batch(encoded(batch.CodecNone, fits).to(a)).First)
	p.sendBatch(encoded(batch.CodecNone, fits, "v").to(a))
	p.refused(wire.CodeSerialization)
	require.EqualValues(t, 2, p.batch(encoded(batch.CodecZstd, strings.Repeat("v", 1000)).to(a)).First,
		"the compressed length counts")
	require.EqualValues(t, 0, p.append(fits+"v"), "another topic")
}

// A response has as many topics as fit, and the client asks for the others.
func TestManyTopics(t *testing.T) {
	t.Parallel()
	addr, _, _ := start(t, storage.Options{Sync: storage.SyncNever()})
	p := newPeer(t, addr)
	changes := make([]api.TopicChange, 10_000)
	for i := range changes {
		changes[i] = api.TopicChange{Op: api.CreateTopic, Name: fmt.Sprintf("topic-%05d", i), Partitions: 1}
	}
	codes := p.change(changes...)
	require.Len(t, codes, len(changes))
	require.NotContains(t, codes, "invalid_topic")
	require.Equal(t, []string{"", "", "", ""}, p.change(
		api.TopicChange{Op: api.CreateTopic, Name: "x1", Partitions: 10_000}, api.TopicChange{Op: api.CreateTopic, Name: "x2", Partitions: 10_000},
		api.TopicChange{Op: api.CreateTopic, Name: "x3", Partitions: 10_000}, api.TopicChange{Op: api.CreateTopic, Name: "x4", Partitions: 10_000}))
	var got []string
	for more, after := true, ""; more; {
		a := p.topics(api.TopicLookup{After: after})
		for _, topic := range a.Topics {
			got = append(got, topic.Name)
		}
		more, after = a.More, got[len(got)-1]
	}
	require.Len(t, got, 10_005)
	for names := []string{"x1", "x2", "x3", "x4", "lost"}; len(names) > 0; {
		a := p.topics(api.TopicLookup{Names: names})
		require.Equal(t, len(a.Topics) < len(names), a.More)
		for i, topic := range a.Topics {
			require.Equal(t, names[i], topic.Name)
		}
		names = names[len(a.Topics):]
	}
}

func TestMaxPartitions(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 1, func(o *MemberOptions) { o.Server.MaxPartitions = 5 })
	p := c.leader().dial()
	p.create("a", 3)
	p.send(callOf(api.ChangeTopics, api.TopicChanges{Changes: []api.TopicChange{{Op: api.CreateTopic, Name: "b", Partitions: 2}}}))
	m, err := api.ChangeTopics.Result(p.frame().Payload)
	require.NoError(t, err)
	require.Equal(t, wire.CodeInvalidTopic, m.Refused[0].Code)
	require.Contains(t, m.Refused[0].Message, "5")
	require.ErrorContains(t, (&Options{MaxPartitions: -1}).Validate(), "MaxPartitions")
}

// Each partition has its own offsets. The original messages mean partition 0.
func TestPartitions(t *testing.T) {
	t.Parallel()
	// Without syncs, the log starts no new segment early, which would end a response.
	addr, _, _ := start(t, storage.Options{Sync: storage.SyncNever()})
	p := newPeer(t, addr)
	require.EqualValues(t, 0, p.append("first"))
	a := p.create("a", 2)
	require.EqualValues(t, 1, p.append("second"))

	require.EqualValues(t, 0, p.appendTo(a[0], "a0"))
	require.EqualValues(t, 2, p.append("third"))
	require.EqualValues(t, 3, p.appendTo(0, "fourth"))
	require.EqualValues(t, 0, p.appendTo(a[1], "b0"))
	require.EqualValues(t, 1, p.batch(encoded(batch.CodecZstd, "a1", "a2", "a3").to(a[0])).First)
	require.EqualValues(t, 4, p.batch(encoded(batch.CodecZstd, "fifth", "sixth")).First)

	for i, want := range []string{"first", "second", "third", "fourth", "fifth", "sixth"} {
		require.Equal(t, want, p.value(uint64(i)))
	}
	p.send(wire.ReadRequest{Offset: 6})
	require.Equal(t, "offset 6 is not in the log, which has 0 to 5", p.refused(wire.CodeInvalidOffset))

	// The first records of partition 0 are in entries without a table.
	f := p.fetch(fetchOne{MaxBytes: 1 << 20})
	require.Equal(t, []string{"first", "second", "third", "fourth", "fifth", "sixth"}, valuesOf(t, f, 0))
	f = p.fetch(fetchOne{Offset: 2, MaxBytes: 1 << 20})
	require.Equal(t, []uint64{0, 6}, []uint64{f.First, f.End})
	require.Equal(t, []string{"third", "fourth", "fifth", "sixth"}, valuesOf(t, f, 2))
	require.Equal(t, []string{"a2", "a3"}, valuesOf(t, p.fetch(fetchOne{Partition: a[0], Offset: 2, MaxBytes: 1}), 2),
		"within a batch")
	require.Equal(t, wire.FetchedPartition{Partition: a[1], End: 1, Data: []byte{}},
		p.fetch(fetchOne{Partition: a[1], Offset: 1, MaxBytes: 1}))
	whole := valuesOf(t, p.fetch(fetchOne{Partition: wire.WholeLog, MaxBytes: 1 << 20}), 0)
	require.Equal(t, []string{"first", "second", "a0", "third", "fourth", "b0", "a1", "a2", "a3", "fifth", "sixth"}, whole)

	for partition, end := range map[uint32]uint64{0: 6, a[0]: 4, a[1]: 1, wire.WholeLog: 11} {
		p.send(wire.ReadIndexRequest{Partition: partition})
		b, err := wire.Parse[wire.ReadIndexResponse](p.frame().Payload)
		require.NoError(t, err)
		require.Equal(t, end, b.End)
	}
}

// Errors that concern a partition.
func TestPartitionErrors(t *testing.T) {
	t.Parallel()
	addr, _, _ := start(t, storage.Options{})
	p := newPeer(t, addr)
	a := p.create("a", 1)[0]
	p.appendTo(a, "v")
	require.Equal(t, wire.CodeInvalidOffset, p.fetch(fetchOne{Partition: a, Offset: 2}).Error.Code)
	require.Equal(t, []string{""}, p.change(api.TopicChange{Op: api.DeleteTopic, Name: "a"}))
	for _, partition := range []uint32{a, 77} {
		f := p.fetch(fetchOne{Partition: partition, MinBytes: 1, WaitMillis: 10_000})
		require.Equal(t, wire.CodeUnknownTopic, f.Error.Code)
		require.Empty(t, f.Data)
		p.sendBatch(encoded(batch.CodecNone, "v").to(partition))
		p.refused(wire.CodeUnknownTopic)
		for _, m := range []message{
			wire.ReadIndexRequest{Partition: partition}, wire.OffsetForTimeRequest{Partition: partition}, singleRecord{partition, ""},
		} {
			p.send(m)
			require.Equal(t, "unknown topic or partition", p.refused(wire.CodeUnknownTopic),
				"people do not know the numbers of partitions")
		}
	}
	require.EqualValues(t, 0, p.append("the connection is still usable"))
}

// singleRecord is a request to append a record to a partition.
type singleRecord struct {
	partition uint32
	value     string
}

func (m singleRecord) AppendTo(dst []byte) []byte {
	dst, _ = wire.PartitionAppendRequest{Partition: m.partition, Value: []byte(m.value)}.AppendTo(dst)
	return dst
}

// Batches for several partitions are appended all or none.
func TestAtomicAppend(t *testing.T) {
	t.Parallel()
	addr, _, _ := start(t, storage.Options{})
	p := newPeer(t, addr)
	a := p.create("a", 2)
	request := func(batches ...oneBatch) (m wire.BatchAppendRequest) {
		for _, b := range batches {
			m.Batches = append(m.Batches, b.AppendBatch)
		}
		return m
	}
	send := func(m wire.BatchAppendRequest) {
		b, err := m.AppendTo(nil)
		require.NoError(t, err)
		_, err = p.c.Write(b)
		require.NoError(t, err)
	}
	p.appendTo(a[1], "before")
	one, two := encoded(batch.CodecNone, "a0", "a1").to(a[0]), encoded(batch.CodecZstd, "b1").to(a[1])
	send(request(one, two))
	m, err := wire.Parse[wire.BatchAppendResponse](p.frame().Payload)
	require.NoError(t, err)
	require.Equal(t, []wire.AppendedBatch{{First: 0, Count: 2}, {First: 1, Count: 1}}, m.Batches)

	two.Conditional, two.EndOffset = true, 1
	send(request(one, two))
	p.refused(wire.CodeOffsetMismatch)
	send(request(one, encoded(batch.CodecNone, "x").to(99)))
	p.refused(wire.CodeUnknownTopic)
	send(request(one, one))
	p.refused(wire.CodeInvalidMessage)
	bad := two
	bad.Checksum++
	send(request(one, bad))
	p.refused(wire.CodeInvalidMessage)
	require.EqualValues(t, 2, p.appendTo(a[0], "nothing was appended in the meantime"))
}

func TestFetchSeveralPartitions(t *testing.T) {
	t.Parallel()
	addr, _, _ := start(t, storage.Options{})
	p := newPeer(t, addr)
	a := p.create("a", 3)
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
	got := p.fetchSeveral(wire.FetchRequest{MaxBytes: 1000, Partitions: from(0, 0, 0)})
	require.Equal(t, []uint32{a[0]}, numbers(got), "without records, the first partition")
	require.Nil(t, got[0].Error)

	p.appendTo(a[1], "1")
	p.appendTo(a[2], strings.Repeat("2", 50_000)) // it is sent from the mapped file
	p.appendTo(a[2], "2b")
	got = p.fetchSeveral(wire.FetchRequest{MaxBytes: 1 << 20, Partitions: from(0, 0, 0)})
	require.Equal(t, a[1:], numbers(got))
	require.Equal(t, []string{"1"}, valuesOf(t, got[0], 0))
	require.Len(t, valuesOf(t, got[1], 0), 2)
	require.Equal(t, a[2:], numbers(p.fetchSeveral(wire.FetchRequest{MaxBytes: 1 << 20, Partitions: from(0, 1, 1)})))

	// What does not fit is left out, but not the first records.
	require.Equal(t, a[1:2], numbers(p.fetchSeveral(wire.FetchRequest{MaxBytes: 1000, Partitions: from(0, 0, 0)})))
	got = p.fetchSeveral(wire.FetchRequest{MaxBytes: 1, MinBytes: 1, WaitMillis: 10_000, Partitions: from(0, 1, 0)})
	require.Equal(t, a[2:], numbers(got))
	require.Len(t, valuesOf(t, got[0], 0), 1)

	list := append(from(0, 5, 0), wire.FetchPartition{Partition: 99})
	got = p.fetchSeveral(wire.FetchRequest{MaxBytes: 1 << 20, MinBytes: 1 << 20, WaitMillis: 10_000, Partitions: list})
	require.Equal(t, []uint32{a[1], a[2], 99}, numbers(got), "errors do not wait")
	require.Equal(t, wire.CodeInvalidOffset, got[0].Error.Code)
	require.EqualValues(t, 1, got[0].End)
	require.Equal(t, wire.CodeUnknownTopic, got[2].Error.Code)
}

func TestFetchWaitsForPartitions(t *testing.T) {
	t.Parallel()
	addr, s, _ := start(t, storage.Options{})
	p, q := newPeer(t, addr), newPeer(t, addr)
	a := p.create("a", 1000)
	list := make([]wire.FetchPartition, len(a))
	for i := range list {
		list[i].Partition = a[i]
	}
	begin := time.Now()
	require.Len(t, p.fetchSeveral(wire.FetchRequest{MaxBytes: 1000, MinBytes: 1, WaitMillis: 30, Partitions: list}), 1)
	require.GreaterOrEqual(t, time.Since(begin), 30*time.Millisecond)

	p.send(wire.FetchRequest{MaxBytes: 1 << 20, MinBytes: 150, WaitMillis: 20_000, Partitions: list})
	q.append("in another topic")
	q.appendTo(a[500], "a")
	q.appendTo(a[7], strings.Repeat("b", 100))
	m, err := wire.Parse[wire.FetchResponse](p.frame().Payload)
	require.NoError(t, err)
	require.Len(t, m.Partitions, 2)
	require.Equal(t, []uint32{a[7], a[500]}, []uint32{m.Partitions[0].Partition, m.Partitions[1].Partition})

	// The topic is deleted while it is read.
	p.send(fetchOne{Partition: a[1], MinBytes: 1, WaitMillis: 20_000})
	require.Equal(t, []string{""}, q.change(api.TopicChange{Op: api.DeleteTopic, Name: "a"}))
	require.Equal(t, wire.CodeUnknownTopic, p.fetched().Error.Code)

	// A fetch of partition 0 waits across the first record of another partition.
	p.send(fetchOne{Offset: 1, MinBytes: 1, WaitMillis: 20_000})
	require.EqualValues(t, 1, q.append("next"))
	require.Equal(t, []string{"next"}, valuesOf(t, p.fetched(), 1))
	p.send(fetchOne{Offset: 2, MinBytes: 1, WaitMillis: 60_000})
	require.Eventually(t, func() bool { return s.member.Status().Connections == 2 }, time.Minute, time.Millisecond)
	require.NoError(t, s.member.Stop(context.Background()))
	require.Empty(t, p.fetched().Data, "a stopping server answers the fetch")
}

// The server does not read a partition forever to find a record by its timestamp.
func TestOffsetForTimeTakesTooLong(t *testing.T) {
	t.Parallel()
	addr, _, _ := start(t, storage.Options{}, func(s *broker.Options) { s.Limits.Timeouts.Search = -1 })
	p := newPeer(t, addr)
	a := p.create("a", 1)[0]
	p.batch(encoded(batch.CodecNone, "old").to(a)) // its timestamp is 1000
	p.appendTo(a, "new")
	p.send(wire.OffsetForTimeRequest{Partition: a, Timestamp: 2000})
	require.Contains(t, p.refused(wire.CodeUnknown), "it is not before offset 1")
}

func TestOffsetForTimeInPartition(t *testing.T) {
	t.Parallel()
	addr, _, _ := start(t, storage.Options{})
	p := newPeer(t, addr)
	at := func(partition uint32, times ...int64) {
		t.Helper()
		records := make([]storage.Record, len(times))
		for i, ms := range times {
			records[i].Timestamp = ms
		}
		body, err := batch.AppendCompressed(nil, records, 1, batch.CodecZstd)
		require.NoError(t, err)
		p.batch(oneBatch{AppendBatch: wire.AppendBatch{
			Partition: partition, Checksum: batch.Checksum(body), Body: body,
		}})
	}
	at(0, 100, 200)
	a := p.create("a", 2)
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
		p.send(wire.OffsetForTimeRequest{Partition: c.partition, Timestamp: c.ms})
		m, err := wire.Parse[wire.OffsetForTimeResponse](p.frame().Payload)
		require.NoError(t, err)
		require.Equal(t, c.want, m.Offset, "partition %d, time %d", c.partition, c.ms)
	}
}

// The largest record of a partition can be appended, fetched, and read.
func TestLargestPartitionRecord(t *testing.T) {
	t.Parallel()
	addr, _, _ := start(t, storage.Options{Sync: storage.SyncNever()})
	p := newPeer(t, addr)
	a := p.create("a", 1)[0]
	value := strings.Repeat("v", wire.MaxRecord)
	p.appendTo(a, value)
	require.Equal(t, []string{value}, valuesOf(t, p.fetch(fetchOne{Partition: a}), 0))
	p.appendTo(0, value)
	require.Equal(t, value, p.value(0))
	require.Greater(t, len(p.fetch(fetchOne{Partition: wire.WholeLog}).Data), len(value))
}

// Any node of a cluster answers requests about topics. Only the leader changes them.
func TestClusterTopics(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 3)
	led := c.leader()
	p := led.dial()
	a := p.create("a", 2)
	p.appendTo(a[1], "v")
	for _, node := range c.followers(led) {
		q := node.dial()
		q.hello()
		q.send(callOf(api.ChangeTopics, api.TopicChanges{Changes: []api.TopicChange{{Op: api.DeleteTopic, Name: "a"}}}))
		r := q.refusal()
		require.Equal(t, wire.CodeNotLeader, r.Code)
		require.Equal(t, led.addr, r.Leader)

		q.send(wire.ReadIndexRequest{Partition: wire.WholeLog})
		require.Equal(t, wire.TypeReadIndexResponse, q.frame().Type)
		topic := q.topics(api.TopicLookup{Usage: true, Names: []string{"a"}}).Topics[0]
		require.Equal(t, []api.TopicPartition{{Number: a[0]}, {Number: a[1], LastStableOffset: 1, Bytes: topic.Partitions[1].Bytes}}, topic.Partitions)
		require.Equal(t, []string{"v"},
			valuesOf(t, q.fetch(fetchOne{Partition: a[1], MinBytes: 1, WaitMillis: 10_000}), 0))
		require.Equal(t, 3, node.Status().Topics.Partitions)
	}
	require.Equal(t, []string{""}, p.change(api.TopicChange{Op: api.DeleteTopic, Name: "a"}))
}

// Responses are in the order of the requests, also if they concern different partitions, and some are refused.
func TestPipelinedAppendsToPartitions(t *testing.T) {
	t.Parallel()
	addr, _, _ := start(t, storage.Options{})
	p := newPeer(t, addr)
	a := append(p.create("a", 3), 0, 99)
	ends := map[uint32]uint64{}
	var out []byte
	var want []string
	for i := range 2000 {
		partition := a[(i*i/3)%len(a)]
		var err error
		switch {
		case i%7 == 0:
			out, err = encoded(batch.CodecZstd, "x").to(partition).AppendTo(out)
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
	go func() { _, _ = p.c.Write(out) }()
	var got []string
	for range want {
		switch f := p.frame(); f.Type {
		case wire.TypeAppendResponse:
			m, err := wire.Parse[wire.AppendResponse](f.Payload)
			require.NoError(t, err)
			got = append(got, fmt.Sprint(m.Offset))
		case wire.TypeBatchAppendResponse:
			m, err := parseReceipt(f.Payload)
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
	start := func() (*Member, *peer) {
		l := harness.Listen(t).(Listener)
		member, err := StartMember(MemberOptions{Dir: dir, Listener: l})
		require.NoError(t, err)
		return member, newPeer(t, l.Addr().String())
	}
	member, p := start()
	p.append("v")
	require.NoError(t, member.Stop(t.Context()))

	// The catalog now begins after the record, and no checkpoint follows.
	log, err := storage.Open(dir, storage.Options{ManualCommit: true})
	require.NoError(t, err)
	state := log.State()
	state.KeepFromIndex = log.LastPosition().Index + 1
	require.NoError(t, errors.Join(log.SetState(state), log.Close()))
	member, p = start()
	t.Cleanup(func() { require.NoError(t, member.Stop(context.Background())) })
	for _, m := range []message{
		callOf(api.LookUpTopics, api.TopicLookup{}), callOf(api.LookUpTopics, api.TopicLookup{Names: []string{"a"}}), wire.ReadIndexRequest{Partition: 1},
		wire.OffsetForTimeRequest{Partition: 1}, wire.ReadRequest{},
	} {
		p.send(m)
		p.refused(wire.CodeOverloaded)
	}
	require.Equal(t, wire.CodeOverloaded, p.fetch(fetchOne{Partition: 1, MinBytes: 1, WaitMillis: 60_000}).Error.Code)
	require.Len(t, valuesOf(t, p.fetch(fetchOne{Partition: wire.WholeLog}), 0), 1)
}

func trimOf(topic string, partition int32, before uint64) message {
	return callOf(api.TrimPartition,
		api.Trim{TopicName: api.TopicName{Topic: topic}, Partition: partition, Before: before})
}

// trim removes the records of a partition before an offset, and returns its first offset.
func (p *peer) trim(topic string, partition int32, before uint64) uint64 {
	p.t.Helper()
	p.send(trimOf(topic, partition, before))
	f := p.frame()
	require.Equal(p.t, wire.TypeCallResponse, f.Type, "%s", f.Payload)
	m, err := api.TrimPartition.Result(f.Payload)
	require.NoError(p.t, err)
	return m.LogStartOffset
}

// Readers do not see trimmed records, although they are still on the disk.
func TestTrim(t *testing.T) {
	t.Parallel()
	addr, _, _ := start(t, storage.Options{})
	p := newPeer(t, addr)
	for range 5 {
		p.append("plain")
	}
	a := p.create("a", 2)[1]
	p.batch(encoded(batch.CodecNone, "0", "1", "2").to(a))
	p.appendTo(a, "3")
	p.append("with a table")

	require.EqualValues(t, 2, p.trim("a", 1, 2), "within a batch")
	require.EqualValues(t, 2, p.trim("a", 1, 1), "the first offset never decreases")
	require.EqualValues(t, 3, p.trim("default", 0, 3))
	p.send(trimOf("a", 1, 5))
	p.refused(wire.CodeInvalidOffset)
	p.send(callOf(api.TrimPartition, api.Trim{
		TopicName: api.TopicName{Topic: "a"}, Partition: 1, Before: 3, Number: new(a + 1),
	}))
	require.Contains(t, p.refused(wire.CodeUnknownTopic), "created again")
	p.send(trimOf("a", 99, 0))
	p.refused(wire.CodeUnknownTopic)
	for partition, first := range map[uint32]uint64{0: 3, a: 2} {
		p.send(wire.PartitionReadRequest{Partition: partition, Offset: first - 1})
		require.Contains(t, p.refused(wire.CodeInvalidOffset),
			fmt.Sprintf("offset %d is not in the log, which has %d to ", first-1, first))
		f := p.fetch(fetchOne{Partition: partition, Offset: first - 1, MinBytes: 1, WaitMillis: 10_000})
		require.Equal(t, wire.CodeInvalidOffset, f.Error.Code)
		require.Equal(t, first, f.First)
		p.send(wire.OffsetForTimeRequest{Partition: partition})
		m, err := wire.Parse[wire.OffsetForTimeResponse](p.frame().Payload)
		require.NoError(t, err)
		require.Equal(t, first, m.Offset)
	}
	require.Equal(t, []string{"2", "3"}, valuesOf(t, p.fetch(fetchOne{Partition: a, Offset: 2, MaxBytes: 1000}), 2))
	require.Equal(t, []string{"plain", "plain", "with a table"},
		valuesOf(t, p.fetch(fetchOne{Offset: 3, MaxBytes: 1000}), 3))

	require.EqualValues(t, 4, p.trim("a", 1, 4), "all records")
	usage := p.topics(api.TopicLookup{Usage: true, Names: []string{"a"}}).Topics[0].Partitions[1]
	require.Equal(t, []uint64{4, 4}, []uint64{usage.LogStartOffset, usage.LastStableOffset})
	p.send(wire.PartitionReadRequest{Partition: a, Offset: 3})
	require.Contains(t, p.refused(wire.CodeInvalidOffset), "offset 3")
	require.EqualValues(t, 4, p.appendTo(a, "next"))
}

// Compaction leaves gaps. A read of a removed record says so, and a fetch skips it.
func TestCompactedPartitions(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 1, func(o *MemberOptions) {
		o.Storage.SegmentBytes = storage.MinSegmentBytes
		o.RetentionBytes = 1 << 20 // more than a partition has, but the log gets more checkpoints
	})
	p, log := c.leader().dial(), c.leader().current.log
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
		p.append(value(i))
	}
	a := p.create("a", 1)[0]
	const records = 400
	for i := range records {
		p.appendTo(a, value(i))
		p.append(value(20 + i))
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
			p.send(wire.PartitionReadRequest{Partition: partition, Offset: offset})
			if f := p.frame(); f.Type == wire.TypeReadResponse {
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
			f := p.fetch(fetchOne{Partition: partition, Offset: next, MaxBytes: 5000})
			require.Nil(t, f.Error, "%v", f.Error)
			next = end
			for _, v := range valuesOf(t, f, 0) {
				_, err := fmt.Sscan(v, &next)
				require.NoError(t, err)
				got = append(got, next)
				next++
			}
		}
		require.Equal(t, want, got, "partition %d", partition)
	}

	// If the last records of a partition are gone, a fetch has no data, but the client learns the end.
	b := p.create("b", 2)
	p.appendTo(b[0], "gone")
	p.appendTo(b[1], "kept")
	index := log.LastPosition().Index
	for range 2 * records {
		p.append(value(0))
	}
	require.Greater(t, clean(index, func(r batch.Row) bool { return r.Partition != b[0] }), last)
	require.NoError(t, p.c.SetDeadline(time.Now().Add(50*time.Second))) // the fetch must not wait for its minute
	got := p.fetchSeveral(wire.FetchRequest{
		MaxBytes: 1000, MinBytes: 1, WaitMillis: 60_000, Partitions: []wire.FetchPartition{{Partition: b[1], Offset: 1}, {Partition: b[0]}},
	})
	require.Equal(t, []wire.FetchedPartition{{Partition: b[0], End: 1, Data: []byte{}}}, got)
}

// A read request returns a record of any partition, also if its batch is compressed.
func TestPartitionRead(t *testing.T) {
	t.Parallel()
	addr, _, _ := start(t, storage.Options{})
	p := newPeer(t, addr)
	orders := p.create("orders", 1)[0]
	require.EqualValues(t, 0, p.batch(encoded(batch.CodecZstd, "a", strings.Repeat("b", 100)).to(orders)).First)
	p.appendTo(orders, "c")
	for offset, value := range []string{"a", strings.Repeat("b", 100), "c"} {
		p.send(wire.PartitionReadRequest{Partition: orders, Offset: uint64(offset)})
		m, err := wire.Parse[wire.ReadResponse](p.frame().Payload)
		require.NoError(t, err)
		require.Equal(t, value, string(m.Value))
	}
	p.send(wire.PartitionReadRequest{Partition: orders, Offset: 3})
	p.refused(wire.CodeInvalidOffset)
	p.send(wire.PartitionReadRequest{Partition: 99})
	p.refused(wire.CodeUnknownTopic)
}
