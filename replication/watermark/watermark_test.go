package watermark

import (
	"math"
	"slices"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// These tests cover what the model leaves out or treats as one step, and that the rules permit as much as they should.

// raised is the view after entry 50 has raised the limit for tombstones to 20.
var raised = View{
	Limits:       Limits{CleanableUpTo: 40, TombstoneLimit: at(20), TombstoneLimitVersion: 50},
	AppliedIndex: 50,
	FullyLoaded:  true,
}

// at returns a shared value with exceptions, which are pairs of a topic and an index.
func at(shared uint64, pairs ...uint64) PerTopic {
	var list []Exception
	for pair := range slices.Chunk(pairs, 2) {
		list = append(list, Exception{uint32(pair[0]), pair[1]})
	}
	return NewPerTopic(shared, list...)
}

func compactedTo(index uint64) Progress { return Progress{CompactedUpTo: at(index)} }

// savedNode returns a node that has saved its progress in the view raised.
func savedNode(p Progress) *Node {
	n := NewNode(State{Progress: p})
	n.FinishSave(n.BeginSave(raised, 50))
	return &n
}

func TestLimits(t *testing.T) {
	var l Limits
	l.Apply(50, Grant{40, at(20)})
	for _, g := range []Grant{{40, at(20)}, {39, at(19)}, {0, at(20, 7, 5)}} {
		require.False(t, l.ExtendedBy(g))
		l.Apply(60, g)
		require.Equal(t, raised.Limits, l)
	}
	require.True(t, l.ExtendedBy(Grant{CleanableUpTo: 41}))
	require.True(t, l.ExtendedBy(Grant{TombstoneLimit: at(21)}))
	require.Equal(t, []uint64{40, 35, 29, 25},
		[]uint64{l.CleanableIndex(0, 99), l.CleanableIndex(0, 35), l.CleanableIndex(30, 99), l.CleanableIndex(30, 25)})

	l.Apply(70, Grant{TombstoneLimit: at(30, 7, 5)})
	require.Equal(t, Limits{40, at(30, 7, 20), 70}, l)
	require.EqualValues(t, 30, l.MustCompactUpTo(at(40, 7, 19)))
	require.Zero(t, l.MustCompactUpTo(at(30, 7, 20)))
	l.Bootstrap(80)
	require.Equal(t, Limits{CleanableUpTo: 80, TombstoneLimitVersion: 81}, l)
}

func TestTopicIsTurnedOffAndOn(t *testing.T) {
	each := func(f func(uint64) uint64, indexes ...uint64) (results []uint64) {
		for _, index := range indexes {
			results = append(results, f(index))
		}
		return results
	}
	topic := Topic{ID: 7, Compact: true}
	topic.TurnOff(Limits{TombstoneLimit: at(30, 7, 20)})
	require.EqualValues(t, 20, topic.MayCompactUpTo())
	require.EqualValues(t, 20, topic.MustCompactUpTo(Limits{TombstoneLimit: at(90)}))
	require.Zero(t, topic.TombstonesRemovableUpTo(at(90), at(90)))
	require.False(t, topic.MayTier(at(90, 7, 19)))
	require.True(t, topic.MayTier(at(20)))

	topic.TurnOn(100)
	require.Equal(t, []uint64{0, 20, 20, 100}, each(topic.ResumeIndex, 19, 20, 99, 100))
	require.Equal(t, []uint64{19, 99, 99, 100}, each(topic.IndexToReport, 19, 20, 99, 100))
	require.Zero(t, topic.TombstonesRemovableUpTo(at(99), at(200)))
	require.Zero(t, topic.TombstonesRemovableUpTo(at(200), at(99)))
	require.EqualValues(t, 100, topic.TombstonesRemovableUpTo(at(100), at(200)))
	topic.TurnOff(Limits{TombstoneLimit: at(99)})
	require.EqualValues(t, 20, topic.FrozenTombstoneLimit, "records that were appended without compaction stay")
}

// The cleaner of a new node needs long for one topic. The leader can still raise the limit of the others.
func TestSlowTopicAfterTransfer(t *testing.T) {
	for leaderMet, want := range map[uint64]PerTopic{50: at(40, 7, 20), 0: at(40, 7, 0)} {
		n := &Node{}
		n.FinishTransfer(Transfer{SourceLimitVersion: 50, LeaderMetLimitVersion: leaderMet})
		n.NoteProgress(raised, Progress{CompactedUpTo: at(40, 7, 0)}, nil, false)
		n.FinishSave(n.BeginSave(raised, 50))
		require.Equal(t, want, n.Report().CompactedUpTo)
	}
}

// A repair lowers only the topics in which the sender has come less far. Otherwise a raise in flight would leave the
// node behind.
func TestRepairKeepsOtherTopics(t *testing.T) {
	n := savedNode(Progress{CompactedUpTo: at(40, 7, 25)})
	from, _ := savedNode(Progress{CompactedUpTo: at(40, 8, 22)}).PrepareToSend(raised)
	n.Admit(raised, &Repair{}, from, 23)
	require.Equal(t, at(40, 7, 25, 8, 23), n.Current().CompactedUpTo)
}

func TestViewWaitsForTheCatalog(t *testing.T) {
	require.True(t, raised.KnowsTieredObjects(State{TieredUpTo: 50}))
	require.False(t, raised.KnowsTieredObjects(State{TieredUpTo: 51}))

	loading := View{AppliedIndex: 50}
	require.False(t, loading.KnowsTieredObjects(State{TieredUpTo: 1}))
	require.True(t, loading.KnowsTieredObjects(State{}))
}

func TestPlan(t *testing.T) {
	usual := Constraints{BackedUpIndex: math.MaxUint64, HasCompactedTopics: true}
	for name, test := range map[string]struct {
		Member
		Constraints
		clean, tombstones uint64
	}{
		"in sync":               {Member{MatchIndex: 99, CompactedUpTo: at(99)}, usual, 90, 30},
		"lagging":               {Member{MatchIndex: 45, CompactedUpTo: at(21)}, usual, 45, 21},
		"below the last raise":  {Member{MatchIndex: 45, CompactedUpTo: at(19)}, usual, 45, 0},
		"below it in one topic": {Member{MatchIndex: 99, CompactedUpTo: at(99, 7, 19)}, usual, 90, 0},
		"away":                  {Member{LeftBehind: true}, usual, 90, 30},
		"back":                  {Member{LeftBehind: true, Reachable: true}, usual, 90, 0},
		"repair": {Member{MatchIndex: 45, CompactedUpTo: at(25)},
			Constraints{RepairsNeedUpTo: 60, BackedUpIndex: 70}, 60, 0},
		"upload": {Member{MatchIndex: 45}, Constraints{RepairsNeedUpTo: 60, BackedUpIndex: 55}, 55, 0},
	} {
		plan := NewPlan(raised.Limits, 90, at(30))
		plan.Include(test.Member)
		require.Equal(t, Grant{test.clean, at(test.tombstones)}, plan.Grant(test.Constraints), name)
	}
	quiet := NewPlan(raised.Limits, 0, at(30))
	require.True(t, quiet.WaitsFor(39))
	require.False(t, quiet.WaitsFor(40))
}

func TestRepairOvertakesCleaner(t *testing.T) {
	tracker := NewTracker(at(30))
	purge := tracker.BeginPurge()
	purge.Index = 25
	require.True(t, tracker.AdvancePurge(purge))
	require.False(t, tracker.BeginCompaction())
	for _, index := range []uint64{20, 10, 15} {
		tracker.NoteEntriesReplaced(NewCeiling(at(index)))
	}
	tracker.FinishCompaction(at(40))
	require.False(t, tracker.AdvancePurge(purge))
	require.Equal(t, Progress{CompactedUpTo: at(10)}, tracker.Progress())

	require.True(t, tracker.BeginCompaction())
	tracker.FinishCompaction(at(40))
	tracker.NoteEntriesReplaced(Ceiling{}) // nothing was replaced
	require.EqualValues(t, 40, tracker.Progress().CompactedUpTo.Highest())
	tracker.NoteEntriesReplaced(NewCeiling(at(0)))
	require.Zero(t, tracker.Progress())
}

func TestSaveInFlight(t *testing.T) {
	n, v, next := savedNode(compactedTo(20)), raised, Progress{at(30), 25}
	n.NoteProgress(v, next, nil, false)
	v.LastUploadIndex = 48
	saving := n.BeginSave(v, 45)
	require.Equal(t, State{Progress: next, UsedLimitVersion: 50, MetLimitVersion: 50, TieredUpTo: 45}, saving)
	require.False(t, n.NeedsSave(v, 45))
	require.True(t, n.NeedsSave(v, 48))
	require.Equal(t, compactedTo(20), n.Report())
	n.FinishSave(saving)
	require.Equal(t, next, n.Report())
}

func TestAdmit(t *testing.T) {
	n, r := savedNode(compactedTo(30)), &Repair{}
	offer, _ := n.PrepareToSend(raised)
	for _, compacted := range []uint64{25, 22} {
		from, _ := savedNode(compactedTo(compacted)).PrepareToSend(raised)
		require.Equal(t, SaveFirst, n.Admit(raised, r, from, 0))
		require.Equal(t, Write, n.Admit(raised, r, from, 0))
	}
	require.True(t, r.MayKeepOwnEntries())
	n.NoteProgress(raised, Progress{at(30), 9}, nil, false)
	require.Equal(t, compactedTo(22), n.Current().Progress, "the cleaner does not know of the repair yet")
	require.Equal(t, NewCeiling(at(22)), n.TakeCompactionCeiling())
	require.Zero(t, n.TakeCompactionCeiling())

	require.True(t, offer.ConfirmAfterRead(raised, n.Durable(), 7), "the repair writes only after the save")
	require.EqualValues(t, 7, offer.AbortsPurgedUpTo)
	require.False(t, offer.ConfirmAfterRead(View{}, n.Durable(), 7), "another raise")
	require.False(t, offer.ConfirmAfterRead(raised, n.BeginSave(raised, 50), 7))
}

func TestAdmitWhileBehind(t *testing.T) {
	n, r := savedNode(compactedTo(10)), &Repair{}
	from, _ := savedNode(compactedTo(30)).PrepareToSend(raised)
	require.Equal(t, SaveFirst, n.Admit(raised, &Repair{}, from, 20), "they have all their tombstones")
	require.Equal(t, ReplaceFromStart, n.Admit(raised, r, from, 10))
	require.False(t, r.MayKeepOwnEntries())
	require.Equal(t, SaveFirst, n.Admit(raised, r, from, 10))
	from.TombstoneLimitVersion++
	require.Equal(t, GiveUp, n.Admit(raised, r, from, 11))
}

func TestTransfer(t *testing.T) {
	n, from := savedNode(compactedTo(30)), Source{TombstoneLimitVersion: 60, AbortsForgottenUpTo: 8}
	transfer := Transfer{LeaderMetLimitVersion: 70}
	require.False(t, n.MayContinueTransfer(transfer, from))
	n.RestartTransfer(&transfer, from)
	require.True(t, n.MayContinueTransfer(transfer, from))
	require.True(t, transfer.Prefers(from))
	require.False(t, transfer.Prefers(Source{TombstoneLimitVersion: 59}))

	v := View{LastUploadIndex: 3}
	require.Equal(t, State{Progress: Progress{at(9), 9}, UsedLimitVersion: 50, TieredUpTo: 3, progressSetbacks: 2},
		n.BeginReset(v, 50, 9))
	n.FinishTransfer(transfer)
	require.Equal(t, []uint64{60, 60}, []uint64{n.Current().UsedLimitVersion, n.Current().MetLimitVersion})
	n.Rejoin()
	require.Zero(t, n.Current().AbortsPurgedUpTo)
}

// The state file of a single server is newer than its segments.
func TestResumeAlone(t *testing.T) {
	n := NewNode(State{Progress: Progress{at(90), 90}, UsedLimitVersion: 95, MetLimitVersion: 95, TieredUpTo: 40})
	_, ok := n.ResumeAsOnlyVoter(39)
	require.False(t, ok)
	durable, ok := n.ResumeAsOnlyVoter(40)
	require.True(t, ok)
	require.Equal(t, State{Progress: Progress{AbortsPurgedUpTo: 40}, TieredUpTo: 40}, durable.ForBackup())
	require.Equal(t, State{Progress: Progress{at(40), 40}, UsedLimitVersion: 40, MetLimitVersion: 40, TieredUpTo: 40, progressSetbacks: 1}, n.Current())
	require.Equal(t, NewCeiling(at(40)), n.TakeCompactionCeiling())

	n.ResumeAsOnlyVoter(40)
	require.Zero(t, n.TakeCompactionCeiling(), "a log that is compacted exactly to its end has lost nothing")
}

// A state transfer empties the catalog, whose view then looks like that of a cluster without raises.
func TestEmptiedCatalog(t *testing.T) {
	n, first := &Node{}, View{FullyLoaded: true}
	offer, _ := n.PrepareToSend(first)
	assert.False(t, offer.ConfirmAfterRead(View{}, n.Durable(), 0))
	assert.False(t, offer.ConfirmAfterRead(first, n.BeginReset(View{}, 0, 0), 0))
}

// A sender that does not know yet whether a transaction has aborted cannot leave out its batches.
func TestPurgedNodeRefusesUndecidedEntries(t *testing.T) {
	n := NewNode(State{Progress: Progress{AbortsPurgedUpTo: 20}})
	require.False(t, n.StaysFreeOfAborts(Source{AbortsPurgedUpTo: 19}, 30))
	require.True(t, n.StaysFreeOfAborts(Source{AbortsPurgedUpTo: 20}, 30),
		"the node has promised nothing about later entries")
	require.True(t, n.StaysFreeOfAborts(Source{AbortsPurgedUpTo: 19}, 19), "all entries that were sent are decided")
}

// An outdated node would send the batches of a forgotten range as if they were committed.
func TestOutdatedNodeOffersNothing(t *testing.T) {
	n := NewNode(State{Progress: Progress{AbortsPurgedUpTo: 20}})
	_, ok := n.PrepareToSend(View{FullyLoaded: true, AbortsForgottenUpTo: 20})
	require.True(t, ok)
	_, ok = n.PrepareToSend(View{FullyLoaded: true, AbortsForgottenUpTo: 21})
	require.False(t, ok)
}

// The raise arrives after the cleaner has finished. The node must still save that it has met it, because its snapshots
// pass that on.
func TestSaveRecordsMetRaise(t *testing.T) {
	require.Equal(t, raised.TombstoneLimitVersion, savedNode(compactedTo(20)).Durable().MetLimitVersion)
	require.Zero(t, savedNode(compactedTo(19)).Durable().MetLimitVersion)
}
