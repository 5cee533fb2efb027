package replication

import (
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/zue-log/zue/replication/core"
)

// commitDelay is the longest time for which a message is delayed that only tells a follower which entries are
// committed. Its readers see the entries later by that time.
const commitDelay = time.Millisecond

// delayed holds the delayed messages. If the next entries for a follower come within commitDelay, their message also
// has the commit index, and replaces the delayed one.
type delayed struct {
	messages map[core.NodeID]*core.Message
	timer    *time.Timer // fires when they must be sent
}

// send sends messages. If entries must be read from the log first, the feed of that node does that. It also sends all
// later messages with entries, so that they stay in order. Messages that find no room in the feed are lost.
func (n *Node) send(c *core.Core, messages []*core.Message) {
	now := messages[:0]
	for _, m := range messages {
		app := m.Kind == core.KindRaft && m.Raft.GetType() == raftpb.MsgApp
		switch {
		case app && len(m.Raft.GetEntries()) == 0:
			if len(n.delayed.messages) == 0 {
				n.delayed.timer.Reset(commitDelay)
			}
			n.delayed.messages[m.To] = m
			continue
		case app:
			delete(n.delayed.messages, m.To)
		}
		if f := n.feeds[m.To]; !m.Urgent() && (m.NeedsLoad() || f != nil && f.queued.Load() > 0) {
			if f == nil { // the node was removed
				continue
			}
			if !f.put(m) {
				f.lost.Add(1)
				c.Unreachable(m.To)
			}
			continue
		}
		now = append(now, m)
	}
	if len(now) > 0 {
		n.opts.Transport.Send(now, nil)
	}
}

// sendDelayed sends the delayed messages.
func (n *Node) sendDelayed() {
	var messages []*core.Message
	for id, m := range n.delayed.messages {
		if f := n.feeds[id]; f == nil || f.queued.Load() == 0 || !f.put(m) {
			messages = append(messages, m)
		}
	}
	clear(n.delayed.messages)
	if len(messages) > 0 {
		n.opts.Transport.Send(messages, nil)
	}
}
