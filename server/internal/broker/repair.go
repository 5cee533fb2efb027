package broker

import (
	"strings"
	"time"

	"github.com/zue-log/zue/storage"
)

const (
	// repairTimeout limits how long a reader waits for a repair. repairPoll is the time between two checks.
	repairTimeout = 3 * time.Second
	repairPoll    = 5 * time.Millisecond
)

// RequestRepair asks the node to repair corrupt data. It reports whether the damage is in a segment file, whose repair
// needs a copy from another node.
func (b *Broker) RequestRepair(e *storage.CorruptionError) (needsCopy bool) {
	needsCopy = strings.HasSuffix(e.Path, ".log")
	if needsCopy {
		// Make the status report damage, without overwriting the count from the last full check of the log.
		b.DamageCount.CompareAndSwap(0, 1)
	}
	b.Node.Damaged(e)
	return needsCopy
}

// VerifyBatch reports whether a batch in the response to a fetch with [FetchOptions.VerifyLater] is intact. If not, it
// asks for the repair at once, because some clients need thousands of fetches to pass a compacted batch before it.
func VerifyBatch(c *Caller, p *Fetched, b *storage.PartitionBatch) (intact bool) {
	if storage.Intact(b) {
		return true
	}
	// A read that begins with the batch says where the damage is.
	_, lease, err := c.broker.Log.ReadPartition(nil, p.Ref.number, b.Offset, b.Offset+1, storage.Limit{})
	lease.Release()
	if damage := storage.DamageIn(err); damage != nil {
		c.broker.RequestRepair(damage)
	}
	return false
}

// ShouldRetryAfterRepair reports whether a read that failed with err should be repeated. If err indicates corrupt data,
// it asks the node to repair the data, waits up to repairTimeout, and returns true. A request waits only once, so for
// further corruption it requests the repair and returns false.
func (c *Caller) ShouldRetryAfterRepair(err error) bool {
	damage := storage.DamageIn(err)
	if damage == nil {
		return false
	}
	c.broker.RequestRepair(damage)
	if c.waitedForRepair || c.Meter.BeforeWait() != nil {
		return false
	}
	c.waitedForRepair = true
	clock := c.broker.Scheduler
	deadline := clock.Now().Add(repairTimeout)
	for c.broker.Node.Damage() > 0 && clock.Now().Before(deadline) {
		if clock.Sleep(c.broker.Limits.Stopping, repairPoll) != nil {
			return false
		}
	}
	return true // any remaining damage may be elsewhere
}
