package cleaner

import (
	"encoding/binary"
	"hash/maphash"
)

// keyTable knows for each key of each partition where its last record is. It is a hash table with open addressing, and
// keeps the keys, so that they are compared in full. Its memory is bounded, and has no pointers that the garbage
// collector would follow.
type keyTable struct {
	limit  int64 // of size
	size   int64 // bytes of slots and chunks
	seed   maphash.Seed
	slots  []slot   // their number is a power of 2
	count  int      // slots in use
	chunks [][]byte // the long keys; a key that is longer than a chunk has a chunk to itself
}

// slot has a key. Short keys, of up to shortKey bytes, are in the slot itself, so that a lookup waits for memory once.
type slot struct {
	words     [2]uint64 // a short key, padded with zeros; or the hash of a long one, and its chunk and position there
	partition uint32
	size      uint32 // length of the key plus 1; 0: the slot is free
	// The last record with the key: the number of its segment, as the caller counts them, and its number there.
	segment uint32
	record  uint32
}

const (
	slotBytes  = 32
	shortKey   = 16
	chunkBytes = 1 << 16
	minSlots   = 1 << 10
	// minMemory is the least memory that a table needs to be useful.
	minMemory = 2*chunkBytes + 4*minSlots*slotBytes
	// group is the number of records that are looked up together: see prepare.
	group = 128
)

// keyed is a record with a key.
type keyed struct {
	key    []byte
	hash   uint64
	words  [2]uint64 // as in slot, without the position
	record uint32    // its number in the segment
	// tombstone says that the record deletes the key.
	tombstone bool
	touched   uint32 // see prepare
}

// newKeyTable returns a table that uses at most limit bytes, but at least minMemory.
func newKeyTable(limit int64) *keyTable {
	return &keyTable{
		limit: max(limit, minMemory),
		size:  minSlots * slotBytes,
		seed:  maphash.MakeSeed(),
		slots: make([]slot, minSlots),
	}
}

// insert adds the key of r, which belongs in the free slot s. It returns the slot where it is then, or nil if there is
// no memory for it.
func (t *keyTable) insert(partition uint32, r *keyed, s *slot) *slot {
	if t.count >= len(t.slots)/4*3 {
		if !t.grow() {
			return nil
		}
		s = t.find(partition, r)
	}
	words := r.words
	if len(r.key) > shortKey {
		n := len(t.chunks) - 1
		if n < 0 || len(r.key) > cap(t.chunks[n])-len(t.chunks[n]) {
			size := max(len(r.key), chunkBytes)
			if t.size+int64(size) > t.limit {
				return nil
			}
			t.chunks = append(t.chunks, make([]byte, 0, size))
			t.size += int64(size)
			n++
		}
		words[1] = uint64(n)<<32 | uint64(len(t.chunks[n]))
		t.chunks[n] = append(t.chunks[n], r.key...)
	}
	*s = slot{words: words, partition: partition, size: uint32(len(r.key)) + 1}
	t.count++
	return s
}

// grow doubles the number of slots. It returns false if there is no memory for that.
func (t *keyTable) grow() bool {
	old := t.slots
	more := int64(len(old)) * slotBytes
	if t.size+more > t.limit {
		return false
	}
	t.slots = make([]slot, 2*len(old))
	t.size += more
	for _, s := range old {
		if s.size == 0 {
			continue
		}
		words := s.words
		if s.size > shortKey+1 {
			words[1] = 0
		}
		i := int(t.hash(s.partition, words))
		for t.slots[i&(len(t.slots)-1)].size != 0 {
			i++
		}
		t.slots[i&(len(t.slots)-1)] = s
	}
	return true
}

func (t *keyTable) hash(partition uint32, words [2]uint64) uint64 {
	return maphash.Comparable(t.seed, [3]uint64{words[0], words[1], uint64(partition)})
}

// prepare must be called before find, with at most group records of a partition.
//
// It loads the slots that find will need. Here, the loads do not depend on each other, so the processor waits for many
// of them at the same time. It stores the results only because the compiler would remove the loads otherwise.
func (t *keyTable) prepare(partition uint32, records []keyed) {
	for i := range records {
		r := &records[i]
		if len(r.key) > shortKey {
			r.words = [2]uint64{maphash.Bytes(t.seed, r.key)}
		} else {
			var b [shortKey]byte
			copy(b[:], r.key)
			r.words = [2]uint64{binary.LittleEndian.Uint64(b[:]), binary.LittleEndian.Uint64(b[8:])}
		}
		r.hash = t.hash(partition, r.words)
	}
	for i := range records {
		records[i].touched = t.slots[int(records[i].hash)&(len(t.slots)-1)].size
	}
}

// find returns the slot with the key of r, or the free slot where the key belongs.
func (t *keyTable) find(partition uint32, r *keyed) *slot {
	for i := int(r.hash); ; i++ {
		s := &t.slots[i&(len(t.slots)-1)]
		if s.size == 0 || s.words[0] == r.words[0] && s.partition == partition && t.has(s, r) {
			return s
		}
	}
}

// has reports whether the key in s is that of r, if their first words are equal.
func (t *keyTable) has(s *slot, r *keyed) bool {
	if int(s.size) != len(r.key)+1 {
		return false
	}
	if len(r.key) <= shortKey {
		return s.words[1] == r.words[1]
	}
	return string(t.chunks[s.words[1]>>32][uint32(s.words[1]):][:len(r.key)]) == string(r.key)
}
