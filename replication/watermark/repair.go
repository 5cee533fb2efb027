package watermark

import "math"

// Repair has the watermarks of a repair that replaces a damaged segment with cleaned entries from several nodes. It is not saved:
// after a crash, the node has either the old segment or the new one, and its saved state is true of both. The zero value
// is a repair that has just begun.
type Repair struct {
	admitted  bool      // it has admitted entries of other nodes
	compacted Compacted // of these entries
	// fromStartAt is the raise at which the node began to replace all earlier segments too, or 0.
	fromStartAt uint64
}

// limit returns the highest value of Compacted that is true of the admitted entries in an epoch.
func (r *Repair) limit(epoch uint64) uint64 {
	switch {
	case !r.admitted:
		return math.MaxUint64
	case r.compacted.Epoch < epoch: // the sender had skipped a topic that is compacted now
		return 0
	}
	return r.compacted.Index
}

// MayKeepOwnEntries reports whether the new segment may have undamaged entries of the old one.
func (r *Repair) MayKeepOwnEntries() bool { return r.fromStartAt == 0 }

// MayMix reports whether a repair may use this source: both nodes are in the same epoch and know the same raise, which this node has saved.
func (n *Node) MayMix(v View, from Source) bool {
	sameEpoch := from.Compacted.Epoch == v.Epoch && v.Epoch >= n.current.Compacted.Epoch
	sameRaise := from.Raise == v.LastRaise.Index && from.Raise <= n.durable.UsedRaise
	return n.knowsUsedRaise(v) && sameEpoch && sameRaise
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

// Admit decides about the entries after one index and up to another, from a source that has passed [Node.MayMix].
func (n *Node) Admit(v View, r *Repair, from Source, after, through uint64) Admission {
	if r.fromStartAt > 0 && r.fromStartAt != from.Raise {
		return GiveUp
	}
	needsTombstonesAfter := max(n.current.Compacted.In(v.Epoch), after)
	missingTombstonesUpTo := min(v.LastRaise.Tombstones, through)
	if r.fromStartAt == 0 && n.Behind(v) && needsTombstonesAfter < missingTombstonesUpTo {
		*r = Repair{fromStartAt: from.Raise}
		return ReplaceFromStart
	}
	offered := max(from.Compacted.Index, after)
	mix := Compacted{min(offered, r.limit(v.Epoch)), v.Epoch}
	if r.admitted && mix == r.compacted {
		return Write
	}
	r.admitted, r.compacted = true, mix
	n.allowFor(v, r)
	return SaveFirst
}

// NoteWritten is called after each write to the new segment, even if the repair was abandoned during the write. The cleaner may
// have compacted the old segment since [Node.Admit].
func (n *Node) NoteWritten(v View, r *Repair) {
	if r.admitted {
		n.allowFor(v, r)
	}
}

// allowFor lowers Compacted to that of the admitted entries. That may be 0 in a new epoch, so it first records a raise that
// the node has met.
func (n *Node) allowFor(v View, r *Repair) {
	n.noteMetRaise(v)
	if !v.Complete { // the catalog was emptied, so the cleaner may be in a later epoch than the view
		n.lowerCompacted(0)
		return
	}
	n.lowerCompacted(r.limit(v.Epoch))
}
