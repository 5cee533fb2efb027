package replication

import (
	"slices"
	"time"

	"github.com/zue-log/zue/replication/core"
)

// maxDurableWrites bounds the writes that a leader remembers while none of their entries is acknowledged.
const maxDurableWrites = 512

// durableWrite says when the entries from first to last became durable on this node.
type durableWrite struct {
	first, last uint64
	at          time.Time
}

// durableWrites has a leader's finished writes, oldest first, from the last acknowledged entry on. It serves only
// [Options.Completed], and no decision depends on it.
type durableWrites []durableWrite

// add notes that the entries from first to last have become durable.
func (d *durableWrites) add(first, last uint64, at time.Time) {
	writes := *d
	switch n := len(writes); {
	case n > 0 && first <= writes[n-1].last: // another leader has replaced entries
		writes = writes[:0]
	case n == maxDurableWrites:
		// The oldest entries explain the delay, so lose precision for the newest.
		first = writes[n-1].first
		writes = writes[:n-1]
	}
	*d = append(writes, durableWrite{first, last, at})
}

// take returns when the entry of a completed append became durable, or now if it has not. It forgets earlier writes.
func (d *durableWrites) take(a *core.Append, now time.Time) time.Time {
	i := slices.IndexFunc(*d, func(w durableWrite) bool { return w.last >= a.Index })
	if i < 0 {
		return now
	}
	w := (*d)[i]
	*d = slices.Delete(*d, 0, i)
	if isRetry := a.Index < w.first || w.at.Before(a.Started); isRetry {
		return a.Started
	}
	return w.at
}

// reportCompleted passes the times of a completed append to [Options.Completed], unless it was refused without an
// entry.
func reportCompleted(n *Node, a *core.Append, now time.Time) {
	if n.opts.Completed == nil || a.Index == 0 || a.Started.IsZero() {
		return
	}
	durable := now // a single server waits for nothing else
	if !n.queue.Solo {
		durable = n.writer.durable.take(a, now)
	}
	n.opts.Completed(a.Started, durable, now)
}

// noteDurable remembers when a leader's write has finished, for [Options.Completed].
func noteDurable(n *Node, r writeResult) {
	leadsOthers := n.Term() != 0 && !n.queue.Solo
	if first, last := r.write.IndexRange(); leadsOthers && last != 0 && r.err == nil && n.opts.Completed != nil {
		n.writer.durable.add(first, last, time.Now())
	}
}
