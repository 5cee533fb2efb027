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
	"github.com/zue-log/zue/storage/batch"
)

// model is the simulator's own record of what has been committed and acknowledged. The
// nodes' logs and responses are compared with it.
type model struct {
	// The next four fields are updated when the first node reports an entry as committed.
	committedPositions map[uint64]storage.Position // the log position after each entry, by entry index
	records            []*record                   // by global offset
	lastCommitted      uint64                      // an entry index
	committedAt        map[uint64]time.Duration    // by entry index

	leaders map[uint64]core.PeerID // by term
	// lastAcked is the log position after the last acknowledged entry.
	lastAcked      storage.Position
	probeSucceeded bool                     // a test append has succeeded, which shows that the cluster has recovered
	sentAt         map[string]time.Duration // when clients have sent each record, by name
	// unreadableEntries has the indexes of acknowledged entries that the model could not read, because the node's log
	// was corrupt.
	unreadableEntries map[uint64]bool
	// entryCopies has copies of the committed entries, but only in a run that is going to destroy the cluster. The
	// model is then rebuilt from those that survive.
	entryCopies []storage.Entry
	// groupOffsets has each classic consumer group's highest committed offset that a client has seen.
	groupOffsets [classicGroupCount]uint64
	// jobs has the records of share groups that are done.
	jobs map[job]jobState

	topics
	transactions
}

func newModel() model {
	return model{
		committedPositions: map[uint64]storage.Position{},
		committedAt:        map[uint64]time.Duration{},
		leaders:            map[uint64]core.PeerID{},
		unreadableEntries:  map[uint64]bool{},
		sentAt:             map[string]time.Duration{},
		topics:             newTopics(),
		transactions:       newTransactions(),
		jobs:               map[job]jobState{},
	}
}

// durableState tracks which log entries a node has synced, and must therefore still have after a crash.
type durableState struct {
	durableHashes map[uint64]uint64 // chain hashes of the durable entries, by index
	lastDurable   uint64            // index of the last durable entry
	formerHashes  map[uint64]uint64 // hashes of the entries that were durable until the disk was lost or damaged
	diskLostAt    time.Duration     // when the disk was last lost
	// formerCleanedEnd is the last index that the log cleaner had rewritten on any disk that the node has lost.
	formerCleanedEnd uint64
	// inFlightTerms has the term of each entry whose write has started, by index. Such an entry may or may not survive
	// a crash.
	inFlightTerms map[uint64]uint64
	// truncating says that a truncation may be unfinished, so that its entries may be back after a crash.
	truncating   bool
	damagedUpTo  uint64 // highest index of a durable entry that is damaged
	corrupted    bool   // a bit on this disk was flipped, so entries may be missing
	pidAtBitFlip uint64 // pid of the process during which the bit was flipped
	lastChecked  uint64 // index of the last committed entry that was checked
	// cleanedEnd is the last index that the log cleaner has rewritten. Entries up to it may legitimately be missing.
	cleanedEnd uint64
}

func newDurableState() durableState {
	return durableState{
		durableHashes: map[uint64]uint64{},
		formerHashes:  map[uint64]uint64{},
		inFlightTerms: map[uint64]uint64{},
	}
}

// allowAnyEntriesAtBoot relaxes the check of crash recovery after the simulator has replaced a node's log or disk. As
// after an interrupted truncation, the log may have entries that the simulator does not expect.
func (d *durableState) allowAnyEntriesAtBoot() { d.truncating = true }

// clearUnfinishedWrites records that the node has no write or truncation in progress that a crash could interrupt.
func (d *durableState) clearUnfinishedWrites() {
	d.truncating = false
	d.inFlightTerms = map[uint64]uint64{}
}

// writeStarted updates the model before a disk write starts: the entries that w adds or truncates may or may not be
// there after a crash. It checks that a truncation leaves a committed entry on a majority.
func (n *node) writeStarted(w *core.Write) {
	n.checkLevelIsSaved(w.Entries())
	if p := w.Reset(); p != nil {
		// The write empties the log.
		n.stats.Resets++
		n.lastChecked = 0
		n.durableHashes = map[uint64]uint64{}
		n.lastDurable = 0
		n.truncating = true
		return
	}
	for _, e := range w.Entries() {
		n.inFlightTerms[e.Index] = e.Term
	}
	first, _ := w.IndexRange()
	if w.Truncates() {
		n.stats.Truncations++
		// The node may truncate its copy of a committed entry only if a majority has the entry without that copy.
		p, committed := n.committedPositions[first]
		dropsCommitted := committed && n.durableHashes[first] == p.ChainHash
		if dropsCommitted && n.mayVote && n.durableCopies(p)-1 < n.majority() {
			n.failRun("node %d truncates committed entry %d, which only %d other nodes have",
				n.id, first, n.durableCopies(p)-1)
		}
		// If the write fails, some of the entries may still be there.
		n.truncating = true
		for i := first; i <= n.lastDurable; i++ {
			delete(n.durableHashes, i)
		}
		n.lastDurable = min(n.lastDurable, first-1)
	}
}

// writeDurable updates the simulator's record of the node's disk after the write w has been synced.
func (n *node) writeDurable(w *core.Write) {
	if w.Truncates() {
		// The truncated entries are now gone for certain. Only the writes that are still in flight remain in doubt.
		n.clearUnfinishedWrites()
		for _, inFlight := range n.writes[:n.startedWrites] {
			for _, e := range inFlight.Entries() {
				n.inFlightTerms[e.Index] = e.Term
			}
		}
	}
	if p := w.Reset(); p != nil {
		// The write has emptied the log, which now begins at p.
		n.durableHashes = map[uint64]uint64{p.Index: p.ChainHash}
		n.lastDurable = p.Index
	}
	if first, last := w.IndexRange(); first > 0 {
		n.tracef("%d: durable up to %d", n.id, last)
		n.markDurable(first, last)
	}
}

// markDurable records that the node has synced the entries with indexes first through last. It saves their hashes, so
// that later checks can tell whether the node still has the same entries.
func (n *node) markDurable(first, last uint64) {
	for i := first; i <= last; i++ {
		p, err := n.log.PositionAfter(i)
		if err != nil {
			if n.corrupted {
				n.damagedUpTo = max(n.damagedUpTo, i) // it was durable, and was damaged later
				continue
			}
			n.failRun("node %d: read durable entry %d: %v", n.id, i, err)
		}
		n.durableHashes[i] = p.ChainHash
	}
	n.lastDurable = last
}

// checkRecovery runs when a node has opened its log. It checks that no synced entry is lost, and that no truncated
// entry has come back. It then records all entries as durable, because opening a log syncs it.
func (n *node) checkRecovery() {
	// Only the entries after first can be checked, because the cleaner may have removed earlier ones.
	first, last := n.log.CleanedEnd(), n.log.LastPosition()
	n.cleanedEnd = first.Index
	if n.lastDurable > n.cleanedEnd && !n.corrupted {
		p, err := n.log.PositionAfter(n.lastDurable)
		if err != nil || p.ChainHash != n.durableHashes[n.lastDurable] {
			n.failRun("node %d has lost durable entry %d: its log has %+v to %+v, %v",
				n.id, n.lastDurable, first, last, err)
		}
	}
	n.checkTruncatedBytesSaved()
	// An entry after the last synced one must come from the latest write that was started at its index. That does not
	// hold if the crash has interrupted a truncation.
	if !n.truncating && !n.corrupted {
		for i := max(n.lastDurable, first.Index) + 1; i <= last.Index; i++ {
			if p, err := n.log.PositionAfter(i); err == nil && p.Term != n.inFlightTerms[i] {
				n.failRun("node %d has entry %d of term %d, which was truncated or never written", n.id, i, p.Term)
			}
		}
	}
	n.clearUnfinishedWrites()
	if n.corrupted {
		// Storage may have mistaken damage for an interrupted write, and truncated the log (see storage/FORMAT.md).
		// Remember which entries were durable before that.
		maps.Copy(n.formerHashes, n.durableHashes)
	}
	n.durableHashes = map[uint64]uint64{first.Index: first.ChainHash}
	n.lastDurable = first.Index
	n.markDurable(first.Index+1, last.Index)
}

// checkTruncatedBytesSaved checks that crash recovery has saved the bytes that it truncated from the log in separate
// files. It then deletes those files, as an operator would.
func (n *node) checkTruncatedBytesSaved() {
	// Suspend the injection of disk faults.
	n.disk.Inject(nil)
	defer n.disk.Inject(n.injectDiskFault)
	// A crash while a segment is being closed can leave a partial footer, which recovery drops without saving it. The
	// footer is shorter than this many bytes.
	const footerReach = 1024
	if torn := n.log.Recovery().Torn; torn > footerReach && len(n.log.CutFiles()) == 0 {
		n.failRun("node %d has truncated %d bytes from its log without saving them", n.id, torn)
	}
	for _, path := range n.log.CutFiles() {
		if err := errors.Join(n.disk.Remove(path), n.disk.SyncDir(dir)); err != nil {
			n.failRun("node %d cannot delete %s: %v", n.id, path, err)
		}
	}
}

// runTransferStep runs one step of a state transfer, in which the node receives a copy of another node's log, and
// updates the model of its disk. The step may remove uncommitted entries.
func (n *node) runTransferStep(r *core.Repair) {
	n.stats.StateTransferSteps++
	// Like a truncation, the step may remove any uncommitted entry, so only committed ones must survive a crash.
	n.truncating = true
	n.lastDurable = min(n.lastDurable, n.core.Status().CommitIndex)
	r.Do(n.log)
	first, last := n.log.CleanedEnd(), n.log.LastPosition()
	n.cleanedEnd = first.Index
	if r.Err() == nil && last.Index <= first.Index {
		// The whole log is now in cleaned segments, of which a crash can lose nothing.
		n.clearUnfinishedWrites()
		n.lastDurable = last.Index
	}
}

// diskLost resets the simulator's record of what the node has synced, after the node has lost its disk. The lost
// entries may already have counted towards a quorum, so n.formerHashes and n.formerCleanedEnd remember them.
func (n *node) diskLost() {
	maps.Copy(n.formerHashes, n.durableHashes)
	n.formerCleanedEnd = max(n.formerCleanedEnd, n.cleanedEnd)
	n.durableHashes = map[uint64]uint64{}
	n.lastDurable, n.cleanedEnd = 0, 0
	n.corrupted = false
	n.diskLostAt = n.now
	n.clearUnfinishedWrites()
}

// durableCopies returns how many nodes have synced the entry identified by p's index and hash. A node still counts
// if its copy was later cleaned, corrupted, or lost with its disk. A node that has always been a standby never counts.
func (w *world) durableCopies(p storage.Position) (count int) {
	for _, n := range w.nodes {
		if !n.mayVote {
			continue
		}
		if p.Index <= max(n.cleanedEnd, n.formerCleanedEnd) ||
			n.durableHashes[p.Index] == p.ChainHash ||
			n.formerHashes[p.Index] == p.ChainHash ||
			n.damagedUpTo >= p.Index {
			count++
		}
	}
	return count
}

// canLoseDisks reports whether the simulator may destroy the disks of the given nodes without exceeding what the
// cluster tolerates: a majority of the voters must remain healthy and have all acknowledged entries. The same must hold
// for each membership that the leader may choose next by promoting learners.
func (w *world) canLoseDisks(lost ...*node) bool {
	_, leader, ok := w.leader()
	if !ok || leader.MembershipChanging {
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
				isSaved = isSaved || !s.MembershipChanging
			}
		}
		if len(voters) > 0 && (healthy < len(voters)/2+1 || !isSaved) {
			return false
		}
	}
	return true
}

// mayCompleteQuorum reports whether the leader may be about to commit this node's last synced entry, and needs this
// node's copy for the majority. The simulator must not corrupt such an entry, because crash recovery can mistake the
// corruption for a torn write and drop the entry: see docs/promises.md.
func (n *node) mayCompleteQuorum() bool {
	others := n.durableCopies(storage.Position{Index: n.lastDurable, ChainHash: n.durableHashes[n.lastDurable]}) - 1
	return n.lastDurable > n.lastCommitted && others <= len(n.nodes)/2
}

// replaces reports whether learner is a new Raft identity of a node that is still listed among voters, as after a disk
// loss.
func replaces(voters []core.PeerID, learner core.PeerID) bool {
	return slices.ContainsFunc(voters, func(v core.PeerID) bool { return v.Node() == learner.Node() })
}

// votersBelievedIntact counts the voters that, as far as the leader may know, still have their disks. That includes a
// node that has lost its disk so recently that the news may not have arrived.
func (w *world) votersBelievedIntact(leader *core.Status) (count int) {
	// The longest message delay, two status reports, and a margin.
	const maxNewsDelay = 3*time.Second + 2*reportTicks*tick + time.Second
	for _, voter := range leader.Voters {
		n := w.nodes[voter.Node()-1]
		// A node takes a new Raft identity when it starts on an empty disk.
		hasNewIdentity := n.core != nil && n.core.Status().Self != voter
		if !hasNewIdentity || w.now-n.diskLostAt < maxNewsDelay {
			count++
		}
	}
	return count
}

// nextVoters returns each set of voters that the leader may move to next by promoting learners, following the rules of
// package core.
func (w *world) nextVoters(leader *core.Status) (next [][]core.PeerID) {
	intact := w.votersBelievedIntact(leader)
	size := len(leader.Voters)
	// Ignore standbys, and learners that only replace a voter on the same node.
	learners := slices.DeleteFunc(slices.Clone(leader.Learners), func(p core.PeerID) bool {
		return replaces(leader.Voters, p) || slices.Contains(leader.Standbys, p.Node())
	})
	// The leader promotes learners in pairs, to keep the number of voters odd. It promotes a single one only if the
	// number is even, or the quorum needs more voters.
	promotesSingly := size%2 == 0 || w.plan.quorum > size
	// The intact voters must be a majority of the new set, or else be all of the old set. For example, growing from 5
	// to 7 voters needs 4 intact ones, and growing from 1 to 3 needs 1.
	canGrowBy := func(added int) bool { return intact >= min((size+added)/2+1, size) }
	for i, p := range learners {
		if promotesSingly && canGrowBy(1) {
			next = append(next, append(slices.Clone(leader.Voters), p))
		}
		for _, q := range learners[i+1:] {
			if canGrowBy(2) {
				next = append(next, append(slices.Clone(leader.Voters), p, q))
			}
		}
	}
	return next
}

// healthy reports whether a node has all committed entries and no damaged ones.
func (n *node) healthy() bool {
	last := n.committedPositions[n.lastCommitted]
	hasAllEntries := last.Index <= n.cleanedEnd || n.durableHashes[last.Index] == last.ChainHash
	return hasAllEntries && (!n.corrupted || n.checkRepaired())
}

// checkRepaired reports whether the node has recovered from an injected bit flip: it has restarted, its log is intact,
// and it has all acknowledged entries. If so, checkRepaired clears n.corrupted.
func (n *node) checkRepaired() bool {
	if n.pid == n.pidAtBitFlip {
		return false // the index in memory may hide the damage until the node restarts
	}
	if n.logIsIntact() && n.log.LastPosition().Index >= n.lastAcked.Index {
		n.corrupted = false
	}
	return !n.corrupted
}

// logIsIntact verifies the node's whole log, and reports whether it is free of corruption.
func (n *node) logIsIntact() bool {
	report, err := n.log.Verify(context.Background(), nil)
	return err == nil && len(report.Damage) == 0
}

// checkNode checks Raft's safety properties after each event on a node: a term has one leader, the membership is valid,
// and all nodes commit the same entries.
func (n *node) checkNode() {
	s := n.core.Status()
	if s.Role == core.RoleLeader {
		if other, ok := n.leaders[s.Term]; !ok {
			n.leaders[s.Term] = s.Self
			n.stats.Elections++
			n.tracef("%d: leads in term %d", n.id, s.Term)
		} else if other != s.Self {
			n.failRun("%v and %v are both leaders in term %d", other, s.Self, s.Term)
		}
	}
	n.checkMembers(&s)
	n.checkNewCommits(&s)
	n.noteCompleteLog(&s)
}

// checkNewCommits compares the entries that the node has committed since the last check with the simulator's model, and
// adds those that no other node has committed yet. It also checks that the commit index has not gone back.
func (n *node) checkNewCommits(status *core.Status) {
	// Skip the entries up to CleanedEnd, because the log cleaner may have removed them.
	if n.lastChecked == 0 {
		n.lastChecked = n.log.CleanedEnd().Index
	}
	if status.CommitIndex < n.lastChecked && status.CommitIndex != 0 && n.lastChecked > n.log.CleanedEnd().Index {
		n.failRun("node %d: the commit index went back from %d to %d", n.id, n.lastChecked, status.CommitIndex)
	}
	checked := status.CommitIndex
	for i := max(n.lastChecked, n.log.CleanedEnd().Index) + 1; i <= status.CommitIndex; i++ {
		p, err := n.log.PositionAfter(i)
		if _, known := n.committedPositions[i]; err != nil && known && n.corrupted {
			// Compare this corrupt entry after its repair. Continue with the later entries now, because the cleaner may
			// have removed them by then.
			checked = min(checked, i-1)
			continue
		}
		if err != nil {
			if n.corrupted || n.fault.powerOff {
				return
			}
			n.failRun("node %d: read committed entry %d: %v", n.id, i, err)
		}
		if known, ok := n.committedPositions[i]; ok {
			if known != p {
				n.failRun("node %d has committed %+v, another node has committed %+v", n.id, p, known)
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
	staysOdd := n.plan.initialVoters%2 == 1 && n.plan.removals == 0 && n.plan.quorum == 0
	if staysOdd && n.stats.Switches == 0 && len(s.Voters) > 0 && len(s.Voters)%2 == 0 {
		n.failRun("node %d has %d voters", n.id, len(s.Voters))
	}
	for _, p := range s.Voters {
		if !n.nodes[p.Node()-1].mayVote {
			n.failRun("the standby %v is a voter", p)
		}
	}
	if s.Role != core.RoleLeader || s.MembershipChanging || s.CommitIndex < s.LastIndex {
		return
	}
	for _, p := range slices.Concat(s.Voters, s.Learners) {
		if !listed(n, p.Node()) {
			n.failRun("%v is a member, but the leader's list of nodes is %v", p, n.core.Nodes())
		}
	}
}

// majority returns the minimum number of nodes that must have a committed entry. The membership changes over time, so
// it uses the smallest set of voters under which the entry may have been committed.
func (w *world) majority() int {
	voters := len(w.nodes) // some of them may have been removed
	known := false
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
	if w.stats.Switches > 0 { // the entry may be from before a switch, or from after it
		voters = min(voters, w.plan.initialVoters, w.plan.standbys)
	}
	if w.stats.Removals > 0 || w.stats.Rebootstraps > 0 {
		// One change affects up to two voters, and a leader that has not applied it still uses the old membership.
		voters -= 2
	}
	return max(voters, 1)/2 + 1
}

// addCommitted adds entry i, which ends at log position p, to the simulator's model when the first node commits it. It
// checks that a majority has synced the entry. It returns false if this node's copy is too corrupt to read.
func (n *node) addCommitted(i uint64, p storage.Position) bool {
	if copies := n.durableCopies(p); copies < n.majority() {
		n.failRun("node %d has committed entry %d, which is durable on only %d nodes; its voters are %v, before %v",
			n.id, i, copies, n.core.Status().Voters, n.core.Status().Outgoing)
	}
	entries, lease, err := n.log.ReadEntries(nil, i, i, 1<<30)
	if err != nil {
		if n.corrupted {
			return false
		}
		n.failRun("node %d: read committed entry %d: %v", n.id, i, err)
	}
	defer lease.Release()
	n.committedPositions[i], n.committedAt[i] = p, n.now
	n.lastCommitted = max(n.lastCommitted, i)
	// AbortsForgottenUpTo advances if the entry drops the metadata of aborted transactions.
	forgotten := n.catalog.Reader().Watermarks().AbortsForgottenUpTo
	if err := n.addEntry(&entries[0]); err != nil {
		n.failRun("node %d: committed entry %d: %v", n.id, i, err)
	}
	if index := n.catalog.Reader().Watermarks().AbortsForgottenUpTo; index > forgotten {
		n.checkForgotten(index)
	}
	if n.now < n.plan.disasterAt {
		// The run will destroy the cluster later, and then rebuild the model from these copies.
		e := entries[0]
		e.Body = bytes.Clone(e.Body)
		n.entryCopies = append(n.entryCopies, e)
	}
	return true
}

// checkAppend counts a completed append and, if it succeeded, checks that its entry is committed and durable on a
// quorum.
func (n *node) checkAppend(a *core.Append) {
	if a.Err != nil {
		if maybeApplied(a.Err) {
			n.stats.MaybeApplied++
		} else {
			n.stats.Rejected++
		}
		return
	}
	if a.Index == 0 || a.Index <= n.log.CleanedEnd().Index {
		// There is no entry to check. Either the request had only topic changes that were all refused, or it repeated a
		// batch whose entry has since been cleaned.
		return
	}
	n.stats.Acknowledged++
	n.checkInitialLevel()
	// Trace only these fields. The batches contain pointers, which would make the trace differ between runs.
	var results []any
	for _, b := range a.Batches {
		results = append(results, []any{b.Partition, b.Checksum, b.BaseOffset, b.Duplicate, b.Err})
	}
	n.tracef("%d: acknowledges entry %d: %v", n.id, a.Index, results)
	p, ok := n.committedPositions[a.Index]
	if !ok && n.corrupted {
		n.unreadableEntries[a.Index] = true
		return // this node cannot read the entry
	}
	if !ok {
		n.failRun("node %d acknowledges entry %d, which is not committed", n.id, a.Index)
	}
	if copies, need := n.durableCopies(p), max(n.plan.quorum, n.majority()); copies < need || a.Copies < need {
		n.failRun("node %d acknowledges entry %d, which is durable on only %d nodes; the core counts %d copies",
			n.id, a.Index, copies, a.Copies)
	}
	if p.Index > n.lastAcked.Index {
		n.lastAcked = p
	}
}

// checkEnd compares every node's records and topics with the model, and checks that the clients' operations are
// linearizable. The nodes must have converged.
func (w *world) checkEnd() {
	for _, n := range w.nodes {
		first, end := n.log.FirstOffset(), n.log.EndOffset()
		if end != uint64(len(w.records)) {
			w.failRun("the log of node %d ends at %d, but %d records are committed", n.id, end, len(w.records))
		}
		for o := first; o < end; o++ {
			rec, lease, err := n.log.Read(o)
			r := w.records[o]
			if errors.Is(err, storage.ErrNoRecord) && (n.mayBeRemoved(r) || r.offset < w.localLogStart(r.partition)) {
				continue
			}
			if errors.Is(err, batch.ErrStub) && r.bundle != nil {
				continue // checkTopics reads it from the bucket
			}
			if err != nil {
				if n.corrupted {
					break
				}
				w.failRun("node %d: read offset %d: %v", n.id, o, err)
			}
			// A corrupted node may return wrong data here, because Log.Read verifies a long entry's checksum only on
			// the first read.
			if name(&rec) != r.name && !n.corrupted {
				w.failRun("node %d has %q at %d, not %q", n.id, name(&rec), o, r.name)
			}
			lease.Release()
		}
		if list := w.nodes[0].core.Nodes(); !slices.Equal(n.core.Nodes(), list) || len(list) != len(w.nodes) {
			w.failRun("node %d has the list of nodes %v, node 1 has %v", n.id, n.core.Nodes(), list)
		}
		if got, want := n.core.Catalog().Level(), w.catalog.Reader().Level(); got != want {
			w.failRun("node %d has format level %d, but the committed entries say %d", n.id, got, want)
		}
		n.checkTopics()
	}
	w.checkLinearizability()
}
