package coordinator

import (
	"time"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/server/internal/groups"
	"github.com/zue-log/zue/server/internal/txn"
)

// Expire deletes the transactional ids and the offsets that have expired. The coordinator calls it regularly.
func (c *Coordinator) Expire() {
	c.readClock()
	c.expireIDs()
	for _, d := range c.list() {
		if d.Kind == groups.Share {
			c.forgetDeletedPartitions(d.Name)
		}
		const withStale = false
		if _, ok := c.expireOffsets(d.Name, withStale); !ok {
			return
		}
	}
	c.evictStaleOffsets()
}

// evictStaleOffsets deletes the offsets that were unused for longest, if the memory for offsets is short. Stale offsets
// make no commit fail, so it begins while there is still memory for the commits that arrive in the meantime.
func (c *Coordinator) evictStaleOffsets() {
	exceeds := func(limit int64) bool {
		return peek(c, func(m *txn.Machine, _ time.Time) bool {
			_, used := m.Memory()
			return used > limit && m.StaleMemory() > 0
		})
	}
	short, enough := c.limits.Plan.Offsets/8*7, c.limits.Plan.Offsets/4*3
	if !exceeds(short) {
		return
	}
	for _, group := range peek(c, func(m *txn.Machine, _ time.Time) []string { return m.StaleGroups() }) {
		const withStale = true
		deleted, ok := c.expireOffsets(group, withStale)
		if deleted > 0 {
			c.limits.Reached.StaleOffsets.Add()
			c.logger.Warn("deleted offsets that were unused for over 7 days, because their memory is short",
				"group", group, "offsets", deleted)
		}
		if !ok || !exceeds(enough) {
			return
		}
	}
}

// expireOffsets deletes the offsets that [groups.Machine.Expired] returns for a group, and counts them. If that fails,
// it logs the reason, and ok is false.
func (c *Coordinator) expireOffsets(group string, withStale bool) (deleted int, ok bool) {
	expired := func(m *txn.Machine, now time.Time) []groups.Partition {
		return m.Expired(now, group, purgedIn(c.node), withStale)
	}
	// Each round deletes as many offsets as fit into one log entry.
	for len(peek(c, expired)) > 0 {
		inRound := 0
		err := c.runner.Write(c.limits.Stopping, func(m *txn.Machine, now time.Time) (statelog.Change, error) {
			partitions := expired(m, now)
			change, rest := m.Delete(now, group, partitions, deleteEmptyGroup)
			inRound = len(partitions) - len(rest)
			return change, nil
		})
		if err != nil {
			c.logger.Warn("cannot delete the expired offsets of a consumer group", "group", group, "err", err)
			return deleted, false
		}
		deleted += inRound
	}
	return deleted, true
}

// WouldExpire returns how many groups would lose offsets now if offsets-retention had the given value. It checks no
// permissions, and this node must be the leader.
func WouldExpire(c *Coordinator, retention time.Duration) (n int, err error) {
	if _, hasGroups := c.node.Catalog().Lookup(wire.OffsetsTopic); !hasGroups {
		return 0, nil
	}
	err = c.runner.Write(c.limits.Stopping, func(m *txn.Machine, now time.Time) (statelog.Change, error) {
		n = groups.WouldExpire(m.Machine, now, retention)
		return statelog.Change{}, nil
	})
	return n, err
}
