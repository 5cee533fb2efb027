package main

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/storage/batch"
)

func TestCopyTopic(t *testing.T) {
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
		{Offset: 0, Timestamp: 5, Key: []byte("a"), Value: []byte("two\nlines\xff"), Headers: []batch.RecordHeader{{Key: []byte("h"), Value: []byte("v")}}},
		{Offset: 1, Timestamp: 6, Key: []byte("deleted")},
		{Offset: 2, Timestamp: 7, Value: make([]byte, 1<<20)},
	}
	p, err := from.Partitions()[1].Producer(client.ProducerOptions{Idempotent: true})
	require.NoError(t, err)
	for _, r := range append([]client.Record{{Value: []byte("trimmed")}}, want...) {
		require.NoError(t, p.Send(ctx, r, nil))
	}
	require.NoError(t, p.Close())
	_, err = from.Partitions()[1].Trim(ctx, 1)
	require.NoError(t, err)
	// The records break each of these rules.
	rules := client.Settings{"cleanup.policy": "compact", "max.message.bytes": "1000", "message.timestamp.type": "LogAppendTime"}
	require.NoError(t, source.AlterTopics(ctx, rules, "orders"))

	args := []string{"topic", "copy", "127.0.0.1", port, "orders", "--from", source.Address()}
	r := runCommand(ctx, nil, args...)
	require.Equal(t, "created topic orders with 3 records\n", r.stdout, r.stderr)
	require.Equal(t, exitFailed, runCommand(ctx, nil, args...).code, "the topic exists")
	r = runCommand(ctx, nil, append(args, "--as", "old", "--json")...)
	require.JSONEq(t, `{"topic":"old","records":3}`, r.stdout, r.stderr)

	to, err := target.Topic(ctx, "orders")
	require.NoError(t, err)
	ends, err := to.Barrier(ctx)
	require.NoError(t, err)
	require.Equal(t, []uint64{0, 3, 0}, ends)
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
