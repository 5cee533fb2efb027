package catalog

import (
	"slices"

	"github.com/zue-log/zue/storage/batch"
)

// A producer does not notice that its topic was deleted and created again, and continues with its next sequence number.
// So the producer state of a deleted partition is kept, under a key that can be computed for the recreated partition
// too.

// partitionNameHash hashes a topic's name and a partition's index in that topic. Unlike the partition's number, the
// hash stays the same when the topic is deleted and created again.
func partitionNameHash(topic string, index int) uint32 {
	return batch.Checksum([]byte(topic)) + uint32(index)
}

// deletedPair returns the key under which a producer's state is kept after its partition was deleted. nameHash is that
// partition's partitionNameHash. The id is inverted so that the key cannot equal one of an existing partition.
func deletedPair(id int64, nameHash uint32) producerPartition {
	return producerPartition{^id, nameHash}
}

// deleted reports whether k is the key of a producer's state in a deleted partition: see deletedPair.
func (k producerPartition) deleted() bool { return k.id < 0 }

// markDeleted keeps the producer state of deleted partitions, so that producers can continue their sequence numbers if
// the topic is created again. The new partitions will have different numbers, so the state is stored under a hash of
// the topic's name and the partition's index instead. nameHashes maps each deleted partition's number to that hash.
func (t *producerTable) markDeleted(nameHashes map[uint32]uint32) {
	for _, p := range t.states {
		if nameHash, gone := nameHashes[p.partition]; gone && !p.deleted() {
			delete(t.byPair, p.producerPartition)
			p.producerPartition = deletedPair(p.id, nameHash)
			t.byPair[p.producerPartition] = p
		}
	}
	// If a topic of the same name was deleted before, the loop may have replaced its state in the map.
	replaced := func(p *producer) bool { return p.deleted() && t.byPair[p.producerPartition] != p }
	t.states = slices.DeleteFunc(t.states, replaced)
}

// formerStates returns the states that a producer has in the same partition of other topics of the same name, which are
// now hidden or deleted. The last one may have no batches.
func (t *producerTable) formerStates(k producerPartition) (states []producer) {
	topic, found := t.topics.topicOf(k.partition, inLatest)
	if !found {
		return []producer{{}}
	}
	index := slices.Index(topic.Partitions, k.partition)
	for hidden := range (renamer{t.topics}).hidden(topic.Name + "~") {
		if index < len(hidden.Partitions) {
			states = append(states, t.latest(producerPartition{k.id, hidden.Partitions[index]}))
		}
	}
	return append(states, t.latest(deletedPair(k.id, partitionNameHash(topic.Name, index))))
}

// continuesFormerTopic reports whether a batch continues one of its producer's formerStates.
func (t *producerTable) continuesFormerTopic(partition uint32, h *batch.Header) bool {
	return slices.ContainsFunc(t.formerStates(producerPartition{h.ProducerID, partition}), func(p producer) bool {
		return p.isContinuedBy(h)
	})
}

// isContinuedBy reports whether a batch follows or repeats one of the producer's last batches.
func (p *producer) isContinuedBy(h *batch.Header) bool {
	if p.batchCount == 0 || p.epoch != h.ProducerEpoch {
		return false
	}
	repeats := slices.ContainsFunc(p.recentBatches(), func(b storedBatch) bool {
		return b.baseSequence == h.BaseSequence
	})
	return repeats || h.BaseSequence == p.nextSequence()
}

// isBefore reports whether a batch is from later than the one that follows the producer's last batch.
func (p *producer) isBefore(h *batch.Header) bool {
	if h.ProducerEpoch != p.epoch {
		return h.ProducerEpoch > p.epoch
	}
	return sequenceDistance(p.nextSequence(), h.BaseSequence) > 0
}
