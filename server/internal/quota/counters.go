package quota

import (
	"cmp"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// maxCounters is the number of names beyond which further ones are counted together as otherName.
	maxCounters = 50_000
	otherName   = "@other"
	// period is the unit of time by which [Counters.Busiest] ranks: it considers the current period and the last one.
	period = 5 * time.Minute
)

// Counters count the traffic of users or of topics. The zero value is ready to use, and is safe for concurrent use.
type Counters struct {
	byName sync.Map // of *Counter
	count  atomic.Int64

	ranking     sync.Mutex // guards periodBegan, and the unexported fields of each Counter
	periodBegan time.Time
}

// Counter counts the traffic of one user or topic.
type Counter struct {
	Name              string
	BytesIn, BytesOut atomic.Int64
	// Throttled counts how often a byte rate has delayed or refused a request.
	Throttled atomic.Int64

	beforeLastPeriod, beforePeriod int64 // the sum of the counts when these periods began
	recent                         int64 // its growth since the last period began
}

// Of returns the counter for a name. The caller must not keep it, because idle counters are dropped.
func (s *Counters) Of(name string) *Counter {
	if c, ok := s.byName.Load(name); ok {
		return c.(*Counter)
	}
	if s.count.Load() >= maxCounters && name != otherName {
		return s.Of(otherName)
	}
	fresh := &Counter{Name: strings.Clone(name)}
	c, existed := s.byName.LoadOrStore(fresh.Name, fresh)
	if !existed {
		s.count.Add(1)
	}
	return c.(*Counter)
}

// Busiest returns the n counters that have recently grown the most, and drops those that have not grown at all.
func (s *Counters) Busiest(n int) (busiest []*Counter) {
	s.ranking.Lock()
	defer s.ranking.Unlock()
	periodIsOver := time.Since(s.periodBegan) >= period
	if periodIsOver {
		s.periodBegan = time.Now()
	}
	for name, value := range s.byName.Range {
		c := value.(*Counter)
		sum := c.BytesIn.Load() + c.BytesOut.Load() + c.Throttled.Load()
		if periodIsOver {
			c.beforeLastPeriod, c.beforePeriod = c.beforePeriod, sum
		}
		c.recent = sum - c.beforeLastPeriod
		if c.recent > 0 {
			busiest = append(busiest, c)
		} else if periodIsOver {
			s.byName.Delete(name)
			s.count.Add(-1)
		}
	}
	slices.SortFunc(busiest, func(a, b *Counter) int { return cmp.Compare(b.recent, a.recent) })
	return busiest[:min(n, len(busiest))]
}
