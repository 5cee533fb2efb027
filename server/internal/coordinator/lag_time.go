package coordinator

import (
	"cmp"
	"slices"
	"sort"
	"time"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/broker"
)

// lagTimeBytes is the budget for the bytes of the log that one request reads to express the lags of groups as times.
// Reads return whole batches, so a list of groups can exceed the budget, and stops at about ageBytes.
const lagTimeBytes = 16 << 20

// maxClockSkew is how far a timestamp may be in the future and still say that its record is new. Beyond that, a
// producer with a wrong clock would make a stopped group look up to date.
const maxClockSkew = 10 * time.Second

// backlog holds the unread ranges of the partitions in which a group lags the most.
type backlog struct {
	spans []unreadSpan
	// partial says that the group also lags in further partitions.
	partial bool
}

// unreadSpan is the range of a partition that a group can read, and has not finished.
type unreadSpan struct {
	broker.Span
	blocker blocker // the open transaction at its end
}

// backlogOf returns the unread ranges of at most n partitions. It sorts offsets by their lag, in descending order.
func backlogOf(offsets []groupOffset, n int) (b backlog) {
	slices.SortFunc(offsets, func(a, b groupOffset) int {
		if a.Lag != b.Lag {
			return cmp.Compare(b.Lag, a.Lag)
		}
		// Each request must examine the same partitions, or the group's place in a sorted list would vary.
		return cmp.Or(cmp.Compare(a.Topic, b.Topic), cmp.Compare(a.Partition, b.Partition))
	})
	lagging := sort.Search(len(offsets), func(i int) bool { return offsets[i].Lag == 0 })
	b = backlog{spans: make([]unreadSpan, min(lagging, n)), partial: lagging > n}
	for i := range b.spans {
		b.spans[i] = unreadSpan{offsets[i].readable, offsets[i].blocker}
	}
	return b
}

// backlogAges holds the ages of the first records of a backlog. An age is nil if it is unknown.
type backlogAges struct {
	oldest    *api.LagTime
	each      []*api.LagTime // in the order of the spans
	bytesRead int
	// blocker is the oldest open transaction before which the group has nothing left to read.
	blocker blocker
}

// measureBacklog returns the ages of a group's oldest unread records. It stops after it has read about maxBytes, and
// checks no permissions: as with ListOffsets, whoever may describe a topic may see its timestamps. The caller must not
// hold the state machine's lock.
func (c *Coordinator) measureBacklog(b backlog, maxBytes int, now time.Time) (ages backlogAges) {
	r := ageReader{caller: c.broker.System(), bytesLeft: maxBytes}
	defer r.caller.Meter.Close()
	oldest := api.LagTime{AtLeast: b.partial}
	for _, s := range b.spans {
		lag := r.lagTime(s.Span, now)
		if reachedTransaction := lag != nil && lag.Seconds == 0 && s.blocker.age > 0; reachedTransaction {
			lag.Seconds = s.blocker.age.Seconds()
			ages.blocker = older(ages.blocker, s.blocker)
		}
		ages.each = append(ages.each, lag)
		oldest.AtLeast = oldest.AtLeast || lag == nil || lag.AtLeast
		if lag != nil {
			oldest.Seconds = max(oldest.Seconds, lag.Seconds)
		}
	}
	if !oldest.AtLeast || oldest.Seconds > 0 { // "at least 0" says nothing
		ages.oldest = &oldest
	}
	ages.bytesRead = maxBytes - r.bytesLeft
	return ages
}

// lagTime returns the age of the first record in a range of offsets: 0 if the range has only removed or aborted
// records, and nil if the age is unknown. It skips tiered records, because the console asks every few seconds, and each
// read from the bucket is slow and costs money.
func (r *ageReader) lagTime(s broker.Span, now time.Time) *api.LagTime {
	if r.bytesLeft <= 0 && s.From < s.End {
		return nil
	}
	bounds, err := r.caller.Bounds(s.Partition)
	if err != nil {
		return nil
	}
	localLogStart, err := r.caller.LocalLogStartOffset(s.Partition)
	if err != nil {
		return nil
	}
	beginsInBucket := max(s.From, bounds.Start) < localLogStart
	s.From = max(s.From, localLogStart)
	switch ms, empty := r.firstTimestamp(s); {
	case ms > now.Add(maxClockSkew).UnixMilli():
		return nil
	case ms >= 0:
		const justAppended = 0.001 // 0 would mean that there is no record
		return &api.LagTime{Seconds: max(secondsSince(ms, now), justAppended), AtLeast: beginsInBucket}
	case empty && !beginsInBucket:
		return &api.LagTime{}
	}
	return nil
}

// secondsSince returns the age of a timestamp in Unix milliseconds, or 0 if it is in the future.
func secondsSince(ms int64, now time.Time) float64 {
	return max(now.Sub(time.UnixMilli(ms)), 0).Round(time.Millisecond).Seconds()
}
