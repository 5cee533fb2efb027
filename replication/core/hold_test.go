package core_test

import (
	"math"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/vfs"
)

// stalledUpload is a cluster with a continuous backup whose upload has stopped. Nodes 1 and 2 have cleaned exactly the
// uploaded entries. Node 3 has these entries and later ones in a single sealed segment.
type stalledUpload struct {
	*history
	uploaded uint64 // index of the last entry in the bucket
}

func startStalledUpload(t *testing.T) *stalledUpload { return stallUpload(t, false) }

// stallUpload swaps the roles of nodes 1 and 3 if elections are static, so that the leader has the single segment.
func stallUpload(t *testing.T, static bool) *stalledUpload {
	h := &stalledUpload{}
	s := startThree(t, func(n *testNode) {
		n.static = static
		n.checkpoint = 500
		n.uploadHold = func() uint64 { return h.uploaded }
	})
	h.history = &history{cluster: s, led: s.nodes[0], away: s.nodes[2], others: s.nodes[:2]}
	if static {
		h.away, h.others = s.nodes[0], s.nodes[1:]
	}
	h.create()
	h.fill(2)
	h.uploaded = h.put(1, "uploaded", make([]byte, 500))
	for _, n := range h.others {
		_, err := n.log.Roll()
		require.NoError(t, err)
	}
	h.fill(100)
	for _, n := range h.others {
		n.rewrite(h.limits().CleanableUpTo)
		require.Equal(t, h.uploaded, n.log.CleanedEnd().Index)
	}
	return h
}

// A repair that replaces a segment leaves a cleaned one, from which no entries can be uploaded. So it must wait for the
// upload, even on a follower, which may become the next leader. (Found by the simulator, seed 1231501746.)
func TestRepairWaitsForUpload(t *testing.T) {
	h := startStalledUpload(t)
	h.away.corrupt(h.uploaded-1, false)
	h.scrub(h.away)
	h.tick(nil, 200)
	require.LessOrEqual(t, h.away.log.CleanedEnd().Index, h.uploaded, "entries were cleaned before their upload")

	h.uploaded = math.MaxUint64
	h.tick(nil, 20)
	require.Empty(t, h.away.damage(), "the repair must continue without another scrub")
	require.Equal(t, h.led.records(), h.away.records())
}

// Cleaning also waits for a member that is down, for up to a day. A repair must not.
func TestRepairDoesNotWaitForAbsentMember(t *testing.T) {
	h := startStalledUpload(t)
	h.others[1].crash()
	h.led.crash() // after a new election, the leader does not know which entries the absent member has
	h.led.boot()
	h.until(func() bool { return h.led.core.Status().Leader != 0 }, func() { h.tick(nil, 1) })
	h.away.corrupt(h.uploaded-1, false)
	h.scrub(h.away)
	h.uploaded = math.MaxUint64
	h.tick(nil, 25) // half of AwayTicks
	require.Empty(t, h.away.damage())
}

// If the damage includes the next entry to upload, the leader's repair and its upload would wait for each other.
func TestLeaderStepsDownWhileRepairWaitsForUpload(t *testing.T) {
	h := startStalledUpload(t)
	_, err := h.led.core.Transfer(h.away.id)
	require.NoError(t, err)
	h.tick(nil, 10)
	require.Equal(t, core.RoleLeader, h.away.core.Status().Role)

	h.away.corrupt(h.uploaded, false)
	h.away.corrupt(h.uploaded+1, false)
	h.scrub(h.away)
	h.tick(nil, 10)
	next, err := h.leader().log.Excerpt(h.uploaded, math.MaxUint64, math.MaxInt, nil)
	require.NoError(t, err, "the leader cannot continue the upload")
	h.uploaded = next.EndLogPos.Index
	next.Release()
	h.tick(nil, 20)
	require.Empty(t, h.away.damage())
}

// A static leader cannot step down. If it waited for an upload that its own damage blocks, nothing would be backed up
// for hours.
func TestStaticLeaderWaitsOnlyIfItCanUpload(t *testing.T) {
	h := stallUpload(t, true)
	h.led.corrupt(h.uploaded, false)
	h.scrub(h.led)
	h.tick(nil, 200)
	require.LessOrEqual(t, h.led.log.CleanedEnd().Index, h.uploaded, "entries were cleaned before their upload")

	h.led.corrupt(h.uploaded+1, false)
	h.scrub(h.led)
	h.tick(nil, 200)
	require.Empty(t, h.led.damage())
	require.Equal(t, h.others[0].records(), h.led.records())
}

// An upload starts from the hash chain in the header of the last uploaded entry, so damage to this header blocks it as
// well.
func TestStaticLeaderRepairsHeaderOfLastUploadedEntry(t *testing.T) {
	h := stallUpload(t, true)
	h.led.corrupt(h.uploaded, true)
	_, err := h.led.log.Excerpt(h.uploaded, math.MaxUint64, math.MaxInt, nil)
	require.ErrorIs(t, err, storage.ErrCorrupt)

	h.scrub(h.led)
	h.tick(nil, 200)
	require.Empty(t, h.led.damage())
	require.Equal(t, h.others[0].records(), h.led.records())
}

// The limit for cleaning is a part of the clock entries, which a leader normally appends only if a majority knows the
// time.
func TestRepairDoesNotWaitForClocks(t *testing.T) {
	h := startStalledUpload(t)
	setClocks := func(wrong time.Duration) {
		for _, n := range h.nodes {
			n.wrong = wrong
		}
		h.restartAll()
	}
	setClocks(-59 * 365 * 24 * time.Hour)
	h.away.corrupt(h.uploaded-1, false)
	h.scrub(h.away)
	h.uploaded = math.MaxUint64
	h.tick(nil, 30)
	require.Empty(t, h.away.damage())

	setClocks(0)
	earliest, latest := h.led.core.Catalog().Clock().Time()
	require.InDelta(t, earliest, latest, 2000, "the log must get the real time again")
}

// While an operator adds --bucket to one node after another, a follower can wait for a leader that uploads nothing.
func TestRepairUnderLeaderWithoutBucket(t *testing.T) {
	h := startStalledUpload(t)
	for _, n := range h.others {
		n.uploadHold = nil
	}
	h.restartAll()
	_, err := h.led.core.Transfer(h.others[0].id)
	require.NoError(t, err)
	h.tick(nil, 10)
	h.led = h.others[0]

	// A deadline makes the other nodes clean an entry in the follower's newest segment. Then the log is idle.
	index := h.put(1, "cleaned", make([]byte, 500))
	for _, n := range h.others {
		_, err := n.log.Roll()
		require.NoError(t, err)
	}
	h.put(1, "later", nil)
	h.led.core.ReportCleaning(core.CleanerReport{CleanerNeeds: core.CleanerNeeds{WantsCleanUpTo: index}})
	h.tick(nil, 100)
	for _, n := range h.others {
		n.rewrite(h.limits().CleanableUpTo)
		require.Equal(t, index, n.log.CleanedEnd().Index)
	}
	h.away.corrupt(index, false)
	for range 3 {
		h.scrub(h.away)
		h.tick(nil, 200)
	}
	require.Empty(t, h.away.damage())
}

// A fixed leader that has lost its disk catches up from a temporary leader, which uploads nothing. If the repair of
// that node's log waited for the upload, the cluster would accept no records meanwhile. (Found by the simulator, seed
// 1236108480.)
func TestTemporaryLeaderDoesNotWaitForUpload(t *testing.T) {
	h := startStalledUpload(t)
	h.stallFixedLeaderAt(h.uploaded - 1)
	h.away.pauseRepairs = nil
	h.requireFixedLeaderRecovers()
}

// While the fixed leader is down, replacing the segment gains nothing, and could leave a gap in the backup.
func TestTemporaryLeaderWaitsForUploadIfFixedLeaderIsDown(t *testing.T) {
	h := startStalledUpload(t)
	h.stallFixedLeaderAt(h.uploaded - 1)
	h.led.crash()
	h.tick(nil, 50)
	h.away.pauseRepairs = nil
	h.tick(nil, 300)
	require.LessOrEqual(t, h.away.log.CleanedEnd().Index, h.uploaded, "entries were cleaned before their upload")

	h.led.boot()
	h.requireFixedLeaderRecovers()
}

// The repair of a segment that has the newest checkpoint needs another checkpoint, but raft accepts no entries during a
// transfer of the leadership.
func TestTemporaryLeaderRepairsBeforeItHandsOver(t *testing.T) {
	h, index := cleanEntryOnOthers(t)
	h.stallFixedLeaderAt(index)
	h.away.pauseRepairs = nil
	h.requireFixedLeaderRecovers()
}

// If appends need all three nodes, the checkpoint for a repair must not wait for the node that waits for the repair.
func TestCheckpointForRepairNeedsOnlyMajority(t *testing.T) {
	h, index := cleanEntryOnOthers(t)
	body := batch.Append(nil, make([]batch.Record, 200), 1) // more records than MaxLag
	a := core.NewAppend([]core.Batch{{Partition: 1, Checksum: batch.Checksum(body)}}, body)
	require.NoError(t, h.led.do(&a).Err)
	h.quorum = 3
	h.stallFixedLeaderAt(index)
	h.away.pauseRepairs = nil
	h.requireFixedLeaderRecovers()
}

// cleanEntryOnOthers returns a cluster, and the index of an entry that nodes 1 and 2 have cleaned. Node 3 still has
// that entry in its active segment, together with the newest checkpoint.
func cleanEntryOnOthers(t *testing.T) (*history, uint64) {
	h := startHistory(t)
	index := h.put(1, "cleaned", make([]byte, 500))
	for _, n := range h.others {
		_, err := n.log.Roll()
		require.NoError(t, err)
	}
	h.led.core.ReportCleaning(core.CleanerReport{CleanerNeeds: core.CleanerNeeds{WantsCleanUpTo: index}})
	h.tick(nil, 100)
	for _, n := range h.others {
		n.rewrite(h.limits().CleanableUpTo)
		require.Equal(t, index, n.log.CleanedEnd().Index)
	}
	return h, index
}

// Operators may have set the flags for retention and backups only on the fixed leader. A temporary leader that could
// claim the bucket or expire records would delete data according to its own flags.
func TestTemporaryLeaderDeletesNothing(t *testing.T) {
	h := startStalledUpload(t)
	h.stallFixedLeaderAt(h.uploaded - 1)
	for _, proposal := range []*catalog.Proposal{
		catalog.SetBucketState(catalog.BucketState{Version: 1}, h.away.core.Status().Term),
		catalog.AdvanceLogStarts(0, catalog.Start{Partition: 1, Offset: 1}),
	} {
		require.ErrorIs(t, h.away.do(core.NewControl(proposal)).Err, core.ErrNotLeader)
	}
}

// stallFixedLeaderAt makes node 1 the fixed leader, and wipes its disk. Node 3 then leads in its place, but cannot send
// it the whole log, because the entry at index is damaged and node 3's repairs are paused.
func (h *history) stallFixedLeaderAt(index uint64) {
	h.t.Helper()
	for _, n := range h.nodes {
		n.static = true
	}
	h.restartAll()
	h.led.crash()
	h.led.disk = vfs.NewMem()
	h.away.corrupt(index, false)
	h.away.pauseRepairs = func() bool { return true }
	h.intercept = func(m *core.Message) bool { return m.Kind == core.KindCampaign && m.To != h.away.id }
	h.led.boot()
	h.tick(nil, 300)
	require.Equal(h.t, core.RoleLeader, h.away.core.Status().Role)
}

// requireFixedLeaderRecovers checks that node 3 repairs its log, and that node 1 then leads with all records.
func (h *history) requireFixedLeaderRecovers() {
	h.t.Helper()
	h.tick(nil, 400)
	require.Empty(h.t, h.away.damage())
	require.Equal(h.t, core.RoleLeader, h.led.core.Status().Role)
	require.Equal(h.t, h.others[1].records(), h.led.records())
}
