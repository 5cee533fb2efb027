package sim

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/history"
	readpath "github.com/zue-log/zue/replication/partition"
	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// offsetsTopic has the state of the consumer groups and the transactional ids.
const offsetsTopic = "offsets"

// stateNode implements statelog.Node for offsetsTopic.
type stateNode struct{ *node }

// resume calls do as the next step of a goroutine. It may stall while the core and the cleaner continue.
func (n *node) resume(do func()) {
	rng := n.stream("goroutines")
	d := rng.between(0, 10*time.Millisecond)
	if rng.chance(n.plan.stall) {
		d = rng.between(0, 4*time.Second)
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

func (n stateNode) Now() time.Time { return time.Unix(0, 0).Add(n.now) }

func (n stateNode) Term() uint64 {
	if s := n.core.BasicStatus(); s.Role == core.RoleLeader {
		return s.Term
	}
	return 0
}

func (n stateNode) Refusal() error { return n.core.Refusal() }

func (n stateNode) Barrier(done func(error)) { n.core.Barrier(n.newBarrier(done)) }
func (n stateNode) Drain(done func(error))   { n.core.Drain(n.newBarrier(done)) }

func (n stateNode) newBarrier(done func(error)) *core.Barrier {
	return &core.Barrier{Tag: func(b *core.Barrier) { n.resume(func() { done(b.Err) }) }}
}

// Read reads in several steps, between which the cleaner may compact the topic.
func (n stateNode) Read(apply func(*storage.Record) error, done func(end uint64, err error)) {
	topic, exists := n.core.Catalog().Lookup(offsetsTopic)
	if !exists {
		n.resume(func() { done(0, nil) })
		return
	}
	u, err := n.core.Catalog().Usage(topic.Partitions[0])
	offset, applied := u.Start, u.Start
	var step func()
	step = func() {
		end := min(offset+1+n.stream("loads of groups").Uint64N(u.End+1), u.End)
		for r, failed := range n.reader().Records(context.Background(), topic.Partitions[0], offset, end, readpath.Unreserved) {
			err = failed
			if err == nil {
				err = apply(r)
			}
			if err != nil {
				break
			}
			applied++
		}
		offset = end
		if err == nil && end < u.End {
			n.resume(step)
			return
		}
		n.note("%d: loads %d of %d records of groups: %v", n.id, applied, u.End, err)
		n.stats.Reloads++
		if err == nil && applied < u.End {
			n.stats.CleanedReloads++
		}
		done(u.End, err)
	}
	n.resume(step)
}

// Append names the records, so that all checks of records cover them.
func (n stateNode) Append(term, end uint64, change statelog.Change, done func(error)) {
	topic, _ := n.core.Catalog().Lookup(offsetsTopic)
	if topic.Partitions == nil {
		done(core.ErrNotLeader)
		return
	}
	p := n.world.known(topic.Partitions[0])
	var names []string
	var batches []core.Batch
	var bodies [][]byte
	for i, records := range [][]storage.Record{change.Records, change.Control} {
		if len(records) == 0 {
			continue
		}
		first := end + uint64(len(names))
		for k := range records {
			names = append(names, n.giveName(&records[k]))
		}
		body := batch.Append(nil, records, 1+n.now.Milliseconds())
		if i == 1 {
			batch.MarkControl(body)
		}
		batches = append(batches, core.Batch{Partition: p.number, Checksum: batch.Checksum(body), Conditional: true, EndOffset: first})
		bodies = append(bodies, body)
	}
	c := &client{world: n.world, id: -int(n.id) - 1}
	op := c.recordCall(p, history.Append, names)
	if n.acknowledging != nil {
		n.verdicts[names[0]] = n.acknowledging
	}
	if len(change.Batches) > 0 {
		n.appendEntry(c, op, change.Entry(p.number, end, 1+n.now.Milliseconds()), &change, done)
		return
	}
	a := core.NewAppend(batches, bodies...)
	a.Independent = n.transacts() || n.plan.groups == consumerGroups || n.hasQueues()
	a.Tag = func(a *core.Append) {
		err := cmp.Or(a.Err, a.Batches[len(a.Batches)-1].Err)
		if err == nil {
			op.Returned, op.Offset = n.now, end
		}
		op.Rejected = err != nil && !maybeApplied(err)
		done(err)
	}
	n.appendShared(&a)
	if e := n.shared; e != nil && a.Independent {
		e.term = cmp.Or(e.term, term)
	}
}

// appendEntry appends the entry of a change with batches, after all earlier appends. own is the call for the machine's records.
func (n stateNode) appendEntry(c *client, own *history.Operation, a *core.Append, change *statelog.Change, done func(error)) {
	if planted.Bug("batches without their change") {
		a.Independent = true
	}
	ops := []*history.Operation{own}
	for _, b := range change.Batches {
		p := &partition{number: b.Partition} // it may not exist
		if int(b.Partition) < len(n.partitions) {
			p = n.partitions[b.Partition]
		}
		records, _ := p.decode(b.Body, 0) // the simulator has made the batch
		var names []string
		for _, r := range records {
			names = append(names, r.name)
		}
		ops = append(ops, c.recordCall(p, history.Append, names))
	}
	if n.shared != nil && n.shared.pid == n.pid {
		n.proposeShared()
	}
	n.append(a, func(a *core.Append) {
		err := change.Complete(a)
		offsets := []uint64{a.Batches[0].EndOffset}
		for _, b := range change.Batches {
			offsets = append(offsets, b.First)
		}
		for i, op := range ops {
			if err == nil {
				op.Returned, op.Offset = n.now, offsets[i]
			}
			op.Rejected = err != nil && !maybeApplied(err)
		}
		done(err)
	})
}

func (n stateNode) giveName(r *storage.Record) string {
	name := fmt.Sprint("state ", len(n.sent))
	n.sent[name], n.decisions[name] = n.now, n.deciding
	r.Headers = append([]batch.RecordHeader{{Key: []byte("name"), Value: []byte(name)}}, r.Headers...)
	return name
}
