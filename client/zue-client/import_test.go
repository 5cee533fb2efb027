package main

import (
	"net"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/zue-log/zue/internal/program"
	zueserver "github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/zuetest"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/tests/harness/tiered"
)

// The source is another Zue, so this test needs no Java. tests/kafka imports from Kafka.
func TestImportCommands(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	sourcePort, _ := startServer(t)
	port, _ := startServer(t)
	from := "127.0.0.1:" + sourcePort
	producer, err := kgo.NewClient(kgo.SeedBrokers(from), kgo.TransactionalID("shop"))
	require.NoError(t, err)
	defer producer.Close()
	source := kadm.NewClient(producer)
	_, err = source.CreateTopics(ctx, 1, 1, nil, "orders", "other")
	require.NoError(t, err)
	for _, commit := range []kgo.TransactionEndTry{true, false, true, false} {
		require.NoError(t, producer.BeginTransaction())
		require.NoError(t, producer.ProduceSync(ctx, &kgo.Record{Topic: "orders", Value: []byte("v")}).FirstErr())
		require.NoError(t, producer.EndTransaction(ctx, commit))
	}
	var offsets kadm.Offsets
	offsets.AddOffset("orders", 0, 2, -1)
	require.NoError(t, source.CommitAllOffsets(ctx, "billing", offsets))
	command := func(code int, args ...string) string {
		t.Helper()
		r := runCommand(ctx, nil, append(args, "--nodes", "127.0.0.1:"+port, "--timeout", "1m")...)
		require.Equal(t, code, r.code, r.stderr)
		return r.stdout + r.stderr
	}

	require.Contains(t, command(program.ExitUsage, "import", "run"), "missing: --from")
	require.Contains(t, command(program.ExitUsage, "import", "run", "--from", from, "--topics", "("),
		"missing closing )")
	require.Contains(t, command(program.ExitUsage, "import", "run", "--from", from, "--from-tls-key", "key"),
		"--from-tls-cert and --from-tls-key must be used together")
	require.Contains(t, command(exitFailed, "import", "plan", "--from", from),
		"topic default: Zue always has a topic with this name")
	require.Contains(t, command(exitFailed, "import", "finish", "--from", from), `begin with "import run"`)
	for _, abort := range []bool{true, false} {
		require.Contains(t, command(0, "import", "run", "--from", from, "--topics", "ord.*"), "copied 2 records")
		if abort {
			require.Contains(t, command(program.ExitUsage, "import", "abort"), "missing: --yes")
			require.Contains(t, command(0, "import", "abort", "--yes"), "deleted 1 topic")
		}
	}
	require.Contains(t, command(0, "import", "finish", "--from", from, "--quiet-for", "1ms", "--json"),
		`{"topics":["orders"],"groups":["billing"],"acls":0,"other_topics":["default","other"],"records":0,"bytes":0,"lag":0,"refused_topics":0,"compared":2}`)
	require.Equal(t, "4\n",
		runCommand(ctx, nil, "append", "127.0.0.1", port, "key", "value", "--topic", "orders").stdout)
}

func TestFinishRefusesToExpireUnreadRecords(t *testing.T) {
	t.Parallel()
	sourcePort, _ := startServer(t)
	port, _ := startServer(t)
	source, target := runOn(t, sourcePort), runOn(t, port)
	require.Equal(t, exitOK, source("", "topic create old retention.ms=1h").code)
	require.Equal(t, exitOK, source(`{"value":"v","timestamp":1000}`, "produce old --json").code)
	require.Equal(t, exitOK, source("", "group reset behind old --to earliest --create").code)
	finish := "import finish --topics old --quiet-for 1ms --timeout 1m --from 127.0.0.1:" + sourcePort

	got := target("", finish)
	require.Equal(t, exitFailed, got.code)
	require.Contains(t, got.stderr, "--allow-expired")
	require.Equal(t, exitFailed, target("v", "produce old").code, "the topic is still being imported")
	got = target("", finish+" --allow-expired")
	require.Equal(t, exitOK, got.code, got.stderr)
	require.Contains(t, got.stderr, `group "behind" has not read`)
}

func TestFinishWithoutSource(t *testing.T) {
	t.Parallel()
	cluster := zuetest.Start(t, zuetest.Topic("orders", 1))
	_, sourcePort, err := net.SplitHostPort(cluster.Addrs()[0])
	require.NoError(t, err)
	port, _ := startServer(t)
	source, target := runOn(t, sourcePort), runOn(t, port)
	from := " --topics orders --from " + cluster.Addrs()[0] + " --from-registry " + cluster.SchemaRegistryURL()
	const finish = "import finish --without-source"
	fails := func(code int, line, message string) result {
		t.Helper()
		got := target("", line)
		require.Equal(t, code, got.code, got.stderr)
		require.Contains(t, got.stderr, message)
		return got
	}
	require.Equal(t, exitOK, source("a\n", "produce orders").code)
	require.Equal(t, ok("a\n"), source("", "consume orders --group billing"))
	require.Equal(t, exitOK, source("b\n", "produce orders").code)
	require.Equal(t, exitOK, source(`"int"`, "schema register numbers -").code)
	fails(exitFailed, finish, "no selected topic is being imported")
	require.Equal(t, exitOK, target("", "import run --timeout 1m"+from).code)

	refused := fails(exitFailed, finish+" --json", "the source still accepts connections at "+cluster.Addrs()[0])
	require.Regexp(t, `^{"finished":false,"topics":\["orders"\],"groups":\["billing"\],"copies":\[{"topic":"orders",`+
		`"end_offsets":\[2\],"source_seen_at":"2[^"]+","lag":0,"groups_copied_at":"2[^"]+","skipped_groups":0}\],`+
		`"not_checked":\["records `, refused.stdout)
	cluster.Crash(1)
	fails(program.ExitUsage, "import finish --allow-incomplete"+from, "need --without-source")
	fails(exitFailed, "import finish --timeout 100ms"+from, finish)
	fails(program.ExitUsage, "import abort", finish)

	got := target("", finish)
	require.Equal(t, exitOK, got.code, got.stderr)
	require.Regexp(t, `(?s)\norders +2\S+Z +0 +2\S+Z +2\n.*- billing\n.*ACLs.*--mode READWRITE.*finished 1 topic`,
		got.stdout)
	require.Equal(t, exitOK, target("c\n", "produce orders").code)
	require.Equal(t, ok("b\nc\n"), target("", "consume orders --group billing"))
	require.Equal(t, ok("the import is already finished\n"), target("", finish))
}

func TestImportLowersLocalRetention(t *testing.T) {
	t.Parallel()
	var o zueserver.MemberOptions
	o.Backup.Bucket = bucket.Dir{Path: t.TempDir()}
	_, port, err := net.SplitHostPort(tiered.Start(t, o, 1).Addr().String())
	require.NoError(t, err)
	sourcePort, _ := startServer(t)
	source, target := runOn(t, sourcePort), runOn(t, port)
	importRun := "import run --topics orders --timeout 1m --from 127.0.0.1:" + sourcePort
	require.Equal(t, exitOK, source("", "topic create orders").code)
	require.Equal(t, exitOK, target("", importRun).code)
	require.Equal(t, exitOK, target("", "topic alter orders remote.storage.enable=true local.retention.bytes=900 local.retention.ms=1h").code)
	require.Equal(t, exitOK, source("", "topic alter orders retention.bytes=500 retention.ms=2h").code)

	got := target("", importRun)
	require.Equal(t, exitOK, got.code, got.stderr)
	described := target("", "topic describe orders").stdout
	require.Regexp(t, `local.retention.bytes +500\b`, described)
	require.Regexp(t, `local.retention.ms +(3600000|1h)`, described)
}
