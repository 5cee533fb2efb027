package core_test

import (
	"fmt"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/raft/v3/raftpb"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/vfs"
)

// keyed is a history with a compacted topic, whose nodes remove tombstones.
type keyed struct {
	*history
	indexes []uint64 // of the entries with the keys "key0", "key1" and so on, each of which has one record
}

// startKeyed appends 120 keys, and deletes the key "gone". The nodes clean their logs until its tombstone is gone.
func startKeyed(t *testing.T) *keyed {
	h := &keyed{history: startHistory(t, compacted...)}
	h.put(1, "gone", []byte("old"))
	for i := range 120 {
		h.indexes = append(h.indexes, h.put(1, fmt.Sprint("key", i), make([]byte, 500)))
		if h.fill(1); i == 100 {
			h.put(1, "gone", nil)
		}
	}
	h.until(func() bool { return !h.anyHas("gone:0") && h.limits().TombstoneLimit.Of(1) > h.indexes[119] },
		func() { h.cleanAll(h.nodes) })
	return h
}

func (h *history) anyHas(record string) bool {
	return slices.ContainsFunc(h.nodes, func(n *testNode) bool { return slices.Contains(n.records(), record) })
}

// heal lets all nodes scrub their logs at once, and requires that this repairs all damage.
func (h *history) heal() {
	h.t.Helper()
	for _, n := range h.nodes {
		require.NoError(h.t, n.core.Err())
		for _, d := range n.damage() {
			n.core.Damaged(d)
		}
	}
	h.tick(nil, 60)
	for _, n := range h.nodes {
		require.Empty(h.t, n.damage(), "node %d", n.id)
		require.Zero(h.t, n.core.Status().FailedRepairs, "node %d", n.id)
	}
}

// requireKeys requires that all nodes have all keys, except the deleted one.
func (h *keyed) requireKeys() {
	h.t.Helper()
	for _, n := range h.nodes {
		records := n.records()
		require.NotContains(h.t, records, "gone:3")
		for i := range h.indexes {
			require.Contains(h.t, records, fmt.Sprintf("key%d:500", i), "node %d", n.id)
		}
	}
}

// restartAll cuts the power of all nodes, and waits for a leader.
func (h *history) restartAll() {
	for _, n := range h.nodes {
		n.crash()
		n.boot()
	}
	h.tick(nil, 40)
	h.led = h.leader()
}

// Each record that has a good copy on any node is repaired.
func TestDamageOnSeveralNodes(t *testing.T) {
	for name, keys := range map[string][3][]int{ // the damaged ones of each node
		"three segments":     {{5}, {50}, {95}},
		"one segment":        {{41}, {43}, {45}},
		"two nodes":          {nil, {41}, {43}},
		"one good copy each": {{41, 43}, {43, 45}, {41, 45}},
		"all segments":       {{5, 52, 99}, {7, 54, 95}, {9, 50, 97}},
	} {
		for _, inHeader := range []bool{false, true} {
			t.Run(fmt.Sprintf("%s, headers %t", name, inHeader), func(t *testing.T) {
				h := startKeyed(t)
				for i, n := range h.nodes {
					for _, key := range keys[i] {
						n.corrupt(h.indexes[key], inHeader)
					}
				}
				h.restartAll()
				for range 5 { // compactions fail at the damage
					h.fill(20)
					for _, n := range h.nodes {
						_ = n.cleaner.Run()
						n.reportCleaned()
					}
				}
				h.heal()
				h.requireKeys()
				limit := h.limits().TombstoneLimit.Of(1)
				h.until(func() bool { return h.limits().TombstoneLimit.Of(1) > limit }, func() { h.cleanAll(h.nodes) })
			})
		}
	}
}

// A node that has lost its disk copies the log from two members that are damaged in different places.
func TestCopyFromDamagedMembers(t *testing.T) {
	h := startKeyed(t)
	for i, n := range h.others {
		n.corrupt(h.indexes[41+2*i], true)
		n.corrupt(h.indexes[90-i], false)
	}
	h.away.crash()
	h.away.disk = vfs.NewMem()
	h.away.boot()
	h.tick(nil, 100)
	h.requireSame()
	h.heal()
	h.requireKeys()
}

// The limit for tombstones relies only on what the nodes have saved. Otherwise a crash could leave all of them behind,
// and with damage, none could compact its log again.
func TestDamageAfterCrash(t *testing.T) {
	h := startKeyed(t)
	h.fill(200)
	h.away.held = true // it saves nothing
	for _, n := range h.nodes {
		n.clean()
	}
	h.tick(nil, 20)
	h.away.held = false
	for i, n := range h.nodes {
		n.corrupt(h.indexes[40*i], false)
	}
	h.restartAll()
	for _, n := range h.nodes {
		require.GreaterOrEqual(t, n.core.Watermarks().Current().CompactedUpTo.Of(1), h.limits().TombstoneLimit.Of(1))
	}
	h.heal()
	h.requireKeys()
}

// A node was away, and still has the old record of a key. Its tombstone is damaged there, and gone on the others. The
// repair must remove the old record, too.
func TestDamagedTombstone(t *testing.T) {
	h := startHistory(t, compacted...)
	h.put(1, "gone", []byte("old"))
	h.fill(80)
	tombstone := h.put(1, "gone", nil)
	h.fill(80)
	h.away.isolate()
	h.until(func() bool { return !slices.Contains(h.others[1].records(), "gone:0") }, func() {
		h.fill(20)
		h.others[1].clean()
		h.led.core.ReportCleaning(core.CleanerReport{Progress: h.others[1].cleaner.Progress()}) // it keeps the entries for raft
	})
	clear(h.cut)
	h.tick(nil, 20)
	h.requireSame()
	h.away.rewrite(h.limits().CleanableUpTo)
	require.Subset(t, h.away.records(), []string{"gone:3", "gone:0"})
	h.away.corrupt(tombstone, false)
	h.intercept = func(m *core.Message) bool { return m.Kind == core.KindStored && m.From == h.led.id }
	h.scrub(h.away)
	h.tick(nil, 200)
	require.Empty(t, h.away.damage())
	require.NotContains(t, h.away.records(), "gone:3")
}

// A member that is behind has an old record whose tombstone is gone on the damaged node. It must not send that record,
// even if it has not heard of the new limit yet.
func TestNoRepairWithOldRecords(t *testing.T) {
	h := startHistory(t, compacted...)
	h.put(1, "gone", []byte("old"))
	kept := h.put(1, "kept", []byte("v"))
	h.fill(80)
	h.put(1, "gone", nil)
	h.fill(80)
	h.away.isolate()
	h.until(func() bool { return !slices.Contains(h.led.records(), "gone:0") }, func() { h.cleanAll(h.others) })
	clear(h.cut)
	h.intercept = func(m *core.Message) bool {
		return m.Kind == core.KindRaft && m.To == h.away.id || m.Kind == core.KindStored && m.From == h.others[1].id
	}
	h.led.corrupt(kept, true)
	h.scrub(h.led)
	h.tick(nil, 100)
	require.NotEmpty(t, h.led.damage())
	require.Error(t, h.led.outcomes[0].Err)
	h.intercept = nil
	h.tick(nil, 100)
	h.scrub(h.led)
	h.tick(nil, 30)
	require.Contains(t, h.led.records(), "kept:1")
	require.NotContains(t, h.led.records(), "gone:3")
}

// No action of a client makes a node begin its copy again and again.
func TestCopyContinues(t *testing.T) {
	policy := func(h *keyed, value string) {
		h.change(catalog.Change{
			Op:       catalog.Alter,
			Name:     "topic2",
			Settings: []catalog.SettingValue{{Setting: catalog.CleanupPolicy, Value: value}},
		})
	}
	for name, act := range map[string]func(h *keyed){
		"a topic becomes compacted": func(h *keyed) {
			policy(h, "delete")
			policy(h, "compact")
		},
		"topics come and go": func(h *keyed) {
			h.change(catalog.Change{Op: catalog.Create, Name: "brief", Partitions: 1, Settings: compacted})
			h.change(catalog.Change{Op: catalog.Delete, Name: "brief"})
		},
		"a topic is trimmed": func(h *keyed) {
			require.NoError(h.t,
				h.led.do(core.NewControl(catalog.AdvanceLogStarts(0, catalog.Start{Partition: 2, Offset: h.led.end(2)}))).Err)
		},
		"the leader's disk is full": func(h *keyed) { h.led.core.SetFreeSpace(core.SpaceForNone) },
	} {
		t.Run(name, func(t *testing.T) {
			h := startKeyed(t)
			h.create()
			h.away.crash()
			h.away.disk = vfs.NewMem()
			h.away.boot()
			passes, starts := 0, 0
			h.intercept = func(m *core.Message) bool {
				if m.Kind != core.KindStored || m.Stored == nil {
					return false
				}
				if passes--; passes >= 0 && m.FirstIndex <= h.indexes[0] && m.Stored.ThroughIndex >= h.indexes[0] {
					starts++
				}
				return passes < 0
			}
			h.until(func() bool { return h.away.log.CleanedEnd().Index > h.indexes[119] }, func() {
				passes = 1
				act(h)
				h.fill(20)
				for _, n := range h.others {
					n.clean()
				}
			})
			require.LessOrEqual(t, starts, 2)
		})
	}
}

// The leader cleans more of its log while a node copies it. The node then copies only the rest.
func TestSecondCopyContinuesTheFirst(t *testing.T) {
	h := startKeyed(t)
	h.fill(100)
	h.away.crash()
	h.away.disk = vfs.NewMem()
	h.holdCopies()
	h.away.boot()
	h.tick(nil, 20)
	target := h.led.log.CleanedEnd().Index
	h.led.rewrite(h.limits().CleanableUpTo)
	require.Greater(t, h.led.log.CleanedEnd().Index, target)
	starts := 0
	h.intercept = func(m *core.Message) bool {
		if m.Kind == core.KindStored && m.Stored != nil && m.LastIndex > target && m.FirstIndex <= target {
			starts++
		}
		return false
	}
	h.tick(nil, 100)
	h.requireSame()
	h.requireKeys()
	require.Zero(t, starts)
}

// A long segment has both the newest checkpoint and entries that the others have cleaned. The node can
// replace it only after another checkpoint, also if no client appends.
func TestDamageBeforeCheckpointInOneSegment(t *testing.T) {
	for _, restart := range []bool{false, true} {
		h := startHistoryWith(t, 20_000)
		h.away.crash()
		h.away.disk, h.away.segment = vfs.NewMem(), 8*storage.MinSegmentBytes
		h.away.boot()
		h.tick(nil, 30)
		index := h.put(1, "k", []byte("v"))
		h.until(func() bool { return len(h.away.log.Sealed()) > 0 }, func() { h.fill(3) })
		h.tick(nil, 20)
		for _, n := range h.others {
			n.rewrite(h.limits().CleanableUpTo)
		}
		require.GreaterOrEqual(t, h.away.log.Sealed()[0].EndLogPos.Index, h.away.log.State().KeepFromIndex)
		require.Greater(t, h.led.log.CleanedEnd().Index, index)
		h.away.corrupt(index, false)
		if restart {
			h.away.crash()
			h.away.boot()
		}
		for range 2 {
			h.scrub(h.away)
			h.tick(nil, 110)
		}
		require.Empty(t, h.away.damage())
		require.True(t, h.away.core.Catalog().FullyLoaded())
		require.Equal(t, h.led.records(), h.away.records())
	}
}

// forgetful is a history in which a node has the old record of the key "gone", and has missed that the others have
// removed its tombstone.
type forgetful struct {
	*history
	kept, tombstone uint64 // indexes of the record next to the old one, and of the tombstone
	before          uint64 // index of an entry after the last checkpoint, and before the limit for tombstones rose
}

func startForgetful(t *testing.T) *forgetful {
	h := &forgetful{history: startHistory(t, compacted...)}
	h.put(1, "gone", []byte("old"))
	h.kept = h.put(1, "kept", []byte("v"))
	h.fill(80)
	h.tombstone = h.put(1, "gone", nil)
	h.fill(80)
	h.away.isolate()
	h.fill(80)
	h.tick(nil, 20)
	h.before = h.put(1, "before", []byte("v"))
	h.until(func() bool { return !slices.Contains(h.others[1].records(), "gone:0") }, func() {
		h.tick(nil, 20)
		h.others[1].clean()
		h.led.core.ReportCleaning(core.CleanerReport{Progress: h.others[1].cleaner.Progress()}) // it keeps the entries for raft
	})
	clear(h.cut)
	return h
}

// cleanLeader lets the leader remove the key, too.
func (h *forgetful) cleanLeader() {
	h.until(func() bool { return !slices.Contains(h.led.records(), "gone:0") }, h.led.clean)
}

// restartEarlier restarts a node with damage that keeps its catalog from reading the newest limits.
func (h *forgetful) restartEarlier(n *testNode) {
	n.corrupt(h.before, false)
	n.crash()
	n.boot()
	require.True(h.t, n.core.Catalog().FullyLoaded())
	require.Zero(h.t, n.core.Catalog().Watermarks().TombstoneLimit)
}

// After a restart, a node has an earlier limit for tombstones than the one with which it has cleaned its log. It must
// not compare a response with that limit.
func TestNoRepairWithEarlierLimits(t *testing.T) {
	h := startForgetful(t)
	h.cleanLeader()
	n := h.others[1]
	h.intercept = func(m *core.Message) bool {
		return m.Kind == core.KindRaft && m.To == h.away.id || m.Kind == core.KindStored && m.From == h.led.id || m.Kind == core.KindEntries
	}
	n.corrupt(h.kept, true)
	h.restartEarlier(n)
	h.scrub(n)
	h.tick(nil, 200)
	h.intercept = nil
	h.tick(nil, 200)
	h.scrub(n)
	h.tick(nil, 60)
	require.Empty(t, n.damage())
	require.Contains(t, n.records(), "kept:1")
	require.NotContains(t, n.records(), "gone:3")
}

// Nor must it send entries with that limit: the recipient would not know that they are missing a tombstone.
func TestNoResponseWithEarlierLimits(t *testing.T) {
	h := startForgetful(t)
	h.away.rewrite(h.away.core.Catalog().Watermarks().CleanableUpTo)
	h.away.corrupt(h.tombstone, false)
	h.intercept = func(m *core.Message) bool {
		return m.Kind == core.KindRaft && m.To == h.away.id || m.Kind == core.KindStored && m.From == h.led.id || m.Kind == core.KindEntries
	}
	h.restartEarlier(h.others[1])
	h.scrub(h.away)
	h.tick(nil, 200)
	h.intercept = func(m *core.Message) bool { return m.Kind == core.KindStored && m.From == h.led.id }
	h.tick(nil, 200)
	h.scrub(h.away)
	h.tick(nil, 200)
	require.Empty(t, h.away.damage())
	require.NotContains(t, h.away.records(), "gone:3")
}

// A node that has not heard of the newest limit takes no entries that were cleaned with it. It would pass them on with
// its earlier limit.
func TestNoRepairWithLaterLimits(t *testing.T) {
	h := startForgetful(t)
	h.away.rewrite(h.away.core.Catalog().Watermarks().CleanableUpTo)
	h.away.corrupt(h.tombstone, false)
	h.intercept = func(m *core.Message) bool {
		return m.Kind == core.KindRaft && m.To == h.away.id || m.Kind == core.KindStored && m.From == h.led.id
	}
	h.scrub(h.away)
	h.tick(nil, 200)
	require.Zero(t, h.away.core.Status().Repaired)
}

// A node that has just copied the log has an earlier limit than its source, until it has the entries after the copy.
func TestNoResponseRightAfterCopy(t *testing.T) {
	h := startForgetful(t)
	h.cleanLeader()
	h.away.crash()
	h.away.disk = vfs.NewMem()
	h.intercept = func(m *core.Message) bool { // it gets a checkpoint, but not the newest marks
		late := func(e *pb.Entry) bool { return e.GetIndex() > h.before }
		if m.Kind == core.KindRaft && m.To == h.away.id {
			m.Raft.Entries = slices.DeleteFunc(slices.Clone(m.Raft.Entries), late)
		}
		return false
	}
	h.away.boot()
	h.tick(nil, 60)
	require.True(t, h.away.core.Catalog().FullyLoaded())
	require.Zero(t, h.away.core.Catalog().Watermarks().TombstoneLimit)
	require.NotContains(t, h.away.records(), "gone:0")
	answered := false
	h.intercept = func(m *core.Message) bool {
		if m.Kind == core.KindStored && m.From == h.away.id {
			answered = true
			require.Nil(t, m.Stored)
		}
		return m.Kind == core.KindRaft && m.To == h.away.id || m.Kind == core.KindStored && m.From == h.led.id
	}
	h.others[1].corrupt(h.kept, true)
	h.scrub(h.others[1])
	h.tick(nil, 30)
	require.True(t, answered)
}

// A deadline has made the other nodes clean an entry that this node still has in its active segment.
func TestDamageInActiveSegmentThatOthersHaveCleaned(t *testing.T) {
	h := startHistory(t)
	h.put(1, "first", []byte("v"))
	index := h.put(1, "damaged", make([]byte, 500))
	h.fill(2)
	for _, n := range h.others {
		last, err := n.log.Roll()
		require.NoError(t, err)
		n.core.ReportCleaning(core.CleanerReport{CleanerNeeds: core.CleanerNeeds{WantsCleanUpTo: last}})
	}
	h.tick(nil, 20)
	require.Greater(t, h.limits().CleanableUpTo, index)
	for _, n := range h.others {
		require.NoError(t, n.log.Clean(n.log.CleanedEnd().Index, n.log.Sealed()[0].EndLogPos.Index, func(_ uint64, _ batch.Row, body []byte) ([]byte, error) {
			return body, nil
		}))
	}
	require.Empty(t, h.away.log.Sealed())
	h.away.corrupt(index, false)
	for range 2 { // the first attempt only ends the segment
		for _, d := range h.away.damage() {
			h.away.core.Damaged(d)
		}
		h.tick(nil, 120)
	}
	require.Empty(t, h.away.damage())
	require.Contains(t, h.away.records(), "damaged:500")
}

// startUneven returns a history in which all nodes but one have cleaned their logs up to an index. A clock entry and
// the newest checkpoint follow. The node that has not cleaned has all of these entries in its first segment, which may
// be sealed.
func startUneven(t *testing.T, sealed bool) (h *history, cleaned uint64) {
	h = startHistoryWith(t, 1<<20)
	h.fill(2)
	cleaned = h.put(1, "last", []byte("v"))
	for _, n := range h.others {
		_, err := n.log.Roll()
		require.NoError(t, err)
		n.core.ReportCleaning(core.CleanerReport{CleanerNeeds: core.CleanerNeeds{WantsCleanUpTo: cleaned}})
	}
	h.tick(nil, 20)
	h.fill(2)
	h.until(func() bool { return !sealed || len(h.away.log.Sealed()) > 0 }, func() { h.fill(1) })
	h.tick(nil, 20)
	for _, n := range h.others {
		n.rewrite(cleaned)
		require.Equal(t, cleaned, n.log.CleanedEnd().Index)
	}
	require.Equal(t, cleaned+2, h.away.log.State().KeepFromIndex)
	return h, cleaned
}

// A node restarts with damage between the entries that the others have cleaned and the newest checkpoint. Its catalog
// must reach a later checkpoint, and it must send its good entries to members whose catalogs need them.
func TestDamageWhereOthersHaveStoppedCleaning(t *testing.T) {
	for name, damage := range map[string]func(h *history, cleaned uint64){
		"its header":        func(h *history, cleaned uint64) { h.away.corrupt(cleaned, true) },
		"an earlier header": func(h *history, cleaned uint64) { h.away.corrupt(cleaned-1, true) },
		"its body and the checkpoint": func(h *history, cleaned uint64) {
			for i := range uint64(3) {
				h.away.corrupt(cleaned+i, false)
			}
		},
		"its header, and the checkpoint of the others": func(h *history, cleaned uint64) {
			h.away.corrupt(cleaned, true)
			for _, n := range h.others {
				n.corrupt(cleaned+2, false)
			}
		},
	} {
		for _, sealed := range []bool{true, false} {
			t.Run(fmt.Sprintf("%s, sealed %t", name, sealed), func(t *testing.T) {
				h, cleaned := startUneven(t, sealed)
				records := h.led.records()
				for _, n := range h.nodes {
					n.stop()
				}
				damage(h, cleaned)
				for _, n := range h.nodes {
					n.boot()
				}
				for range 4 { // a failed repair is tried again after 100 ticks
					h.tick(nil, 110)
					for _, n := range h.nodes {
						h.scrub(n)
					}
				}
				for _, n := range h.nodes {
					require.Empty(t, n.damage(), "node %d", n.id)
					require.True(t, n.core.Catalog().FullyLoaded(), "node %d", n.id)
					require.Equal(t, records, n.records(), "node %d", n.id)
					require.EqualValues(t, len(records), n.end(1), "node %d", n.id)
				}
			})
		}
	}
}
