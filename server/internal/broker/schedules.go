package broker

import (
	"errors"
	"strings"

	"github.com/zue-log/zue/internal/scheduled"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/storage/batch"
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

// admitRecords is [batch.Framed.Admit], except that it refuses a scheduled record in an ordinary topic, where it would be
// early. Imports and the copies of schedule topics may have such records.
func (ad *Admission) admitRecords(b *Batch, f *batch.Framed, rules batch.Rules) (maxTimestamp int64, err error) {
	if !b.scheduled && !rules.Imported {
		rules.ForbiddenHeader = scheduled.AtHeader
	}
	if maxTimestamp, err = f.Admit(rules); !errors.Is(err, batch.ErrHeader) {
		return maxTimestamp, err
	}
	name := ad.caller.broker.TopicName(&b.To) // only now, because the lookup takes a lock
	if !strings.HasSuffix(name, api.ScheduleSuffix) {
		return 0, errcode.New(errcode.InvalidRecord, "a record with the header %s would be visible in %s at once: "+
			"to schedule it, write it to %[2]s%s", scheduled.AtHeader, name, api.ScheduleSuffix)
	}
	rules.ForbiddenHeader = ""
	return f.Admit(rules)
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
