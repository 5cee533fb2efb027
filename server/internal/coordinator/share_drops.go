package coordinator

import (
	"cmp"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/server/internal/share"
	"github.com/zue-log/zue/server/internal/txn"
)

const (
	// dropInterval is how often the leader looks for records that were removed before a share group finished them,
	// and logs the jobs that share groups have dropped.
	dropInterval = time.Second
	// maxDropLines limits the log messages about dropped jobs per dropInterval. One more message counts the rest.
	maxDropLines = 100
)

// dropReport collects dropped jobs for the metrics and the server's log. A job is dropped when a share group gives up
// on its record without writing a dead letter. Only drops during this node's leadership are included.
type dropReport struct {
	mu       sync.Mutex
	totals   map[share.State]uint64 // by reason, since the start of the server
	unlogged []share.Drop
	omitted  uint64 // jobs that did not fit into unlogged
}

func newDropReport() *dropReport {
	// A counter must exist before its first event, or Prometheus misses that event.
	return &dropReport{totals: map[share.State]uint64{share.Rejected: 0, share.Exhausted: 0, share.Expired: 0}}
}

// add counts jobs that a share group has given up on without a dead letter. It runs on the replication node's
// goroutine, which must not block, so it only queues them for logDrops to log.
func (r *dropReport) add(drops []share.Drop) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, d := range drops {
		r.totals[d.Reason] += d.Count
		r.unlogged = share.AddDrop(r.unlogged, d)
		if len(r.unlogged) > maxDropLines {
			r.unlogged = r.unlogged[:maxDropLines]
			r.omitted += d.Count
		}
	}
}

// takeUnlogged returns and clears the reports of abandoned share group jobs that are not logged yet. It also returns
// the number of jobs that did not fit into that list.
func (r *dropReport) takeUnlogged() (drops []share.Drop, omitted uint64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	drops, omitted = r.unlogged, r.omitted
	r.unlogged, r.omitted = nil, 0
	return drops, omitted
}

// DropTotals returns, by reason, how many jobs share groups have given up on without a dead letter while this node was
// the leader.
func (c *Coordinator) DropTotals() map[share.State]uint64 {
	c.drops.mu.Lock()
	defer c.drops.mu.Unlock()
	return maps.Clone(c.drops.totals)
}

// DroppedJobs returns, by share group, the number of jobs that the group has given up on without a dead letter. Jobs
// that an operator has since requeued or dismissed do not count. It returns nil on a follower, and checks no
// permissions.
func (c *Coordinator) DroppedJobs() map[string]int {
	return peek(c, func(m *txn.Machine, _ time.Time) map[string]int { return m.Shares.Dropped(c.deleted) })
}

// watchDrops runs until the server stops, and logs the jobs that share groups give up on without a dead letter. It also
// looks for unfinished jobs whose records were removed, so that their loss is reported even while no worker is running.
func (c *Coordinator) watchDrops() {
	for c.scheduler.Sleep(c.limits.Stopping, dropInterval) == nil {
		names := peek(c, func(m *txn.Machine, _ time.Time) []string { return m.Shares.Names() })
		slices.Sort(names)
		for _, group := range names {
			// Begin to track partitions that were added to the group's topics. After an error, the next round tries
			// again. No loss goes unreported, because tracking always begins at offset 0.
			_ = c.initAddedPartitions(group)
			c.expireJobs(group)
		}
		c.logDrops()
	}
}

// initAddedPartitions initializes a share group's delivery state for partitions that were added to its topics. Until
// then, the records of such a partition do not count as lag, and retention could remove them without a report.
func (c *Coordinator) initAddedPartitions(group string) error {
	system := c.broker.System()
	topics := map[string]bool{}
	for _, number := range peek(c, func(m *txn.Machine, _ time.Time) []uint32 { return m.Shares.Partitions(group) }) {
		name, _, _ := system.PartitionName(number)
		topics[name] = true
	}
	for _, name := range slices.Sorted(maps.Keys(topics)) {
		topic, _ := c.node.Catalog().Lookup(name) // it is empty if the topic was just deleted
		if err := c.initAddedPartitionsOf(group, topic.Partitions); err != nil {
			return err
		}
	}
	return nil
}

// initAddedPartitionsOf initializes a share group's delivery state for those of a topic's partitions that were added
// after the group began to read the topic. It writes as many log entries as that takes.
func (c *Coordinator) initAddedPartitionsOf(group string, partitions []uint32) error {
	const noQuotaOwner = "" // only a new group needs one
	findAdded := func(m *txn.Machine, _ time.Time) []share.Position { return m.Shares.Added(group, partitions) }
	for len(peek(c, findAdded)) > 0 {
		var refused error
		err := c.runner.Write(c.limits.Stopping, func(m *txn.Machine, now time.Time) (change statelog.Change, _ error) {
			if added := findAdded(m, now); len(added) > 0 {
				change, refused = m.Shares.Start(now, group, noQuotaOwner, added)
			}
			return change, nil
		})
		if err := cmp.Or(err, refused); err != nil {
			return err
		}
	}
	return nil
}

// expireJobs marks a share group's unfinished records below the log start offsets as expired.
func (c *Coordinator) expireJobs(group string) {
	_ = c.runner.Peek(func(m *txn.Machine, _ time.Time) error { // fails only if no groups are loaded
		m.Shares.Expire(group, c.logStart)
		return nil
	})
}

// logStart returns the log start offset of a partition, or 0 if it was deleted.
func (c *Coordinator) logStart(partition uint32) uint64 {
	u, _ := c.node.Catalog().Visible().Usage(partition)
	return u.Start
}

// logDrops logs warnings about the jobs that share groups have given up on, without a dead letter, since the last call.
func (c *Coordinator) logDrops() {
	const message = "share group dropped jobs; zue-client group failed lists them"
	drops, omitted := c.drops.takeUnlogged()
	system := c.broker.System()
	for _, d := range drops {
		topic, index, _ := system.PartitionName(d.Partition) // it is empty if the topic was just deleted
		c.logger.Warn(message, "group", d.Group, "topic", topic, "partition", index, "reason", d.Reason.String(),
			"jobs", d.Count, "first_offset", d.First, "last_offset", d.Last)
	}
	if omitted > 0 {
		c.logger.Warn(message, "further_jobs", omitted)
	}
}
