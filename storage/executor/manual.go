package executor

import (
	"slices"
	"sort"
	"sync"
	"time"
)

// Manual is an Executor with a simulated clock, for tests. Tasks run only within Step and Advance, on the caller's
// goroutine, and only Advance moves the clock. Tasks run in order of their due time and then of their submission, which
// makes a single-threaded program deterministic. The methods may be called concurrently, and from tasks.
type Manual struct {
	mu    sync.Mutex
	now   time.Time
	tasks []*manualTask // sorted by due time, then by submission
}

// manualTask is a function that a [Manual] executor runs when its clock has reached due.
type manualTask struct {
	due time.Time
	run func()
}

// NewManual returns a Manual whose clock starts at start.
func NewManual(start time.Time) *Manual { return &Manual{now: start} }

// Now implements [Executor].
func (m *Manual) Now() time.Time {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.now
}

// After implements [Executor].
func (m *Manual) After(d time.Duration, task func()) (stop func() bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	t := &manualTask{due: m.now.Add(max(d, 0)), run: task}
	at := sort.Search(len(m.tasks), func(i int) bool { return m.tasks[i].due.After(t.due) })
	m.tasks = slices.Insert(m.tasks, at, t)
	return func() bool {
		m.mu.Lock()
		defer m.mu.Unlock()
		i := slices.Index(m.tasks, t)
		if i < 0 {
			return false
		}
		m.tasks = slices.Delete(m.tasks, i, i+1)
		return true
	}
}

// Step runs the first task that is due. It returns false if no task is due.
func (m *Manual) Step() bool {
	m.mu.Lock()
	if len(m.tasks) == 0 || m.tasks[0].due.After(m.now) {
		m.mu.Unlock()
		return false
	}
	t := m.tasks[0]
	m.tasks = slices.Delete(m.tasks, 0, 1)
	m.mu.Unlock()
	t.run()
	return true
}

// Advance moves the clock forward by d and runs all tasks that become due, including tasks that these tasks submit.
func (m *Manual) Advance(d time.Duration) {
	m.mu.Lock()
	until := m.now.Add(d)
	m.mu.Unlock()
	for {
		for m.Step() {
		}
		m.mu.Lock()
		if len(m.tasks) == 0 || m.tasks[0].due.After(until) {
			m.now = until
			m.mu.Unlock()
			return
		}
		m.now = m.tasks[0].due
		m.mu.Unlock()
	}
}
