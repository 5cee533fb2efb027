package replication

import (
	"context"
	"errors"
	"fmt"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
)

// RaiseLevel raises the cluster's format level (like Kafka's metadata.version), and returns when the change is
// committed. The error wraps core.ErrRaiseRefused if the leader refuses. It wraps core.ErrNotLeader if the caller must
// repeat the request at the leader, which is always safe.
func (n *Node) RaiseLevel(ctx context.Context, l catalog.Level) error {
	err := n.Append(ctx, core.NewLevel(l))
	outcomeUnknown := errors.Is(err, core.ErrQuorumFailed) ||
		errors.Is(err, core.ErrReplicationTimeout) ||
		errors.Is(err, core.ErrStopped)
	if outcomeUnknown {
		return fmt.Errorf("%w, or has lost its majority: the level may have risen", core.ErrNotLeader)
	}
	return err
}
