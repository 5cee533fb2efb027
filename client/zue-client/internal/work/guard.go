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
// The guard treats a webhook like a command. Its methods may be called concurrently.
type failureGuard struct {
	mu            sync.Mutex
	worked        bool // the command has accepted or rejected a job
	streak        failureStreak
	lastSuccessAt time.Time // when the command last accepted or rejected a job, or else when the worker started
	// spared holds the jobs whose first failure did not count towards their delivery limit. They come back with a
	// delivery count of 1, and must not be mistaken for new jobs.
	spared map[string]bool
	// pausedUntil is when an overloaded webhook is ready for new jobs again.
	pausedUntil time.Time
}

// failureStreak describes the consecutive failures of the command that "zue-client work" runs for each job. It is used
// to tell a broken command from bad jobs. A streak ends when the command accepts or rejects a job. With the zero
// value, the command is not considered broken.
type failureStreak struct {
	neverWorked bool // the command has not accepted or rejected any job yet
	failures    int
	// newJobs counts only the failures of first deliveries. Failed retries say nothing about the command, because only
	// bad jobs are left when a queue runs empty.
	newJobs           int
	firstAt, latestAt time.Time // the times of the first and the latest failure
	outage            bool      // the latest failure is known not to be the job's fault
}

// succeed records that the command has accepted or rejected a job, which ends any streak of failures.
func (g *failureGuard) succeed() {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.worked = true
	g.lastSuccessAt = time.Now()
	g.streak = failureStreak{}
}

// sinceSuccess returns for how long the command has neither accepted nor rejected a job.
func (g *failureGuard) sinceSuccess() time.Duration {
	g.mu.Lock()
	defer g.mu.Unlock()
	return time.Since(g.lastSuccessAt)
}

// fail records that the worker's command has failed for j, and returns the current streak of consecutive failures. The
// caller uses the streak to decide whether the job is bad or the command is broken.
func (g *failureGuard) fail(now time.Time, j *job) failureStreak {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.streak.failures == 0 {
		g.streak = failureStreak{neverWorked: !g.worked, firstAt: now}
	}
	g.streak.failures++
	g.streak.latestAt = now
	if j.deliveries <= 1 { // a job that has failed before is no evidence of a broken command
		g.countFirstDelivery(j)
	}
	return g.streak
}

// countFirstDelivery counts j among the distinct new jobs for which the worker's command has failed in a row.
//
// While the command seems broken, a failed job is "spared": it returns to the queue without using up an attempt, and so
// looks new at its next delivery. g.spared keeps it from being counted twice. The caller must hold g.mu.
func (g *failureGuard) countFirstDelivery(j *job) {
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
}

// throttles reports whether the worker should slow down because its command keeps failing and seems to be broken.
func (g *failureGuard) throttles() bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	const anyDuration = 0
	return g.streak.outlasts(anyDuration)
}

// pauseFor keeps the worker from taking new jobs for d. The pause is limited, because the response that asks for it may
// concern only one job.
func (g *failureGuard) pauseFor(d time.Duration) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if until := time.Now().Add(min(d, maxProbeDelay)); until.After(g.pausedUntil) {
		g.pausedUntil = until
	}
}

// remainingPause returns for how long the worker should take no new jobs. It is not positive if there is no pause.
func (g *failureGuard) remainingPause() time.Duration {
	g.mu.Lock()
	defer g.mu.Unlock()
	return time.Until(g.pausedUntil)
}

// blamesCommand reports whether the failures suggest a broken command instead of bad jobs: the command is known to be
// down, has never worked, or has failed for several new jobs in a row.
func (s failureStreak) blamesCommand() bool {
	return s.outage || s.neverWorked || s.newJobs >= longStreak
}

// outlasts reports whether the command seems to be broken, and has failed at least longStreak times in a row over a
// period of at least d.
func (s failureStreak) outlasts(d time.Duration) bool {
	return s.blamesCommand() && s.lasts(d)
}

// lasts reports whether the command has failed at least longStreak times in a row over a period of at least d.
func (s failureStreak) lasts(d time.Duration) bool {
	return s.failures >= longStreak && s.latestAt.Sub(s.firstAt) >= d
}

// spares reports whether the failure of j should not count towards its delivery limit, because the command seems to be
// broken. The first few failures of a streak do count, except on a job's last attempt, so that a command that fails
// only occasionally sees the usual delivery counts. Without a limit, all failures count, so that the server can report
// the jobs that keep failing.
func (s failureStreak) spares(j *job) bool {
	return !j.unlimited && s.blamesCommand() && (s.outage || j.lastAttempt || s.failures > longStreak)
}

// delay returns how long to postpone a job while the command seems to be broken. The delay grows with the duration of
// the streak, so that the worker gets to try other jobs.
func (s failureStreak) delay() time.Duration {
	return min(max(s.latestAt.Sub(s.firstAt)/2, minProbeDelay), maxProbeDelay)
}
