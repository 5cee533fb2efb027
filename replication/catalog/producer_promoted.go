package catalog

import "github.com/zue-log/zue/storage/batch"

// A promotion loses the batches that the standby had not received, although the old cluster may have acknowledged them.
// Their producer does not send them again, so its next sequence number leaves a gap, which is allowed once. See
// "Idempotent producers" in docs/internals/standby.md.

// predatesPromotion reports whether the log has been promoted, and has not issued this producer id since the last time.
func (t *producerTable) predatesPromotion(id int64) bool {
	if len(*t.promotions.latest()) == 0 {
		return false
	}
	// The promotion has skipped the ids of the lost entries, so these ids come before all that were issued later.
	position, issued := t.issueOrder(id)
	return !issued || position <= t.ids.latest().skipped+t.lastPromotedIndex()
}

// lastPromotedIndex returns the index at which the standby's log ended in the last promotion. There must be one.
func (t *producerTable) lastPromotedIndex() uint64 {
	all := *t.promotions.latest()
	return all[len(all)-1].End.Index
}

// followsLostBatches reports whether a batch is ahead of p, its producer's state in the partition, and the last
// promotion may have lost the batches in between. p may have no batches.
func (t *producerTable) followsLostBatches(p *producer, h *batch.Header) bool {
	// A transaction that has lost records must not continue.
	if h.Transactional() || !t.predatesPromotion(h.ProducerID) {
		return false
	}
	if p.batchCount == 0 {
		return true
	}
	if p.last().index > t.lastPromotedIndex() {
		return false // the producer has already continued
	}
	return p.isBefore(h)
}

// mayHaveSkipped reports whether a promotion may have let a producer skip sequence numbers before its oldest remembered
// batch.
func (t *producerTable) mayHaveSkipped(p *producer) bool {
	return t.predatesPromotion(p.id) && p.batches[0].index > (*t.promotions.latest())[0].End.Index
}

// MaySkip reports whether the leader might let a batch skip sequence numbers because of a promotion, judging by the
// committed entries. It also returns true for some batches that the leader would refuse.
func (r ProducerReader) MaySkip(partition uint32, h *batch.Header) bool {
	if h.ProducerID < 0 || h.BaseSequence == 0 || h.Transactional() {
		return false
	}
	r.mu.RLock()
	defer r.mu.RUnlock()
	all := r.promotions.committed
	if len(all) == 0 {
		return false
	}
	p := r.producers.byPair[producerPartition{h.ProducerID, partition}]
	if p == nil {
		return true
	}
	isNext := h.ProducerEpoch == p.epoch && h.BaseSequence == p.nextSequence()
	return !isNext && p.last().index <= all[len(all)-1].End.Index
}
