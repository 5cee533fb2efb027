package sim

import (
	"time"

	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/statelog"
)

// This file checks that the committed offset of a consumer group never goes back.

const groups = 8

// Groups is a machine of consumer groups. Each classic group has one member and one offset. Package server/groupsim plugs
// in the server's machine, which this module cannot import.
type Groups interface {
	statelog.Machine
	Transactions
	Assignments
	Queues
	// Join replaces the member of a group with a new one.
	Join(now time.Time, group int, answer func(Member, error)) statelog.Change
	// Sync completes a join.
	Sync(now time.Time, m Member, answer func(error)) statelog.Change
	// Commit commits an offset, with metadata of the given length.
	Commit(now time.Time, m Member, offset uint64, metadata int) (statelog.Change, error)
	// Offset returns the offset of a group; 0: it has none.
	Offset(group int) uint64
}

// Member is a member of [Groups].
type Member struct {
	Group      int
	ID         string
	Generation int32
}

func (w *world) startConsumers() {
	if w.plan.groups == noGroups {
		return
	}
	w.every("frozen leaders", w.plan.freezes, w.freezeLeader)
	if w.plan.groups == classicGroups {
		w.every("offset fetches", 200*time.Millisecond, func(rng *stream) { w.atEachLeader(rng, (*client).fetchOffsets) })
		w.every("consumers", 400*time.Millisecond, func(rng *stream) { w.atEachLeader(rng, (*client).consume) })
	}
}

// freezeLeader pauses the leader and drops the messages to it. So it wakes up without knowing that it was deposed.
func (w *world) freezeLeader(rng *stream) {
	if n, _, ok := w.leader(); ok {
		n.pausedUntil = w.now + rng.between(0, 5*time.Second)
		if w.hasQueues() {
			n.pausedUntil += clientTimeout // the workers must reach the next leader
			n.later(n.pausedUntil-w.now, n.fetchAtOnce)
		}
		w.note("%d: frozen until %v", n.id, n.pausedUntil)
		for _, from := range w.nodes {
			w.blocked[[2]core.NodeID{from.id, n.id}] = true
		}
		w.after(n.pausedUntil-w.now, func() { clear(w.blocked) })
	}
}

// atEachLeader starts a new client for each node that believes that it leads. Older clients mostly wait for a timeout while
// the leader changes.
func (w *world) atEachLeader(rng *stream, start func(*client)) {
	for i, n := range w.nodes {
		if n.core != nil && n.core.BasicStatus().Role == core.RoleLeader {
			c := &client{world: w, rng: rng, id: len(w.clients), target: i, afterRequest: func() {}}
			w.clients = append(w.clients, c)
			start(c)
		}
	}
}

// askGroups loads a node's machine, as a [statelog.Runner] does, and then calls run, which returns an error or arranges for a
// call of done. If all that succeeds, it calls next at the client.
func (c *client) askGroups(run func(l *statelog.Leader[Groups], done func(error)) error, next func()) {
	c.ask(func(n *node, answer func(func())) {
		done := func(err error) {
			if err == nil {
				answer(next)
			}
		}
		n.groups.Load(func(error) {
			n.resume(func() { _ = run(n.groups, done) }) // after an error, the client times out
		})
	}, c.done)
}

// changeGroups is like askGroups, for a change.
func (c *client) changeGroups(decide func(g Groups, now time.Time, done func(error)) statelog.Change, next func()) {
	c.askGroups(func(l *statelog.Leader[Groups], done func(error)) error {
		return l.Write(func(g Groups, now time.Time) statelog.Change { return decide(g, now, done) })
	}, next)
}

// consume takes a group from its member, and commits rising offsets. It ends at the first failure. So each commit that a group
// may accept is higher than all earlier ones. Some groups are rare, so their records get old.
func (c *client) consume() {
	if c.now < c.node().pausedUntil {
		return // the join would fail when the node wakes up, and with it the fetches that test this moment
	}
	if _, exists := c.catalog.Reader().Lookup(offsetsTopic); !exists {
		c.ask(func(n *node, _ func(func())) {
			n.append(core.NewChanges(statelog.Creation(offsetsTopic)), func(*core.Append) {})
		}, c.done)
		return
	}
	m := Member{Group: c.rng.IntN(1 + c.rng.IntN(groups))}
	join := func(g Groups, now time.Time, done func(error)) statelog.Change {
		return g.Join(now, m.Group, func(joined Member, err error) {
			m = joined
			done(err)
		})
	}
	sync := func(g Groups, now time.Time, done func(error)) statelog.Change { return g.Sync(now, m, done) }
	c.changeGroups(join, func() { c.changeGroups(sync, func() { c.commitOffsets(m) }) })
}

// commitOffsets commits some offsets, each after the answer to the last one.
func (c *client) commitOffsets(m Member) {
	offset := c.count
	c.changeGroups(func(g Groups, now time.Time, done func(error)) statelog.Change {
		change, err := g.Commit(now, m, offset, c.rng.IntN(2000)) // the metadata fills segments
		if err == nil {
			change.Answers = append(change.Answers, done)
		}
		return change
	}, func() {
		c.note("client %d: commits offset %d of group %d", c.id, offset, m.Group)
		c.stats.Commits++
		c.groupOffsets[m.Group] = max(c.groupOffsets[m.Group], offset)
		if c.rng.IntN(6) > 0 {
			c.commitOffsets(m)
		}
	})
}

// fetchOffsets checks that no group has a lower offset than was acknowledged or fetched before the request.
func (c *client) fetchOffsets() {
	before, got := c.groupOffsets, [groups]uint64{}
	c.askGroups(func(l *statelog.Leader[Groups], done func(error)) error {
		return l.Read(func(g Groups, _ time.Time) {
			for group := range got {
				got[group] = g.Offset(group)
			}
		}, done)
	}, func() {
		c.stats.Fetches++
		for group, offset := range got {
			if offset < before[group] {
				c.violated("the offset of group %d went back from %d to %d on node %d", group, before[group], offset, c.node().id)
			}
			c.groupOffsets[group] = max(c.groupOffsets[group], offset)
		}
	})
}
