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
	// KindCampaign is ignored. Only older versions send it, if their cluster.conf has "election static".
	KindCampaign
	// KindFetch asks for copies of entries that are damaged in the sender's log.
	KindFetch
	// KindEntries responds to a KindFetch with a prefix of the requested entries.
	KindEntries
	// KindStateTransfer asks for old entries that raft can no longer replicate, because the cleaner has rewritten them.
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
	// Peer is the sender's raft id. It is not used in KindRaft.
	Peer PeerID
	// Raft is set for KindRaft.
	Raft *pb.Message

	// The other fields are set only in messages of some kinds, which are in parentheses.

	introduction // KindHello, KindWelcome, KindPromise, KindPromised
	// Report describes the sender (KindReport).
	Report Report
	// FirstIndex and LastIndex are the range of entries that was requested (KindFetch, KindEntries, KindStateTransfer,
	// KindStored). If the cleaner has rewritten the first requested entry, a KindEntries response has no entries, and
	// may have a higher FirstIndex. That tells the requester to look for a metadata snapshot from there on.
	FirstIndex, LastIndex uint64
	// Stored has the requested entries in their on-disk format, or is nil if the sender cannot supply them. The
	// sender's log begins at Origin (KindStored).
	Stored *storage.Stored
	Origin storage.Position
	Source watermark.Source // how far the sender has cleaned its log
	// Entries begin at FirstIndex (KindEntries).
	Entries []*pb.Entry
	// Committed is the position after an entry that was committed in Term or earlier (KindCommitted).
	Committed storage.Position
	Term      uint64

	senderOnly // fields that are not transmitted
}

// introduction holds the fields of the messages with which nodes find each other and form a cluster.
type introduction struct {
	// Phase says how far the sender has come in forming or joining a cluster (KindHello, KindWelcome).
	Phase byte
	// InitialVoters have bootstrapped the sender's cluster (KindHello, KindWelcome, KindPromise, KindPromised).
	InitialVoters []PeerID
	// Nonce is chosen for each KindHello, and repeated in the KindWelcome that responds to it.
	Nonce uint64
	list  nodeList // the nodes that the sender knows (KindHello, KindWelcome)
	// Level is the highest format level that the sender supports (KindHello, KindWelcome), or the level at which the
	// new cluster will start (KindPromise).
	Level catalog.Level
}

// senderOnly holds the fields of a Message that are not transmitted. The sender uses them to throttle the message, and
// to read its entries from the disk.
type senderOnly struct {
	catchUp bool            // the message carries old entries, and may be throttled
	loaded  []storage.Entry // the entries that Message.Load has read from the disk; may be only the first few
	// topics is set in a response to a node that copies the log, until Load has read the entries. Load uses this
	// metadata to leave out the batches of aborted transactions.
	topics *catalog.Reader
}

// Report is the status that a follower periodically sends to the leader.
type Report struct {
	FirstOffset  uint64 // of the log's first record
	CommitOffset uint64 // after its last committed record
	EndOffset    uint64 // after its last record
	LastIndex    uint64 // index of the last entry
	ClockMillis  int64  // in Unix milliseconds; 0: the node does not know the time
	// CleanerReport says how far the follower's log cleaner has come, and how full its disk is.
	CleanerReport
	// DamagedSegmentEnd, unless 0, is the last index of a damaged segment that the follower wants to replace with a
	// compacted copy. Such a copy has no metadata entries. So the follower asks the leader to append a snapshot of the
	// metadata after that index, and to permit cleaning up to it.
	DamagedSegmentEnd uint64
	MaxLevel          catalog.Level // the highest format level that the follower supports
	// SeenClaim shows whether both nodes use the same backup bucket. The leader writes numbered marker objects to its
	// bucket, and this is the number of the one that the follower has found in its own.
	SeenClaim uint64
	Retention RetentionLimits // the follower's retention flags; the leader deletes data only if a majority agrees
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
