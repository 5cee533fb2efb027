package sim

import (
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/statelog"
)

// This file checks that the committed offset of a consumer group never goes back.

const (
	consumers = 3
	groups    = 6
	// GroupSeeds divides the seeds of the runs with consumer groups. Other runs also test logs that are mostly idle.
	GroupSeeds = 4
)

// Groups is a machine of consumer groups, each of which has one member and one offset. Package server/groupsim plugs in the
// server's machine, which this module cannot import.
type Groups interface {
	statelog.Machine
	// Join replaces the member of a group with a new one.
	Join(now time.Time, group int, answer func(Member, error)) statelog.Change
	// Sync completes a join.
	Sync(now time.Time, m Member, answer func(error)) statelog.Change
	// Commit commits an offset, with so many bytes of metadata.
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

// consumer takes a group from its member, and commits rising offsets. After any failure, it joins again. So each commit that a
// group may accept is higher than all earlier ones.
type consumer struct {
	*client
	member Member
	synced bool
}

func (w *world) startConsumers() {
	if w.opts.NewGroups == nil || w.opts.Seed%GroupSeeds != 0 {
		return
	}
	if w.stats.Recovered == 0 { // these continue after a disaster
		w.every(2*w.plan.pauses, w.freezeLeader)
		w.every(200*time.Millisecond, w.fetchFromLeaders)
	}
	for range consumers {
		c := &consumer{client: &client{world: w, id: len(w.clients)}}
		c.afterRequest = func() { c.after(c.between(0, 100*time.Millisecond), c.nextRequest) }
		w.clients = append(w.clients, c.client)
		c.afterRequest()
	}
}

// freezeLeader pauses the leader and drops the messages to it. So it wakes up without knowing that it was deposed.
func (w *world) freezeLeader() {
	if n, _, ok := w.leader(); ok {
		n.pausedUntil = w.now + w.between(0, 5*time.Second)
		w.note("%d: frozen until %v", n.id, n.pausedUntil)
		for _, from := range w.nodes {
			w.blocked[[2]core.NodeID{from.id, n.id}] = true
		}
		w.after(n.pausedUntil-w.now, func() { clear(w.blocked) })
	}
}

// fetchFromLeaders fetches from each node that believes that it leads. It uses new clients, because the consumers mostly wait
// for a timeout while the leader changes.
func (w *world) fetchFromLeaders() {
	for i, n := range w.nodes {
		if n.core != nil && n.core.BasicStatus().Role == core.RoleLeader {
			c := &client{world: w, id: len(w.clients), target: i, afterRequest: func() {}}
			w.clients = append(w.clients, c)
			c.fetchOffsets()
		}
	}
}

func (c *consumer) nextRequest() {
	c.waiting = !c.stopClients && !c.gone
	if !c.waiting {
		return
	}
	if leader, _, ok := c.leader(); ok && c.rng.IntN(2) == 0 {
		c.target = int(leader.id) - 1
	}
	switch _, exists := c.catalog.Lookup(offsetsTopic); {
	case !exists:
		c.createTopic()
	case c.member.ID == "" || c.rng.IntN(30) == 0:
		c.join()
	case !c.synced:
		c.sync()
	case c.rng.IntN(4) > 0:
		c.commit()
	default:
		c.fetchOffsets()
	}
}

// tryNextNode ends a request, and sends the next one to another node.
func (c *client) tryNextNode() {
	c.target++
	c.done()
}

func (c *consumer) createTopic() {
	compact := []catalog.SettingValue{{Setting: catalog.CleanupPolicy, Value: catalog.PolicyCompact}}
	create := catalog.Change{Op: catalog.Create, Name: offsetsTopic, Partitions: 1, Settings: compact}
	c.ask(func(n *node, answer func(func())) {
		n.append(core.NewChanges(create), func(*core.Append) { answer(c.tryNextNode) })
	}, c.done)
}

// askGroups loads a node's machine, as a [statelog.Runner] does, and then calls run, which returns an error or arranges for a call
// of done. If all that succeeds, it calls succeeded at the client.
func (c *client) askGroups(run func(l *statelog.Leader[Groups], done func(error)) error, succeeded func()) {
	c.ask(func(n *node, answer func(func())) {
		done := func(err error) {
			if err != nil {
				answer(c.tryNextNode)
				return
			}
			answer(func() {
				succeeded()
				c.done()
			})
		}
		n.groups.Load(func(err error) {
			n.resume(func() {
				if err == nil {
					err = run(n.groups, done)
				}
				if err != nil {
					done(err)
				}
			})
		})
	}, c.done)
}

// write requests a change. The consumer forgets its member until succeeded sets it again.
func (c *consumer) write(decide func(g Groups, now time.Time, done func(error)) statelog.Change, succeeded func()) {
	c.member = Member{}
	c.askGroups(func(l *statelog.Leader[Groups], done func(error)) error {
		return l.Write(func(g Groups, now time.Time) statelog.Change { return decide(g, now, done) })
	}, succeeded)
}

// join joins a random group. Some groups are rare, so their records get old.
func (c *consumer) join() {
	m := Member{Group: c.rng.IntN(1 + c.rng.IntN(groups))}
	c.write(func(g Groups, now time.Time, done func(error)) statelog.Change {
		return g.Join(now, m.Group, func(joined Member, err error) {
			m = joined
			done(err)
		})
	}, func() { c.member, c.synced = m, false })
}

func (c *consumer) sync() {
	m := c.member
	c.write(func(g Groups, now time.Time, done func(error)) statelog.Change { return g.Sync(now, m, done) },
		func() { c.member, c.synced = m, true })
}

func (c *consumer) commit() {
	m, offset := c.member, c.count
	c.write(func(g Groups, now time.Time, done func(error)) statelog.Change {
		change, err := g.Commit(now, m, offset, c.rng.IntN(2000)) // the metadata fills segments
		if err != nil {
			done(err)
			return change
		}
		change.Answers = append(change.Answers, done)
		return change
	}, func() {
		c.note("client %d: commits offset %d of group %d", c.id, offset, m.Group)
		c.stats.Commits++
		c.member, c.groupOffsets[m.Group] = m, max(c.groupOffsets[m.Group], offset)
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
