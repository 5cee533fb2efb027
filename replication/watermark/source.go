package watermark

import "github.com/zue-log/zue/replication/planted"

// Source has the watermarks with which a node sends cleaned entries to another one, for a [Repair] or a [Transfer].
type Source struct {
	// Compacted is the sender's progress from before it read the entries.
	Compacted PerTopic
	// Raise is the last raise that the sender knows. It has met this raise, and has used no later one.
	Raise uint64
	// Decided is an index up to which the entries have no batch of an aborted or an open transaction.
	Decided uint64
	// Forgotten is that of the sender's view.
	Forgotten uint64
	// Tiered is that of the sender's durable state, from after it read the entries.
	Tiered uint64

	setbacks uint64 // of the sender when it made the offer; it is not sent
}

// Offer is called before the node reads cleaned entries for another node. It returns false if the node must not send any.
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

// knowsUsedRaise reports whether the view has the limits with which the files were cleaned, or later ones.
func (n *Node) knowsUsedRaise(v View) bool { return v.Complete && v.Applied >= n.current.UsedRaise }

// Confirm completes an offer after the sender has read the entries, and has left out the aborted batches up to index decided. v and
// durable must be from after the read. It returns false if the entries must not be sent, because the cleaner may have used a later raise,
// or because the sender's own repair or state transfer may have changed them.
func (s *Source) Confirm(v View, durable State, decided uint64) bool {
	s.Decided = max(s.Decided, decided)
	s.Tiered = durable.Tiered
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

// KeepsPurged reports whether the node can accept entries up to index through without breaking its promise of Purged.
func (n *Node) KeepsPurged(from Source, through uint64) bool {
	return from.Decided >= min(n.current.Purged, through)
}

// InheritTiered is called with the Tiered of another node whose entries or snapshot this node is about to accept. It may write them
// only when [State.MayDropTiered] is true of its durable state.
func (n *Node) InheritTiered(tiered uint64) { n.current.Tiered = max(n.current.Tiered, tiered) }

// Transfer has the watermarks of a state transfer, in which a node copies all cleaned entries up to a leader's snapshot. The node
// saves them with its state, so that it can continue after a crash.
type Transfer struct {
	// SourceRaise is the [Source.Raise] of all entries that the log has so far. It starts at 0, so a node keeps the entries that it
	// had before the transfer only if the cluster has never let tombstones go.
	SourceRaise uint64
	// LeaderMetRaise is the [State.MetRaise] of the leader that sent the snapshot. It describes the entries after the snapshot.
	LeaderMetRaise uint64
}

// Prefers reports whether a source knows at least the raise of the entries so far. Otherwise the transfer should try other sources first.
func (t Transfer) Prefers(from Source) bool {
	if from.Raise < t.SourceRaise {
		planted.Rare("transfer: the sender knows only an earlier raise")
		return false
	}
	return true
}

// MayContinue reports whether a transfer may add entries of this source to the log. If not, call [Node.RestartTransfer].
func (n *Node) MayContinue(t Transfer, from Source) bool {
	if from.Forgotten > n.current.Purged {
		planted.Rare("transfer: the sender has forgotten more aborted ranges")
		return false
	}
	return from.Raise == t.SourceRaise
}

// RestartTransfer adapts a transfer to a source. The caller must then empty the log, with [Node.BeginReset].
func (n *Node) RestartTransfer(t *Transfer, from Source) {
	if t.SourceRaise > 0 && t.SourceRaise != from.Raise {
		planted.Rare("transfer: begins again with another raise")
	}
	t.SourceRaise = from.Raise
	n.current.Purged = max(n.current.Purged, from.Forgotten)
}

// FinishTransfer is called when the log ends at the snapshot. The caller must save the state before it uses the log.
func (n *Node) FinishTransfer(t Transfer) {
	if t.LeaderMetRaise < t.SourceRaise {
		planted.Rare("transfer: ends with a raise that the leader had not met")
	}
	n.current.UsedRaise = max(n.current.UsedRaise, t.SourceRaise)
	n.current.MetRaise = min(t.SourceRaise, t.LeaderMetRaise)
}
