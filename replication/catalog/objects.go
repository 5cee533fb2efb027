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
	"github.com/zue-log/zue/replication/internal/planted"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/repository"
)

// The catalog knows the objects in the bucket that have the older records of tiered partitions: see TIERING.md.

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

// tier has the applied objects that are not forgotten, even if their partition was deleted.
type tier struct {
	objects map[uint32]Objects // no list is empty
	count   int
	newest  uint64 // see Recorded
}

// Objects returns the live objects of a partition. It is for readers. The error wraps [ErrIncomplete] if the log may lack batches whose
// objects the catalog does not know yet.
func (c *Catalog) Objects(partition uint32) (Objects, error) {
	c.mu.RLock()
	defer c.mu.RUnlock()
	if c.lacksObjects() {
		if t, _ := c.topics.with(partition, applied); !slices.Contains(c.reservedTopics, t.Name) {
			return nil, errLacksObjects
		}
	}
	return c.liveObjects(partition), nil
}

var errLacksObjects = fmt.Errorf("tiered records: %w", ErrIncomplete)

// lacksObjects reports whether the log was cleaned with entries that the catalog has not applied. The caller holds c.mu.
func (c *Catalog) lacksObjects() bool {
	if planted.Bug("gap before objects are known") {
		return false
	}
	return c.tiered > 0 && (!c.applied.complete || c.appliedIndex < c.tiered)
}

// liveObjects returns the objects that end after the start of a partition. The caller holds c.mu.
func (c *Catalog) liveObjects(partition uint32) Objects {
	l := c.tier.objects[partition]
	if l == nil || !c.applied.complete || c.topics.get(partition, applied) == nil { // an incomplete catalog still inserts objects
		return nil
	}
	return slices.Clip(l.From(*c.topics.start(partition)))
}

// hasExpired reports whether the catalog knows that an object is not live. The caller holds c.mu.
func (c *Catalog) hasExpired(o *Object) bool {
	if !c.applied.complete {
		return false
	}
	return c.topics.get(o.Partition, applied) == nil || o.End <= *c.topics.start(o.Partition)
}

// hasObjects reports whether any of the partitions has a live object.
func (c *Catalog) hasObjects(partitions []uint32) bool {
	return slices.ContainsFunc(partitions, func(n uint32) bool { return len(c.liveObjects(n)) > 0 })
}

// AllObjects returns the live objects of each partition that has some, in the order of the partitions. It is for readers. It fails like
// [Catalog.Objects].
func (c *Catalog) AllObjects() ([]Objects, error) {
	c.mu.RLock()
	defer c.mu.RUnlock()
	if c.lacksObjects() {
		return nil, errLacksObjects
	}
	var all []Objects
	for partition := range c.tier.objects {
		if live := c.liveObjects(partition); len(live) > 0 {
			all = append(all, live)
		}
	}
	slices.SortFunc(all, func(a, b Objects) int { return cmp.Compare(a[0].Partition, b[0].Partition) })
	return all, nil
}

// TieredEnd returns the global offset after the last record in a live object, or 0. It is for readers, and fails like [Catalog.Objects].
func (c *Catalog) TieredEnd() (end uint64, err error) {
	c.mu.RLock()
	defer c.mu.RUnlock()
	if c.lacksObjects() {
		return 0, errLacksObjects
	}
	for partition := range c.tier.objects {
		if live := c.liveObjects(partition); len(live) > 0 {
			end = max(end, live[len(live)-1].GlobalEnd)
		}
	}
	return end, nil
}

// ObjectCount returns the number of objects that count for [MaxObjects]: the live ones, and dead ones that restores may need. It is for readers.
func (c *Catalog) ObjectCount() int {
	c.mu.RLock()
	defer c.mu.RUnlock()
	return c.tier.count
}

// Unknown returns the ids whose objects were never recorded, or are forgotten. It is for readers. The error wraps [ErrIncomplete] unless
// the catalog is complete, and has applied the entry with this index.
func (c *Catalog) Unknown(ids []repository.TieredID, index uint64) ([]repository.TieredID, error) {
	c.mu.RLock()
	defer c.mu.RUnlock()
	if !c.applied.complete || c.appliedIndex < index {
		return nil, errLacksObjects
	}
	return slices.DeleteFunc(slices.Clone(ids), func(id repository.TieredID) bool {
		l := c.tier.objects[id.Partition].From(id.First)
		return len(l) > 0 && l[0].TieredID == id
	}), nil
}

// Describe says which records an object has, for people. It is for readers.
func (c *Catalog) Describe(o *Object) string {
	t, exists := c.TopicOf(o.Partition)
	if !exists {
		return "records of a deleted topic"
	}
	return fmt.Sprintf("offsets %d to %d of %s/%d", o.First, o.End-1, t.Name, slices.Index(t.Partitions, o.Partition))
}

// Stored is like [Catalog.Policy], but its offset is the first one that the node must keep in its files.
func (c *Catalog) Stored(partition uint32) (p Policy, first uint64, exists bool) {
	c.mu.RLock()
	defer c.mu.RUnlock()
	if c.topics.get(partition, applied) == nil {
		return Policy{}, 0, false
	}
	l := c.liveObjects(partition)
	for len(l) > 0 && l[len(l)-1].recorded > c.tiered {
		l = l[:len(l)-1]
	}
	if planted.Bug("cleaned before tiered is saved") {
		l = c.liveObjects(partition)
	}
	return *c.policies.policy(partition), max(*c.topics.start(partition), l.End()), true
}

// Recorded returns the index of the last applied entry from which the catalog has learned an object, or 0. It is for readers.
func (c *Catalog) Recorded() uint64 {
	c.mu.RLock()
	defer c.mu.RUnlock()
	return c.tier.newest
}

// SetTiered sets the index that the node has saved as tiered: its files may lack the batches of the objects up to this entry.
func (c *Catalog) SetTiered(index uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.tiered = index
}

// Tiered returns the last value of [Catalog.SetTiered]. It is for readers.
func (c *Catalog) Tiered() uint64 {
	c.mu.RLock()
	defer c.mu.RUnlock()
	return c.tiered
}

// EncodeObject returns the body of a control entry that records an object. Only the leader calls it, after it has added all proposed
// entries. The error wraps [ErrOrphan] unless the object continues a tiered partition.
func (c *Catalog) EncodeObject(o *Object) ([]byte, error) {
	if c.topics.get(o.Partition, added) == nil || c.topics.get(o.Partition, applied) == nil {
		return nil, fmt.Errorf("%w: its topic was deleted", ErrOrphan)
	}
	later := c.notCommitted()
	local := c.tier.objects[o.Partition].End()
	for _, other := range later.objects {
		if other.Partition == o.Partition {
			local = max(local, other.End)
		}
	}
	t, _ := c.topics.with(o.Partition, applied)
	s, altered := later.settings[t.Partitions[0]]
	if !altered {
		s = c.policies.settings(o.Partition)
	}
	switch {
	case !s.tiering().Enabled:
		return nil, fmt.Errorf("%w: its topic is not tiered", ErrOrphan)
	case !o.Valid() || o.First < local || o.First > max(local, *c.topics.start(o.Partition)) || o.End > c.topics.get(o.Partition, added).end:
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
func (c *Catalog) addObjects(e *storage.Entry) error {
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
	c.addControl(e.Index).objects = objects
	return nil
}

// record adds an object unless it is known, because checkpoints repeat objects. A complete catalog adds objects only at the end of a list.
func (t *tier) record(o Object, complete bool) {
	l := t.objects[o.Partition]
	at := len(l) - len(l.From(o.First))
	if at < len(l) && !complete && l[at].TieredID == o.TieredID { // the catalog has ignored sweeps, and no reader has the list
		l[at].stamp = cmp.Or(l[at].stamp, o.stamp)
	}
	if at < len(l) && (complete || l[at].First < o.End) {
		return
	}
	o.repeated = !complete
	t.objects[o.Partition], t.count, t.newest = slices.Insert(l, at, o), t.count+1, o.recorded
}

// Unrecord forgets the objects that entries after an index have first recorded. It is for a log without readers, whose later entries may never
// have been committed: the next leader may have deleted these objects. The log must still have their batches.
func (c *Catalog) Unrecord(index uint64) {
	for partition, old := range c.tier.objects {
		c.tier.replace(partition, slices.DeleteFunc(old, func(o Object) bool { return o.recorded > index && !o.repeated }))
	}
}

// replace replaces the objects of a partition.
func (t *tier) replace(partition uint32, l Objects) {
	t.objects[partition], t.count = l, t.count-len(t.objects[partition])+len(l)
	if len(l) == 0 {
		delete(t.objects, partition)
	}
}

// snapshotObjects returns all objects after the added entries, for a checkpoint.
func (c *Catalog) snapshotObjects() (all []Objects) {
	for _, partition := range slices.Sorted(maps.Keys(c.tier.objects)) {
		all = append(all, c.tier.objects[partition])
	}
	if planted.Bug("checkpoint lacks objects in flight") {
		return all
	}
	if later := c.notCommitted().objects; len(later) > 0 {
		all = append(all, later)
	}
	return all
}

// takeObjects returns the body of a control entry with the next objects of a checkpoint.
func (at *cursor) takeObjects(maxBytes int) []byte {
	body := []byte{controlObjects}
	for len(at.objects) > 0 && (len(body) == 1 || len(body) < maxBytes) {
		body = appendObject(body, &at.objects[0][0])
		if at.objects[0] = at.objects[0][1:]; len(at.objects[0]) == 0 {
			at.objects = at.objects[1:]
		}
	}
	return body
}

// EncodeSweep returns the body of a control entry that stamps the objects that are not live, and forgets those with a stamp up to index oldest.
func EncodeSweep(oldest uint64) []byte { return binary.AppendUvarint([]byte{controlSweep}, oldest) }

// addSweep adds an entry of [EncodeSweep].
func (c *Catalog) addSweep(e *storage.Entry) error {
	d := field.NewReader(e.Body[1:])
	oldest := d.UvarintUpTo(e.Index - 1)
	if d.End() != nil {
		return fmt.Errorf("%w: sweep", ErrMalformed)
	}
	c.addControl(e.Index).sweep = &oldest
	return nil
}

// NeedsSweep reports whether a sweep would stamp or forget an object. It is for readers.
func (c *Catalog) NeedsSweep(oldest uint64) bool {
	c.mu.RLock()
	defer c.mu.RUnlock()
	for partition := range c.tier.objects {
		if slices.ContainsFunc(c.deadObjects(partition), func(o Object) bool { return o.stamp <= oldest }) {
			return true
		}
	}
	return false
}

// ExpiredAfter returns the objects that are no longer live, but may have been after the entry with this index. A restore to that entry may
// need them. It is for readers.
func (c *Catalog) ExpiredAfter(index uint64) (objects []Object) {
	c.mu.RLock()
	defer c.mu.RUnlock()
	for _, partition := range slices.Sorted(maps.Keys(c.tier.objects)) {
		for _, o := range c.deadObjects(partition) {
			if o.stamp == 0 || o.stamp > index {
				objects = append(objects, o)
			}
		}
	}
	return objects
}

// deadObjects returns the objects of a partition that are not live, in a complete catalog. The caller holds c.mu.
func (c *Catalog) deadObjects(partition uint32) Objects {
	l := c.tier.objects[partition]
	return l[:len(l)-len(c.liveObjects(partition))]
}

// sweep applies the sweep in the entry with this index. An incomplete catalog leaves the work to the next sweep.
func (c *Catalog) sweep(index, oldest uint64) {
	if !c.applied.complete {
		return
	}
	for partition, old := range c.tier.objects {
		dead := c.deadObjects(partition)
		if len(dead) == 0 {
			continue
		}
		var l Objects // a copy, because readers keep the old list
		for _, o := range dead {
			if planted.Bug("object forgotten at once") {
				continue
			}
			if o.stamp = cmp.Or(o.stamp, index); o.stamp > oldest {
				l = append(l, o)
			}
		}
		c.tier.replace(partition, append(l, old[len(dead):]...))
	}
}
