package sim

import (
	"bytes"
	"context"
	"errors"
	"maps"
	"slices"
	"time"

	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage"
)

// checker is the model of the cluster: the simulator's own record of what has been committed and acknowledged. The
// nodes' logs and responses are compared with it.
type checker struct {
	// positions has the log position after each committed entry, by entry index, and records has the committed records,
	// by global offset. Both are extended when the first node reports an entry as committed.
	positions     map[uint64]storage.Position
	records       []*record
	lastCommitted uint64
	leaders       map[uint64]core.PeerID // by term
	// lastAcked is the log position after the last acknowledged entry.
	lastAcked storage.Position
	probed    bool                     // the append that probes for recovery has succeeded
	sent      map[string]time.Duration // when clients have sent each record, by name
	unread    map[uint64]bool          // indexes of acknowledged entries that no undamaged node has shown yet
	// entries are the committed entries. They are kept only before a disaster, after which the model is rebuilt from
	// them.
	entries []storage.Entry
	// groupOffsets are the highest offsets that were acknowledged or fetched. A disaster may lose them.
	groupOffsets [classicGroupCount]uint64
	// jobs has the records of share groups that are done.
	jobs map[job]jobState

	topics
	transactions
}

func newChecker() checker {
	return checker{
		positions:    map[uint64]storage.Position{},
		leaders:      map[uint64]core.PeerID{},
		unread:       map[uint64]bool{},
		sent:         map[string]time.Duration{},
		topics:       newTopics(),
		transactions: newTransactions(), jobs: map[job]jobState{},
	}
}

// durableState tracks which log entries a node has synced, and must therefore still have after a crash.
type durableState struct {
	chains       map[uint64]uint64 // chain hashes of the durable entries, by index
	lastDurable  uint64            // index of the last durable entry
	formerChains map[uint64]uint64 // the same for entries that were durable until the disk was lost or damaged
	lostAt       time.Duration     // when the disk was last lost
	// formerCleanedEnd is the highest value that cleanedEnd had on a lost disk.
	formerCleanedEnd uint64
	// startedTerms are the terms of entries whose write has started, by index: after a crash they may be there or not.
	// truncatedFrom is the first index of a truncation that has started; 0: none.
	startedTerms  map[uint64]uint64
	truncatedFrom uint64
	damagedUpTo   uint64 // highest index of a durable entry that is damaged
	damaged       bool   // a bit on this disk was flipped, so entries may be missing
	flippedIn     uint64 // pid of the process during which the bit was flipped
	lastChecked   uint64 // index of the last committed entry that was checked
	cleanedEnd    uint64 // up to this index, the log has whatever the cleaner has left of the entries
}

func newDurableState() durableState {
	return durableState{
		chains:       map[uint64]uint64{},
		formerChains: map[uint64]uint64{},
		startedTerms: map[uint64]uint64{},
	}
}

// writeStarted updates the model before a disk write starts: the entries that w adds or truncates may or may not be
// there after a crash. It checks that a truncation leaves a committed entry on a majority.
func (n *node) writeStarted(w *core.Write) {
	if p := w.Reset(); p != nil {
		n.stats.Resets++
		n.lastChecked = 0
		n.chains, n.lastDurable = map[uint64]uint64{}, 0
		n.truncatedFrom = 1
		return
	}
	for _, e := range w.Entries() {
		n.startedTerms[e.Index] = e.Term
	}
	first, _ := w.Span()
	if w.Truncates() {
		n.stats.Truncations++
		// Other nodes may have committed the entry in the meantime, but without counting this node's copy. So a
		// majority must have it without this node.
		if p, ok := n.positions[first]; ok && n.chains[first] == p.ChainHash && n.durableOn(p)-1 < n.majority() {
			n.violated("node %d truncates committed entry %d, which only %d other nodes have",
				n.id, first, n.durableOn(p)-1)
		}
		// If the write fails, some of the entries may still be there.
		n.truncatedFrom = first
		for i := first; i <= n.lastDurable; i++ {
			delete(n.chains, i)
		}
		n.lastDurable = min(n.lastDurable, first-1)
	}
}

// writeDurable records that a write is durable.
func (n *node) writeDurable(w *core.Write) {
	if w.Truncates() {
		n.truncatedFrom, n.startedTerms = 0, map[uint64]uint64{}
		for _, w := range n.writes[:n.started] {
			for _, e := range w.Entries() {
				n.startedTerms[e.Index] = e.Term
			}
		}
	}
	if p := w.Reset(); p != nil {
		n.chains = map[uint64]uint64{p.Index: p.ChainHash}
		n.lastDurable = p.Index
	}
	if first, last := w.Span(); first > 0 {
		n.note("%d: durable up to %d", n.id, last)
		n.markDurable(first, last)
	}
}

// markDurable records that entries are durable.
func (n *node) markDurable(first, last uint64) {
	for i := first; i <= last; i++ {
		p, err := n.log.PositionAfter(i)
		if err != nil {
			if n.damaged {
				n.damagedUpTo = max(n.damagedUpTo, i) // it was durable, and was damaged later
				continue
			}
			n.violated("node %d: read durable entry %d: %v", n.id, i, err)
		}
		n.chains[i] = p.ChainHash
	}
	n.lastDurable = last
}

// checkRecovery checks that a log has all entries that it must have, after it was opened. Opening a log makes all its
// entries durable.
func (n *node) checkRecovery() {
	first, last := n.log.CleanedEnd(), n.log.LastPosition()
	n.cleanedEnd = first.Index
	if n.lastDurable > n.cleanedEnd && !n.damaged {
		p, err := n.log.PositionAfter(n.lastDurable)
		if err != nil || p.ChainHash != n.chains[n.lastDurable] {
			n.violated("node %d has lost durable entry %d: its log has %+v to %+v, %v",
				n.id, n.lastDurable, first, last, err)
		}
	}
	n.checkCuts()
	if n.truncatedFrom == 0 && !n.damaged {
		for i := max(n.lastDurable, first.Index) + 1; i <= last.Index; i++ {
			if p, err := n.log.PositionAfter(i); err == nil && p.Term != n.startedTerms[i] {
				n.violated("node %d has entry %d of term %d, which was truncated or never written", n.id, i, p.Term)
			}
		}
	}
	n.truncatedFrom, n.startedTerms = 0, map[uint64]uint64{}
	if n.damaged {
		// Storage may have mistaken damage for an interrupted write, and truncated the log: see storage/FORMAT.md.
		maps.Copy(n.formerChains, n.chains)
	}
	n.chains = map[uint64]uint64{first.Index: first.ChainHash}
	n.lastDurable = first.Index
	n.markDurable(first.Index+1, last.Index)
}

// checkCuts checks that crash recovery has saved the bytes that it truncated from the log in separate files. It then
// deletes those files, as an operator would.
func (n *node) checkCuts() {
	n.disk.Inject(nil)
	defer n.disk.Inject(n.inject)
	// Recovery does not save the footer that an interrupted sealing leaves, which ends less than this many bytes after
	// the entries.
	const footerReach = 1024
	if torn := n.log.Recovery().Torn; torn > footerReach && len(n.log.CutFiles()) == 0 {
		n.violated("node %d has cut %d bytes from its log without saving them", n.id, torn)
	}
	for _, path := range n.log.CutFiles() {
		if err := errors.Join(n.disk.Remove(path), n.disk.SyncDir(dir)); err != nil {
			n.violated("node %d cannot delete %s: %v", n.id, path, err)
		}
	}
}

// runTransferStep runs one step of a state transfer, in which the node receives a copy of another node's log, and
// updates the model of its disk. The step may remove uncommitted entries.
func (n *node) runTransferStep(r *core.Repair) {
	n.stats.Copied++
	n.truncatedFrom = 1
	n.lastDurable = min(n.lastDurable, n.core.Status().Committed)
	r.Do(n.log)
	first, last := n.log.CleanedEnd(), n.log.LastPosition()
	n.cleanedEnd = first.Index
	if r.Err() == nil && last.Index <= first.Index {
		n.truncatedFrom, n.startedTerms, n.lastDurable = 0, map[uint64]uint64{}, last.Index
	}
}

// diskLost records that the node has lost its disk.
func (n *node) diskLost() {
	maps.Copy(n.formerChains, n.chains)
	n.formerCleanedEnd = max(n.formerCleanedEnd, n.cleanedEnd)
	n.chains, n.lastDurable, n.cleanedEnd, n.damaged, n.lostAt = map[uint64]uint64{}, 0, 0, false, n.now
	n.startedTerms, n.truncatedFrom = map[uint64]uint64{}, 0
}

// durableOn returns the number of nodes on which the entry before p is durable, or was before their disks were lost or
// damaged.
func (w *world) durableOn(p storage.Position) (count int) {
	for _, n := range w.nodes {
		if p.Index <= max(n.cleanedEnd, n.formerCleanedEnd) ||
			n.chains[p.Index] == p.ChainHash ||
			n.formerChains[p.Index] == p.ChainHash ||
			n.damagedUpTo >= p.Index {
			count++
		}
	}
	return count
}

// mayLose reports whether the simulator may destroy the disks of the given nodes without exceeding what the cluster
// tolerates: a majority of the voters must remain healthy and have all acknowledged entries. The same must hold for
// each membership that the leader may choose next by promoting learners.
func (w *world) mayLose(lost ...*node) bool {
	_, leader, ok := w.leader()
	if !ok || leader.Changing {
		return false
	}
	for _, voters := range append(w.nextVoters(&leader), leader.Voters, leader.Outgoing) {
		healthy := 0
		isSaved := false
		for _, p := range voters {
			n := w.nodes[p.Node()-1]
			if slices.Contains(lost, n) || n.core == nil {
				continue
			}
			// One survivor must have saved that the last change of membership is complete, so that it can tell the
			// others.
			if s := n.core.Status(); s.Self == p && slices.Equal(s.Voters, leader.Voters) && n.healthy() {
				healthy++
				isSaved = isSaved || !s.Changing
			}
		}
		if len(voters) > 0 && (healthy < len(voters)/2+1 || !isSaved) {
			return false
		}
	}
	return true
}

// mayCompleteQuorum reports whether the node's last durable entry is uncommitted, and needs this node's copy for a
// majority. The node's acknowledgement may still be in flight. Such an entry must not be corrupted, because recovery
// can mistake the damage for a torn write and drop the entry: see docs/promises.md.
func (n *node) mayCompleteQuorum() bool {
	others := n.durableOn(storage.Position{Index: n.lastDurable, ChainHash: n.chains[n.lastDurable]}) - 1
	return n.lastDurable > n.lastCommitted && others <= len(n.nodes)/2
}

// replaces reports whether learner is a new Raft identity of a node that is still listed among voters, as after a disk
// loss.
func replaces(voters []core.PeerID, learner core.PeerID) bool {
	return slices.ContainsFunc(voters, func(v core.PeerID) bool { return v.Node() == learner.Node() })
}

// nextVoters returns each set of voters that the leader may move to next by promoting learners, following the rules of
// package core. The leader may still count a node that has recently lost its disk, because its messages may be in
// flight.
func (w *world) nextVoters(leader *core.Status) (next [][]core.PeerID) {
	const longest = 3*time.Second + 2*reportTicks*tick + time.Second
	believed := 0
	for _, p := range leader.Voters {
		if n := w.nodes[p.Node()-1]; n.core == nil || n.core.Status().Self == p || w.now-n.lostAt < longest {
			believed++
		}
	}
	size := len(leader.Voters)
	learners := slices.DeleteFunc(slices.Clone(leader.Learners), func(p core.PeerID) bool {
		return replaces(leader.Voters, p)
	})
	for i, p := range learners {
		if (size%2 == 0 || w.plan.quorum > size || w.plan.static) && believed >= min((size+1)/2+1, size) {
			next = append(next, append(slices.Clone(leader.Voters), p))
		}
		for _, q := range learners[i+1:] {
			if believed >= min((size+2)/2+1, size) {
				next = append(next, append(slices.Clone(leader.Voters), p, q))
			}
		}
	}
	return next
}

// healthy reports whether a node has all committed entries and no damaged ones.
func (n *node) healthy() bool {
	last := n.positions[n.lastCommitted]
	return (last.Index <= n.cleanedEnd || n.chains[last.Index] == last.ChainHash) && (!n.damaged || n.checkRepaired())
}

// checkRepaired reports whether a node has no damaged entry, and then clears its damaged flag.
func (n *node) checkRepaired() bool {
	if n.pid == n.flippedIn {
		return false // the index in memory may hide the damage until the node restarts
	}
	if n.undamaged() && n.log.LastPosition().Index >= n.lastAcked.Index {
		n.damaged = false
	}
	return !n.damaged
}

// undamaged reports whether all entries of a node are undamaged.
func (n *node) undamaged() bool {
	report, err := n.log.Verify(context.Background(), nil)
	return err == nil && len(report.Damage) == 0
}

// checkNode checks the role and the committed entries of a node, after each event.
func (n *node) checkNode() {
	s := n.core.Status()
	if s.Role == core.RoleLeader {
		if other, ok := n.leaders[s.Term]; !ok {
			n.leaders[s.Term] = s.Self
			n.stats.Elections++
			n.note("%d: leads in term %d", n.id, s.Term)
		} else if other != s.Self {
			n.violated("%v and %v are both leaders in term %d", other, s.Self, s.Term)
		}
	}
	n.checkMembers(&s)
	if n.lastChecked == 0 {
		n.lastChecked = n.log.CleanedEnd().Index
	}
	if s.Committed < n.lastChecked && s.Committed != 0 && n.lastChecked > n.log.CleanedEnd().Index {
		n.violated("node %d: the committed index went back from %d to %d", n.id, n.lastChecked, s.Committed)
	}
	checked := s.Committed
	for i := max(n.lastChecked, n.log.CleanedEnd().Index) + 1; i <= s.Committed; i++ {
		p, err := n.log.PositionAfter(i)
		if _, known := n.positions[i]; err != nil && known && n.damaged {
			// It is compared after its repair. The model must see the later entries now, because they may be cleaned by
			// then.
			checked = min(checked, i-1)
			continue
		}
		if err != nil {
			if n.damaged || n.fault.powerOff {
				return
			}
			n.violated("node %d: read committed entry %d: %v", n.id, i, err)
		}
		if known, ok := n.positions[i]; ok {
			if known != p {
				n.violated("node %d has committed %+v, another node has committed %+v", n.id, p, known)
			}
		} else if !n.addCommitted(i, p) {
			return // the entry is checked when another node shows it, or when it has been repaired
		}
	}
	n.lastChecked = max(n.lastChecked, checked)
}

// checkMembers checks that each Raft member is in the leader's list of nodes, and that the number of voters is odd
// unless the run's configuration can force an even number.
func (n *node) checkMembers(s *core.Status) {
	staysOdd := n.plan.initialVoters%2 == 1 && n.plan.removals == 0 && n.plan.quorum == 0 && !n.plan.static
	if staysOdd && len(s.Voters) > 0 && len(s.Voters)%2 == 0 {
		n.violated("node %d has %d voters", n.id, len(s.Voters))
	}
	if s.Role != core.RoleLeader || s.Changing || s.Committed < s.Last {
		return
	}
	for _, p := range slices.Concat(s.Voters, s.Learners) {
		if !listed(n, p.Node()) {
			n.violated("%v is a member, but the leader's list of nodes is %v", p, n.core.Nodes())
		}
	}
}

// majority returns the minimum number of nodes that must have a committed entry.
func (w *world) majority() int {
	voters, known := len(w.nodes), false // some of them may have been removed
	for _, n := range w.running() {
		s := n.core.Status()
		for _, members := range [][]core.PeerID{s.Voters, s.Outgoing} { // the entry may be older than the change
			if len(members) > 0 {
				voters, known = min(voters, len(members)), true
			}
		}
	}
	if !known { // all nodes are down or stopping, and the cluster may not have grown yet
		voters = min(voters, w.plan.initialVoters)
	}
	if w.stats.Removals > 0 || w.stats.Recovered > 0 {
		voters -= 2 // a leader that has not applied the last change still uses the old membership
	}
	return max(voters, 1)/2 + 1
}

// addCommitted records an entry that is seen as committed for the first time. It returns false if the entry is damaged.
func (n *node) addCommitted(i uint64, p storage.Position) bool {
	if on := n.durableOn(p); on < n.majority() {
		n.violated("node %d has committed entry %d, which is durable on only %d nodes; its voters are %v, before %v",
			n.id, i, on, n.core.Status().Voters, n.core.Status().Outgoing)
	}
	entries, lease, err := n.log.ReadEntries(nil, i, i, 1<<30)
	if err != nil {
		if n.damaged {
			return false
		}
		n.violated("node %d: read committed entry %d: %v", n.id, i, err)
	}
	defer lease.Release()
	n.positions[i] = p
	n.lastCommitted = max(n.lastCommitted, i)
	forgotten := n.catalog.Reader().Watermarks().Forgotten
	if err := n.addEntry(&entries[0]); err != nil {
		n.violated("node %d: committed entry %d: %v", n.id, i, err)
	}
	if index := n.catalog.Reader().Watermarks().Forgotten; index > forgotten {
		n.checkForgotten(index)
	}
	if n.now < n.plan.disaster {
		e := entries[0]
		e.Body = bytes.Clone(e.Body)
		n.entries = append(n.entries, e)
	}
	return true
}

// checkAppend counts a completed append and, if it succeeded, checks that its entry is committed and durable on a
// quorum.
func (n *node) checkAppend(a *core.Append) {
	if a.Err != nil {
		if maybeApplied(a.Err) {
			n.stats.Maybe++
		} else {
			n.stats.Rejected++
		}
		return
	}
	if a.Index == 0 || a.Index <= n.log.CleanedEnd().Index {
		return // all changes of topics were refused, or the batch is old, and a producer has sent it again
	}
	n.stats.Acknowledged++
	var results []any // not the batches themselves: they have pointers, which differ between runs
	for _, b := range a.Batches {
		results = append(results, []any{b.Partition, b.Checksum, b.First, b.Duplicate, b.Err})
	}
	n.note("%d: acknowledges entry %d: %v", n.id, a.Index, results)
	p, ok := n.positions[a.Index]
	if !ok && n.damaged {
		n.unread[a.Index] = true
		return // this node cannot read the entry
	}
	if !ok {
		n.violated("node %d acknowledges entry %d, which is not committed", n.id, a.Index)
	}
	if on, need := n.durableOn(p), max(n.plan.quorum, n.majority()); on < need || a.Copies < need {
		n.violated("node %d acknowledges entry %d, which is durable on only %d nodes; the core counts %d copies",
			n.id, a.Index, on, a.Copies)
	}
	if p.Index > n.lastAcked.Index {
		n.lastAcked = p
	}
}

// checkEnd compares every node's records and topics with the model, and checks that the clients' history is
// linearizable. The nodes must have converged.
func (w *world) checkEnd() {
	for _, n := range w.nodes {
		first, end := n.log.FirstOffset(), n.log.EndOffset()
		if end != uint64(len(w.records)) {
			w.violated("the log of node %d ends at %d, but %d records are committed", n.id, end, len(w.records))
		}
		for o := first; o < end; o++ {
			rec, lease, err := n.log.Read(o)
			r := w.records[o]
			if errors.Is(err, storage.ErrNoRecord) && (n.mayBeRemoved(r) || r.offset < w.localLogStart(r.partition)) {
				continue
			}
			if err != nil {
				if n.damaged {
					break
				}
				w.violated("node %d: read offset %d: %v", n.id, o, err)
			}
			// Log.Read verifies a long entry only once after the log was opened.
			if name(&rec) != r.name && !n.damaged {
				w.violated("node %d has %q at %d, not %q", n.id, name(&rec), o, r.name)
			}
			lease.Release()
		}
		if list := w.nodes[0].core.Nodes(); !slices.Equal(n.core.Nodes(), list) || len(list) != len(w.nodes) {
			w.violated("node %d has the list of nodes %v, node 1 has %v", n.id, n.core.Nodes(), list)
		}
		n.checkTopics()
	}
	w.checkHistory()
}
