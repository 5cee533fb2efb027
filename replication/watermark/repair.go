package watermark

import "github.com/zue-log/zue/replication/planted"

// Repair is the cleaning state of a node that replaces a damaged segment with entries from other nodes. Those nodes may
// have compacted less, so Repair tracks how far their entries are compacted. The zero value is a repair that has just
// begun.
//
// It need not be saved. After a crash, the node has either the old segment or the new one, and the compaction progress
// in its state file is valid for both.
type Repair struct {
	compactionCeiling Ceiling // how far the entries accepted so far are compacted
	// Sometimes a repair must replace all earlier segments too, so that no deleted key reappears. fullRepairVersion is
	// then the version of the cluster's limit for removing tombstones (Limits.TombstoneLimitVersion) at that decision,
	// and otherwise 0.
	fullRepairVersion uint64
}

// MayKeepOwnEntries reports whether the repair of a segment may reuse this node's undamaged entries. Usually it may.
// But a node whose compaction lags far behind can still have a value whose tombstone the other nodes have removed.
// Mixing its entries with theirs would bring the deleted key back, so such a node replaces its log from the start.
func (r *Repair) MayKeepOwnEntries() bool { return !r.replacesFromStart() }

// replacesFromStart reports whether the repair replaces all segments up to the damaged one, and not just that one.
func (r *Repair) replacesFromStart() bool { return r.fullRepairVersion != 0 }

// MayRepairFrom reports whether this node may repair its log with compacted entries from the sender. The danger is that
// one node has removed a tombstone while the other still has the key's old value: the key would reappear.
//
// Each time the leader raises the limit up to which tombstones may be removed, the limit gets a new version. Both nodes
// must be at the same version, and this node must have saved it on disk.
func (n *Node) MayRepairFrom(v View, sender Source) bool {
	// planted.Rare only records test coverage.
	if !n.knowsUsedLimit(v) {
		// The node has restarted, and has not yet replayed the entry that let it remove tombstones.
		planted.Rare("repair: the node has not replayed the limit version that it has used")
		return false
	}
	if sender.TombstoneLimitVersion != v.TombstoneLimitVersion {
		planted.Rare("repair: the sender knows another limit version")
		return false
	}
	if sender.TombstoneLimitVersion > n.durable.UsedLimitVersion {
		planted.Rare("repair: the limit version is not saved yet")
		return false
	}
	return true
}

// Admission says what a repair must do with the entries of another node.
type Admission uint8

// The results of [Node.Admit], which decides whether a repair may write entries that it has got from another node.
const (
	// Write lets the repair write the entries. Call [Node.NoteRepairWritten] afterwards.
	Write Admission = iota
	// SaveFirst means that the other node may have compacted less than this one. This node must first save on disk that
	// its log is no longer compacted as far, and then call Admit again.
	SaveFirst
	// ReplaceFromStart means that the other node may have removed a tombstone, while an earlier segment of this node
	// still has the key's old value. The key would reappear. So the repair must replace all segments up to the damaged
	// one, beginning at [Node.FirstToReplace]. It goes oldest first, so that the value is gone before its tombstone,
	// even if the node crashes midway.
	ReplaceFromStart
	// GiveUp means that the leader has allowed more tombstones to be removed while those segments were being replaced.
	// The repair must start over later.
	GiveUp
)

// Admit decides whether r, the repair of a damaged segment, may write the entries that another node has sent, or what
// it must do first. The entries begin after prevIndex. The sender must have passed [Node.MayRepairFrom].
//
// The danger is that a deleted key reappears. Suppose that entry 10 sets a key, and entry 50 has its tombstone. The
// sender has compacted both away, but this node still has entry 10. If it replaced only the segment with entry 50, the
// key would be back. So it must replace all segments from the start of its log.
func (n *Node) Admit(v View, r *Repair, sender Source, prevIndex uint64) Admission {
	if r.replacesFromStart() {
		// If the leader has since raised the limit for removing tombstones, more may be gone, and the danger is back.
		if r.fullRepairVersion != sender.TombstoneLimitVersion {
			planted.Rare("repair: gives up after another limit version")
			return GiveUp
		}
	} else if n.BehindTombstoneLimit(v) && prevIndex < v.TombstoneLimit.Highest() {
		// This node may still have old values whose tombstones are missing from the sender's entries.
		planted.Rare("repair: a node that is behind replaces all earlier segments")
		*r = Repair{fullRepairVersion: sender.TombstoneLimitVersion}
		return ReplaceFromStart
	}
	return n.lowerProgressBeforeWrite(v, r, sender, prevIndex)
}

// replacedPrefix is the beginning of the log that repairs have replaced while the node was behind the limit for
// removing tombstones. The senders had met that limit, so the prefix has no value whose tombstone may be gone, and
// later repairs need not replace it again. It is not saved: after a restart, the next repair replaces it once more.
type replacedPrefix struct {
	limitVersion uint64 // the version of the limit that the senders had met
	lastIndex    uint64
}

// replacedUpTo returns the index up to which the log is already replaced as r requires, or 0.
func (n *Node) replacedUpTo(r *Repair) uint64 {
	if n.replaced.limitVersion != r.fullRepairVersion {
		return 0 // more tombstones may have gone since
	}
	return n.replaced.lastIndex
}

// FirstToReplace returns an index in the first segment that r must replace after [Node.Admit] has returned
// [ReplaceFromStart]. damagedIndex is an entry of the damaged segment.
func (n *Node) FirstToReplace(r *Repair, damagedIndex uint64) uint64 {
	return min(n.replacedUpTo(r)+1, damagedIndex)
}

// NoteSegmentReplaced records that r has replaced the whole segment that ends at lastIndex.
func (n *Node) NoteSegmentReplaced(r *Repair, lastIndex uint64) {
	if r.replacesFromStart() {
		n.replaced = replacedPrefix{limitVersion: r.fullRepairVersion, lastIndex: max(n.replacedUpTo(r), lastIndex)}
	}
}

// lowerProgressBeforeWrite caps this node's compaction progress at that of the sender, whose entries after prevIndex
// may bring old values back. If the cap is new to repair r, the node must save it before it writes the entries.
func (n *Node) lowerProgressBeforeWrite(v View, r *Repair, sender Source, prevIndex uint64) Admission {
	stillCompacted := sender.CompactedUpTo.Max(NewPerTopic(prevIndex)) // entries up to prevIndex are not affected
	ceiling := r.compactionCeiling.loweredTo(stillCompacted)
	if ceiling == r.compactionCeiling {
		return Write
	}
	planted.Rare("repair: saves its progress before it writes")
	r.compactionCeiling = ceiling
	n.lowerForRepair(v, r)
	return SaveFirst
}

// NoteRepairWritten must be called each time a repair has written entries from another node, even if the repair was
// abandoned meanwhile. These entries may be less compacted than the ones that they replace, so [Node.Admit] has lowered
// the node's compaction progress before the write. But the cleaner may then have compacted the old segment, and raised
// the progress. NoteRepairWritten lowers it again.
func (n *Node) NoteRepairWritten(v View, r *Repair) {
	if r.compactionCeiling.isSet { // Admit has accepted some entries
		n.lowerForRepair(v, r)
	}
}

// lowerForRepair sets the node's compaction progress back, because repair r copies entries from nodes that may have
// compacted less. If this node has compacted up to entry 900, and a sender only up to 700, the progress becomes 700.
func (n *Node) lowerForRepair(v View, r *Repair) {
	// First record whether this node has compacted up to the index to which the cluster may remove tombstones. The
	// lowered progress may hide that fact. It stays true, because the senders have compacted that far too.
	n.noteMetLimit(v)
	n.lowerCompacted(r.compactionCeiling.compactedUpTo)
}
