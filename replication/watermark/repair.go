package watermark

import "github.com/zue-log/zue/replication/planted"

// Repair has the watermarks of a repair that replaces a damaged segment with cleaned entries from several nodes. It is not saved:
// after a crash, the node has either the old segment or the new one, and its saved state is true of both. The zero value
// is a repair that has just begun.
type Repair struct {
	admitted Ceiling // of the entries of other nodes that it has admitted
	// fromStartAt is the raise at which the node began to replace all earlier segments too, or 0.
	fromStartAt uint64
}

// MayKeepOwnEntries reports whether the new segment may have undamaged entries of the old one.
func (r *Repair) MayKeepOwnEntries() bool { return r.fromStartAt == 0 }

// MayMix reports whether a repair may use this source: both nodes know the same raise, which this node has saved.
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
	// ReplaceFromStart means that the entries may be missing a tombstone whose old record this node still has. The repair must replace
	// all segments up to the damaged one, oldest first, so that old records go before their tombstones even if the node crashes.
	ReplaceFromStart
	// GiveUp means that there was a raise after ReplaceFromStart, so the repair must begin again later.
	GiveUp
)

// Admit decides about the entries after an index, from a source that has passed [Node.MayMix].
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
	n.allowFor(v, r)
	return SaveFirst
}

// NoteWritten is called after each write to the new segment, even if the repair was abandoned during the write. The cleaner may
// have compacted the old segment since [Node.Admit].
func (n *Node) NoteWritten(v View, r *Repair) {
	if r.admitted.set {
		n.allowFor(v, r)
	}
}

// allowFor lowers Compacted to that of the admitted entries. That may be below the limit of a raise that both nodes have met, so it
// records the raise first.
func (n *Node) allowFor(v View, r *Repair) {
	n.noteMetRaise(v)
	n.lowerCompacted(r.admitted.compacted)
}
