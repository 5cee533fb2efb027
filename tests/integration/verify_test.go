package integration

import (
	"bytes"
	"fmt"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/tests/harness"
)

// grow starts a server with the authenticate dir, adds two nodes, and returns all three.
func grow(t *testing.T, dir string, flags ...string) []*server {
	nodes := []*server{startServer(t, dir, flags...)}
	for _, id := range []int{7, 8} {
		n := startServer(t, t.TempDir(), append([]string{"--join", fmt.Sprint(id)}, flags...)...)
		nodes[0].add(id, n)
		nodes = append(nodes, n)
	}
	return nodes
}

// forge restarts a server with another value in place of the record with this value, or without the record if other is
// empty. The record must be alone in its batch, and in a cleaned segment. All checksums and chains stay valid.
func (s *server) forge(value, other string) {
	t := s.t
	s.Stop()
	log, err := storage.Open(s.Dir, storage.Options{ManualCommit: true})
	require.NoError(t, err)
	found := 0
	for _, segment := range log.Sealed() {
		if !segment.Cleaned {
			continue
		}
		require.NoError(t, log.Clean(segment.StartLogPos.Index, segment.EndLogPos.Index, func(_ uint64, _ batch.Row, body []byte) ([]byte, error) {
			if !bytes.Contains(body, []byte(value)) {
				return body, nil
			}
			if found++; other == "" {
				return nil, nil
			}
			return bytes.Replace(body, []byte(value), []byte(other), 1), nil
		}))
	}
	require.NoError(t, log.Close())
	require.Equal(t, 1, found)
	s.Start()
	s.await("voters are in sync", "status")
}

// requireSame waits until "cluster verify" prints this range of offsets for all nodes. It must never find a difference.
func (s *server) requireSame(offsets string, args ...string) {
	s.t.Helper()
	r := s.await("DIFFER|^the same: nodes 1, 7, 8, at global offsets "+offsets, "cluster verify", args...)
	require.Zero(s.t, r.Code, r.Stdout)
}

// requireDifferent waits until "cluster verify" has compared all nodes. Its output must match a pattern.
func (s *server) requireDifferent(pattern string, args ...string) {
	s.t.Helper()
	r := s.await(`nodes 1, 7, 8|"nodes":\[1,7,8]`, "cluster verify", args...)
	require.Regexp(s.t, pattern, r.Stdout)
	require.Equal(s.t, 1, r.Code)
}

func runServer(t *testing.T, args ...string) {
	out, err := exec.Command(harness.Server, args...).CombinedOutput()
	require.NoError(t, err, "%s", out)
}

// After each command that builds a log, verify compares the old records, and finds a node on which one differs.
func TestVerifyAfterRebuild(t *testing.T) {
	t.Parallel()
	single := func(t *testing.T) string {
		s := startServer(t, t.TempDir())
		for i := range 3 {
			s.append("-", fmt.Sprint("old record ", i))
		}
		s.Stop()
		return s.Dir
	}
	for name, build := range map[string]func(t *testing.T, dir string) string{
		"restore": func(t *testing.T, dir string) string {
			restored := filepath.Join(t.TempDir(), "restored")
			runServer(t, "restore", dir, restored)
			return restored
		},
		"recover": func(t *testing.T, dir string) string {
			for _, n := range grow(t, dir) {
				n.Kill()
			}
			runServer(t, "recover", dir, "--yes")
			return dir
		},
		"salvage": func(t *testing.T, dir string) string {
			damage(t, dir, "old record 0")
			runServer(t, "salvage", dir, "--yes")
			return dir
		},
	} {
		t.Run(name, func(t *testing.T) {
			nodes := grow(t, build(t, single(t)))
			s := nodes[0]
			s.requireSame("0 to 2\n$")
			s.append("-", "new record")
			s.requireSame("0 to 3\n$")
			nodes[2].forge("old record 1", "OLD record 1")
			s.requireDifferent("^nodes 1, 7, 8 DIFFER at global offset 1\n  node 1: topic default, partition 0, offset 1, hash ")
			s.requireSame("2 to 3\n$", "--from", "2")
		})
	}
}

// A node may be missing only dead records.
func TestVerifyMissingRecords(t *testing.T) {
	t.Parallel()
	s := startServer(t, t.TempDir())
	s.client("topic create", "accounts", "cleanup.policy=compact")
	s.client("topic create", "events")
	s.client("topic create", "gone")
	for _, r := range [][]string{
		{"accounts", "a", "only value"}, {"events", "-", "trimmed event"}, {"events", "k", "live event"}, {"events", "k", "next event"},
		{"accounts", "b", "overwritten value"}, {"gone", "-", "deleted record"},
	} {
		s.client("append", "--topic", r[0], r[1], r[2])
	}
	s.Stop()
	restored := filepath.Join(t.TempDir(), "restored")
	runServer(t, "restore", s.Dir, restored)
	nodes := grow(t, restored, "--clean-interval", "24h")
	s = nodes[0]
	s.client("append", "--topic", "accounts", "b", "newest value")
	s.client("topic trim", "events", "--before", "1", "--yes")
	s.client("topic delete", "gone", "--yes")
	for _, dead := range []string{"trimmed event", "overwritten value", "deleted record"} {
		nodes[1].forge(dead, "")
	}
	// No node serves the other two dead records, so they are not counted.
	s.requireSame("0 to 6, except for 1 deleted or overwritten record that")

	nodes[1].forge("only value", "")
	s.requireDifferent("DIFFER at global offset 0\n  node 1: topic accounts, partition 0, offset 0, hash \\w+\n  node 7: no record\n")
	nodes[2].forge("live event", "")
	s.requireDifferent(`^{"same":false,.*"offset":2,"records":.*{"node":8,"missing":true`, "--from", "1", "--json")
}

// The nodes compact, expire and abort records at different times, and one copies a cleaned log.
func TestVerifyCleanedLogs(t *testing.T) {
	t.Parallel()
	nodes := grow(t, t.TempDir(), "--segment-size", "1MiB", "--clean-interval", "100ms")
	s, lazy := nodes[0], nodes[2]
	lazy.Stop()
	lazy.Flags = append(lazy.Flags, "--clean-interval", "24h")
	lazy.Start()
	s.client("topic create", "accounts", "cleanup.policy=compact")
	s.client("topic create", "events", "retention.bytes=100000")
	s.client("append", "--topic", "accounts", "first", "first value")
	// Wait for the leader's link to the restarted node, which would otherwise get entries that are cleaned already.
	s.requireSame(`0 to 0\b`)
	transactor := s.kafka(kgo.TransactionalID("billing"), kgo.ProducerBatchCompression(kgo.NoCompression()))
	for i := range 40 { // 8 segments, because the newest three or four are not cleaned
		value := []byte(strings.Repeat("v", 100_000))
		require.NoError(t, transactor.BeginTransaction())
		require.NoError(t, transactor.ProduceSync(t.Context(), &kgo.Record{
			Topic: "accounts", Key: []byte{byte(i % 3)}, Value: value,
		},
			&kgo.Record{Topic: "events", Value: value}).FirstErr())
		require.NoError(t, transactor.EndTransaction(t.Context(), i%5 != 0))
		s.commit("billing", "events", int64(i))
	}
	s.requireSame(`0 to \d+, except for \d+ `)

	copier := nodes[1]
	copier.Stop()
	copier.Wipe()
	copier.Start()
	s.await("3 of 3 voters are in sync", "status")
	s.requireSame(`0 to`)
	copier.forge("first value", "FIRST value")
	s.requireDifferent("^nodes 1, 7, 8 DIFFER at global offset 0\n")
}
