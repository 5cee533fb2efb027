package broker

import (
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/server/internal/errcode"
)

// ScheduleCheck validates a well-formed batch for the schedule topic with a partition, and may wait. It reports whether
// the batch only cancels records. Unless it fails, release must be called when the append is complete or abandoned.
type ScheduleCheck func(c *Caller, partition uint32, body []byte) (release func(), onlyCancels bool, err error)

// ServeSchedules sets the check for the appends to schedule topics. It must be called before the node accepts connections.
func ServeSchedules(b *Broker, check ScheduleCheck) { b.topics.checkSchedule = check }

var errScheduleNeedsHeaders = errcode.New(errcode.InvalidRecord,
	"a record in a schedule topic needs a header with its time, which this request cannot carry: append a batch")

// isSchedule reports whether a partition with the given policy belongs to a schedule topic.
func isSchedule(b *Broker, partition uint32, policy *catalog.Policy) bool {
	if !policy.Compact {
		return false // spare the catalog's lock
	}
	_, is := catalog.ScheduleOf(b.Catalog, partition)
	return is
}

// hold reserves what a valid batch needs until its append is complete.
func (ad *Admission) hold(a *Append, b *Batch) error {
	c := ad.caller
	if b.scheduled {
		release, onlyCancels, err := c.broker.topics.checkSchedule(c, b.To.number, b.Body)
		if err != nil {
			return err
		}
		a.holds.OnRelease(release)
		if onlyCancels { // nothing else can remove pending records, so no quota may prevent that
			return nil
		}
	}
	return c.broker.holdBatchStorage(a, b)
}
