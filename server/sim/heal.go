package sim

import (
	"slices"
	"time"

	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/inspect"
)

// damageAll tests that the nodes can repair each other when all of them are corrupt at once. It corrupts different
// entries on each node, and sometimes also restarts all nodes or wipes one disk. Each entry must get repaired, no node
// may discard its log, and no deleted key may reappear.
func (w *world) damageAll() {
	rng := w.random("damage")
	// lost is the node whose disk will be wiped, or nil.
	lost := rng.node()
	if rng.IntN(4) > 0 || !w.canLoseDisks(lost) {
		lost = nil
	}
	limits := w.nodes[0].core.Catalog().Watermarks() // how far the cluster allows compaction; all nodes agree
	// A node whose compaction is behind is no source for repairs, because it may still have deleted keys.
	sources := slices.DeleteFunc(slices.Clone(w.nodes), func(n *node) bool {
		return n == lost || n.core.CompactionLags()
	})
	if len(sources) < 2 {
		return // an entry may have no good copy that a node may use
	}
	// Do not restart if a node still has damage from an earlier fault. It may be in an index or in a segment's header,
	// where it shows only in a restart, and may keep the log from being opened.
	restart := rng.IntN(2) == 0 && !slices.ContainsFunc(w.nodes, func(n *node) bool {
		return n.corrupted && !n.checkRepaired()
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
	w.awaitRepairs(func() {
		for _, n := range sources {
			if n.core == nil {
				continue
			}
			// A repair must not set a node's compaction back. Falling behind is legitimate only if the cluster has
			// since allowed more tombstones to be removed.
			sameLimits := n.core.Catalog().Watermarks().TombstoneLimitVersion == limits.TombstoneLimitVersion
			if sameLimits && n.core.CompactionLags() {
				w.failRun("node %d has fallen behind: it has %+v, and the limits are %+v",
					n.id, n.core.Watermarks(), limits)
			}
		}
	})
	if w.stats.Wipes > wipes {
		w.failRun("a node has discarded its log, although each damaged entry has an intact copy")
	}
	w.stats.Healed++
	for _, n := range w.nodes {
		n.corrupted = false
		n.checkTopics()
	}
}

// damageEntries flips a bit in each of up to three entries of the node's sealed (inactive) segments. It skips the
// entries in damagedRanges, which are already corrupt on some node and must keep an intact copy. It returns
// damagedRanges with the new entries added.
func (n *node) damageEntries(damagedRanges []storage.IndexRange) []storage.IndexRange {
	return n.damageEntriesAfter(0, damagedRanges)
}

// damageEntriesAfter flips a bit in each of up to three entries after afterIndex in the node's sealed (inactive)
// segments. It skips the entries in damagedRanges, which are already corrupt on some node and must keep an intact copy.
// It returns damagedRanges with the new entries added.
func (n *node) damageEntriesAfter(afterIndex uint64, damagedRanges []storage.IndexRange) []storage.IndexRange {
	sealed := n.log.Sealed()
	if len(sealed) == 0 {
		return damagedRanges
	}
	var entries []inspect.EntryItem
	err := inspect.Walk(n.disk, dir, inspect.Options{}, func(item inspect.Item) error {
		e, ok := item.(*inspect.EntryItem)
		if ok && afterIndex <= e.Entry.Index && e.Entry.Index <= sealed[len(sealed)-1].EndLogPos.Index {
			entries = append(entries, *e)
		}
		return nil
	})
	if err != nil {
		n.failRun("node %d: %v", n.id, err)
	}
	rng := n.random("damage")
	for range min(3, len(entries)-2) {
		// Never choose the first or the last entry, because both neighbours are needed below.
		i := 1 + rng.IntN(len(entries)-2)
		e := &entries[i]
		affected := storage.IndexRange{First: e.Entry.Index, Last: e.Entry.Index}
		position := e.Position + rng.Int64N(e.Size)
		// A corrupt header hides the entry's index. Compaction leaves gaps in the indexes, so all indexes between the
		// two neighbours count as damaged.
		if position < e.Position+entryHeaderBytes {
			affected = storage.IndexRange{First: entries[i-1].Entry.Index + 1, Last: entries[i+1].Entry.Index - 1}
		}
		overlaps := func(o storage.IndexRange) bool { return o.First <= affected.Last && affected.First <= o.Last }
		if slices.ContainsFunc(damagedRanges, overlaps) {
			continue
		}
		f, err := n.disk.Open(e.Path, true)
		if err != nil {
			n.failRun("node %d: %v", n.id, err)
		}
		n.flipAt(f, e.Path, position)
		damagedRanges = append(damagedRanges, affected)
	}
	return damagedRanges
}

// entryHeaderBytes is the size of an entry's header: see storage/FORMAT.md.
const entryHeaderBytes = 64

// repairTimeout is how long a cluster may take to repair the damage of all its nodes.
const repairTimeout = 90 * time.Second

// awaitRepairs runs the simulation until all nodes are undamaged and have the same log. Every second, it calls check
// and makes the nodes scan their logs for damage.
func (w *world) awaitRepairs(check func()) {
	for deadline := w.now + repairTimeout; !w.converged(); w.runUntil(w.now + time.Second) {
		check()
		if w.now > deadline {
			w.traceNodes()
			w.failRun("the cluster has not healed %v after damage on several nodes", repairTimeout)
		}
		for _, n := range w.running() {
			n.scrubOnce()
		}
	}
}
