//go:build faults

package replication

import (
	"errors"
	"fmt"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/inspect"
	"github.com/zue-log/zue/storage/vfs"
	"github.com/zue-log/zue/tests/harness"
)

// The positions of a byte in an entry's header, and of one in its body.
const inHeader, inBody = 20, 65

// newest returns the entry with records that has n later ones.
func (f files) newest(n int) inspect.EntryItem {
	data := slices.DeleteFunc(slices.Clone(f.entries), func(e inspect.EntryItem) bool {
		return e.Entry.Kind == storage.KindControl
	})
	return data[len(data)-1-n]
}

func (f files) active() string { return f.segments[len(f.segments)-1].Path }

// damageSites lists the parts of a log that the tests damage. Each returns a different byte for each node.
var damageSites = []struct {
	name string
	find func(f files, node int) (path string, at int64)
}{
	{"header of a cleaned segment", func(f files, node int) (string, int64) {
		return f.segments[0].Path, int64(20 * node)
	}},
	{"header of the active segment", func(f files, node int) (string, int64) { return f.active(), int64(19 * node) }},
	{"footer", func(f files, node int) (string, int64) {
		return f.segments[0].Path, f.segments[0].Size - 512 + int64(20*node)
	}},
	{"index", func(f files, node int) (string, int64) {
		return strings.TrimSuffix(f.entries[0].Path, "log") + "index", int64(30 * node)
	}},
	{"partition index", func(f files, node int) (string, int64) {
		paths, _ := filepath.Glob(filepath.Join(filepath.Dir(f.active()), "*.partitions"))
		return paths[0], int64(20 * node)
	}},
	{"state", func(f files, node int) (string, int64) {
		return filepath.Join(filepath.Dir(f.active()), "state"), int64(20 * node)
	}},
	{"header of an old entry", func(f files, node int) (string, int64) {
		e := f.entries[20*node]
		return e.Path, e.Position + inHeader
	}},
	{"header of a new entry", func(f files, node int) (string, int64) {
		e := f.newest(node)
		return e.Path, e.Position + inHeader
	}},
	{"header of the newest sealed entries", func(f files, node int) (string, int64) {
		e := f.entries[slices.IndexFunc(f.entries, func(e inspect.EntryItem) bool { return e.Path == f.active() })-node]
		return e.Path, e.Position + inHeader
	}},
	{"batch of a new entry", func(f files, node int) (string, int64) {
		e := f.newest(node)
		return e.Path, e.Position + e.Size - 24
	}},
	{"table of a new entry", func(f files, node int) (string, int64) {
		e := f.newest(node)
		return e.Path, e.Position + inBody
	}},
	{"checkpoint, and the entries after it", func(f files, node int) (string, int64) {
		first := slices.IndexFunc(f.entries, func(e inspect.EntryItem) bool { return e.Entry.Index == f.keep })
		e := f.entries[min(first+node-1, len(f.entries)-1)] // the checkpoint may be the last entry
		return e.Path, e.Position + inBody
	}},
}

// One bit flips on each node, in each part of the log, after a stop and after a kill. No node gives up its log.
func TestDamageAtStart(t *testing.T) {
	t.Parallel()
	b := startTable(t)
	cl := b.dial()
	require.NoError(t, cl.CreateTopics(t.Context(), 1, "other"))
	other, err := cl.Topic(t.Context(), "other")
	require.NoError(t, err)
	for range 5 { // a log with one partition has no partition index
		_, _, err = other.Append(t.Context(), nil, make([]byte, 500_000))
		require.NoError(t, err)
	}
	for _, how := range []string{"stop", "kill"} {
		for _, site := range damageSites {
			t.Log(how, site.name)
			for i := range 5 {
				b.put(fmt.Sprint("new", i), how+site.name)
			}
			b.waitEqual()
			for _, n := range b.nodes {
				if how == "stop" {
					n.Stop()
				}
				n.Kill()
			}
			for _, n := range b.nodes {
				path, at := site.find(n.files(), n.ID)
				n.flip(path, at, 0x10)
				n.Start()
			}
			b.waitHealthy()
			for _, n := range b.nodes {
				b.requireValues(n)
				require.NotContains(t, n.Log.String(), "has put it aside")
			}
		}
	}
}

// No log of a majority can be opened. The operator follows "A damaged disk" in docs/guides/disaster-recovery.md, and
// loses no record.
func TestMajorityCannotOpenLogs(t *testing.T) {
	t.Parallel()
	for _, damaged := range []int{2, 3} {
		t.Run(fmt.Sprint(damaged, " nodes"), func(t *testing.T) {
			c := newCluster(t, 3, "")
			c.waitHealthy()
			values := numbered("value", 20)
			cl := c.dial()
			for _, v := range values {
				_, err := cl.Append(t.Context(), nil, []byte(v))
				require.NoError(t, err)
			}
			c.waitEqual()
			for _, n := range c.nodes {
				n.Kill()
			}
			for _, n := range c.nodes[:damaged] {
				n.flip(n.files().active(), 50, 0x33)
				n.Start()
				c.eventually("advice in the status", func() error {
					st, err := n.status()
					if !strings.Contains(strings.Join(st.Warnings, "\n"), `"A damaged disk"`) {
						return errors.Join(err, fmt.Errorf("warnings: %q", st.Warnings))
					}
					return nil
				})
			}
			for _, n := range c.nodes {
				n.Kill()
			}
			first := c.nodes[2]
			chosen := first.Dir
			for _, n := range c.nodes[:damaged] {
				aside, err := filepath.Glob(n.Dir + "/old/damaged-*")
				require.NoError(t, err)
				out, _ := exec.Command(harness.Server, "recover", n.Dir, "--from", aside[0]).CombinedOutput() // it fails without a confirmation
				require.Contains(t, string(out), "global offsets 0 to 19")
				require.Contains(t, string(out), "Lost records:\n- none")
				if n == first {
					chosen = aside[0]
				}
			}
			out, err := exec.Command(harness.Server, "recover", first.Dir, "--from", chosen, "--yes").CombinedOutput()
			require.NoError(t, err, "%s", out)
			first.Conf, first.Flags = "", nil
			first.Start()
			c.leader()
			for _, n := range c.nodes[:2] {
				n.Wipe()
				n.Conf, n.Flags = "", []string{"--join", fmt.Sprint(n.ID)}
				n.Start()
				require.NoError(t, first.client().AddNode(t.Context(), api.NewNode{Node: uint16(n.ID), Address: n.Address(), Force: true}))
			}
			c.waitEqual()
			for _, n := range c.nodes {
				require.Equal(t, values, n.values())
			}
		})
	}
}

// Each node has damage in the users and in the offsets of groups. Authentication and offsets work again without an
// operator.
func TestDamageInInternalTopics(t *testing.T) {
	t.Parallel()
	s := newSiege(t, "--segment-size", "1MiB", "--clean-interval", "100ms")
	ask := func(what string, r kmsg.Request, check func(kmsg.Response) error) {
		s.eventually(what, func() error {
			c := dialKafka(s.leader())
			defer c.close()
			if a := c.ask(r); c.err == nil {
				return check(a)
			}
			return c.err
		})
	}
	for round, cleaned := range []bool{false, true} {
		group := func(n *node) string { return fmt.Sprintf("damaged-group-%d-%d", round, n.ID) }
		user := fmt.Sprint("damaged-user-", round)
		require.NoError(t, s.root.AddUser(t.Context(), user, password))
		for _, n := range s.nodes {
			r := commit(group(n), 1, 0)
			r.Topics[0].Partitions[0].Offset = int64(n.ID)
			ask("a commit", r, func(a kmsg.Response) error {
				return kerr.ErrorForCode(a.(*kmsg.OffsetCommitResponse).Topics[0].Partitions[0].ErrorCode)
			})
		}
		s.settle(cleaned)
		for _, n := range s.nodes {
			n.Kill()
		}
		for _, n := range s.nodes {
			// The audit log has the names too, so match them as they are in the keys of the internal topics.
			n.flipLast(fmt.Sprintf("%c%s", len(group(n)), group(n)))
			if n.ID != 3 { // one record has all users, so it needs one good copy
				n.flipLast("user\t" + user)
			}
			n.Start()
		}
		for _, n := range s.nodes {
			s.eventually("authentication", func() error {
				_, err := s.statusOf(n)
				return err
			})
			fetch := &kmsg.OffsetFetchRequest{
				Version: 5,
				Group:   group(n),
				Topics:  []kmsg.OffsetFetchRequestTopic{{Topic: "t-wide", Partitions: []int32{0}}},
			}
			ask("the offset", fetch, func(r kmsg.Response) error {
				a := r.(*kmsg.OffsetFetchResponse)
				if a.ErrorCode == 0 {
					require.EqualValues(t, n.ID, a.Topics[0].Partitions[0].Offset)
				}
				return kerr.ErrorForCode(a.ErrorCode)
			})
			require.NotContains(t, n.Log.String(), "has put it aside")
		}
	}
}

// settle appends until all nodes have the earlier entries, and know that they are durable. If cleaned is set, it
// continues until these entries are in cleaned segments.
func (s *siege) settle(cleaned bool) {
	ctx := s.t.Context()
	require.NoError(s.t, s.root.AlterTopics(ctx, client.Settings{"retention.bytes": "1"}, "honest"))
	st, err := s.statusOf(s.leader())
	require.NoError(s.t, err)
	value := []byte("small")
	if cleaned {
		value = make([]byte, 500_000)
	}
	s.eventually("settled logs", func() error {
		_, err := s.honest.Partitions()[0].Append(ctx, nil, value)
		require.NoError(s.t, err)
		for _, n := range s.nodes {
			reached := false
			_ = inspect.Walk(vfs.OS{}, n.Dir, inspect.Options{}, func(i inspect.Item) error { // the cleaner may remove a file
				if segment, ok := i.(*inspect.SegmentItem); ok && cleaned {
					reached = reached || segment.Cleaned && segment.Before.Offset > st.EndOffset
				} else if e, ok := i.(*inspect.EntryItem); ok && !cleaned {
					reached = e.Entry.Offset > st.EndOffset
				}
				return nil
			})
			if !reached {
				return fmt.Errorf("node %d has not reached offset %d", n.ID, st.EndOffset)
			}
		}
		return nil
	})
}
