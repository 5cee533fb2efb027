package core_test

import (
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/rebuild"
	"github.com/zue-log/zue/replication/watermark"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/vfs"
)

// history is a cluster of three that cleans its logs. Its topics have one partition each.
type history struct {
	*cluster
	led, away *testNode
	others    []*testNode // all but away
	topics    uint32
	appended  int
}

// startHistory starts a cluster with a topic. Node 1 leads, and node 3 will be away.
func startHistory(t *testing.T, settings ...catalog.SettingValue) *history {
	return startHistoryWith(t, 500, settings...)
}

// startHistoryWith is startHistory with core.Config.CheckpointBytes.
func startHistoryWith(t *testing.T, checkpoint int, settings ...catalog.SettingValue) *history {
	s := startThree(t, func(n *testNode) { n.checkpoint = checkpoint })
	h := &history{cluster: s, led: s.nodes[0], away: s.nodes[2], others: s.nodes[:2]}
	h.create(settings...)
	return h
}

// create creates a topic. The first one has partition 1.
func (h *history) create(settings ...catalog.SettingValue) {
	h.t.Helper()
	h.topics++
	h.change(catalog.Change{Op: catalog.Create, Name: fmt.Sprint("topic", h.topics), Partitions: 1, Settings: settings})
}

// compacted are the settings of a topic whose tombstones can go at once.
var compacted = []catalog.SettingValue{
	{Setting: catalog.CleanupPolicy, Value: "compact"}, {Setting: catalog.DeleteRetentionMillis, Value: "0"},
}

func (h *history) change(c catalog.Change) {
	h.t.Helper()
	a := h.led.do(core.NewChanges(c))
	require.NoError(h.t, errors.Join(append(a.ChangeErrors, a.Err)...))
}

// put appends a record, and returns the index of its entry. If value is nil, it deletes the key.
func (h *history) put(partition uint32, key string, value []byte) uint64 {
	h.t.Helper()
	body := batch.Append(nil, []batch.Record{{Key: []byte(key), Value: value}}, 1)
	a := core.NewAppend([]core.Batch{{Partition: partition, Checksum: batch.Checksum(body)}}, body)
	require.NoError(h.t, h.led.do(&a).Err)
	return a.Index
}

// fill appends records with ten different keys to each partition, one in each tick.
func (h *history) fill(records int) {
	h.t.Helper()
	for range records {
		for i := range h.topics {
			h.put(i+1, fmt.Sprint(h.appended%10), make([]byte, 500))
		}
		h.appended++
		h.tick(nil, 1)
	}
}

func (h *history) limits() watermark.View { return h.led.core.Catalog().Watermarks() }

// until repeats do until done returns true.
func (h *history) until(done func() bool, do func()) {
	h.t.Helper()
	for i := 0; !done(); i++ {
		require.Less(h.t, i, 100, "it never ends")
		do()
	}
}

// cleanAll appends some records, and then runs the cleaners of these nodes.
func (h *history) cleanAll(nodes []*testNode) {
	h.t.Helper()
	h.fill(20)
	for _, n := range nodes {
		n.clean()
	}
}

// removeTombstones continues until the nodes may remove tombstones. From then on, a node that is missing cleaned
// entries copies the log from its beginning.
func (h *history) removeTombstones() {
	h.t.Helper()
	h.until(func() bool { return h.limits().TombstoneLimit.Of(1) > 0 }, func() { h.cleanAll(h.nodes) })
}

// leaveBehind isolates the node that will be away, until the leader has cleaned entries that it is missing.
func (h *history) leaveBehind(clean func()) {
	h.t.Helper()
	h.away.isolate()
	had := h.away.log.LastPosition().Index
	h.until(func() bool { return h.led.log.CleanedEnd().Index > had }, clean)
	clear(h.cut)
}

// clean runs the node's cleaner, and reports to its core.
func (n *testNode) clean() {
	n.t.Helper()
	require.NoError(n.t, n.cleaner.Run())
	n.reportCleaned()
}

func (n *testNode) reportCleaned() {
	n.core.ReportCleaning(core.CleanerReport{Progress: n.cleaner.Progress()})
}

// rewrite cleans the segments up to an index without removing any records.
func (n *testNode) rewrite(last uint64) {
	n.t.Helper()
	keep := func(_ uint64, _ batch.Row, body []byte) ([]byte, error) { return body, nil }
	for _, s := range n.log.Sealed() {
		if !s.Cleaned && s.EndLogPos.Index <= min(last, n.log.State().KeepFromIndex-1) {
			require.NoError(n.t, n.log.Clean(s.StartLogPos.Index, s.EndLogPos.Index, keep))
		}
	}
}

// records returns all records in the node's log, as "key:length of value".
func (n *testNode) records() (all []string) {
	n.t.Helper()
	for offset := n.log.FirstOffset(); offset < n.log.EndOffset(); offset++ {
		r, lease, err := n.log.Read(offset)
		if errors.Is(err, storage.ErrNoRecord) {
			continue
		}
		require.NoError(n.t, err)
		all = append(all, fmt.Sprintf("%s:%d", r.Key, len(r.Value)))
		lease.Release()
	}
	return all
}

// requireSame fails unless the node that was away is a follower with the whole log.
func (h *history) requireSame() {
	h.t.Helper()
	require.Equal(h.t, core.RoleFollower, h.away.core.Status().Role)
	require.Equal(h.t, h.led.log.LastPosition(), h.away.log.LastPosition())
	require.Equal(h.t, h.led.log.EndOffset(), h.away.log.EndOffset())
}

// holdCopies keeps responses to KindStateTransfer from being delivered.
func (h *history) holdCopies() {
	h.intercept = func(m *core.Message) bool { return m.Kind == core.KindStored }
}

// trim makes all records expire, and lets the others remove them.
func (h *history) trim() {
	h.t.Helper()
	require.NoError(h.t,
		h.led.do(core.NewControl(catalog.AdvanceLogStarts(0, catalog.Start{Partition: 1, Offset: h.led.end(1)}))).Err)
	h.fill(5)
	for _, n := range h.others {
		n.clean()
	}
}

// A node that copies the log gets all of it, whatever happens before its first segment is complete.
func TestInterruptedCopy(t *testing.T) {
	for name, interrupt := range map[string]func(h *history, target uint64){
		"the node restarts": func(h *history, _ uint64) {
			h.away.crash()
			h.away.boot()
		},
		"the target expires": func(h *history, target uint64) {
			h.trim()
			require.Greater(t, h.led.log.Origin().Index, target)
		},
		"the others remove even what they must keep for it": func(h *history, target uint64) {
			h.until(func() bool { return h.led.log.Origin().Index > max(target, h.limits().CleanableUpTo) }, func() {
				h.fill(5)
				for _, n := range h.others {
					require.NoError(h.t, n.log.TruncatePrefix(n.log.State().KeepFromIndex))
				}
			})
		},
	} {
		t.Run(name, func(t *testing.T) {
			h := startHistory(t)
			h.fill(20)
			had := h.away.log.LastPosition().Index
			h.away.crash()
			h.fill(150)
			for _, n := range h.others {
				n.rewrite(h.limits().CleanableUpTo * 2 / 3)
			}
			target := h.led.log.CleanedEnd().Index
			require.Greater(t, target, had)
			h.holdCopies()
			h.away.boot()
			h.tick(nil, 5)
			require.Equal(t, core.RoleJoining, h.away.core.Status().Role)
			interrupt(h, target)
			h.intercept = nil
			h.tick(nil, 50)
			h.requireSame()
			h.away.crash()
			h.away.boot()
			h.tick(nil, 10)
			h.requireSame()
		})
	}
}

// A deposed leader has entries that were never committed. Its readers do not see them, even if it must copy the log and
// the target has expired.
func TestUncommittedEntriesStayHidden(t *testing.T) {
	h := startHistory(t)
	h.fill(20)
	h.away, h.others = h.nodes[0], h.nodes[1:]
	h.away.isolate()
	committed := h.away.log.EndOffset()
	for range 5 {
		h.away.do(to(1))
	}
	require.Equal(t, committed+5, h.away.log.LastPosition().Offset)
	h.tick(nil, 60)
	h.led = h.leader()
	require.NotSame(t, h.away, h.led)
	h.fill(150)
	for _, n := range h.others {
		n.rewrite(h.limits().CleanableUpTo * 2 / 3)
	}
	h.holdCopies()
	clear(h.cut)
	h.tick(nil, 15)
	require.Equal(t, core.RoleJoining, h.away.core.Status().Role)
	h.trim()
	// The node can only learn that the target has expired.
	h.intercept = func(m *core.Message) bool { return m.Kind == core.KindJoin }
	h.tick(nil, 30)
	require.Equal(t, core.RoleJoining, h.away.core.Status().Role)
	require.Equal(t, committed, h.away.log.EndOffset())
	h.intercept = nil
	h.tick(nil, 50)
	h.requireSame()
}

// A node has compacted its log up to a tombstone. Then it copies the log, and gets the older record of the key again.
// It must compact the log again before any node may remove the tombstone.
func TestDeletedKeyStaysDeleted(t *testing.T) {
	h := startHistory(t, compacted...)
	h.removeTombstones()
	compact := func(index uint64) {
		h.until(func() bool { return h.away.cleaner.Progress().CompactedUpTo.Of(1) > index },
			func() { h.cleanAll(h.nodes[2:]) })
	}
	compact(h.put(1, "k", []byte("old")))
	tombstone := h.put(1, "k", nil)
	compact(tombstone)
	require.NotContains(t, h.away.records(), "k:3")
	require.Less(t, h.limits().TombstoneLimit.Of(1), tombstone)
	h.leaveBehind(func() {
		h.fill(20)
		for _, n := range h.others {
			n.rewrite(h.limits().CleanableUpTo)
		}
	})
	h.tick(nil, 50)
	h.requireSame()
	require.Contains(t, h.away.records(), "k:3")
	for range 5 {
		h.cleanAll(h.others)
	}
	require.Less(t, h.limits().TombstoneLimit.Of(1), tombstone, "the node has not compacted its log yet")
	h.until(func() bool { return !slices.Contains(h.led.records(), "k:0") }, func() { h.cleanAll(h.nodes) })
	for range 5 {
		h.cleanAll(h.nodes)
	}
	for _, n := range h.nodes {
		require.NotContains(t, n.records(), "k:3")
		require.NotContains(t, n.records(), "k:0")
	}
}

// Members respond to a node that copies the log only if they have compacted it far enough. A later change of
// min.compaction.lag.ms does not make them forget that they have, and neither does a restart.
func TestCopyAfterChangeOfLag(t *testing.T) {
	h := startHistory(t, compacted...)
	h.create(compacted...) // continues being compacted
	h.removeTombstones()
	h.change(catalog.Change{Op: catalog.Alter, Name: "topic1", Settings: []catalog.SettingValue{
		{Setting: catalog.MinCompactionLagMillis, Value: "31536000000"},
	}})
	for range 10 {
		h.cleanAll(h.nodes)
	}
	require.GreaterOrEqual(t, h.led.cleaner.Progress().CompactedUpTo.Of(1), h.limits().TombstoneLimit.Of(1))
	for _, n := range h.others {
		n.crash()
		n.boot()
	}
	h.away.crash()
	h.away.disk = vfs.NewMem()
	h.away.boot()
	h.tick(nil, 100)
	h.requireSame()
}

// A member that has not compacted its log far enough may still have records whose tombstones are gone elsewhere. So no
// node copies them.
func TestCopyWaitsForCompaction(t *testing.T) {
	h := startForgetful(t)
	h.tick(nil, 20)
	h.cleanLeader()
	h.intercept = func(m *core.Message) bool { return m.Kind == core.KindStored && m.From == h.led.id }
	n := h.others[1]
	n.crash()
	n.disk = vfs.NewMem()
	n.boot()
	h.tick(nil, 50)
	require.Less(t, n.log.LastPosition().Index, h.kept)
	h.away.clean()
	h.tick(nil, 50)
	require.Contains(t, n.records(), "kept:1")
	require.NotContains(t, n.records(), "gone:3")
}

// While a node copies the log slowly, the others continue cleaning theirs. They keep what it still needs, so it
// finishes.
func TestSlowCopyEnds(t *testing.T) {
	h := startHistory(t, compacted...)
	for i := range 500 {
		h.put(1, fmt.Sprint("unique", i), make([]byte, 500))
	}
	h.removeTombstones()
	h.leaveBehind(func() { h.cleanAll(h.others) })
	var last time.Time
	// Deliver at most one response in 15 ticks. A segment may take less than AwayTicks, because only whole ones count.
	h.intercept = func(m *core.Message) bool {
		if m.Kind != core.KindStored || m.Stored == nil {
			return false
		}
		if h.now.Sub(last) < 1500*time.Millisecond {
			return true
		}
		last = h.now
		return false
	}
	h.until(func() bool { return !last.IsZero() && h.away.core.Status().Role == core.RoleFollower }, func() {
		for range 40 { // so that there is something to compact
			h.put(1, "k", make([]byte, 500))
		}
		h.cleanAll(h.others)
	})
}

// An entry is damaged in a cleaned segment, or where the other members have cleaned theirs. Then no single entry can be
// repaired, so the node replaces the segment.
func TestDamagedSegmentIsReplaced(t *testing.T) {
	for _, damaged := range []int{0, 2} {
		for _, cleaned := range []string{"everywhere", "on the damaged node", "on the others"} {
			t.Run(fmt.Sprintf("node %d, cleaned %s", damaged+1, cleaned), func(t *testing.T) {
				h := startHistory(t)
				h.fill(10)
				index := h.put(1, "k", []byte("v"))
				h.until(func() bool { return h.limits().CleanableUpTo > index }, func() { h.fill(10) })
				n := h.nodes[damaged]
				for _, o := range h.nodes {
					if cleaned == "everywhere" || (o == n) == (cleaned == "on the damaged node") {
						o.rewrite(h.limits().CleanableUpTo)
					}
				}
				h.until(func() bool { return n.cleaner.Progress().CompactedUpTo.Of(1) > index }, n.clean)
				before := n.records()
				n.corrupt(index, false)
				require.NotEmpty(t, n.damage())
				h.holdCopies()
				h.scrub(n)
				n.clean()
				h.intercept = nil
				h.tick(nil, 20)
				require.Empty(t, n.damage())
				require.NotZero(t, n.core.Status().Repaired)
				require.Equal(t, before, n.records())
				require.Less(t, n.cleaner.Progress().CompactedUpTo.Of(1), index,
					"the others have not compacted their logs")
				require.Len(t, n.outcomes, 1)
				require.NoError(t, n.outcomes[0].Err)
			})
		}
	}
}

// A node restarts, and cannot load its catalog because an entry after its last checkpoint is damaged. The others have
// cleaned this entry since, which means that there is a later checkpoint.
func TestDamageAfterLastCheckpoint(t *testing.T) {
	h := startHistoryWith(t, 20_000)
	keep := func() uint64 { return h.away.log.State().KeepFromIndex }
	first := keep()
	h.until(func() bool { return keep() > first }, func() { h.fill(1) })
	index := h.put(1, "k", []byte("v"))
	h.fill(20) // less than there is between two checkpoints
	require.Less(t, keep(), index)
	h.away.stop()
	for range 60 {
		h.put(1, "k", make([]byte, 500))
	}
	h.fill(20) // the others still wait for the node
	require.Greater(t, h.limits().CleanableUpTo, index)
	for _, n := range h.others {
		n.rewrite(h.limits().CleanableUpTo)
	}
	h.away.corrupt(index, false)
	h.away.boot()
	h.tick(nil, 30)
	h.requireSame()
	require.Empty(t, h.away.damage())
	require.Equal(t, h.led.records(), h.away.records())
	require.Equal(t, h.led.end(1), h.away.end(1))
}

// A node copies segments from which compaction has removed a key's old value, and stops before it has received the new
// value. A cluster that was recovered from its log would have no value for the key at all.
func TestRecoveryRightAfterStateTransfer(t *testing.T) {
	h := startHistory(t, compacted...)
	old := h.put(1, "k", []byte("old"))
	h.until(func() bool { return h.led.log.CleanedEnd().Index > old }, func() { h.cleanAll(h.nodes) })
	h.away.crash()
	h.away.disk = vfs.NewMem()
	h.holdCopies()
	h.away.boot()
	h.tick(nil, 20)

	// Node 2 compacts its log and sends the segments. The leader keeps the later entries, and sends them with raft.
	h.fill(100)
	overwrite := h.put(1, "k", []byte("newer"))
	h.until(func() bool { return !slices.Contains(h.others[1].records(), "k:3") }, func() { h.cleanAll(h.others[1:]) })
	h.intercept = func(m *core.Message) bool { return m.Kind == core.KindStored && m.From == 1 }
	h.tick(nil, 100)
	h.requireSame()
	require.NotContains(t, h.away.records(), "k:3")
	h.away.stop()
	restore := func(dir string) error {
		source, err := rebuild.Open(t.Context(), "log", rebuild.Options{FS: h.away.disk})
		require.NoError(t, err)
		defer source.Close()
		_, err = source.Install(t.Context(), dir)
		return err
	}
	require.NoError(t, restore("caught-up"))

	log, err := storage.Open("log", storage.Options{FS: h.away.disk, ManualCommit: true})
	require.NoError(t, err)
	require.NoError(t, errors.Join(log.TruncateSuffix(overwrite-1), log.Close()))
	require.ErrorIs(t, restore("lagging"), rebuild.ErrIncomplete)
}
