package main

import (
	"context"
	"fmt"
	"io"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/tests/harness"
	"github.com/zue-log/zue/tests/wiretest"
)

// refused returns the result of a command that failed with this message, without the address of the server.
func requireFailure(t *testing.T, s *wiretest.Server, want string, got result) {
	t.Helper()
	require.Equal(t, exitFailed, got.code)
	require.Empty(t, got.stdout)
	require.Contains(t, strings.ReplaceAll(got.stderr, s.Address(), "HOST"), want)
}

func TestTopicCommands(t *testing.T) {
	t.Parallel()
	s := wiretest.Start(t, wiretest.Options{})
	require.Equal(t, ok("created topic orders\n"), at(t, s, "topic create", "orders --partitions 4"))
	require.Equal(t, ok(`{"created":1,"refused":[]}`+"\n"), at(t, s, "topic create", "users --json"))
	requireFailure(t, s, `zue-client: create topic "orders": `, at(t, s, "topic create", "orders"))
	require.Equal(t, ok("default\norders\nusers\n"), at(t, s, "topic ls", "--names"))
	require.Equal(t, exitOK,
		at(t, s, "topic alter", "users cleanup.policy=compact,delete retention.ms=7d retention.bytes=1GiB").code)
	require.Equal(t, ok("0 in partition 3\n"), at(t, s, "append", "--topic orders abc v"))
	require.Equal(t, ok(`topic    partitions  offsets  bytes  retention
default  1           0        0 B    forever
orders   4           1        51 B   forever
users    1           0        0 B    compact, 7d, 1GiB
`), at(t, s, "topic list", ""))
	require.Contains(t, at(t, s, "topic list", "--json").stdout,
		"\n"+`{"topic":"orders","partitions":4,"records":1,"bytes":51,"cleanup_policy":"delete","retention_ms":-1,"retention_bytes":-1}`+"\n")
	require.Contains(t, at(t, s, "topic describe", "orders").stdout, `partition  start  end  bytes
0          0      0    0 B
1          0      0    0 B
2          0      0    0 B
3          0      1    51 B
`)
	require.Contains(t, at(t, s, "topic describe", "users --json").stdout, `{"topic":"users","partitions":[{"partition":0,"log_start_offset":0,"last_stable_offset":0,"end_offset":0,"bytes":0}],`+
		`"settings":[{"name":"retention.ms","value":"604800000","overridden":true},{"name":"retention.bytes",`)
	requireFailure(t, s, `get topics from HOST: unknown_topic: topic "lost" does not exist`+"\nhint: \"zue-client topic list\"", at(t, s, "topic describe", "lost"))

	require.Equal(t, result{exitOK, "topic orders has 8 partitions\n",
		"zue-client: most keys have moved to other partitions: their new records are not in order with the old ones\n"},
		at(t, s, "topic alter", "orders --partitions 8"))
	require.Len(t, s.RecordsOf("orders", 7), 0)
	require.Equal(t, ok("topic orders has 8 partitions\n"), at(t, s, "topic alter", "orders --partitions 8"),
		"no key has moved")
	for _, n := range []string{"0", "-5"} {
		for _, command := range []string{"topic create", "topic alter"} {
			got := at(t, s, command, "orders --partitions "+n)
			require.Equal(t, exitUsage, got.code)
			require.Contains(t, got.stderr, "--partitions "+n+": must be at least 1")
		}
	}
	requireFailure(t, s, `add partitions to topic "orders": `, at(t, s, "topic alter", "orders --partitions 7"))
	requireFailure(t, s, "1 to 10000", at(t, s, "topic alter", "orders --partitions 10001"))
	requireFailure(t, s, "1 to 10000", at(t, s, "topic create", "large --partitions 10001"))

	got := at(t, s, "topic delete", "orders")
	require.Equal(t, exitUsage, got.code)
	require.Contains(t, got.stderr, "missing: --yes, because delete can ask only if standard input is a terminal")
	require.Equal(t, ok("deleted topic orders\n"), at(t, s, "topic delete", "orders --yes"))
	requireFailure(t, s, `delete topic "orders": `, at(t, s, "topic delete", "orders --yes"))
	require.Equal(t, ok("default\nusers\n"), at(t, s, "topic list", "-q"))
}

func TestWrongUsageOfTopicCommands(t *testing.T) {
	t.Parallel()
	for args, want := range map[string]string{
		"topic":                         "missing: <command>",
		"topic drop":                    `unknown command "drop": must be accept-loss, alter, copy, create, delete, describe, list, trim or undelete`,
		"topic create":                  "missing: <name>",
		"topic create a b":              `too many arguments, from "b" on`,
		"topic create a --stdin":        "--stdin replaces <name>: omit it",
		"topic create a --partitions x": "--partitions x: must be a whole number",
		"topic delete --stdin":          "missing: --yes",
		"topic alter a":                 "missing: <setting>=<value> or --partitions",
		"topic alter a retention.ms=7y": "retention.ms=7y: months and years have no fixed length",
		"topic create a x=1 x=2":        "x: is given twice",
		"topic delete a x=1":            "x: delete takes no settings",
		"topic describe":                "missing: <name>",
		"bench --topics 5 --topic a":    "--topics replaces --topic and --partition: omit them",
		"bench --topics -1":             "--topics -1: must be 0 or more",
		"append h 1 --partition x k v":  "--partition x: must be a whole number",
	} {
		got := runCommand(t.Context(), nil, strings.Fields(args)...)
		require.Equal(t, exitUsage, got.code, args)
		require.Contains(t, got.stderr, want, args)
		require.Contains(t, got.stderr, "Examples:", args)
	}
}

func TestTopicsFromStdin(t *testing.T) {
	t.Parallel()
	requests := 0
	s := wiretest.Start(t, wiretest.Options{Script: func(_ int, f wire.Frame) *wiretest.Action {
		if wiretest.Calls(f, api.ChangeTopics) {
			requests++
		}
		return nil
	}})
	var names strings.Builder
	for i := range cli.TopicsPerRequest + 1 {
		fmt.Fprintf(&names, "device-%d\n", i)
	}
	require.Equal(t, ok("created 5001 topics\n"), lines(t, s, names.String(), "topic create", "--stdin"))
	require.Equal(t, 2, requests)
	require.Equal(t, ok("created 0 topics\n"), lines(t, s, "", "topic create", "--stdin"))

	got := lines(t, s, "a\n\ndevice-7\nb\r\ndevice-8", "topic create", "--stdin")
	require.Equal(t, exitFailed, got.code)
	require.Equal(t, "created 2 topics\n", got.stdout)
	require.Regexp(t, `^zue-client: create topic "device-7": .*exists.*; create topic "device-8": .*exists.*
hint: "zue-client topic describe" shows the topic
$`, got.stderr)
	got = lines(t, s, "c\ndevice-7\n", "topic create", "--stdin", "--json")
	require.Regexp(t, `^{"created":1,"refused":\[{"topic":"device-7","error":"topic_exists: .+"}]}\n$`, got.stdout)

	got = lines(t, s, "d\n"+strings.Repeat("x", api.MaxTopicName+1)+"\n", "topic create", "--stdin")
	require.Equal(t, exitFailed, got.code)
	require.Equal(t, "created 1 topic\n", got.stdout)
	require.Contains(t, got.stderr, "line 2 is too long for the name of a topic")
	require.Equal(t, ok("deleted 5001 topics\n"), lines(t, s, names.String(), "topic delete", "--stdin", "--yes"))
	require.Equal(t, ok("a\nb\nc\nd\ndefault\n"), at(t, s, "topic list", "-q"))
}

func TestInterruptedCreationOfTopics(t *testing.T) {
	t.Parallel()
	s := wiretest.Start(t, wiretest.Options{})
	stdin, source := io.Pipe()
	defer source.Close()
	ctx, interrupt := context.WithCancel(t.Context())
	go func() {
		_, _ = source.Write(nil) // returns when the command reads its input
		interrupt()
	}()
	got := runCommand(ctx, stdin, "topic", "create", "--nodes", s.Address(), "--stdin")
	require.Equal(t, result{exitFailed, "created 0 topics\n", "zue-client: interrupted\n"}, got)
}

func TestRecordsOfATopic(t *testing.T) {
	t.Parallel()
	s := wiretest.Start(t, wiretest.Options{})
	require.Equal(t, exitOK, at(t, s, "topic create", "orders --partitions 4").code)
	require.Equal(t, exitOK, at(t, s, "topic create", "one").code)
	require.Equal(t, ok("0 in partition 3\n"), at(t, s, "append", "--topic orders abc a"))
	require.Equal(t, ok("1\n"), at(t, s, "append", "--topic orders --partition 3 abc b"))
	require.Equal(t, ok(`{"topic":"orders","partition":3,"offset":2}`+"\n"),
		at(t, s, "append", "--topic orders --json abc c"))
	require.Equal(t, ok("0\n"), at(t, s, "append", "--topic one k v"))
	require.Equal(t, ok("0\n"), at(t, s, "append", "--partition 0 k default"))

	require.Equal(t, ok("b\n"), at(t, s, "read", "--topic orders --partition 3 1"))
	require.Equal(t, ok("v\n"), at(t, s, "read", "--topic one 0"))
	require.Equal(t, ok(`{"topic":"one","partition":0,"offset":0,"key":"k","value":"v"}`+"\n"),
		at(t, s, "read", "--topic one 0 --json"))
	got := at(t, s, "read", "--topic orders 0")
	require.Equal(t, exitUsage, got.code)
	require.Contains(t, got.stderr, `missing: --partition, from 0 to 3, because topic "orders" has 4 partitions`)
	requireFailure(t, s, `topic "orders" has no partition 4: it has partitions 0 to 3`,
		at(t, s, "read", "--topic orders --partition 4 0"))
	requireFailure(t, s, `topic "one" has no partition -1: it has only partition 0`,
		at(t, s, "append", "--topic one --partition -1 k v"))
	for _, command := range []string{"append", "read", "bench"} {
		requireFailure(t, s, `topic "lost" does not exist`,
			at(t, s, command, map[string]string{"append": "k v", "read": "0"}[command]+" --topic lost"))
	}
	requireFailure(t, s, `hint: committed records end before offset 1; to wait for more, run "zue-client consume one --partition 0 --from 1 --follow"`,
		at(t, s, "read", "--topic one 9"))
}

func TestBenchWithTopics(t *testing.T) {
	t.Parallel()
	s := wiretest.Start(t, wiretest.Options{})
	runs := 0
	harness.Eventually(t, "records in most topics", func() error {
		got := at(t, s, "bench", "--topics 50 --clients 4 --duration 50ms")
		require.Equal(t, exitOK, got.code, got.stderr)
		require.Regexp(t, `(?m)^workload +append, 100 B, 4 clients, pipeline 1, closed loop, 50 topics$`, got.stdout)
		runs++
		used := 0
		for i := range 50 {
			if len(s.RecordsOf(fmt.Sprint("bench-", i), 0)) > 0 {
				used++
			}
		}
		if runs < 2 || used <= 40 { // the second run uses the topics of the first one
			return fmt.Errorf("%d runs have used %d topics", runs, used)
		}
		return nil
	})
	require.Empty(t, s.Records())
	require.Equal(t, exitOK, at(t, s, "append", "--topic bench-1 k v").code) // the random appends may have missed this topic
	for _, args := range []string{
		"--topics 50 --workload produce",
		"--topic bench-1 --workload read",
		"--topic bench-1",
		"--topic bench-1 --partition 0 --workload produce",
	} {
		got := at(t, s, "bench", args+" --clients 2 --duration 20ms --json")
		require.Equal(t, exitOK, got.code, got.stderr)
	}
	require.Equal(t, exitOK, at(t, s, "topic create", "empty").code)
	requireFailure(t, s, "empty/0 is empty: append records before you read",
		at(t, s, "bench", "--topic empty --workload read"))
}

func TestStatusShowsTopics(t *testing.T) {
	t.Parallel()
	s := wiretest.Start(t, wiretest.Options{})
	require.NotContains(t, at(t, s, "status", "").stdout, "topics")
	require.Equal(t, exitOK, at(t, s, "topic create", "orders --partitions 2").code)
	require.Equal(t, exitOK, at(t, s, "append", "--topic orders k v").code)
	got := at(t, s, "status", "")
	require.Regexp(t, `
2 topics with 3 partitions; the busiest:
topic   records  bytes  records/s  bytes/s
orders  1        49 B   \d+\.\d +[\d.]+ \w*B
$`, got.stdout)
	lines(t, s, "a\nb\nc\nd\ne\nf\ng\nh\ni\nj\n", "topic create", "--stdin")
	require.Contains(t, at(t, s, "status", "").stdout, "\n12 topics with 13 partitions; the busiest:\n")

	c := wiretest.StartCluster(t, 2)
	require.Equal(t, exitOK, at(t, c.Nodes[1], "topic create", "orders").code)
	require.Contains(t, at(t, c.Nodes[1], "status", "").stdout, "\n\n2 topics with 2 partitions")
}

func TestListHidesReservedTopics(t *testing.T) {
	t.Parallel()
	m := wiretest.StartMember(t)
	s := wiretest.Start(t, wiretest.Options{Member: m})
	kafka, err := kgo.NewClient(kgo.SeedBrokers(m.Addr().String()))
	require.NoError(t, err)
	defer kafka.Close()
	offsets := kadm.Offsets{}
	offsets.AddOffset("default", 0, 0, -1)
	require.NoError(t, kadm.NewClient(kafka).CommitAllOffsets(t.Context(), "g", offsets))
	require.Equal(t, ok("default\n"), at(t, s, "topic list", "-q"))
	require.Equal(t, ok("__consumer_offsets\ndefault\n"), at(t, s, "topic list", "--all -q"))
	requireFailure(t, s, "only the server may change", at(t, s, "topic delete", "__consumer_offsets --yes"))
}
