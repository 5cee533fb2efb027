package work

import (
	"sync"
	"time"
)

const (
	// longStreak is the number of consecutive failed jobs after which the worker suspects that its command is broken.
	longStreak = 5
	// throttlePause is the time between two requests for jobs while the command seems to be broken.
	throttlePause = 100 * time.Millisecond
	// minProbeDelay and maxProbeDelay bound how long a job is postponed while the command seems to be broken.
	minProbeDelay, maxProbeDelay = time.Second, time.Minute
	// maxSpared limits how many jobs the worker remembers whose failure did not count towards their delivery limit.
	maxSpared = 10_000
)

// failureGuard decides whether jobs fail because they are bad, or because the worker's command is broken. A bad job
// fails while others succeed, and should reach the share group's delivery limit. A broken command, such as one whose
// database is down, fails for all jobs, and must not use up their delivery attempts.
// Its methods may be called concurrently.
type failureGuard struct {
	mu     sync.Mutex
	worked bool // the command has accepted or rejected a job
	streak failureStreak
	// spared holds the jobs whose first failure did not count towards their delivery limit. They come back with a
	// delivery count of 1, and must not be mistaken for new jobs.
	spared map[string]bool
}

// failureStreak describes the consecutive failures of the command that "zue-client work" runs for each job. It is used
// to tell a broken command from bad jobs. A streak ends when the command accepts or rejects a job. With the zero
// value, the command is not considered broken.
type failureStreak struct {
	neverWorked bool // the command has not accepted or rejected any job yet
	failures    int
	// newJobs counts only the failures of first deliveries. Failed retries say nothing about the command, because only
	// bad jobs are left when a queue runs empty.
	newJobs     int
	first, last time.Time // the times of the first and the latest failure
}

// succeed records that the command has accepted or rejected a job, which ends any streak of failures.
func (g *failureGuard) succeed() {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.worked = true
	g.streak = failureStreak{}
}

// fail records that the worker's command has failed for j, and returns the current streak of consecutive failures. The
// caller uses the streak to decide whether the job is bad or the command is broken.
func (g *failureGuard) fail(now time.Time, j *job) failureStreak {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.streak.failures == 0 {
		g.streak = failureStreak{neverWorked: !g.worked, first: now}
	}
	g.streak.failures++
	g.streak.last = now
	if j.deliveries > 1 {
		return g.streak // a job that has failed before is no evidence of a broken command
	}
	// While the command seems broken, a job is "spared": its failure does not count towards its delivery limit. The job
	// then comes back with a delivery count of 1, and looks new. g.spared remembers such jobs, so that newJobs counts
	// each of them only once.
	name := j.String()
	if !g.spared[name] {
		g.streak.newJobs++
	}
	delete(g.spared, name)
	if g.spared == nil || len(g.spared) == maxSpared {
		g.spared = map[string]bool{} // forgetting all jobs bounds the memory
	}
	if g.streak.spares(j) {
		g.spared[name] = true
	}
	return g.streak
}

// throttles reports whether the worker should slow down because its command keeps failing and seems to be broken.
func (g *failureGuard) throttles() bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.streak.outlasts(0) // 0: however recently the failures began
}

// blamesCommand reports whether the failures suggest a broken command instead of bad jobs: the command has either never
// worked, or has failed for several new jobs in a row.
func (s failureStreak) blamesCommand() bool { return s.neverWorked || s.newJobs >= longStreak }

// outlasts reports whether the command seems to be broken, and has failed at least longStreak times in a row over a
// period of at least d.
func (s failureStreak) outlasts(d time.Duration) bool {
	return s.blamesCommand() && s.failures >= longStreak && s.last.Sub(s.first) >= d
}

// spares reports whether the failure of j should not count towards its delivery limit, because the command seems to be
// broken. The first few failures of a streak do count, except on a job's last attempt, so that a command that fails
// only occasionally sees the usual delivery counts.
func (s failureStreak) spares(j *job) bool {
	return s.blamesCommand() && (j.last || s.failures > longStreak)
}

// delay returns how long to postpone a job while the command seems to be broken. The delay grows with the duration of
// the streak, so that the worker gets to try other jobs.
func (s failureStreak) delay() time.Duration {
	return min(max(s.last.Sub(s.first)/2, minProbeDelay), maxProbeDelay)
}
