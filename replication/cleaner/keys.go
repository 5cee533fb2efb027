package cleaner

import (
	"crypto/sha256"
	"encoding/binary"
	"hash/maphash"
)

// keyTable knows for each key of each partition where its last record is. It is a hash table with open addressing. Each key
// takes one slot, however long it is. The table has no pointers that the garbage collector would follow.
type keyTable struct {
	seed     maphash.Seed
	slots    []slot // their number is a power of 2
	count    int    // slots in use
	capacity int    // the maximum of count
}

// slot has a key, and the place of its last record.
type slot struct {
	id        keyID
	index     uint64 // of the record's entry; 0: the slot is free
	partition uint32
	record    uint32 // its number in the segment
}

// keyID identifies a key. It has a key of up to shortKey bytes itself, followed by zeros, and its length in the last byte.
// For a longer key, it has 120 bits of the SHA-256, and 255 in the last byte.
type keyID [2]uint64

const (
	slotBytes = 32
	shortKey  = 15
	minSlots  = 1 << 10
	// group is the number of records that are looked up together: see prepare.
	group = 128
)

func idOf(key []byte) keyID {
	var b [shortKey + 1]byte
	if len(key) <= shortKey {
		copy(b[:], key)
		b[shortKey] = byte(len(key))
	} else {
		sum := sha256.Sum256(key)
		copy(b[:], sum[:])
		b[shortKey] = 255
	}
	return keyID{binary.LittleEndian.Uint64(b[:]), binary.LittleEndian.Uint64(b[8:])}
}

// keyed is a record with a key.
type keyed struct {
	id     keyID
	hash   uint64
	offset uint64 // in its partition
	record uint32 // its number in the segment
	// tombstone says that the record deletes the key.
	tombstone bool
	touched   uint64 // see prepare
}

// newKeyTable returns a table that uses at most limit bytes, also while it grows, but has at least minSlots slots.
func newKeyTable(limit int64) *keyTable {
	slots := minSlots
	for 3*int64(slots)*slotBytes <= limit { // growing needs the old slots, and twice as many new ones
		slots *= 2
	}
	return &keyTable{seed: maphash.MakeSeed(), slots: make([]slot, minSlots), capacity: slots / 4 * 3}
}

// insert adds the key of r, which belongs in the free slot s. It returns the slot where it is then, or nil if the table is
// full. The caller must set the slot's index.
func (t *keyTable) insert(partition uint32, r *keyed, s *slot) *slot {
	if t.count == t.capacity {
		return nil
	}
	if t.count == len(t.slots)/4*3 {
		t.grow()
		s = t.find(partition, r)
	}
	*s = slot{id: r.id, partition: partition}
	t.count++
	return s
}

// grow doubles the number of slots.
func (t *keyTable) grow() {
	old := t.slots
	t.slots = make([]slot, 2*len(old))
	for _, s := range old {
		if s.index != 0 {
			*t.find(s.partition, &keyed{id: s.id, hash: t.hash(s.partition, s.id)}) = s
		}
	}
}

func (t *keyTable) hash(partition uint32, id keyID) uint64 {
	return maphash.Comparable(t.seed, [3]uint64{id[0], id[1], uint64(partition)})
}

// prepare must be called before find, with at most group records of a partition.
//
// It loads the slots that find will need. Here, the loads do not depend on each other, so the processor waits for many
// of them at the same time. It stores the results only because the compiler would remove the loads otherwise.
func (t *keyTable) prepare(partition uint32, records []keyed) {
	for i := range records {
		records[i].hash = t.hash(partition, records[i].id)
	}
	for i := range records {
		records[i].touched = t.slots[int(records[i].hash)&(len(t.slots)-1)].index
	}
}

// find returns the slot with the key of r, or the free slot where the key belongs.
func (t *keyTable) find(partition uint32, r *keyed) *slot {
	for i := int(r.hash); ; i++ {
		s := &t.slots[i&(len(t.slots)-1)]
		if s.index == 0 || s.id == r.id && s.partition == partition {
			return s
		}
	}
}
