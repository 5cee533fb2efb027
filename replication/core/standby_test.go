package core_test

import (
	"errors"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/raft/v3/raftpb"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/executor"
	"github.com/zue-log/zue/storage/vfs"
)

// startSites starts three voters, of which node 1 leads, and that many standbys. The cluster has a compacted topic.
func startSites(t *testing.T, standbys int) *history {
	s := startThree(t, func(n *testNode) { n.checkpoint, n.maxLevel, n.quorum = 500, catalog.MinLevel, 0 })
	h := &history{cluster: s, led: s.nodes[0], others: s.nodes}
	h.create(compacted...)
	h.put(1, "early", []byte("v"))
	for range standbys {
		h.away = h.bootNext()
		require.NoError(t, h.addStandby(h.away))
		h.tick(nil, 20)
	}
	return h
}

// bootNext boots a new node, which waits until it is added.
func (s *cluster) bootNext() *testNode {
	n := &testNode{
		cluster: s, id: core.NodeID(len(s.nodes) + 1), disk: vfs.NewMem(), joins: true,
		checkpoint: 500, maxLevel: catalog.MinLevel,
	}
	s.nodes = append(s.nodes, n)
	n.boot()
	return n
}

func (s *cluster) addStandby(n *testNode) error {
	return s.leader().core.AddNode(core.Node{ID: n.id, Address: n.address(), Standby: true}, "")
}

// voters returns the ids of the voters, according to the leader.
func (s *cluster) voters() (ids []core.NodeID) {
	for _, p := range s.leader().core.Status().Voters {
		ids = append(ids, p.Node())
	}
	return ids
}

// starve drops the entries that are sent to n, but no other messages.
func (n *testNode) starve() {
	n.intercept = func(m *core.Message) bool {
		hasEntries := m.Stored != nil || m.Raft.GetType() == pb.MsgApp || m.Raft.GetType() == pb.MsgSnap
		return m.To == n.id && hasEntries
	}
}

// withLog calls use with the log of a stopped node.
func (n *testNode) withLog(use func(*storage.Log) error) error {
	log, err := storage.Open("log", storage.Options{
		FS: n.disk, Executor: executor.NewManual(n.now), ManualCommit: true, SegmentBytes: storage.MinSegmentBytes,
	})
	if err != nil {
		return err
	}
	return errors.Join(use(log), log.Close())
}

// promote promotes a stopped node.
func (n *testNode) promote(mode catalog.PromotionMode) error {
	return n.withLog(func(log *storage.Log) error {
		return core.Promote(log, mode, catalog.DefaultRetention{}, rand.New(rand.NewPCG(1, 2)), n.now)
	})
}

func TestStandbyNeverVotes(t *testing.T) {
	h := startSites(t, 2) // two learners would otherwise become voters
	h.fill(20)
	require.Equal(t, []core.NodeID{1, 2, 3}, h.voters())
	require.Equal(t, core.RoleStandby, h.away.core.Status().Role)
	require.Equal(t, h.led.records(), h.away.records())
	_, err := h.led.core.Transfer(h.away.id)
	require.Error(t, err)

	h.nodes[1].crash()
	h.nodes[2].crash()
	committed := h.led.core.Status().CommitIndex
	h.led.core.Append(values("only on one voter and both standbys"))
	h.tick(nil, 60)
	for _, n := range []*testNode{h.led, h.nodes[3], h.nodes[4]} {
		require.Equal(t, committed, n.core.Status().CommitIndex)
		require.NotEqual(t, core.RoleLeader, n.core.Status().Role)
	}
}

func TestCleaningResumesWithoutAStandby(t *testing.T) {
	for name, hinder := range map[string]func(*testNode){"cut off": (*testNode).isolate, "starved": (*testNode).starve} {
		t.Run(name, func(t *testing.T) {
			h := startSites(t, 1)
			h.fill(60)
			had := h.away.log.LastPosition().Index
			hinder(h.away)
			h.cleanAll(h.others)
			require.LessOrEqual(t, h.limits().CleanableUpTo, had, "the cluster waits for a while")
			h.until(func() bool { return h.led.log.CleanedEnd().Index > had }, func() { h.cleanAll(h.others) })
			standby := h.led.core.Status().Replicas[2].Standby
			require.True(t, standby.Overdue)
			require.Positive(t, standby.Lag)
			require.Greater(t, standby.LagBytes, int64(20*500))

			// The standby stops, instead of giving up its log.
			h.intercept = nil
			clear(h.cut)
			h.tick(nil, 30)
			require.Nil(t, h.away.core)
			require.Contains(t, h.out.String(), "must copy the log again")
			require.NoError(t, h.away.promote(catalog.Takeover))
			h.away.boot()
			require.Contains(t, h.away.records(), "early:1")
		})
	}
}

// No later clock entry shows how old the missing entry is.
func TestStarvedStandbyOfIdleLogIsOverdue(t *testing.T) {
	h := startSites(t, 1)
	h.tick(nil, 100)
	isOverdue := func() bool { return h.led.core.Status().Replicas[2].Standby.Overdue }
	h.away.starve()
	h.create()
	h.tick(nil, 40)
	require.False(t, isOverdue())
	h.tick(nil, 20)
	require.True(t, isOverdue())
}

func TestNewStandbyCannotBePromoted(t *testing.T) {
	h := startSites(t, 0)
	h.fill(50)
	n := h.bootNext()
	n.starve()
	require.NoError(t, h.addStandby(n))
	h.tick(nil, 20)
	require.Zero(t, n.core.Status().Complete)
	n.crash()
	require.ErrorIs(t, n.promote(catalog.Takeover), core.ErrIncompleteLog)
	h.nodes[1].crash()
	require.ErrorIs(t, h.nodes[1].promote(catalog.Takeover), core.ErrNoStandby)
}

// The leader may have removed its oldest segments because of its newest entry, for example one that overwrites a key.
func TestStandbyNeedsTheEntriesThatHaveCausedRemovals(t *testing.T) {
	h := startSites(t, 0)
	h.fill(100)
	n := h.bootNext()
	n.starve()
	require.NoError(t, h.addStandby(n))
	h.fill(10)
	lastSent := h.led.log.LastPosition().Index
	h.put(1, "early", []byte("new"))
	require.NoError(t, h.led.log.TruncatePrefix(h.led.log.Sealed()[0].EndLogPos.Index+1))
	h.intercept = func(m *core.Message) bool {
		if m.To == n.id && m.Raft != nil {
			m.Raft.Entries = slices.DeleteFunc(slices.Clone(m.Raft.Entries),
				func(e *pb.Entry) bool { return e.GetIndex() > lastSent })
		}
		return m.To == n.id && m.Raft.GetType() == pb.MsgApp && len(m.Raft.Entries) == 0
	}
	h.tick(nil, 30)
	require.Equal(t, lastSent, n.core.Status().CommitIndex)
	require.NotContains(t, n.records(), "early:1")
	require.Zero(t, n.core.Status().Complete)

	h.intercept = nil
	h.tick(nil, 30)
	require.NotZero(t, n.core.Status().Complete)
}

// forgetAborts makes the leader append an entry that drops the aborted transactions up to entry 5 from the catalog.
func (h *history) forgetAborts() { h.led.core.ProposeControl([]byte{0x16, 5}) }

func TestStandbyStopsBeforeItForgetsAborts(t *testing.T) {
	h := startSites(t, 1)
	h.forgetAborts()
	h.settle()
	require.Contains(t, h.out.String(), "4: failed: this standby is too far behind")
	require.NoError(t, h.away.promote(catalog.Takeover))
}

// A new standby stores such an entry together with its first ones, and does not learn that it is committed. If it then
// called its log complete, it would delete the one that it has kept.
func TestUncommittedEntryCanMakeLogIncomplete(t *testing.T) {
	h := startSites(t, 0)
	n := h.bootNext()
	n.starve()
	require.NoError(t, h.addStandby(n))
	h.tick(nil, 20)
	h.nodes[1].crash()
	h.nodes[2].crash()
	h.forgetAborts()
	h.settle()
	h.intercept = nil
	h.tick(nil, 5)
	require.Equal(t, h.led.log.LastPosition(), n.log.LastPosition())
	complete, err := n.core.CheckPromotion(catalog.Drill)
	require.NoError(t, err)
	require.Zero(t, complete)
	require.Zero(t, n.core.Status().Complete)
	n.crash()
	require.ErrorIs(t, n.promote(catalog.Takeover), core.ErrIncompleteLog)
}

// A standby adopts a list of nodes before it has saved that the entry is committed.
func TestNewerListLeavesLogComplete(t *testing.T) {
	h := startSites(t, 1)
	h.tick(nil, 20)
	before := h.away.log.DurableIndex()
	h.intercept = func(*core.Message) bool {
		h.away.held = h.away.log.DurableIndex() > before
		return false
	}
	require.NoError(t, h.addStandby(h.bootNext()))
	h.tick(nil, 5)
	require.Len(t, h.away.core.Nodes(), 5)
	require.NotZero(t, h.away.core.Status().Complete)
}

func TestSwitchSurvivesLeaderFailureAtEachStep(t *testing.T) {
	for delivered := 0; ; delivered += 5 {
		h := startSites(t, 3)
		require.NoError(t, h.led.core.Switch(4, 5, 6))
		count := 0
		h.intercept = func(*core.Message) bool {
			count++
			for _, n := range h.nodes {
				require.NotEqual(t, core.RoleRemoved, n.core.BasicStatus().Role)
			}
			return count > delivered
		}
		for count <= delivered {
			h.tick(nil, 1)
		}
		wasFinished := false
		for _, n := range h.nodes {
			if s := n.core.Status(); s.Role == core.RoleLeader || s.Role == core.RoleCandidate {
				wasFinished = !s.MembershipChanging
				n.crash()
				n.boot()
			}
		}
		h.intercept = nil
		h.tick(nil, 80)
		if !slices.Equal(h.voters(), []core.NodeID{4, 5, 6}) {
			require.Less(t, delivered, 20, "only an uncommitted request may be lost")
			require.NoError(t, h.leader().core.Switch(4, 5, 6))
			h.tick(nil, 40)
		}
		require.Equal(t, []core.NodeID{4, 5, 6}, h.voters())
		require.Equal(t, []core.NodeID{1, 2, 3}, h.leader().core.Status().Standbys)
		require.Contains(t, h.leader().records(), "early:1")
		if wasFinished {
			require.NoError(t, h.leader().core.Switch(1, 2, 3))
			h.tick(nil, 40)
			require.Equal(t, []core.NodeID{1, 2, 3}, h.voters())
			return
		}
	}
}

func TestSwitchNeedsStandbysInSync(t *testing.T) {
	h := startSites(t, 1)
	h.away.isolate()
	h.tick(nil, 60)
	require.ErrorContains(t, h.led.core.Switch(4), "node 4 is not in sync")
	require.ErrorContains(t, h.led.core.Switch(1, 2, 9), "node 9 is not in the cluster")

	// A new leader has not heard from the standby yet.
	_, err := h.led.core.Transfer(2)
	require.NoError(t, err)
	h.tick(nil, 1)
	require.ErrorIs(t, h.leader().core.Switch(4), core.ErrChanging)
}

func TestPromotionIsRefusedBesideALeader(t *testing.T) {
	h := startSites(t, 1)
	_, err := h.away.core.CheckPromotion(catalog.Takeover)
	require.ErrorIs(t, err, core.ErrLeaderAlive)
	_, err = h.away.core.CheckPromotion(catalog.Drill)
	require.NoError(t, err)
	h.away.isolate()
	h.tick(nil, 31)
	complete, err := h.away.core.CheckPromotion(catalog.Takeover)
	require.NoError(t, err)
	require.NotZero(t, complete)
}

func TestPromotionSurvivesPowerFailureAtEachStep(t *testing.T) {
	h := startSites(t, 1)
	h.fill(30)
	standby := h.away
	records, former, last := standby.records(), standby.core.Status().Cluster, standby.log.LastPosition()
	standby.isolate()
	standby.crash()
	image := standby.disk
	for failAt, finished := 1, false; !finished; failAt++ {
		standby.disk = image.Crash(nil)
		operations := 0
		standby.disk.Inject(func(vfs.Op, string) error {
			if operations++; operations >= failAt {
				return errors.New("power is off")
			}
			return nil
		})
		finished = standby.promote(catalog.Takeover) == nil
		standby.disk = standby.disk.Crash(rand.New(rand.NewPCG(uint64(failAt), 1)))
		require.NoError(t, standby.withLog(func(log *storage.Log) error {
			return core.ResumePromotion(log, rand.New(rand.NewPCG(3, 4)), h.now)
		}))
		standby.boot()
		h.tick([]core.NodeID{standby.id}, 5)
		status := standby.core.Status()
		if p, promoted := standby.core.Catalog().Promotion(); promoted {
			require.Equal(t, records, standby.records())
			require.Equal(t, former, p.Former)
			require.True(t, core.IsPromoted(status.Cluster))
			require.NoError(t, standby.do(values("after the promotion")).Err)
		} else {
			require.False(t, finished)
			require.Equal(t, core.RoleStandby, status.Role)
			require.Equal(t, last, standby.log.LastPosition(), "with the new term, it could win an election")
		}
	}
}

// In the middle of a switch to one standby, the cluster has four voters. The leader must know that three of them have
// an entry that its successor has committed.
func TestSwitchToOneNodeFailsNoAppend(t *testing.T) {
	h := startSites(t, 1)
	require.NoError(t, h.led.core.Switch(4))
	for s := h.led.core.Status(); len(s.Voters) < 4 || len(s.Outgoing) > 0; s = h.led.core.Status() {
		h.tick(nil, 1)
	}
	for _, n := range h.nodes[:3] {
		n.held = true
	}
	a := h.led.do(values("slow"))
	h.tick(nil, 1)
	require.NotEqual(t, core.RoleLeader, h.led.core.Status().Role)
	for _, n := range h.nodes[:3] {
		n.held = false
	}
	h.tick(nil, 20)
	require.Equal(t, []core.NodeID{4}, h.voters())
	require.NoError(t, a.Err)
}

// A standby that gets no entries counts as in sync while few records are appended. If it got a vote, it could still
// think that it is a standby, and give up its raft id to copy the log again. The cluster could then lose its majority
// for good.
func TestSwitchWaitsUntilTheStandbyKnowsOfIt(t *testing.T) {
	h := startSites(t, 1)
	h.away.starve()
	require.NoError(t, h.led.core.Switch(4))
	h.tick(nil, 20)
	require.Equal(t, []core.NodeID{1, 2, 3}, h.voters())

	h.intercept = nil
	h.tick(nil, 40)
	require.Equal(t, []core.NodeID{4}, h.voters())
}

// A leader that resumes from a snapshot of its running machine is still in the same term, and knows the ids that it had
// recorded until then. Those must not vouch for the entries that a standby has received since.
func TestTermIDIsRenewedWhileStandbysFollow(t *testing.T) {
	const period = 60 // ticks: more than the cluster's AwayTicks
	h := startSites(t, 1)
	terms := func() catalog.Terms { return h.led.core.Catalog().Lineage().Terms }
	work := func(periods int) {
		for range periods {
			h.put(1, "key", []byte("v"))
			h.tick(nil, period)
		}
	}
	work(2)
	inSnapshot := terms()
	work(2)
	kept := h.away.core.Status().Complete
	require.NotZero(t, kept.TermID)
	require.NotEqual(t, inSnapshot.IDAt(kept.CommitIndex), kept.TermID)

	h.tick(nil, 2*period)
	idle := terms()
	h.tick(nil, 2*period)
	require.Equal(t, idle, terms(), "an idle log does not grow")

	h.away.isolate()
	work(110) // a log remembers 100 ids
	require.Equal(t, kept.TermID, terms().IDAt(kept.CommitIndex))
}

// A switch has begun to make an unreachable standby a voter. The node still acts as a standby, so the leader must
// remember the id with which that node's log ends.
func TestTermIDIsKeptWhileASwitchWaitsForAStandby(t *testing.T) {
	h := startSites(t, 1)
	h.fill(20)
	kept := h.away.core.Status().Complete
	h.away.isolate()
	require.NoError(t, h.led.core.Switch(h.away.id))
	for range 110 {
		h.put(1, "key", []byte("v"))
		h.tick(nil, 60)
	}
	require.NotZero(t, kept.TermID)
	require.Equal(t, kept.TermID, h.led.core.Catalog().Lineage().Terms.IDAt(kept.CommitIndex))
}
