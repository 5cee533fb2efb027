package watermark

import "github.com/zue-log/zue/replication/planted"

// Repair tracks how far the entries are compacted that a node fetches from others to replace a damaged segment. It is
// not saved: after a crash, the node has either the old segment or the new one, and its saved state is true of both.
// The zero value is a repair that has just begun.
type Repair struct {
	admitted Ceiling // how far the entries accepted so far are compacted
	// fromStartAt is the Limits.LastRaise at which the node began to replace all earlier segments too, or 0.
	fromStartAt uint64
}

// MayKeepOwnEntries reports whether the repaired segment may reuse the undamaged entries of the old one. It may not
// after [ReplaceFromStart], because they may contain records whose tombstones the other nodes have removed.
func (r *Repair) MayKeepOwnEntries() bool { return r.fromStartAt == 0 }

// MayMix reports whether a repair may copy cleaned entries from another node. Both nodes must know the same limit for
// removing tombstones, and this node must have saved that limit. Otherwise a deleted key could reappear.
func (n *Node) MayMix(v View, from Source) bool {
	if !n.knowsUsedRaise(v) {
		planted.Rare("repair: the node has not replayed the raise that it has used")
		return false
	}
	if from.Raise != v.LastRaise {
		planted.Rare("repair: the sender knows another raise")
		return false
	}
	if from.Raise > n.durable.UsedRaise {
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
	// SaveFirst means that the node has lowered its progress. It must save its state, and then check the entries again.
	SaveFirst
	// ReplaceFromStart means that the entries may be missing a tombstone whose old record this node still has. The
	// repair must replace all segments up to the damaged one, oldest first, so that old records go before their
	// tombstones even if the node crashes.
	ReplaceFromStart
	// GiveUp means that the tombstone limit has risen since ReplaceFromStart, so the repair must start over later.
	GiveUp
)

// Admit decides whether repair r may write the entries after index after that another node has sent, or what it must do
// first so that no deleted key reappears. The sender must have passed [Node.MayMix].
func (n *Node) Admit(v View, r *Repair, from Source, after uint64) Admission {
	if r.fromStartAt > 0 && r.fromStartAt != from.Raise {
		planted.Rare("repair: gives up after another raise")
		return GiveUp
	}
	if r.fromStartAt == 0 && n.Behind(v) && after < v.Tombstones.Highest() {
		planted.Rare("repair: a node that is behind replaces all earlier segments")
		*r = Repair{fromStartAt: from.Raise}
		return ReplaceFromStart
	}
	mix := r.admitted.with(from.Compacted.Max(NewPerTopic(after)))
	if mix == r.admitted {
		return Write
	}
	planted.Rare("repair: saves its progress before it writes")
	r.admitted = mix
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

// lowerForRepair lowers the node's compaction progress to that of the entries that repair r has accepted. The result
// may be below a tombstone limit that both nodes have in fact reached, so it first records that fact in State.MetRaise.
func (n *Node) lowerForRepair(v View, r *Repair) {
	n.noteMetRaise(v)
	n.lowerCompacted(r.admitted.compacted)
}
