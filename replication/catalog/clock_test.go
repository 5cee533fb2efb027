package catalog

import (
	"math/rand/v2"
	"sort"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/watermark"
	"github.com/zue-log/zue/storage"
)

const (
	hour = int64(time.Hour / time.Millisecond)
	day  = 24 * hour
	year = 365 * day
)

// clockedCatalog is a log with nothing but marks. Its clock can be wrong.
type clockedCatalog struct {
	*Catalog
	times []int64 // the true times of the entries, from index 1 on
}

func newClockedCatalog() *clockedCatalog { return &clockedCatalog{Catalog: New(10, DefaultPolicy)} }

// addClockEntry appends a clock entry at a true time, when the clock shows another one.
func (m *clockedCatalog) addClockEntry(now, clock int64) {
	m.times = append(m.times, now)
	m.clock.timeline.add(uint64(len(m.times)), clock, watermark.PerTopic{})
}

// requireOlder compares LastIndexOlderThan with the truth. It may be wrong by a part of the age, and by an absolute
// time.
func (m *clockedCatalog) requireOlder(t *testing.T, age int64, early, late float64, slack int64) {
	now := m.times[len(m.times)-1]
	index := int(m.Reader().Clock().LastIndexOlderThan(now, age))
	if index > 0 {
		require.GreaterOrEqual(t, now-m.times[index-1], age-int64(early*float64(age))-slack, "too early")
	}
	oldest := sort.Search(len(m.times), func(i int) bool { return now-m.times[i] < age+int64(late*float64(age))+slack })
	require.GreaterOrEqual(t, index, oldest, "too late: age %v", time.Duration(age)*time.Millisecond)
}

// TestOlderThan has marks for ten years. Few of them stay in memory, but times are known to a few percent.
func TestOlderThan(t *testing.T) {
	m := newClockedCatalog()
	start := 50 * year
	for now := start; now < start+10*year; now += hour / 60 {
		m.addClockEntry(now, now)
	}
	require.LessOrEqual(t, len(m.clock.timeline), maxPoints)
	for age := hour / 60; age < 9*year; age += 1 + age/50 {
		m.requireOlder(t, age, 0, 0.04, hour/60)
	}
	require.Greater(t, len(m.clock.timeline), 300)
	require.Zero(t, m.Reader().Clock().LastIndexOlderThan(start+10*year, 11*year))
}

// TestWrongClocks has clocks that are sometimes wrong by years. Marks are thinned out then, too.
func TestWrongClocks(t *testing.T) {
	for seed := range uint64(100) {
		rng := rand.New(rand.NewPCG(seed, 2))
		m := newClockedCatalog()
		now, wrong, until := 50*year, int64(0), int64(0)
		step := 1 + rng.Int64N(hour)
		for range 20_000 {
			now += 1 + rng.Int64N(2*step)
			switch {
			case now < until:
			case rng.IntN(3000) == 0:
				wrong, until = []int64{-now, -5 * year, 40 * year, -day}[rng.IntN(4)], now+rng.Int64N(2*day)
			default:
				wrong = 0
			}
			m.addClockEntry(now, now+wrong)
		}
		require.LessOrEqual(t, len(m.clock.timeline), maxPoints)
		now = max(now, until) + 1
		m.addClockEntry(now, now)
		for age := hour; age < now-m.times[0]; age += 1 + age/5 {
			m.requireOlder(t, age, 0.04, 0.08, 3*day)
		}
	}
}

// TestSlowClock has a clock that is often behind. So entries must not look old.
func TestSlowClock(t *testing.T) {
	m := newClockedCatalog()
	rng := rand.New(rand.NewPCG(1, 5))
	for now := 50 * year; now < 51*year; now += hour / 10 {
		m.addClockEntry(now, now-rng.Int64N(2)*rng.Int64N(now))
	}
	for age := hour; age < year; age += 1 + age/50 {
		m.requireOlder(t, age, 0, 0.04, 2*hour)
	}
}

// TestRandomClocks has marks with any times. They must need little memory.
func TestRandomClocks(t *testing.T) {
	m := newClockedCatalog()
	rng := rand.New(rand.NewPCG(1, 3))
	for range 50_000 {
		clock := int64(rng.Uint64() >> rng.IntN(64))
		m.addClockEntry(0, clock)
		require.LessOrEqual(t, len(m.clock.timeline), maxPoints)
		require.Equal(t, clock, m.clock.timeline[len(m.clock.timeline)-1].unixMillis, "the newest one is in Limits")
	}
}

// TestMarksOfCheckpoint compares catalogs that started with different checkpoints.
func TestMarksOfCheckpoint(t *testing.T) {
	whole := New(10, DefaultPolicy)
	all := []*Catalog{whole}
	rng := rand.New(rand.NewPCG(1, 4))
	add := func(body []byte) {
		e := storage.NewEntry(whole.NextIndex(), 1, storage.KindControl, body)
		for _, c := range all {
			require.NoError(t, c.Add(&e, 5))
		}
	}
	now := int64(0)
	for range 5000 {
		now += rng.Int64N(day) - hour
		add(ClockEntry{Latest: now}.Encode())
		switch rng.IntN(100) {
		case 0:
			c := New(10, DefaultPolicy)
			c.Reset(storage.Position{Index: whole.NextIndex() - 1, Offset: 5})
			all = append(all, c)
			body, last := whole.CheckpointPart(true, 1000)
			require.True(t, last)
			add(body)
		case 1, 2, 3:
			index := whole.NextIndex() - rng.Uint64N(3)
			for _, c := range all {
				c.Commit(index)
				c.Truncate(index + 1)
			}
		}
	}
	require.Greater(t, len(all), 20)
	for _, c := range all {
		c.Commit(whole.NextIndex())
		require.Equal(t, whole.clock.timeline, c.clock.timeline)
		require.Equal(t, whole.clock.state.committed, c.clock.state.committed)
	}
}

func BenchmarkAddClockEntry(b *testing.B) {
	var l timeline
	index := uint64(0)
	for b.Loop() {
		index++
		l.add(index, int64(index)*5000, watermark.PerTopic{})
	}
	b.ReportMetric(float64(len(l)), "marks")
}

func BenchmarkOlderThan(b *testing.B) {
	m := newClockedCatalog()
	for now := int64(0); now < 10*year; now += hour / 10 {
		m.addClockEntry(now, now)
	}
	for b.Loop() {
		m.Reader().Clock().LastIndexOlderThan(10*year, day)
	}
}

// A clock entry without a time must not make earlier clock entries look a week old, because they would be thinned out,
// and records would expire late.
func TestMarkWithUnknownTime(t *testing.T) {
	m := newClockedCatalog()
	const step = 5000
	start := 50 * year
	for now := start; now < start+8*hour; now += step {
		if now == start+4*hour {
			m.addClockEntry(now, UnknownTime)
			continue
		}
		m.addClockEntry(now, now)
		m.requireOlder(t, 2*hour, 0, 0.08, 2*step)
	}
}
