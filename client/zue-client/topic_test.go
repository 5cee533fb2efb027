package main

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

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
	s := wiretest.Start(t, wiretest.Options{})
	require.Equal(t, ok("created topic orders\n"), at(t, s, "topic create", "orders --partitions 4"))
	require.Equal(t, ok(`{"created":1,"refused":[]}`+"\n"), at(t, s, "topic create", "users --json"))
	requireFailure(t, s, `zue-client: create topic "orders": `, at(t, s, "topic create", "orders"))
	require.Equal(t, ok("default\norders\nusers\n"), at(t, s, "topic list", ""))
	require.Equal(t, ok(`{"topic":"default","partitions":1}
{"topic":"orders","partitions":4}
{"topic":"users","partitions":1}
`), at(t, s, "topic list", "--json"))

	require.Equal(t, ok("0 in partition 3\n"), at(t, s, "append", "--topic orders abc v"))
	require.Equal(t, ok(`partition  first  next  bytes  number
0          0      0     0      1
1          0      0     0      2
2          0      0     0      3
3          0      1     51     4

setting                          value
retention.ms                     -1 (default)
retention.bytes                  -1 (default)
cleanup.policy                   delete (default)
delete.retention.ms              86400000 (default)
min.compaction.lag.ms            0 (default)
max.message.bytes                10485781 (default)
message.timestamp.type           CreateTime (default)
message.timestamp.before.max.ms  9223372036854775807 (default)
message.timestamp.after.max.ms   3600000 (default)
max.decompressed.message.bytes   2147483639 (default)
max.compaction.lag.ms            86400000 (default)
segment.ms                       86400000 (default)
`), at(t, s, "topic describe", "orders"))
	require.Contains(t, at(t, s, "topic describe", "users --json").stdout, `{"topic":"users","partitions":[{"partition":0,"first_offset":0,"end_offset":0,"bytes":0,"number":5}],`+
		`"settings":[{"name":"retention.ms","value":"-1","default":true},{"name":"retention.bytes",`)
	requireFailure(t, s, `get topics from HOST: unknown_topic: topic "lost" does not exist: create it first`+"\nhint: \"zue-client topic list\"", at(t, s, "topic describe", "lost"))

	require.Equal(t, result{exitOK, "topic orders has 8 partitions\n",
		"zue-client: most keys have moved to other partitions: their new records are not in order with the old ones\n"},
		at(t, s, "topic alter", "orders --partitions 8"))
	require.Len(t, s.RecordsOf("orders", 7), 0)
	require.Equal(t, ok("topic orders has 8 partitions\n"), at(t, s, "topic alter", "orders --partitions 8"), "no key has moved")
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
	require.Equal(t, ok("default\nusers\n"), at(t, s, "topic list", ""))
}

func TestWrongUsageOfTopicCommands(t *testing.T) {
	for args, want := range map[string]string{
		"topic":                             "missing: <command>",
		"topic drop":                        `unknown command "drop": must be create, list, describe, alter, trim, copy or delete`,
		"topic create h 1":                  "missing: <name>",
		"topic create h 1 a b":              `too many arguments, from "b" on`,
		"topic create h 1 a --stdin":        "--stdin replaces <name>: omit it",
		"topic create h 1 a --partitions x": "--partitions x: must be a whole number",
		"topic delete h 1 --stdin":          "missing: --yes",
		"topic alter h 1 a":                 "missing: <setting>=<value> or --partitions",
		"topic alter h 1 a retention.ms=7d": "retention.ms=7d: must be a number of milliseconds, or -1 for no limit; 7 days are 604800000",
		"topic create h 1 a x=1 x=2":        "x: is given twice",
		"topic delete h 1 a x=1":            "x: delete takes no settings",
		"topic list h":                      "missing: <port>",
		"topic describe h 1":                "missing: <name>",
		"tail h 1 --all --topic a":          "--all prints all topics: omit --topic and --partition",
		"bench h 1 --topics 5 --topic a":    "--topics replaces --topic and --partition: omit them",
		"bench h 1 --topics -1":             "--topics -1: must be 0 or more",
		"append h 1 --partition x k v":      "--partition x: must be a whole number",
	} {
		got := runCommand(t.Context(), nil, strings.Fields(args)...)
		require.Equal(t, exitUsage, got.code, args)
		require.Contains(t, got.stderr, want, args)
		require.Contains(t, got.stderr, "127.0.0.1 9000", args)
	}
}

// lines runs a command with standard input.
func lines(t *testing.T, s *wiretest.Server, stdin, command string, flags ...string) result {
	t.Helper()
	args := append(strings.Fields(command), "127.0.0.1", s.Port(), "--stdin")
	return runCommand(t.Context(), strings.NewReader(stdin), append(args, flags...)...)
}

func TestTopicsFromStdin(t *testing.T) {
	requests := 0
	s := wiretest.Start(t, wiretest.Options{Script: func(_ int, f wire.Frame) *wiretest.Action {
		if f.Type == wire.TypeTopicChangeRequest {
			requests++
		}
		return nil
	}})
	var names strings.Builder
	for i := range topicStep + 1 {
		fmt.Fprintf(&names, "device-%d\n", i)
	}
	require.Equal(t, ok("created 5001 topics\n"), lines(t, s, names.String(), "topic create"))
	require.Equal(t, 2, requests)
	require.Equal(t, ok("created 0 topics\n"), lines(t, s, "", "topic create"))

	got := lines(t, s, "a\n\ndevice-7\nb\r\ndevice-8", "topic create")
	require.Equal(t, exitFailed, got.code)
	require.Equal(t, "created 2 topics\n", got.stdout)
	require.Regexp(t, `^zue-client: create topic "device-7": .*exists.*; create topic "device-8": .*exists.*
hint: "zue-client topic describe" shows the topic
$`, got.stderr)
	got = lines(t, s, "c\ndevice-7\n", "topic create", "--json")
	require.Regexp(t, `^{"created":1,"refused":\[{"topic":"device-7","error":"topic_exists: .+"}]}\n$`, got.stdout)

	got = lines(t, s, "d\n"+strings.Repeat("x", wire.MaxTopicName+1)+"\n", "topic create")
	require.Equal(t, exitFailed, got.code)
	require.Equal(t, "created 1 topics\n", got.stdout)
	require.Contains(t, got.stderr, "line 2 is too long for the name of a topic")
	require.Equal(t, ok("deleted 5001 topics\n"), lines(t, s, names.String(), "topic delete", "--yes"))
	require.Equal(t, ok("a\nb\nc\nd\ndefault\n"), at(t, s, "topic list", ""))
}

func TestInterruptedCreationOfTopics(t *testing.T) {
	s := wiretest.Start(t, wiretest.Options{})
	stdin, source, err := os.Pipe()
	require.NoError(t, err)
	defer stdin.Close()
	defer source.Close()
	ctx, interrupt := context.WithCancel(t.Context())
	time.AfterFunc(50*time.Millisecond, interrupt)
	got := runCommand(ctx, stdin, "topic", "create", "127.0.0.1", s.Port(), "--stdin")
	require.Equal(t, result{exitFailed, "created 0 topics\n", "zue-client: interrupted\n"}, got)
}

func TestConfirm(t *testing.T) {
	for answer, want := range map[string]bool{"y\n": true, "YES": true, "n\n": false, "\n": false, "": false, "yellow\n": false} {
		var stderr strings.Builder
		a := &app{stdin: strings.NewReader(answer), stderr: &stderr}
		err := a.confirm(t.Context(), "sure?")
		require.Equal(t, want, err == nil, answer)
		prompt := "sure? [y/N] "
		if !strings.HasSuffix(answer, "\n") {
			prompt += "\n"
		}
		require.Equal(t, prompt, stderr.String())
	}
	ended, cancel := context.WithCancel(t.Context())
	cancel()
	require.EqualError(t, (&app{stdin: strings.NewReader("y"), stderr: new(strings.Builder)}).confirm(ended, "sure?"), "interrupted: nothing was deleted")
}

func TestRecordsOfATopic(t *testing.T) {
	s := wiretest.Start(t, wiretest.Options{})
	require.Equal(t, exitOK, at(t, s, "topic create", "orders --partitions 4").code)
	require.Equal(t, exitOK, at(t, s, "topic create", "one").code)
	require.Equal(t, ok("0 in partition 3\n"), at(t, s, "append", "--topic orders abc a"))
	require.Equal(t, ok("1\n"), at(t, s, "append", "--topic orders --partition 3 abc b"))
	require.Equal(t, ok(`{"topic":"orders","partition":3,"offset":2}`+"\n"), at(t, s, "append", "--topic orders --json abc c"))
	require.Equal(t, ok("0\n"), at(t, s, "append", "--topic one k v"))
	require.Equal(t, ok("0\n"), at(t, s, "append", "--partition 0 k default"))

	got := at(t, s, "append", "--topic orders --stdin") // three lines
	require.Regexp(t, `^\d \d in partition \d\n$`, got.stdout)
	require.Equal(t, ok("1 3\n"), at(t, s, "append", "--topic one --stdin"))
	require.Equal(t, ok(`{"topic":"one","partition":0,"records":3,"first_offset":4,"last_offset":6}`+"\n"), at(t, s, "append", "--topic one --stdin --json"))

	require.Equal(t, ok("b\n"), at(t, s, "read", "--topic orders --partition 3 1"))
	require.Equal(t, ok("v\n"), at(t, s, "read", "--topic one 0"))
	require.Equal(t, ok(`{"topic":"one","partition":0,"offset":0,"key":"k","value":"v"}`+"\n"), at(t, s, "read", "--topic one 0 --json"))
	require.Equal(t, ok("b\nc\n"), at(t, s, "read", "--topic orders --partition 3 --from 1 --to 3"))
	got = at(t, s, "read", "--topic orders 0")
	require.Equal(t, exitUsage, got.code)
	require.Contains(t, got.stderr, `missing: --partition, from 0 to 3, because topic "orders" has 4 partitions`)
	requireFailure(t, s, `topic "orders" has no partition 4: it has partitions 0 to 3`, at(t, s, "read", "--topic orders --partition 4 0"))
	requireFailure(t, s, `topic "one" has no partition -1: it has only partition 0`, at(t, s, "append", "--topic one --partition -1 k v"))
	for _, command := range []string{"append", "read", "tail", "bench"} {
		requireFailure(t, s, `topic "lost" does not exist: create it first`, at(t, s, command, map[string]string{"append": "k v", "read": "0"}[command]+" --topic lost"))
	}
	requireFailure(t, s, `hint: committed records end before offset 7; to wait for more, run "zue-client tail 127.0.0.1 `+s.Port()+` --topic one --partition 0 --from 7"`,
		at(t, s, "read", "--topic one 9"))
}

// Lines with keys go to the same partitions as single records, in their order.
func TestLinesWithKeys(t *testing.T) {
	s := wiretest.Start(t, wiretest.Options{})
	require.Equal(t, exitOK, at(t, s, "topic create", "orders --partitions 4").code)
	var stdin strings.Builder
	want := map[int][]wiretest.Record{}
	for i := range 300 {
		key := fmt.Sprint("k", i%7)
		fmt.Fprintf(&stdin, "%s::v:%d\n", key, i)
		var at struct{ Partition int }
		if i < 7 { // find the partition of the key with a single record
			got := runCommand(t.Context(), nil, "append", "127.0.0.1", s.Port(), "--topic", "orders", "--json", key, "first")
			require.NoError(t, json.Unmarshal([]byte(got.stdout), &at))
			want[at.Partition] = append(want[at.Partition], wiretest.Record{Key: []byte(key), Value: []byte("first")})
		}
	}
	partitionOf := func(key string) int {
		for p, records := range want {
			if slices.ContainsFunc(records, func(r wiretest.Record) bool { return string(r.Key) == key }) {
				return p
			}
		}
		panic(key)
	}
	var spans strings.Builder
	for i := range 300 {
		key := fmt.Sprint("k", i%7)
		p := partitionOf(key)
		want[p] = append(want[p], wiretest.Record{Key: []byte(key), Value: fmt.Append(nil, "v:", i)})
	}
	for p := range 4 {
		if first := len(s.RecordsOf("orders", p)); first > 0 {
			fmt.Fprintf(&spans, "%d %d in partition %d\n", first, len(want[p])-1, p)
		}
	}
	require.Equal(t, ok(spans.String()), lines(t, s, stdin.String(), "append", "--topic", "orders", "--key-separator", "::", "--batch-bytes", "100"))
	for p := range 4 {
		require.Equal(t, want[p], append([]wiretest.Record(nil), s.RecordsOf("orders", p)...))
	}

	require.Equal(t, exitOK, at(t, s, "topic create", "two --partitions 2").code)
	require.Equal(t, ok(`{"topic":"two","partition":0,"records":2,"first_offset":0,"last_offset":1}
{"topic":"two","partition":1,"records":1,"first_offset":0,"last_offset":0}
`), lines(t, s, "21:1\nabc:2\n21:3\n", "append", "--topic", "two", "--key-separator", ":", "--json"))
	require.Equal(t, ok("0 1\n"), lines(t, s, "a:1\nno key\n", "append", "--key-separator", ":"))
	require.Equal(t, []wiretest.Record{{Key: []byte("a"), Value: []byte("1")}, {Value: []byte("no key")}}, s.Records())
	for _, args := range [][]string{{"--key-separator", ":", "k", "v"}, {"--stdin", "--key-separator", ""}} {
		got := runCommand(t.Context(), nil, append([]string{"append", "127.0.0.1", s.Port()}, args...)...)
		require.Equal(t, exitUsage, got.code)
		require.Contains(t, got.stderr, "--key-separator: ")
	}
}

// The report of a failure is about lines, whatever their partitions are.
func TestLinesWithKeysFail(t *testing.T) {
	appends := 0
	s := wiretest.Start(t, wiretest.Options{Script: func(_ int, f wire.Frame) *wiretest.Action {
		if f.Type != wire.TypeBatchAppendRequest {
			return nil
		}
		if appends++; appends > 5 {
			return wiretest.Refuse(wire.CodeLogFull, "no space left")
		}
		return nil
	}})
	require.Equal(t, exitOK, at(t, s, "topic create", "orders --partitions 4").code)
	var stdin strings.Builder
	for i := range 100 {
		fmt.Fprintf(&stdin, "%d:v\n", i)
	}
	got := lines(t, s, stdin.String(), "append", "--topic", "orders", "--key-separator", ":", "--batch-bytes", "1", "--json")
	require.Equal(t, exitFailed, got.code)
	stored := 0
	for p := range 4 {
		stored += len(s.RecordsOf("orders", p))
	}
	require.Equal(t, 5, stored)
	require.Regexp(t, `^\{"topic":"orders","records":\d,"first_offset":null,"last_offset":null,"unknown_from_line":(null|\d),"unknown_to_line":(null|\d+)\}\n$`, got.stdout)
	require.Regexp(t, `^zue-client: line \d: append for orders/\d to .*: not appended: log_full: no space left\nstored: (no line|line 1|lines 1 to \d)\n(partly stored: .*\n)?not stored: line \d+ and later\n`, got.stderr)
}

func TestTailOfTopics(t *testing.T) {
	s := wiretest.Start(t, wiretest.Options{})
	require.Equal(t, exitOK, at(t, s, "topic create", "orders --partitions 2").code)
	require.Equal(t, exitOK, at(t, s, "topic create", "one").code)
	for _, args := range []string{"--partition 0 k a", "--partition 1 k b", "--partition 1 k c"} {
		require.Equal(t, exitOK, at(t, s, "append", "--topic orders "+args).code)
	}
	require.Equal(t, exitOK, at(t, s, "append", "--topic one k d").code)
	require.Equal(t, exitOK, at(t, s, "append", "k e").code)

	got := at(t, s, "tail", "--topic orders --from 0 --count 3")
	require.Equal(t, exitOK, got.code, got.stderr)
	order := strings.Split(strings.TrimSpace(got.stdout), "\n")
	slices.Sort(order)
	require.Equal(t, []string{"0: a", "1: b", "1: c"}, order)
	require.Equal(t, ok("c\n"), at(t, s, "tail", "--topic orders --partition 1 --from 1 --count 1"))
	require.Equal(t, ok("d\n"), at(t, s, "tail", "--topic one --from 0 --count 1"))
	require.Equal(t, ok("e\n"), at(t, s, "tail", "--from 0 --count 1"))
	require.Equal(t, ok("orders/0: a\norders/1: b\norders/1: c\none/0: d\ndefault/0: e\n"), at(t, s, "tail", "--all --from 0 --count 5"))
	require.Equal(t, ok(`{"topic":"orders","partition":1,"global_offset":2,"offset":1,"key":"k","value":"c"}`+"\n"), at(t, s, "tail", "--all --from 2 --count 1 --json"))
	got = at(t, s, "tail", "--topic orders --from 1 --count 1")
	require.Equal(t, exitUsage, got.code)
	require.Contains(t, got.stderr, `--from 1: needs --partition, because topic "orders" has 2 partitions, with offsets of their own; --from 0 starts with the first record of each`)

	// Without --from, all of them start with the next record.
	for _, flags := range []string{"--topic orders", "--topic one", "--topic orders --partition 0", "--all"} {
		var stdout, stderr harness.Output
		ctx, interrupt := context.WithCancel(t.Context())
		ended := make(chan int)
		go func() {
			ended <- run(ctx, append([]string{"tail", "127.0.0.1", s.Port()}, strings.Fields(flags)...), nil, &stdout, &stderr)
		}()
		require.Eventually(t, func() bool {
			require.Equal(t, exitOK, at(t, s, "append", "--topic orders --partition 0 k new").code)
			require.Equal(t, exitOK, at(t, s, "append", "--topic one k new").code)
			return strings.Contains(stdout.String(), "new\n")
		}, time.Minute, time.Millisecond)
		require.NotContains(t, stdout.String(), "a\n")
		interrupt()
		require.Equal(t, exitOK, <-ended)
		require.Empty(t, stderr.String())
	}

	time.AfterFunc(50*time.Millisecond, func() { at(t, s, "topic delete", "one --yes") })
	requireFailure(t, s, "of one/0 from HOST: unknown_topic", at(t, s, "tail", "--topic one"))
}

// After "tail | head", the shell waits for tail, which must not wait for another record.
func TestTailEndsWithItsReader(t *testing.T) {
	s := wiretest.Start(t, wiretest.Options{})
	s.Append(nil, []byte("v"))
	out, stdout, err := os.Pipe()
	require.NoError(t, err)
	defer stdout.Close()
	var stderr strings.Builder
	ended := make(chan int)
	go func() {
		ended <- run(t.Context(), []string{"tail", "127.0.0.1", s.Port(), "--from", "0"}, nil, stdout, &stderr)
	}()
	line := make([]byte, 2)
	_, err = io.ReadFull(out, line)
	require.NoError(t, err)
	require.Equal(t, "v\n", string(line))
	require.Equal(t, exitOK, run(t.Context(), []string{"tail", "127.0.0.1", s.Port(), "--from", "0", "--count", "1"}, nil, stdout, &stderr))
	require.NoError(t, out.Close())
	select {
	case code := <-ended:
		require.Equal(t, exitPipe, code)
	case <-time.After(10 * time.Second):
		t.Fatal("tail still runs")
	}
	require.Empty(t, stderr.String())
}

func TestBenchWithTopics(t *testing.T) {
	s := wiretest.Start(t, wiretest.Options{})
	runs := 0
	harness.Eventually(t, "records in most topics", func() error {
		got := at(t, s, "bench", "--topics 50 --clients 4 --duration 50ms")
		require.Equal(t, exitOK, got.code, got.stderr)
		require.Regexp(t, `(?m)^work +append, 100 bytes, 4 clients, pipeline 1, closed loop, 50 topics$`, got.stdout)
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
	for _, args := range []string{"--topics 50 --work produce", "--topic bench-1 --work read", "--topic bench-1", "--topic bench-1 --partition 0 --work produce"} {
		got := at(t, s, "bench", args+" --clients 2 --duration 20ms --json")
		require.Equal(t, exitOK, got.code, got.stderr)
	}
	require.Equal(t, exitOK, at(t, s, "topic create", "empty").code)
	requireFailure(t, s, "empty/0 is empty: append records before you read", at(t, s, "bench", "--topic empty --work read"))
}

func TestStatusShowsTopics(t *testing.T) {
	s := wiretest.Start(t, wiretest.Options{})
	require.NotContains(t, at(t, s, "status", "").stdout, "topics")
	require.Equal(t, exitOK, at(t, s, "topic create", "orders --partitions 2").code)
	require.Equal(t, exitOK, at(t, s, "append", "--topic orders k v").code)
	got := at(t, s, "status", "")
	require.Regexp(t, `
2 topics with 3 partitions; the busiest:
topic   records  bytes  records/s  bytes/s
orders  1        49     \d+\.\d +\d+
$`, got.stdout)
	lines(t, s, "a\nb\nc\nd\ne\nf\ng\nh\ni\nj\n", "topic create")
	require.Contains(t, at(t, s, "status", "").stdout, "\n12 topics with 13 partitions; the busiest:\n")

	c := wiretest.StartCluster(t, 2)
	require.Equal(t, exitOK, at(t, c.Nodes[1], "topic create", "orders").code)
	require.Contains(t, at(t, c.Nodes[1], "status", "").stdout, "\n\n2 topics with 2 partitions")
}

func TestListHidesReservedTopics(t *testing.T) {
	m := wiretest.StartMember(t)
	s := wiretest.Start(t, wiretest.Options{Member: m})
	kafka, err := kgo.NewClient(kgo.SeedBrokers(m.Addr().String()))
	require.NoError(t, err)
	defer kafka.Close()
	offsets := kadm.Offsets{}
	offsets.AddOffset("default", 0, 0, -1)
	require.NoError(t, kadm.NewClient(kafka).CommitAllOffsets(t.Context(), "g", offsets))
	require.Equal(t, ok("default\n"), at(t, s, "topic list", ""))
	require.Equal(t, ok("__consumer_offsets\ndefault\n"), at(t, s, "topic list", "--all"))
	requireFailure(t, s, "only the server may change", at(t, s, "topic delete", "__consumer_offsets --yes"))
}
