package watermark

import "github.com/zue-log/zue/replication/planted"

// Source describes how far a node has cleaned the entries that it sends for a [Repair] or a [Transfer]. The recipient
// uses it to decide whether it can safely combine them with its own.
type Source struct {
	// CompactedUpTo is how far the sender had compacted each topic before it read the entries.
	CompactedUpTo PerTopic
	// TombstoneLimitVersion identifies the limit up to which the sender may remove tombstones: it is the index of the
	// log entry that last raised that limit. The sender has compacted up to the limit, and has removed no tombstone
	// beyond it.
	TombstoneLimitVersion uint64
	// AbortsPurgedUpTo is an index up to which the entries have no batch of an aborted or an open transaction.
	AbortsPurgedUpTo uint64
	// AbortsForgottenUpTo is the entry index up to which the sender no longer remembers which transactions were
	// aborted.
	AbortsForgottenUpTo uint64
	// TieredUpTo is an entry index. Each upload to tiered storage is recorded in a log entry, and the sender may have
	// removed the batches of the uploads recorded up to TieredUpTo. It reads the entries first, and then this saved
	// value.
	TieredUpTo uint64
	// CleanedAsOf is the newest entry that may have caused a removal from the sent entries, on any node. For example,
	// if a record is missing because entry 100 overwrote its key, CleanedAsOf is at least 100.
	CleanedAsOf uint64

	// progressSetbacks counts how often the sender's compaction progress has been set back, as by a repair. If the
	// count changes while the sender reads the entries, CompactedUpTo may be too high. It is not sent.
	progressSetbacks uint64
}

// PrepareToSend is called before this node reads cleaned entries that another node wants to copy. It returns a
// description of how far they are cleaned, to be sent with them. It returns false if the node must not send the
// entries, because they could bring back deleted or aborted records.
func (n *Node) PrepareToSend(v View) (Source, bool) {
	// After a restart, the node cannot tell which tombstones it may have removed, until it has replayed the entry that
	// raised the limit for removing them.
	if !n.knowsUsedLimit(v) {
		planted.Rare("sender: has not replayed the limit version that it has used")
		return Source{}, false
	}
	// The node may still have old values whose tombstones the recipient has removed.
	if n.BehindTombstoneLimit(v) {
		planted.Rare("sender: is behind")
		return Source{}, false
	}
	// The node may still have aborted batches that nobody can recognize any more.
	if n.HasForgottenAborts(v) {
		return Source{}, false
	}
	return Source{
		CompactedUpTo:         n.current.CompactedUpTo,
		TombstoneLimitVersion: v.TombstoneLimitVersion,
		AbortsPurgedUpTo:      n.current.AbortsPurgedUpTo,
		AbortsForgottenUpTo:   v.AbortsForgottenUpTo,
		progressSetbacks:      n.current.progressSetbacks, // to detect if the progress falls while the entries are read
	}, true
}

// knowsUsedLimit reports whether the node knows which tombstones it may have removed. Suppose that log entry 60 permits
// removing some. The node saves UsedLimitVersion = 60, removes them and restarts. It knows what that entry permitted
// only when it has loaded its metadata, and has applied entry 60 again.
func (n *Node) knowsUsedLimit(v View) bool {
	return v.FullyLoaded && v.AppliedIndex >= n.current.UsedLimitVersion
}

// ConfirmAfterRead reports whether entries that this node has just read for another node are still safe to send, given
// that cleaning went on during the read. It also updates s, the description from [Node.PrepareToSend] of how far they
// are cleaned.
//
// v holds the cluster's cleaning limits, and durable the node's saved cleaning state, both taken after the read. The
// caller has filtered out aborted batches up to filteredIndex.
func (s *Source) ConfirmAfterRead(v View, durable State, filteredIndex uint64) bool {
	s.AbortsPurgedUpTo = max(s.AbortsPurgedUpTo, filteredIndex)
	s.TieredUpTo = durable.TieredUpTo
	s.CleanedAsOf = max(s.CleanedAsOf, durable.CleanedAsOf) // entries up to here may have caused removals
	// If the limit for removing tombstones was raised, the entries may be missing more tombstones than s says.
	if !v.FullyLoaded || v.TombstoneLimitVersion != s.TombstoneLimitVersion {
		planted.Rare("sender: the limit version has changed since the offer")
		return false
	}
	// If the compaction progress was set back, entries may have been replaced with less compacted copies.
	if durable.progressSetbacks > s.progressSetbacks {
		planted.Rare("sender: its progress has fallen since the offer")
		return false
	}
	return true
}

// StaysFreeOfAborts reports whether this node can copy log entries up to lastIndex from another node, the sender,
// without undoing its own removal of aborted transactions.
//
// Each node removes aborted batches from its log at its own pace. Suppose that this node has got to entry 90, and the
// sender only to entry 70. The sender's entries 71 to 90 could bring aborted batches back, so the result is true only
// if lastIndex <= 70. If the sender has got at least as far as this node, the result is always true.
func (n *Node) StaysFreeOfAborts(sender Source, lastIndex uint64) bool {
	return sender.AbortsPurgedUpTo >= min(n.current.AbortsPurgedUpTo, lastIndex)
}

// InheritTiered is called when this node copies entries or a snapshot from another node. The sender may have deleted
// its local copies of batches that are in tiered storage, so this node inherits those gaps. tieredIndex is the last log
// entry that announces such an upload. The node must save its state before it writes the copied entries, so that it
// still knows of the gaps after a crash.
func (n *Node) InheritTiered(tieredIndex uint64) {
	n.current.TieredUpTo = max(n.current.TieredUpTo, tieredIndex)
}

// InheritCleanedAsOf is called when this node receives compacted entries from a node that knew the log up to index. For
// example, the sender may have removed a key's value from entry 10 because entry 90 overwrites it. This node then has
// neither value until it gets entry 90. So it remembers index, and must save it before it writes the received entries.
func (n *Node) InheritCleanedAsOf(index uint64) {
	n.current.CleanedAsOf = max(n.current.CleanedAsOf, index)
}

// Transfer is what a lagging node remembers while it copies the compacted log from other nodes, up to the leader's Raft
// snapshot. The node saves it, so that it can continue after a crash.
//
// The cluster's limit for removing tombstones rises over time, and each rise gives it a new version
// (Limits.TombstoneLimitVersion). Mixing entries that were compacted under different versions could keep a key's value
// but lose its tombstone. So the node tracks the versions.
type Transfer struct {
	// SourceLimitVersion is the version under which the entries copied so far were compacted. It starts at 0, the
	// version at which no tombstone may be removed. So the node keeps its own older entries only if the cluster is
	// still at 0.
	SourceLimitVersion uint64
	// LeaderMetLimitVersion is the version that the leader's compaction had reached when it sent the snapshot. It
	// describes the entries after the snapshot.
	LeaderMetLimitVersion uint64
}

// Prefers reports whether a lagging node should go on copying the log from this sender, or try other senders first.
// Each time the leader raises the limit for removing tombstones, the limit gets a new version. A sender is preferred
// unless its version is older than that of the entries copied so far.
func (t Transfer) Prefers(sender Source) bool {
	if sender.TombstoneLimitVersion < t.SourceLimitVersion {
		planted.Rare("transfer: the sender knows only an earlier limit version")
		return false
	}
	return true
}

// MayContinueTransfer reports whether a node that is copying the log may add a sender's entries to those that it has so
// far, without bringing back aborted records or deleted keys. If not, call [Node.RestartTransfer].
func (n *Node) MayContinueTransfer(t Transfer, sender Source) bool {
	// The sender must still remember the transactions of all aborted batches that this log may have.
	if sender.AbortsForgottenUpTo > n.current.AbortsPurgedUpTo {
		planted.Rare("transfer: the sender has forgotten more aborted ranges")
		return false
	}
	// The new and the old entries must have been cleaned under the same limit for removing tombstones.
	return sender.TombstoneLimitVersion == t.SourceLimitVersion
}

// RestartTransfer is for a node that is copying the log from others, and gets entries that were cleaned under other
// limits than those copied so far. Mixing them could bring deleted records back, so the node starts over with the
// sender's limits. The caller must then empty the log, with [Node.BeginReset].
func (n *Node) RestartTransfer(t *Transfer, sender Source) {
	tombstoneLimitChanged := t.SourceLimitVersion > 0 && t.SourceLimitVersion != sender.TombstoneLimitVersion
	if tombstoneLimitChanged {
		planted.Rare("transfer: begins again with another limit version") // marks a branch that the simulator must reach
	}
	t.SourceLimitVersion = sender.TombstoneLimitVersion
	// Up to entry sender.AbortsForgottenUpTo, the sender no longer lists the aborted transactions, so their batches
	// would look committed. Raising AbortsPurgedUpTo makes this node accept no aborted batch up to there.
	n.current.AbortsPurgedUpTo = max(n.current.AbortsPurgedUpTo, sender.AbortsForgottenUpTo)
}

// FinishTransfer updates the cleaning state of a lagging node that has finished copying the log from other nodes, up to
// the leader's Raft snapshot. The caller must save the state before it uses the log.
//
// Each time the leader raises the limit for removing tombstones, the limit gets a new version. The node inherits its
// versions from the nodes that have cleaned its entries.
func (n *Node) FinishTransfer(t Transfer) {
	sendersVersion, leaderVersion := t.SourceLimitVersion, t.LeaderMetLimitVersion
	if leaderVersion < sendersVersion {
		// This only marks a case that the simulator must reach.
		planted.Rare("transfer: ends with a limit version that the leader had not met")
	}
	// This log is now missing the tombstones that the senders had removed.
	n.current.UsedLimitVersion = max(n.current.UsedLimitVersion, sendersVersion)
	// The log's older entries come from the senders and its later ones from the leader, so it is compacted only up to
	// the lower of their limits.
	n.current.MetLimitVersion = min(sendersVersion, leaderVersion)
}
