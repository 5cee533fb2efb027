//go:build faults

package replication

import (
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/tests/harness"
)

// newSmallCluster starts three nodes, each with a disk that has 16 MiB.
func newSmallCluster(t *testing.T, flags ...string) *cluster {
	t.Helper()
	c := newCluster(t, 3, "", append(flags, "--segment-size", "1MiB", "--clean-interval", "1s")...)
	for _, n := range c.nodes {
		n.Kill()
	}
	for _, n := range c.nodes {
		time.Sleep(time.Second / 3) // so that the cleaners run at different times, as on different machines
		n.StartOnDisk("16m")
	}
	c.waitHealthy()
	return c
}

// The files of a node with one record take less than 4 MB.
func TestNewNodesAreSmall(t *testing.T) {
	t.Parallel()
	for _, c := range []*cluster{newCluster(t, 1, ""), newCluster(t, 3, "", "--segment-age", "1h")} {
		for _, n := range c.nodes {
			n.Start()
		}
		c.waitHealthy()
		c.eventually("an append", func() error {
			_, err := c.dial().Append(t.Context(), nil, []byte("a"))
			return err
		})
		c.waitEqual()
		for _, n := range c.nodes {
			used, err := n.usedSpace()
			require.NoError(t, err)
			require.Less(t, used, int64(4_000_000))
		}
	}
}

// useReserve commits offsets on full disks, until that is refused, too.
func (c *cluster) useReserve() {
	commits := 0
	c.eventually("a commit, and then a refusal", func() error {
		k := dialAnonymous(c.leader())
		defer k.close()
		for ; ; commits++ {
			a := k.ask(commit(fmt.Sprint("group", commits), 1, 4000)).(*kmsg.OffsetCommitResponse)
			if k.err != nil {
				return k.err
			}
			err := kerr.ErrorForCode(a.Topics[0].Partitions[0].ErrorCode)
			if err != nil && commits == 0 {
				return err
			}
			if err != nil {
				c.t.Logf("after %d commits: %v", commits, err)
				return nil
			}
		}
	})
}

// Disks of the same size fill at the same time, here faster than the cleaner runs. No node may fail, because only a
// working cluster can remove records. Trimming one topic frees space, although each segment also has records of another
// one.
func TestAllDisksFill(t *testing.T) {
	t.Parallel()
	c := newSmallCluster(t)
	cl := c.dial()
	require.NoError(t, cl.CreateTopics(t.Context(), 1, "large", "t-wide"))
	topic, err := cl.Topic(t.Context(), "large")
	require.NoError(t, err)
	large, value := topic.Partitions()[0], make([]byte, 50_000)
	var refusal *wire.Error
	c.eventually("full disks", func() error {
		for {
			for _, p := range []*client.Partition{large, large, &cl.Partition} {
				if _, err := p.Append(t.Context(), nil, value); errors.As(err, &refusal) && refusal.Code == wire.CodeLogFull {
					return nil
				} else if err != nil {
					return err // on a slow machine, the leader may change
				}
			}
		}
	})
	require.Contains(t, refusal.Message, "zue-client topic trim")
	c.useReserve()
	c.eventually("trimming", func() error {
		end, err := large.EndOffset(t.Context())
		if err == nil {
			_, err = large.Trim(t.Context(), end)
		}
		return err
	})
	for range 40 {
		c.eventually("an append", func() error {
			_, err := cl.Append(t.Context(), nil, value)
			return err
		})
	}
	c.waitHealthy()
	c.waitEqual()
}

// Commits that overwrite each other continue for ever, because the cleaner removes the old ones at once. These are far
// more than the reserve.
func TestCommitsOnFullDisks(t *testing.T) {
	t.Parallel()
	c := newSmallCluster(t)
	cl := c.dial()
	require.NoError(t, cl.CreateTopics(t.Context(), 1, "t-wide"))
	c.eventually("full disks", func() error {
		for {
			if _, err := cl.Append(t.Context(), nil, make([]byte, 50_000)); codeOf(err) == wire.CodeLogFull {
				return nil
			} else if err != nil {
				return err // on a slow machine, the leader may change
			}
		}
	})
	for left := 1500; left > 0; {
		before := left
		c.eventually("further commits", func() error {
			k := dialAnonymous(c.leader())
			defer k.close()
			for ; left > 0; left-- {
				a := k.ask(commit("group", 1, 4000)).(*kmsg.OffsetCommitResponse)
				if k.err != nil || a.Topics[0].Partitions[0].ErrorCode != 0 {
					break
				}
			}
			if left == before {
				return fmt.Errorf("%d are left", left)
			}
			return nil
		})
	}
	c.waitHealthy()
}

// Changes of topics are entries, too. They have used up the space for removing records, and all nodes have failed.
func TestChangesOnFullDisks(t *testing.T) {
	t.Parallel()
	s, ctx := besiege(t, newSmallCluster), t.Context()
	untilFull := func(what string, do func() error) {
		s.eventually("a refusal of "+what, func() error {
			for {
				var refusal *wire.Error
				if err := do(); errors.As(err, &refusal) && refusal.Code == wire.CodeLogFull {
					return nil
				} else if err != nil {
					return err // on a slow machine, the leader may change
				}
			}
		})
	}
	names := make([]string, 100)
	for i := range names {
		names[i] = fmt.Sprintf("own%0246d", i)
	}
	hostile, records, value := s.connectAs(hostileUser, password), s.honest.Partitions()[0], make([]byte, 50_000)
	require.NoError(t, hostile.CreateTopics(ctx, 1, names...))
	appendOne := func() error {
		_, err := records.Append(ctx, nil, value)
		return err
	}
	untilFull("appends", appendOne)
	n := 0
	untilFull("new topics", func() error {
		n++
		return s.root.CreateTopics(ctx, 1, fmt.Sprint("new", n))
	})
	untilFull("settings", func() error {
		n++
		return hostile.AlterTopics(ctx, client.Settings{"retention.ms": fmt.Sprint(1e9 + int64(n))}, names...)
	})
	s.eventually("trimming", func() error {
		end, err := records.EndOffset(ctx)
		if err == nil {
			_, err = records.Via(s.root).Trim(ctx, end)
		}
		return err
	})
	s.eventually("an append", appendOne)
}

// Another program takes the whole disks. The space that the logs have allocated suffices for commits of offsets, and
// for the abort of a transaction that could not begin.
func TestDisksFilledByAnotherProgram(t *testing.T) {
	t.Parallel()
	c := newSmallCluster(t)
	require.NoError(t, c.dial().CreateTopics(t.Context(), 1, "t-wide"))
	p := c.newTransactor("idle", time.Hour)
	c.waitEqual()
	for _, n := range c.nodes {
		n.FillDisk(0)
	}
	c.eventually("a refusal", func() error {
		if _, err := c.leader().client().Append(t.Context(), nil, nil); codeOf(err) != wire.CodeLogFull {
			return fmt.Errorf("the append ends with %v", err)
		}
		return nil
	})
	require.NoError(t, p.end(false))
	c.useReserve()
	c.waitHealthy()
}

// A node whose disk is full stops and logs the reason, while the other nodes continue. It starts again when there is
// space.
func TestFullDisk(t *testing.T) {
	t.Parallel()
	withLoad(t, 3, noElections, func(c *cluster, l *load) {
		full := c.nodes[c.leader().ID%3]
		full.Kill()
		full.StartOnDisk("1m")
		c.waitHealthy()
		l.appendAll(numbered(strings.Repeat("f", 10_000), 300)...)
		select {
		case <-full.Done:
		case <-time.After(clusterTimeout):
			t.Fatal("the node is still running although its disk is full")
		}
		require.Equal(t, 1, full.Cmd.ProcessState.ExitCode())
		require.Contains(t, full.Log.String(), "no space left on device")
		full.Process = nil
		l.waitAppends(200)
		full.Start()
		c.waitHealthy()
	}, "--segment-size", "64KiB")
}

func TestTransactionsOnFullDisks(t *testing.T) {
	t.Parallel()
	c := newSmallCluster(t)
	cl := c.dial()
	require.NoError(t, cl.CreateTopics(t.Context(), 1, "large", "t-wide"))
	large, err := cl.Topic(t.Context(), "large")
	require.NoError(t, err)
	abandoned, fenced, committed := c.newTransactor("a", 10*time.Second), c.newTransactor("f", time.Hour), c.newTransactor("c", time.Hour)
	for _, p := range []*transactor{abandoned, fenced, committed} {
		require.NoError(t, p.send("default", 1, p.name))
	}
	c.eventually("full disks", func() error {
		for {
			if _, err := large.Partitions()[0].Append(t.Context(), nil, make([]byte, 50_000)); err != nil && codeOf(err) == wire.CodeLogFull {
				return nil
			} else if err != nil {
				return err
			}
		}
	})
	c.useReserve()
	k := dialAnonymous(c.leader())
	defer k.close()
	for i := range 10_000 { // while the cleaners rewrite segments, which changes the free space
		k.ask(commit(fmt.Sprint("late", i), 1, 4000))
	}
	require.NoError(t, committed.end(true))
	committed.epoch--
	require.NoError(t, committed.end(true), "a retry")
	c.newTransactor("f", time.Hour)
	c.requireCommitted("c")
}

// A server converts the storage library's log only if its disk has space for a second copy.
func TestConversionNeedsFreeSpace(t *testing.T) {
	t.Parallel()
	original := t.TempDir()
	log, err := storage.Open(original, storage.Options{SegmentBytes: 1 << 20})
	require.NoError(t, err)
	for range 100 {
		_, err := log.Append(storage.Record{Value: []byte(strings.Repeat("v", 100_000))})
		require.NoError(t, err)
	}
	require.NoError(t, log.Close())

	for size, want := range map[string]string{
		"16m": "converting it needs .* of free space", "32m": "the log is converted",
	} {
		n := harness.NewNode(t, 1, "--segment-size", "1MiB")
		n.StartOnDisk(size, "sh", "-c", `cp -r "$1"/. "$2" && shift 2 && exec "$@"`, "sh", original, n.Dir)
		n.Await(want)
		n.Kill()
	}
}
