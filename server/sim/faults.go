package sim

import (
	"fmt"
	"reflect"
	"slices"
	"time"

	"github.com/zue-log/zue/replication/core"
)

// Stats counts the faults and other events of a run. Tests use the counters to verify that the simulator still reaches
// the situations that it is meant to cover.
type Stats struct {
	Simulated    time.Duration // from the start until all nodes agree after the faults
	Settled      time.Duration // from the last fault until all nodes agree
	Failovers    int           // leader kills on slow hardware, after the other faults
	FailoverTime time.Duration // total duration of the Failovers

	// Messages between nodes.
	Messages, LostMessages, DuplicatedMessages, DelayedMessages int

	Loads struct{ Total, Failed int } // messages whose entries had to be read from the log

	// Injected faults.
	Crashes, Kills, Stops, Pauses, DiskErrors, FullDisks            int
	Stalls, Wipes, BitFlips, Partitions, LeaderTransfers, Blackouts int
	Absences                                                        int // long disconnections of a follower

	FailedBoots        int
	DiscardedLogs      int // damaged logs that were replaced with an empty one
	RepairedEntries    int // damaged entries that were replaced
	Healed             int // runs in which several nodes were damaged at once
	InconclusiveChecks int // partitions whose linearizability check timed out

	Elections, Removals, Truncations, Resets                    int
	Appends, Acknowledged, MaybeApplied, Rejected               int
	Duplicates, Reads, ReadIndexRequests, Records, TopicChanges int

	SharedEntries int // entries with the batches of several requests

	Expired                   int // records that a log start offset has passed
	Missing                   int // records that a reader legitimately did not find, as after compaction
	StateTransferSteps        int
	Erased                    int // deleted records that all nodes have removed from their disks in time
	AddedNodes, ReplacedNodes int
	Rebootstraps              int // new clusters after a disaster
	LostEntries               int // committed entries that disasters have destroyed
	Backups                   int // snapshots of a node's log that were verified

	// Standbys.
	Switches          int // requests to move the voters to the other site that a leader has accepted
	KeptLogs          int // complete logs that a standby has set aside, to copy the log again
	Rehearsals        int // promotions of a copy of a standby's disk
	Drills            int // Rehearsals as a drill that have used the bucket
	KeptPromotions    int // Rehearsals and Promotions that have used a kept log
	ResumedPromotions int // power failures in the middle of one of these
	Promotions        int // Rebootstraps by a promotion
	ReturnedSites     int // lost sites that have elected a leader again
	FencedSites       int // ReturnedSites that have found the mark in the bucket
	AbandonedStandbys int // times that cleaning has resumed without a starved standby

	// Format levels.
	VersionChanges        int // upgrades and downgrades of a node
	Raises, RefusedRaises int
	TooOld                int // times that a node has stopped because of a level that it does not support

	// Consumer groups. The last three counters concern the consumer protocol (KIP-848).
	OffsetCommits, OffsetFetches int // successful offset commits and offset fetches
	Reloads                      int // times that a coordinator has loaded its state from the log
	CleanedReloads               int // Reloads after a compaction
	MovedPartitions              int // partitions that have passed to another member
	FencedMembers                int
	StableHeartbeats             int // heartbeats in a group whose assignment must not change

	// Share groups. The counters count records, unless their comments say otherwise.
	Deliveries, Acceptances, Rejections, Renewals int
	Delays, Redrives                              int
	RestoredReceipts                              int // acknowledged under a lock that was reloaded from the log
	Results, DeadLetters                          int
	Exhausted                                     int // have reached the delivery limit
	Gaps                                          int // locked offsets without a record
	ReleasedUnread                                int // locked offsets that were released unread
	SkippedAborts                                 int // aborted, and never delivered
	RefusedAcks                                   int // partitions whose acknowledgements were refused
	LockedReloads                                 int // Reloads in which existing locks had to be kept

	Jobs JobStats

	// Transactions.
	TxnCommits, TxnAborts, TxnTimeouts int // transactions, by how they ended
	TxnOffsets                         int // commits that include a consumer offset
	TxnRefusals                        int // rejected requests, mostly of fenced producers
	FullDiskTimeouts                   int // TxnTimeouts on full disks
	RestoredAborts                     int // transactions that were open when a new cluster began
	LateBatches                        int // batches that the coordinator admitted, but the core then refused
	SharedMarkers                      int // batches in the entry that begins their transaction
	CommittedReads                     int // reads with read_committed
	ForgottenAborts                    int // entries that drop the metadata of aborted transactions
	UnpurgedTransfers                  int // state transfer responses that span aborted or open batches
	Outdated                           int // nodes that started empty after missing the removal of aborted batches

	// Continuous backup.
	BucketRequests, BucketErrors, BucketOutages int
	LateRequests                                int // requests that took effect after they had returned an error
	UploaderDeaths                              int // processes that were killed during a request
	RivalAttempts, RivalSuccesses               int // attempts of a rival cluster to take the bucket
	ArchivedSegments, BaseBackups               int // uploaded
	DeletedObjects                              int
	UploadWaitTimeouts                          int // clusters whose cleaner stopped waiting for the upload
	BucketGaps                                  int // clusters whose backup had a gap

	// Restores counts the restores that were compared with the model, including the four kinds that follow it.
	Restores, TimeRestores, OffsetRestores, DeletionRestores int

	PurgedRestores                        int // restores that replay one of the ForgottenAborts
	RefusedRestores                       int // restores to a point outside the restore windows
	DamagedCopies, RefusedCopies          int // restores from a damaged copy of the bucket, and those that failed
	HealedBuckets, IdleBuckets            int // buckets that recovered from damage, and that stopped changing
	BucketRecoveries, InterruptedRestores int // restores after a disaster, and power failures during them
	ScrubbedBuckets                       int // buckets in which the scrub has found a changed byte
	Unmounts, Clones, StrayObjects        int // operator mistakes
	ReclaimedBuckets                      int // successful runs of "cluster claim-bucket"

	// Tiered storage.
	Stubs, RefusedStubs      int // committed stubs, and writes to direct topics that a bucket or the leader has refused
	TieredObjects, Downloads int // tiered objects that the log has recorded, and reads from them
	RefusedReads             int // reads that failed because the bucket was down, or the node's catalog was behind
	Lookups                  int // offset lookups and reads in tiered partitions
	TieredRestores           int // Restores of a log with tiered objects

	ImportedBatches int
	FinishedImports int // partitions
}

// running returns the nodes that run a process.
func (w *world) running() []*node {
	return slices.DeleteFunc(slices.Clone(w.nodes), func(n *node) bool { return n.core == nil })
}

// scheduleFaults starts the recurring faults of nodes, disks, clocks and the network, at the frequencies in the run's
// plan.
func (w *world) scheduleFaults() {
	p := w.plan
	w.scheduleBackups(w.random("backups"))
	w.everyRandomNode("crashes", p.crashes, func(n *node, rng *stream) {
		if rng.IntN(2) == 0 {
			n.crash()
			return
		}
		n.fault.cutPowerWithin(40, rng)
	})
	w.everyRandomNode("kills", p.kills, func(n *node, rng *stream) {
		if rng.IntN(3) == 0 {
			n.shutDown()
		} else {
			n.kill()
		}
	})
	w.everyRandomNode("pauses", p.pauses, func(n *node, rng *stream) {
		n.pausedUntil = w.now + rng.between(0, 5*time.Second)
		w.stats.Pauses++
		w.tracef("%d: paused until %v", n.id, n.pausedUntil)
	})
	w.everyRandomNode("disk errors", p.diskErrors, func(n *node, rng *stream) {
		n.fault.failOnceWithin(40, rng)
	})
	w.everyRandomNode("full disks", p.fullDisks, func(n *node, rng *stream) {
		n.fault.full = true
		w.after(rng.between(0, 5*time.Second), func() { n.fault.full = false })
	})
	w.every("wipes", p.wipes, func(rng *stream) {
		if n := rng.node(); w.canLoseDisks(n) {
			n.wipe()
		}
	})
	w.every("bit flips", p.bitFlips, func(rng *stream) { rng.node().flipIfSpare() })
	w.everyRandomNode("transfers", p.transfers, func(n *node, rng *stream) {
		if to, err := n.core.Transfer(core.NodeID(rng.IntN(len(w.nodes) + 1))); err == nil {
			w.stats.LeaderTransfers++
			w.tracef("%d: transfers leadership to %d", n.id, to)
		}
		n.handleReady()
	})
	w.every("wrong clocks", p.wrongClocks, func(rng *stream) { w.setWrongClock(rng, &p) })
	w.every("removals", p.removals, w.removeNodes)
	w.every("replacements", p.replaced, w.replaceNode)
	w.scheduleUpgrades()
	w.scheduleStandbyFaults()
	w.grow()
	w.scheduleLongLag()
	w.every("partitions", p.partitions, w.partition)
	w.every("blackouts", p.blackouts, func(*stream) {
		w.stats.Blackouts++
		for _, n := range w.running() {
			n.crash()
		}
	})
}

// setWrongClock may move a random node's wall clock by up to ten years. Only the nodes with the lowest ids are
// eligible, so that a majority always has the right time.
func (w *world) setWrongClock(rng *stream, p *plan) {
	eligible := len(w.nodes) / 2
	if p.removals > 0 {
		eligible = min(eligible, 1)
	}
	// In a cluster that grows or was restored, the eligible nodes could be a majority of the voters.
	startedComplete := p.initialVoters == p.nodes && w.stats.Rebootstraps == 0
	if i := rng.IntN(len(w.nodes)); i < eligible && startedComplete {
		w.nodes[i].clockError = time.Duration(rng.Int64N(int64(20*year))) - 10*year
		w.tracef("%d: its clock is wrong by %v", i+1, w.nodes[i].clockError)
	}
}

// flipIfSpare flips a random bit on the node's disk, but only if the cluster could survive the loss of that disk.
func (n *node) flipIfSpare() {
	if n.canLoseDisks(n) && !n.mayCompleteQuorum() {
		n.flipRandomBit()
	}
}

// leader returns the leader with the highest term and its status, or false without a leader.
func (w *world) leader() (leader *node, s core.Status, ok bool) {
	for _, n := range w.running() {
		if st := n.core.Status(); st.Role == core.RoleLeader && st.Term > s.Term {
			leader, s, ok = n, st, true
		}
	}
	return leader, s, ok
}

// correctClocks sets all clocks right. It is called before the number of voters shrinks, so that the wrong clocks
// cannot become a majority.
func (w *world) correctClocks() {
	for _, n := range w.nodes {
		n.clockError = 0
	}
}

// removeNodes asks the leader to remove one or two random nodes, provided that the cluster can do without their disks.
func (w *world) removeNodes(rng *stream) {
	gone := []*node{rng.node()}
	if x := rng.node(); rng.IntN(2) == 0 && x != gone[0] {
		gone = append(gone, x)
	}
	leader, _, ok := w.leader()
	if !ok || w.now < leader.pausedUntil || !w.canLoseDisks(gone...) {
		return
	}
	var ids []core.NodeID
	for _, x := range gone {
		ids = append(ids, x.id)
	}
	if leader.core.Remove(ids...) == nil {
		w.stats.Removals++
		w.tracef("%d: removes %v", leader.id, ids)
		for _, x := range gone {
			x.tenure.removedAt = leader.core.Status().LastIndex
		}
	}
	leader.handleReady()
}

// replaceNode simulates replacing a random follower's machine: the node keeps its id, but gets an empty disk and a new
// address. It does nothing unless the cluster can do without the old disk.
func (w *world) replaceNode(rng *stream) {
	replaced := rng.node()
	leader, _, ok := w.leader()
	leaderCanAct := ok && leader != replaced && w.now >= leader.pausedUntil
	if !leaderCanAct || !w.canLoseDisks(replaced) || !listed(leader, replaced.id) {
		return
	}
	replaced.address = fmt.Sprintf("node%d:%d", replaced.id, w.eventCount)
	replaced.wipe()
	w.stats.ReplacedNodes++
	w.addNode(leader, replaced)
}

// listed reports whether n's list of the cluster's nodes includes id.
func listed(n *node, id core.NodeID) bool {
	return slices.ContainsFunc(n.core.Nodes(), func(o core.Node) bool { return o.ID == id })
}

// addNode asks the leader to add the node x to the cluster or, if x is a member, to update its address.
func (w *world) addNode(leader, x *node) {
	// If the leader is still a single server, save its disk for a later test of a rollback.
	leader.snapshotIfSolo()
	added := core.Node{ID: x.id, Address: x.address, Standby: x.standby && !listed(leader, x.id)}
	if added.Standby && leader.version.isOld() {
		return // the version has no standbys
	}
	err := leader.core.AddNode(added, leader.address)
	w.tracef("%d: adds %+v: %v", leader.id, added, err)
	if err == nil {
		w.stats.AddedNodes++
	}
	if err == nil && !x.mayVote && x.tenure.addedAfter == 0 {
		x.tenure.addedAfter = leader.core.Status().CommitIndex
	}
	leader.handleReady()
}

// grow runs every second, and asks the leader to add one node that has not joined yet or was removed. It sometimes
// wipes that node's disk first.
func (w *world) grow() {
	w.after(time.Second, w.grow)
	leader, s, ok := w.leader()
	if !ok || s.MembershipChanging || w.now < leader.pausedUntil {
		return
	}
	rng := w.random("growth")
	for _, candidate := range w.nodes {
		at := slices.IndexFunc(leader.core.Nodes(), func(o core.Node) bool { return o.ID == candidate.id })
		isMember := at >= 0
		if isMember && leader.core.Nodes()[at].Address == candidate.address {
			continue
		}
		if !w.faultsOver && rng.IntN(3) > 0 {
			continue // grow slowly while faults are injected
		}
		if !isMember && rng.IntN(2) == 0 {
			candidate.wipe()
		}
		w.addNode(leader, candidate)
		return
	}
}

// transferTo asks the leader to transfer leadership to the given node or, if id is 0, to the most up-to-date voter. It
// simply asks every running node, because only a leader accepts.
func (w *world) transferTo(id core.NodeID) {
	for _, n := range w.nodes {
		if n.core == nil || w.now < n.pausedUntil {
			continue
		}
		if to, err := n.core.Transfer(id); err == nil {
			w.stats.LeaderTransfers++
			w.tracef("%d: transfers leadership to %d", n.id, to)
			n.handleReady()
		}
	}
}

// partition ends the current network partition and, two times in three, starts a new one of up to 10 seconds. Sometimes
// only one direction fails.
func (w *world) partition(rng *stream) {
	w.stats.Partitions++
	clear(w.blocked)
	if rng.IntN(3) == 0 {
		return
	}
	oneWay := rng.IntN(3) == 0
	// Bit i says on which side node i+1 is.
	side := rng.IntN(1 << len(w.nodes))
	// Often isolate the leader, so that its log gets entries that no other node has. Later it may lead again, with
	// these entries truncated.
	for _, n := range w.nodes {
		if n.core != nil && rng.IntN(2) == 0 && n.core.Status().Role == core.RoleLeader {
			side = 1 << (n.id - 1)
			w.after(rng.between(0, 15*time.Second), func() { w.transferTo(n.id) })
		}
	}
	// Block the messages from a to b if they are on different sides. With oneWay, block only those from side 1.
	for a := range len(w.nodes) {
		for b := range len(w.nodes) {
			if x, y := side>>a&1, side>>b&1; x != y && (!oneWay || x == 1) {
				w.blocked[link{from: core.NodeID(a + 1), to: core.NodeID(b + 1)}] = true
			}
		}
	}
	w.tracef("partition: side %b, one way: %t", side, oneWay)
	w.after(rng.between(0, 10*time.Second), func() { clear(w.blocked) })
}

// Add adds the counters of o to s.
func (s *Stats) Add(o *Stats) { addCounters(reflect.ValueOf(s).Elem(), reflect.ValueOf(o).Elem()) }

// addCounters adds a counter, or each counter of a struct, to another.
func addCounters(to, from reflect.Value) {
	if to.Kind() != reflect.Struct {
		to.SetInt(to.Int() + from.Int())
		return
	}
	for i := range to.NumField() {
		addCounters(to.Field(i), from.Field(i))
	}
}

// JobStats is the part of [Stats] that concerns scheduled records and order by key.
type JobStats struct {
	Fired, FiredFromTransactions int
	OvertakenFirings             int // entries that were refused because the schedule topic had grown
	DeletedTargets               int
	ResumedSchedules             int // after a restore had paused them

	// The earlier jobs with the key of a delivered one that were accepted, and those that had failed.
	Predecessors, FailedPredecessors int
}
