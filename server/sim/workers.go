package sim

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/statelog"
)

// This file has the clients of share groups. fetch.go has the server, and queues.go the model.

const (
	activeShareGroups = 2
	workersPerGroup   = 2
	// poison divides the offsets of the records that all workers release, until the faults are over.
	poison = 40
)

func (w *world) hasQueues() bool { return w.plan.groups == shareGroups }

// shareGroup is a share group with workers.
type shareGroup struct {
	number  int
	drained bool // it had no backlog after the faults, so the workers stop
}

// worker is a client that acknowledges its records, and asks for further ones.
type worker struct {
	*client
	group  *shareGroup
	holder Holder
	held   []job
}

func (w *world) startWorkers() {
	if !w.hasQueues() {
		return
	}
	for i := range activeShareGroups {
		g := &shareGroup{number: w.firstShareGroup + i}
		for range workersPerGroup {
			k := &worker{client: w.addWaitingClient(), group: g}
			w.after(k.rng.between(0, 2*time.Second), k.restart)
		}
		auditor := w.addWaitingClient()
		auditor.afterRequest = func() { w.after(300*time.Millisecond, func() { auditor.audit(g) }) }
		auditor.done()
	}
}

func (w *world) addWaitingClient() *client {
	c := &client{world: w, rng: w.stream("workers"), id: len(w.clients), waiting: true}
	w.clients = append(w.clients, c)
	return c
}

// fetchAtOnce serves a new worker of each group, which dies with its records. It is the first event of a frozen leader that wakes up:
// after any append of that leader, a delivery would fail even without a barrier.
func (n *node) fetchAtOnce() {
	for i := range activeShareGroups {
		f := &fetch{node: n, began: n.count, sources: n.sources(), maxRecords: 5, done: func([]job, error) {}}
		f.Group, f.holder.Name = n.firstShareGroup+i, fmt.Sprint("w", n.count)
		f.step()
	}
	n.handleReady()
}

// findLeader mostly makes the client talk to the leader.
func (c *client) findLeader() {
	c.target++
	if n, _, ok := c.leader(); ok && c.rng.IntN(4) > 0 {
		c.target = int(n.id) - 1
	}
}

// audit waits until the clients stop and the group has no backlog, and then checks all its records.
func (c *client) audit(g *shareGroup) {
	if g.drained || c.gone {
		c.waiting = false
		return
	}
	if !c.stopClients || len(c.open) > 0 {
		c.done()
		return
	}
	c.findLeader()
	c.ask(func(n *node, answer func(func())) {
		var sources []Source
		var drained bool
		var failed [][]Range // for each source
		err := n.groups.Read(func(m Groups, _ time.Time) {
			sources = n.sources()
			for _, s := range sources {
				failed = append(failed, m.Failed(g.number, s))
			}
			drained = len(sources) > 0 && !slices.ContainsFunc(sources, func(s Source) bool { return !m.Drained(g.number, s) })
		}, func(err error) {
			if err == nil && drained && n.modelled() {
				g.drained = true
				for i, s := range sources {
					c.checkDrained(g.number, s, failed[i])
				}
			}
			answer(c.done)
		})
		if err != nil { // the workers load the machine
			answer(c.done)
		}
	}, c.done)
}

// restart continues with a new name, and without records.
func (k *worker) restart() {
	k.holder, k.held = Holder{Name: fmt.Sprint("w", k.id, ".", k.count), Receipts: k.rng.IntN(2) == 0}, nil
	k.next()
}

func (k *worker) next() {
	_, ready := k.catalog.Reader().Lookup(OutputTopic)
	switch {
	case k.gone || k.group.drained:
		k.waiting = false
	case !ready:
		outputs := catalog.Change{Op: catalog.Create, Name: OutputTopic, Partitions: 2}
		k.ask(func(n *node, answer func(func())) {
			n.append(core.NewChanges(statelog.Creation(offsetsTopic), outputs), func(*core.Append) { answer(k.retry) })
		}, k.retry)
	case k.rng.chance(40): // it dies
		k.endSession()
		k.after(k.rng.between(0, time.Second), k.restart)
	case k.rng.chance(40): // it hangs
		k.after(k.rng.between(0, 3*ShareGroups[k.group.number].Lock/2), k.fetch)
	default:
		k.fetch()
	}
}

// endSession begins a new session. The node may learn that the old one has ended.
func (k *worker) endSession() {
	n, h := k.node(), k.holder
	if !h.Receipts && k.rng.IntN(3) == 0 {
		n.later(k.rng.between(0, k.plan.delay), func() { n.endSession(k.group.number, h) })
	}
	k.holder.Session++
}

// retry follows a failed request. The worker keeps its records, so it acknowledges them again.
func (k *worker) retry() {
	k.endSession()
	k.findLeader()
	k.after(k.rng.between(0, 300*time.Millisecond), k.next)
}

func (k *worker) fetch() {
	f := &fetch{holder: k.holder, maxRecords: 1 + k.rng.IntN(1+k.rng.IntN(40)), results: k.rng.IntN(3) == 0}
	f.AckRequest = AckRequest{Group: k.group.number, Holder: k.holder.Name, Acks: k.decide(), Atomic: f.results}
	if k.holder.Receipts && k.rng.IntN(3) == 0 {
		f.Delay = new(k.rng.between(0, 3*time.Second))
	}
	pause := 300 * time.Millisecond
	if k.faultsOver {
		f.maxRecords, pause = 100, 100*time.Millisecond
	}
	k.ask(func(n *node, answer func(func())) {
		f.done = func(got []job, err error) {
			k.note("%d: answers %v of share group %d: %v, %v, %v", n.id, f.holder, f.Group, f.Acks, f.deliveries, err)
			if err != nil {
				answer(k.retry)
				return
			}
			answer(func() {
				k.held = append(f.applied().jobs(Renew), got...)
				k.after(k.rng.between(0, pause), k.next)
			})
		}
		f.serve(n)
	}, k.retry)
}

// decide returns the acknowledgements for the worker's records. It leaves out a few, whose locks then expire.
func (k *worker) decide() (all []Acks) {
	slices.SortFunc(k.held, func(a, b job) int {
		return cmp.Or(cmp.Compare(a.partition, b.partition), cmp.Compare(a.offset, b.offset))
	})
	k.held = slices.Compact(k.held)
	for _, j := range k.held {
		outcome := Accept
		switch {
		case k.rng.chance(60):
			continue
		case j.offset%poison == 0 && !k.faultsOver || k.rng.chance(15):
			outcome = Release
		case k.rng.chance(20):
			outcome = Reject
		case k.rng.chance(10):
			outcome = Renew
		case k.holder.Receipts && k.rng.chance(30):
			outcome = Postpone
		}
		if len(all) == 0 || all[len(all)-1].Partition != j.partition {
			all = append(all, Acks{Partition: j.partition})
		}
		acks := &all[len(all)-1]
		if last := len(acks.List) - 1; last >= 0 && acks.List[last].End == j.offset && acks.List[last].Outcome == outcome {
			acks.List[last].End++
		} else {
			acks.List = append(acks.List, Ack{j.offset, j.offset + 1, outcome})
		}
	}
	return all
}
