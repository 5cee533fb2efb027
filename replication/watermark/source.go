package watermark

import "github.com/zue-log/zue/replication/planted"

// Source describes how far a node has cleaned the entries that it sends for a [Repair] or a [Transfer]. The recipient
// uses it to decide whether it can safely combine them with its own.
type Source struct {
	// Compacted is how far the sender had compacted each topic before it read the entries.
	Compacted PerTopic
	// Raise is the version of the sender's limit for removing tombstones: see Limits.LastRaise. The sender has
	// compacted up to that limit, and has removed no tombstone beyond it.
	Raise uint64
	// Decided is an index up to which the entries have no batch of an aborted or an open transaction.
	Decided uint64
	// Forgotten is the entry index up to which the sender's catalog has dropped aborted transactions.
	Forgotten uint64
	// Tiered is an entry index. Batches may be missing if an entry up to there announced their upload to tiered
	// storage. It is read from the sender's saved state after the entries.
	Tiered uint64
	// CleanedAsOf is the last entry that may have been the reason to remove records from the sent entries, on the
	// sender or on a node from which it has copied them.
	CleanedAsOf uint64

	setbacks uint64 // how often the sender's compaction progress had fallen before the read; it is not sent
}

// Offer returns the cleaning state to send along with cleaned entries that another node has requested. Call it before
// reading the entries. It returns false if sending any could bring back deleted or aborted records.
func (n *Node) Offer(v View) (Source, bool) {
	// While it replays its log, the node cannot tell up to where its files have lost tombstones.
	if !n.knowsUsedRaise(v) {
		planted.Rare("sender: has not replayed the raise that it has used")
		return Source{}, false
	}
	// The node may still have old values whose tombstones the recipient has removed.
	if n.Behind(v) {
		planted.Rare("sender: is behind")
		return Source{}, false
	}
	// The node may still have aborted batches that nobody can recognize any more.
	if n.Outdated(v) {
		return Source{}, false
	}
	return Source{
		Compacted: n.current.Compacted,
		Raise:     v.LastRaise,
		Decided:   n.current.Purged,
		Forgotten: v.Forgotten,
		setbacks:  n.current.setbacks,
	}, true
}

// knowsUsedRaise reports whether the node knows up to where its files may have lost tombstones. For that, it must have
// loaded its metadata, and replayed the log up to UsedRaise, the entry that last permitted it to remove tombstones.
func (n *Node) knowsUsedRaise(v View) bool { return v.Complete && v.Applied >= n.current.UsedRaise }

// Confirm reports whether cleaned entries that were just read for another node are still safe to send. s, the result of
// [Node.Offer], says how far the log was cleaned before the read. Confirm updates s with what was removed since.
//
// v holds the cluster's cleaning limits, and durable the node's saved cleaning state, both taken after the read. The
// caller has filtered out aborted batches up to filteredIndex.
func (s *Source) Confirm(v View, durable State, filteredIndex uint64) bool {
	s.Decided = max(s.Decided, filteredIndex)
	s.Tiered = durable.Tiered
	s.CleanedAsOf = max(s.CleanedAsOf, durable.CleanedAsOf)
	// If the limit for removing tombstones was raised, the entries may be missing more tombstones than s says.
	if !v.Complete || v.LastRaise != s.Raise {
		planted.Rare("sender: the raise has changed since the offer")
		return false
	}
	// If the compaction progress was set back, entries may have been replaced with less compacted copies.
	if durable.setbacks > s.setbacks {
		planted.Rare("sender: its progress has fallen since the offer")
		return false
	}
	return true
}

// KeepsPurged reports whether the node can accept another node's entries, which end at lastIndex, without getting
// aborted batches back. The node has promised the leader that it has none up to entry n.current.Purged. The sender
// guarantees the same only up to entry sender.Decided.
func (n *Node) KeepsPurged(sender Source, lastIndex uint64) bool {
	return sender.Decided >= min(n.current.Purged, lastIndex)
}

// InheritTiered records that entries or a snapshot from another node may be missing batches that have moved to tiered
// storage. The log entries up to tieredIndex say where these batches are. This node must save its state before it
// writes the copied entries, so that it still knows of the gaps after a crash.
func (n *Node) InheritTiered(tieredIndex uint64) {
	n.current.Tiered = max(n.current.Tiered, tieredIndex)
}

// InheritCleanedAsOf records that another node knew the log up to index when it cleaned the entries that it has sent.
// For example, it may have removed an old value whose replacement this node has yet to receive. This node must save its
// state before it writes the entries.
func (n *Node) InheritCleanedAsOf(index uint64) {
	n.current.CleanedAsOf = max(n.current.CleanedAsOf, index)
}

// Transfer records which tombstones may be missing from the cleaned entries that a lagging node copies in order to
// reach the leader's Raft snapshot. Both fields are versions of the cluster's limit for removing tombstones: see
// Limits.LastRaise. The node saves them, so that it can continue after a crash.
type Transfer struct {
	// SourceRaise is the version under which all entries so far were cleaned. It starts at 0, so the node keeps its own
	// older entries only if the cluster has never permitted the removal of tombstones.
	SourceRaise uint64
	// LeaderMetRaise is the version that the leader's compaction had reached when it sent the snapshot. It describes
	// the entries after the snapshot.
	LeaderMetRaise uint64
}

// Prefers reports whether a sender's limit for removing tombstones is at least as recent as that of the entries copied
// so far. If not, the state transfer should try other senders first.
func (t Transfer) Prefers(sender Source) bool {
	if sender.Raise < t.SourceRaise {
		planted.Rare("transfer: the sender knows only an earlier raise")
		return false
	}
	return true
}

// MayContinue reports whether a node that is copying the log may add a sender's entries to those that it has so far.
// The sender must still remember each aborted transaction whose batches this log may contain. It must also have the
// same version (Raise) of the limit for removing tombstones. If the result is false, call [Node.RestartTransfer].
func (n *Node) MayContinue(t Transfer, sender Source) bool {
	if sender.Forgotten > n.current.Purged {
		planted.Rare("transfer: the sender has forgotten more aborted ranges")
		return false
	}
	return sender.Raise == t.SourceRaise
}

// RestartTransfer starts a state transfer over with the cleaning limits of a sender whose entries cannot be combined
// with those copied so far. The caller must then empty the log, with [Node.BeginReset].
func (n *Node) RestartTransfer(t *Transfer, sender Source) {
	if t.SourceRaise > 0 && t.SourceRaise != sender.Raise {
		planted.Rare("transfer: begins again with another raise")
	}
	t.SourceRaise = sender.Raise // the version of the sender's limit for removing tombstones
	// From now on, accept no batches of the aborted transactions that the sender has forgotten.
	n.current.Purged = max(n.current.Purged, sender.Forgotten)
}

// FinishTransfer updates the node's cleaning state when it has copied the log up to the leader's Raft snapshot. Each
// "raise" is a version of the cluster's limit for removing tombstones. The caller must save the state before it uses
// the log.
func (n *Node) FinishTransfer(t Transfer) {
	if t.LeaderMetRaise < t.SourceRaise {
		planted.Rare("transfer: ends with a raise that the leader had not met")
	}
	// The log is now missing the tombstones that the senders had removed.
	n.current.UsedRaise = max(n.current.UsedRaise, t.SourceRaise)
	// The leader supplies the later entries, so the log is compacted only as far as on both the senders and the leader.
	n.current.MetRaise = min(t.SourceRaise, t.LeaderMetRaise)
}
