package core_test

import (
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/rebuild"
	"github.com/zue-log/zue/storage/vfs"
)

// lagging are the settings of a compacted topic whose records are too young to be compacted.
var lagging = append(slices.Clone(compacted),
	catalog.SettingValue{Setting: catalog.MinCompactionLagMillis, Value: "31536000000"})

// startTwoTopics starts a history whose nodes remove tombstones. Only the first topic is compacted.
func startTwoTopics(t *testing.T) *history {
	h := startHistory(t, compacted...)
	h.create()
	h.put(1, "kept", []byte("v"))
	h.fill(100)
	h.removeTombstones()
	return h
}

// compactWithLag lets the second topic become compacted. For a year, no node can compact it.
func (h *history) compactWithLag() {
	h.change(catalog.Change{Op: catalog.Alter, Name: "topic2", Settings: lagging})
}

// wipe gives a node an empty disk, and requires that it gets the log again.
func (h *history) wipe(n *testNode) {
	h.t.Helper()
	n.crash()
	n.disk = vfs.NewMem()
	n.boot()
	h.tick(nil, 150)
	require.Contains(h.t, n.records(), "kept:1", "node %d", n.id)
	h.led = h.leader()
}

// A node meets a limit although it learns of the limit and of another compacted topic at once.
func TestLimitAndCompactedTopicAtOnce(t *testing.T) {
	for _, restart := range []bool{false, true} {
		h := startTwoTopics(t)
		h.cleanAll(h.nodes)
		moved := h.limits().TombstoneLimitVersion
		h.until(func() bool { return h.limits().TombstoneLimitVersion > moved }, func() { h.tick(nil, 1) })
		h.compactWithLag()
		if restart {
			h.restartAll()
		}
		for _, n := range h.nodes {
			n.clean()
			require.False(t, n.core.CompactionLags(), "node %d", n.id)
		}
		h.wipe(h.away)
	}
}

// A node that has copied the log can pass it on, although it cannot compact it.
func TestWipeAllNodesInTurn(t *testing.T) {
	h := startTwoTopics(t)
	h.tick(nil, 20)
	h.compactWithLag()
	for _, n := range slices.Backward(h.nodes) {
		h.wipe(n)
		n.clean()
	}
}

// The first node of a recovered cluster is not behind, because no other node has removed tombstones.
func TestGrowAfterRecovery(t *testing.T) {
	old := startTwoTopics(t)
	old.compactWithLag()
	old.led.clean()
	old.led.stop()
	source, err := rebuild.Open(t.Context(), "log", rebuild.Options{FS: old.led.disk})
	require.NoError(t, err)
	_, err = source.Replace(t.Context(), "log", "log/old/before")
	require.NoError(t, err)
	require.NoError(t, source.Close())
	s, n := newSolo(t)
	n.disk, s.now = old.led.disk, old.now
	n.maxLevel, n.newNodesLevel = catalog.MinLevel, catalog.MinLevel // the level of a recovered log
	n.boot()
	s.tick(nil, 20)
	n.clean()
	n.grow(2)
	s.tick(nil, 60)
	require.Contains(t, s.nodes[1].records(), "kept:1")
}

// Damage has kept a node that is behind from compacting its log. It tries again after the repair, also if no client
// appends.
func TestIdleNodeCatchesUp(t *testing.T) {
	h := startForgetful(t)
	h.tick(nil, 20)
	h.cleanLeader()
	h.compactSecondTopic()
	h.away.corrupt(h.kept, false)
	require.Error(t, h.away.cleaner.Run())
	h.heal()
	h.until(func() bool { return !h.away.core.CompactionLags() }, h.away.clean)
}

// A node is away while a tombstone is removed, and the topic's policy changes before the node has compacted. It then
// serves a repair.
func TestKeyStaysDeletedAfterChangeOfPolicy(t *testing.T) {
	h := startForgetful(t)
	h.tick(nil, 20)
	h.put(1, "late", []byte("1"))
	h.put(1, "late", []byte("22"))
	h.change(catalog.Change{
		Op:       catalog.Alter,
		Name:     "topic1",
		Settings: []catalog.SettingValue{{Setting: catalog.CleanupPolicy, Value: "delete"}},
	})
	h.fill(200)
	require.Contains(t, h.away.records(), "gone:3")
	h.until(func() bool { return !h.away.core.CompactionLags() }, h.away.clean)

	n := h.others[1]
	n.corrupt(h.kept, true)
	h.intercept = func(m *core.Message) bool { return m.Kind == core.KindStored && m.From == h.led.id }
	h.scrub(n)
	h.tick(nil, 60)
	require.Empty(t, n.damage())
	require.NotContains(t, n.records(), "gone:3", "the deleted key is back")
	require.Contains(t, h.away.records(), "late:1", "no node had compacted this far")
}

// A node that is behind must replace all segments before a damaged one. It copies each intact segment only once,
// however many are damaged, and in whichever order it finds the damage.
func TestNodeBehindCopiesEachSegmentOnce(t *testing.T) {
	for name, damagedIndexes := range map[string]func(*forgetful) []uint64{
		"oldest first": func(h *forgetful) []uint64 { return []uint64{h.kept, h.tombstone, h.tombstone + 60} },
		"newest first": func(h *forgetful) []uint64 { return []uint64{h.tombstone + 60, h.kept} },
		"mixed":        func(h *forgetful) []uint64 { return []uint64{h.tombstone, h.kept, h.tombstone + 60} },
	} {
		t.Run(name, func(t *testing.T) {
			h := startForgetful(t)
			h.tick(nil, 20)
			h.cleanLeader()
			h.away.rewrite(h.limits().CleanableUpTo)

			copied := map[uint64]bool{} // by the last index of a segment
			for _, index := range damagedIndexes(h) {
				require.True(t, h.away.core.CompactionLags())
				damaged, _ := h.away.log.SealedFrom(index)
				requested := map[uint64]bool{}
				h.intercept = func(m *core.Message) bool {
					if m.Kind == core.KindStateTransfer {
						requested[m.LastIndex] = true
					}
					return false
				}
				h.away.corrupt(index, false)
				h.heal()
				for end := range requested {
					again := copied[end] && end != damaged.EndLogPos.Index
					require.False(t, again, "the repair of entry %d has copied the segment up to %d again", index, end)
					copied[end] = true
				}
				require.Contains(t, h.away.records(), "kept:1")
				require.NotContains(t, h.away.records(), "gone:3")
			}
			require.GreaterOrEqual(t, len(copied), 3)
		})
	}
}
