package catalog

import (
	"math"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// promoted promotes the log, and returns the catalog of a node that has read only the new cluster's first checkpoint.
func (p *producerLog) promoted() *producerLog {
	last := p.NextIndex() - 1
	p.Commit(last)
	p.Promote(Promotion{End: storage.Position{Index: last}, CommitIndex: last}, 5)
	return p.reloaded()
}

// refuses requires an error of CheckProducer, for a batch from the owner of its id.
func (p *producerLog) refuses(want error, partition uint32, h *batch.Header) {
	p.Helper()
	_, _, _, err := p.CheckProducer(userOfID(h.ProducerID), partition, h)
	require.ErrorIs(p, err, want)
}

func TestProducerSkipsLostBatchesOnce(t *testing.T) {
	for name, tc := range map[string]struct {
		partition uint32
		epoch     int16
		lostID    bool
	}{
		"its last batch was lost":               {partition: 0},
		"its first in a partition was lost":     {partition: inB},
		"the beginning of its epoch was lost":   {partition: 0, epoch: 1},
		"the entry that issued its id was lost": {partition: 0, lostID: true},
	} {
		t.Run(name, func(t *testing.T) {
			p := newProducerLog(t)
			id := p.issue(0)
			p.has(0, 0, header(id, 0, 0, 2))
			if tc.lostID {
				id = p.Reader().Producers().ID(p.NextIndex() + 1)
			}
			p = p.promoted()
			for range 10 { // the new cluster uses the indexes of the lost entries again
				require.NotEqual(t, id, p.issue(0))
			}

			ahead := header(id, tc.epoch, 7, 1)
			p.check("new", tc.partition, ahead)
			p.Truncate(p.has(tc.partition, 2, ahead))
			p.check("new", tc.partition, ahead)

			index := p.has(tc.partition, 2, ahead)
			requireStrict := func(p *producerLog) {
				p.check("new", tc.partition, header(id, tc.epoch, 8, 1))
				p.refuses(ErrGap, tc.partition, header(id, tc.epoch, 9, 1))
				p.refuses(ErrGap, tc.partition, header(id, tc.epoch+1, 1, 1))
				// This batch was overtaken. Kafka's clients would take ErrSequenceTooOld for an acknowledgement.
				p.refuses(ErrGap, tc.partition, header(id, tc.epoch, 6, 1))
				_, original, duplicate, err := p.CheckProducer(0, tc.partition, ahead)
				require.NoError(t, err)
				require.True(t, duplicate)
				require.Equal(t, index, original)
			}
			requireStrict(p)
			p.Commit(index)
			requireStrict(p.reloaded())
			p.check("new", inA, header(id, tc.epoch, 3, 1)) // each partition may have lost batches
		})
	}
}

func TestPromotionKeepsOtherChecksOfProducers(t *testing.T) {
	p := newProducerLog(t)
	id := p.issue(HashUser("alice"))
	for i := range int32(7) {
		p.has(0, uint64(2*i), header(id, 1, 2*i, 2))
	}
	p = p.promoted()
	p.check("duplicate of offset 12 in entry 9", 0, header(id, 1, 12, 2))
	p.check("new", 0, header(id, 1, 14, 1))
	p.refuses(ErrSequenceTooOld, 0, header(id, 1, 0, 2))
	p.refuses(ErrGap, 0, header(id, 1, 13, 5)) // overlaps the last batch
	p.refuses(ErrFenced, 0, header(id, 0, 20, 1))
	p.refuses(ErrUnknownProducer, 0, header(HashUser("alice").id(1<<39), 0, 20, 1))
	_, _, _, err := p.CheckProducer(HashUser("mallory"), 0, header(id, 1, 20, 1))
	require.ErrorIs(t, err, ErrUnknownProducer)

	// A transaction must not commit without some of its records.
	body := batch.Append(nil, make([]batch.Record, 1), 1)
	require.NoError(t, batch.SetProducer(body, id, 1, 20))
	batch.MarkTransactional(body)
	transactional, err := batch.ParseHeader(body)
	require.NoError(t, err)
	p.refuses(ErrGap, 0, &transactional)
	p.refuses(ErrGap, inA, &transactional)

	// A producer of the new cluster has lost nothing.
	later := p.issue(0)
	p.check(notStarted, 0, header(later, 0, 1, 1))
	for i := range int32(6) {
		p.has(0, uint64(14+i), header(later, 0, i, 1))
	}
	p.refuses(ErrGap, 0, header(later, 0, 7, 1))
	p.refuses(ErrSequenceTooOld, 0, header(later, 0, 0, 1))
}

func TestProducersAfterTwoPromotions(t *testing.T) {
	p := newProducerLog(t)
	idle, busy := p.issue(0), p.issue(0)
	p.has(0, 0, header(idle, 0, 0, 1))
	p = p.promoted()
	between := p.issue(0)
	p.has(0, 1, header(between, 0, 0, 1))
	for i := range int32(6) {
		p.has(0, uint64(2+i), header(busy, 0, 3+i, 1))
	}
	p.refuses(ErrGap, 0, header(busy, 0, 2, 1))

	p = p.promoted()
	for _, id := range []int64{idle, busy, between} {
		p.check("new", 0, header(id, 0, 20, 1))
	}
	p.refuses(ErrGap, 0, header(busy, 0, 2, 1)) // skipped after the first promotion
	p.check(notStarted, 0, header(p.issue(0), 0, 1, 1))
}

func TestProducerOfAnotherLogSkipsLostBatches(t *testing.T) {
	p := newProducerLog(t)
	foreign := HashUser("alice").id(1 << 39)
	p.has(0, 0, header(foreign, 1, 0, 1))
	p = p.promoted()
	p.check("new", 0, header(foreign, 2, 5, 1))
	p.has(0, 1, header(foreign, 2, 5, 1))
	p.refuses(ErrGap, 0, header(foreign, 2, 4, 1))
}

func TestLostSequencesWrap(t *testing.T) {
	p := newProducerLog(t)
	id := p.issue(0)
	p.has(0, 0, header(id, 0, math.MaxInt32-3, 1))
	p.promoted().check("new", 0, header(id, 0, 2, 1))
}

func TestRecreatedTopicAllowsNoSecondGap(t *testing.T) {
	p := newProducerLog(t)
	idle, busy := p.issue(0), p.issue(0)
	p.has(inB, 0, header(idle, 0, 0, 1))
	p = p.promoted()
	p.Commit(p.has(inB, 1, header(busy, 0, 3, 1)))
	change(t, p.Catalog, changeOf(Delete, "b", 0, nil))
	change(t, p.Catalog, changeOf(Create, "b", 1, nil))
	p.Commit(p.NextIndex())
	b, _ := p.Reader().Lookup("b")
	p.check("new", b.Partitions[0], header(idle, 0, 5, 1))
	p.check("new", b.Partitions[0], header(busy, 0, 4, 1))
	p.refuses(ErrGap, b.Partitions[0], header(busy, 0, 5, 1))
}
