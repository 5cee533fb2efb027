package core_test

import (
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/raft/v3/raftpb"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/watermark"
	"github.com/zue-log/zue/storage/vfs"
)

// requireFailover stops the leader for good, and requires that the other two nodes elect a leader and have all keys.
func (h *keyed) requireFailover() {
	h.t.Helper()
	h.led.isolate()
	h.intercept = nil
	h.tick(nil, 300)
	require.Equal(h.t, core.RoleLeader, h.others[1].core.Status().Role)
	h.led = h.others[1]
	h.requireSame()
	h.requireKeys()
}

// hideCommit changes a message so that the node does not learn from it that more entries are committed.
func (n *testNode) hideCommit(m *core.Message) {
	if m.Kind == core.KindRaft && m.To == n.id {
		m.Raft.Commit = new(min(m.Raft.GetCommit(), n.core.Catalog().AppliedIndex()))
	}
}

// A node that copies does not vote. So its source must respond without a leader, also after a restart.
func TestCopyWithoutLeader(t *testing.T) {
	h := startKeyed(t)
	h.leaveBehind(func() { h.cleanAll(h.others) })
	h.holdCopies()
	h.tick(nil, 20)
	h.put(1, "last", []byte("v"))
	h.others[1].crash()
	h.others[1].boot()
	h.requireFailover()
}

// A node has begun to copy from the leader. The only other source never learns that the leader's newest mark is
// committed.
func TestCopyFromEarlierLimits(t *testing.T) {
	h := startKeyed(t)
	n := h.others[1]
	h.leaveBehind(func() { h.cleanAll(h.others) })
	h.away.isolate()
	h.fill(100)
	h.tick(nil, 20)
	responses := 0
	h.intercept = func(m *core.Message) bool {
		n.hideCommit(m)
		if m.Kind == core.KindStored && m.From == h.led.id {
			responses++
		}
		return m.Kind == core.KindStored && (m.From == n.id || responses > 1)
	}
	h.until(func() bool {
		return h.limits().TombstoneLimitVersion > n.core.Catalog().Watermarks().TombstoneLimitVersion
	},
		func() { h.cleanAll(h.others) })
	clear(h.cut)
	h.tick(nil, 40)
	require.Greater(t, responses, 1)
	h.requireFailover()
}

// requireNoReturn damages the tombstone of the node that was away, and lets only the other follower respond to it.
func (h *forgetful) requireNoReturn(drop func(*core.Message) bool) {
	h.t.Helper()
	h.away.rewrite(h.away.core.Catalog().Watermarks().CleanableUpTo)
	h.away.corrupt(h.tombstone, false)
	h.intercept = drop
	h.scrub(h.away)
	h.tick(nil, 200)
	h.intercept = nil
	h.tick(nil, 200)
	h.scrub(h.away)
	h.tick(nil, 200)
	require.Empty(h.t, h.away.damage())
	records := h.away.records()
	require.False(h.t, slices.Contains(records, "gone:3") && !slices.Contains(records, "gone:0"),
		"the deleted key is back")
}

// A node remembers the limits of its source when it restarts after a copy.
func TestNoResponseAfterCopyAndRestart(t *testing.T) {
	h := startForgetful(t)
	n := h.others[1]
	drop := func(m *core.Message) bool { // n gets a checkpoint, but not the newest marks
		if m.Kind == core.KindRaft && m.To == n.id {
			m.Raft.Entries = slices.DeleteFunc(slices.Clone(m.Raft.Entries),
				func(e *pb.Entry) bool { return e.GetIndex() > h.before })
		}
		h.away.hideCommit(m)
		return false
	}
	h.intercept = drop
	h.tick(nil, 5)
	h.cleanLeader()
	n.crash()
	n.disk = vfs.NewMem()
	n.boot()
	h.tick(nil, 60)
	require.Contains(t, n.records(), "kept:1")
	require.True(t, n.core.Catalog().FullyLoaded())
	n.crash()
	n.boot()
	h.requireNoReturn(func(m *core.Message) bool {
		return drop(m) || m.Kind == core.KindStored && m.From == h.led.id
	})
}

// A node removes tombstones only with a limit that it remembers after a crash.
func TestTombstonesWaitForSavedLimit(t *testing.T) {
	h := startHistory(t, compacted...)
	h.put(1, "gone", nil)
	h.fill(200)
	n := h.others[1]
	h.intercept = func(m *core.Message) bool { n.hideCommit(m); return false }
	for _, n := range h.nodes {
		n.clean()
	}
	h.tick(nil, 30)
	n.held, h.intercept = true, nil
	h.tick(nil, 3)
	require.NotZero(t, n.core.Catalog().Watermarks().TombstoneLimit)
	n.clean()
	require.Contains(t, n.records(), "gone:0")
	n.held = false
	h.settle()
	n.clean()
	require.NotContains(t, n.records(), "gone:0")
}

// A single server that does not sync its log can lose a clock entry that its state names. It must not wait for that
// clock entry.
func TestCopyAfterLostMark(t *testing.T) {
	s, n := newSolo(t)
	n.unsynced, n.bootID, n.checkpoint = true, "one", 500
	n.boot()
	s.tick(nil, 2)
	h := &history{cluster: s, led: n}
	h.create(compacted...)
	h.put(1, "kept", []byte("v"))
	h.fill(200)
	h.tick(nil, 20)
	n.clean()
	require.NoError(t, n.log.Sync())
	for range 50 {
		h.put(1, "lost", nil)
	}
	h.tick(nil, 20)
	moved := h.limits().TombstoneLimitVersion
	n.crash()
	n.bootID = "two"
	n.boot()
	require.Greater(t, moved, n.log.LastPosition().Index+40)
	h.tick(nil, 2)
	n.grow(2)
	h.tick(nil, 60)
	require.Contains(t, s.nodes[1].records(), "kept:1")
}

// compactSecondTopic turns compaction on for an existing topic.
func (h *history) compactSecondTopic() {
	h.create()
	h.change(catalog.Change{Op: catalog.Alter, Name: "topic2", Settings: compacted})
	h.tick(nil, 20)
}

// A node stays behind when another topic becomes compacted, and when all nodes report less than the limit.
func TestBehindWhenAnotherTopicIsCompacted(t *testing.T) {
	h := startForgetful(t)
	h.tick(nil, 20)
	h.compactSecondTopic()
	for _, n := range h.nodes {
		n.core.ReportCleaning(core.CleanerReport{Progress: watermark.Progress{CompactedUpTo: watermark.NewPerTopic(h.kept)}})
	}
	h.tick(nil, 20)
	require.Subset(t, h.away.records(), []string{"gone:3", "gone:0"})
	h.requireNoReturn(func(m *core.Message) bool { return m.Kind == core.KindStored && m.From == h.led.id })
}

// It sends no old records then, either.
func TestNoResponseWhenAnotherTopicIsCompacted(t *testing.T) {
	h := startForgetful(t)
	h.tick(nil, 20)
	h.compactSecondTopic()
	n := h.others[1]
	n.corrupt(h.kept, true)
	h.intercept = func(m *core.Message) bool { return m.Kind == core.KindStored && m.From == h.led.id }
	h.scrub(n)
	h.tick(nil, 200)
	require.NotEmpty(t, n.damage())
	h.away.clean()
	h.scrub(n)
	h.tick(nil, 60)
	require.Contains(t, n.records(), "kept:1")
	require.NotContains(t, n.records(), "gone:3")
}

// The other nodes do not fall behind then, although damage keeps all of them from compacting their logs again.
func TestDamageWhenAnotherTopicIsCompacted(t *testing.T) {
	h := startKeyed(t)
	h.compactSecondTopic()
	for i, n := range h.nodes {
		n.corrupt(h.indexes[5+40*i], false)
		require.Error(t, n.cleaner.Run())
		n.reportCleaned()
	}
	h.tick(nil, 2)
	h.restartAll()
	h.heal()
	h.requireKeys()
	h.removeTombstones()
}

// A node that has copied the log is behind if the leader is: the entries after the snapshot may have old records.
func TestBehindAfterNewCopy(t *testing.T) {
	h := startForgetful(t)
	h.tick(nil, 20)
	h.cleanLeader()
	h.away.rewrite(h.tombstone)
	n := h.others[1]
	require.False(t, n.core.CompactionLags())
	_, err := h.led.core.Transfer(h.away.id)
	require.NoError(t, err)
	h.settle()
	h.intercept = func(m *core.Message) bool { return m.Raft.GetType() == pb.MsgTimeoutNow }
	h.wipe(n)
	require.Same(t, h.away, h.led)
	require.True(t, n.core.CompactionLags())
	h.until(func() bool { return !n.core.CompactionLags() }, func() { h.cleanAll(h.nodes[1:2]) })
}
