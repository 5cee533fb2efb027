package catalog

import (
	"slices"
	"time"
)

// loadPeriod is the length of the windows in which appends are counted. Rates are averaged over one to two windows.
const loadPeriod = 5 * time.Second

// throughputMeter tracks recent appends to each partition, from which [Reader.Busiest] computes the throughput of
// topics.
type throughputMeter struct {
	previousStart time.Time       // start of the previous period
	currentStart  time.Time       // start of the current period
	period        uint16          // number of the current period
	active        []usedPartition // in the current period
	previous      []usedPartition // in the previous one
	// replayedIndex is the last entry that the log already had at the start of the node.
	replayedIndex uint64

	gaps, previousGaps []gap // offsets that imports from Kafka have skipped in the two periods
}

// gap counts the offsets that a batch imported from Kafka has skipped. Append rates must not count them as records.
type gap struct {
	partition uint32
	offsets   uint64
}

// usedPartition is a partition that received appends during one period of measuring throughput.
type usedPartition struct {
	number uint32
	before appended // its end offset and total bytes at the start of the period
}

// add helps to measure a partition's throughput, which is how much its record and byte counters (p.committed) grow in
// one period of time. Call it for each batch, before the batch is counted. At the partition's first batch in a period,
// it saves the counters as the baseline. A batch imported from Kafka may skip offsets; skippedOffsets says how many, so
// that they do not count as records.
func (l *throughputMeter) add(number uint32, p *partition, skippedOffsets uint64) {
	if skippedOffsets > 0 {
		l.gaps = append(l.gaps, gap{number, skippedOffsets})
	}
	if p.period != l.period {
		p.period = l.period
		l.active = append(l.active, usedPartition{number, p.committed})
	}
}

// ExcludeFromRates restarts the measurement of the topics' throughput, and excludes the log entries up to index, even
// those that are committed later. A node calls it at its start, because the entries that it replays are not new
// appends.
func (c *Catalog) ExcludeFromRates(index uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	old := &c.topics.load
	c.topics.load = throughputMeter{
		period:        old.period + 1,
		previousStart: old.previousStart,
		currentStart:  old.currentStart,
		replayedIndex: index,
	}
}

// AdvanceRatePeriod begins a new period for measuring append rates if the current one is over. Call it every few
// seconds.
func (c *Catalog) AdvanceRatePeriod(now time.Time) {
	if now.Sub(c.topics.load.currentStart) < loadPeriod {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	l := &c.topics.load
	l.period++
	l.previous, l.active = l.active, nil
	l.previousGaps, l.gaps = l.gaps, nil
	l.previousStart, l.currentStart = l.currentStart, now
}

// Load says how much was appended to a topic.
type Load struct {
	Name             string
	Records, Bytes   uint64  // totals ever appended; Records also counts offsets that an import from Kafka skipped
	RecordsPerSecond float64 // over the last 5 to 10 seconds
	BytesPerSecond   float64
}

// busier reports whether l comes before other in the list of the busiest topics.
func (l *Load) busier(other *Load) bool {
	if l.BytesPerSecond != other.BytesPerSecond {
		return l.BytesPerSecond > other.BytesPerSecond
	}
	return l.Bytes > other.Bytes
}

// busiestAtOnce is the number of topics that Busiest looks at while it holds the lock.
const busiestAtOnce = 1000

// Busiest returns the n topics with the most appended bytes per second, busiest first. Their size breaks ties. It looks
// at all partitions: 100,000 take a few milliseconds.
func (r *Reader) Busiest(n int, now time.Time) []Load {
	r.mu.RLock()
	l := r.topics.load // safe to use without the lock, because its slices are only appended to
	r.mu.RUnlock()
	// Appends are tracked in periods, and a rate spans the previous period and the current one. baseline gets the end
	// offset and byte count that each partition had before both. l.previous comes last, so that its older values win.
	baseline := map[uint32]appended{}
	for _, used := range [][]usedPartition{l.active, l.previous} {
		for _, u := range used {
			baseline[u.number] = u.before
		}
	}
	// An import from Kafka can skip offsets. Add them to the baseline, so that they do not count as records.
	for _, g := range slices.Concat(l.gaps, l.previousGaps) {
		if b, used := baseline[g.partition]; used {
			baseline[g.partition] = appended{b.endOffset + g.offsets, b.bytes}
		}
	}
	seconds := max(now.Sub(l.previousStart), time.Second).Seconds()
	busiest := make([]Load, 0, n+1)
	// Visit the topics in chunks, so that the lock is held only briefly, and keep the n busiest in order.
	for last, more := "", true; more; {
		r.mu.RLock()
		at := r.topics.after(last)
		end := min(at+busiestAtOnce, len(r.topics.sorted))
		for ; at < end; at++ {
			l, exists := r.topics.loadOf(at, baseline, seconds)
			if !exists || len(busiest) == n && (n == 0 || !l.busier(&busiest[n-1])) {
				continue // the topic does not exist, or is not among the n busiest
			}
			l.Name = string(r.topics.name(at))
			i := len(busiest)
			for i > 0 && l.busier(&busiest[i-1]) {
				i--
			}
			busiest = slices.Insert(busiest, i, l)
			busiest = busiest[:min(n, len(busiest))]
		}
		if more = end < len(r.topics.sorted); more {
			last = string(r.topics.name(end - 1))
		}
		r.mu.RUnlock()
	}
	return busiest
}

// loadOf returns the totals and append rates of the topic s.sorted[at], without its name. baseline holds the counters
// that partitions had the given number of seconds ago. It omits partitions that have been idle since.
func (s *topicIndex) loadOf(at int, baseline map[uint32]appended, seconds float64) (l Load, exists bool) {
	first := s.sorted[at].firstPartition
	numbers := s.partitionLists[first]
	if numbers == nil { // a topic with one partition has no list
		numbers = []uint32{first}
	}
	for _, number := range numbers {
		p := s.get(number, inCommitted)
		if p == nil {
			continue // it is not committed yet
		}
		u := p.committed
		l.Records += u.endOffset
		l.Bytes += u.bytes
		if b, used := baseline[number]; used {
			l.RecordsPerSecond += float64(u.endOffset-b.endOffset) / seconds
			l.BytesPerSecond += float64(u.bytes-b.bytes) / seconds
		}
	}
	return l, s.get(first, inCommitted) != nil
}
