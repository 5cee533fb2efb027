package catalog

import (
	"cmp"
	"slices"
	"sort"
	"time"
)

// idleAge is the time without an append after which a producer's state in a partition is among the first to be evicted.
const idleAge = 24 * time.Hour

// evictionScope names a group of idempotent producers. When the catalog evicts producers' state to save memory, it
// keeps only an upper bound of their ids for each group. A group is either the producers of one partition (the value is
// the partition's number), or those of one user (the value is firstOwnerScope plus the user's [Owner]).
type evictionScope uint64

// firstOwnerScope is added to the hash of a user's name to form a map key that cannot collide with a partition number.
// That lets one map track evicted producers both by user and by partition.
const firstOwnerScope evictionScope = 1 << 32

// evictionFloor helps to tell a new producer from one whose state was evicted to save memory. Producer ids are numbered
// in the order of issue, and all evicted producers are below the floor. So an unknown producer at or above it is new,
// and must start with sequence number 0.
type evictionFloor struct {
	scope      evictionScope // the partition or the user whose evictions the floor covers
	issueOrder uint64        // the floor itself, as a number in the order of issue
}

// scopes returns two keys into the map that tracks evictions of producer state: one for the user who owns producer
// k.id, and one for k.partition. Users' keys start at firstOwnerScope, above all partition numbers, so that none
// collide.
func (k producerPartition) scopes() (owner, partition evictionScope) {
	return firstOwnerScope + evictionScope(ownerOfID(k.id)), evictionScope(k.partition)
}

// floor helps to tell a new producer from one whose state was evicted. Think of the producer ids as numbered in the
// order of their issue. Evicting number 70 raises two floors above 70: that of the producer's user, and that of its
// partition. floor returns the lower of k's two floors. If k's number is at least that high, k has never been evicted.
func (t *producerTable) floor(k producerPartition) uint64 {
	owner, partition := k.scopes()
	return min(t.floors[owner], t.floors[partition])
}

// raiseFloor raises the bound on evicted producer ids for one partition or user to at least f.issueOrder.
func (t *producerTable) raiseFloor(f evictionFloor) {
	t.floors[f.scope] = max(t.floors[f.scope], f.issueOrder)
}

// sortedFloors returns t.floors as a sorted slice, which is never nil. A floor is a bound above the ids of all
// producers whose state was evicted in one scope, that is, in one partition or for one user.
func (t *producerTable) sortedFloors() []evictionFloor {
	floors := make([]evictionFloor, 0, len(t.floors))
	for s, position := range t.floors {
		floors = append(floors, evictionFloor{s, position})
	}
	slices.SortFunc(floors, func(a, b evictionFloor) int { return cmp.Compare(a.scope, b.scope) })
	return floors
}

// Evicted returns how many pairs of a producer and a partition the catalog has forgotten because of
// [MaxProducers], although they had appended during the last day. A retry of their last batches is stored twice. The
// count begins when the node reads its log.
func (r ProducerReader) Evicted() uint64 {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return r.producers.evicted
}

// makeSpace evicts producers from the full table: first idle ones and those of deleted partitions, then active ones.
// It frees at least a tenth of the table, so that it rarely runs. The caller holds the lock.
func (t *producerTable) makeSpace() {
	// A producer is idle if its last batch is in the log entry with this index, or an earlier one.
	idleUpTo := t.clock.timeline.olderThan(t.clock.state.committed.earliest, idleAge.Milliseconds()).index
	t.forget(func(p *producer) bool {
		return p.last().index <= idleUpTo || p.deleted() || t.topics.get(p.partition, inCommitted) == nil
	})
	active := len(t.all)
	t.evict(t.maxPairs * 9 / 10)
	t.evicted += uint64(active - len(t.all))
	// t.floors has an upper bound for the evicted producer ids of each partition and of each user. Keys below
	// firstOwnerScope are partitions. Drop those that were deleted.
	for s := range t.floors {
		if s < firstOwnerScope && t.topics.get(uint32(s), inCommitted) == nil {
			delete(t.floors, s)
		}
	}
}

// ownerTopic groups the producers of one user in one topic, so that eviction can treat users and topics fairly.
type ownerTopic struct {
	owner Owner
	topic uint32 // its first partition
}

// evict shrinks the table to maxStates producer states. It takes them from the users who have the most, and drops the
// least recently used ones first. Producers with an open transaction always stay.
func (t *producerTable) evict(maxStates int) {
	slices.SortFunc(t.all, func(a, b *producer) int {
		return cmp.Or(cmp.Compare(a.last().index, b.last().index), cmp.Compare(a.partition, b.partition))
	})
	// Count the states by user, and by user and topic. A topic is identified by its first partition.
	topics := t.topics.firstPartitions()
	groupOf := func(p *producer) ownerTopic {
		if first, hasSeveral := topics[p.partition]; hasSeveral {
			return ownerTopic{ownerOfID(p.id), first}
		}
		return ownerTopic{ownerOfID(p.id), p.partition}
	}
	byOwner, byGroup := map[Owner]int{}, map[ownerTopic]int{}
	for _, p := range t.all {
		s := groupOf(p)
		byOwner[s.owner]++
		byGroup[s]++
	}
	quota := fairQuota(byOwner, maxStates) // the highest limit per user that keeps the total within maxStates
	// Reduce each user to the quota, in two passes. The first evicts only from topics in which the user has more than
	// quota/2 states. If that is not enough, the second evicts from any topic.
	for _, spared := range []int{quota / 2, 0} {
		t.forget(func(p *producer) bool {
			s := groupOf(p)
			if byOwner[s.owner] <= quota || byGroup[s] <= spared {
				return false
			}
			byOwner[s.owner]--
			byGroup[s]--
			return true
		})
	}
}

// fairQuota returns the largest number of producer states that each user may keep, so that all users together keep at
// most total. counts holds the number that each user has now.
func fairQuota(counts map[Owner]int, total int) int {
	// Find the first quota at which one more state per user would exceed the total.
	return sort.Search(total, func(quota int) bool {
		kept := 0
		for _, n := range counts {
			kept += min(n, quota+1)
		}
		return kept > total
	})
}

// forget evicts the producer states for which selected returns true. It visits them in the order of t.all, and skips
// those with an open transaction.
func (t *producerTable) forget(selected func(*producer) bool) {
	t.all = slices.DeleteFunc(t.all, func(p *producer) bool {
		if t.transactions.open.find(p.producerPartition) != nil || !selected(p) {
			return false
		}
		delete(t.known, p.producerPartition)
		// An evicted producer may come back with any sequence number, but a new one must start at 0. To tell them
		// apart, each user and each partition has a floor: only ids issued before it can have been evicted. Raise both
		// floors past this id. position is the id's place in the order of issue.
		if position, issued := t.issueOrder(p.id); issued && !p.deleted() {
			owner, partition := p.scopes()
			t.raiseFloor(evictionFloor{owner, position + 1})
			t.raiseFloor(evictionFloor{partition, position + 1})
		}
		return true
	})
}

// floorBytes is the maximum size, in a checkpoint, of one bound on evicted producer ids: see [evictionFloor].
const floorBytes = 11
