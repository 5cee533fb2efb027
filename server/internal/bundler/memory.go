package bundler

import "context"

// Memory is a reservation for one request. The zero value reserves nothing.
type Memory struct {
	owner string
	bytes int64
}

// Bytes returns the size of the reservation.
func (m Memory) Bytes() int { return int(m.bytes) }

// Split takes n bytes out of m, or all that it has, and returns them as a reservation of their own.
func (m *Memory) Split(n int) Memory {
	part := Memory{m.owner, min(int64(n), m.bytes)}
	m.bytes -= part.bytes
	return part
}

// Capped returns how much of n bytes Reserve takes. A request that is larger than any share would wait forever.
func (b *Bundler) Capped(n int) int { return min(n, int(b.opts.Limits.Plan.Direct/2)) }

// Reserve reserves memory for n bytes from the share of a user or client address. If none is free, it waits
// until ctx ends, and then returns its error. The result must be passed to Add or to Release.
func (b *Bundler) Reserve(ctx context.Context, owner string, n int) (Memory, error) {
	limits := b.opts.Limits
	m := Memory{owner, int64(b.Capped(n))}
	for {
		b.mu.Lock()
		freed := b.freed
		b.mu.Unlock()
		if limits.Direct.Take(m.owner, m.bytes) {
			return m, nil
		}
		select {
		case <-freed:
		case <-ctx.Done():
			return Memory{}, ctx.Err()
		}
	}
}

// Release gives back memory that was not passed to Add.
func (b *Bundler) Release(m Memory) {
	if m.bytes == 0 {
		return
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	b.release(m)
}

// release gives back memory, and wakes the callers of Reserve. The caller holds b.mu.
func (b *Bundler) release(m Memory) {
	b.opts.Limits.Direct.Add(m.owner, -m.bytes)
	close(b.freed)
	b.freed = make(chan struct{})
}
