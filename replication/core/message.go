package core

import (
	"errors"
	"fmt"

	pb "go.etcd.io/raft/v3/raftpb"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/watermark"
	"github.com/zue-log/zue/storage"
)

// ErrMessage is wrapped by errors for invalid messages.
var ErrMessage = errors.New("invalid message")

// Kind is the type of a [Message].
type Kind byte

// Kinds of messages.
const (
	// KindRaft carries a message of raft.
	KindRaft Kind = 1 + iota
	// KindHello introduces the sender, and asks for a KindWelcome.
	KindHello
	// KindWelcome introduces the sender in return.
	KindWelcome
	// KindPromise asks a node that was never a member to promise to be an initial voter of a new cluster.
	KindPromise
	// KindPromised responds to a KindPromise when the promise is durable.
	KindPromised
	// KindJoin asks the leader to add the sender, with its new raft id, as a learner.
	KindJoin
	// KindReport reports the offsets of a follower to the leader.
	KindReport
	// KindCampaign asks a node to campaign, because the fixed leader of static elections cannot win.
	KindCampaign
	// KindFetch asks for copies of entries that are damaged in the sender's log.
	KindFetch
	// KindEntries responds to a KindFetch with a prefix of the requested entries.
	KindEntries
	// KindStateTransfer asks for the records that remain of a range of entries that members have cleaned.
	KindStateTransfer
	// KindStored responds to a KindStateTransfer with a prefix of the range, or with nothing if the sender cannot help.
	KindStored
	// KindCommitted announces that a change of membership is committed. Only nodes without a leader send it.
	KindCommitted
	lastKind = KindCommitted
)

// Message is a message from the core of one node to that of another. Messages may be lost, duplicated and reordered,
// but raft is faster if that is rare. A message must not be changed after [Core.Ready] has returned it.
type Message struct {
	Kind     Kind
	From, To NodeID
	Cluster  uint64 // 0 if the sender is in no cluster
	// Peer is the incarnation of the sender. It is not used in KindRaft.
	Peer PeerID
	// Raft is set for KindRaft.
	Raft *pb.Message

	// The other fields are set only in messages of some kinds, which are in parentheses.

	// Phase is the phase in the sender's state, which FORMAT.md describes (KindHello, KindWelcome).
	Phase byte
	// InitialVoters have bootstrapped the sender's cluster (KindHello, KindWelcome, KindPromise, KindPromised).
	InitialVoters []PeerID
	// Nonce is chosen for each KindHello, and repeated in the KindWelcome that responds to it.
	Nonce uint64
	list  nodeList // of the sender (KindHello, KindWelcome)
	// Report describes the sender (KindReport).
	Report Report
	// FirstIndex and LastIndex are the range of entries that was requested (KindFetch, KindEntries, KindStateTransfer,
	// KindStored). A response without entries may have a higher FirstIndex: the sender has cleaned the first requested
	// entry, and a checkpoint begins at FirstIndex or later (KindEntries).
	FirstIndex, LastIndex uint64
	// Stored has the entries, or is nil if the sender cannot help. The sender's log begins at Origin (KindStored).
	Stored *storage.Stored
	Origin storage.Position
	Source watermark.Source // how far the sender has cleaned its log
	// Entries begin at FirstIndex (KindEntries).
	Entries []*pb.Entry
	// Committed is the position after an entry that was committed in Term or earlier (KindCommitted).
	Committed storage.Position
	Term      uint64

	senderOnly
}

// senderOnly holds the fields of a Message that are not transmitted. The sender uses them to throttle the message, and
// to read its entries from the disk.
type senderOnly struct {
	catchUp bool            // the message carries old entries, and may be throttled
	loaded  []storage.Entry // the first entries, with the bodies that Load has read
	topics  *catalog.Reader // set while Load has yet to read Message.Stored; it identifies aborted batches
}

// Report is the status that a follower periodically sends to the leader.
type Report struct {
	First, Commit, End uint64 // offsets: the log's first record, the end of its committed records, and its end
	Last               uint64 // index of the last entry
	Clock              int64  // in Unix milliseconds; 0: the node does not know the time
	Cleaned
	// Checkpoint, unless 0, is the last index of a damaged segment that the follower wants to replace. It asks the
	// leader to append a snapshot of the metadata after that index, and to permit cleaning up to it.
	Checkpoint uint64
	MaxLevel   catalog.Level // the highest format level that the follower supports
	SeenClaim  uint64        // serial number of the leader's marker object that the follower has found in its bucket
	Retention  RetentionLimits
}

// CatchUp reports whether the message carries old entries, for a lagging follower or for a repair. No append waits for
// such a message, so the sender may throttle it.
func (m *Message) CatchUp() bool { return m.catchUp }

// check validates the kind, sender and recipient of an incoming message. self is the node that has received it.
func (m *Message) check(self NodeID) error {
	if m.To != self || m.From == self || m.From == 0 || m.From > MaxNodeID {
		return fmt.Errorf("message from node %d to node %d, at node %d: %w", m.From, m.To, self, ErrMessage)
	}
	if m.Kind < KindRaft || m.Kind > lastKind || (m.Kind == KindRaft) != (m.Raft != nil) {
		return fmt.Errorf("message of kind %d from node %d: %w", m.Kind, m.From, ErrMessage)
	}
	if m.Kind != KindRaft && m.Peer.Node() != m.From {
		return fmt.Errorf("message of peer %v from node %d: %w", m.Peer, m.From, ErrMessage)
	}
	// raft's sender need not equal m.From, because a node may forward the ReadIndex request of another node.
	if n := PeerID(m.Raft.GetFrom()).Node(); m.Kind == KindRaft && (n == 0 || n > MaxNodeID) {
		return fmt.Errorf("message of peer %v from node %d: %w", PeerID(m.Raft.GetFrom()), m.From, ErrMessage)
	}
	return nil
}
