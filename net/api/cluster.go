package api

import (
	"fmt"
	"strconv"
)

// The operations that describe nodes. [GetHash] is for administrators, and the others are for all users.
var (
	GetStatus = Op[None, Status]{
		Name:      "node.status",
		HTTP:      "GET /v1/node/status",
		AboutNode: true,
		Summary:   "Describe the state of this node",
	}
	GetHash = Op[GlobalOffset, LogHash]{
		Name:      "node.hash",
		HTTP:      "GET /v1/node/hash",
		AboutNode: true,
		Summary:   "Get the hash of this node's log up to a record",
	}
	CanStop = Op[NodeID, StopVerdict]{
		Name:     "cluster.can-stop",
		HTTP:     "GET /v1/cluster/can-stop",
		OnLeader: true,
		Summary:  "Check whether a node can be stopped safely",
	}
)

// The operations that change a cluster require an administrator. Transfer, AddNode and RemoveNodes return as soon as
// the change has started; [GetStatus] shows its outcome.
var (
	Transfer = Op[NodeID, NodeID]{
		Name: "cluster.transfer", HTTP: "POST /v1/cluster/transfer", OnLeader: true,
		Summary: "Make a node the leader, or for node 0 the follower with the longest log",
	}
	AddNode = Op[NewNode, None]{
		Name:     "cluster.add",
		HTTP:     "POST /v1/cluster/add",
		OnLeader: true,
		Summary:  "Let a new node join, or replace the machine of a node",
	}
	RemoveNodes = Op[NodeIDs, None]{
		Name:     "cluster.remove",
		HTTP:     "POST /v1/cluster/remove",
		OnLeader: true,
		Summary:  "Remove nodes permanently, all in one step",
	}
	RaiseLevel = Op[FormatLevel, None]{
		Name:     "cluster.raise-level",
		HTTP:     "POST /v1/cluster/raise-level",
		OnLeader: true,
		Summary:  "Raise the format level, which cannot be undone",
	}
	ClaimBucket = Op[BucketClaim, None]{
		Name:     "cluster.claim-bucket",
		HTTP:     "POST /v1/cluster/claim-bucket",
		OnLeader: true,
		Summary:  "Resume uploads to a bucket that the leader has refused",
	}
)

// GlobalOffset is the argument of [GetHash]. It identifies a record by its number in the cluster's log, counted across
// all partitions.
type GlobalOffset struct {
	Offset uint64 `json:"offset" doc:"A global offset, from first_hash_offset of the status on."`
}

// LogHash is the result of [GetHash], and is used to compare replicas. It describes the log entry that contains the
// requested offset. Two nodes that return the same ChainHash have identical logs up to Next. If their hashes differ,
// they also differ at all later offsets.
type LogHash struct {
	Index     uint64 `json:"index"`
	Term      uint64 `json:"term"`
	First     uint64 `json:"first_offset"`
	Next      uint64 `json:"next_offset"`
	ChainHash Hash   `json:"chain_hash" doc:"A hash of all entries up to this one."`
}

// Hash is a 64-bit hash. In JSON it is a string of 16 hexadecimal digits, because many parsers round large numbers.
type Hash uint64

// MarshalText implements encoding.TextMarshaler.
func (h Hash) MarshalText() ([]byte, error) { return fmt.Appendf(nil, "%016x", uint64(h)), nil }

// UnmarshalText implements encoding.TextUnmarshaler.
func (h *Hash) UnmarshalText(text []byte) error {
	n, err := strconv.ParseUint(string(text), 16, 64)
	*h = Hash(n)
	return err
}

// NodeID names a node.
type NodeID struct {
	Node uint16 `json:"node"`
}

// NodeIDs names several nodes.
type NodeIDs struct {
	Nodes []uint16 `json:"nodes" nullable:"false" minItems:"1" maxItems:"31"`
}

// StopVerdict is the result of [CanStop]: whether a node can be stopped safely, and the reasons.
type StopVerdict struct {
	Node    uint16   `json:"node"`
	CanStop bool     `json:"can_stop"`
	Reasons []string `json:"reasons"`
}

// NewNode is the argument of [AddNode]. It describes a node that joins the cluster or moves to a new address.
type NewNode struct {
	Node        uint16 `json:"node"`
	Address     string `json:"address" maxLength:"259" doc:"The host:port at which other nodes and clients reach the node."`
	Leader      string `json:"leader_address,omitempty" maxLength:"259" doc:"The host:port at which the node reaches a single server without --advertise."`
	Replace     bool   `json:"replace,omitempty" doc:"The node is in the cluster already, and gets this address. Its old machine must have stopped."`
	Incarnation string `json:"incarnation,omitempty" maxLength:"12" doc:"The incarnation in the node's status at the new address. It proves that a running node is only changing its address."`
	Force       bool   `json:"force,omitempty" doc:"Add the node even if a member would start a new cluster after losing its disk."`
	Standby     bool   `json:"standby,omitempty" doc:"The new node gets the log, but never votes or leads. It needs format level 2."`
}

// BucketClaim is the argument of [ClaimBucket], which makes the cluster take over a backup bucket to which the leader
// has been refusing to upload.
type BucketClaim struct {
	AcceptLoss bool `json:"accept_loss,omitempty" doc:"Claim the bucket even if it does not have all tiered records."`
}

// FormatLevel is the argument of [RaiseLevel]. The format level is the version of the formats that all nodes write,
// like Kafka's metadata.version.
type FormatLevel struct {
	Level uint8 `json:"level" doc:"All members must be running, and know this level."`
}
