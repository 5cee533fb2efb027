package coordinator

import (
	"time"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/server/internal/groups"
	"github.com/zue-log/zue/server/internal/txn"
)

// MoveOffsets moves the committed offsets in the partitions of a deleted topic to the name with which it is undeleted.
// It checks no permissions, and this node must be the leader.
func MoveOffsets(c *Coordinator, t catalog.Topic) error {
	_, more := c.node.Catalog().Lookup(wire.OffsetsTopic)
	for more {
		err := c.runner.Write(c.limits.Stopping, func(m *txn.Machine, now time.Time) (statelog.Change, error) {
			change := groups.MoveOffsets(m.Machine, now, t)
			more = len(change.Records) > 0
			return change, nil
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// purgedIn returns a function that reports whether a partition is gone for good. The groups keep their state in a
// deleted topic until then.
func purgedIn(node Node) func(partition uint32) bool {
	return func(partition uint32) bool {
		_, purged := node.Catalog().Deleted(partition)
		return purged
	}
}
