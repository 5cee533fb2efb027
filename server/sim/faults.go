package sim

import (
	"fmt"
	"reflect"
	"slices"
	"time"

	"github.com/zue-log/zue/replication/core"
)

// Stats counts the events of a run.
type Stats struct {
	Simulated                                                   time.Duration
	Settled                                                     time.Duration // from the last fault until all nodes agree
	Failovers                                                   int           // on slow hardware, after the other faults
	FailoverTime                                                time.Duration // of all Failovers
	Messages, Lost, Doubled, Delayed                            int
	Loaded, FailedLoads                                         int // messages whose entries must be read from the log
	Crashes, Kills, Stops, Pauses, DiskErrors, FullDisks        int
	Stalls, Wipes, BitFlips, Partitions, Transfers, Blackouts   int
	Absences                                                    int
	FailedBoots                                                 int
	Rebuilds                                                    int // damaged logs that were replaced with an empty one
	Repaired                                                    int // entries
	Healed                                                      int // runs in which several nodes were damaged at once
	Unconfirmed                                                 int // histories that porcupine did not check in time
	Elections, Removals, Truncations, Resets                    int
	Appends, Acknowledged, Maybe, Rejected                      int
	Duplicates, Reads, ReadIndexRequests, Records, TopicChanges int
	Shared                                                      int // appends with the batches of several requests
	// Expired and Missing count records that have expired, and those of compacted topics that readers did not find. Copied
	// counts steps of copying.
	Expired, Missing, Copied int
	Erased                   int // dead records that all nodes have removed by their deadlines
	Added, Replaced          int // nodes
	// Recovered counts clusters that began with the log of one node. Then LostEntries were lost.
	Recovered, LostEntries int
	Backups                int
	// Commits and Fetches count answered requests of consumer groups. Reloads counts the loads of their topic,
	// and CleanedReloads counts the reloads after a compaction.
	Commits, Fetches, Reloads, CleanedReloads int
	// With the consumer protocol: partitions that have changed their owner, members that were fenced, and heartbeats of a stable group.
	Moves, Fenced, StableHeartbeats int

	// Share groups count records, except in the last two fields.
	Deliveries, Acceptances, Rejections, Renewals int
	Delays, Redrives                              int
	RestoredReceipts                              int // acknowledged with a lock that the machine has only from the log
	Results, DeadLetters                          int
	Exhausted                                     int // have reached the limit of deliveries
	Gaps, GivenBack                               int // locked offsets without a record, and locked offsets that were not examined
	SkippedAborts                                 int // aborted, and never delivered
	RefusedAcks                                   int // partitions whose acknowledgements were refused
	LockedReloads                                 int // loads of a machine that must inherit locks

	TxnCommits, TxnAborts, TxnTimeouts int // transactions, by their ends
	TxnOffsets                         int // commits with an offset
	TxnRefusals                        int // mostly of fenced producers
	FullTimeouts                       int // TxnTimeouts on full disks
	RestoredAborts                     int // transactions that were open when a new cluster began
	LateBatches                        int // the machine has admitted them, and the core has refused them
	SharedMarkers                      int // batches in the entry that begins their transaction
	CommittedReads                     int
	Forgets                            int // entries that forget aborted ranges
	UnpurgedCopies                     int // answers to a copying node, from entries with batches of aborted or open transactions
	Outdated                           int // nodes that started empty because they had missed the removal of aborted batches

	BucketRequests, BucketErrors, BucketOutages int
	LateRequests                                int // have taken effect after their error
	UploaderDeaths                              int // processes that were ended during a request
	Claims, WonClaims                           int // of another cluster
	ArchivedSegments, BaseBackups, Pruned       int // objects
	ExpiredHolds, BucketGaps                    int // prefixes that have had one
	// Restores counts the restores that were compared with the model. The next four are among them.
	Restores, TimeRestores, OffsetRestores, DeletionRestores int
	PurgedRestores                                           int // whose pieces forget aborted ranges
	RefusedRestores                                          int // to a point inside a base
	DamagedCopies, RefusedCopies                             int // copies of the bucket with a missing or changed object
	HealedBuckets, IdleBuckets                               int
	BucketRecoveries, InterruptedRestores                    int // after a disaster
	ScrubbedBuckets                                          int // in which the scrub has found a changed byte
	Unmounts, Clones, StrayObjects                           int // mistakes of the operator
	ResolvedRefusals                                         int // by "cluster claim-bucket"

	Objects, Downloads int // tiered objects that were recorded, and requests of readers for their parts
	RefusedReads       int // while the bucket was down, or the node's catalog was behind
	Lookups            int // searches in tiered partitions
	TieredRestores     int // among Restores

	ImportedBatches int
	FinishedImports int // partitions
}

// running returns the nodes that run a process.
func (w *world) running() []*node {
	return slices.DeleteFunc(slices.Clone(w.nodes), func(n *node) bool { return n.core == nil })
}

func (w *world) scheduleFaults() {
	p := w.plan
	w.scheduleBackups(w.stream("backups"))
	w.everyRandomNode("crashes", p.crashes, func(n *node, rng *stream) {
		if rng.IntN(2) == 0 {
			n.crash()
			return
		}
		n.fault.countdown, n.fault.once = 1+rng.IntN(40), false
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
		w.note("%d: paused until %v", n.id, n.pausedUntil)
	})
	w.everyRandomNode("disk errors", p.diskErrors, func(n *node, rng *stream) { n.fault.countdown, n.fault.once = 1+rng.IntN(40), true })
	w.everyRandomNode("full disks", p.fullDisks, func(n *node, rng *stream) {
		n.fault.full = true
		w.after(rng.between(0, 5*time.Second), func() { n.fault.full = false })
	})
	w.every("wipes", p.wipes, func(rng *stream) {
		if n := rng.node(); w.mayLose(n) {
			n.wipe()
		}
	})
	w.every("bit flips", p.bitFlips, func(rng *stream) { rng.node().flipIfSpare() })
	w.everyRandomNode("transfers", p.transfers, func(n *node, rng *stream) {
		if to, err := n.core.Transfer(core.NodeID(rng.IntN(len(w.nodes) + 1))); err == nil {
			w.stats.Transfers++
			w.note("%d: transfers leadership to %d", n.id, to)
		}
		n.handleReady()
	})
	w.every("wrong clocks", p.wrongClocks, func(rng *stream) {
		wrong := len(w.nodes) / 2 // less than a majority
		if p.removals > 0 {
			wrong = min(wrong, 1)
		}
		if id := rng.IntN(len(w.nodes)); id < wrong && p.initialVoters == p.nodes && w.stats.Recovered == 0 {
			w.nodes[id].clockError = time.Duration(rng.Int64N(int64(20*year))) - 10*year
			w.note("%d: its clock is wrong by %v", id+1, w.nodes[id].clockError)
		}
	})
	w.every("removals", p.removals, w.removeNodes)
	w.every("replacements", p.replaced, w.replaceNode)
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

// flipIfSpare flips a bit on the node's disk, unless the cluster needs that disk.
func (n *node) flipIfSpare() {
	if n.mayLose(n) && !n.mayCompleteQuorum() {
		n.flip()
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

// correctClocks is called before there are fewer voters.
func (w *world) correctClocks() {
	for _, n := range w.nodes {
		n.clockError = 0
	}
}

// removeNodes removes one or two random nodes from the cluster.
func (w *world) removeNodes(rng *stream) {
	gone := []*node{rng.node()}
	if x := rng.node(); rng.IntN(2) == 0 && x != gone[0] {
		gone = append(gone, x)
	}
	leader, _, ok := w.leader()
	if !ok || w.now < leader.pausedUntil || !w.mayLose(gone...) {
		return
	}
	var ids []core.NodeID
	for _, x := range gone {
		ids = append(ids, x.id)
	}
	if leader.core.Remove(ids...) == nil {
		w.stats.Removals++
		w.note("%d: removes %v", leader.id, ids)
	}
	leader.handleReady()
}

// replaceNode replaces a random machine with an empty one.
func (w *world) replaceNode(rng *stream) {
	x := rng.node()
	leader, _, ok := w.leader()
	if !ok || leader == x || w.now < leader.pausedUntil || !w.mayLose(x) || !listed(leader, x.id) {
		return
	}
	x.address = fmt.Sprintf("node%d:%d", x.id, w.count)
	x.wipe()
	w.stats.Replaced++
	w.add(leader, x)
}

// listed reports whether a node has another one in its list.
func listed(n *node, id core.NodeID) bool {
	return slices.ContainsFunc(n.core.Nodes(), func(o core.Node) bool { return o.ID == id })
}

// add makes the leader add a node, or change its address.
func (w *world) add(leader, x *node) {
	leader.snapshotIfSolo()
	err := leader.core.AddNode(core.Node{ID: x.id, Address: x.address}, leader.address)
	w.note("%d: adds %d at %s: %v", leader.id, x.id, x.address, err)
	if err == nil {
		w.stats.Added++
	}
	leader.handleReady()
}

// grow adds the nodes that are not in the cluster, also after they were removed. Some of these have an empty disk then.
func (w *world) grow() {
	w.after(time.Second, w.grow)
	leader, s, ok := w.leader()
	if !ok || s.Changing || w.now < leader.pausedUntil {
		return
	}
	rng := w.stream("growth")
	for _, x := range w.nodes {
		at := slices.IndexFunc(leader.core.Nodes(), func(o core.Node) bool { return o.ID == x.id })
		if at >= 0 && leader.core.Nodes()[at].Address == x.address || !w.faultsOver && rng.IntN(3) > 0 {
			continue
		}
		if at < 0 && rng.IntN(2) == 0 {
			x.wipe()
		}
		w.add(leader, x)
		return
	}
}

// transferTo makes the leader transfer leadership to a node.
func (w *world) transferTo(id core.NodeID) {
	for _, n := range w.nodes {
		if n.core == nil || w.now < n.pausedUntil {
			continue
		}
		if to, err := n.core.Transfer(id); err == nil {
			w.stats.Transfers++
			w.note("%d: transfers leadership to %d", n.id, to)
			n.handleReady()
		}
	}
}

// partition splits the network into two sides for a while. Sometimes only one direction fails.
func (w *world) partition(rng *stream) {
	w.stats.Partitions++
	clear(w.blocked)
	if rng.IntN(3) == 0 {
		return
	}
	oneWay := rng.IntN(3) == 0
	side := rng.IntN(1 << len(w.nodes))
	// Often isolate the leader, so that its log gets entries that no other node has. Later it may lead again, with
	// these entries truncated.
	for _, n := range w.nodes {
		if n.core != nil && rng.IntN(2) == 0 && n.core.Status().Role == core.RoleLeader {
			side = 1 << (n.id - 1)
			w.after(rng.between(0, 15*time.Second), func() { w.transferTo(n.id) })
		}
	}
	for a := range len(w.nodes) {
		for b := range len(w.nodes) {
			if x, y := side>>a&1, side>>b&1; x != y && (!oneWay || x == 1) {
				w.blocked[[2]core.NodeID{core.NodeID(a + 1), core.NodeID(b + 1)}] = true
			}
		}
	}
	w.note("partition: side %b, one way: %t", side, oneWay)
	w.after(rng.between(0, 10*time.Second), func() { clear(w.blocked) })
}

// Add adds the counters of o to s.
func (s *Stats) Add(o *Stats) {
	to, from := reflect.ValueOf(s).Elem(), reflect.ValueOf(o).Elem()
	for i := range to.NumField() {
		to.Field(i).SetInt(to.Field(i).Int() + from.Field(i).Int())
	}
}
