package sim

import (
	"errors"
	"math/rand/v2"
	"slices"
	"time"

	pb "go.etcd.io/raft/v3/raftpb"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/rebuild"
	"github.com/zue-log/zue/storage"
)

// This file simulates a second site. Together with the checks of all other runs, it checks these guarantees of
// docs/internals/standby.md:
//
//   - A standby never votes, and its copy of an entry never counts for a quorum.
//   - A switch of sites loses nothing, and any leader finishes it.
//   - Cleaning resumes without a standby that makes no progress.
//   - A standby refuses a takeover while it hears from a leader.
//
// promotion.go has the loss of a site, and oldsite.go its return.

// sitePlan describes a run's second site. A mean time of 0 means never.
type sitePlan struct {
	standbys    int           // the number of its nodes, which have the highest ids
	switches    time.Duration // mean time between two moves of the voters to the other site
	cutStandbys time.Duration // mean time between two failures of a standby's link
}

// siteRole is what the simulated operator wants a node to be, and what the checks remember about it as a standby.
type siteRole struct {
	standby bool // it is added as a standby
	mayVote bool // the operator has wanted it to be a voter at some time
	// Until cutUntil, the link to its site drops all messages or, if starved is set, those with entries.
	cutUntil time.Duration
	starved  bool
	tenure   tenure
	standbyDisk
}

// tenure says where in the log the operator has added and removed a node.
type tenure struct {
	// addedAfter is the last entry that was committed before the node was first added as a standby.
	addedAfter uint64
	// removedAt is the leader's last entry when the node was last removed.
	removedAt uint64
}

// standbyDisk is what the checks remember about the current disk of a standby.
type standbyDisk struct {
	// completeUpTo is the highest commit index for which the node has reported a complete log, since it became a
	// standby. From then on, it must be possible to promote it with at least these entries.
	completeUpTo  uint64
	everCorrupted bool // so that a kept log may be damaged, even if the current one is not
}

// drawStandbys gives one run in four a second site, if it has several nodes.
func (w *world) drawStandbys(p *plan) {
	r := w.random("plan of the standbys")
	if p.nodes == 1 || r.IntN(4) > 0 {
		return
	}
	p.setStandbys(1 + r.IntN(p.nodes/2))
	p.switches = pick(r, 0, r.between(time.Second, 15*time.Second))
	p.cutStandbys = pick(r, 0, r.between(2*time.Second, 15*time.Second))
	if r.IntN(2) == 0 {
		p.disasterAt = r.between(10*time.Second, 25*time.Second)
	}
}

// setStandbys moves that many of the nodes to a second site.
func (p *plan) setStandbys(count int) {
	p.standbys = count
	p.initialVoters = min(p.initialVoters, p.nodes-count)
	p.quorum = 0
}

// scheduleStandbyFaults starts the recurring switches of sites, failures of the link between them, and rehearsals.
func (w *world) scheduleStandbyFaults() {
	if w.plan.standbys == 0 {
		return
	}
	w.every("switches", w.plan.switches, func(*stream) { w.switchSite() })
	w.every("cut standbys", w.plan.cutStandbys, func(rng *stream) {
		if n := rng.node(); n.standby {
			n.cutUntil = min(w.now+rng.between(0, 15*time.Second), w.opts.Duration)
			n.starved = rng.IntN(2) == 0
			w.tracef("%d: cut off until %v, starved: %t", n.id, n.cutUntil, n.starved)
		}
	})
	w.every("rehearsals", time.Second, func(rng *stream) { rng.node().rehearsePromotion() })
}

// droppedBySlowLink reports whether m is dropped by the link to a standby. A starved standby still gets heartbeats and
// sends its reports, like one behind a link that is much slower than the appends.
func (w *world) droppedBySlowLink(m *core.Message) bool {
	from, to := w.nodes[m.From-1], w.nodes[m.To-1]
	hasEntries := m.Stored != nil || m.Raft.GetType() == pb.MsgApp || m.Raft.GetType() == pb.MsgSnap
	return w.now < to.cutUntil && (hasEntries || !to.starved) || w.now < from.cutUntil && !from.starved
}

// switchSite asks the leader to make the standbys voters, and the other way round. That may reverse a switch that is
// still in progress. The operator does not ask while a node has lost its disk, or is damaged.
func (w *world) switchSite() {
	leader, status, ok := w.leader()
	if !ok || w.now < leader.pausedUntil || leader.version.isOld() {
		return
	}
	for _, p := range slices.Concat(status.Voters, status.Outgoing, status.Learners) {
		if n := w.nodes[p.Node()-1]; n.corrupted || n.identity(n.disk).Peer != p {
			return
		}
	}
	var voters []core.NodeID
	for _, n := range w.nodes {
		if n.standby {
			voters = append(voters, n.id)
		}
	}
	err := leader.core.Switch(voters...)
	w.tracef("%d: switches to %v: %v", leader.id, voters, err)
	if err == nil {
		w.stats.Switches++
		for _, n := range w.nodes {
			n.standby, n.mayVote = !n.standby, true
		}
	}
	leader.handleReady()
}

// checkRefusesPromotion checks that a standby to which a leader has just sent the message m refuses a takeover.
func (n *node) checkRefusesPromotion(m *core.Message) {
	if n.plan.standbys == 0 || m.Raft.GetType() != pb.MsgHeartbeat {
		return
	}
	s := n.core.BasicStatus()
	if core.PeerID(m.Raft.GetTo()) != s.Self || core.PeerID(m.Raft.GetFrom()) != s.Leader || m.Raft.GetTerm() != s.Term {
		return // the message is outdated
	}
	if _, err := n.core.CheckPromotion(catalog.Takeover); err == nil {
		n.failRun("node %d could be promoted beside its leader", n.id)
	}
}

// noteCompleteLog records how far a standby says that its log is complete. s is the node's status.
func (n *node) noteCompleteLog(s *core.Status) {
	switch {
	case s.Role != core.RoleStandby:
		n.completeUpTo = 0
	case !s.MembershipChanging: // a node that was removed and added again may not have saved that yet
		n.completeUpTo = max(n.completeUpTo, s.Complete.CommitIndex)
	case n.completeUpTo <= n.tenure.removedAt: // its disk may have only the removal, which ends the promise
		n.completeUpTo = 0
	}
}

// tickStandby deletes the kept logs that the node no longer needs, as the server does.
func (n *node) tickStandby() {
	if n.plan.standbys == 0 {
		return
	}
	s := n.core.Status()
	current := s.Complete
	current.Cluster = s.Cluster
	if err := rebuild.PruneKept(n.disk, dir, current, n.core.Catalog().Lineage().Terms); err != nil && !n.diskFailed {
		n.failRun("node %d: delete a kept log: %v", n.id, err)
	}
}

// keepLog ends the process of a standby that must copy the log again, and sets its complete log l aside, as the server
// does. The disk may fail in the meantime.
func (n *node) keepLog(l core.CompleteLog) {
	n.stopTasks(n)
	rng := n.random("kept logs")
	if n.plan.crashes > 0 && rng.faultOneIn(3) {
		n.fault.cutPowerWithin(60, rng)
	}
	id, _ := core.ReadIdentity(n.log.State().Data) // the core has decoded it before
	_ = n.log.Close()                              // it has failed together with the core
	err := rebuild.Keep(n.disk, dir, l, func(stagingDir string) error {
		log, err := openLog(n.disk, stagingDir)
		if err != nil {
			return err
		}
		state := storage.State{Data: id.Rejoin(rand.New(rand.NewPCG(rng.Uint64(), 4))), Replicated: true}
		return errors.Join(log.SetState(state), log.Close())
	})
	n.tracef("%d: keeps its log %+v: %v", n.id, l, err)
	if err != nil && !n.diskFailed && !n.corrupted {
		n.failRun("node %d: keep the log: %v", n.id, err)
	}
	if n.fault.powerOff {
		n.crash()
	} else {
		n.kill()
	}
	n.disk.Inject(nil)
	if _, err := rebuild.Resume(n.disk, dir); err != nil {
		n.failRun("node %d: finish keeping the log: %v", n.id, err)
	}
	if n.identity(n.disk).Peer != id.Peer {
		n.stats.KeptLogs++
		n.diskLost()
	}
}

// checkStarvedStandby checks that records are erased in time, although a standby gets no entries for longer than the
// cluster waits for it. The standby must catch up afterwards.
func (w *world) checkStarvedStandby() {
	_, status, _ := w.leader()
	waitsLong := time.Duration(w.plan.awayTicks)*tick > scenarioTimeout
	if len(status.Standbys) == 0 || waitsLong || !w.plan.cleansWhenIdle() || w.removalMayStall() {
		return
	}
	rng := w.random("starved standby")
	standby := w.nodes[pick(rng, status.Standbys...)-1]
	standby.cutUntil, standby.starved = year, rng.IntN(3) > 0
	w.tracef("%d: cut off, starved: %t", standby.id, standby.starved)
	a := &absences{world: w, rng: rng, absentee: standby, writer: w.newWriter(rng, 2)}
	a.fallBehind()
	standby.stalled.cleaner = false
	departure := standby.lastDurable
	resumed := w.runUntilTrue(4*scenarioTimeout, func() bool {
		limits := w.catalog.Reader().Watermarks()
		return limits.CleanableUpTo > departure && limits.TombstoneLimitVersion > departure
	})
	if !resumed {
		w.traceNodes()
		w.failRun("cleaning still waits for the standby %d", standby.id)
	}
	w.stats.AbandonedStandbys++
	standby.cutUntil = 0
	w.awaitRepairs(standby.rehearsePromotion)
	standby.checkTopics()
}
