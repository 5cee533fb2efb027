package client

import (
	"cmp"
	"context"

	"github.com/zue-log/zue/net/api"
)

// LogPosition describes an entry: see [Client.HashAt].
type LogPosition = api.LogHash

// HashAt returns the place of the entry that contains a global offset (see [Log]), in the log of the server to which the
// client is connected. Two nodes with equal places were sent the same entries; their disks may still have damaged them,
// which only a read detects.
//
// All errors are [*OpError]s. If the log does not have the offset, the cause is a *wire.Error of code
// [wire.CodeInvalidOffset].
func (c *Client) HashAt(ctx context.Context, offset uint64) (LogPosition, error) {
	return callAs(ctx, c, subject{op: OpHash, offset: offset}, api.GetHash, api.GlobalOffset{Offset: offset})
}

// Transfer asks the leader to transfer leadership to a node, by its number. 0 selects the node with the
// longest log. It returns the number of the new leader as soon as the transfer has started. The transfer may still
// fail; [Client.Status] returns the current leader. Appends wait in the meantime, and are sent to the new leader.
//
// The client retries Transfer like [Partition.Append]. All errors are [*OpError]s. If the node cannot lead, the cause
// is a *wire.Error of code [wire.CodeChangeRefused].
func (c *Client) Transfer(ctx context.Context, node uint16) (uint16, error) {
	next, err := callAs(ctx, c, subject{op: OpTransfer}, api.Transfer, api.NodeID{Node: node})
	return next.Node, err
}

// Remove asks the leader to remove nodes permanently from the cluster, by their numbers, all in one step. It returns as
// soon as the removal has started; [Client.Status] shows when it is complete. If the client loses the connection, it
// retries, and may then find that the nodes are no longer members.
//
// All errors are [*OpError]s. If a node is not in the cluster, or too few nodes would be left, the cause is a
// *wire.Error of code [wire.CodeChangeRefused].
func (c *Client) Remove(ctx context.Context, nodes ...uint16) error {
	return apply(ctx, c, OpRemove, api.RemoveNodes, api.NodeIDs{Nodes: nodes})
}

// AddNode asks the leader of a cluster, or a single server, to let a new node join, or changes the address of a node.
// n.Leader is by default the address at which the client reaches it. [Client.Status] shows when the node has joined.
// If the leader fails soon after AddNode has returned, the change can be lost: then call AddNode again.
//
// All errors are [*OpError]s. If the node cannot join, the cause is a *wire.Error of code [wire.CodeChangeRefused].
func (c *Client) AddNode(ctx context.Context, n api.NewNode) error {
	n.Leader = cmp.Or(n.Leader, c.LeaderAddress())
	return apply(ctx, c, OpAddNode, api.AddNode, n)
}

// RaiseLevel raises the format level of a cluster or a single server, and returns when it has this level. The level never
// falls, and programs that do not know it no longer start. Only administrators may call RaiseLevel. It is safe to repeat.
//
// All errors are [*OpError]s. If a member is down or does not know the level, the cause is a *wire.Error of code
// [wire.CodeChangeRefused].
func (c *Client) RaiseLevel(ctx context.Context, level uint8) error {
	return apply(ctx, c, OpRaiseLevel, api.RaiseLevel, api.FormatLevel{Level: level})
}

// ClaimBucket tells the leader that its bucket belongs to this cluster, although the bucket is empty, or a copy of a data directory has
// claimed it too: see docs/guides/bucket-mistakes.md. acceptLoss permits a bucket that does not have all tiered records. Only
// administrators may call ClaimBucket. It is safe to repeat.
//
// All errors are [*OpError]s. If the leader refuses, the cause is a *wire.Error of code [wire.CodeChangeRefused].
func (c *Client) ClaimBucket(ctx context.Context, acceptLoss bool) error {
	return apply(ctx, c, OpClaimBucket, api.ClaimBucket, api.BucketClaim{AcceptLoss: acceptLoss})
}
