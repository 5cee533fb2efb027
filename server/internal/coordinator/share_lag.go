package coordinator

import (
	"cmp"
	"strings"
	"time"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/share"
	"github.com/zue-log/zue/server/internal/top"
	"github.com/zue-log/zue/server/internal/txn"
	"github.com/zue-log/zue/storage/batch"
)

// ageBytes limits how much of the log one request or metrics scrape reads to find the timestamps of unconsumed records.
// Each read counts as at least minAgeBytes.
const ageBytes, minAgeBytes = 64 << 20, 16 << 10

// QueueState is the state of a share group in one partition, for lag reports.
type QueueState struct {
	api.QueueState
	// backlog is the range from the first unfinished offset to the end. Its first record gives the age of the lag.
	backlog broker.Span
	failed  uint64 // the jobs that were given up on, with or without a dead letter
	notDue  uint64 // the jobs whose retry delay has not ended
}

// shareGroupProgress returns a share group's start offset and lag in each partition that the caller may describe. It
// does not measure the ages of records.
func (c *Coordinator) shareGroupProgress(caller *broker.Caller, group string) (g progress) {
	queues, hidden, _ := c.sharePartitionsOf(caller, group) // fails only if no groups are loaded; g is then empty
	notDue := make([]uint64, len(queues))
	blockages := make([]share.Blockage, len(queues))
	committed := peek(c, func(m *txn.Machine, now time.Time) bool {
		c.fillShareProgress(m, group, queues)
		for i := range queues {
			notDue[i] = m.Shares.AwaitingDelay(now, group, queues[i].Partition.Number())
			blockages[i] = share.BlockageOf(m.Shares, group, queues[i].Partition.Number())
		}
		return m.Shares.Settings(group).ReadCommitted
	})
	g.hidden = hidden
	for i, q := range queues {
		if q.Exists {
			state := &QueueState{
				QueueState: api.QueueState{
					Locked: q.Locked, Delayed: q.Delayed, Failing: q.Failing, Dropped: q.Dropped, Dead: q.Dead,
					BlockedKeys: blockages[i].Keys, Full: blockages[i].Full,
				},
				failed: q.Dropped + q.DeadLettered,
				notDue: notDue[i],
				backlog: broker.Span{
					Partition: broker.Numbered(q.Partition.Number()),
					From:      q.Start,
					End:       q.End,
					Committed: committed,
				},
			}
			blocked := q.Bounds.End - q.End
			g.offsets = append(g.offsets, groupOffset{
				GroupOffset: api.GroupOffset{
					Topic:     q.Partition.Topic(),
					Partition: q.Partition.Index(),
					Offset:    q.Start,
					EndOffset: q.Bounds.End,
					Lag:       q.Backlog + blocked,
					Queue:     &state.QueueState,
					Blocked:   blocked,
				},
				queue:    state,
				readable: state.backlog,
				blocker:  blocker{producer: q.Bounds.OpenProducer},
			})
		}
	}
	return g
}

// measureAges sets Age in each element of queues to the age of its oldest unfinished record. It works in order, and
// stops after reading ageBytes. It checks no permissions: as with ListOffsets, whoever may describe a topic may see its
// timestamps. The caller must not hold the state machine's lock.
func (c *Coordinator) measureAges(queues []*QueueState) {
	r := ageReader{caller: c.broker.System(), bytesLeft: ageBytes}
	defer r.caller.Meter.Close()
	for _, q := range queues {
		if ms, _ := r.firstTimestamp(q.backlog); ms >= 0 {
			q.Age = new(secondsSince(ms, c.now()))
		}
	}
}

// ageReader reads record timestamps from the log for lag reports, until its budget of bytes is used up.
type ageReader struct {
	caller    broker.Caller
	bytesLeft int // bytes
}

// isGap reports whether a range of offsets is known to contain no records. It returns false for a range that begins in
// tiered storage, because reading from there would slow down every metrics scrape.
func (r *ageReader) isGap(s broker.Span) bool {
	localLogStart, err := r.caller.LocalLogStartOffset(s.Partition)
	if err != nil || s.From < localLogStart {
		return false
	}
	_, empty := r.firstTimestamp(s)
	return empty
}

// firstTimestamp returns the timestamp of the first record in a range of offsets, or broker.NoTime if it finds none.
// empty is true only if the whole range was searched.
func (r *ageReader) firstTimestamp(s broker.Span) (ms int64, empty bool) {
	ms = broker.NoTime
	s.KeepsStubs = true // each read from the bucket is slow and costs money
	var found bool
	var err error
	for !found && err == nil && s.From < s.End && r.bytesLeft > 0 {
		r.bytesLeft -= minAgeBytes // the minimum cost of a read
		from := s.From
		s.From, err = r.caller.Batches(s, func(batches []batch.Framed) {
			for i := 0; i < len(batches) && !found; i++ {
				ms, found = r.search(&batches[i], from)
			}
		})
	}
	return ms, !found && s.From >= s.End
}

// search returns the timestamp of the first record in b at or after minOffset. If it cannot read the batch, it returns
// broker.NoTime and true, so that the caller stops searching. It does not wait for memory, because metrics matter most
// during an overload.
func (r *ageReader) search(b *batch.Framed, minOffset uint64) (ms int64, found bool) {
	if batch.IsStub(b.Body) {
		return batch.MaxTimestamp(b.Body), true // the records of a batch are rarely more than a second apart
	}
	memory := broker.DecompressedSize(b.Body)
	cost := len(b.Body) + memory
	r.bytesLeft -= max(cost-minAgeBytes, 0) // the caller has already subtracted the minimum cost
	if !r.caller.Meter.TryTake(memory) {
		return broker.NoTime, true
	}
	defer r.caller.Meter.FreeRequest()
	records, err := batch.Open(b.Body, b.Offset, memory)
	if err != nil {
		return broker.NoTime, true
	}
	var rec batch.Record
	for {
		if more, err := records.Next(&rec); !more {
			return broker.NoTime, err != nil
		}
		if rec.Offset >= minOffset {
			return rec.Timestamp, true
		}
	}
}

// GroupCount is a share group's name with a count of its records, such as the dropped ones, for the metrics.
type GroupCount struct {
	Group   string
	Records int
}

// LargestCounts returns the groups with the highest counts in descending order. It returns at most maxLags groups, to
// limit the number of metric series.
func LargestCounts(counts map[string]int) []GroupCount {
	largest := top.New(maxLags, func(a, b GroupCount) int {
		return cmp.Or(cmp.Compare(b.Records, a.Records), strings.Compare(a.Group, b.Group))
	})
	for group, n := range counts {
		largest.Add(GroupCount{group, n})
	}
	return largest.Sorted()
}

// FailingDeadLetters returns the number of groups whose last attempt to write dead letters has failed.
func (c *Coordinator) FailingDeadLetters() int { return len(*c.deadLetterFailures.Load()) }

// FailingJobs returns, by share group, the number of jobs that keep failing and are retried without a limit. It returns
// nil on a follower, and checks no permissions.
func (c *Coordinator) FailingJobs() map[string]int {
	return peek(c, func(m *txn.Machine, _ time.Time) map[string]int { return m.Shares.Failing(c.deleted) })
}

// FullOfDelays returns the number of share-partitions that have stopped delivering new records because too many records
// are waiting for a delayed retry.
func (c *Coordinator) FullOfDelays() int {
	return peek(c, func(m *txn.Machine, _ time.Time) int { return m.Shares.FullOfDelays(c.deleted) })
}
