package sim

import (
	"fmt"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/history"
	"github.com/zue-log/zue/storage/batch"
)

// This file checks that the committed offset of a consumer group never goes back. The methods of node are a model of
// server/offsets.go, which this module cannot import.

const (
	offsetsTopic      = "offsets"
	consumers         = 3
	groupsPerConsumer = 4
	// commitFormat begins the value of a record in offsetsTopic.
	commitFormat = "group %d at %d:"
	// A run has consumer groups if its seed is a multiple of groupSeeds. Other runs also test logs that are mostly idle.
	groupSeeds = 4
)

// consumer commits rising offsets for its own groups, and fetches the offsets of all groups.
type consumer struct {
	*client
	firstGroup int
}

func (w *world) startConsumers() {
	if w.opts.Seed%groupSeeds != 0 {
		return
	}
	if w.stats.Recovered == 0 { // these continue after a disaster
		w.every(2*w.plan.pauses, w.freezeLeader)
		w.every(200*time.Millisecond, w.fetchFromLeaders)
	}
	for i := range consumers {
		c := consumer{&client{world: w, id: len(w.clients)}, i * groupsPerConsumer}
		c.afterRequest = func() { c.after(c.between(0, 200*time.Millisecond), c.nextRequest) }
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
			consumer{client: c}.fetch()
		}
	}
}

func (c consumer) nextRequest() {
	if c.waiting = !c.stopClients && !c.gone; !c.waiting {
		return
	}
	if leader, _, ok := c.leader(); ok && c.rng.IntN(2) == 0 {
		c.target = int(leader.id) - 1
	}
	switch topic, exists := c.catalog.Lookup(offsetsTopic); {
	case !exists:
		c.createTopic()
	case c.rng.IntN(4) > 0:
		c.commit(c.known(topic.Partitions[0]))
	default:
		c.fetch()
	}
}

// tryNextNode ends a request, and sends the next one to another node.
func (c consumer) tryNextNode() {
	c.target++
	c.done()
}

func (c consumer) createTopic() {
	compact := []catalog.SettingValue{{Setting: catalog.CleanupPolicy, Value: catalog.PolicyCompact}}
	create := catalog.Change{Op: catalog.Create, Name: offsetsTopic, Partitions: 1, Settings: compact}
	c.ask(func(n *node, answer func(func())) {
		n.append(core.NewChanges(create), func(*core.Append) { answer(c.tryNextNode) })
	}, c.done)
}

// commit commits a higher offset than all earlier ones. Some groups commit rarely, so their records get old.
func (c consumer) commit(p *partition) {
	group, next := c.firstGroup+c.rng.IntN(1+c.rng.IntN(groupsPerConsumer)), c.count
	value := fmt.Sprintf(commitFormat+"%0*d", group, next, c.rng.IntN(2000), 0) // the padding fills segments
	body := batch.Append(nil, []batch.Record{{Key: fmt.Append(nil, group), Value: []byte(value)}}, 1+c.now.Milliseconds())
	c.world.sent[value] = c.now
	op, abandoned := c.recordCall(p, history.Append, []string{value}), false
	c.ask(func(n *node, answer func(func())) {
		n.leading(func(t *offsetTable) {
			// The coordinator refuses the commit of a member that has timed out, because a new generation has begun.
			// The check of the term and the append are one step. Otherwise, the table of a later term could miss the commit.
			if t == nil || abandoned || !n.leadsIn(t.term) && !planted("commit in a later term") {
				p.operations[op].Rejected = true
				answer(c.tryNextNode)
				return
			}
			a := core.NewAppend([]core.Batch{{Partition: p.number, Checksum: batch.Checksum(body)}}, body)
			a.Tag = func(a *core.Append) {
				if a.Err != nil {
					p.operations[op].Rejected = !maybeApplied(a.Err)
					answer(c.tryNextNode)
					return
				}
				if a.Term > t.term && !planted("commit in a later term") { // see replication.Node.AppendRecordsInTerm
					answer(c.tryNextNode)
					return
				}
				t.apply(readRecord{a.Batches[0].First, value})
				answer(func() {
					c.note("client %d: commits offset %d of group %d on node %d", c.id, next, group, n.id)
					c.stats.Commits++
					c.recordResponse(p, op, a.Batches[0].First)
					c.groupOffsets[group] = max(c.groupOffsets[group], next)
					c.done()
				})
			}
			n.core.Append(&a)
		})
	}, func() {
		abandoned = true
		c.done()
	})
}

// fetch checks that no group has a lower offset than was acknowledged or fetched before the request.
func (c consumer) fetch() {
	before := c.groupOffsets
	c.ask(func(n *node, answer func(func())) {
		n.fetchOffsets(func(t *offsetTable) {
			if t == nil {
				answer(c.tryNextNode)
				return
			}
			got := t.next
			answer(func() {
				c.stats.Fetches++
				for group, next := range got {
					if next < before[group] {
						c.violated("the offset of group %d went back from %d to %d on node %d in term %d", group, before[group], next, n.id, t.term)
					}
					c.groupOffsets[group] = max(c.groupOffsets[group], next)
				}
				c.done()
			})
		})
	}, c.done)
}

// groupOffsets has an offset for each group; 0: none.
type groupOffsets [consumers * groupsPerConsumer]uint64

// offsetTable has the committed offsets in the memory of a leader.
type offsetTable struct {
	term      uint64
	next      groupOffsets // the groups continue there
	position  groupOffsets // of their records
	loaded    bool
	compacted bool                 // the load has found gaps
	waiting   []func(*offsetTable) // requests that wait for the load
}

func (t *offsetTable) apply(r readRecord) {
	var group, next uint64
	if _, err := fmt.Sscanf(r.name, commitFormat, &group, &next); err == nil && r.offset >= t.position[group] {
		t.next[group], t.position[group] = next, r.offset
	}
}

// resume calls do as the next step of a goroutine. It may stall while the core and the cleaner continue.
func (n *node) resume(do func()) {
	d := n.between(0, 10*time.Millisecond)
	if loading := n.table != nil && !n.table.loaded; n.chance(n.plan.stall) || loading && n.chance(20) {
		d = n.between(0, 4*time.Second)
		if n.plan.transfers > 0 { // another node leads for a part of the stall
			n.after(0, func() { n.transferTo(0) })
			n.after(d/2, func() { n.transferTo(n.id) })
		}
	}
	n.later(d, func() {
		do()
		n.handleReady()
	})
}

// afterBarrier calls do with the outcome of a barrier. A planted bug can skip the barrier.
func (n *node) afterBarrier(skip bool, do func(error)) {
	if skip {
		do(nil)
		return
	}
	n.core.Barrier(&core.Barrier{Tag: func(b *core.Barrier) { n.resume(func() { do(b.Err) }) }})
}

func (n *node) leadsIn(term uint64) bool {
	s := n.core.BasicStatus()
	return s.Role == core.RoleLeader && s.Term == term
}

// fetchOffsets calls do with an up-to-date table, or with nil.
func (n *node) fetchOffsets(do func(*offsetTable)) {
	n.afterBarrier(planted("fetch without barrier"), func(err error) {
		if err != nil {
			do(nil)
			return
		}
		n.leading(do)
	})
}

// leading calls do with the table of the current term, or with nil if the node does not lead or cannot load it.
func (n *node) leading(do func(*offsetTable)) {
	switch s, t := n.core.BasicStatus(), n.table; {
	case s.Role != core.RoleLeader:
		do(nil)
	case t == nil || t.term != s.Term && !planted("table of an old term"):
		n.table = &offsetTable{term: s.Term, waiting: []func(*offsetTable){do}}
		n.loadOffsets(n.table)
	case t.loaded:
		n.resume(func() { do(t) })
	default:
		t.waiting = append(t.waiting, do)
	}
}

func (n *node) loadOffsets(t *offsetTable) {
	n.afterBarrier(planted("load without barrier"), func(err error) {
		topic, exists := n.core.Catalog().Lookup(offsetsTopic)
		if err != nil || !exists {
			n.finishLoad(t, err)
			return
		}
		u, err := n.core.Catalog().Usage(topic.Partitions[0])
		if err != nil || u.Start == u.End {
			n.finishLoad(t, err)
			return
		}
		n.loadRange(t, topic.Partitions[0], u.Start, u.End)
	})
}

// loadRange applies the records from offset to end, in several reads.
func (n *node) loadRange(t *offsetTable, partition uint32, offset, end uint64) {
	found, next, err := n.readPartition(partition, offset, 1+n.rng.IntN(8000))
	for _, r := range found {
		t.apply(r)
	}
	t.compacted = t.compacted || offset+uint64(len(found)) < next
	if err == nil && next < end && !(t.compacted && planted("load ends at a gap")) {
		n.resume(func() { n.loadRange(t, partition, next, end) })
		return
	}
	if n.finishLoad(t, err); t.loaded {
		n.stats.Reloads++
		if t.compacted {
			n.stats.CleanedReloads++
		}
	}
}

// finishLoad continues the requests that wait for a table. The table of a deposed leader may lack a group: its successor
// commits beyond the end of the load, and compaction then removes the record that the load was about to read.
func (n *node) finishLoad(t *offsetTable, err error) {
	t.loaded = err == nil && (n.leadsIn(t.term) || planted("deposed while loading"))
	n.note("%d: loads the offsets in term %d: %v, valid: %t, %v", n.id, t.term, t.next, t.loaded, err)
	waiting := t.waiting
	if !t.loaded {
		if n.table == t {
			n.table = nil
		}
		t = nil
	}
	for _, do := range waiting {
		n.resume(func() { do(t) })
	}
}
