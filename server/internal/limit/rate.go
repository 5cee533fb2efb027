package limit

import (
	"sync"
	"time"
)

// Rate is a token-bucket rate limiter for each owner, such as a user. It never forgets an owner, so their number must
// be bounded. Its methods may be called concurrently.
type Rate struct {
	timePerToken time.Duration // how long it takes to earn one token
	timeToFill   time.Duration // how long it takes to fill an empty bucket

	mu         sync.Mutex
	refilledAt map[string]time.Time // when each owner has its whole burst again
}

// NewRate returns a rate at which an owner may use burst units at once, and then perSecond.
func NewRate(perSecond, burst int) *Rate {
	each := time.Second / time.Duration(perSecond)
	return &Rate{timePerToken: each, timeToFill: each * time.Duration(burst), refilledAt: map[string]time.Time{}}
}

// Allows reports whether the owner has not exceeded the rate.
func (r *Rate) Allows(owner string) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	// The owner's token bucket is overdrawn if it needs longer to refill than an empty one would.
	return time.Until(r.refilledAt[owner]) <= r.timeToFill
}

// Add counts n units that the owner has used, even beyond the rate.
func (r *Rate) Add(owner string, n int) {
	r.mu.Lock()
	defer r.mu.Unlock()
	// Each unit postpones the time at which the owner's token bucket is full again.
	now := time.Now()
	untilFull := max(time.Until(r.refilledAt[owner]), 0) + r.timePerToken*time.Duration(n)
	r.refilledAt[owner] = now.Add(untilFull)
}
