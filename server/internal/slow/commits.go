package slow

import (
	"sync"
	"time"
)

const (
	// Short waits are added up in periods of about periodLength, so that the history covers at least 10 s.
	periodLength = 10 * time.Millisecond
	maxPeriods   = 2048
)

// commitHistory records for what the leader's oldest unacknowledged entry was waiting: first for the leader's disk, and
// then for the followers. Entries are acknowledged in order, so every request that waited for a commit at that time had
// the same cause, and none needs to know its own entry.
type commitHistory struct {
	mu      sync.Mutex
	periods [maxPeriods]period // a ring
	newest  int
}

// period has the time that the oldest entry has waited between two readings of [Log.now].
type period struct {
	from, to        time.Duration
	disk, followers time.Duration
}

// add records a completed entry. The time before the completion of the previous entry belongs to that one.
func (h *commitHistory) add(started, durable, completed time.Duration) {
	h.mu.Lock()
	defer h.mu.Unlock()
	started = max(started, h.periods[h.newest].to)
	durable = max(durable, started)
	if durable > started {
		h.extend(started, durable).disk += durable - started
	}
	if completed > durable {
		h.extend(durable, completed).followers += completed - durable
	}
}

// extend returns the newest period after making it end with a wait. A long wait gets a period of its own.
func (h *commitHistory) extend(from, to time.Duration) *period {
	if to-h.periods[h.newest].from > periodLength {
		h.newest = (h.newest + 1) % maxPeriods
		h.periods[h.newest] = period{from: from}
	}
	p := &h.periods[h.newest]
	p.to = to
	return p
}

// during returns how much of the time between from and to was spent waiting for the disk, and for the followers.
func (h *commitHistory) during(from, to time.Duration) (onDisk, onFollowers time.Duration) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for age := range maxPeriods {
		p := &h.periods[(h.newest-age+maxPeriods)%maxPeriods]
		if p.to <= from {
			break
		}
		if overlap := min(p.to, to) - max(p.from, from); overlap > 0 {
			share := float64(overlap) / float64(p.to-p.from)
			onDisk += time.Duration(share * float64(p.disk))
			onFollowers += time.Duration(share * float64(p.followers))
		}
	}
	return onDisk, onFollowers
}
