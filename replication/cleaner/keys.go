package cleaner

import (
	"crypto/sha256"
	"encoding/binary"
	"hash/maphash"
	"math/bits"
	"math/rand/v2"
)

// keyTable maps each key of each partition to its last record, like Kafka's offset map. It uses open addressing. Each
// key takes one slot, however long it is. The table has no pointers that the garbage collector would follow.
type keyTable struct {
	seed     maphash.Seed
	mask     keyID // a random secret that keeps producers from crafting keys with the same keyID
	slots    []slot
	count    int // slots in use
	maxSlots int // the number of slots when the table has stopped growing
}

// slot is an element of compaction's hash table: a record key, and the position of the last record with that key.
type slot struct {
	id        keyID
	index     uint64 // of the record's entry; 0: the slot is free
	partition uint32
	record    uint32 // its number in the segment
}

func (s *slot) isFree() bool { return s.index == 0 }

// keyID is a fixed-size stand-in for a record key. It is meaningful only within one [keyTable].
type keyID [2]uint64

// Sizes of compaction's hash table of record keys.
const (
	slotBytes = 32
	idBytes   = 16
	minSlots  = 1 << 10
	// lastGrowth is the minimum factor by which the table grows in its final step. The old and the new slots must fit
	// into the memory limit together, so a large factor leaves more of that memory for the final table.
	lastGrowth = 8
	// lookupGroup is the number of keys that are looked up together, so that their cache misses overlap: see prepare.
	lookupGroup = 128
)

// id returns the id of a key. A key of 16 bytes, such as a UUID, is the id itself. A shorter key is padded with zeros
// and its length. A longer key is replaced with 120 bits of its SHA-256 and the byte 255. These two forms are XORed
// with a secret mask, so a writer cannot choose a key of 16 bytes that has the id of another key.
func (t *keyTable) id(key []byte) keyID {
	var b [idBytes]byte
	switch {
	case len(key) == idBytes:
		return keyID{binary.LittleEndian.Uint64(key), binary.LittleEndian.Uint64(key[8:])}
	case len(key) < idBytes:
		copy(b[:], key)
		b[idBytes-1] = byte(len(key))
	default:
		sum := sha256.Sum256(key)
		copy(b[:], sum[:])
		b[idBytes-1] = 255
	}
	return keyID{binary.LittleEndian.Uint64(b[:]) ^ t.mask[0], binary.LittleEndian.Uint64(b[8:]) ^ t.mask[1]}
}

// keyedRecord holds what compaction needs to know about a record in order to look up its key.
type keyedRecord struct {
	id     keyID
	hash   uint64
	offset uint64 // in its partition
	record uint32 // its number in the segment
	// tombstone says that the record deletes the key.
	tombstone bool
	touched   uint64 // never read; it keeps the compiler from removing the prefetch in keyTable.prepare
}

// newKeyTable returns an empty hash table for the record keys that compaction sees. The table starts with minSlots
// slots, and grows only as far as it fits into limit bytes.
func newKeyTable(limit int64) *keyTable {
	// While the table grows, its old and its new slots are both in memory. The last step grows it by a factor of at
	// least 8 (lastGrowth), so the final slots can have 8/9 of the limit, which leaves 1/9 for the old ones.
	maxSlots := max(int(limit/slotBytes)/(lastGrowth+1)*lastGrowth, minSlots)
	return &keyTable{
		seed:     maphash.MakeSeed(),
		mask:     keyID{rand.Uint64(), rand.Uint64()}, // a secret, so that producers cannot craft colliding keys
		slots:    make([]slot, minSlots),
		maxSlots: maxSlots,
	}
}

// capacity returns the number of keys that the table can hold, at a maximum load factor of 3/4.
func (t *keyTable) capacity() int { return t.maxSlots / 4 * 3 }

// insert adds the key of r. s is the free slot that find has returned for it. insert returns the key's slot, which
// differs from s if the table has grown, or nil if the table is full. The caller must set the slot's index.
func (t *keyTable) insert(partition uint32, r *keyedRecord, s *slot) *slot {
	if t.count == t.capacity() {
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

// grow doubles the hash table, or jumps straight to maxSlots once it would exceed maxSlots/lastGrowth. The old and the
// new table must fit into the memory limit together. The jump keeps the last old table small, which leaves most of the
// memory for the final one.
func (t *keyTable) grow() {
	old := t.slots
	n := 2 * len(old)
	if n > t.maxSlots/lastGrowth {
		n = t.maxSlots
	}
	t.slots = make([]slot, n)
	for _, s := range old {
		if !s.isFree() {
			*t.find(s.partition, &keyedRecord{id: s.id, hash: t.hash(s.partition, s.id)}) = s
		}
	}
}

// hash returns the table's hash for a record key in a partition. id is the key's 128-bit stand-in.
func (t *keyTable) hash(partition uint32, id keyID) uint64 {
	return maphash.Comparable(t.seed, [3]uint64{id[0], id[1], uint64(partition)})
}

// home returns the slot at which the search for a hash begins.
func (t *keyTable) home(hash uint64) int {
	i, _ := bits.Mul64(hash, uint64(len(t.slots))) // the high word maps the hash to [0, len) without a division
	return int(i)
}

// prepare hashes the keys of at most lookupGroup records of a partition. It must be called before find.
//
// It also reads each key's slot in the hash table, only to bring it into the CPU cache. In this tight loop, the cache
// misses overlap. The value is stored in touched so that the compiler does not remove the read.
func (t *keyTable) prepare(partition uint32, records []keyedRecord) {
	for i := range records {
		records[i].hash = t.hash(partition, records[i].id)
	}
	for i := range records {
		records[i].touched = t.slots[t.home(records[i].hash)].index
	}
}

// find returns the slot with the key of r, or the free slot where the key belongs.
func (t *keyTable) find(partition uint32, r *keyedRecord) *slot {
	// Linear probing.
	for i := t.home(r.hash); ; i++ {
		if i == len(t.slots) {
			i = 0
		}
		s := &t.slots[i]
		if s.isFree() || s.id == r.id && s.partition == partition {
			return s
		}
	}
}
