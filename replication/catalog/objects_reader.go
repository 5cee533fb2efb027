package catalog

import (
	"cmp"
	"fmt"
	"maps"
	"slices"

	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/storage/repository"
)

// ObjectReader is the part of a [Reader] that knows the tiered objects.
type ObjectReader struct{ *tables }

var errLacksObjects = fmt.Errorf("tiered records: %w", ErrIncomplete)

// lacksObjects reports whether the log was cleaned with entries that the catalog has not applied. The caller holds the lock.
func (s *tables) lacksObjects() bool {
	if planted.Bug("gap before objects are known") {
		return false
	}
	return !s.watermarks().KnowsObjects(s.durable)
}

// Live returns the live objects of a partition. The error wraps [ErrIncomplete] if the log may lack batches whose
// objects the catalog does not know yet.
func (r ObjectReader) Live(partition uint32) (Objects, error) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	if r.lacksObjects() {
		if t, _ := r.topics.with(partition, applied); !slices.Contains(r.topics.reservedTopics, t.Name) {
			return nil, errLacksObjects
		}
	}
	return r.objects.liveObjects(partition), nil
}

// AllLive returns the live objects of each partition that has some, in the order of the partitions. It fails like
// [ObjectReader.Live].
func (r ObjectReader) AllLive() ([]Objects, error) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	if r.lacksObjects() {
		return nil, errLacksObjects
	}
	var all []Objects
	for partition := range r.objects.byPartition {
		if live := r.objects.liveObjects(partition); len(live) > 0 {
			all = append(all, live)
		}
	}
	slices.SortFunc(all, func(a, b Objects) int { return cmp.Compare(a[0].Partition, b[0].Partition) })
	return all, nil
}

// End returns the global offset after the last record in a live object, or 0. It fails like [ObjectReader.Live].
func (r ObjectReader) End() (end uint64, err error) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	if r.lacksObjects() {
		return 0, errLacksObjects
	}
	for partition := range r.objects.byPartition {
		if live := r.objects.liveObjects(partition); len(live) > 0 {
			end = max(end, live[len(live)-1].GlobalEnd)
		}
	}
	return end, nil
}

// Count returns the number of objects that count for [MaxObjects]: the live ones, and dead ones that restores may need.
func (r ObjectReader) Count() int {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return r.objects.count
}

// Unknown returns the ids whose objects were never recorded, or are forgotten. The error wraps [ErrIncomplete] unless
// the catalog is complete, and has applied the entry with this index.
func (r ObjectReader) Unknown(ids []repository.TieredID, index uint64) ([]repository.TieredID, error) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	if !r.log.complete() || r.log.applied < index {
		return nil, errLacksObjects
	}
	return slices.DeleteFunc(slices.Clone(ids), func(id repository.TieredID) bool {
		l := r.objects.byPartition[id.Partition].From(id.First)
		return len(l) > 0 && l[0].TieredID == id
	}), nil
}

// Describe says which records an object has, for people.
func (r ObjectReader) Describe(o *Object) string {
	t, exists := (&Reader{r.tables}).TopicOf(o.Partition)
	if !exists {
		return "records of a deleted topic"
	}
	return fmt.Sprintf("offsets %d to %d of %s/%d", o.First, o.End-1, t.Name, slices.Index(t.Partitions, o.Partition))
}

// NeedsGarbageCollection reports whether a sweep would stamp or forget an object.
func (r ObjectReader) NeedsGarbageCollection(oldest uint64) bool {
	r.mu.RLock()
	defer r.mu.RUnlock()
	for partition := range r.objects.byPartition {
		if slices.ContainsFunc(r.objects.deadObjects(partition), func(o Object) bool { return o.stamp <= oldest }) {
			return true
		}
	}
	return false
}

// ExpiredAfter returns the objects that are no longer live, but may have been after the entry with this index. A restore to that entry may
// need them.
func (r ObjectReader) ExpiredAfter(index uint64) (objects []Object) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	for _, partition := range slices.Sorted(maps.Keys(r.objects.byPartition)) {
		for _, o := range r.objects.deadObjects(partition) {
			if o.stamp == 0 || o.stamp > index {
				objects = append(objects, o)
			}
		}
	}
	return objects
}

// Holes returns the ranges before the local starts that no live object has. Only a catalog that has lost entries can have any.
func (r ObjectReader) Holes() (holes []Hole) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	for _, n := range slices.Sorted(maps.Keys(r.objects.byPartition)) {
		live := r.objects.liveObjects(n)
		for i, o := range live {
			if end := max(*r.topics.start(n), live[:i].End()); end < o.First {
				holes = append(holes, Hole{n, end, o.First})
			}
		}
	}
	return holes
}

// Stored is like [Reader.Policy], but its offset is the first one that the node must keep in its files.
func (r *Reader) Stored(partition uint32) (p Policy, first uint64, exists bool) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	if r.topics.get(partition, applied) == nil {
		return Policy{}, 0, false
	}
	l := r.objects.liveObjects(partition)
	for len(l) > 0 && !r.durable.MayDropTiered(l[len(l)-1].recorded) {
		l = l[:len(l)-1]
	}
	if planted.Bug("cleaned before tiered is saved") {
		l = r.objects.liveObjects(partition)
	}
	return *r.topics.policies.policy(partition), max(*r.topics.start(partition), l.End()), true
}
