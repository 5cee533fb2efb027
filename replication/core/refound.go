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

// Former is what the state of a log that no node uses says about its node.
type Former struct {
	// Cluster is the id of the cluster, and Peer the incarnation of the node. Both are 0 if no node has used the log.
	Cluster uint64
	Peer    PeerID
	// Next is the number of the node in the new cluster. Default: that of Peer, or 1.
	Next NodeID
	// Voters are the nodes whose majority decided, as far as this node knew, and Nodes are all nodes with their addresses. A
	// backup does not have them.
	Voters []PeerID
	Nodes  []Node
	// Alone reports that the node can continue without any other node.
	Alone bool
	// Backup reports that the log is a backup.
	Backup bool
	// Incomplete reports that the node had only a part of the log, because it was still copying or joining.
	Incomplete bool
	// Committed is an index up to which the entries were surely committed.
	Committed uint64
	// Tiered is the index of an entry. A log that ends before it may lack records, and not know their objects.
	Tiered uint64
	// Level is the highest format level that the log may have.
	Level catalog.Level

	state state
}

// ReadFormer decodes a log's state, as returned by inspect.Walk. Its errors wrap [ErrState] or catalog.ErrNewerFormat.
func ReadFormer(data []byte) (Former, error) {
	st, err := decodeAnyState(data)
	if err != nil {
		return Former{}, err
	}
	f := Former{Cluster: st.cluster, Peer: st.self, Nodes: st.list.nodes, Backup: st.phase == phaseBackup, Committed: st.commit, Tiered: st.watermarks.Tiered, Level: st.level, state: st}
	f.Incomplete = st.target.Index > 0 || st.phase == phasePromised
	f.Alone = st.phase == phaseActive && st.alone()
	f.Voters = peerIDs(slices.Concat(st.latest().GetVoters(), st.latest().GetVotersOutgoing()))
	slices.Sort(f.Voters)
	f.Voters = slices.Compact(f.Voters)
	return f, nil
}

// Outdated reports whether the log may have aborted batches whose ranges its catalog has forgotten.
func (f *Former) Outdated(c *catalog.Reader) bool {
	return f.Peer != 0 && c.Watermarks().Outdated(f.state.watermarks.Purged)
}

// Rebootstrap makes a log that of a new cluster. Its only member is a new incarnation of the former node, or of node 1. The log
// must be open with ManualCommit, and end with a cleaned segment, because to raft it begins there. topics is the complete
// catalog of all entries. Refound appends a checkpoint of it, in which producer ids skip a range, and sets the log's
// state. So the two logs share no history that raft, a producer or a consumer could confuse.
//
// After an error, the log must not be used.
func Rebootstrap(log *storage.Log, f *Former, topics *catalog.Catalog, rng *rand.Rand, now time.Time) (Identity, error) {
	last := log.LastPosition()
	if log.FirstPosition() != last || topics.Next() != last.Index+1 || !topics.Reader().Complete() {
		return Identity{}, fmt.Errorf("found a new cluster after entry %d: the log has uncleaned entries from %d on, and its catalog ends before entry %d (complete: %t)",
			last.Index, log.FirstPosition().Index+1, topics.Next(), topics.Reader().Complete())
	}
	topics.SetCluster(f.Cluster)
	if f.Peer != 0 && !f.Alone && !f.Backup {
		topics.Unrecord(max(f.Committed, f.Tiered))
	}
	if !planted.Bug("same producer ids") {
		topics.Rebootstrap(rng.Uint32(), f.Level)
	}
	term, end := firstTerm(max(f.state.term, last.Term), now), last.Index
	for first, done := true, false; !done; first = false {
		var body []byte
		if body, done = topics.Part(first, maxPartBytes); body == nil {
			return Identity{}, fmt.Errorf("found a new cluster after entry %d: the catalog has changes in flight", last.Index)
		}
		end++
		e := storage.NewEntry(end, term, storage.KindControl, body)
		if err := topics.Add(&e, last.Offset); err != nil {
			return Identity{}, fmt.Errorf("checkpoint the catalog: %w", err)
		}
		if err := log.WriteEntries(e); err != nil {
			return Identity{}, fmt.Errorf("checkpoint the catalog: %w", err)
		}
		topics.Commit(end)
	}
	self := newPeerID(cmp.Or(f.Next, f.Peer.Node(), 1), rng.Uint64())
	st := state{
		phase: phaseActive, cluster: rng.Uint64() | 1, self: self, term: term, commit: end, applied: end, list: nodeList{nodes: []Node{{ID: self.Node()}}},
		level: topics.Reader().Level(), watermarks: watermark.BootstrapState(topics.Reader().Watermarks()),
		confs: []confAt{{last.Index, pb.EnsureConfState(&pb.ConfState{Voters: []uint64{uint64(self)}})}},
	}
	if err := log.SetState(storage.State{Data: st.encode(), Topics: true, Keep: last.Index + 1}); err != nil {
		return Identity{}, fmt.Errorf("found a new cluster: %w", err)
	}
	return Identity{Peer: self, Cluster: st.cluster, Member: true, Alone: true}, nil
}

const (
	termOrigin = 1_735_689_600 // the start of 2025, in seconds since 1970
	// maxFirstTerm leaves room for elections in the 31 bits of Kafka's leader epochs. A working clock reaches it in 2092.
	maxFirstTerm = math.MaxInt32 - 1<<24
	termGap      = 1000
)

// firstTerm returns the first term of a new cluster whose log knows the terms up to former. Kafka's clients ignore a leader with
// a lower term than they have seen, also in elections that the log has lost, or in another cluster from the same backup. So the
// term is the number of seconds since termOrigin: no cluster keeps up one election per second. If the clock is plainly wrong,
// firstTerm skips termGap terms instead.
func firstTerm(former uint64, now time.Time) uint64 {
	if seconds := now.Unix() - termOrigin; seconds > int64(former) && seconds <= maxFirstTerm {
		return uint64(seconds)
	}
	return former + termGap
}
