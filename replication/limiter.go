package replication

import (
	"cmp"
	"context"
	"sync"
	"sync/atomic"
	"time"
)

// Settings of the limiter, which throttles background work, such as a follower's catch-up, while clients are appending.
const (
	// limiterInterval is the default interval at which a limiter refills its budget.
	limiterInterval = 20 * time.Millisecond
	// idleAfter is the time without appends after which a limiter stops throttling.
	idleAfter = time.Second
	// catchUpFactor is the number of bytes that lagging followers may be sent for each appended byte. With 1, they
	// would never catch up.
	catchUpFactor = 2
)

// limiter limits the bytes per second that are sent to lagging followers while clients are appending, because both
// share disk, network and processors. The limit is rate, or catchUpFactor times the appended bytes if that is more. So
// appends keep most of the capacity, and followers always catch up. Uploads and the cleaner are throttled in the same
// way.
type limiter struct {
	rate          int64         // bytes per second
	interval      time.Duration // at which the budget grows; 0: limiterInterval
	appendedBytes atomic.Int64  // total bytes that the node has appended to its log

	mu           sync.Mutex
	budgetBytes  int64 // bytes that may be sent now; negative after sending too much
	countedBytes int64 // value of appendedBytes at the last update
	updated      time.Time
	lastAppend   time.Time // last update that found new appends
}

// spend takes n bytes from the budget, which may become negative. Then the next calls of wait block longer.
func (l *limiter) spend(n int) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.budgetBytes -= int64(n)
}

// throttle charges doneBytes of background work, and blocks until the rate limit permits more, or ctx ends. The limit
// depends on how busy the clients are, so the caller also passes the total that they have appended to the log.
func (l *limiter) throttle(ctx context.Context, doneBytes int, totalAppendedBytes int64) error {
	l.appendedBytes.Store(totalAppendedBytes)
	l.spend(doneBytes)
	return l.wait(ctx)
}

// wait blocks until the rate limit permits more bytes. If ctx ends first, it returns the context's error.
func (l *limiter) wait(ctx context.Context) error {
	for {
		d := l.pause(time.Now())
		if d == 0 {
			return ctx.Err()
		}
		select {
		case <-time.After(d):
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// pause refills the budget, and returns 0 if more bytes may be sent now. Otherwise it returns how long to wait before
// calling pause again.
func (l *limiter) pause(now time.Time) time.Duration {
	l.mu.Lock()
	defer l.mu.Unlock()
	interval := cmp.Or(l.interval, limiterInterval)
	if now.Sub(l.updated) >= interval {
		l.refill(now, interval)
	}
	// While clients append nothing, there is no limit.
	if now.Sub(l.lastAppend) > idleAfter {
		l.budgetBytes = max(l.budgetBytes, 0) // bytes sent without a limit do not count later
		return 0
	}
	if l.budgetBytes > 0 {
		return 0
	}
	return interval - now.Sub(l.updated)
}

// refill grants background work, such as a follower's catch-up, its budget for the time since the last refill. The
// caller holds l.mu.
func (l *limiter) refill(now time.Time, interval time.Duration) {
	elapsed := now.Sub(l.updated)
	totalAppended := l.appendedBytes.Load()
	newlyAppended := totalAppended - l.countedBytes
	if newlyAppended > 0 {
		l.lastAppend = now
	}
	if elapsed > idleAfter { // the limiter was not in use, so grant only one interval's budget for that time
		elapsed = interval
		newlyAppended = 0
	}
	// Grant more than the configured rate if that is needed to outpace the appends.
	grantBytes := max(int64(float64(l.rate)*elapsed.Seconds()), newlyAppended*catchUpFactor)
	// Debt carries over, but unused budget does not, because a saved-up burst would slow down appends.
	l.budgetBytes = min(l.budgetBytes+grantBytes, grantBytes)
	l.countedBytes = totalAppended
	l.updated = now
}
