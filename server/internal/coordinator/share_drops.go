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
	// dropInterval is the time between two searches for expired jobs, and between two reports of dropped jobs in the log.
	dropInterval = time.Second
	// maxDropLines is the number of lines in one report. A further line counts the remaining jobs.
	maxDropLines = 100
)

// dropReport collects the jobs that share groups have dropped while this node has led.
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

// add runs on the node's goroutine, so it leaves the logging to logDrops.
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

func (r *dropReport) takeUnlogged() (drops []share.Drop, omitted uint64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	drops, omitted = r.unlogged, r.omitted
	r.unlogged, r.omitted = nil, 0
	return drops, omitted
}

// DropTotals returns the number of jobs that were dropped for each reason while this node has led.
func (c *Coordinator) DropTotals() map[share.State]uint64 {
	c.drops.mu.Lock()
	defer c.drops.mu.Unlock()
	return maps.Clone(c.drops.totals)
}

// DroppedJobs is [share.Machine.Dropped], if this node leads. It checks no permissions.
func (c *Coordinator) DroppedJobs() map[string]int {
	return peek(c, func(m *txn.Machine, _ time.Time) map[string]int { return m.Shares.Dropped() })
}

// watchDrops finds the jobs that expire while no worker runs, and logs all dropped jobs, until the server stops.
func (c *Coordinator) watchDrops() {
	for c.scheduler.Sleep(c.limits.Stopping, dropInterval) == nil {
		names := peek(c, func(m *txn.Machine, _ time.Time) []string { return m.Shares.Names() })
		slices.Sort(names)
		for _, group := range names {
			// The next round tries again. A queue that begins late still begins at offset 0, so it reports all expired jobs.
			_ = c.startAddedQueues(group)
			c.expireJobs(group)
		}
		c.logDrops()
	}
}

// startAddedQueues begins a group's queues in the partitions that were added to its topics. Without a queue, the jobs of such a partition
// would show in no lag, and could expire without a report.
func (c *Coordinator) startAddedQueues(group string) error {
	system := c.broker.System()
	topics := map[string]bool{}
	for _, number := range peek(c, func(m *txn.Machine, _ time.Time) []uint32 { return m.Shares.Partitions(group) }) {
		name, _, _ := system.PartitionName(number)
		topics[name] = true
	}
	for _, name := range slices.Sorted(maps.Keys(topics)) {
		topic, _ := c.node.Catalog().Lookup(name) // it is empty if the topic was just deleted
		for peek(c, func(m *txn.Machine, _ time.Time) bool { return len(m.Shares.Added(group, topic.Partitions)) > 0 }) {
			var refused error
			err := c.runner.Write(c.limits.Stopping, func(m *txn.Machine, now time.Time) (change statelog.Change, _ error) {
				if added := m.Shares.Added(group, topic.Partitions); len(added) > 0 { // so the group exists, and keeps its owner
					change, refused = m.Shares.Start(now, group, "", added)
				}
				return change, nil
			})
			if err := cmp.Or(err, refused); err != nil {
				return err
			}
		}
	}
	return nil
}

// expireJobs drops the jobs of a group that are before the log start offsets.
func (c *Coordinator) expireJobs(group string) {
	_ = c.runner.Peek(func(m *txn.Machine, _ time.Time) error { // without a machine, there are no jobs
		m.Shares.Expire(group, c.logStart)
		return nil
	})
}

// logStart returns the log start offset of a partition, or 0 if it was deleted.
func (c *Coordinator) logStart(partition uint32) uint64 {
	u, _ := c.node.Catalog().Usage(partition)
	return u.Start
}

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
