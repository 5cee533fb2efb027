package main

import (
	"bytes"
	"encoding/json"
	"fmt"
	"net"
	"os"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/net/wire"
	zueserver "github.com/zue-log/zue/server"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/tests/harness"
	"github.com/zue-log/zue/tests/harness/member"
	"github.com/zue-log/zue/tests/wiretest"
)

// startServer runs a server whose log has these values until the test ends.
func startServer(t testing.TB, values ...string) (port string, server *zueserver.Member) {
	t.Helper()
	return startServerIn(t, t.TempDir(), values...)
}

// startServerIn is startServer with a data directory.
func startServerIn(t testing.TB, dir string, values ...string) (port string, server *zueserver.Member) {
	t.Helper()
	server = member.Start(t, zueserver.MemberOptions{Dir: dir, Storage: storage.Options{Sync: storage.SyncNever()}})
	_, port, err := net.SplitHostPort(server.Addr().String())
	require.NoError(t, err)
	appendValues(t, port, values...)
	return port, server
}

func appendValues(t testing.TB, port string, values ...string) {
	t.Helper()
	for _, v := range values {
		require.Equal(t, exitOK, runCommand(t.Context(), nil, "append", "127.0.0.1", port, "-", v).code)
	}
}

// TestHintsOfOffsets checks the hints for offsets before the start and after the end of the log.
func TestHintsOfOffsets(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	log, err := storage.Open(dir, storage.Options{SegmentBytes: storage.MinSegmentBytes})
	require.NoError(t, err)
	for range 3 {
		_, err := log.Append(storage.Record{Value: make([]byte, storage.MinSegmentBytes)})
		require.NoError(t, err)
	}
	// Truncation removes a segment only after the log has finished it in the background.
	require.Eventually(t, func() bool {
		require.NoError(t, log.TruncatePrefix(3))
		return log.FirstOffset() > 0
	}, time.Minute, time.Millisecond)
	first := log.FirstOffset()
	require.NoError(t, log.Close())
	port, _ := startServerIn(t, dir, "d")
	empty, _ := startServer(t)
	removed := fmt.Sprintf("hint: this record was removed by retention or a trim; the log starts at offset %d\n", first)
	later := func(end int) string {
		return fmt.Sprintf("hint: committed records end before offset %d; to wait for more, run \"zue-client consume default --partition 0 --from %[1]d --follow\"\n", end)
	}
	for _, c := range []struct{ command, port, args, want string }{
		{"read", port, "0", removed},
		{"read", port, "4", later(4)},
		{"read", port, "18446744073709551615", later(4)},
		{"read", empty, "0", later(0)},
	} {
		t.Run(c.command+" "+c.args, func(t *testing.T) {
			got := runCommand(t.Context(), nil,
				append([]string{c.command, "127.0.0.1", c.port}, strings.Fields(c.args)...)...)
			require.Equal(t, exitFailed, got.code)
			require.Empty(t, got.stdout)
			require.Contains(t, got.stderr, "invalid_offset: ")
			require.True(t, strings.HasSuffix(got.stderr, c.want), got.stderr)
		})
	}
}

// If records were removed, consume continues with the first one that is left.
func TestRemovedRecordsAreSkipped(t *testing.T) {
	t.Parallel()
	s := wiretest.Start(t, wiretest.Options{Member: wiretest.StartCompacting(t)})
	for _, v := range []string{"a", "b", "c", "d"} {
		s.Append([]byte(v), []byte(v))
	}
	c, err := client.Dial(t.Context(), []string{s.Address()}, client.Options{})
	require.NoError(t, err)
	defer c.Close()
	tombstone, err := client.EncodeBatch([]client.Record{{Key: []byte("d")}}, batch.CodecNone)
	require.NoError(t, err)
	_, err = c.AppendBatch(t.Context(), tombstone)
	require.NoError(t, err)
	require.Equal(t, exitOK, at(t, s, "topic trim", "default --before 2 --yes").code)
	require.Equal(t, exitOK, at(t, s, "topic alter", "default cleanup.policy=compact delete.retention.ms=0").code)
	require.Equal(t, exitOK, at(t, s, "topic create", "filler cleanup.policy=compact").code)
	harness.Eventually(t, "the removal of the last two records", func() error {
		filler := at(t, s, "append", "--topic filler key "+strings.Repeat("v", 1<<20)) // only segments before a checkpoint are compacted
		require.Equal(t, exitOK, filler.code, filler.stderr)
		if _, err := c.Read(t.Context(), 4); !cli.IsCode(err, wire.CodeRecordNotFound) {
			return fmt.Errorf("read the tombstone: %v", err)
		}
		return nil
	})
	skipped := "zue-client: skipped offsets 0 to 1 of default/0: removed by retention or a trim\n"
	require.Equal(t, result{exitFailed, "c\n", skipped}, at(t, s, "consume", "default --follow --from 0 --count 1"))
	require.Equal(t, result{exitFailed, "c\n", skipped}, at(t, s, "consume", "default --from 0"))
	require.Equal(t, result{exitFailed, "", "zue-client: skipped offset 0 of default/0: removed by retention or a trim\n"},
		at(t, s, "consume", "default --from 0 --to 1"))
	require.Equal(t, ok("c\n"), at(t, s, "consume", "default"))
	require.Equal(t, ok("c\n"), at(t, s, "consume", "default --last 1"))
	require.Equal(t, ok(""), at(t, s, "consume", "default --from 3"))
	requireFailure(t, s, "hint: this record was removed by retention or a trim; the log starts at offset 2\n", at(t, s, "read", "1"))
	requireFailure(t, s, "record_not_found: ", at(t, s, "read", "3"))
	requireFailure(t, s, `hint: "zue-client consume --from" prints the next records`, at(t, s, "read", "3"))

	// consume does not hold back a record until the next one arrives, although the partition ends later.
	following := follow(t, s.Address(), "default")
	following.await("c\n")
	following.stop()
}

// closedPipe is standard output whose reader has gone.
type closedPipe struct{}

func (closedPipe) Write([]byte) (int, error) {
	return 0, &os.PathError{Op: "write", Path: "/dev/stdout", Err: syscall.EPIPE}
}

// TestClosedOutput checks that commands whose output goes to head end without a message.
func TestClosedOutput(t *testing.T) {
	t.Parallel()
	port, _ := startServer(t, "a", "b")
	for _, args := range []string{
		"read 0", "consume default", "consume default --follow", "consume default --group g", "status", "bench --workload read --clients 1 --duration 1ms",
	} {
		words := strings.Fields(args)
		words = harness.ClientArgs(words[0], "127.0.0.1:"+port, words[1:]...)
		var stderr bytes.Buffer
		require.Equal(t, cli.ExitPipe, run(t.Context(), words, nil, closedPipe{}, &stderr), "%s: %s", args, &stderr)
		require.Empty(t, stderr.String(), args)
	}
	require.Equal(t, ok("a\nb\n"), runCommand(t.Context(), nil, "consume", "default", "-g", "g", "-b", "127.0.0.1:"+port), "the group has committed no record")
}

func TestStatusCommand(t *testing.T) {
	t.Parallel()
	port, _ := startServer(t, "a", "b")
	got := runCommand(t.Context(), nil, "status", "--nodes", "127.0.0.1:"+port)
	require.Equal(t, exitOK, got.code, got.stderr)
	require.Regexp(t, `(?m)^server +127\.0\.0\.1:`+port+`$`, got.stdout)
	require.Regexp(t, `(?m)^role +standalone$`, got.stdout)
	require.Regexp(t, `(?m)^records +2; first offset 0, next offset 2$`, got.stdout)
	require.Regexp(t, `(?m)^sync +never: an acknowledged record survives a crash of the server`, got.stdout)
	got = runCommand(t.Context(), nil, "status", "--nodes", "127.0.0.1:"+port, "--json")
	var printed struct { // as for a cluster
		Leader int
		Nodes  []struct{ Status map[string]any }
	}
	require.NoError(t, json.Unmarshal([]byte(got.stdout), &printed))
	require.Equal(t, 1, printed.Leader)
	require.Len(t, printed.Nodes, 1)
	require.EqualValues(t, 2, printed.Nodes[0].Status["end_offset"])
	require.Equal(t, exitUsage, runCommand(t.Context(), nil, "status", "127.0.0.1").code)
}

func TestBenchCommand(t *testing.T) {
	t.Parallel()
	port, server := startServer(t)
	got := runCommand(t.Context(), nil, "bench", "--nodes", "127.0.0.1:"+port, "--workload", "read")
	require.Equal(t, exitFailed, got.code)
	require.Contains(t, got.stderr, "default/0 is empty")
	for _, args := range []string{
		"--clients 2 --pipeline 3", "--workload produce --clients 2 --pipeline 4", "--workload read --clients 2", "--rate 500 --clients 2",
		"--workload produce --rate 5000 --clients 1",
	} {
		before := server.Status().EndOffset
		args := append([]string{"bench", "--nodes", "127.0.0.1:" + port, "--duration", "100ms", "--json"},
			strings.Fields(args)...)
		got := runCommand(t.Context(), nil, args...)
		require.Equal(t, exitOK, got.code, got.stderr)
		var result struct {
			Operations uint64             `json:"operations"`
			Failed     uint64             `json:"failed"`
			Micros     map[string]float64 `json:"latency_us"`
		}
		require.NoError(t, json.Unmarshal([]byte(got.stdout), &result), got.stdout)
		require.Positive(t, result.Operations, args)
		require.Zero(t, result.Failed)
		require.Positive(t, result.Micros["p99.9"])
		if !strings.Contains(strings.Join(args, " "), "read") {
			require.Equal(t, result.Operations, server.Status().EndOffset-before)
		}
	}
	got = runCommand(t.Context(), nil, "bench", "--nodes", "127.0.0.1:"+port, "--duration", "50ms", "--clients", "1")
	require.Regexp(t, `(?m)^throughput +\d+ records/s`, got.stdout)
	got = runCommand(t.Context(), nil, "bench", "--nodes", "127.0.0.1:"+port, "--workload", "dance", "--clients", "0")
	require.Equal(t, exitUsage, got.code)
	require.Contains(t, got.stderr,
		"--workload dance: must be append, produce or read; --clients 0: must be at least 1\n")
}
