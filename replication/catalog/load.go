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

// add prepares for measuring a partition's throughput. At the partition's first batch in each period, it saves the end
// offset and byte count as a baseline, so it must be called before the batch is counted. skippedOffsets is the gap
// before a batch that is imported from Kafka, which must not count as records.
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
	old := &c.topics.throughput
	c.topics.throughput = throughputMeter{
		period:        old.period + 1,
		previousStart: old.previousStart,
		currentStart:  old.currentStart,
		replayedIndex: index,
	}
}

// AdvanceRatePeriod begins a new period for measuring append rates if the current one is over. Call it every few
// seconds.
func (c *Catalog) AdvanceRatePeriod(now time.Time) {
	if now.Sub(c.topics.throughput.currentStart) < loadPeriod {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	l := &c.topics.throughput
	l.period++
	l.previous, l.active = l.active, nil
	l.previousGaps, l.gaps = l.gaps, nil
	l.previousStart, l.currentStart = l.currentStart, now
}

// baselines returns the end offset and byte count that each recently active partition had when the previous period of
// measurement began. The growth since then is the partition's throughput.
func (l *throughputMeter) baselines() map[uint32]appended {
	baseline := map[uint32]appended{}
	// The previous period comes last, so that its older values win.
	for _, period := range [][]usedPartition{l.active, l.previous} {
		for _, p := range period {
			baseline[p.number] = p.before
		}
	}
	// An import from Kafka can skip offsets. Add them to the baseline, so that they do not count as records.
	for _, g := range slices.Concat(l.gaps, l.previousGaps) {
		if b, used := baseline[g.partition]; used {
			baseline[g.partition] = appended{b.endOffset + g.offsets, b.bytes}
		}
	}
	return baseline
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

// rankIn returns the index at which l belongs in a list of topics that is sorted with the busiest first.
func (l *Load) rankIn(busiest []Load) int {
	rank := len(busiest)
	for rank > 0 && l.busier(&busiest[rank-1]) {
		rank--
	}
	return rank
}

// busiestAtOnce is the number of topics that Busiest looks at while it holds the lock.
const busiestAtOnce = 1000

// Busiest returns the n topics with the most appended bytes per second, busiest first. Their size breaks ties. It looks
// at all partitions: 100,000 take a few milliseconds.
func (r *Reader) Busiest(n int, now time.Time) []Load {
	r.mu.RLock()
	meter := r.topics.throughput // safe to use without the lock, because its slices are only appended to
	r.mu.RUnlock()
	baseline := meter.baselines()
	seconds := max(now.Sub(meter.previousStart), time.Second).Seconds()
	busiest := make([]Load, 0, n+1)
	// Visit the topics in chunks, so that the lock is held only briefly.
	lastName := ""
	for more := true; more; {
		r.mu.RLock()
		start := r.topics.after(lastName)
		end := min(start+busiestAtOnce, len(r.topics.sorted))
		for i := start; i < end; i++ {
			load, exists := r.topics.loadOf(i, baseline, seconds)
			if rank := load.rankIn(busiest); exists && rank < n {
				load.Name = string(r.topics.name(i))
				busiest = slices.Insert(busiest, rank, load)
				busiest = busiest[:min(n, len(busiest))]
			}
		}
		more = end < len(r.topics.sorted)
		if more {
			lastName = string(r.topics.name(end - 1))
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
	p := s.get(first, inCommitted)
	return l, p != nil && p.hidden&inCommitted == 0
}
