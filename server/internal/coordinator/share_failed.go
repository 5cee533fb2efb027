package coordinator

import (
	"cmp"
	"slices"
	"time"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/fault"
	"github.com/zue-log/zue/server/internal/groups"
	"github.com/zue-log/zue/server/internal/share"
	"github.com/zue-log/zue/server/internal/txn"
	"github.com/zue-log/zue/storage/batch"
)

// These requests list, redrive and forget the failed jobs of a share group. Any node accepts them, and passes them to the leader.
// Their results are the JSON of the HTTP API.

const (
	// maxShownRanges bounds a [JobList], so that two of them fit into a frame between nodes. A partition counts as partitionRanges ranges.
	maxShownRanges, partitionRanges = 55_000, 4
	// rangeMemory is about the memory, in bytes, for a range in a response.
	rangeMemory = 200
	// searchBytes is how much a redrive reads to find the records that compaction has removed. Each range that it reads or finds counts
	// as at least minSearchBytes.
	searchBytes, minSearchBytes = 256 << 20, 16 << 10
)

// JobQuery selects the failed jobs of a share group in Topic or, if that is "", in all its topics.
type JobQuery struct {
	Group, Topic string
	// DeadLettered makes [Coordinator.ForgetJobs] also forget the jobs that have dead letters.
	DeadLettered bool
}

// JobList has the offsets of failed jobs.
type JobList struct {
	Count      uint64          `json:"count" doc:"Number of jobs. If they have more than about 50,000 ranges, it includes jobs that are not shown."`
	Partitions []PartitionJobs `json:"partitions,omitempty"`

	ranges int // counts up to maxShownRanges
}

// PartitionJobs has failed jobs of one partition.
type PartitionJobs struct {
	Topic     string     `json:"topic"`
	Partition int32      `json:"partition"`
	Ranges    []JobRange `json:"ranges"`
}

// JobRange has consecutive jobs that have failed in the same way.
type JobRange struct {
	First uint64 `json:"first"`
	Last  uint64 `json:"last"`
	State string `json:"state" enum:"dead-lettered,rejected,exhausted,expired" doc:"In each state but dead-lettered, the jobs were dropped."`
}

func (l *JobList) add(p broker.PartitionRef, failures []share.Failure) {
	var ranges []JobRange
	for _, f := range failures {
		l.Count += f.End - f.First
		if l.ranges < maxShownRanges {
			l.ranges++
			ranges = append(ranges, JobRange{f.First, f.End - 1, f.State.String()})
		}
	}
	if len(ranges) > 0 {
		l.ranges += partitionRanges
		l.Partitions = append(l.Partitions, PartitionJobs{p.Topic(), p.Index(), ranges})
	}
}

// FailedJobs is the result of the requests about failed jobs.
type FailedJobs struct {
	Jobs      JobList `json:"jobs" doc:"The jobs that have failed, or that the request has redriven or forgotten."`
	Removed   JobList `json:"removed,omitzero" required:"false" doc:"The jobs that a redrive has left out, because their records were removed."`
	Unlisted  uint64  `json:"unlisted" doc:"Number of older failed jobs whose offsets the group had no memory to keep."`
	Unwritten int     `json:"unwritten_dead_letters,omitempty" doc:"Number of failed jobs that are not listed yet, because they wait for their dead letters."`
}

// FailedJobs lists the failed jobs in the topics that the caller may describe. It needs the permission describe on the group.
func (c *Coordinator) FailedJobs(caller *broker.Caller, q JobQuery) (FailedJobs, error) {
	return askForJobs(listFailedJobs, caller, q)
}

// Redrive makes a group deliver its failed jobs again. It needs the permission read on the group and on the topics. After an error,
// some queues may have been redriven.
func (c *Coordinator) Redrive(caller *broker.Caller, q JobQuery) (FailedJobs, error) {
	return askForJobs(redriveJobs, caller, q)
}

// ForgetJobs removes the dropped jobs from a group's list of failed ones. Permissions and errors are as for [Coordinator.Redrive].
func (c *Coordinator) ForgetJobs(caller *broker.Caller, q JobQuery) (FailedJobs, error) {
	return askForJobs(forgetJobs, caller, q)
}

// askForJobs runs a request, and pays for a result that comes from another node.
func askForJobs(op api.Op[JobQuery, FailedJobs], caller *broker.Caller, q JobQuery) (FailedJobs, error) {
	result, err := broker.Call(caller, op, q)
	if caller.Leads() {
		return result, err
	}
	for _, p := range slices.Concat(result.Jobs.Partitions, result.Removed.Partitions) {
		caller.Meter.TryTake(len(p.Ranges) * rangeMemory) // a lack of memory must not hide that a change was made
	}
	return result, err
}

// failedQueue is a queue with failed jobs.
type failedQueue struct {
	partition broker.PartitionRef
	failures  []share.Failure
}

// failedQueues returns the selected queues that have failed jobs, and a result with the counts of the other failed jobs.
// The caller needs a permission on the group and on the topics of these queues.
func (c *Coordinator) failedQueues(caller *broker.Caller, right api.Right, query JobQuery) (found []failedQueue, result FailedJobs, err error) {
	if err := caller.CheckGroup(right, query.Group); err != nil {
		return nil, result, err
	}
	if query.Topic != "" {
		_, missing := caller.FindTopic(query.Topic)
		if err := cmp.Or(caller.CheckTopic(right, query.Topic), missing); err != nil {
			return nil, result, err
		}
	}
	leave, err := caller.Meter.EnterScan()
	if err != nil {
		return nil, result, err
	}
	defer leave()
	ranges := c.measure(func(m *txn.Machine) int { return m.Size(query.Group).Offsets + m.Shares.Listed(query.Group) })
	if err := caller.Meter.Take(ranges * rangeMemory); err != nil {
		return nil, result, err
	}
	queues, hidden := c.namedQueues(caller, query.Group)
	if hidden > 0 && query.Topic == "" && right != api.RightDescribe {
		return nil, result, fault.New(fault.TopicForbidden, "the group also reads topics that the user may not read: name a topic")
	}
	if query.Topic != "" {
		queues = slices.DeleteFunc(queues, func(q Queue) bool { return q.Partition.Topic() != query.Topic })
	}
	c.expireJobs(query.Group)
	err = c.runner.Read(c.limits.Stopping, func(m *txn.Machine, _ time.Time) error {
		if m.Summary(query.Group).Kind != groups.Share {
			return fault.New(fault.UnknownGroup, "there is no share group %.250q", query.Group)
		}
		for _, q := range queues {
			failures, more := m.Shares.Failures(query.Group, q.Partition.Number())
			if len(failures) > 0 || more > 0 {
				found = append(found, failedQueue{q.Partition, failures})
				result.Unlisted += more
			}
			progress, _ := m.Shares.Progress(query.Group, q.Partition.Number(), 0)
			result.Unwritten += progress.Dead
		}
		return nil
	})
	for _, q := range found {
		err = cmp.Or(err, caller.CheckTopic(right, q.partition.Topic()))
	}
	return found, result, err
}

func (c *Coordinator) listFailedJobs(caller *broker.Caller, query JobQuery) (FailedJobs, error) {
	queues, result, err := c.failedQueues(caller, api.RightDescribe, query)
	if err != nil {
		return FailedJobs{}, err
	}
	for _, q := range queues {
		result.Jobs.add(q.partition, q.failures)
	}
	return result, nil
}

func (c *Coordinator) redrive(caller *broker.Caller, query JobQuery) (FailedJobs, error) {
	queues, result, err := c.failedQueues(caller, api.RightRead, query)
	if err != nil {
		return FailedJobs{}, err
	}
	search := recordSearch{caller: caller, budget: searchBytes}
	present := map[uint32][]share.Range{}
	for _, q := range queues {
		number := q.partition.Number()
		ranges, removed, err := search.divide(q, c.logStart(number))
		if err != nil {
			return FailedJobs{}, err
		}
		present[number] = ranges
		result.Removed.add(q.partition, removed)
	}
	result.Jobs, err = c.changeFailures(queues, func(m *share.Machine, partition uint32) (statelog.Change, []share.Failure) {
		return m.Redrive(query.Group, partition, present[partition])
	})
	c.broker.LogChange(caller.Origin(), err, "jobs redriven", "group", query.Group, "count", result.Jobs.Count)
	return result, err
}

func (c *Coordinator) forgetJobs(caller *broker.Caller, query JobQuery) (FailedJobs, error) {
	queues, _, err := c.failedQueues(caller, api.RightRead, query)
	if err != nil {
		return FailedJobs{}, err
	}
	jobs, err := c.changeFailures(queues, func(m *share.Machine, partition uint32) (statelog.Change, []share.Failure) {
		return m.ForgetFailures(query.Group, partition, query.DeadLettered)
	})
	c.broker.LogChange(caller.Origin(), err, "failed jobs forgotten", "group", query.Group, "count", jobs.Count)
	return FailedJobs{Jobs: jobs}, err
}

// changeFailures makes a change for each queue, and then waits for all of them. It returns the jobs that the changes concern.
func (c *Coordinator) changeFailures(
	queues []failedQueue, decide func(m *share.Machine, partition uint32) (statelog.Change, []share.Failure),
) (jobs JobList, err error) {
	committed := make(chan error, len(queues))
	for _, q := range queues {
		err := c.runner.Begin(c.limits.Stopping, func(m *txn.Machine, _ time.Time) statelog.Change {
			change, failures := decide(m.Shares, q.partition.Number())
			jobs.add(q.partition, failures)
			change.Answers = append(change.Answers, func(err error) { committed <- err })
			return change
		})
		if err != nil {
			return jobs, err
		}
	}
	for range queues {
		err = cmp.Or(err, <-committed) // each append and barrier ends, at the latest with the node's timeout
	}
	return jobs, err
}

// recordSearch finds out which failed jobs still have their records.
type recordSearch struct {
	caller *broker.Caller
	budget int // bytes; when it is used up, the search assumes that compaction has removed nothing more
}

// divide returns the failed offsets of a queue that have records, and the others. start is the log start offset.
func (s *recordSearch) divide(q failedQueue, start uint64) (present []share.Range, removed []share.Failure, err error) {
	for _, f := range q.failures {
		var found []share.Range
		if f.State != share.Expired {
			found, err = s.find(q.partition, max(f.First, start), f.End)
		}
		if err != nil {
			return nil, nil, err
		}
		present = append(present, found...)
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

// find returns the offsets from first to end that have records. It reads only compacted topics.
func (s *recordSearch) find(p broker.PartitionRef, first, end uint64) (found []share.Range, err error) {
	reader := shareReader{caller: s.caller}
	for first < end && s.budget > 0 && s.caller.Compacted(p) {
		s.budget -= minSearchBytes
		var unreadable error
		next, err := s.caller.Batches(broker.Span{Partition: p, From: first, End: end, Bytes: gapBytes}, func(batches []batch.Framed) {
			for i := 0; i < len(batches) && unreadable == nil; i++ {
				var ranges []share.Range
				_, ranges, unreadable = reader.cutCompacted(&batches[i], []share.Range{{First: first, End: end}})
				s.budget -= len(batches[i].Body) + broker.DecompressedSize(batches[i].Body) + len(ranges)*minSearchBytes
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
