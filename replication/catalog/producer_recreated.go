package catalog

import (
	"slices"

	"github.com/zue-log/zue/storage/batch"
)

// A producer does not notice that its topic was deleted and created again, and continues with its next sequence number. So the
// pairs of a deleted partition stay, under a key that its successor can compute.

// slot returns a hash that a partition shares with the same partition of each later topic of that name.
func slot(topic string, index int) uint32 { return batch.Checksum([]byte(topic)) + uint32(index) }

// deletedPair returns the key of a producer's pair in the deleted partition with this slot.
func deletedPair(id int64, slot uint32) pair { return pair{^id, slot} }

// deleted reports whether k is a result of deletedPair.
func (k pair) deleted() bool { return k.id < 0 }

// markDeleted gives the pairs of deleted partitions their new keys. slots has the slots of these partitions.
func (t *producerTable) markDeleted(slots map[uint32]uint32) {
	for _, p := range t.all {
		if slot, gone := slots[p.partition]; gone && !p.deleted() {
			delete(t.known, p.pair)
			p.pair = deletedPair(p.id, slot)
			t.known[p.pair] = p
		}
	}
	t.all = slices.DeleteFunc(t.all, func(p *producer) bool { return p.deleted() && t.known[p.pair] != p }) // of an earlier deletion
}

// continuesDeleted reports whether a batch follows or repeats one of its producer's last batches in the partition's predecessor.
func (t *producerTable) continuesDeleted(partition uint32, h *batch.Header) bool {
	topic, found := t.topics.with(partition, added)
	if !found {
		return false
	}
	p := t.known[deletedPair(h.ProducerID, slot(topic.Name, slices.Index(topic.Partitions, partition)))]
	if p == nil || p.epoch != h.ProducerEpoch {
		return false
	}
	repeats := slices.ContainsFunc(p.batches[:p.n], func(b storedBatch) bool { return b.sequence == h.BaseSequence })
	return repeats || h.BaseSequence == p.next()
}
