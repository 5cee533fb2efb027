package catalog

import (
	"cmp"
	"slices"
	"sort"
	"time"
)

// idleAge is the time without a batch after which a pair no longer counts as active.
const idleAge = 24 * time.Hour

// scope is the number of a partition, or an owner plus firstOwnerScope.
type scope uint64

const firstOwnerScope scope = 1 << 32

// floor says that a scope has lost no pair whose id has this position or a greater one.
type floor struct {
	scope    scope
	position uint64
}

// scopes returns the scopes of a pair's owner and of its partition.
func (k pair) scopes() (owner, partition scope) {
	return firstOwnerScope + scope(ownerOfID(k.id)), scope(k.partition)
}

// floor returns a position that exceeds that of the pair's id if the pair was forgotten.
func (t *producerTable) floor(k pair) uint64 {
	owner, partition := k.scopes()
	return min(t.floors[owner], t.floors[partition])
}

func (t *producerTable) raise(f floor) { t.floors[f.scope] = max(t.floors[f.scope], f.position) }

// sortedFloors returns all floors. The result is not nil.
func (t *producerTable) sortedFloors() []floor {
	floors := make([]floor, 0, len(t.floors))
	for s, position := range t.floors {
		floors = append(floors, floor{s, position})
	}
	slices.SortFunc(floors, func(a, b floor) int { return cmp.Compare(a.scope, b.scope) })
	return floors
}

// Evicted returns how many pairs of a producer and a partition the catalog has forgotten because of
// [MaxProducers], although they had appended during the last day. A retry of their last batches is stored twice. The count
// begins when the node reads its log.
func (r ProducerReader) Evicted() uint64 {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return r.producers.evicted
}

// makeSpace frees at least a tenth of the table, so that it rarely runs. The caller holds the lock.
func (t *producerTable) makeSpace() {
	idle := t.clock.timeline.olderThan(t.clock.state.committed.earliest, idleAge.Milliseconds()).index
	t.forget(func(p *producer) bool {
		return p.last().index <= idle || p.deleted() || t.topics.get(p.partition, applied) == nil
	})
	active := len(t.all)
	t.evict(t.maxPairs * 9 / 10)
	t.evicted += uint64(active - len(t.all))
	for s := range t.floors {
		if s < firstOwnerScope && t.topics.get(uint32(s), applied) == nil {
			delete(t.floors, s)
		}
	}
}

// share is the pairs of one owner in one topic.
type share struct {
	owner Owner
	topic uint32 // its first partition
}

// evict forgets the oldest pairs of the owners that have the most, until at most keep pairs remain.
func (t *producerTable) evict(keep int) {
	slices.SortFunc(t.all, func(a, b *producer) int {
		return cmp.Or(cmp.Compare(a.last().index, b.last().index), cmp.Compare(a.partition, b.partition))
	})
	topics := t.topics.firstPartitions()
	shareOf := func(p *producer) share {
		if first, grown := topics[p.partition]; grown {
			return share{ownerOfID(p.id), first}
		}
		return share{ownerOfID(p.id), p.partition}
	}
	byOwner, byShare := map[Owner]int{}, map[share]int{}
	for _, p := range t.all {
		s := shareOf(p)
		byOwner[s.owner]++
		byShare[s]++
	}
	level := fairLevel(byOwner, keep)
	for _, spared := range []int{level / 2, 0} { // a topic with most of its owner's pairs loses first
		t.forget(func(p *producer) bool {
			s := shareOf(p)
			if byOwner[s.owner] <= level || byShare[s] <= spared {
				return false
			}
			byOwner[s.owner]--
			byShare[s]--
			return true
		})
	}
}

// fairLevel returns how many pairs each owner may keep, so that all owners together keep at most total.
func fairLevel(counts map[Owner]int, total int) int {
	return sort.Search(total, func(level int) bool {
		kept := 0
		for _, n := range counts {
			kept += min(n, level+1)
		}
		return kept > total
	})
}

// forget calls selected for each pair outside of open transactions, in order, and forgets the pair if it returns true.
func (t *producerTable) forget(selected func(*producer) bool) {
	t.all = slices.DeleteFunc(t.all, func(p *producer) bool {
		if t.transactions.open.find(p.pair) != nil || !selected(p) {
			return false
		}
		delete(t.known, p.pair)
		if position, issued := t.position(p.id); issued && !p.deleted() {
			owner, partition := p.scopes()
			t.raise(floor{owner, position + 1})
			t.raise(floor{partition, position + 1})
		}
		return true
	})
}

// floorBytes is the greatest length of a floor in a part.
const floorBytes = 11
