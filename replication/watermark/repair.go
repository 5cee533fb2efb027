package watermark

import "github.com/zue-log/zue/replication/planted"

// Repair tracks how far the entries are compacted that a node fetches from others to replace a damaged segment. It is
// not saved: after a crash, the node has either the old segment or the new one, and its saved state is true of both.
// The zero value is a repair that has just begun.
type Repair struct {
	admitted Ceiling // how far the entries accepted so far are compacted
	// fromStartAt is 0 unless the repair must replace all earlier segments too. Then it is the version that the
	// cluster's limit for removing tombstones had when that was decided: see Limits.LastRaise.
	fromStartAt uint64
}

// MayKeepOwnEntries reports whether the repair of a segment may reuse the segment's undamaged entries. It returns false
// if the node's compaction lags so much that the repair replaces the log from its start. The old entries may then
// contain values whose tombstones the other nodes have removed.
func (r *Repair) MayKeepOwnEntries() bool { return r.fromStartAt == 0 }

// MayMix reports whether a repair may copy cleaned entries from another node. Both nodes must know the same limit for
// removing tombstones, and this node must have saved that limit. Otherwise a deleted key could reappear.
func (n *Node) MayMix(v View, sender Source) bool {
	// Each "raise" below is a version of that limit: the index of the log entry that increased it.
	if !n.knowsUsedRaise(v) {
		planted.Rare("repair: the node has not replayed the raise that it has used")
		return false
	}
	if sender.Raise != v.LastRaise {
		planted.Rare("repair: the sender knows another raise")
		return false
	}
	if sender.Raise > n.durable.UsedRaise {
		planted.Rare("repair: the raise is not saved yet")
		return false
	}
	return true
}

// Admission says what a repair must do with the entries of another node.
type Admission uint8

// The results of [Node.Admit].
const (
	// Write lets the repair write the entries. Call [Node.NoteWritten] afterwards.
	Write Admission = iota
	// SaveFirst means that the entries may be less compacted than the node's own. The node must save its lowered
	// compaction progress, and then call Admit again.
	SaveFirst
	// ReplaceFromStart means that the entries may be missing a tombstone whose old record this node still has. The
	// repair must replace all segments up to the damaged one, oldest first, so that old records go before their
	// tombstones even if the node crashes.
	ReplaceFromStart
	// GiveUp means that the cluster's limit for removing tombstones has risen since ReplaceFromStart, so the repair
	// must start over later.
	GiveUp
)

// Admit decides whether r, the repair of a damaged segment, may write the entries that another node has sent, or what
// it must do first so that no deleted key reappears. The entries begin after prevIndex. The sender must have passed
// [Node.MayMix].
func (n *Node) Admit(v View, r *Repair, sender Source, prevIndex uint64) Admission {
	// A repair that replaces the log from its start needs the same version (Raise) of the limit for removing tombstones
	// throughout.
	if r.fromStartAt > 0 && r.fromStartAt != sender.Raise {
		planted.Rare("repair: gives up after another raise")
		return GiveUp
	}
	// This node may still have old values whose tombstones are missing from the sender's entries.
	if r.fromStartAt == 0 && n.Behind(v) && prevIndex < v.Tombstones.Highest() {
		planted.Rare("repair: a node that is behind replaces all earlier segments")
		*r = Repair{fromStartAt: sender.Raise}
		return ReplaceFromStart
	}
	// If these entries are less compacted than those accepted so far, the node must first lower its saved progress.
	// They cannot affect the progress up to prevIndex.
	ceiling := r.admitted.with(sender.Compacted.Max(NewPerTopic(prevIndex)))
	if ceiling == r.admitted {
		return Write
	}
	planted.Rare("repair: saves its progress before it writes")
	r.admitted = ceiling
	n.lowerForRepair(v, r)
	return SaveFirst
}

// NoteWritten lowers the node's compaction progress again after a repair has written entries of other nodes, because
// the cleaner may have compacted the old segment since [Node.Admit]. Call it after each write, even if the repair was
// abandoned meanwhile.
func (n *Node) NoteWritten(v View, r *Repair) {
	if r.admitted.set {
		n.lowerForRepair(v, r)
	}
}

// lowerForRepair lowers the node's compaction progress to that of the entries that repair r has accepted from other
// nodes.
func (n *Node) lowerForRepair(v View, r *Repair) {
	// If compaction has reached the cluster's limit for removing tombstones, record that first. The senders have
	// reached the limit too, so it stays true, even if the lowered progress no longer shows it.
	n.noteMetRaise(v)
	n.lowerCompacted(r.admitted.compacted)
}
