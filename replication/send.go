package replication

import (
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/zue-log/zue/replication/core"
)

// commitDelay is how long the leader may hold back a message that only tells a follower the new commit index, in the
// hope of sending the index with the next entries. Consumers on the follower see records later by up to this time.
const commitDelay = time.Millisecond

// delayed holds, for each follower, a postponed raft message that carries only the commit index. If more entries are
// sent to the follower within commitDelay, their message has the commit index too, and the postponed one is dropped.
type delayed struct {
	messages map[core.NodeID]*core.Message
	timer    *time.Timer // fires when they must be sent
}

// hold postpones a message that carries only the commit index, in place of any earlier one to the same follower.
func (d *delayed) hold(m *core.Message) {
	if len(d.messages) == 0 {
		d.timer.Reset(commitDelay)
	}
	d.messages[m.To] = m
}

// send passes the core's messages to the transport. A message whose entries must first be read from the disk goes
// through the recipient's feed (a queue with its own goroutine), as do later messages with entries, so that they stay
// in order. If the feed is full, the message is dropped.
func (n *Node) send(c *core.Core, messages []*core.Message) {
	sendNow := messages[:0]
	for _, m := range messages {
		isAppend := m.Kind == core.KindRaft && m.Raft.GetType() == raftpb.MsgApp
		switch {
		case isAppend && len(m.Raft.GetEntries()) == 0:
			// The message only carries the commit index. Hold it back, in case entries follow soon.
			n.delayedCommits.hold(m)
			continue
		case isAppend:
			// This message carries the commit index too, so a held-back one is no longer needed.
			delete(n.delayedCommits.messages, m.To)
		}
		// Urgent messages, such as heartbeats and votes, may overtake those in the feed.
		f := n.feeds[m.To]
		viaFeed := !m.Urgent() && (m.NeedsLoad() || f.hasBacklog())
		switch {
		case !viaFeed:
			sendNow = append(sendNow, m)
		case f == nil: // the node was removed
		case !f.put(m):
			f.dropQueued()
			c.Unreachable(m.To)
		}
	}
	if len(sendNow) > 0 {
		n.opts.Transport.Send(sendNow, nil)
	}
}

// sendDelayed sends the updates of the commit index that were held back for commitDelay.
func (n *Node) sendDelayed() {
	var messages []*core.Message
	for id, m := range n.delayedCommits.messages {
		// If earlier messages to the follower are still queued, queue this one behind them. Otherwise, or if the
		// queue is full, send it directly.
		if f := n.feeds[id]; !f.hasBacklog() || !f.put(m) {
			messages = append(messages, m)
		}
	}
	clear(n.delayedCommits.messages)
	if len(messages) > 0 {
		n.opts.Transport.Send(messages, nil)
	}
}
