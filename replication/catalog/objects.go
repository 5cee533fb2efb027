package catalog

import (
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"maps"
	"math"
	"slices"
	"sort"

	"github.com/zue-log/zue/replication/internal/field"
	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/storage/repository"
)

// The catalog lists the tiered objects in the bucket: see docs/internals/tiered-storage.md. An object is live while its
// partition exists and the log start offset is below the object's end. After that it is dead, but a restore to an
// earlier time may still need it. So garbage collection first marks a dead object with the current entry index, and
// forgets it only later.

// MaxObjects is the maximum number of tiered objects in the catalog. An object takes about 150 bytes of memory, and 45
// in a checkpoint.
const MaxObjects = 500_000

// objectBytes is the approximate size of a tiered object's metadata in a checkpoint.
const objectBytes = 45

// ErrOrphan is wrapped by the error for an uploaded tiered object that the catalog refuses to record, for example
// because its topic has been deleted in the meantime.
var ErrOrphan = errors.New("the object is not needed")

// Object describes a tiered object: batches of one partition in the bucket, like a remote log segment in Kafka.
type Object struct {
	repository.Tiered
	// Index is the index of the log entry that contained the object's last batch.
	Index uint64

	expiredAtIndex      uint64 // index of the log entry that marked the object as expired, or 0
	recordedAtIndex     uint64 // index of the log entry in which this node first saw the object
	maybeFromCheckpoint bool   // true if that entry may be a metadata snapshot, which only lists an older object again
}

// markedExpired reports whether garbage collection has noticed that consumers can no longer read this tiered object.
func (o *Object) markedExpired() bool { return o.expiredAtIndex != 0 }

// Objects is an immutable list of tiered objects of one partition, in offset order.
type Objects []Object

// End returns the offset after the last object, or 0. If l holds all unexpired objects of a partition, that is the
// partition's local log start offset.
func (l Objects) End() uint64 {
	if len(l) == 0 {
		return 0
	}
	return l[len(l)-1].End
}

// From returns the objects that end after an offset.
func (l Objects) From(offset uint64) Objects {
	return l[sort.Search(len(l), func(i int) bool { return l[i].End > offset }):]
}

// Bytes returns the size of the objects.
func (l Objects) Bytes() (bytes int64) {
	for i := range l {
		bytes += l[i].Size
	}
	return bytes
}

// Type bytes of metadata entries in the log.
var (
	controlObjects = defineControl(0x18) // records tiered objects
	controlGC      = defineControl(0x19) // garbage collection of tiered objects: see CollectGarbage
)

// objectTable is the part of the catalog that lists the tiered objects. An object stays until garbage collection drops
// it, even if it has expired or its partition was deleted.
type objectTable struct {
	log    *logTable
	topics *topicTable

	byPartition     map[uint32]Objects // no list is empty
	count           int                // number of objects in all lists
	lastUploadIndex uint64             // index of the last entry that has added an object

	additions   effects[[]Object]          // uncommitted new objects
	collections effects[garbageCollection] // uncommitted garbage collections
}

// garbageCollection is a decoded log entry that removes expired tiered objects from the catalog. That takes two steps,
// because a restore may still need them. For example, the collection at index 500 marks the newly expired objects with
// 500. A later collection with dropUpTo >= 500 removes them.
type garbageCollection struct {
	index    uint64 // of this entry
	dropUpTo uint64 // the objects that entries up to this index have marked are removed
}

// reset forgets all tiered objects. It keeps only the references to the other tables.
func (t *objectTable) reset(*origin) {
	*t = objectTable{log: t.log, topics: t.topics, byPartition: map[uint32]Objects{}}
}

// add queues a log entry that records or garbage collects tiered storage objects. It ignores other entries.
func (t *objectTable) add(e *entry) error {
	switch e.controlType {
	case controlObjects:
		return t.addObjects(e)
	case controlGC:
		return t.addGC(e)
	}
	return nil
}

// commit applies the additions and garbage collections of tiered storage objects in the log entries up to index.
func (t *objectTable) commit(index uint64) {
	t.additions.commit(index, func(objects *[]Object) {
		for _, o := range *objects {
			if !t.hasExpired(&o) { // a checkpoint can repeat an object that garbage collection has just dropped
				t.record(o)
			}
		}
	})
	t.collections.commit(index, t.commitGC)
}

// truncate undoes the uncommitted log entries from index on that add or garbage-collect tiered objects.
func (t *objectTable) truncate(index uint64) {
	t.additions.truncate(index)
	t.collections.truncate(index)
}

// checkpoint adds all tiered objects, including uncommitted ones, to a snapshot of the metadata. They go into extra log
// entries that follow the snapshot's first part.
func (t *objectTable) checkpoint(d *checkpointDraft) {
	if !d.isFirstPart() {
		return
	}
	var all objectSnapshot
	for _, partition := range slices.Sorted(maps.Keys(t.byPartition)) {
		all = append(all, t.byPartition[partition])
	}
	for objects := range t.additions.all() {
		if planted.Bug("checkpoint omits objects in flight") { // a deliberate bug, only in test builds
			break
		}
		all = append(all, *objects)
	}
	if len(all) > 0 {
		d.attachments = append(d.attachments, all.take)
	}
}

func (t *objectTable) checkpointBytes() int { return objectBytes * t.count }

// objectSnapshot holds the tiered objects that a checkpoint has yet to write. None of its lists is empty.
type objectSnapshot [][]Object

// take removes about maxBytes of objects from the snapshot, but at least one, and returns them as the body of a control
// entry. last reports that the snapshot is now empty.
func (s *objectSnapshot) take(maxBytes int) (body []byte, last bool) {
	body = []byte{controlObjects}
	lists := *s
	for len(lists) > 0 {
		body = appendObject(body, &lists[0][0])
		lists[0] = lists[0][1:]
		if len(lists[0]) == 0 {
			lists = lists[1:]
		}
		if len(body) >= maxBytes {
			break
		}
	}
	*s = lists
	return body, len(lists) == 0
}

// liveObjects returns a partition's tiered objects that end after its log start offset. The caller holds the lock.
func (t *objectTable) liveObjects(partition uint32) Objects {
	l := t.byPartition[partition]
	// While the catalog is loading, it still inserts objects in the middle of the list, so readers must not get it.
	if l == nil || !t.log.fullyLoaded() || t.topics.get(partition, inCommitted) == nil {
		return nil
	}
	return slices.Clip(l.From(*t.topics.logStartOffset(partition)))
}

// hasExpired reports whether a tiered object is known to lie before the log start offset, or to belong to a deleted
// partition. The caller holds the lock.
func (t *objectTable) hasExpired(o *Object) bool {
	if !t.log.fullyLoaded() {
		return false
	}
	return t.topics.get(o.Partition, inCommitted) == nil || o.End <= *t.topics.logStartOffset(o.Partition)
}

// hasObjects reports whether any of the partitions has unexpired records in tiered storage.
func (t *objectTable) hasObjects(partitions []uint32) bool {
	return slices.ContainsFunc(partitions, func(n uint32) bool { return len(t.liveObjects(n)) > 0 })
}

// RecordObject proposes a log entry that adds an uploaded and verified tiered object to the catalog. The error wraps
// [ErrOrphan] unless the object was uploaded in the leader's term, and continues the offsets of a tiered partition.
func RecordObject(o Object) *Proposal {
	return &Proposal{Conditional: true, encode: func(c *Catalog, l Leader) ([]byte, error) {
		if planted.Bug("object of an old term") {
			l.Term = o.Term
		}
		if o.Term != l.Term { // a leader in between may have deleted the object, because the catalog did not list it
			return nil, fmt.Errorf("%w: it was uploaded in term %d", ErrOrphan, o.Term)
		}
		return c.objects.encodeObject(&o)
	}}
}

// latestEndOffset returns the offset at which a partition's tiered objects end, including the uncommitted ones.
func (t *objectTable) latestEndOffset(partition uint32) uint64 {
	end := t.byPartition[partition].End()
	for objects := range t.additions.all() {
		for _, o := range *objects {
			if o.Partition == partition {
				end = max(end, o.End)
			}
		}
	}
	return end
}

// encodeObject returns the body of a control entry that records a tiered object. The error wraps [ErrOrphan] if the
// topic is gone or no longer tiered, or if the object does not continue the partition's earlier objects.
func (t *objectTable) encodeObject(o *Object) ([]byte, error) {
	if t.topics.get(o.Partition, inLatest) == nil || t.topics.get(o.Partition, inCommitted) == nil {
		return nil, fmt.Errorf("%w: its topic was deleted", ErrOrphan)
	}
	objectsEnd := t.latestEndOffset(o.Partition)
	topic, _ := t.topics.topicOf(o.Partition, inCommitted)
	s := t.topics.uncommitted().settings(topic.Partitions[0])
	switch {
	case !s.tiering().Enabled:
		return nil, fmt.Errorf("%w: its topic is not tiered", ErrOrphan)
	case !o.Valid(),
		o.First < objectsEnd, // it overlaps an earlier object
		o.First > max(objectsEnd, *t.topics.logStartOffset(o.Partition)), // it skips readable records
		o.End > t.topics.get(o.Partition, inLatest).latestEndOffset:
		return nil, fmt.Errorf("%w: it has the offsets %d to %d, and the objects end at %d",
			ErrOrphan, o.First, o.End, objectsEnd)
	}
	return appendObject([]byte{controlObjects}, o), nil
}

// appendObject encodes the metadata of a tiered storage object for a log entry.
func appendObject(dst []byte, o *Object) []byte {
	dst = field.AppendUvarints(dst, uint64(o.Partition), o.First, o.End-o.First, o.Term, o.Serial,
		o.GlobalEnd, o.FirstTerm, o.LastTerm,
		uint64(o.MaxTime), uint64(o.Size), uint64(o.Blocks), o.Index, o.expiredAtIndex)
	return binary.LittleEndian.AppendUint32(dst, o.Checksum)
}

// readObject decodes the metadata of a tiered storage object from the log entry with this index.
func readObject(d *field.Reader, entryIndex uint64) Object {
	o := Object{recordedAtIndex: entryIndex}
	o.Partition = uint32(d.UvarintUpTo(math.MaxUint32))
	o.First = d.UvarintUpTo(maxOffset)
	o.End = o.First + d.UvarintUpTo(maxOffset-o.First)
	o.Term, o.Serial = d.Uvarint(), d.Uvarint()
	o.GlobalEnd = d.UvarintUpTo(maxOffset)
	o.FirstTerm, o.LastTerm = d.Uvarint(), d.Uvarint()
	o.MaxTime = int64(d.Uvarint())
	o.Size = int64(d.UvarintUpTo(repository.MaxTieredBytes))
	o.Blocks = uint32(d.UvarintUpTo(math.MaxUint32))
	o.Index = d.UvarintUpTo(entryIndex)
	o.expiredAtIndex = d.UvarintUpTo(entryIndex)
	o.Checksum = d.Uint32()
	return o
}

// addObjects decodes a control entry that records tiered objects, and queues them until the entry is committed.
func (t *objectTable) addObjects(e *entry) error {
	var objects []Object
	d := field.NewReader(e.Body[1:])
	for d.Len() > 0 {
		o := readObject(&d, e.Index)
		if !o.Valid() {
			d.Fail("invalid object")
		}
		objects = append(objects, o)
	}
	if d.Failed() || len(objects) == 0 {
		return fmt.Errorf("%w: objects", ErrMalformed)
	}
	t.additions.push(e, objects)
	return nil
}

// record inserts a tiered storage object into its partition's list, which is sorted by offset. It ignores duplicates,
// because each checkpoint (metadata snapshot) repeats all objects.
func (t *objectTable) record(o Object) {
	loading := !t.log.fullyLoaded() // the catalog began in the middle of the log, so it may have missed objects
	list := t.byPartition[o.Partition]
	later := list.From(o.First)
	if len(later) > 0 {
		if !loading {
			return // new objects always belong at the end, so o is a duplicate
		}
		next := &later[0]
		if next.TieredID == o.TieredID {
			// A loading catalog skips garbage collection, so it learns of the object's expiry only from the duplicate.
			// No reader has the list yet, so it may be modified.
			next.expiredAtIndex = cmp.Or(next.expiredAtIndex, o.expiredAtIndex)
		}
		if overlaps := next.First < o.End; overlaps {
			return
		}
	}
	o.maybeFromCheckpoint = loading
	t.replace(o.Partition, slices.Insert(list, len(list)-len(later), o))
	t.lastUploadIndex = o.recordedAtIndex
}

// ForgetObjectsAfter makes the catalog forget the tiered objects that the entries after index have added. It is for
// forming a new cluster from one node's log. The old cluster may never have committed those entries. In that case its
// next leader did not know the objects, and may have deleted them from the bucket. The catalog must have no readers,
// and the log must still contain the objects' batches.
func (c *Catalog) ForgetObjectsAfter(index uint64) {
	// A checkpoint lists old objects again, so an object that may come from one is not necessarily new.
	isNew := func(o Object) bool { return o.recordedAtIndex > index && !o.maybeFromCheckpoint }
	for partition, objects := range c.objects.byPartition {
		c.objects.replace(partition, slices.DeleteFunc(objects, isNew))
	}
}

// replace sets a partition's list of tiered storage objects, and updates the total count.
func (t *objectTable) replace(partition uint32, l Objects) {
	t.count += len(l) - len(t.byPartition[partition])
	t.byPartition[partition] = l
	if len(l) == 0 {
		delete(t.byPartition, partition)
	}
}

// CollectGarbage proposes a log entry that removes expired tiered objects from the catalog. This takes two such
// entries, because a restore to an earlier time may still need an object. The first, say at index 100, only marks the
// expired object with "100". A later one drops the object if its dropUpTo is at least 100. dropUpTo must be the index
// of a committed entry, or 0.
func CollectGarbage(dropUpTo uint64) *Proposal {
	return &Proposal{encode: func(*Catalog, Leader) ([]byte, error) { return encodeGC(dropUpTo), nil }}
}

// encodeGC returns the body of a log entry that drops the tiered objects that were found expired up to entry dropUpTo.
func encodeGC(dropUpTo uint64) []byte { return binary.AppendUvarint([]byte{controlGC}, dropUpTo) }

// addGC decodes a log entry that garbage collects expired tiered objects, and queues it until it is committed.
func (t *objectTable) addGC(e *entry) error {
	d := field.NewReader(e.Body[1:])
	dropUpTo := d.UvarintUpTo(e.Index - 1)
	if d.End() != nil {
		return fmt.Errorf("%w: garbage collection", ErrMalformed)
	}
	t.collections.push(e, garbageCollection{e.Index, dropUpTo})
	return nil
}

// deadObjects returns a partition's tiered objects that lie before its log start offset, or all of them if it was
// deleted. The catalog must be fully loaded, and the caller holds the lock.
func (t *objectTable) deadObjects(partition uint32) Objects {
	l := t.byPartition[partition]
	return l[:len(l)-len(t.liveObjects(partition))]
}

// commitGC applies a log entry that removes expired tiered objects from the catalog. A restore may still need such an
// object, so removal takes two steps. For example, the entry at index 500 only marks the newly expired objects with
// 500. A later entry with dropUpTo >= 500 drops them.
func (t *objectTable) commitGC(gc *garbageCollection) {
	if !t.log.fullyLoaded() {
		return // leave the work to the next garbage collection
	}
	for partition, old := range t.byPartition {
		dead := t.deadObjects(partition)
		if len(dead) == 0 {
			continue
		}
		var kept Objects // a copy, because readers keep the old list
		for _, o := range dead {
			if planted.Bug("object forgotten at once") { // a deliberate bug, only in test builds
				continue
			}
			if !o.markedExpired() {
				o.expiredAtIndex = gc.index
			}
			if o.expiredAtIndex > gc.dropUpTo {
				kept = append(kept, o)
			}
		}
		live := old[len(dead):]
		t.replace(partition, append(kept, live...))
	}
}
