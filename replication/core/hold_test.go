package core_test

import (
	"math"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/vfs"
)

// stalledUpload is a cluster with a continuous backup whose upload has stopped. Nodes 1 and 2 have cleaned exactly the
// uploaded entries. Node 3 has these entries and later ones in a single sealed segment.
type stalledUpload struct {
	*history
	uploaded uint64 // index of the last entry in the bucket
}

func startStalledUpload(t *testing.T) *stalledUpload {
	h := &stalledUpload{}
	s := startThree(t, func(n *testNode) {
		n.checkpoint = 500
		n.uploadHold = func() uint64 { return h.uploaded }
	})
	h.history = &history{cluster: s, led: s.nodes[0], away: s.nodes[2], others: s.nodes[:2]}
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

// If appends need all three nodes, the checkpoint for a repair must not wait for the node that waits for the repair.
func TestCheckpointForRepairNeedsOnlyMajority(t *testing.T) {
	h, index := cleanEntryOnOthers(t)
	body := batch.Append(nil, make([]batch.Record, 200), 1) // more records than MaxLag
	a := core.NewAppend([]core.Batch{{Partition: 1, Checksum: batch.Checksum(body)}}, body)
	require.NoError(t, h.led.do(&a).Err)
	h.quorum = 3
	h.restartAll()
	_, err := h.leader().core.Transfer(h.away.id)
	require.NoError(t, err)
	h.tick(nil, 10)
	require.Equal(t, core.RoleLeader, h.away.core.Status().Role)

	// Node 1 loses its disk, and cannot catch up with node 3 before that node has repaired its log.
	h.led.crash()
	h.led.disk = vfs.NewMem()
	h.away.corrupt(index, false)
	h.led.boot()
	h.tick(nil, 400)
	require.Empty(t, h.away.damage())
	require.Equal(t, h.others[1].records(), h.led.records())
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
