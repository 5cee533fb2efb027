package main

import (
	"errors"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/wire"
	zueserver "github.com/zue-log/zue/server"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/tests/harness/member"
	"github.com/zue-log/zue/tests/harness/tiered"
	"github.com/zue-log/zue/tests/wiretest"
)

func TestCopyTopic(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	start := func() (string, *client.Client) {
		port, _ := startServer(t)
		c, err := client.Dial(ctx, []string{"127.0.0.1:" + port}, client.Options{})
		require.NoError(t, err)
		t.Cleanup(func() { c.Close() })
		return port, c
	}
	_, source := start()
	port, target := start()
	require.NoError(t, source.CreateTopicsWith(ctx, 3, client.Settings{"segment.ms": "5"}, "orders"))
	from, err := source.Topic(ctx, "orders")
	require.NoError(t, err)
	want := []client.Record{
		{
			Offset:    1,
			Timestamp: 5,
			Key:       []byte("a"),
			Value:     []byte("two\nlines\xff"),
			Headers:   []batch.RecordHeader{{Key: []byte("h"), Value: []byte("v")}},
		},
		{Offset: 2, Timestamp: 6, Key: []byte("deleted")},
		{Offset: 3, Timestamp: 7, Value: make([]byte, 1<<20)},
	}
	p, err := from.Partitions()[1].Producer(client.ProducerOptions{Idempotent: true, Codec: batch.CodecZstd})
	require.NoError(t, err)
	for _, r := range append([]client.Record{{Value: []byte("trimmed")}}, want...) {
		require.NoError(t, p.Send(ctx, r, nil))
	}
	require.NoError(t, p.Close())
	_, err = from.Partitions()[1].Trim(ctx, 1)
	require.NoError(t, err)
	// The records break each of these rules.
	rules := client.Settings{
		"cleanup.policy": "compact", "max.message.bytes": "1000", "message.timestamp.type": "LogAppendTime",
	}
	require.NoError(t, source.AlterTopics(ctx, rules, "orders"))

	args := []string{"topic", "copy", "--nodes", "127.0.0.1:" + port, "orders", "--from", source.Address()}
	r := runCommand(ctx, nil, args...)
	require.Equal(t, "created topic orders with 3 records\n", r.stdout, r.stderr)
	require.Equal(t, exitFailed, runCommand(ctx, nil, args...).code, "the topic exists")
	r = runCommand(ctx, nil, append(args, "--as", "old", "--json")...)
	require.JSONEq(t, `{"topic":"old","records":3}`, r.stdout, r.stderr)

	to, err := target.Topic(ctx, "orders")
	require.NoError(t, err)
	ends, err := to.EndOffsets(ctx)
	require.NoError(t, err)
	require.Equal(t, []uint64{0, 4, 0}, ends)
	usage, err := to.Usage(ctx)
	require.NoError(t, err)
	require.EqualValues(t, 1, usage[1].First)
	require.Less(t, usage[1].Bytes, uint64(10_000), "the megabyte is still compressed")
	tail := to.Tail(nil, client.TailOptions{To: ends})
	defer tail.Close()
	for _, record := range want {
		require.True(t, tail.Next(ctx), "%v", tail.Err())
		require.Equal(t, record, tail.Record())
	}
	settings, err := from.Settings(ctx)
	require.NoError(t, err)
	copied, err := to.Settings(ctx)
	require.NoError(t, err)
	require.Equal(t, settings, copied)
}

// The original has gaps at its start and in between. Each group continues at the same record.
func TestCopyTopicWithGroups(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	sourcePort, _ := startServer(t)
	port, _ := startServer(t)
	dial := func(port string, o ...kgo.Opt) *kgo.Client {
		c, err := kgo.NewClient(append(o, kgo.SeedBrokers("127.0.0.1:"+port), kgo.RecordPartitioner(kgo.ManualPartitioner()))...)
		require.NoError(t, err)
		t.Cleanup(c.Close)
		return c
	}
	producer := dial(sourcePort, kgo.TransactionalID("shop"))
	source, target := kadm.NewClient(producer), kadm.NewClient(dial(port))
	_, err := source.CreateTopic(ctx, 2, 1, nil, "orders")
	require.NoError(t, err)
	for offset := range 8 { // 3 and 4 are aborted
		require.NoError(t, producer.BeginTransaction())
		require.NoError(t, producer.ProduceSync(ctx, &kgo.Record{Topic: "orders", Partition: 1}).FirstErr())
		require.NoError(t, producer.EndTransaction(ctx, offset != 3 && offset != 4))
	}
	var trim kadm.Offsets
	trim.AddOffset("orders", 1, 2, -1)
	_, err = source.DeleteRecords(ctx, trim)
	require.NoError(t, err)
	want := map[string][2]int64{
		"trimmed": {1, 2},
		"first":   {2, 2},
		"aborted": {4, 4},
		"middle":  {6, 6},
		"end":     {8, 8},
		"beyond":  {99, 8},
		"running": {2, 2},
	}
	for group, at := range want {
		var offsets kadm.Offsets
		offsets.Add(kadm.Offset{Topic: "orders", Partition: 1, At: at[0], LeaderEpoch: 1, Metadata: group})
		offsets.AddOffset("default", 0, 7, -1)
		require.NoError(t, source.CommitAllOffsets(ctx, group, offsets))
	}

	classic := joinGroup(t, port, "running")
	args := []string{"topic", "copy", "--nodes", "127.0.0.1:" + port, "orders", "--from", "127.0.0.1:" + sourcePort, "--as", "copy", "--groups"}
	refused := result{exitFailed, "", "zue-client: nothing was copied: group \"running\" has members: stop them first " +
		"(static and crashed ones stay until their sessions end), or add --skip-group \"running\"\n"}
	require.Equal(t, refused, runCommand(ctx, nil, args...))
	require.NoError(t, classic.LeaveGroupContext(ctx))
	joinGroup(t, port, "running", kgo.ServerSideBalancer())
	require.Equal(t, refused, runCommand(ctx, nil, args...))
	require.Equal(t, ok("created topic copy with 4 records\ncopied the offsets of these groups: aborted, beyond, end, first, middle, trimmed\n"),
		runCommand(ctx, nil, append(args, "--skip-group", "running")...))
	require.Equal(t, ok("2,5,6,7,"), runOn(t, port)("", "consume copy --format %o,"))
	delete(want, "running")
	for group, at := range want {
		offsets, err := target.FetchOffsets(ctx, group)
		require.NoError(t, err)
		require.Len(t, offsets.Sorted(), 1, "only the copied topic")
		got := offsets["copy"][1]
		require.Equal(t, []any{at[1], int32(-1), group}, []any{got.At, got.LeaderEpoch, got.Metadata})
	}
}

// The original keeps a record with an old timestamp for its whole retention, but the copy would remove it at once.
func TestCopyRefusesToExpireRecords(t *testing.T) {
	t.Parallel()
	port, _ := startServer(t)
	run := runOn(t, port)
	require.Equal(t, exitOK, run("", "topic create orders -p 2 retention.ms=1h").code)
	require.Equal(t, exitOK, run("new", "produce orders -p 0").code)
	copyAs := "topic copy orders --from 127.0.0.1:" + port + " --as "
	require.Equal(t, ok("created topic young with 1 record\n"), run("", copyAs+"young"))

	require.Equal(t, exitOK, run(`{"value":"old","timestamp":5,"partition":1}`, "produce orders --json").code)
	require.Contains(t, run("", copyAs+"old").stderr,
		"nothing was copied: the records of orders/1 before offset 1 have timestamps beyond")
	require.Equal(t, ok("created topic old with 2 records\n"), run("", copyAs+"old --allow-expired"))
}

func TestCopyTieredTopicToServerWithoutBucket(t *testing.T) {
	t.Parallel()
	var o zueserver.MemberOptions
	o.Backup.Bucket = bucket.Dir{Path: t.TempDir()}
	source := tiered.Start(t, o, 1).Addr().String()
	port, _ := startServer(t)
	got := runOn(t, port)("", "topic copy default --as copy --from "+source)
	require.Equal(t, "created topic copy with 1 record\n", got.stdout, got.stderr)
	require.Contains(t, got.stderr, "the copy is not tiered")

	got = runCommand(t.Context(), nil, "topic", "copy", "default", "--as", "copy", "--from", source, "--nodes", source)
	require.Equal(t, ok("created topic copy with 1 record\n"), got)
}

// The first request is lost in one run, and its response in the other. No other client can slip a record into the copy
// meanwhile.
func TestCopySurvivesLostConnection(t *testing.T) {
	t.Parallel()
	source, _ := startServer(t, "a", "b")
	for _, action := range []*wiretest.Action{{Hang: true}, {ApplyAndHang: true}} {
		var lost atomic.Bool
		m, foreign := wiretest.StartMember(t), make(chan result, 1)
		target := wiretest.Start(t, wiretest.Options{Member: m, Script: func(_ int, f wire.Frame) *wiretest.Action {
			if f.Type != wire.TypeImportRequest || lost.Swap(true) {
				return nil
			}
			foreign <- runCommand(t.Context(), strings.NewReader("foreign"), "produce", "copy", "--nodes",
				m.Addr().String())
			return action
		}})
		run := runOn(t, target.Port())
		require.Equal(t, ok("created topic copy with 2 records\n"),
			run("", "topic copy default --as copy --from 127.0.0.1:"+source))
		require.Contains(t, (<-foreign).stderr, "being imported")
		require.Equal(t, ok("a\nb\n"), run("", "consume copy"))
	}
}

func TestCopyRefusesLowerSizeLimit(t *testing.T) {
	t.Parallel()
	source, _ := startServer(t, strings.Repeat("a", 2000), strings.Repeat("b", 2000))
	target := member.Start(t, zueserver.MemberOptions{RetentionBytes: 1000}).Addr().String()
	got := runCommand(t.Context(), nil, "topic", "copy", "default", "--as", "copy", "--from", "127.0.0.1:"+source,
		"--nodes", target)
	require.Contains(t, got.stderr, "nothing was copied: default/0 is larger than retention.bytes")
}

// An operator deletes a stalled copy, and begins another one with the same name.
func TestFailedCopySparesAnotherImport(t *testing.T) {
	t.Parallel()
	source, _ := startServer(t, "a")
	m := wiretest.StartMember(t)
	operator, err := client.Dial(t.Context(), []string{m.Addr().String()}, client.Options{})
	require.NoError(t, err)
	defer operator.Close()
	replace := sync.OnceValue(func() error {
		return errors.Join(operator.DeleteTopics(t.Context(), "copy"),
			operator.BeginImport(t.Context(), "copy", "another", 1, nil))
	})
	target := wiretest.Start(t, wiretest.Options{Member: m, Script: func(_ int, f wire.Frame) *wiretest.Action {
		if f.Type == wire.TypeImportRequest {
			_ = replace()
		}
		return nil
	}})
	require.Contains(t, runOn(t, target.Port())("", "topic copy default --as copy --from 127.0.0.1:"+source).stderr,
		"nothing was copied")
	require.NoError(t, replace())
	_, err = operator.Topic(t.Context(), "copy")
	require.NoError(t, err)
}
