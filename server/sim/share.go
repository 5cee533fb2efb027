package sim

import (
	"slices"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage/batch"
)

// sharedEntry gathers the independent batches of several clients, as replication.Node does with goroutines and timers.
type sharedEntry struct {
	pid     uint64 // of the process that has gathered them
	term    uint64 // of the machine whose records it has; 0: it has none
	appends []*core.Append
}

// shares reports whether independent batches share entries in this run.
func (w *world) shares() bool { return w.plan.sharedEntries }

// appendShared passes an append with batches to the core. In some runs, an independent one waits for others first.
func (n *node) appendShared(a *core.Append) {
	if !n.shares() || !a.Independent || a.Check() != nil {
		n.core.Append(a)
		return
	}
	e := n.shared
	if e != nil && e.pid == n.pid && e.excludes(a) {
		n.proposeShared()
	}
	if n.shared == nil || e.pid != n.pid {
		e = &sharedEntry{pid: n.pid}
		n.shared = e
		wait := 300 * time.Millisecond
		if n.transacts() { // a transaction needs several entries
			wait /= 3
		}
		n.later(n.stream("shared entries").between(0, wait), func() {
			if n.shared == e {
				n.proposeShared()
				n.handleReady()
			}
		})
	}
	e.appends = append(e.appends, a)
}

func (e *sharedEntry) excludes(a *core.Append) bool {
	return slices.ContainsFunc(e.appends, func(earlier *core.Append) bool {
		return slices.ContainsFunc(earlier.Batches, func(b core.Batch) bool {
			return slices.ContainsFunc(a.Batches, func(other core.Batch) bool { return b.SharesSequence(&other) })
		})
	})
}

// proposeShared passes the gathered batches to the core as one append. It puts a batch of an unknown producer before them,
// which must be refused without an effect on the others.
func (n *node) proposeShared() {
	appends, term := n.shared.appends, n.shared.term
	n.shared = nil
	if term != 0 && term != (stateNode{n}).Term() {
		for _, a := range appends {
			a.Err = core.ErrNotLeader
			a.Tag.(func(*core.Append))(a)
		}
		return
	}
	intruder := batch.Append(nil, []batch.Record{{Value: []byte("intruder")}}, 1)
	if err := batch.SetProducer(intruder, catalog.OwnerOf("intruder").Claim(1), 0, 7); err != nil {
		n.violated("%v", err)
	}
	batches := []core.Batch{{Partition: max(appends[0].Batches[0].Partition, 1), Checksum: batch.Checksum(intruder)}}
	if t, _ := n.core.Catalog().Lookup(offsetsTopic); term != 0 && slices.Contains(t.Partitions, batches[0].Partition) {
		batches[0].Partition++ // only the machine writes to its topic
	}
	bodies := [][]byte{intruder}
	for _, a := range appends {
		rest := a.Data[core.Headroom(len(a.Batches)):]
		for _, b := range a.Batches {
			batches, bodies, rest = append(batches, b), append(bodies, rest[:b.Length]), rest[b.Length:]
		}
	}
	whole := core.NewAppend(batches, bodies...)
	whole.Independent = true
	n.append(&whole, func(*core.Append) {
		if whole.Err == nil && whole.Batches[0].Err == nil {
			n.violated("node %d has accepted the batch of an unknown producer", n.id)
		}
		if whole.Err == nil && len(appends) > 1 {
			n.stats.Shared++
		}
		rest := whole.Batches[1:]
		for _, a := range appends {
			rest = rest[copy(a.Batches, rest):]
			a.Err, a.Index, a.Leader = whole.Err, whole.Index, whole.Leader
			a.Tag.(func(*core.Append))(a)
		}
	})
}
