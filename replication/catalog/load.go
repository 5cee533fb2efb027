package catalog

import (
	"slices"
	"time"
)

// loadPeriod is how long appends are counted together. Rates are over one to two periods.
const loadPeriod = 5 * time.Second

// load knows how much was appended lately.
type load struct {
	since    time.Time       // start of the previous period
	began    time.Time       // start of the current period
	period   uint16          // number of the current period
	active   []usedPartition // in the current period
	previous []usedPartition // in the previous one
	// replayedIndex is the last entry that the log already had at the start of the node.
	replayedIndex uint64

	gaps, previousGaps []gap // of the same periods
}

// gap is a number of offsets before an imported batch. They do not count as records.
type gap struct {
	partition uint32
	offsets   uint64
}

// usedPartition is a partition with its usage before its first batch in a period.
type usedPartition struct {
	number uint32
	before appended
}

// add is called before a batch is committed.
func (l *load) add(number uint32, p *partition, skipped uint64) {
	if skipped > 0 {
		l.gaps = append(l.gaps, gap{number, skipped})
	}
	if p.period != l.period {
		p.period = l.period
		l.active = append(l.active, usedPartition{number, p.applied})
	}
}

// ExcludeFromLoad keeps the entries up to an index out of the rates, whether or not they are committed yet. A node calls it at its
// start, because the entries that it replays are not new appends.
func (c *Catalog) ExcludeFromLoad(index uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.topics.load = load{period: c.topics.load.period + 1, since: c.topics.load.since, began: c.topics.load.began, replayedIndex: index}
}

// AdvanceLoad begins a new period of the load if the current one is over. Call it at least every few seconds.
func (c *Catalog) AdvanceLoad(now time.Time) {
	if now.Sub(c.topics.load.began) < loadPeriod {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	l := &c.topics.load
	l.period++
	l.previous, l.active = l.active, nil
	l.previousGaps, l.gaps = l.gaps, nil
	l.since, l.began = l.began, now
}

// Load says how much was appended to a topic.
type Load struct {
	Name             string
	Records, Bytes   uint64  // that were ever appended; Records includes the gaps of an import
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

// Busiest returns at most n topics, sorted by their bytes per second, and then by their bytes. It looks at all
// partitions: 100,000 take a few milliseconds.
func (r *Reader) Busiest(n int, now time.Time) []Load {
	r.mu.RLock()
	l := r.topics.load // the lists only grow
	r.mu.RUnlock()
	before := map[uint32]appended{} // at the start of the previous period
	for _, used := range [][]usedPartition{l.active, l.previous} {
		for _, u := range used {
			before[u.number] = u.before
		}
	}
	for _, g := range slices.Concat(l.gaps, l.previousGaps) {
		if b, used := before[g.partition]; used {
			before[g.partition] = appended{b.end + g.offsets, b.bytes}
		}
	}
	seconds := max(now.Sub(l.since), time.Second).Seconds()
	busiest := make([]Load, 0, n+1)
	for last, more := "", true; more; {
		r.mu.RLock()
		at := r.topics.after(last)
		end := min(at+busiestAtOnce, len(r.topics.sorted))
		for ; at < end; at++ {
			l, exists := r.topics.loadOf(at, before, seconds)
			if !exists || len(busiest) == n && (n == 0 || !l.busier(&busiest[n-1])) {
				continue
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

// loadOf returns the load of the topic at this position, without its name. before has the usage of partitions at a time
// that was this many seconds ago, unless it is still the same.
func (s *topicIndex) loadOf(at int, before map[uint32]appended, seconds float64) (l Load, exists bool) {
	first := s.sorted[at].first
	numbers := s.grown[first]
	if numbers == nil {
		numbers = []uint32{first}
	}
	for _, number := range numbers {
		p := s.get(number, applied)
		if p == nil {
			continue // it is not committed yet
		}
		u := p.applied
		l.Records += u.end
		l.Bytes += u.bytes
		if b, used := before[number]; used {
			l.RecordsPerSecond += float64(u.end-b.end) / seconds
			l.BytesPerSecond += float64(u.bytes-b.bytes) / seconds
		}
	}
	return l, s.get(first, applied) != nil
}
