package work

import (
	"sync"
	"time"
)

const (
	// longStreak is the number of failures in a row from which work takes them for more than chance.
	longStreak = 5
	// throttlePause is the time between two requests for jobs while the command seems to be broken.
	throttlePause = 100 * time.Millisecond
	// minProbeDelay and maxProbeDelay bound the delay of a job for which a broken command has failed.
	minProbeDelay, maxProbeDelay = time.Second, time.Minute
	// maxSpared bounds failureGuard.spared.
	maxSpared = 10_000
)

// failureGuard tells a broken command from bad jobs. A bad job fails while others succeed, and should reach the group's limit of deliveries.
// A broken command, such as one whose database is down, fails for all jobs, and must not make the group drop them.
// Its methods may be called concurrently.
type failureGuard struct {
	mu     sync.Mutex
	worked bool // the command has accepted or rejected a job
	streak failureStreak
	// spared has the jobs whose first delivery did not count, so that they do not pass for new ones when they come again.
	spared map[string]bool
}

// failureStreak describes the failures since the command has last worked. The zero value blames the jobs.
type failureStreak struct {
	neverWorked bool
	failures    int
	// newJobs counts the failures of first deliveries. Retries prove nothing, because only bad jobs are left when a queue runs empty.
	newJobs     int
	first, last time.Time
}

func (g *failureGuard) succeed() {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.worked = true
	g.streak = failureStreak{}
}

// fail counts the failure of a job, and returns the streak that it belongs to.
func (g *failureGuard) fail(now time.Time, j *job) failureStreak {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.streak.failures == 0 {
		g.streak = failureStreak{neverWorked: !g.worked, first: now}
	}
	g.streak.failures++
	g.streak.last = now
	if j.deliveries > 1 {
		return g.streak
	}
	name := j.String()
	if !g.spared[name] {
		g.streak.newJobs++
	}
	delete(g.spared, name)
	if g.spared == nil || len(g.spared) == maxSpared {
		g.spared = map[string]bool{}
	}
	if g.streak.spares(j) {
		g.spared[name] = true
	}
	return g.streak
}

// throttles reports whether the worker should take jobs slowly.
func (g *failureGuard) throttles() bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.streak.outlasts(0)
}

func (s failureStreak) blamesCommand() bool { return s.neverWorked || s.newJobs >= longStreak }

// outlasts reports whether the command has seemed broken for a long streak, and at least for a duration.
func (s failureStreak) outlasts(d time.Duration) bool {
	return s.blamesCommand() && s.failures >= longStreak && s.last.Sub(s.first) >= d
}

// spares reports whether the failure of a job should not count as a delivery. The first few failures do count, unless they would end
// the job, so that a command that fails now and then sees the usual delivery counts.
func (s failureStreak) spares(j *job) bool {
	return s.blamesCommand() && (j.last || s.failures > longStreak)
}

// delay returns how long a spared job waits. It grows with the streak, so that the worker gets to try further jobs.
func (s failureStreak) delay() time.Duration {
	return min(max(s.last.Sub(s.first)/2, minProbeDelay), maxProbeDelay)
}
