package client

import (
	"cmp"
	"context"

	"github.com/zue-log/zue/net/api"
)

// HashAt returns the position and chain hash of the log entry that contains a global offset (see [Log]), on the server
// to which the client is connected. The chain hash covers all earlier entries, so two nodes with equal results received
// the same log up to that point. This does not rule out damage on their disks, which only a read detects.
//
// All errors are [*OpError]s. If the log does not have the offset, the cause is a *wire.Error of code
// [wire.CodeInvalidOffset].
func (c *Client) HashAt(ctx context.Context, offset uint64) (api.LogHash, error) {
	return callAs(ctx, c, errorContext{op: opHash, offset: offset}, api.GetHash, api.GlobalOffset{Offset: offset})
}

// Transfer asks the leader to transfer leadership to the node with the given id. The id 0 selects the node with the
// longest log. Transfer returns the id of the chosen node as soon as the transfer has started. The transfer may still
// fail; [Client.Status] returns the current leader. Appends wait in the meantime, and are sent to the new leader.
//
// The client retries Transfer like [Partition.Append]. All errors are [*OpError]s. If the node cannot lead, the cause
// is a *wire.Error of code [wire.CodeChangeRefused].
func (c *Client) Transfer(ctx context.Context, node uint16) (uint16, error) {
	next, err := callAs(ctx, c, errorContext{op: opTransfer}, api.Transfer, api.NodeID{Node: node})
	return next.Node, err
}

// Remove asks the leader to remove nodes permanently from the cluster, by their numbers, all in one step. It returns as
// soon as the removal has started; [Client.Status] shows when it is complete. If the client loses the connection, it
// retries, and may then find that the nodes are no longer members.
//
// All errors are [*OpError]s. If a node is not in the cluster, or too few nodes would be left, the cause is a
// *wire.Error of code [wire.CodeChangeRefused].
func (c *Client) Remove(ctx context.Context, nodes ...uint16) error {
	return apply(ctx, c, opRemove, api.RemoveNodes, api.NodeIDs{Nodes: nodes})
}

// AddNode allows a new node to join a cluster or a single server, or changes the address of an existing node. n.Leader
// defaults to the address at which the client reaches the leader. [Client.Status] shows when the node has joined. If
// the leader fails soon after AddNode returns, the change can be lost, and you need to call AddNode again.
//
// All errors are [*OpError]s. If the node cannot join, the cause is a *wire.Error of code [wire.CodeChangeRefused].
func (c *Client) AddNode(ctx context.Context, n api.NewNode) error {
	n.Leader = cmp.Or(n.Leader, c.LeaderAddress())
	return apply(ctx, c, opAddNode, api.AddNode, n)
}

// RaiseLevel raises the cluster's format level, the equivalent of Kafka's metadata.version, and returns once the new
// level is in effect. The level cannot be lowered, and servers that are too old to support it will no longer start.
// Only administrators may call RaiseLevel. It is safe to repeat.
//
// All errors are [*OpError]s. If a member is down or does not know the level, the cause is a *wire.Error of code
// [wire.CodeChangeRefused].
func (c *Client) RaiseLevel(ctx context.Context, level uint8) error {
	return apply(ctx, c, opRaiseLevel, api.RaiseLevel, api.FormatLevel{Level: level})
}

// ClaimBucket confirms that the object storage bucket for backups and tiered storage belongs to this cluster. It is
// needed when the leader refuses to use the bucket, because the bucket is unexpectedly empty or a clone of a data
// directory has also claimed it (see docs/guides/bucket-mistakes.md). Set acceptLoss to accept a bucket from which
// tiered records are missing. Only administrators may call ClaimBucket. It is safe to repeat.
//
// All errors are [*OpError]s. If the leader refuses, the cause is a *wire.Error of code [wire.CodeChangeRefused].
func (c *Client) ClaimBucket(ctx context.Context, acceptLoss bool) error {
	return apply(ctx, c, opClaimBucket, api.ClaimBucket, api.BucketClaim{AcceptLoss: acceptLoss})
}
