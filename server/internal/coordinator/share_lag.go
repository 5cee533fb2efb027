package coordinator

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/txn"
	"github.com/zue-log/zue/storage/batch"
)

// One request or scrape reads about ageBytes of batches to find the ages of records. Each read counts as at least minAgeBytes.
const ageBytes, minAgeBytes = 64 << 20, 16 << 10

// QueueState is the state of a share group in a partition, with the offsets from which its age is measured.
type QueueState struct {
	api.QueueState
	backlog broker.Span
}

// queueProgress returns the progress of a share group, without ages.
func (c *Coordinator) queueProgress(caller *broker.Caller, group string) (g progress) {
	queues, hidden, _ := c.namedQueues(caller, group) // confirmedProgress notices a missing machine
	committed := peek(c, func(m *txn.Machine, _ time.Time) bool {
		g.members = m.Size(group).Members
		c.measureQueues(m, group, queues)
		return m.Shares.Settings(group).Committed
	})
	g.hidden = hidden
	for _, q := range queues {
		if q.Exists {
			backlog := broker.Span{Partition: broker.Numbered(q.Partition.Number()), From: q.Start, End: q.End, Committed: committed}
			state := &QueueState{api.QueueState{Locked: q.Locked, Delayed: q.Delayed, Dropped: q.Dropped, Dead: q.Dead}, backlog}
			g.offsets = append(g.offsets, groupOffset{queue: state, GroupOffset: api.GroupOffset{
				Topic: q.Partition.Topic(), Partition: q.Partition.Index(), Offset: q.Start, End: q.End, Lag: q.Backlog, Queue: &state.QueueState,
			}})
		}
	}
	return g
}

// measureAges sets the ages of queues in their order, until it has read ageBytes. It checks no rights: as for a search by time, the right
// to describe a topic includes its timestamps. The caller must not hold the machine's lock.
func (c *Coordinator) measureAges(queues []*QueueState) {
	r := ageReader{caller: c.broker.System(), budget: ageBytes}
	defer r.caller.Meter.Close()
	for _, q := range queues {
		if ms, _ := r.firstTimestamp(q.backlog); ms >= 0 {
			q.Age = new(max(c.now().Sub(time.UnixMilli(ms)), 0).Round(time.Millisecond).Seconds())
		}
	}
}

// ageReader reads timestamps until its budget is used up.
type ageReader struct {
	caller broker.Caller
	budget int // bytes
}

// isGap reports whether a span surely has no records. It does not look into the bucket, because that would delay each scrape.
func (r *ageReader) isGap(s broker.Span) bool {
	localStart, err := r.caller.LocalLogStartOffset(s.Partition)
	if err != nil || s.From < localStart {
		return false
	}
	_, empty := r.firstTimestamp(s)
	return empty
}

// firstTimestamp returns the timestamp of the first record of a span, or NoTime. empty means that the span surely has no records.
func (r *ageReader) firstTimestamp(s broker.Span) (ms int64, empty bool) {
	ms, found := int64(broker.NoTime), false
	for err := error(nil); !found && err == nil && s.From < s.End && r.budget > 0; {
		r.budget -= minAgeBytes
		from := s.From
		s.From, err = r.caller.Batches(s, func(batches []batch.Framed) {
			for i := 0; i < len(batches) && !found; i++ {
				ms, found = r.search(&batches[i], from)
			}
		})
	}
	return ms, !found && s.From >= s.End
}

// search returns the timestamp of a batch's first record from an offset on. If it cannot read the batch, that record has NoTime.
// It does not wait for memory, because a scrape matters most while the server is overloaded.
func (r *ageReader) search(b *batch.Framed, from uint64) (ms int64, found bool) {
	memory := broker.DecompressedSize(b.Body)
	r.budget -= max(len(b.Body)+memory-minAgeBytes, 0)
	if !r.caller.Meter.TryTake(memory) {
		return broker.NoTime, true
	}
	defer r.caller.Meter.FreeRequest()
	records, err := batch.Open(b.Body, b.Offset, memory)
	var rec batch.Record
	for more := err == nil; more; {
		if more, err = records.Next(&rec); more && rec.Offset >= from {
			return rec.Timestamp, true
		}
	}
	return broker.NoTime, err != nil
}

// GroupCount is a number of records of a share group.
type GroupCount struct {
	Group   string
	Records int
}

// LargestCounts returns as many of the largest counts of groups as the metrics show.
func LargestCounts(counts map[string]int) (all []GroupCount) {
	for _, group := range slices.Sorted(maps.Keys(counts)) {
		all = append(all, GroupCount{group, counts[group]})
	}
	slices.SortStableFunc(all, func(a, b GroupCount) int { return cmp.Compare(b.Records, a.Records) })
	return all[:min(len(all), maxLags)]
}

// FailingDeadLetters returns the number of groups whose last attempt to write dead letters has failed.
func (c *Coordinator) FailingDeadLetters() int { return int(c.failingDeadLetters.Load()) }

// FullOfDelays returns the number of queues that deliver no new records because too many are delayed.
func (c *Coordinator) FullOfDelays() int {
	return peek(c, func(m *txn.Machine, _ time.Time) int { return m.Shares.FullOfDelays() })
}
