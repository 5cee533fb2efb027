package catalog

import (
	"context"
	"fmt"
	"math"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/watermark"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// applyControl adds and commits a control entry.
func applyControl(t testing.TB, c *Catalog, body []byte) {
	e := storage.NewEntry(c.NextIndex(), 1, storage.KindControl, body)
	require.NoError(t, c.Add(&e, 0))
	c.Commit(e.Index)
}

// change makes valid changes.
func change(t testing.TB, c *Catalog, changes ...Change) {
	body, errs := c.Change(changes)
	for _, err := range errs {
		require.NoError(t, err)
	}
	applyControl(t, c, body)
}

// appendTo appends batches of one record to partitions, without a commit. It returns the entry, with the sum of bytes.
func appendTo(t testing.TB, c *Catalog, partitions ...uint32) (e storage.Entry) {
	one := batch.Append(nil, []batch.Record{{Value: []byte("v")}}, 1)
	var rows []batch.Row
	var batches []byte
	for _, n := range partitions {
		rows = append(rows, batch.Row{Partition: n, Count: 1, Offset: c.Reserve(n, 1), Length: uint32(len(one))})
		batches = append(batches, one...)
	}
	e = storage.NewEntry(c.NextIndex(), 1, storage.KindBatches, append(batch.AppendTable(nil, rows), batches...))
	require.NoError(t, c.Add(&e, 0))
	return e
}

func TestChange(t *testing.T) {
	c := New(20, DefaultPolicy)
	change(t, c, changeOf(Create, "b", 2, nil), changeOf(Create, "a", 1, nil))
	long := strings.Repeat("x", MaxName)
	for _, test := range []struct {
		change Change
		want   error
		text   string
	}{
		{changeOf(Create, long, 1, nil), nil, ""},
		{changeOf(Create, "az-AZ_0.9", 1, nil), nil, ""},
		{changeOf(Grow, "a", 5, nil), nil, ""},
		{changeOf(Grow, "b", 2, nil), nil, ""},
		{changeOf(Delete, "a", 0, nil), nil, ""},
		{changeOf(Create, "a", 1, nil), ErrExists, `topic already exists: "a"`},
		{changeOf(Create, Default, 1, nil), ErrExists, `topic already exists: "default"`},
		{changeOf(Delete, "c", 0, nil), ErrUnknown, `unknown topic or partition: "c"`},
		{changeOf(Grow, "c", 1, nil), ErrUnknown, `unknown topic or partition: "c"`},
		{changeOf(Delete, Default, 0, nil), ErrInvalid, `invalid topic: "default" cannot be deleted`},
		{changeOf(Grow, "b", 1, nil), ErrInvalid,
			`invalid topic: "b" with a partition count of 1: it has 2, and cannot shrink`},
		{changeOf(Create, "c", 0, nil), ErrInvalid,
			`invalid topic: "c" with a partition count of 0: 1 to 10000 are allowed`},
		{changeOf(Create, "c", 10_001, nil), ErrInvalid,
			`invalid topic: "c" with a partition count of 10001: 1 to 10000 are allowed`},
		{changeOf(Create, "c", 17, nil), ErrInvalid,
			`invalid topic: "c" with a partition count of 17: all topics have 4, and at most 20 are allowed`},
		{changeOf(Create, "", 1, nil), ErrInvalid, `invalid topic: name "" has 0 characters: 1 to 249 are allowed`},
		{changeOf(Create, long+"x", 1, nil), ErrInvalid,
			`invalid topic: name "` + long[:40] + `" has 250 characters: 1 to 249 are allowed`},
		{changeOf(Create, ".", 1, nil), ErrInvalid, `invalid topic: name "." is not allowed`},
		{changeOf(Create, "..", 1, nil), ErrInvalid, `invalid topic: name ".." is not allowed`},
		{changeOf(Create, "a b", 1, nil), ErrInvalid,
			`invalid topic: name "a b": only a-z, A-Z, 0-9, '.', '_' and '-' are allowed`},
		{changeOf(9, "a", 1, nil), ErrInvalid, `invalid topic: "a": unknown operation 9`},
	} {
		_, errs := c.Change([]Change{test.change})
		c.ForgetReserved()
		if test.want == nil {
			require.NoError(t, errs[0])
			continue
		}
		require.ErrorIs(t, errs[0], test.want)
		require.EqualError(t, errs[0], test.text)
	}
}

func TestSeveralChanges(t *testing.T) {
	c := New(20, DefaultPolicy)
	body, errs := c.Change([]Change{changeOf(Grow, Default, 1, nil)})
	require.Nil(t, body, "nothing changes")
	require.NoError(t, errs[0])
	body, errs = c.Change([]Change{changeOf(Create, "b", 2, nil), changeOf(Create, "a", 1, nil), changeOf(Create, "b", 1, nil), changeOf(Delete, "a", 0, nil), changeOf(Grow, Default, 2, nil), changeOf(Grow, Default, 3, nil), changeOf(Create, "c", 18, nil)})
	require.NoError(t, errs[0])
	require.NoError(t, errs[1])
	require.ErrorIs(t, errs[2], ErrExists)
	require.ErrorIs(t, errs[3], ErrUnknown, "changes are independent")
	require.NoError(t, errs[4])
	require.EqualError(t, errs[5], `invalid topic: "default": only one change of a topic is possible at a time`)
	require.ErrorIs(t, errs[6], ErrInvalid)
	applyControl(t, c, body)
	require.Equal(t, []Topic{{"a", []uint32{1}}, {"b", []uint32{2, 3}}, {Default, []uint32{0, 4}}},
		c.Reader().List("", 9))
	require.Equal(t, []Topic{{"b", []uint32{2, 3}}}, c.Reader().List("a", 1))
}

// The log runs out of numbers before the last one, which means the whole log in net/PROTOCOL.md.
func TestLastPartition(t *testing.T) {
	c := New(20, DefaultPolicy)
	c.topics.counters.committed.nextPartition = math.MaxUint32 - 1
	change(t, c, changeOf(Create, "a", 1, nil))
	require.Equal(t, []Topic{{"a", []uint32{math.MaxUint32 - 1}}}, c.Reader().List("", 1))
	_, errs := c.Change([]Change{changeOf(Create, "b", 1, nil)})
	require.ErrorIs(t, errs[0], ErrInvalid)
	require.ErrorContains(t, errs[0], "the log has run out of partition numbers")
}

// TestMalformed adds entries that contradict the catalog. They must have no effect.
func TestMalformed(t *testing.T) {
	c := New(20, DefaultPolicy)
	change(t, c, changeOf(Create, "a", 2, nil))
	appendTo(t, c, 1, 2, 1)
	one := batch.Append(nil, []batch.Record{{Value: []byte("v")}}, 1)
	table := func(rows ...batch.Row) []byte {
		var batches []byte
		for i := range rows {
			rows[i].Length = uint32(len(one))
			batches = append(batches, one...)
		}
		return append(batch.AppendTable(nil, rows), batches...)
	}
	changes := func(next byte, op Op, name string, more int) []byte {
		return appendChange([]byte{controlChange, next, 0, 0, 0}, &loggedChange{op, name, uint32(more), settings{}, ""})
	}
	part := func(next uint32, topics ...checkpointTopic) []byte {
		p := checkpointPart{level: 1, last: true, nextPartition: next}
		body := p.appendHeader(nil)
		for i := range topics {
			body = appendTopic(body, &topics[i])
		}
		return appendFloors(append(body, 0), nil)
	}
	for _, test := range []struct {
		kind storage.Kind
		body []byte
		text string
	}{
		{storage.KindData, one, "it has no partition table"},
		{storage.KindBatches, one, "a table of"},
		{storage.KindBatches, table(batch.Row{Partition: 1, Offset: 2, Count: 1}, batch.Row{Partition: 2, Offset: 2, Count: 1}), "a batch at offset 2 of partition 2, which ends at 1"},
		{storage.KindBatches, table(batch.Row{Partition: 1, Offset: 2, Count: 1}, batch.Row{Partition: 3, Offset: 0, Count: 1}), "partition 3 does not exist"},
		{storage.KindControl, changes(2, Create, "b", 1), "new partition 2; the next one is 3"},
		{storage.KindControl, changes(4, Create, "b", 1), "new partition 4; the next one is 3"},
		{storage.KindControl, changes(3, Create, "a", 1), `operation 1 of topic "a"`},
		{storage.KindControl, appendChange(changes(3, Delete, "a", 0), &loggedChange{Delete, "b", 0, settings{}, ""}),
			`operation 2 of topic "b"`},
		{storage.KindControl, appendChange(changes(3, Grow, "a", 3), &loggedChange{Grow, "b", 1, settings{}, ""}),
			`operation 3 of topic "b"`},
		{storage.KindControl, changes(3, Alter, "a", 0), "changes of topics"},
		{storage.KindControl, changes(3, Create, "b", 0), "changes of topics"},
		{storage.KindControl, changes(3, Grow, "a", 0), "changes of topics"},
		{storage.KindControl, appendObject([]byte{controlObjects}, &Object{}), "objects"},
		{storage.KindControl, part(3, checkpointTopic{name: "a"}), "part of a checkpoint"},
		{storage.KindControl, part(3, checkpointTopic{"a", settings{}, []uint32{1}, []Usage{{Start: 1}}}),
			"part of a checkpoint"},
		{storage.KindControl, appendChange(changes(3, Delete, "a", 0), &loggedChange{Alter, "b", 0, altered, ""}),
			`operation 4 of topic "b"`},
		{storage.KindControl, ClockEntry{}.Encode()[:10], "clock entry"},
		{storage.KindControl, nil, "without a type"},
		{storage.KindControl, []byte{controlLevel}, "format level"},
		{storage.KindControl, []byte{controlProducerID}, "producer id"},
		{storage.KindControl, []byte{controlStarts}, "log start offsets"},
		{storage.KindControl, []byte{controlStarts, 2, 0, 1, 0}, "log start offsets"},
		{storage.KindControl, part(4), "checkpoint with next partition 4, not 3"},
		{storage.KindControl, part(3, checkpointTopic{"a", settings{}, []uint32{1}, []Usage{{}}}),
			`checkpoint of topic "a" with partitions [1]`},
		{storage.KindControl, part(3, checkpointTopic{"b", settings{}, []uint32{1}, []Usage{{}}}),
			`checkpoint of topic "b" with partitions [1]`},
		{storage.KindControl, part(3, checkpointTopic{"a", settings{}, []uint32{1, 2}, []Usage{{0, 2, 0}, {0, 2, 0}}}),
			"checkpoint of partition 2 with end offset 2: it ends at 1"},
	} {
		e := storage.NewEntry(c.NextIndex(), 1, test.kind, test.body)
		err := c.Add(&e, 9)
		require.ErrorContains(t, err, test.text)
		require.ErrorContains(t, err, "entry 3: malformed ")
		require.EqualValues(t, 3, c.NextIndex())
	}
	e := storage.Entry{Index: 9}
	require.EqualError(t, c.Add(&e, 9), "malformed entry 9: the next index is 3")
	appendTo(t, c, 1, 2)
	c.Commit(3)
	require.Equal(t, []Topic{{"a", []uint32{1, 2}}, {Default, []uint32{0}}}, c.Reader().List("", 9))
	for n, end := range []uint64{0, 3, 2} {
		u, err := c.Reader().Usage(uint32(n))
		require.NoError(t, err)
		require.Equal(t, end, u.End)
	}
}

// TestConvertedLog begins after records of the storage library, and skips a damaged entry.
func TestConvertedLog(t *testing.T) {
	c := New(20, DefaultPolicy)
	c.ResetToDefaultTopic(storage.Position{Index: 9, Offset: 108}, Usage{40, 108, 5000})
	require.True(t, c.Reader().FullyLoaded())
	u, err := c.Reader().Usage(0)
	require.NoError(t, err)
	require.Equal(t, Usage{40, 108, 5000}, u)
	require.ErrorIs(t, c.Skip(&storage.Entry{Index: 10, Body: batch.AppendTable(nil, []batch.Row{{Offset: 108, Count: 1}, {Offset: 107, Count: 5}})}), ErrMalformed)
	change(t, c, changeOf(Create, "a", 1, nil))
	table := batch.AppendTable(nil, []batch.Row{{Partition: 0, Offset: 108, Count: 2}, {Partition: 1, Count: 3}})
	require.NoError(t, c.Skip(&storage.Entry{
		Index: 11, Kind: storage.KindBatches, Offset: 108, OffsetCount: 5, Body: table,
	}))
	appendTo(t, c, 0, 1)
	c.Commit(12)
	for partition, end := range []uint64{111, 4} {
		u, err := c.Reader().Usage(uint32(partition))
		require.NoError(t, err)
		require.Equal(t, end, u.End)
	}
}

func TestBusiest(t *testing.T) {
	c := New(20, DefaultPolicy)
	change(t, c, changeOf(Create, "a", 2, nil), changeOf(Create, "b", 1, nil), changeOf(Create, "c", 1, nil))
	e := appendTo(t, c, 1, 2, 2, 2, 3)
	c.Commit(e.Index)
	start := time.Now().Add(time.Hour)
	c.topics.throughput.previousStart, c.topics.throughput.currentStart = start, start
	size := uint64(len(e.Body)-batch.TableBytes(5)) / 5
	rate := func(records int, seconds float64) (float64, float64) {
		return float64(records) / seconds, float64(records) * float64(size) / seconds
	}
	load := func(name string, records uint64, lately int, seconds float64) Load {
		l := Load{Name: name, Records: records, Bytes: records * size}
		l.RecordsPerSecond, l.BytesPerSecond = rate(lately, seconds)
		return l
	}
	require.Equal(t, []Load{load("a", 4, 4, 2), load("b", 1, 1, 2)}, c.Reader().Busiest(2, start.Add(2*time.Second)))
	require.Empty(t, c.Reader().Busiest(0, start))
	c.AdvanceRatePeriod(start.Add(5 * time.Second))
	e = appendTo(t, c, 3, 3, 3, 3, 2)
	c.Commit(e.Index)
	require.Equal(t, []Load{load("a", 5, 5, 8), load("b", 5, 5, 8), load("c", 0, 0, 1), load(Default, 0, 0, 1)},
		c.Reader().Busiest(9, start.Add(8*time.Second)))
	c.AdvanceRatePeriod(start.Add(10 * time.Second))
	require.Equal(t, []Load{load("b", 5, 4, 10)}, c.Reader().Busiest(1, start.Add(15*time.Second)))
	c.AdvanceRatePeriod(start.Add(15 * time.Second))
	require.Equal(t, []Load{load("a", 5, 0, 1), load("b", 5, 0, 1)}, c.Reader().Busiest(2, start.Add(20*time.Second)))
}

// TestReaders calls all methods for readers while the catalog changes. It is for the race detector.
func TestReaders(t *testing.T) {
	c := New(1000, DefaultPolicy)
	var readers sync.WaitGroup
	ctx, cancel := context.WithCancel(t.Context())
	for i := range 4 {
		readers.Go(func() {
			for ctx.Err() == nil {
				if topic, ok := c.Reader().Lookup("a"); ok {
					for _, n := range topic.Partitions {
						_, _ = c.Reader().Usage(n)
					}
				}
				for _, topic := range c.Reader().List("", 10) {
					_ = topic.Partitions[len(topic.Partitions)-1]
				}
				c.Reader().Counts()
				c.Reader().FullyLoaded()
				c.Reader().Busiest(3, time.Now())
				c.Reader().Policy(uint32(i))
				c.Reader().Settings("a")
				c.Reader().Policies()
				c.Reader().Oversized(retentionBytes)
				c.Reader().Clock().LastIndexOlderThan(int64(c.Reader().Watermarks().AppliedIndex), 10)
				_ = c.Reader().Wait(ctx, at(uint32(i), uint64(i)), at(uint32(i/2), math.MaxUint64))
			}
		})
	}
	for i := range 300 {
		name := fmt.Sprint(i)
		change(t, c, changeOf(Create, name, 1+uint32(i%20), nil))
		if i%3 > 0 {
			change(t, c, changeOf(Grow, name, 25, nil))
		}
		if i%3 == 1 {
			e := appendTo(t, c, 0)
			c.Truncate(e.Index)
		}
		body, _ := c.CheckpointPart(i%4 == 0, 100)
		applyControl(t, c, body)
		e := appendTo(t, c, 0, 0)
		c.Commit(e.Index)
		change(t, c, changeOf(Alter, name, 0, []SettingValue{set(RetentionBytes, fmt.Sprint(i))}))
		applyControl(t, c, ClockEntry{Latest: int64(i)}.Encode())
		applyControl(t, c, EncodeStarts([]Start{{Partition: 0, Offset: uint64(i)}}))
		change(t, c, changeOf(Delete, name, 0, nil))
		c.AdvanceRatePeriod(time.Now().Add(time.Duration(i) * loadPeriod))
	}
	cancel()
	readers.Wait()
}

func TestLevelEntry(t *testing.T) {
	c := New(20, DefaultPolicy)
	c.Reset(storage.Position{Index: 9, Offset: 1})
	require.Zero(t, c.Reader().Level())
	applyControl(t, c, EncodeLevel(FirstLevel))
	require.Equal(t, FirstLevel, c.Reader().Level())
	for _, body := range [][]byte{EncodeLevel(MaxLevel + 1), {0xff}} {
		e := storage.NewEntry(c.NextIndex(), 1, storage.KindControl, body)
		require.ErrorIs(t, c.Add(&e, 1), ErrNewerFormat)
	}
}

func TestFeatureIsRefusedBelowItsLevel(t *testing.T) {
	err := MinLevel.Require(SafeDefaultsLevel, "a feature")
	require.ErrorIs(t, err, ErrLevel)
	require.ErrorContains(t, err, "a feature needs level 4, not 3")
	require.NoError(t, SafeDefaultsLevel.Require(SafeDefaultsLevel, "a feature"))
}

// A trim fails if a partition is gone. Retention covers many topics in one entry, so one deleted topic must not stop
// it.
func TestMoveStarts(t *testing.T) {
	c := New(20, DefaultPolicy)
	change(t, c, changeOf(Create, "a", 1, nil), changeOf(Create, "b", 1, nil))
	c.Commit(appendTo(t, c, 1, 2).Index)
	starts := []Start{{Partition: 2, Offset: 1}, {Partition: 1, Offset: 1}}
	expired := AdvanceLogStarts(c.Reader().AppliedSettingsIndex()+1, starts...)
	change(t, c, changeOf(Delete, "a", 0, nil))

	_, err := c.Encode(AdvanceLogStarts(0, starts...), Leader{})
	require.ErrorIs(t, err, ErrUnknown)
	_, err = c.Encode(AdvanceLogStarts(0, Start{Partition: 2, Offset: 2}), Leader{})
	require.ErrorAs(t, err, new(*storage.OffsetError))
	body, err := c.Encode(expired, Leader{})
	require.NoError(t, err)
	applyControl(t, c, body)
	_, start, _ := c.Reader().Policy(2)
	require.EqualValues(t, 1, start)
	require.Equal(t, []Start{{Partition: 2, Offset: 1}, {Partition: 1, Offset: 1}}, starts, "the caller's slice is not sorted")

	change(t, c, changeOf(Alter, "b", 0, []SettingValue{set(RetentionMillis, "5")}))
	_, err = c.Encode(expired, Leader{})
	require.ErrorIs(t, err, ErrSettingsChanged)
}

// The log of a new cluster cannot be mixed with those of the former members, so their progress must not let tombstones
// go.
func TestRebootstrapForgetsCompaction(t *testing.T) {
	c := New(20, DefaultPolicy)
	change(t, c, changeOf(Create, "a", 1, []SettingValue{set(CleanupPolicy, "compact")}))
	applyControl(t, c,
		ClockEntry{Grant: watermark.Grant{CleanableUpTo: 1, TombstoneLimit: watermark.NewPerTopic(1)}}.Encode())
	change(t, c, changeOf(Alter, "a", 0, []SettingValue{set(CleanupPolicy, "delete")}))
	topics, err := c.Reader().Compaction().Topics()
	require.NoError(t, err)
	require.Equal(t, []watermark.Topic{{ID: 1, PolicyChanges: watermark.PolicyChanges{FrozenTombstoneLimit: 1}}}, topics)

	c.Rebootstrap(0, FirstLevel)
	topics, err = c.Reader().Compaction().Topics()
	require.NoError(t, err)
	require.Empty(t, topics)
	require.Equal(t, watermark.Limits{CleanableUpTo: 3, TombstoneLimitVersion: 4}, c.Reader().Watermarks().Limits)
	require.Zero(t, c.Reader().Clock().PastTombstoneLimit(1, 0))
}

func TestDeletedTopicsFreeTheirMemory(t *testing.T) {
	c := New(2*blockPartitions, DefaultPolicy)
	change(t, c, changeOf(Create, "a", blockPartitions, []SettingValue{set(RetentionMillis, "5")}))
	change(t, c, changeOf(Delete, "a", 0, nil))
	require.Nil(t, c.topics.partitions[1])
	require.Empty(t, c.topics.partitionLists)
	require.Equal(t, newPolicies(DefaultPolicy), c.topics.policies)
}

// A catalog that took such a checkpoint for complete would not know a topic, and the cleaner would remove its records.
func TestCheckpointWithMissingPart(t *testing.T) {
	leader, c := New(20, DefaultPolicy), New(20, DefaultPolicy)
	change(t, leader, changeOf(Create, "a", 1, nil), changeOf(Create, "b", 1, nil))
	c.Reset(storage.Position{Index: 5, Offset: 1})
	for number, last := 0, false; !last; number++ {
		var body []byte
		body, last = leader.CheckpointPart(number == 0, 1)
		if number != 1 {
			applyControl(t, c, body)
		}
	}
	require.False(t, c.Reader().FullyLoaded())
	require.Zero(t, c.Reader().LogView().LastStableIndex, "it may not know an open transaction")
}

func TestEmptyQueueKeepsOnlyASmallBuffer(t *testing.T) {
	for items, keeps := range map[int]bool{10: true, 2 * maxIdleQueue: false} {
		var q queue[int]
		for i := range items {
			q.push(i)
		}
		for range items {
			q.popFirst()
		}
		require.Zero(t, q.len())
		require.Equal(t, keeps, cap(q.items) > 0)
	}
}
