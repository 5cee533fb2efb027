package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/client/zue-client/internal/records"
	"github.com/zue-log/zue/net/wire"
	zueserver "github.com/zue-log/zue/server"
	"github.com/zue-log/zue/tests/harness"
	"github.com/zue-log/zue/tests/harness/member"
	"github.com/zue-log/zue/tests/wiretest"
)

// follower is a running "consume --follow".
type follower struct {
	t              *testing.T
	stdout, stderr harness.Output
	interrupt      context.CancelFunc
	code           chan int
}

func follow(t *testing.T, address, args string) *follower {
	ctx, interrupt := context.WithCancel(t.Context())
	f := &follower{t: t, interrupt: interrupt, code: make(chan int, 1)}
	go func() {
		f.code <- run(ctx, harness.ClientArgs("consume --follow", address, strings.Fields(args)...), nil,
			&f.stdout, &f.stderr)
	}()
	return f
}

// await waits until the output is as long as want, and compares them.
func (f *follower) await(want string) {
	f.t.Helper()
	require.Eventually(f.t, func() bool { return len(f.stdout.String()) >= len(want) || len(f.code) > 0 }, time.Minute,
		time.Millisecond)
	require.Equal(f.t, want, f.stdout.String(), f.stderr.String())
}

// stop presses Ctrl-C.
func (f *follower) stop() {
	f.interrupt()
	require.Equal(f.t, exitOK, <-f.code, f.stderr.String())
	require.Empty(f.t, f.stderr.String())
}

func TestConsumeSelectsRecords(t *testing.T) {
	t.Parallel()
	s := wiretest.Start(t, wiretest.Options{})
	require.Equal(t, exitOK, at(t, s, "append", "k plain").code) // in an entry without a table
	require.Equal(t, exitOK, at(t, s, "topic create", "orders -p 3").code)
	require.Equal(t, exitOK, at(t, s, "topic create", "deleted").code)
	for _, r := range []struct {
		topic, key, value string
		partition, day    int
	}{
		{"orders", "17", "a", 2, 1}, {"orders", "18", "b", 0, 9}, {"default", "17", "c", 0, 3}, {"deleted", "17", "x", 0, 3},
		{"orders", "17", "d", 0, 4}, {"orders", "", "e", 2, 5}, {"orders", "18", "f", 0, 2},
	} {
		line := fmt.Sprintf(`{"key":%q,"value":%q,"partition":%d,"timestamp":"2026-01-0%dT00:00:00Z"}`, r.key, r.value,
			r.partition, r.day)
		require.Equal(t, exitOK, lines(t, s, line, "produce", r.topic, "--json").code)
	}
	require.Equal(t, exitOK, at(t, s, "topic delete", "deleted -y").code)
	for args, want := range map[string]string{
		"orders":                              "a b d e f",
		"orders default orders":               "plain a b c d e f",
		"--all":                               "plain a b c d e f",
		"--all --last 4":                      "c d e f",
		"--all --from 2 --to 4":               "b c",
		"orders -p 2,1":                       "a e",
		"orders -p 0 --from 1":                "d f",
		"orders -p 0 --from 1 --to 2":         "d",
		"orders -p 0 --from 3":                "",
		"orders --from 0 -n 2":                "a b",
		"orders -n 0":                         "",
		"orders --last 3":                     "d e f",
		"orders --last 3 -n 1":                "d",
		"orders --last 0":                     "",
		"orders --last 99":                    "a b d e f",
		"orders default --key 17":             "a c d",
		"orders default --key 17 --last 2":    "c d",
		"orders --key= ":                      "e",
		"orders --since 2026-01-04T00:00:00Z": "b d e",
		"orders --until 2026-01-04T00:00:00Z": "a f",
		"orders default --since 1h":           "plain",
		"orders -p 2 -f %t/%p@%o:%k\\n":       "orders/2@0:17 orders/2@1:",
	} {
		got := at(t, s, "consume", args)
		require.Equal(t, result{exitOK, want, ""},
			result{got.code, strings.Join(strings.Fields(got.stdout), " "), got.stderr}, args)
	}
	requireFailure(t, s, "--from 4: orders/0 ends at offset 3", at(t, s, "consume", "orders -p 0 --from 4"))
	requireFailure(t, s, `topic "orders" has no partition 3`, at(t, s, "consume", "orders -p 3"))
	requireFailure(t, s, `topic "lost" does not exist`, at(t, s, "consume", "orders lost"))
	for args, want := range map[string]string{
		"": "needs either topics or --all", "--all orders": "needs either", "orders --from 1": "need one topic and one --partition",
		"orders -F --until 1h": "--follow and --until cannot", "orders -g g -k 1": "--group and --key cannot", "orders -J -f %v": "--json and --format cannot",
		"orders -f %x": "%x is not a placeholder", "orders --since noon": "--since noon: must be a time", "orders --since 1h --until 2h": "must not be before",
		"orders --from 2 --to 1": "must not be less", "orders --last -1": "must be a whole number, 0 or more",
	} {
		got := at(t, s, "consume", args)
		require.Equal(t, exitUsage, got.code, args)
		require.Contains(t, got.stderr, want)
	}

	require.Equal(t, ok("d\n"), at(t, s, "get", "orders 17"), "the key is in two partitions")
	require.Equal(t, ok("a"), at(t, s, "get", "orders 17 -p 2 -f %v"))
	requireFailure(t, s, `topic "orders" has no record with key "19"`, at(t, s, "get", "orders 19"))
	require.Equal(t, exitOK, at(t, s, "produce", "orders --key 17 --tombstone -p 1").code)
	requireFailure(t, s, `key "17" was deleted: offset 0 of orders/1 is a tombstone`, at(t, s, "get", "orders 17 -p 1"))
}

// The order holds across segments and fetches, also for a consumer that follows while the records arrive.
func TestConsumeKeepsTheOrderOfAppends(t *testing.T) {
	t.Parallel()
	s := wiretest.Start(t, wiretest.Options{})
	require.Equal(t, exitOK, lines(t, s, "a\nb\nother\n", "topic create", "--stdin", "-p", "60").code)
	c, err := client.Dial(t.Context(), []string{s.Address()}, client.Options{})
	require.NoError(t, err)
	defer c.Close()
	var topics []*client.Topic
	for _, name := range []string{"default", "a", "b", "other"} {
		topic, err := c.Topic(t.Context(), name)
		require.NoError(t, err)
		topics = append(topics, topic)
	}
	following := follow(t, s.Address(), "default a b -f %k,")
	var want []string
	for i := range 4000 {
		topic, key := topics[rand.IntN(min(1+i/20, len(topics)))], fmt.Sprint(i, ",")
		_, _, err := topic.Append(t.Context(), fmt.Append(nil, i), make([]byte, rand.IntN(2000)))
		require.NoError(t, err)
		if topic.Name() != "other" {
			want = append(want, key)
		}
	}
	following.await(strings.Join(want, ""))
	following.stop()
	require.Equal(t, ok(strings.Join(want, "")), at(t, s, "consume", "default a b -f %k,"))
	require.Equal(t, ok(strings.Join(want[len(want)-500:], "")), at(t, s, "consume", "default a b -f %k, --last 500"))
	require.Equal(t, ok("0"), at(t, s, "get", "default 0 -f %k"))
}

func TestFollow(t *testing.T) {
	t.Parallel() // it waits until consume looks for new partitions
	s := wiretest.Start(t, wiretest.Options{})
	require.Equal(t, exitOK, at(t, s, "topic create", "orders").code)
	require.Equal(t, exitOK, at(t, s, "produce", "orders").code)
	following := follow(t, s.Address(), "orders --last 1")
	following.await("3\n")
	require.Equal(t, exitOK, at(t, s, "topic alter", "orders -p 2").code)
	require.Equal(t, exitOK, lines(t, s, "4\n", "produce", "orders", "-p", "1").code)
	following.await("3\n4\n")
	require.Equal(t, exitOK, at(t, s, "topic delete", "orders --yes").code)
	require.Equal(t, exitFailed, <-following.code)
	require.Regexp(t, `of orders/\d from .*: unknown_topic: unknown topic or partition\n`, following.stderr.String())
}

// Without --follow, consume does not wait for ever for a server that is gone.
func TestConsumeGivesUp(t *testing.T) {
	t.Parallel()
	s := wiretest.Start(t, wiretest.Options{Script: func(_ int, f wire.Frame) *wiretest.Action {
		if f.Type == wire.TypeFetchRequest {
			return &wiretest.Action{Hang: true}
		}
		return nil
	}})
	s.Append(nil, []byte("v"))
	requireFailure(t, s, "no response for 5s: ", at(t, s, "consume", "default --timeout 5s"))
}

// After "consume --follow | head", the shell waits for consume, which must not wait for another record.
func TestFollowEndsWithItsReader(t *testing.T) {
	t.Parallel()
	s := wiretest.Start(t, wiretest.Options{})
	s.Append(nil, []byte("v"))
	out, stdout, err := os.Pipe()
	require.NoError(t, err)
	defer stdout.Close()
	var stderr strings.Builder
	ended := make(chan int)
	go func() {
		ended <- run(t.Context(), harness.ClientArgs("consume default -F", s.Address()), nil, stdout, &stderr)
	}()
	_, err = io.ReadFull(out, make([]byte, 2))
	require.NoError(t, err)
	require.NoError(t, out.Close())
	require.Equal(t, cli.ExitPipe, <-ended)
	require.Empty(t, stderr.String())
}

// BenchmarkLines produces and consumes lines of 100 bytes. The server is in the same process.
func BenchmarkLines(b *testing.B) {
	port, _ := startServer(b)
	input := strings.Repeat(strings.Repeat("x", 99)+"\n", 100_000)
	for _, command := range []string{"produce default", "consume default --count 100000"} {
		b.Run(command[:7], func(b *testing.B) {
			b.ReportAllocs()
			b.SetBytes(int64(len(input)))
			for b.Loop() {
				require.Equal(b, exitOK, run(b.Context(), harness.ClientArgs(command, "127.0.0.1:"+port), strings.NewReader(input), io.Discard, os.Stderr))
			}
		})
	}
}

// heldOutput is standard output whose first write calls a function.
type heldOutput struct {
	strings.Builder
	first func()
}

func (w *heldOutput) Write(b []byte) (int, error) {
	if first := w.first; first != nil {
		w.first = nil
		first()
	}
	return w.Builder.Write(b)
}

// Compaction may replace records that consume has not read yet by records after the end at which it would stop.
func TestConsumeDuringCompaction(t *testing.T) {
	t.Parallel()
	t.Run("all", func(t *testing.T) { testConsumeDuringCompaction(t) })
	t.Run("last", func(t *testing.T) { testConsumeDuringCompaction(t, "--last", "8") })
}

func testConsumeDuringCompaction(t *testing.T, flags ...string) {
	t.Parallel()
	s := wiretest.Start(t, wiretest.Options{Member: wiretest.StartCompacting(t)})
	require.Equal(t, exitOK, lines(t, s, "table\nfiller\n", "topic create", "--stdin", "cleanup.policy=compact").code)
	const keys = 8 // more than two fetches
	require.Equal(t, exitOK, lines(t, s, strings.ReplaceAll(numbers(keys), "\n", ":"+strings.Repeat("v", records.FetchBytes/2)+"\n"), "produce", "table", "-K", ":").code)
	stdout := &heldOutput{first: func() {
		require.Equal(t, exitOK, lines(t, s, "new\n", "produce", "table", "--key", fmt.Sprint(keys)).code)
		harness.Eventually(t, "the removal of the old record", func() error {
			require.Equal(t, exitOK, at(t, s, "append", "--topic filler key "+strings.Repeat("v", 1<<20)).code) // only segments before a checkpoint are compacted
			require.Equal(t, exitOK, at(t, s, "topic alter", "table max.compaction.lag.ms=1").code)
			if got := at(t, s, "read", fmt.Sprint("--topic table ", keys-1)); got.code == exitOK {
				return errors.New("it is still there")
			}
			return nil
		})
	}}
	require.Equal(t, exitOK,
		run(t.Context(), harness.ClientArgs(`consume table -f %k\n`, s.Address(), flags...), nil, stdout, os.Stderr))
	require.Equal(t, numbers(keys), stdout.String())
}

// After a restore, the offsets belong to other records.
func TestFollowNoticesAnotherCluster(t *testing.T) {
	t.Parallel()
	port, first := startServer(t, "a")
	following := follow(t, "127.0.0.1:"+port, "default")
	following.await("a\n")
	require.NoError(t, first.Stop(t.Context()))
	l, err := net.Listen("tcp", "127.0.0.1:"+port)
	require.NoError(t, err)
	member.Start(t, zueserver.MemberOptions{Listener: l.(zueserver.Listener)})
	appendValues(t, port, "b", "c")
	require.Eventually(t, func() bool { return len(following.code) > 0 || following.stdout.String() != "a\n" },
		time.Minute, time.Millisecond)
	require.Equal(t, "a\n", following.stdout.String())
	require.Equal(t, exitFailed, <-following.code)
	require.Contains(t, following.stderr.String(), "was restored or replaced")
}

// The cluster may also be restored while consume waits for a slow reader.
func TestConsumeNoticesAnotherCluster(t *testing.T) {
	t.Parallel()
	values := func(text string) []string {
		return slices.Repeat([]string{strings.Repeat(text, records.FetchBytes/2)}, 8)
	} // more than two fetches
	port, first := startServer(t, values("a")...)
	stdout := &heldOutput{first: func() {
		require.NoError(t, first.Stop(t.Context()))
		l, err := net.Listen("tcp", "127.0.0.1:"+port)
		require.NoError(t, err)
		member.Start(t, zueserver.MemberOptions{Listener: l.(zueserver.Listener)})
		appendValues(t, port, values("b")...)
	}}
	var stderr strings.Builder
	require.Equal(t, exitFailed,
		run(t.Context(), harness.ClientArgs("consume default", "127.0.0.1:"+port), nil, stdout, &stderr))
	require.Contains(t, stderr.String(), "was restored or replaced")
	require.Zero(t, strings.Count(stdout.String(), "b"))
}

func TestInterruptEndsConsumeWithBlockedOutput(t *testing.T) {
	t.Parallel()
	port, _ := startServer(t)
	appendValues(t, port, "unread")
	ctx, interrupt := context.WithCancel(t.Context())
	defer interrupt()
	reader, stdout := io.Pipe()
	defer reader.Close()
	go func() {
		_, _ = reader.Read(make([]byte, 1)) // the write has begun, and never ends
		interrupt()
	}()
	var stderr strings.Builder
	code := run(ctx, []string{"consume", "default", "--follow", "--group", "g", "--nodes", "127.0.0.1:" + port}, nil,
		stdout, &stderr)
	require.Equal(t, exitFailed, code)
	require.Contains(t, stderr.String(), "standard output was blocked")
	require.Equal(t, ok("unread\n"), runOn(t, port)("", "consume default --group g"), "the record was not committed")
}

func TestConsumeSearch(t *testing.T) {
	t.Parallel()
	s := wiretest.Start(t, wiretest.Options{})
	for _, record := range []string{"1 Notebook", "book pen", "3 ink"} {
		require.Equal(t, exitOK, at(t, s, "append", record).code)
	}
	require.Equal(t, ok("Notebook\npen\n"), at(t, s, "consume", "default --search BOOK"))
	require.Equal(t, ok("pen\n"), at(t, s, "consume", "default --search book --last 1"))
	require.Equal(t, ok(""), at(t, s, "consume", "default --search paper"))
	// A group would commit the offsets of the records that the search has skipped.
	for _, args := range []string{"book --group g", "", strings.Repeat("x", 20_000)} {
		require.Equal(t, exitUsage, at(t, s, "consume", "default --search="+args).code)
	}
}

func TestConsumeFilter(t *testing.T) {
	t.Parallel()
	s := wiretest.Start(t, wiretest.Options{})
	const small, large, gift = `{"total":5}`, `{"total":100.5}`, `{"total":200,"note":"gift"}`
	for _, record := range []string{"1 " + small, "2 " + large, "3 " + strings.Repeat("a", 100<<10), "4 " + gift} {
		require.Equal(t, exitOK, at(t, s, "append", record).code)
	}
	for args, want := range map[string]string{
		`default --filter value.total>100`:               large + "\n" + gift + "\n",
		`--all --filter value.total>100 --follow -n 1`:   large + "\n",
		`default --filter value.total<200 --last 1`:      large + "\n",
		`default --filter value.total>100 --search gift`: gift + "\n",
		`default --filter key=="1"`:                      small + "\n",
		`default --filter offset>10`:                     "",
	} {
		require.Equal(t, ok(want), at(t, s, "consume", args), args)
	}

	for _, flags := range []string{"", " --last 2"} {
		got := at(t, s, "consume", "default --filter value.totl>100"+flags)
		requireFailure(t, s, "--filter failed on every record: no such key: totl", got)
		got = at(t, s, "consume", "default --filter value.total>1000"+flags)
		require.Equal(t, exitOK, got.code)
		require.Contains(t, got.stderr, "--filter failed on at least one: ")
	}

	got := at(t, s, "consume", `default --filter key!="3"||value.matches("a{1000}b")`)
	require.Equal(t, exitFailed, got.code)
	require.Equal(t, small+"\n"+large+"\n", got.stdout)
	require.Contains(t, got.stderr, "offset 2 of default/0: the filter exceeds its limit")

	// A group would commit the offsets of the records that the filter has skipped.
	for _, args := range []string{"true --group g", "", "total>3"} {
		require.Equal(t, exitUsage, at(t, s, "consume", "default --filter="+args).code)
	}
}

func TestMistypedTopic(t *testing.T) {
	t.Parallel()
	s := wiretest.Start(t, wiretest.Options{})
	for _, name := range []string{"package", "packages", "ab"} {
		require.Equal(t, exitOK, at(t, s, "topic create", name).code)
	}
	for _, command := range []string{"consume", "consume --group g", "topic describe"} {
		for _, typed := range []string{"pakages", "PACKAGES"} {
			requireFailure(t, s, `does not exist; did you mean "packages"?`, at(t, s, command, typed))
		}
		requireFailure(t, s, "does not exist\n", at(t, s, command, "xy"))
	}
}
