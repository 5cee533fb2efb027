package replication

import (
	"context"
	"sync/atomic"

	"github.com/zue-log/zue/replication/core"
)

const (
	// maxFeedMessages is the capacity of a feed's queue of messages to one node. raft keeps fewer than that in flight.
	maxFeedMessages = 256
	// maxUnsentBytes limits the bytes that a feed has passed to the transport and that are not sent yet. It is enough
	// to keep the network busy while the next entries are read. More would be wasted if the connection breaks.
	maxUnsentBytes = 4 << 20
)

// feed is the queue of messages to one node, typically a lagging follower, whose entries must first be read from the
// disk. Later messages that must not overtake them wait in the same queue. Each feed has its own goroutine, so that a
// slow disk or a lagging follower does not delay messages to the other nodes.
type feed struct {
	node  *Node
	queue chan queuedMessage
	// queued is the number of messages that the transport has not got yet. Only the core's goroutine increases it. So
	// if it is 0, that goroutine may pass a message to the transport directly.
	queued atomic.Int64
	// lossCount counts how often messages to the node were lost. All messages that were queued before are then useless,
	// because raft sends their entries again.
	lossCount   atomic.Uint64
	unsentBytes atomic.Int64  // bytes that the transport has accepted but not sent yet
	sent        chan struct{} // has a token when unsentBytes has decreased
}

// queuedMessage is a message that waits to be sent to another node. lossCount is the value of feed.lossCount when the
// message was queued. If that counter has grown since, the message is dropped, because raft will send its entries
// again.
type queuedMessage struct {
	message   *core.Message
	lossCount uint64
}

// newFeed returns an empty queue for messages to one follower whose entries must first be read from the disk.
func newFeed(n *Node) *feed {
	return &feed{node: n, queue: make(chan queuedMessage, maxFeedMessages), sent: make(chan struct{}, 1)}
}

// put queues a message for a follower, or returns false if the queue is full. It stores the current count of lost
// messages with m. If that count grows while m waits, m is dropped, because raft will send its entries again.
func (f *feed) put(m *core.Message) bool {
	f.queued.Add(1)
	select {
	case f.queue <- queuedMessage{m, f.lossCount.Load()}:
		return true
	default:
		f.queued.Add(-1)
		return false
	}
}

// dropQueued makes the feed discard the messages that now wait for the follower, by changing the count that they were
// queued with. It is called when an earlier message was lost, because raft then sends all their entries again.
func (f *feed) dropQueued() { f.lossCount.Add(1) }

// hasBacklog reports whether messages to the follower are still waiting in f, which may be nil.
func (f *feed) hasBacklog() bool { return f != nil && f.queued.Load() > 0 }

// run sends messages until the queue is closed. It drops them after ctx has ended.
func (f *feed) run(ctx context.Context) {
	for next := range f.queue {
		// If a message was lost since this one was queued, drop this one too: raft will send its entries again.
		if ctx.Err() == nil && next.lossCount == f.lossCount.Load() {
			f.send(ctx, next.message)
		}
		f.queued.Add(-1)
	}
}

// send reads a message's entries from the log if necessary, and passes the message to the transport.
func (f *feed) send(ctx context.Context, m *core.Message) {
	n := f.node
	if !m.NeedsLoad() {
		n.opts.Transport.Send([]*core.Message{m}, nil)
		return
	}
	// Wait for the rate limit of lagging followers, and for space in the transport. Do so before reading the entries,
	// so that they are sent soon after their checksums were verified.
	if m.CatchUp() && n.limiter.wait(ctx) != nil {
		return
	}
	if !f.waitForTransport(ctx) {
		return
	}
	loaded, release, err := m.Load(n.log)
	if err != nil {
		// Entries that were read before the error are still sent, but the messages behind this one are useless.
		f.dropQueued()
		_ = n.submit(ctx, func(c *core.Core) { c.LoadFailed(m, err) }) // fails only if the node has stopped
	}
	if loaded == nil {
		return
	}
	size := loaded.Bytes()
	if m.CatchUp() {
		n.limiter.spend(size)
	}
	f.unsentBytes.Add(int64(size))
	n.opts.Transport.Send([]*core.Message{loaded}, func() {
		release()
		f.unsentBytes.Add(int64(-size))
		// Wake waitForTransport.
		select {
		case f.sent <- struct{}{}:
		default: // a wake-up is already pending
		}
	})
}

// waitForTransport waits until the transport holds at most maxUnsentBytes bytes from this feed. It returns false if ctx
// ends.
func (f *feed) waitForTransport(ctx context.Context) bool {
	for f.unsentBytes.Load() > maxUnsentBytes {
		select {
		case <-f.sent:
		case <-ctx.Done():
			return false
		}
	}
	return true
}
