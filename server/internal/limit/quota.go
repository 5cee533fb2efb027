// Package limit bounds the resources that clients can use, so that no user can take everything. Usage is attributed to
// an owner: the client's user or, without authentication, its address.
//
// A [Quota] limits long-lived state, and refuses requests at its limit. A [Budget] limits the memory of requests in
// progress, and makes them wait. A [Semaphore] limits concurrent slow requests. Each connection uses them through its
// [Meter], and a [Counter] records how often a limit was reached.
//
// docs/reference/limits.md lists the limits, and docs/internals/memory.md has the design.
package limit

import (
	"sync"
	"sync/atomic"
	"time"
)

// Counter counts how often a limit has refused or delayed a client. The zero value is ready. Its methods may be called
// concurrently.
type Counter struct {
	count atomic.Uint64
	last  atomic.Pointer[time.Time]
}

// Add counts one event.
func (c *Counter) Add() {
	c.last.Store(new(time.Now()))
	c.count.Add(1)
}

// RaiseTo sets the number of events to n, if that is more. It is for events that are counted elsewhere, and only one
// goroutine may call it.
func (c *Counter) RaiseTo(n uint64) {
	if n > c.count.Load() {
		c.last.Store(new(time.Now()))
		c.count.Store(n)
	}
}

// Load returns the number of events, and the time since the last one. Without events, both are 0.
func (c *Counter) Load() (count uint64, ago time.Duration) {
	if count = c.count.Load(); count == 0 {
		return 0, 0
	}
	return count, time.Since(*c.last.Load())
}

// shareFactor limits each user's share of a resource to this multiple of the amount that is still free. One user can
// thus take three quarters, and the next one three quarters of the rest. This is the dynamic threshold of Choudhury and
// Hahne, with which network switches share their buffers.
const shareFactor = 3

// shares records how much of a resource each quota owner holds: each user or, without authentication, client address.
type shares struct {
	size, taken int64
	byOwner     map[string]int64
}

// fits reports whether a user or client address may take n more units of a shared resource. Its limit depends on what
// is still free, so that it can never take everything: with a shareFactor of 3, a lone user gets 75 of 100 units.
// headroom is an amount to set aside, which does not count as free.
func (s *shares) fits(owner string, n, headroom int64) bool {
	heldAfter := s.byOwner[owner] + n
	freeAfter := s.size - s.taken - n - headroom
	return heldAfter <= shareFactor*freeAfter
}

// largestOwner returns the user or client address that holds the most, or "" if nothing is held.
func (s *shares) largestOwner() (largest string) {
	for owner, n := range s.byOwner {
		if n > s.byOwner[largest] {
			largest = owner
		}
	}
	return largest
}

// add adds n, which may be negative, to the owner's share.
func (s *shares) add(owner string, n int64) {
	if s.byOwner == nil {
		s.byOwner = map[string]int64{}
	}
	s.taken += n
	s.byOwner[owner] += n
	if s.byOwner[owner] == 0 {
		delete(s.byOwner, owner)
	}
}

// Quota shares an amount, such as bytes or connections, among owners. An owner gets at most three quarters of what the
// others leave free. Its methods may be called concurrently.
type Quota struct {
	refused *Counter

	mu     sync.Mutex
	shares shares
}

// NewQuota returns a quota of the given size, which counts its refusals in refused.
func NewQuota(size int64, refused *Counter) *Quota {
	return &Quota{refused: refused, shares: shares{size: size}}
}

// Take adds n to the owner's share, and reports whether that was allowed. If n is 0 or less, it always succeeds.
func (q *Quota) Take(owner string, n int64) bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	allowed := q.allows(owner, n)
	if allowed {
		q.shares.add(owner, n)
	}
	return allowed
}

// CanTake reports whether Take would succeed, without taking anything. Like Take, it counts a refusal.
func (q *Quota) CanTake(owner string, n int64) bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.allows(owner, n)
}

// allows reports whether the owner may take n more, and counts a refusal if not. The caller holds q.mu.
func (q *Quota) allows(owner string, n int64) bool {
	if n > 0 && !q.shares.fits(owner, n, 0) {
		q.refused.Add()
		return false
	}
	return true
}

// Add adds n to the owner's share, even beyond the limit. A negative n gives something back.
func (q *Quota) Add(owner string, n int64) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.shares.add(owner, n)
}

// Taken returns what all owners hold together.
func (q *Quota) Taken() int64 {
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.shares.taken
}
