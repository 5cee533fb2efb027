package core

import (
	"fmt"
	"math/rand/v2"
)

// Identity describes the node that a log belongs to. It can be read before the log is opened, or if the log cannot be
// opened.
type Identity struct {
	// Peer is the node's raft id, and Cluster the id of its cluster. Both are 0 if the log is new.
	Peer    PeerID
	Cluster uint64
	// Member reports whether the node is or was a member, or is joining. It is false if the node has begun to bootstrap
	// a cluster, but has not finished.
	Member bool
	// Alone reports whether the node is the only voter, so that its log is the only copy.
	Alone bool
	// Nodes are the nodes of the cluster with their addresses, as in [Core.Nodes].
	Nodes []Node

	list nodeList
}

// ReadIdentity returns the node and the cluster to which a log belongs. state is the data of the log's state file, as
// returned by storage.Log.State or inspect.Walk. Errors wrap [ErrState] or catalog.ErrNewerFormat.
func ReadIdentity(state []byte) (Identity, error) {
	st, err := decodeState(state)
	if err != nil {
		return Identity{}, err
	}
	return Identity{
		Peer: st.self, Cluster: st.cluster, Member: st.inCluster(),
		Alone: st.phase == phaseActive && st.isOnlyVoter(), Nodes: st.nodeList.nodes, list: st.nodeList,
	}, nil
}

// MemberOf builds an identity from only a cluster id and a node number. The random part of the raft id is left 0. That
// is enough to call [Identity.Rejoin], with which a node that has lost its log joins its cluster again.
func MemberOf(cluster uint64, node NodeID) Identity {
	return Identity{Peer: newPeerID(node, 0), Cluster: cluster, Member: true}
}

// ListIndex returns the index of the log entry that last changed id.Nodes, or 0 if the list of nodes has never changed.
func (id Identity) ListIndex() uint64 { return id.list.index }

// Rejoin returns the content of the state file for a node that has lost its log, and starts over with an empty one. id
// is the identity of the lost log. Pass the result to storage.Log.SetState. The node then joins the same cluster again,
// with a new raft id drawn from rng. Without this state, nodes that have all lost their logs would form a new cluster,
// and the loss would go unnoticed.
func (id Identity) Rejoin(rng *rand.Rand) []byte {
	st := state{
		level:    id.list.level(),
		phase:    phaseJoining,
		cluster:  id.Cluster,
		self:     newPeerID(id.Peer.Node(), rng.Uint64()),
		nodeList: id.list,
	}
	st.requiredIndex = id.list.index
	return st.encode()
}

// ErrBackup says that a log is a backup, which no node may open. It wraps [ErrState].
var ErrBackup = fmt.Errorf("%w: it is a backup: run \"zue-server restore <backup> <data_dir>\", "+
	"and start the server with the new directory", ErrState)

// BackupState returns the state file's data for a backup, given the data of the node that is being backed up. The
// result marks the log as a backup, so that no node starts on it without a restore. The caller must also set
// storage.State.Replicated, so that the storage library does not append to the backup either. The error wraps
// [ErrState] if the node has no complete log yet, or if the log is itself a backup.
func BackupState(data []byte) ([]byte, error) {
	st, err := decodeState(data)
	if err != nil {
		return nil, err
	}
	if !st.inCluster() || st.inStateTransfer() {
		return nil, fmt.Errorf("%w: the node is still copying the log; make the backup from another node", ErrState)
	}
	backup := state{
		level:      st.level,
		phase:      phaseBackup,
		cluster:    st.cluster,
		self:       st.self,
		watermarks: st.watermarks.ForBackup(),
	}
	return backup.encode(), nil
}
