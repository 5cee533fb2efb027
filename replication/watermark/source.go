package watermark

import "github.com/zue-log/zue/replication/planted"

// Source describes how far a node has cleaned the entries that it sends for a [Repair] or a [Transfer]. The recipient
// uses it to decide whether it can safely combine them with its own.
type Source struct {
	// Compacted is the sender's progress from before it read the entries.
	Compacted PerTopic
	// Raise is the sender's Limits.LastRaise. It has compacted up to that tombstone limit, and has used no later one.
	Raise uint64
	// Decided is an index up to which the entries have no batch of an aborted or an open transaction.
	Decided uint64
	// Forgotten is the entry index up to which the sender's catalog has dropped aborted transactions.
	Forgotten uint64
	// Tiered is the sender's saved State.Tiered, from after it read the entries.
	Tiered uint64
	// CleanedAsOf is the last entry that may have been the reason to remove records from the sent entries, on the
	// sender or on a node from which it has copied them.
	CleanedAsOf uint64

	setbacks uint64 // of the sender when it made the offer; it is not sent
}

// Offer returns the cleaning state to send along with cleaned entries that another node has requested. Call it before
// reading the entries. It returns false if sending any could bring back deleted or aborted records.
func (n *Node) Offer(v View) (Source, bool) {
	if !n.knowsUsedRaise(v) {
		planted.Rare("sender: has not replayed the raise that it has used")
		return Source{}, false
	}
	if n.Behind(v) {
		planted.Rare("sender: is behind")
		return Source{}, false
	}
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

// knowsUsedRaise reports whether the catalog has replayed the log far enough to know the limit under which tombstones
// may have been removed from the node's files.
func (n *Node) knowsUsedRaise(v View) bool { return v.Complete && v.Applied >= n.current.UsedRaise }

// Confirm completes the result of [Node.Offer] after the sender has read the entries, leaving out aborted batches up to
// index decided. v and durable must be from after the read. It returns false if the entries must not be sent, because
// in the meantime the cleaner may have removed more tombstones, or the sender's own repair or state transfer may have
// changed the entries.
func (s *Source) Confirm(v View, durable State, decided uint64) bool {
	s.Decided = max(s.Decided, decided)
	s.Tiered = durable.Tiered
	s.CleanedAsOf = max(s.CleanedAsOf, durable.CleanedAsOf)
	if !v.Complete || v.LastRaise != s.Raise {
		planted.Rare("sender: the raise has changed since the offer")
		return false
	}
	if durable.setbacks > s.setbacks {
		planted.Rare("sender: its progress has fallen since the offer")
		return false
	}
	return true
}

// KeepsPurged reports whether the node can accept another node's entries up to index through without breaking its
// promise that its log has no aborted batch up to [Progress.Purged].
func (n *Node) KeepsPurged(from Source, through uint64) bool {
	return from.Decided >= min(n.current.Purged, through)
}

// InheritTiered records that entries or a snapshot from another node may be missing batches that have moved to tiered
// storage. tiered is that node's State.Tiered. This node must save the value before it writes the entries: see
// [State.MayDropTiered].
func (n *Node) InheritTiered(tiered uint64) { n.current.Tiered = max(n.current.Tiered, tiered) }

// InheritCleanedAsOf records that entries from another node may be missing records because of later entries, up to
// index. This node must save its state before it writes the entries.
func (n *Node) InheritCleanedAsOf(index uint64) {
	n.current.CleanedAsOf = max(n.current.CleanedAsOf, index)
}

// Transfer records the tombstone limits of a state transfer, in which a lagging node copies all cleaned entries up to
// the leader's Raft snapshot. The node saves it with its state, so that it can continue after a crash.
type Transfer struct {
	// SourceRaise is the [Source.Raise] of all entries that the log has so far. It starts at 0, so a node keeps the
	// entries that it had before the transfer only if the cluster has never let tombstones go.
	SourceRaise uint64
	// LeaderMetRaise is the [State.MetRaise] of the leader that sent the snapshot. It describes the entries after the
	// snapshot.
	LeaderMetRaise uint64
}

// Prefers reports whether a sender's limit for removing tombstones is at least as recent as that of the entries copied
// so far. If not, the state transfer should try other senders first.
func (t Transfer) Prefers(from Source) bool {
	if from.Raise < t.SourceRaise {
		planted.Rare("transfer: the sender knows only an earlier raise")
		return false
	}
	return true
}

// MayContinue reports whether a state transfer may add a sender's entries to those copied so far. The sender must have
// the same tombstone limit, and must not have forgotten aborted transactions whose batches this log may contain.
// Otherwise, call [Node.RestartTransfer].
func (n *Node) MayContinue(t Transfer, from Source) bool {
	if from.Forgotten > n.current.Purged {
		planted.Rare("transfer: the sender has forgotten more aborted ranges")
		return false
	}
	return from.Raise == t.SourceRaise
}

// RestartTransfer starts a state transfer over with the cleaning limits of a sender whose entries cannot be combined
// with those copied so far. The caller must then empty the log, with [Node.BeginReset].
func (n *Node) RestartTransfer(t *Transfer, from Source) {
	if t.SourceRaise > 0 && t.SourceRaise != from.Raise {
		planted.Rare("transfer: begins again with another raise")
	}
	t.SourceRaise = from.Raise
	n.current.Purged = max(n.current.Purged, from.Forgotten)
}

// FinishTransfer adopts the tombstone limits of the copied entries when a state transfer has reached the leader's
// snapshot. The caller must save the state before it uses the log.
func (n *Node) FinishTransfer(t Transfer) {
	if t.LeaderMetRaise < t.SourceRaise {
		planted.Rare("transfer: ends with a raise that the leader had not met")
	}
	n.current.UsedRaise = max(n.current.UsedRaise, t.SourceRaise)
	n.current.MetRaise = min(t.SourceRaise, t.LeaderMetRaise)
}
