package sim

import (
	"slices"
	"time"

	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/inspect"
)

// damageAll damages the sealed segments of all nodes at once, in different entries, after the cluster has recovered
// from the other faults. All nodes may then restart, and one may lose its disk. The cluster must repair each entry,
// without a node that gives up its log, and without a deleted key that comes back.
func (w *world) damageAll() {
	rng := w.stream("damage")
	lost := rng.node()
	if rng.IntN(4) > 0 || !w.mayLose(lost) {
		lost = nil
	}
	limits := w.nodes[0].core.Catalog().Watermarks() // all nodes agree
	sources := slices.DeleteFunc(slices.Clone(w.nodes), func(n *node) bool { return n == lost || n.core.Behind() })
	if len(sources) < 2 {
		return // an entry may have no good copy that a node may use
	}
	// Earlier damage in an index or in a segment's header shows only in a restart, and may keep the log from being
	// opened.
	restart := rng.IntN(2) == 0 && !slices.ContainsFunc(w.nodes, func(n *node) bool {
		return n.damaged && !n.checkRepaired()
	})
	var damaged []storage.IndexRange
	for _, n := range w.nodes {
		damaged = n.damageEntries(damaged)
	}
	if len(damaged) < 2 {
		return
	}
	if lost != nil {
		lost.wipe()
	}
	wipes := w.stats.Wipes
	for _, n := range w.nodes {
		if restart && n.core != nil {
			n.shutDown()
		}
	}
	w.awaitRepairs(repairTimeout, func() {
		for _, n := range sources {
			if n.core != nil && n.core.Catalog().Watermarks().LastRaise == limits.LastRaise && n.core.Behind() {
				w.violated("node %d has fallen behind: it has %+v, and the limits are %+v",
					n.id, n.core.Watermarks(), limits)
			}
		}
	})
	if w.stats.Wipes > wipes {
		w.violated("a node has given up its log, although each damaged entry has a good copy")
	}
	w.stats.Healed++
	for _, n := range w.nodes {
		n.damaged = false
		n.checkTopics()
	}
}

// damageEntries flips a bit in each of up to three entries of the node's sealed segments. It spares the index ranges in
// damaged, so that those entries keep an intact copy, and returns damaged with the new ranges appended.
func (n *node) damageEntries(damaged []storage.IndexRange) []storage.IndexRange {
	return n.damageEntriesAfter(0, damaged)
}

// damageEntriesAfter flips a bit in each of up to three entries after index in the node's sealed segments. It spares
// the index ranges in damaged, and returns damaged with the new ranges appended.
func (n *node) damageEntriesAfter(index uint64, damaged []storage.IndexRange) []storage.IndexRange {
	sealed := n.log.Sealed()
	if len(sealed) == 0 {
		return damaged
	}
	var entries []inspect.EntryItem
	err := inspect.Walk(n.disk, dir, inspect.Options{}, func(item inspect.Item) error {
		e, ok := item.(*inspect.EntryItem)
		if ok && index <= e.Entry.Index && e.Entry.Index <= sealed[len(sealed)-1].Last.Index {
			entries = append(entries, *e)
		}
		return nil
	})
	if err != nil {
		n.violated("node %d: %v", n.id, err)
	}
	rng := n.stream("damage")
	for range min(3, len(entries)-2) {
		i := 1 + rng.IntN(len(entries)-2)
		e := &entries[i]
		r, at := storage.IndexRange{First: e.Entry.Index, Last: e.Entry.Index}, e.Position+rng.Int64N(e.Size)
		if at < e.Position+entryHeaderBytes { // then the removed entries next to it are unknown, too
			r = storage.IndexRange{First: entries[i-1].Entry.Index + 1, Last: entries[i+1].Entry.Index - 1}
		}
		overlaps := func(o storage.IndexRange) bool { return o.First <= r.Last && r.First <= o.Last }
		if slices.ContainsFunc(damaged, overlaps) {
			continue
		}
		f, err := n.disk.Open(e.Path, true)
		if err != nil {
			n.violated("node %d: %v", n.id, err)
		}
		n.flipAt(f, e.Path, at)
		damaged = append(damaged, r)
	}
	return damaged
}

// entryHeaderBytes is the size of an entry's header: see storage/FORMAT.md.
const entryHeaderBytes = 64

// repairTimeout is how long a cluster may take to repair the damage of all its nodes.
const repairTimeout = 90 * time.Second

// awaitRepairs runs the simulation until all nodes are undamaged and have the same log. Every second, it calls check
// and makes the nodes scan their logs for damage.
func (w *world) awaitRepairs(timeout time.Duration, check func()) {
	for deadline := w.now + timeout; !w.agreed(); w.runUntil(w.now + time.Second) {
		check()
		if w.now > deadline {
			w.noteNodes()
			w.violated("the cluster has not healed %v after damage on several nodes", timeout)
		}
		for _, n := range w.running() {
			n.scrubOnce()
		}
	}
}
