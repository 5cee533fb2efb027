package core

import (
	"cmp"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"time"

	pb "go.etcd.io/raft/v3/raftpb"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/replication/watermark"
	"github.com/zue-log/zue/storage"
)

// Former describes the node that last used a log, according to the log's state file. Restore and recovery use it to
// build a new cluster from that log.
type Former struct {
	// Cluster is the id of the cluster, and Peer the node's raft id. Both are 0 if no node has used the log.
	Cluster uint64
	Peer    PeerID
	// NewNodeID is the number of the node in the new cluster. Default: that of Peer, or 1.
	NewNodeID NodeID
	// Voters are the cluster's raft voters, as far as this node knew. Nodes are all nodes with their addresses. Both
	// are empty in a backup.
	Voters []PeerID
	Nodes  []Node
	// Alone reports that the node can continue without any other node.
	Alone bool
	// Backup reports that the log is a backup.
	Backup bool
	// Incomplete reports that the node had only a part of the log, because it was still copying or joining.
	Incomplete bool
	// CommitIndex is an index up to which the entries were surely committed.
	CommitIndex uint64
	// TieredUpTo matters for a restore to an earlier point. An entry records each upload to tiered storage, and the
	// node may have dropped its local copies for the uploads up to this index. A log that is cut off before it may have
	// neither the records nor the entry that says where they are.
	TieredUpTo uint64
	// Level is the highest format level that the log may have.
	Level catalog.Level

	state state // the whole decoded state file
}

// ReadFormer describes the node that last used a log, so that a new cluster can be built from the log. data comes from
// the state file of a stopped node or a backup, as returned by inspect.Walk. Errors wrap [ErrState] or
// catalog.ErrNewerFormat.
func ReadFormer(data []byte) (Former, error) {
	st, err := decodeAnyState(data)
	if err != nil {
		return Former{}, err
	}
	f := Former{
		Cluster:     st.cluster,
		Peer:        st.self,
		Nodes:       st.nodeList.nodes,
		Backup:      st.phase == phaseBackup,
		CommitIndex: st.commit,
		TieredUpTo:  st.watermarks.TieredUpTo,
		Level:       st.level,
		state:       st,
	}
	// The node was still copying the log from other nodes, or had not finished forming a cluster.
	f.Incomplete = st.inStateTransfer() || st.phase == phasePromised || st.phase == phasePromoting
	f.Alone = st.phase == phaseActive && st.isOnlyVoter()
	f.Voters = peerIDs(slices.Concat(st.latestConf().GetVoters(), st.latestConf().GetVotersOutgoing()))
	slices.Sort(f.Voters)
	f.Voters = slices.Compact(f.Voters)
	return f, nil
}

// CleanedBeyond reports whether a log that ends at lastIndex may have lost keys of compacted topics. That can happen if
// the node has copied compacted segments from other nodes: they may have removed a key's old value because of a newer
// value that comes after lastIndex.
func (f *Former) CleanedBeyond(lastIndex uint64) bool {
	if !f.Alone { // the node had peers, whose logs may differ from its own after the commit index
		lastIndex = min(lastIndex, f.CommitIndex)
	}
	// CleanedAsOf is the last entry that can hold such a newer value.
	return f.state.watermarks.CleanedAsOf > lastIndex
}

// KnownCommitIndex is like CommitIndex, but can be higher, because it also reads the hint that a node saves in its log
// after each commit. The log must have just been opened.
func (f *Former) KnownCommitIndex(log *storage.Log) uint64 { return knownCommitIndex(log, &f.state) }

// Promoting reports whether the node was stopped in the middle of its promotion, which it finishes at its next start.
func (f *Former) Promoting() bool { return f.state.phase == phasePromoting }

// Standby reports whether the node was a standby.
func (f *Former) Standby() bool { return f.state.nodeList.isStandby(f.Peer.Node()) }

// Outdated reports whether the log may still have batches of aborted transactions that the catalog c no longer lists as
// aborted, so that consumers would take them for committed.
func (f *Former) Outdated(c *catalog.Reader) bool {
	usedByNode := f.Peer != 0
	return usedByNode && c.Watermarks().ForgotAbortsAfter(f.state.watermarks.AbortsPurgedUpTo)
}

// Rebootstrap turns an existing log, such as a restored backup, into the log of a new cluster with one member. f
// describes the node that last used the log. The member gets a new raft id, and by default that node's number, or 1.
// The log must be open with ManualCommit. Its last segment must be marked as cleaned, because raft treats everything up
// to there as a snapshot. topics must be the catalog (the metadata) after all entries.
//
// Rebootstrap appends a checkpoint of the catalog, in which producer ids skip a range, and writes a new state file. So
// raft, producers and consumers cannot confuse the new cluster's history with that of the old one.
//
// After an error, the log must not be used.
func Rebootstrap(
	log *storage.Log, f *Former, topics *catalog.Catalog, rng *rand.Rand, now time.Time,
) (Identity, error) {
	last := log.LastPosition()
	if log.CleanedEnd() != last || topics.NextIndex() != last.Index+1 || !topics.Reader().FullyLoaded() {
		return Identity{}, fmt.Errorf("bootstrap a new cluster after entry %d: "+
			"the log has uncleaned entries from %d on, and its catalog ends before entry %d (complete: %t)",
			last.Index, log.CleanedEnd().Index+1, topics.NextIndex(), topics.Reader().FullyLoaded())
	}
	topics.SetCluster(f.Cluster)
	if f.Peer != 0 && !f.Alone && !f.Backup {
		// The log is from one node of several, so its last entries may never have been committed. Forget the tiered
		// objects that those entries announce, because the old cluster may have deleted them from the bucket.
		topics.ForgetObjectsAfter(max(f.CommitIndex, f.TieredUpTo))
	}
	if !planted.Bug("same producer ids") { // always taken, except in tests that inject this bug
		topics.Rebootstrap(rng.Uint32(), f.Level)
	}
	if f.Backup {
		topics.NoteRestore()
	}
	term := firstTerm(max(f.state.term, last.Term), now)
	if err := writeCheckpoint(log, topics, last, term); err != nil {
		return Identity{}, err
	}
	self := newPeerID(cmp.Or(f.NewNodeID, f.Peer.Node(), 1), rng.Uint64())
	st := rebootstrappedState(newClusterID(rng), self, topics.Reader(), last.Index)
	stateFile := storage.State{Data: st.encode(), HasTopics: true, KeepFromIndex: last.Index + 1}
	if err := log.SetState(stateFile); err != nil {
		return Identity{}, fmt.Errorf("bootstrap a new cluster: %w", err)
	}
	return Identity{Peer: self, Cluster: st.cluster, Member: true, Alone: true}, nil
}

// rebootstrappedState returns the state of the only member of a cluster that is formed from an existing log. raft's log
// begins after startIndex, and topics has applied the checkpoint that follows.
func rebootstrappedState(cluster uint64, self PeerID, topics *catalog.Reader, startIndex uint64) state {
	return state{
		phase:      phaseActive,
		cluster:    cluster,
		self:       self,
		term:       topics.Term(),
		commit:     topics.AppliedIndex(),
		applied:    topics.AppliedIndex(),
		nodeList:   nodeList{nodes: []Node{{ID: self.Node()}}},
		level:      topics.Level(),
		watermarks: watermark.BootstrapState(topics.Watermarks()),
		confs:      []confAt{{startIndex, pb.EnsureConfState(&pb.ConfState{Voters: []uint64{uint64(self)}})}},
	}
}

// writeCheckpoint appends a snapshot of the metadata directly to a log that ends at logEnd, without raft. The snapshot
// may take several entries.
func writeCheckpoint(log *storage.Log, topics *catalog.Catalog, logEnd storage.Position, term uint64) error {
	firstIndex := logEnd.Index + 1
	for index := firstIndex; ; index++ {
		body, isLastPart := topics.CheckpointPart(index == firstIndex, maxPartBytes)
		if body == nil {
			return fmt.Errorf("bootstrap a new cluster after entry %d: the catalog has changes in flight", logEnd.Index)
		}
		e := storage.NewEntry(index, term, storage.KindControl, body)
		if err := topics.Add(&e, logEnd.Offset); err != nil {
			return fmt.Errorf("checkpoint the catalog: %w", err)
		}
		if err := log.WriteEntries(e); err != nil {
			return fmt.Errorf("checkpoint the catalog: %w", err)
		}
		topics.Commit(index)
		if isLastPart {
			return nil
		}
	}
}

// Kafka's clients ignore a leader whose epoch (raft term) is lower than one they have seen. So a restored cluster
// starts with a term above all earlier ones: the number of seconds since termZeroUnix. See firstTerm.
const (
	termZeroUnix = 1_735_689_600 // the start of 2025, in seconds since 1970
	// maxFirstTerm leaves 2^24 elections within the 31 bits of Kafka's leader epochs. A correct clock reaches it in
	// 2092.
	maxFirstTerm = math.MaxInt32 - 1<<24
	termGap      = 1000 // number of terms to skip if the clock is wrong
)

// firstTerm returns the first raft term of a cluster that is rebuilt from a log. formerTerm is the log's highest term.
//
// Kafka's clients ignore a leader whose epoch, which is the term, is lower than one they have seen. They may have seen
// terms that the log has lost, or terms of another restore of the same backup. So the new term is the number of seconds
// since termZeroUnix, because no cluster sustains one election per second. If the clock is plainly wrong, firstTerm
// skips termGap terms instead.
func firstTerm(formerTerm uint64, now time.Time) uint64 {
	if seconds := now.Unix() - termZeroUnix; seconds > int64(formerTerm) && seconds <= maxFirstTerm {
		return uint64(seconds)
	}
	return formerTerm + termGap
}
