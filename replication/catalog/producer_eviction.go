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
// the partition's number), or those of one user (the value is firstUserScope plus the user's [UserHash]).
type evictionScope uint64

// firstUserScope is added to the hash of a user's name to form a map key that cannot collide with a partition number.
// That lets one map track evicted producers both by user and by partition.
const firstUserScope evictionScope = 1 << 32

// isPartition reports whether s groups the evicted producers of a partition, rather than those of a user.
func (s evictionScope) isPartition() bool { return s < firstUserScope }

// evictionFloor helps to tell a new producer from one whose state was evicted to save memory. Producer ids are numbered
// in the order of issue, and all evicted producers are below the floor. So an unknown producer at or above it is new,
// and must start with sequence number 0.
type evictionFloor struct {
	scope      evictionScope // the partition or the user whose evictions the floor covers
	issueOrder uint64        // the floor itself, as a number in the order of issue
}

// scopes returns the two keys under which an eviction of this producer's state is recorded: one for the producer's
// user, and one for the partition.
func (k producerPartition) scopes() (user, partition evictionScope) {
	return firstUserScope + evictionScope(userOfID(k.id)), evictionScope(k.partition)
}

// neverEvictedFrom helps to tell a new producer from one whose state was evicted. With producer ids numbered in the
// order of their issue, it returns the number from which no producer of k's user was ever evicted from k's partition.
func (t *producerTable) neverEvictedFrom(k producerPartition) uint64 {
	// Evicting number 70 raises both floors above 70, so the lower one is still above every such eviction.
	user, partition := k.scopes()
	return min(t.evictionFloors[user], t.evictionFloors[partition])
}

// raiseFloor raises the bound on evicted producer ids for one partition or user to at least f.issueOrder.
func (t *producerTable) raiseFloor(f evictionFloor) {
	t.evictionFloors[f.scope] = max(t.evictionFloors[f.scope], f.issueOrder)
}

// sortedFloors returns the eviction floors as a sorted slice, which is never nil. A floor is above the ids of all
// producers whose state was evicted in one scope, that is, in one partition or for one user.
func (t *producerTable) sortedFloors() []evictionFloor {
	floors := make([]evictionFloor, 0, len(t.evictionFloors))
	for s, position := range t.evictionFloors {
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
	now := t.clock.state.committed.earliest // from the log, so that all nodes evict the same producers
	idleUpToIndex := t.clock.timeline.olderThan(now, idleAge.Milliseconds()).index
	t.evictIf(func(p *producer) bool {
		idle := p.last().index <= idleUpToIndex
		return idle || p.deleted() || t.topics.get(p.partition, inCommitted) == nil
	})
	active := len(t.states)
	t.evict(t.maxPairs * 9 / 10)
	t.evicted += uint64(active - len(t.states))
	// Deleted partitions need no record of their evictions.
	for scope := range t.evictionFloors {
		if scope.isPartition() && t.topics.get(uint32(scope), inCommitted) == nil {
			delete(t.evictionFloors, scope)
		}
	}
}

// userTopic groups the producers of one user in one topic, so that eviction can treat users and topics fairly.
type userTopic struct {
	user  UserHash
	topic uint32 // its first partition
}

// evict shrinks the table to maxStates producer states. It takes them from the users who have the most, and drops the
// least recently used ones first. Producers with an open transaction always stay.
func (t *producerTable) evict(maxStates int) {
	slices.SortFunc(t.states, func(a, b *producer) int {
		return cmp.Or(cmp.Compare(a.last().index, b.last().index), cmp.Compare(a.partition, b.partition))
	})
	// Count the states by user, and by user and topic. A topic is identified by its first partition.
	topics := t.topics.firstPartitions()
	groupOf := func(p *producer) userTopic {
		if first, hasSeveral := topics[p.partition]; hasSeveral {
			return userTopic{userOfID(p.id), first}
		}
		return userTopic{userOfID(p.id), p.partition}
	}
	byUser, byUserAndTopic := map[UserHash]int{}, map[userTopic]int{}
	for _, p := range t.states {
		group := groupOf(p)
		byUser[group.user]++
		byUserAndTopic[group]++
	}
	userQuota := fairQuota(byUser, maxStates)
	reduceUsersToQuota := func(keepPerTopic int) {
		t.evictIf(func(p *producer) bool {
			group := groupOf(p)
			if byUser[group.user] <= userQuota || byUserAndTopic[group] <= keepPerTopic {
				return false
			}
			byUser[group.user]--
			byUserAndTopic[group]--
			return true
		})
	}
	// Evict from each user's largest topics first, and from the others only if that is not enough.
	reduceUsersToQuota(userQuota / 2)
	reduceUsersToQuota(0)
}

// fairQuota returns the largest number of producer states that each user may keep, so that all users together keep at
// most total. counts holds the number that each user has now.
func fairQuota(counts map[UserHash]int, total int) int {
	// Find the first quota at which one more state per user would exceed the total.
	return sort.Search(total, func(quota int) bool {
		kept := 0
		for _, n := range counts {
			kept += min(n, quota+1)
		}
		return kept > total
	})
}

// evictIf evicts the producer states for which selected returns true. It visits them in the order of t.states, and
// skips those with an open transaction.
func (t *producerTable) evictIf(selected func(*producer) bool) {
	t.states = slices.DeleteFunc(t.states, func(p *producer) bool {
		if t.transactions.open.find(p.producerPartition) != nil || !selected(p) {
			return false
		}
		delete(t.byPair, p.producerPartition)
		t.recordEviction(p.producerPartition)
		return true
	})
}

// recordEviction ensures that an evicted producer is not mistaken for a new one, which would have to start at sequence
// number 0. Each user and each partition has a floor that is above all evicted producer ids, in the order of their
// issue. recordEviction raises both floors past this producer's id.
func (t *producerTable) recordEviction(k producerPartition) {
	if issueOrder, issued := t.issueOrder(k.id); issued && !k.deleted() {
		user, partition := k.scopes()
		t.raiseFloor(evictionFloor{user, issueOrder + 1})
		t.raiseFloor(evictionFloor{partition, issueOrder + 1})
	}
}

// floorBytes is the maximum size, in a checkpoint, of one bound on evicted producer ids: see [evictionFloor].
const floorBytes = 11
