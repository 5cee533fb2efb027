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

// errMissingObjects means that the node has not replayed enough of its log to know all objects in tiered storage.
var errMissingObjects = fmt.Errorf("tiered records: %w", ErrStillLoading)

// missingObjects reports whether some batches may have moved to tiered storage without the catalog knowing where they
// are. That happens while the node replays its log after a restart. The caller holds the lock.
func (s *tables) missingObjects() bool {
	if planted.Bug("gap before objects are known") {
		return false
	}
	return !s.watermarks().KnowsTieredObjects(s.savedCleaning)
}

// Live returns a partition's tiered objects that end after its log start offset. The error wraps [ErrStillLoading]
// while the node is replaying its log, and may not know all objects yet.
func (r ObjectReader) Live(partition uint32) (Objects, error) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	if r.missingObjects() {
		// The server's internal topics are never tiered, so they stay readable.
		if topic, _ := r.topics.topicOf(partition, inCommitted); !r.topics.limit.isInternal(topic.Name) {
			return nil, errMissingObjects
		}
	}
	return r.objects.liveObjects(partition), nil
}

// AllLive returns the unexpired tiered objects of each partition that has any, ordered by partition. It fails like
// [ObjectReader.Live].
func (r ObjectReader) AllLive() ([]Objects, error) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	if r.missingObjects() {
		return nil, errMissingObjects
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

// GlobalEndOffset returns the global offset (counted across all partitions) after the last record in any unexpired
// tiered object, or 0. The error wraps [ErrStillLoading] while the node is replaying its log, and may not know all
// objects yet.
func (r ObjectReader) GlobalEndOffset() (end uint64, err error) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	if r.missingObjects() {
		return 0, errMissingObjects
	}
	for partition := range r.objects.byPartition {
		if live := r.objects.liveObjects(partition); len(live) > 0 {
			end = max(end, live[len(live)-1].GlobalEnd)
		}
	}
	return end, nil
}

// Count returns the number of tiered objects that count towards [MaxObjects], including expired ones that a restore may
// still need.
func (r ObjectReader) Count() int {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return r.objects.count
}

// Unknown returns those ids of tiered objects that the catalog does not list, because they were never recorded or have
// been garbage collected. The error wraps [ErrStillLoading] unless the catalog is fully loaded and has applied index.
func (r ObjectReader) Unknown(ids []repository.TieredID, index uint64) ([]repository.TieredID, error) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	if !r.log.fullyLoaded() || r.log.appliedIndex < index {
		return nil, errMissingObjects
	}
	return slices.DeleteFunc(slices.Clone(ids), func(id repository.TieredID) bool {
		l := r.objects.byPartition[id.Partition].From(id.First)
		return len(l) > 0 && l[0].TieredID == id
	}), nil
}

// Describe returns a description of a tiered object for messages, such as "offsets 0 to 99 of orders/2".
func (r ObjectReader) Describe(o *Object) string {
	t, exists := (&Reader{r.tables, true}).TopicOf(o.Partition)
	if !exists {
		return "records of a deleted topic"
	}
	return fmt.Sprintf("offsets %d to %d of %s/%d", o.First, o.End-1, t.Name, slices.Index(t.Partitions, o.Partition))
}

// NeedsGarbageCollection reports whether [CollectGarbage] has anything to do. An expired tiered object is removed in
// two steps: one log entry marks it, and a later one drops it, if it was marked at an entry index up to dropUpTo.
func (r ObjectReader) NeedsGarbageCollection(dropUpTo uint64) bool {
	r.mu.RLock()
	defer r.mu.RUnlock()
	needsMarkOrDrop := func(o Object) bool { return !o.markedExpired() || o.expiredAtIndex <= dropUpTo }
	for partition := range r.objects.byPartition {
		if slices.ContainsFunc(r.objects.deadObjects(partition), needsMarkOrDrop) {
			return true
		}
	}
	return false
}

// ExpiredAfter returns the expired tiered objects that may still have been readable after the entry with this index.
// A restore to that entry may need them.
func (r ObjectReader) ExpiredAfter(index uint64) (objects []Object) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	for _, partition := range slices.Sorted(maps.Keys(r.objects.byPartition)) {
		for _, o := range r.objects.deadObjects(partition) {
			if !o.markedExpired() || o.expiredAtIndex > index {
				objects = append(objects, o)
			}
		}
	}
	return objects
}

// Holes returns the offset ranges between each partition's log start offset and local log start offset that no tiered
// object covers. There can be such ranges only if the log has lost entries.
func (r ObjectReader) Holes() (holes []Hole) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	for _, n := range slices.Sorted(maps.Keys(r.objects.byPartition)) {
		live := r.objects.liveObjects(n)
		for i, o := range live {
			if end := max(*r.topics.logStartOffset(n), live[:i].End()); end < o.First {
				holes = append(holes, Hole{n, end, o.First})
			}
		}
	}
	return holes
}

// PolicyAndLocalStart returns a partition's settings, and the first offset that the node must keep on its own disk.
// Earlier records are below the log start offset, or have moved to tiered storage.
func (r *Reader) PolicyAndLocalStart(partition uint32) (p Policy, first uint64, exists bool) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	if r.topics.get(partition, inCommitted) == nil {
		return Policy{}, 0, false
	}
	l := r.objects.liveObjects(partition)
	// The node may remove its copy of an object's records only after it has saved that permission in its state file. So
	// leave out the newest objects, which the saved state (r.savedCleaning) does not cover yet.
	for len(l) > 0 && !r.savedCleaning.MayDropTiered(l[len(l)-1].recordedAtIndex) {
		l = l[:len(l)-1]
	}
	if planted.Bug("cleaned before tiered is saved") { // a deliberate bug, only in test builds
		l = r.objects.liveObjects(partition)
	}
	return *r.topics.policies.policy(partition), max(*r.topics.logStartOffset(partition), l.End()), true
}

// LocalLogStart returns the offset before which a partition's records are in tiered storage. It returns 0 if there are
// none, or if the node cannot tell.
func (r ObjectReader) LocalLogStart(partition uint32) uint64 {
	objects, _ := r.Live(partition)
	return objects.End()
}
