package sim

import (
	"bytes"
	"time"

	"github.com/zue-log/zue/replication/core"
)

// link is one direction of the simulated network between two nodes.
type link struct{ from, to core.NodeID }

// sendQueue holds the messages to one lagging peer whose entries must first be read from disk, and
// the later messages that must not overtake them. It follows the same rules as the queue in package replication.
type sendQueue struct {
	queued    int
	busyUntil time.Duration // when the last message leaves
	// generation counts overflows and failed reads. Each of them drops all messages that are queued at the time.
	generation int
}

// maxQueuedMessages is the most messages that may be queued for one lagging peer, as in package replication.
const maxQueuedMessages = 256

// sendOrQueue sends m to another node. It queues m if its entries must be read from disk, or if it must not overtake
// queued messages.
func (n *node) sendOrQueue(m *core.Message) {
	queue := n.sendQueues[m.To]
	if queue == nil {
		queue = &sendQueue{}
		n.sendQueues[m.To] = queue
	}
	if !m.NeedsLoad() && (queue.queued == 0 || m.Urgent()) {
		n.send(m)
		return
	}
	if queue.queued == maxQueuedMessages {
		queue.generation++
		n.core.Unreachable(m.To)
		return
	}
	queue.queued++
	queue.busyUntil = max(queue.busyUntil, n.now) + n.random("disk latency").between(0, n.plan.writeTime/10)
	// If the generation changes while m waits, the queue has overflowed or a read has failed, and m is dropped too.
	generation := queue.generation
	n.later(queue.busyUntil-n.now, func() {
		queue.queued--
		switch {
		case generation != queue.generation:
			n.stats.LostMessages++
		case m.NeedsLoad():
			n.loadAndSend(m)
		default:
			n.send(m)
		}
	})
}

// loadAndSend fills in a replication message's entries from the node's log, and sends the message.
func (n *node) loadAndSend(m *core.Message) {
	loaded, release, err := m.Load(n.log)
	if loaded != nil {
		// Encode and decode the message, so that it no longer points into the log's memory.
		onWire, err := core.DecodeMessage(bytes.Join(loaded.Encode(0), nil))
		if err != nil {
			n.failRun("node %d: message %+v: %v", n.id, loaded, err)
		}
		release()
		n.stats.Loads.Total++
		// For coverage statistics, count the messages that copy a part of the log with aborted or open transactions.
		if s := onWire.Stored; s != nil && n.hasTransactions() {
			if n.findUncommitted(m.FirstIndex, s.ThroughIndex) != nil {
				n.stats.UnpurgedTransfers++
			}
		}
		n.send(onWire)
	}
	if err != nil {
		n.tracef("%d: %v", n.id, err)
		n.stats.Loads.Failed++
		// A new generation drops the messages to the same node that are queued behind m.
		n.sendQueues[m.To].generation++
		n.core.LoadFailed(m, err)
		n.handleReady()
	}
}

// send sends a message, which may be lost, delayed or duplicated.
func (w *world) send(m *core.Message) {
	w.stats.Messages++
	if w.random("lost messages").faultOneIn(w.plan.loss) || w.blocked[link{from: m.From, to: m.To}] {
		w.stats.LostMessages++
		return
	}
	n := 1
	if w.random("duplicate messages").faultOneIn(w.plan.double) {
		n = 2
		w.stats.DuplicatedMessages++
	}
	for range n {
		d := w.random("network latency").between(0, w.plan.networkDelay)
		if rng := w.random("late messages"); rng.faultOneIn(w.plan.late) {
			d = rng.between(0, 3*time.Second)
			w.stats.DelayedMessages++
		}
		w.after(w.plan.roundTrip/2+d, func() { w.deliver(m) })
	}
}

// deliver passes a message to the core of its recipient.
func (w *world) deliver(m *core.Message) {
	w.oldSite.receive(m)
	n := w.nodes[m.To-1]
	if n.core == nil || w.blocked[link{from: m.From, to: m.To}] || w.droppedByLag(m) || w.droppedBySlowLink(m) {
		w.stats.LostMessages++
		return
	}
	n.ifRunning(n.pid, func() {
		if err := n.core.Step(m); err != nil {
			w.failRun("message %+v to node %d: %v", m, n.id, err)
		}
		n.checkRefusesPromotion(m)
		n.handleReady()
	})
}
