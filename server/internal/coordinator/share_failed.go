package coordinator

import (
	"cmp"
	"context"
	"slices"
	"time"

	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/server/internal/audit"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/groups"
	"github.com/zue-log/zue/server/internal/share"
	"github.com/zue-log/zue/server/internal/txn"
	"github.com/zue-log/zue/storage/batch"
)

const (
	// maxShownRanges limits the offset ranges in a list of failed jobs, so that a response with two lists fits into
	// one frame between nodes.
	maxShownRanges = 55_000
	// partitionRanges is the space that a partition's own fields take in such a list, counted in ranges.
	partitionRanges = 4
	// rangeMemory estimates the memory, in bytes, for one range of failed offsets in a response.
	rangeMemory = 200
	// Before failed jobs are delivered again, the log is read to learn which of their records compaction has removed.
	// searchBytes limits that read. Each offset range that is read or found counts as at least minSearchBytes.
	searchBytes    = 256 << 20
	minSearchBytes = 16 << 10
)

// handleFailedJobs registers the admin operations that list, redrive and forget the failed jobs of share groups.
func (c *Coordinator) handleFailedJobs() {
	broker.Handle(c.broker, api.ListFailedJobs, c.listFailedJobs)
	broker.Handle(c.broker, api.RedriveJobs, c.redrive)
	broker.Handle(c.broker, api.ForgetJobs, c.forgetJobs)
	broker.Handle(c.broker, api.ListBlockedKeys, func(by *broker.Caller, g api.GroupName) (api.BlockedKeys, error) {
		return listBlockedKeys(c, by, g)
	})
}

// jobList builds the list of a share group's failed jobs for a response. It counts all jobs, but lists only about
// maxShownRanges offset ranges.
type jobList struct {
	api.JobList
	ranges int
}

// add counts the failed jobs of one partition, and lists their offset ranges until the list is full.
func (l *jobList) add(p broker.PartitionRef, failures []share.Failure) {
	var ranges []api.JobRange
	for _, f := range failures {
		l.Count += f.End - f.First
		if l.ranges < maxShownRanges {
			l.ranges++
			ranges = append(ranges, api.JobRange{First: f.First, Last: f.End - 1, State: f.State.String()})
		}
	}
	if len(ranges) > 0 {
		// The partition's own fields also take space in the response, so count them as a few more ranges.
		l.ranges += partitionRanges
		l.Partitions = append(l.Partitions, api.PartitionJobs{Topic: p.Topic(), Partition: p.Index(), Ranges: ranges})
	}
}

// partitionFailures holds the offsets in one partition on which a share group has given up.
type partitionFailures struct {
	partition broker.PartitionRef
	failures  []share.Failure
}

// findFailedJobs returns the records on which a share group has given up, by partition, limited to query.Topic if that
// is set. The second result only counts further failed records: those whose offsets are no longer known, and those
// whose dead letters are not written yet. The caller must have the given permission on the group and on each topic with
// failed records. With retrying, query.Offset also selects a job that waits for a retry.
func (c *Coordinator) findFailedJobs(
	caller *broker.Caller, permission api.Permission, query api.JobQuery, retrying bool,
) (found []partitionFailures, result api.FailedJobs, err error) {
	if err := caller.CheckGroup(permission, query.Group); err != nil {
		return nil, result, err
	}
	if query.Topic != "" {
		_, missing := caller.FindTopic(query.Topic)
		if err := cmp.Or(caller.CheckTopic(permission, query.Topic), missing); err != nil {
			return nil, result, err
		}
	}
	leave, err := caller.Meter.EnterScan()
	if err != nil {
		return nil, result, err
	}
	defer leave()
	// Estimate the number of offset ranges in the response, and reserve memory for them.
	ranges := c.measure(func(m *txn.Machine) int {
		return m.Size(query.Group).Offsets + m.Shares.ListedSpans(query.Group)
	})
	if err := caller.Meter.Take(ranges * rangeMemory); err != nil {
		return nil, result, err
	}
	queues, err := c.queriedPartitions(caller, permission, query)
	if err != nil {
		return nil, result, err
	}
	// Include the records that retention has removed since the last periodic check.
	c.expireJobs(query.Group)
	err = c.runner.Read(c.limits.Stopping, func(m *txn.Machine, _ time.Time) error {
		if m.Overview(query.Group).Kind != groups.Share {
			return errcode.New(errcode.UnknownGroup, "there is no share group %.250q", query.Group)
		}
		for _, q := range queues {
			failures, more := m.Shares.Failures(query.Group, q.Partition.Number())
			if query.Offset != nil {
				failures, more = failureAt(failures, *query.Offset), 0
				if retrying && failures == nil {
					failures = share.AwaitingRetry(m.Shares, query.Group, q.Partition.Number(), *query.Offset)
				}
			}
			if len(failures) > 0 || more > 0 {
				found = append(found, partitionFailures{q.Partition, failures})
				result.Unlisted += more
			}
			progress, _ := m.Shares.Progress(query.Group, q.Partition.Number(), 0)
			result.Unwritten += progress.Dead
		}
		return nil
	})
	for _, q := range found {
		err = cmp.Or(err, caller.CheckTopic(permission, q.partition.Topic()))
	}
	if err == nil && query.Offset != nil && len(found) > 1 {
		err = errcode.New(errcode.Contradiction, "jobs at offset %d have failed in %s: name a topic and a partition",
			*query.Offset, units.Count(len(found), "partition"))
	}
	return found, result, err
}

// failureAt returns the part of the failures that has an offset, if there is one.
func failureAt(failures []share.Failure, offset uint64) []share.Failure {
	for _, f := range failures {
		if f.First <= offset && offset < f.End {
			return []share.Failure{{First: offset, End: offset + 1, State: f.State}}
		}
	}
	return nil
}

// queriedPartitions returns the partitions that a share group reads in query.Topic, or in all topics if that is empty.
// permission is what the request needs: describe to list failed jobs, or more to change them.
func (c *Coordinator) queriedPartitions(
	caller *broker.Caller, permission api.Permission, query api.JobQuery,
) ([]Queue, error) {
	queues, hidden, err := c.sharePartitionsOf(caller, query.Group)
	if query.Partition != nil {
		queues = slices.DeleteFunc(queues, func(q Queue) bool { return q.Partition.Index() != *query.Partition })
	}
	switch {
	case err != nil:
		return nil, err
	case query.Topic != "":
		return slices.DeleteFunc(queues, func(q Queue) bool { return q.Partition.Topic() != query.Topic }), nil
	case hidden > 0 && permission != api.PermissionDescribe:
		// A listing may skip topics that the caller cannot see, but a change for the whole group must not.
		err := errcode.New(errcode.TopicForbidden,
			"the group also reads topics that the user may not read: name a topic")
		return nil, caller.AuditRefusal(err, "read", "topics of group:"+query.Group)
	}
	return queues, nil
}

// listFailedJobs returns the offsets on which a share group has given up, whether dead-lettered or dropped.
func (c *Coordinator) listFailedJobs(caller *broker.Caller, query api.JobQuery) (api.FailedJobs, error) {
	queues, result, err := c.findFailedJobs(caller, api.PermissionDescribe, query, false)
	if err != nil {
		return api.FailedJobs{}, err
	}
	var jobs jobList
	for _, q := range queues {
		jobs.add(q.partition, q.failures)
	}
	result.Jobs = jobs.JobList
	return result, nil
}

// redrive makes a share group deliver its failed jobs again. Jobs whose records are no longer in the topic stay failed,
// and the result lists them as Removed.
func (c *Coordinator) redrive(caller *broker.Caller, query api.JobQuery) (api.FailedJobs, error) {
	if err := c.checkWorker(caller, query.Group); err != nil {
		return api.FailedJobs{}, err
	}
	queues, result, err := c.findFailedJobs(caller, api.PermissionRead, query, false)
	if err != nil {
		return api.FailedJobs{}, err
	}
	search := recordSearch{caller: caller, bytesLeft: searchBytes}
	var gone jobList
	present := map[uint32][]share.Range{}
	for _, q := range queues {
		number := q.partition.Number()
		ranges, removed, err := search.divide(q, c.logStart(number))
		if err != nil {
			return api.FailedJobs{}, err
		}
		present[number] = ranges
		gone.add(q.partition, removed)
	}
	result.Removed = gone.JobList
	redriveQueue := func(m *share.Machine, partition uint32) (statelog.Change, []share.Failure) {
		change, moved := m.Redrive(query.Group, partition, present[partition])
		c.options.Observer.Redriven(partition, moved)
		return change, moved
	}
	events := audit.Events("jobs redriven", jobAttrs(query)...)
	err = caller.Audited(audit.Ordinary, events, func() (err error) {
		result.Jobs, err = c.changeFailures(queues, redriveQueue)
		return err
	})
	c.broker.LogChange(caller.Requester(), err, "jobs redriven", "group", query.Group, "count", result.Jobs.Count)
	return result, err
}

// jobAttrs describes the selected jobs in the audit log.
func jobAttrs(query api.JobQuery) []any {
	attrs := []any{"group", query.Group, "topic", query.Topic}
	if query.Partition != nil {
		attrs = append(attrs, "partition", *query.Partition)
	}
	if query.Offset != nil {
		attrs = append(attrs, "job", *query.Offset)
	}
	return attrs
}

// forgetJobs lets an operator dismiss the jobs that a share group has given up on without a dead letter. With
// query.DeadLettered, it also dismisses those that have one. It returns the dismissed jobs.
func (c *Coordinator) forgetJobs(caller *broker.Caller, query api.JobsToForget) (api.FailedJobs, error) {
	queues, _, err := c.findFailedJobs(caller, api.PermissionRead, query.JobQuery, true)
	if err != nil {
		return api.FailedJobs{}, err
	}
	forget := func(m *share.Machine, partition uint32) (statelog.Change, []share.Failure) {
		return m.ForgetFailures(query.Group, partition, query.DeadLettered, query.Offset)
	}
	var jobs api.JobList
	events := audit.Events("failed jobs forgotten", jobAttrs(query.JobQuery)...)
	err = caller.Audited(audit.Ordinary, events, func() (err error) {
		jobs, err = c.changeFailures(queues, forget)
		return err
	})
	c.broker.LogChange(caller.Requester(), err, "failed jobs forgotten", "group", query.Group, "count", jobs.Count)
	return api.FailedJobs{Jobs: jobs}, err
}

// changeFailures applies an operator's action, such as a redelivery, to a share group's failed jobs. It runs the
// callback once for each partition, and waits until all resulting changes are committed. It returns the jobs that the
// callback has reported as affected.
func (c *Coordinator) changeFailures(
	queues []partitionFailures, decide func(m *share.Machine, partition uint32) (statelog.Change, []share.Failure),
) (_ api.JobList, err error) {
	var jobs jobList
	committed := make(chan error, len(queues))
	for _, q := range queues {
		err := c.runner.Begin(c.limits.Stopping, func(m *txn.Machine, _ time.Time) statelog.Change {
			change, failures := decide(m.Shares, q.partition.Number())
			jobs.add(q.partition, failures)
			change.Responses = append(change.Responses, func(err error) { committed <- err })
			return change
		})
		if err != nil {
			return jobs.JobList, err
		}
	}
	for range queues {
		// No deadline is needed: each append and each read index completes within the node's own timeout.
		err = cmp.Or(err, c.scheduler.Await(context.Background(), committed))
	}
	return jobs.JobList, err
}

// recordSearch determines which failed jobs of a share group can be delivered again, because neither retention nor
// compaction has removed their records.
type recordSearch struct {
	caller    *broker.Caller
	bytesLeft int // bytes; when it is used up, the search assumes that compaction has removed nothing more
}

// divide splits a partition's failed offsets into those whose records still exist and those whose records were removed.
// start is the log start offset.
func (s *recordSearch) divide(
	q partitionFailures, start uint64,
) (present []share.Range, removed []share.Failure, err error) {
	for _, f := range q.failures {
		var found []share.Range
		if f.State != share.Expired {
			found, err = s.find(q.partition, max(f.First, start), f.End)
		}
		if err != nil {
			return nil, nil, err
		}
		present = append(present, found...)
		// The gaps around the ranges that were found are the removed records.
		for _, r := range found {
			if f.First < r.First {
				removed = append(removed, share.Failure{First: f.First, End: r.First, State: f.State})
			}
			f.First = r.End
		}
		if f.First < f.End {
			removed = append(removed, f)
		}
	}
	return present, removed, nil
}

// find returns the offsets in [first, end) that compaction has not removed. It reads the log only if the topic is
// compacted. Once s.bytesLeft is used up, it assumes that all remaining offsets have records.
func (s *recordSearch) find(p broker.PartitionRef, first, end uint64) (found []share.Range, err error) {
	for first < end && s.bytesLeft > 0 && s.caller.Compacted(p) {
		// Each read, and each range that it finds, costs minSearchBytes on top of the batches.
		s.bytesLeft -= minSearchBytes
		var unreadable error
		span := broker.Span{Partition: p, From: first, End: end, Bytes: gapBytes}
		next, err := s.caller.Batches(span, func(batches []batch.Framed) {
			for i := 0; i < len(batches) && unreadable == nil; i++ {
				var ranges []share.Range
				ranges, unreadable = offsetsWithRecords(s.caller, &batches[i], []share.Range{{First: first, End: end}})
				s.bytesLeft -= len(batches[i].Body) + broker.DecompressedSize(batches[i].Body)
				s.bytesLeft -= len(ranges) * minSearchBytes
				for _, r := range ranges {
					found = share.AppendRange(found, r)
				}
			}
		})
		if err := cmp.Or(err, unreadable); err != nil {
			return nil, err
		}
		first = max(first, next)
	}
	if first < end {
		found = share.AppendRange(found, share.Range{First: first, End: end})
	}
	return found, nil
}
