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

// The catalog knows the objects in the bucket that have the older records of tiered partitions: see docs/internals/tiered-storage.md.

// MaxObjects is the number of objects at which no further one is recorded. An object takes about 150 bytes of memory, and 45 in a checkpoint.
const MaxObjects = 500_000

// objectBytes is about the length of an object in a checkpoint.
const objectBytes = 45

// ErrOrphan is wrapped by the error for an object that cannot be recorded.
var ErrOrphan = errors.New("the object is not needed")

// Object is an object with batches of a partition.
type Object struct {
	repository.Tiered
	// Index is the index of the entry from which its last batch comes.
	Index uint64

	stamp    uint64 // index of a sweep at which it was not live, or 0
	recorded uint64 // index of the entry from which this catalog has it
	repeated bool   // that entry may be a part of a checkpoint
}

// Objects are objects of one partition, in the order of their offsets. They never change.
type Objects []Object

// End returns the offset after the last object, or 0. For the live objects of a partition, that is its local start.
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

var (
	controlObjects = defineControl(0x18) // records objects in the bucket
	controlSweep   = defineControl(0x19) // stamps and forgets objects
)

// objectTable has the objects that are not forgotten, even if their partition was deleted.
type objectTable struct {
	log    *logTable
	topics *topicTable

	byPartition map[uint32]Objects // no list is empty
	count       int
	recordedAt  uint64 // see watermark.View.Recorded

	additions effects[[]Object]
	sweeps    effects[sweep]
}

// sweep is an entry of [CollectGarbage].
type sweep struct{ index, oldest uint64 }

func (t *objectTable) reset(*origin) {
	*t = objectTable{log: t.log, topics: t.topics, byPartition: map[uint32]Objects{}}
}

func (t *objectTable) add(e *entry) error {
	switch e.control {
	case controlObjects:
		return t.addObjects(e)
	case controlSweep:
		return t.addSweep(e)
	}
	return nil
}

func (t *objectTable) commit(index uint64) {
	t.additions.commit(index, func(objects *[]Object) {
		for _, o := range *objects {
			if !t.hasExpired(&o) { // a checkpoint can repeat an object that a sweep has just forgotten
				t.record(o)
			}
		}
	})
	t.sweeps.commit(index, t.commitSweep)
}

func (t *objectTable) truncate(index uint64) {
	t.additions.truncate(index)
	t.sweeps.truncate(index)
}

func (t *objectTable) checkpoint(d *draft) {
	if d.number > 0 {
		return
	}
	var all objectSnapshot
	for _, partition := range slices.Sorted(maps.Keys(t.byPartition)) {
		all = append(all, t.byPartition[partition])
	}
	for objects := range t.additions.all() {
		if planted.Bug("checkpoint lacks objects in flight") {
			break
		}
		all = append(all, *objects)
	}
	if len(all) > 0 {
		d.attachments = append(d.attachments, all.take)
	}
}

func (t *objectTable) checkpointBytes() int { return objectBytes * t.count }

// objectSnapshot has the objects that a checkpoint has yet to write. No list is empty.
type objectSnapshot [][]Object

// take is an [attachment].
func (s *objectSnapshot) take(maxBytes int) (body []byte, last bool) {
	body = []byte{controlObjects}
	lists := *s
	for len(lists) > 0 && (len(body) == 1 || len(body) < maxBytes) {
		body = appendObject(body, &lists[0][0])
		if lists[0] = lists[0][1:]; len(lists[0]) == 0 {
			lists = lists[1:]
		}
	}
	*s = lists
	return body, len(lists) == 0
}

// liveObjects returns the objects that end after the start of a partition. The caller holds the lock.
func (t *objectTable) liveObjects(partition uint32) Objects {
	l := t.byPartition[partition]
	if l == nil || !t.log.complete() || t.topics.get(partition, applied) == nil { // an incomplete catalog still inserts objects
		return nil
	}
	return slices.Clip(l.From(*t.topics.start(partition)))
}

// hasExpired reports whether the catalog knows that an object is not live. The caller holds the lock.
func (t *objectTable) hasExpired(o *Object) bool {
	if !t.log.complete() {
		return false
	}
	return t.topics.get(o.Partition, applied) == nil || o.End <= *t.topics.start(o.Partition)
}

// hasObjects reports whether any of the partitions has a live object.
func (t *objectTable) hasObjects(partitions []uint32) bool {
	return slices.ContainsFunc(partitions, func(n uint32) bool { return len(t.liveObjects(n)) > 0 })
}

// RecordObject proposes to record an object that was uploaded and verified. The error wraps [ErrOrphan] unless the object is of the
// leader's term, and continues a tiered partition.
func RecordObject(o Object) *Proposal {
	return &Proposal{Conditional: true, encode: func(c *Catalog, l Leader) ([]byte, error) {
		if planted.Bug("object of an old term") {
			l.Term = o.Term
		}
		if o.Term != l.Term { // a later leader may have deleted it
			return nil, fmt.Errorf("%w: it is of term %d", ErrOrphan, o.Term)
		}
		return c.objects.encodeObject(&o)
	}}
}

func (t *objectTable) encodeObject(o *Object) ([]byte, error) {
	if t.topics.get(o.Partition, added) == nil || t.topics.get(o.Partition, applied) == nil {
		return nil, fmt.Errorf("%w: its topic was deleted", ErrOrphan)
	}
	local := t.byPartition[o.Partition].End()
	for objects := range t.additions.all() {
		for _, other := range *objects {
			if other.Partition == o.Partition {
				local = max(local, other.End)
			}
		}
	}
	topic, _ := t.topics.with(o.Partition, applied)
	s := t.topics.uncommitted().settings(topic.Partitions[0])
	switch {
	case !s.tiering().Enabled:
		return nil, fmt.Errorf("%w: its topic is not tiered", ErrOrphan)
	case !o.Valid() || o.First < local || o.First > max(local, *t.topics.start(o.Partition)) || o.End > t.topics.get(o.Partition, added).end:
		return nil, fmt.Errorf("%w: it has the offsets %d to %d, and the objects end at %d", ErrOrphan, o.First, o.End, local)
	}
	return appendObject([]byte{controlObjects}, o), nil
}

func appendObject(dst []byte, o *Object) []byte {
	dst = field.AppendUvarints(dst, uint64(o.Partition), o.First, o.End-o.First, o.Term, o.Serial, o.GlobalEnd, o.FirstTerm, o.LastTerm,
		uint64(o.MaxTime), uint64(o.Size), uint64(o.Blocks), o.Index, o.stamp)
	return binary.LittleEndian.AppendUint32(dst, o.Checksum)
}

// addObjects adds an entry that records objects.
func (t *objectTable) addObjects(e *entry) error {
	var objects []Object
	d := field.NewReader(e.Body[1:])
	for d.Len() > 0 {
		o := Object{recorded: e.Index}
		o.Partition, o.First = uint32(d.UvarintUpTo(math.MaxUint32)), d.UvarintUpTo(maxOffset)
		o.End, o.Term, o.Serial = o.First+d.UvarintUpTo(maxOffset-o.First), d.Uvarint(), d.Uvarint()
		o.GlobalEnd, o.FirstTerm, o.LastTerm, o.MaxTime = d.UvarintUpTo(maxOffset), d.Uvarint(), d.Uvarint(), int64(d.Uvarint())
		o.Size, o.Blocks = int64(d.UvarintUpTo(repository.MaxTieredBytes)), uint32(d.UvarintUpTo(math.MaxUint32))
		o.Index, o.stamp, o.Checksum = d.UvarintUpTo(e.Index), d.UvarintUpTo(e.Index), d.Uint32()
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

// record adds an object unless it is known, because checkpoints repeat objects. A complete catalog adds objects only at the end of a list.
func (t *objectTable) record(o Object) {
	complete := t.log.complete()
	l := t.byPartition[o.Partition]
	at := len(l) - len(l.From(o.First))
	if at < len(l) && !complete && l[at].TieredID == o.TieredID { // the catalog has ignored sweeps, and no reader has the list
		l[at].stamp = cmp.Or(l[at].stamp, o.stamp)
	}
	if at < len(l) && (complete || l[at].First < o.End) {
		return
	}
	o.repeated = !complete
	t.replace(o.Partition, slices.Insert(l, at, o))
	t.recordedAt = o.recorded
}

// Unrecord forgets the objects that entries after an index have first recorded. It is for a log without readers, whose later entries may never
// have been committed: the next leader may have deleted these objects. The log must still have their batches.
func (c *Catalog) Unrecord(index uint64) {
	for partition, old := range c.objects.byPartition {
		c.objects.replace(partition, slices.DeleteFunc(old, func(o Object) bool { return o.recorded > index && !o.repeated }))
	}
}

// replace replaces the objects of a partition.
func (t *objectTable) replace(partition uint32, l Objects) {
	t.count += len(l) - len(t.byPartition[partition])
	t.byPartition[partition] = l
	if len(l) == 0 {
		delete(t.byPartition, partition)
	}
}

// CollectGarbage proposes an entry that stamps the objects that are not live, and forgets those with a stamp up to index oldest. oldest must be
// the index of a committed entry, or 0.
func CollectGarbage(oldest uint64) *Proposal {
	return &Proposal{encode: func(*Catalog, Leader) ([]byte, error) { return encodeSweep(oldest), nil }}
}

func encodeSweep(oldest uint64) []byte { return binary.AppendUvarint([]byte{controlSweep}, oldest) }

// addSweep adds an entry of [CollectGarbage].
func (t *objectTable) addSweep(e *entry) error {
	d := field.NewReader(e.Body[1:])
	oldest := d.UvarintUpTo(e.Index - 1)
	if d.End() != nil {
		return fmt.Errorf("%w: sweep", ErrMalformed)
	}
	t.sweeps.push(e, sweep{e.Index, oldest})
	return nil
}

// deadObjects returns the objects of a partition that are not live, in a complete catalog. The caller holds the lock.
func (t *objectTable) deadObjects(partition uint32) Objects {
	l := t.byPartition[partition]
	return l[:len(l)-len(t.liveObjects(partition))]
}

// commitSweep applies a sweep. An incomplete catalog leaves the work to the next sweep.
func (t *objectTable) commitSweep(s *sweep) {
	if !t.log.complete() {
		return
	}
	for partition, old := range t.byPartition {
		dead := t.deadObjects(partition)
		if len(dead) == 0 {
			continue
		}
		var l Objects // a copy, because readers keep the old list
		for _, o := range dead {
			if planted.Bug("object forgotten at once") {
				continue
			}
			if o.stamp = cmp.Or(o.stamp, s.index); o.stamp > s.oldest {
				l = append(l, o)
			}
		}
		t.replace(partition, append(l, old[len(dead):]...))
	}
}
