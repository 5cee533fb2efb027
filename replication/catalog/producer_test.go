package catalog

import (
	"fmt"
	"math"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

func header(id int64, epoch int16, sequence, count int32) *batch.Header {
	return &batch.Header{ProducerID: id, ProducerEpoch: epoch, BaseSequence: sequence, Count: count, LastOffsetDelta: count - 1}
}

// producing is a catalog to which the test adds batches of producers.
type producing struct {
	*testing.T
	*Catalog
	index uint64
}

// has adds a batch to the log.
func (p *producing) has(partition uint32, first uint64, h *batch.Header) {
	p.index++
	p.producers.add(&batch.Row{Partition: partition, Offset: first}, h, p.index)
}

// check requires a result of CheckProducer in words.
func (p *producing) check(want string, partition uint32, h *batch.Header) {
	p.Helper()
	first, index, duplicate, err := p.CheckProducer(partition, h)
	got := "new"
	if err != nil {
		got = err.Error()
	} else if duplicate {
		got = fmt.Sprintf("duplicate of offset %d in entry %d", first, index)
	}
	require.Equal(p, want, got)
}

func TestCheckProducer(t *testing.T) {
	p := &producing{T: t, Catalog: New(10, DefaultPolicy)}
	p.producers.completeFrom = 2 // older producers may have been forgotten
	p.check("new", 0, header(1, 0, 70, 3))
	p.check("producer 2, partition 0, sequence 70: an earlier batch of the producer is missing: the producer has appended nothing yet", 0, header(2, 0, 70, 3))
	p.has(0, 100, header(1, 0, 70, 3))
	for range 2 { // before the commit, and after it
		p.check("duplicate of offset 100 in entry 1", 0, header(1, 0, 70, 3))
		p.check("new", 0, header(1, 0, 73, 1))
		for _, h := range []*batch.Header{header(1, 0, 74, 1), header(1, 0, 70, 2), header(1, 0, 72, 3), header(1, 0, 68, 4)} {
			p.check(fmt.Sprintf("producer 1, partition 0, sequence %d: an earlier batch of the producer is missing, or the batch was sent before with other records (next sequence: 73)", h.BaseSequence), 0, h)
		}
		p.check("producer 1, partition 0, sequence 68: the batch is too old to tell whether it is a duplicate; it may be in the log (next sequence: 73)", 0, header(1, 0, 68, 2))
		p.producers.commit(1)
	}
	p.check("new", 0, header(2, 0, 0, 1)) // another producer
	p.check("new", 1, header(1, 0, 0, 1)) // another partition
	for i := range int32(5) {
		p.has(0, 200+uint64(i), header(1, 0, 73+i, 1))
		p.has(1, uint64(i), header(1, 0, i, 1))
	}
	p.producers.commit(5)
	_, _, _, err := p.CheckProducer(0, header(1, 0, 70, 3))
	require.ErrorIs(t, err, ErrForgotten)
	p.check("duplicate of offset 200 in entry 2", 0, header(1, 0, 73, 1))
	p.check("duplicate of offset 4 in entry 11", 1, header(1, 0, 4, 1))
	p.producers.truncate(11)
	p.check("new", 1, header(1, 0, 4, 1))

	p.check("new", 0, header(1, 1, 0, 1)) // a new epoch
	p.check("producer 1, partition 0, sequence 78: an earlier batch of the producer is missing: epoch 1 starts with sequence 0", 0, header(1, 1, 78, 1))
	p.has(0, 300, header(1, 1, 0, 1))
	p.check("producer 1, partition 0, sequence 78: a newer epoch of the producer has appended (epoch 1, not 0)", 0, header(1, 0, 78, 1))
	p.check("new", 0, header(1, 1, 1, 1))
}

func TestSequencesWrap(t *testing.T) {
	p := &producing{T: t, Catalog: New(10, DefaultPolicy)}
	p.has(0, 0, header(1, 0, math.MaxInt32-1, 3)) // the last two, and 0
	p.check("new", 0, header(1, 0, 1, 1))
	p.check("duplicate of offset 0 in entry 1", 0, header(1, 0, math.MaxInt32-1, 3))
	_, _, _, err := p.CheckProducer(0, header(1, 0, math.MaxInt32-5, 1))
	require.ErrorIs(t, err, ErrForgotten)
	_, _, _, err = p.CheckProducer(0, header(1, 0, 5, 1))
	require.ErrorIs(t, err, ErrGap)
}

func TestOldProducersAreForgotten(t *testing.T) {
	p := &producing{T: t, Catalog: New(10, DefaultPolicy)}
	for id := range int64(MaxProducers + 10) {
		p.has(0, uint64(id), header(id, 0, 0, 1))
		p.has(0, 0, header(0, 0, int32(id), 1)) // it appends again and again, so it is kept
		p.producers.commit(p.index)
	}
	require.Len(t, p.producers.known, MaxProducers)
	require.Len(t, p.producers.pairs(), MaxProducers)
	p.check("duplicate of offset 0 in entry 200020", 0, header(0, 0, MaxProducers+9, 1))
	p.check("new", 0, header(5, 0, 70, 1)) // it was forgotten
	p.check("duplicate of offset 11 in entry 23", 0, header(11, 0, 0, 1))
	_, _, _, err := p.CheckProducer(0, header(MaxProducers+10, 0, 70, 1))
	require.ErrorIs(t, err, ErrGap, "it is new")
	p.has(0, 0, header(math.MaxInt64, 0, 0, 1))
	p.producers.commit(p.index)
	require.Len(t, p.producers.known, MaxProducers)
}

func TestProducerIDsAreNotUsedAgain(t *testing.T) {
	whole, part := fuzzed(t)
	whole.Commit(whole.Next())
	require.EqualValues(t, 7, whole.ProducerID(7))
	whole.Refound(0)
	require.EqualValues(t, 1<<42+7, whole.ProducerID(7))
	whole.Refound(math.MaxUint16)
	require.EqualValues(t, (1<<16+1)<<42+7, whole.ProducerID(7))
	body, last := whole.Part(true, 1000)
	require.True(t, last)
	applyControl(t, whole, body)
	part.Reset(storage.Place{Index: whole.Next() - 2, Offset: 4})
	applyControl(t, part, body)
	part.Commit(part.Next())
	require.True(t, part.Complete())
	require.Equal(t, whole.ProducerID(100), part.ProducerID(100))
}
