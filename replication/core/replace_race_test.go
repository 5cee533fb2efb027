package core_test

import (
	"slices"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage/batch"
)

// In the tests of this file, other things happen in the middle of a repair, as they can on a real node.

// A node that is behind replaces one segment after the other, while its cleaner merges two of them.
func TestMergeDuringRepairLosesNothing(t *testing.T) {
	h := startForgetful(t)
	h.tick(nil, 20)
	h.cleanLeader()
	h.away.rewrite(h.limits().CleanableUpTo)
	second := h.away.log.Sealed()[1]
	require.Less(t, second.EndLogPos.Index, h.tombstone)
	h.away.corrupt(h.tombstone, false)
	merged := false
	h.intercept = func(m *core.Message) bool {
		if m.Kind == core.KindStateTransfer && m.LastIndex == second.EndLogPos.Index && !merged {
			keep := func(_ uint64, _ batch.Row, body []byte) ([]byte, error) { return body, nil }
			require.NoError(t, h.away.log.Clean(h.away.log.Origin().Index, second.EndLogPos.Index, keep))
			merged = true
		}
		return false
	}
	h.heal()
	require.True(t, merged)
	require.True(t, slices.Contains(h.away.records(), "kept:1"), "a live record is lost")
	require.NotContains(t, h.away.records(), "gone:3")
}

// deletion is a history with a value and its tombstone, between many records of a topic that is not compacted. Only
// node 3 has compacted its log, so no tombstone may go yet.
type deletion struct {
	*history
	neighbour, tombstone uint64 // indexes; the neighbour is just before the value
}

func startDeletion(t *testing.T) *deletion {
	h := &deletion{history: startHistory(t, compacted...)}
	h.neighbour = h.put(0, "neighbour", make([]byte, 500))
	h.put(1, "gone", []byte("old"))
	h.pad(80)
	h.tombstone = h.put(1, "gone", nil)
	h.pad(160)
	h.away.clean()
	h.tick(nil, 20)
	require.NotContains(t, h.away.records(), "gone:3")
	return h
}

func (h *deletion) pad(records int) {
	for range records {
		h.put(0, "other", make([]byte, 500))
		h.tick(nil, 1)
	}
}

// beginSlowRepair makes node 3 repair the neighbour. The step that writes the old value does not finish, and the
// cleaner runs meanwhile.
func (h *deletion) beginSlowRepair() {
	n, admitted := h.away, false
	n.pauseRepairs = func() bool {
		admitted = admitted || n.core.Watermarks().Current().CompactedUpTo.Of(1) < h.tombstone
		return admitted
	}
	n.corrupt(h.neighbour, false)
	h.scrub(n)
	require.Len(h.t, n.repairs, 1)
	n.clean()
}

// requireStaysDeleted continues until no node has the tombstone.
func (h *deletion) requireStaysDeleted() {
	h.intercept, h.away.pauseRepairs = nil, nil
	h.tick(nil, 100)
	require.Empty(h.t, h.away.damage())
	h.until(func() bool { return !h.anyHas("gone:0") }, func() { h.cleanAll(h.nodes) })
	require.False(h.t, h.anyHas("gone:3"), "the deleted key is back")
}

// The leader raises the limit for tombstones because of a report from before the repair. (Found by the model of package
// watermark.)
func TestRaiseDuringRepair(t *testing.T) {
	h := startDeletion(t)
	h.intercept = func(m *core.Message) bool { return m.Kind == core.KindReport && m.From == h.away.id }
	h.beginSlowRepair()
	h.until(func() bool { return h.limits().TombstoneLimit.Of(1) > h.tombstone }, func() { h.cleanAll(h.others) })
	h.pad(20)
	h.away.clean()
	h.requireStaysDeleted()
}

// A repair sets node 3's progress back, and the sender compacts before the leader has heard of that. A higher limit
// for tombstones would leave node 3 behind, so that it could not help to repair the others. With further damage on all
// nodes, none could then compact or be repaired.
func TestRepairLeavesNoNodeBehind(t *testing.T) {
	for sender := range 2 {
		h := startDeletion(t)
		h.nodes[1-sender].clean()
		h.tick(nil, 20)
		if sender == 1 {
			h.led.pauseLoads = true
		}
		h.intercept = func(m *core.Message) bool { return m.Kind == core.KindReport && m.From == h.away.id }
		h.away.corrupt(h.neighbour, false)
		h.scrub(h.away)
		h.until(func() bool { return len(h.away.damage()) == 0 }, func() { h.tick(nil, 1) })
		require.Contains(t, h.away.records(), "gone:3")
		h.led.pauseLoads = false
		h.nodes[sender].clean()
		h.pad(25)
		assert.False(t, h.away.core.CompactionLags(), "sender %d", sender+1)
		h.requireStaysDeleted()
	}
}

// The only intact copy of an entry is on a node that has been away for too long, and that cannot compact because of
// other damage. A higher limit for tombstones would forbid that node to send its copy, so no node could be repaired.
func TestDamagedLeaderKeepsAbsentNodeAsSource(t *testing.T) {
	h := startDeletion(t)
	h.removeTombstones()
	h.pad(80)
	uncompacted := h.put(1, "k", make([]byte, 500))
	h.fill(160)
	for _, n := range h.others {
		n.clean()
		n.corrupt(h.neighbour, false)
	}
	h.away.corrupt(uncompacted, false)
	h.away.isolate()
	unrepaired := *h.led.damage()[0]
	unrepaired.Index++ // a reader names another entry of the same damage than the scrub does
	h.led.core.Damaged(&unrepaired)
	before, lastIndex := h.limits().TombstoneLimit, h.away.log.LastPosition().Index
	h.until(func() bool { return h.limits().CleanableUpTo > lastIndex }, func() { h.pad(20) })
	h.tick(nil, 200)
	require.NotZero(t, h.led.core.Status().FailedRepairs)

	// A successful repair of another segment does not make the leader forget the first damage.
	h.led.corrupt(lastIndex, true)
	h.led.core.Damaged(h.led.damage()[1])
	h.tick(nil, 60)
	require.Len(t, h.led.damage(), 1)
	assert.Equal(t, before, h.limits().TombstoneLimit)

	clear(h.cut)
	h.tick(nil, 20)
	for _, n := range h.nodes {
		h.until(func() bool { return len(n.damage()) == 0 }, func() {
			h.scrub(n)
			h.tick(nil, 20)
		})
	}
	// Once it is repaired, the leader again stops waiting for a node that is away.
	h.away.isolate()
	h.until(func() bool { return h.limits().TombstoneLimit != before }, func() { h.cleanAll(h.others) })
}

// A state transfer ends the repair, but the step that is running still replaces the segment.
func TestTransferDuringRepair(t *testing.T) {
	h := startDeletion(t)
	h.beginSlowRepair()
	h.leaveBehind(func() {
		h.pad(20)
		h.led.rewrite(h.limits().CleanableUpTo)
	})
	h.tick(nil, 20)
	require.Equal(t, core.RoleJoining, h.away.core.Status().Role)
	h.away.reportCleaned()
	assert.Less(t, h.away.core.Watermarks().Current().CompactedUpTo.Of(1), h.tombstone,
		"the old value is about to return")
	h.requireStaysDeleted()
}

// The sender gets the old value back from a third node after it has said how far it has compacted, and before it reads
// the entries.
func TestSenderIsRepairedBeforeItReads(t *testing.T) {
	h := startDeletion(t)
	h.led.clean()
	h.led.pauseLoads = true
	for _, n := range []*testNode{h.away, h.led} {
		n.corrupt(h.neighbour, false)
		h.scrub(n)
	}
	require.Contains(t, h.led.records(), "gone:3")
	require.Len(t, h.led.unloaded, 1)
	h.led.pauseLoads = false
	h.net = append(h.net, h.led.load(h.led.unloaded[0]))
	h.requireStaysDeleted()
}

// Retention removes the damaged segment while the node waits for a copy. The next segment may not even be uploaded yet.
func TestExpiryDuringRepair(t *testing.T) {
	h := startHistory(t)
	damaged := h.put(1, "k", make([]byte, 500))
	h.fill(150)
	n := h.away
	n.corrupt(damaged, false)
	h.intercept = func(m *core.Message) bool {
		if m.Kind == core.KindFetch {
			require.NoError(t, n.log.TruncatePrefix(n.log.Sealed()[0].EndLogPos.Index+1))
		}
		return false
	}
	h.heal()
	require.Greater(t, n.log.Origin().Index, damaged)
	require.False(t, n.log.Sealed()[0].Cleaned, "the repair has replaced a healthy segment")
}
