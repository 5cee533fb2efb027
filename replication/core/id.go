package core

import (
	"fmt"
	"math/rand/v2"

	"github.com/zue-log/zue/replication/planted"
)

// newClusterID draws a random cluster id. It is odd, so it is neither 0, which means no cluster, nor the id of a
// promoted cluster.
func newClusterID(rng *rand.Rand) uint64 { return rng.Uint64() | 1 }

// newPromotedClusterID draws a random cluster id for a promoted standby. It is even, and not 0.
func newPromotedClusterID(rng *rand.Rand) uint64 { return max(rng.Uint64()&^1, 2) }

// IsPromoted reports whether the cluster with this id was formed by promoting a standby. A node can thus tell where in
// the bucket its cluster's backup is, before it has read or even received the log.
func IsPromoted(cluster uint64) bool { return cluster != 0 && cluster%2 == 0 }

// NodeID is the number of a node in cluster.conf, from 1 to [MaxNodeID].
type NodeID uint16

// MaxNodeID is the largest number of a node.
const MaxNodeID = 0xFFFE

// PeerID is a node's id in raft. It combines the node's number with a random incarnation, which is similar to a
// directory id in KRaft. A node that may have lost acknowledged entries takes a new incarnation, so that leaders no
// longer count the entries that it had reported as durable. 0 means no node.
type PeerID uint64

// incarnationBits is the number of random low bits in a PeerID. The remaining high bits are the node's number.
const incarnationBits = 48

// newPeerID builds a raft id, with the node's number in the high 16 bits and the random incarnation in the low 48. A
// node that may have lost data takes a new incarnation, so that raft treats it as a new member.
func newPeerID(node NodeID, incarnation uint64) PeerID {
	if planted.Bug("old incarnation") {
		incarnation = 1
	}
	return PeerID(uint64(node)<<incarnationBits | incarnation&(1<<incarnationBits-1))
}

// Node returns the node's number.
func (p PeerID) Node() NodeID { return NodeID(p >> incarnationBits) }

// Incarnation returns the random number of 48 bits that distinguishes this incarnation from others of the node.
func (p PeerID) Incarnation() uint64 { return uint64(p) & (1<<incarnationBits - 1) }

// String returns the id in the form "3/00f1a2b3c4d5".
func (p PeerID) String() string { return fmt.Sprintf("%d/%012x", p.Node(), p.Incarnation()) }
