package watermark

import (
	"math"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// These tests cover what the model leaves out or treats as one step, and that the rules permit as much as they should.

// raised is the view after entry 50 has raised the limit for tombstones to 20, in epoch 5.
var raised = View{Limits: Limits{Clean: 40, Tombstones: 20, Epoch: 5, LastRaise: Raise{50, 5, 20}}, Applied: 50, Complete: true}

func compactedTo(index uint64) Progress { return Progress{Compacted: Compacted{index, raised.Epoch}} }

// savedNode returns a node that has saved its progress in the view raised.
func savedNode(p Progress) *Node {
	n := NewNode(State{Progress: p})
	n.FinishSave(n.BeginSave(raised, 50))
	return &n
}

func TestLimits(t *testing.T) {
	var l Limits
	l.BeginEpoch(5)
	l.Apply(50, Grant{40, 20, 5})
	for _, g := range []Grant{{40, 20, 5}, {39, 19, 5}, {0, 30, 0}} {
		l.Apply(60, g)
		require.Equal(t, raised.Limits, l)
	}
	require.Equal(t, []bool{false, true, true}, []bool{l.RaisedBy(Grant{40, 20, 5}), l.RaisedBy(Grant{41, 0, 5}), l.RaisedBy(Grant{0, 21, 5})})
	require.Equal(t, []uint64{40, 35, 29, 25}, []uint64{l.Cleanable(0, 99), l.Cleanable(0, 35), l.Cleanable(30, 99), l.Cleanable(30, 25)})

	l.BeginEpoch(70)
	require.Equal(t, Limits{Clean: 40, Epoch: 70, LastRaise: raised.LastRaise}, l)
	require.EqualValues(t, 20, l.RequiredCompaction(Compacted{19, 70}))
	require.Zero(t, l.RequiredCompaction(Compacted{20, 70}))
	l.Bootstrap(80)
	require.Equal(t, Limits{Clean: 80, Epoch: 70, LastRaise: Raise{Index: 81}}, l)
}

func TestViewWaitsForTheCatalog(t *testing.T) {
	require.True(t, raised.MayClean(Compacted{Epoch: 50}, 60))
	require.False(t, raised.MayClean(Compacted{Epoch: 60}, 60))
	require.True(t, raised.MayClean(Compacted{Epoch: 61}, 60))
	require.True(t, raised.KnowsObjects(State{Tiered: 50}))
	require.False(t, raised.KnowsObjects(State{Tiered: 51}))

	loading := View{Applied: 50}
	require.False(t, loading.MayClean(Compacted{}, 60))
	require.False(t, loading.KnowsObjects(State{Tiered: 1}))
	require.True(t, loading.KnowsObjects(State{}))
}

func TestPlan(t *testing.T) {
	usual := Constraints{Uploaded: math.MaxUint64, HasCompactedTopics: true}
	at := func(index uint64) Compacted { return compactedTo(index).Compacted }
	for name, test := range map[string]struct {
		Member
		Constraints
		clean, tombstones uint64
	}{
		"in sync":              {Member{Match: 99, Compacted: at(99)}, usual, 90, 30},
		"lagging":              {Member{Match: 45, Compacted: at(20)}, usual, 45, 20},
		"below the last raise": {Member{Match: 45, Compacted: at(19)}, usual, 45, 0},
		"in an old epoch":      {Member{Match: 99, Compacted: Compacted{Index: 99}}, usual, 90, 0},
		"away":                 {Member{Away: true}, usual, 90, 30},
		"back":                 {Member{Away: true, Reachable: true}, usual, 90, 0},
		"repair":               {Member{Match: 45, Compacted: at(25)}, Constraints{AwaitedByRepairs: 60, Uploaded: 70}, 60, 0},
		"upload":               {Member{Match: 45}, Constraints{AwaitedByRepairs: 60, Uploaded: 55}, 55, 0},
	} {
		plan := NewPlan(raised.Limits, 90, at(30))
		plan.Include(test.Member)
		require.Equal(t, Grant{test.clean, test.tombstones, raised.Epoch}, plan.Grant(test.Constraints), name)
	}
	quiet := NewPlan(raised.Limits, 0, at(30))
	require.True(t, quiet.WaitsFor(39))
	require.False(t, quiet.WaitsFor(40))
}

func TestRepairOvertakesCleaner(t *testing.T) {
	tracker := NewTracker(Compacted{Index: 30})
	purge := tracker.BeginPurge()
	purge.Index = 25
	require.True(t, tracker.AdvancePurge(purge))
	require.Zero(t, tracker.BeginCompaction())
	for _, index := range []uint64{20, 11, 15} {
		tracker.Replaced(index)
	}
	tracker.FinishCompaction(Compacted{Index: 40})
	require.False(t, tracker.AdvancePurge(purge))
	require.Equal(t, Progress{Compacted: Compacted{Index: 10}}, tracker.Progress())

	require.EqualValues(t, 11, tracker.BeginCompaction())
	tracker.FinishCompaction(Compacted{Index: 40})
	require.EqualValues(t, 40, tracker.Progress().Compacted.Index)
	tracker.Replaced(0)
	require.Zero(t, tracker.Progress())
}

func TestSaveInFlight(t *testing.T) {
	n, v, next := savedNode(compactedTo(20)), raised, Progress{Compacted{30, 5}, 25}
	n.NoteProgress(v, next, nil, false)
	v.Recorded = 48
	saving := n.BeginSave(v, 45)
	require.Equal(t, State{Progress: next, UsedRaise: 50, MetRaise: 50, Tiered: 45}, saving)
	require.False(t, n.NeedsSave(v, 45))
	require.True(t, n.NeedsSave(v, 48))
	require.Equal(t, compactedTo(20), n.Report())
	n.FinishSave(saving)
	require.Equal(t, next, n.Report())
}

func TestAdmit(t *testing.T) {
	n, r := savedNode(compactedTo(30)), &Repair{}
	offer, _ := n.Offer(raised)
	for _, compacted := range []uint64{25, 22} {
		from, _ := savedNode(compactedTo(compacted)).Offer(raised)
		require.Equal(t, SaveFirst, n.Admit(raised, r, from, 0, 40))
		require.Equal(t, Write, n.Admit(raised, r, from, 0, 40))
	}
	require.True(t, r.MayKeepOwnEntries())
	n.NoteProgress(raised, Progress{Compacted{30, 5}, 9}, nil, false)
	require.Equal(t, compactedTo(22), n.Current().Progress, "the cleaner does not know of the repair yet")
	require.EqualValues(t, 23, n.TakeReplaced())
	require.Zero(t, n.TakeReplaced())

	require.True(t, offer.Confirm(raised, n.Durable(), 7), "the repair writes only after the save")
	require.EqualValues(t, 7, offer.Decided)
	require.False(t, offer.Confirm(View{}, n.Durable(), 7), "another raise")
	require.False(t, offer.Confirm(raised, n.BeginSave(raised, 50), 7))
}

func TestAdmitWhileBehind(t *testing.T) {
	n, r := savedNode(compactedTo(10)), &Repair{}
	from, _ := savedNode(compactedTo(30)).Offer(raised)
	require.Equal(t, SaveFirst, n.Admit(raised, &Repair{}, from, 0, 10), "the node has compacted these entries")
	require.Equal(t, SaveFirst, n.Admit(raised, &Repair{}, from, 20, 30), "they have all their tombstones")
	require.Equal(t, ReplaceFromStart, n.Admit(raised, r, from, 10, 11))
	require.False(t, r.MayKeepOwnEntries())
	require.Equal(t, SaveFirst, n.Admit(raised, r, from, 10, 11))
	from.Raise++
	require.Equal(t, GiveUp, n.Admit(raised, r, from, 11, 12))
}

func TestTransfer(t *testing.T) {
	n, from := savedNode(compactedTo(30)), Source{Raise: 60, Forgotten: 8}
	transfer := Transfer{LeaderMetRaise: 70}
	require.False(t, n.MayContinue(transfer, from))
	n.RestartTransfer(&transfer, from)
	require.True(t, n.MayContinue(transfer, from))
	require.True(t, transfer.Prefers(from))
	require.False(t, transfer.Prefers(Source{Raise: 59}))

	v := View{Recorded: 3}
	require.Equal(t, State{Progress: Progress{Compacted{9, 5}, 9}, UsedRaise: 50, Tiered: 3, setbacks: 2}, n.BeginReset(v, 50, 9))
	n.FinishTransfer(transfer)
	require.Equal(t, []uint64{60, 60}, []uint64{n.Current().UsedRaise, n.Current().MetRaise})
	n.Rejoin()
	require.Zero(t, n.Current().Purged)
}

// The state file of a single server is newer than its segments.
func TestResumeAlone(t *testing.T) {
	n := NewNode(State{Progress: Progress{Compacted{Index: 90}, 90}, UsedRaise: 95, MetRaise: 95, Tiered: 40})
	_, ok := n.ResumeAlone(View{}, 39)
	require.False(t, ok)
	durable, ok := n.ResumeAlone(View{}, 40)
	require.True(t, ok)
	require.Equal(t, State{Progress: Progress{Purged: 40}, Tiered: 40}, durable.ForBackup())
	require.Equal(t, State{Progress: Progress{Compacted{Index: 40}, 40}, UsedRaise: 40, MetRaise: 40, Tiered: 40, setbacks: 1}, n.Current())
	require.EqualValues(t, 41, n.TakeReplaced())
}

// A state transfer empties the catalog, whose view then looks like that of a cluster without raises and epochs.
func TestEmptiedCatalog(t *testing.T) {
	n, first := &Node{}, View{Complete: true}
	offer, _ := n.Offer(first)
	assert.False(t, offer.Confirm(View{}, n.Durable(), 0))
	assert.False(t, offer.Confirm(first, n.BeginReset(View{}, 0, 0), 0))

	n, r := &Node{}, &Repair{}
	n.Admit(first, r, Source{Compacted: Compacted{Index: 30}}, 0, 40)
	n.TakeReplaced()
	n.NoteProgress(raised, compactedTo(40), r, false)
	n.NoteWritten(View{}, r)
	assert.EqualValues(t, 1, n.TakeReplaced(), "the entries are from the epoch before")
}
