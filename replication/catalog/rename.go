package catalog

import (
	"fmt"
	"iter"
	"math"
	"slices"
)

// rename is the effect of a log entry that hides a topic, or brings it back.
type rename struct {
	index      uint64 // of the entry
	from, to   string
	partitions []uint32
}

// renamer applies renames to the table of topics. Except for add, its methods need the catalog's lock.
type renamer struct{ topics *topicTable }

// add records that log entry e renames a topic. Readers see the old name until e is committed.
func (n renamer) add(e *entry, edit *topicEdit, first uint32, ch *loggedChange) error {
	t := n.topics
	_, taken := t.find(ch.newName, inLatest)
	if taken || isHidden(ch.newName) && ch.newName != HiddenName(ch.Name, first) {
		return fmt.Errorf("%w: topic %q is renamed to %q", ErrMalformed, ch.Name, ch.newName)
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	n.queue(e, edit, rename{e.Index, ch.Name, ch.newName, t.partitionsOf(first, inLatest)}, ch.settings)
	return nil
}

// queue adds a valid rename to the effects of entry e, with the change of settings that goes with it.
func (n renamer) queue(e *entry, edit *topicEdit, r rename, change settings) {
	t, first := n.topics, r.partitions[0]
	edit.renames = append(edit.renames, r)
	edit.assignSettings(first, r.partitions, change)
	counters := t.counters.change(e)
	counters.countHidden(r.from, -len(r.partitions))
	counters.countHidden(r.to, len(r.partitions))
	counters.renames++
	t.renamed.add(r)
	n.mark(r.partitions, inLatest, r.to)
	if r.to <= t.cursor.lastName && !t.cursor.finished {
		t.cursor.missed = append(t.cursor.missed, first)
	}
}

// commit gives topics their new names, and wakes their readers.
func (n renamer) commit(renames []rename) {
	t := n.topics
	var moved []Topic
	for _, r := range renames {
		first := r.partitions[0]
		old := t.sorted[t.search(r.from):]
		at := slices.IndexFunc(old, func(listed topic) bool { return listed.firstPartition == first })
		old[at].firstPartition = math.MaxUint32 // no partition has this number, so prune removes the name
		moved = append(moved, Topic{r.to, t.partitionsOf(first, inAnyView)})
		n.mark(r.partitions, inCommitted, r.to)
		if t.renamed.byFirst[first].index == r.index {
			t.renamed.remove(first)
		}
		for _, number := range r.partitions {
			t.waiters.wakePartition(number)
		}
	}
	slices.SortFunc(moved, compareNames)
	t.insert(moved)
}

// undo reverts what queue has done to the partitions, for renames that were truncated.
func (n renamer) undo(renames []rename) {
	for _, r := range renames {
		n.mark(r.partitions, inLatest, r.from)
	}
}

// mark records in the partitions of a topic whether its name in the given views is a hidden one.
func (n renamer) mark(numbers []uint32, view views, name string) {
	for _, number := range numbers {
		p := n.topics.get(number, inAnyView)
		p.hidden &^= view
		if isHidden(name) {
			p.hidden |= view
		}
	}
}

// hidden iterates over the committed hidden topics whose names have a prefix.
func (n renamer) hidden(prefix string) iter.Seq[Topic] {
	t := n.topics
	return func(yield func(Topic) bool) {
		for i := t.search(prefix); i < len(t.sorted); i++ {
			name, first := t.name(i), t.sorted[i].firstPartition
			if len(name) < len(prefix) || string(name[:len(prefix)]) != prefix {
				return
			}
			p := t.get(first, inCommitted)
			if p != nil && p.hidden&inCommitted != 0 && !yield(Topic{string(name), t.partitionsOf(first, inCommitted)}) {
				return
			}
		}
	}
}

// endWaits makes all hidden topics due to be purged.
func (n renamer) endWaits() {
	for t := range n.hidden("") {
		n.topics.policies.alter(&alteration{t.Partitions[0], t.Partitions, hiddenSince(0)})
	}
}

// countHidden counts a topic if it is hidden. A negative number of partitions takes it out of the count.
func (c *topicCounters) countHidden(name string, partitions int) {
	if isHidden(name) {
		c.hiddenTopics += max(min(partitions, 1), -1)
		c.hiddenPartitions += partitions
	}
}

// pendingRenames has the names that topics will have once all entries are committed, if these entries rename them.
type pendingRenames struct {
	byFirst map[uint32]rename // the last rename of each topic
	byName  map[string]uint32 // the first partition of the topic that gets a name
}

func (p *pendingRenames) add(r rename) {
	if p.byFirst == nil {
		*p = pendingRenames{map[uint32]rename{}, map[string]uint32{}}
	}
	first := r.partitions[0]
	p.remove(first)
	p.byFirst[first], p.byName[r.to] = r, first
}

func (p *pendingRenames) remove(first uint32) {
	if name := p.byFirst[first].to; p.byName[name] == first {
		delete(p.byName, name)
	}
	delete(p.byFirst, first)
}
