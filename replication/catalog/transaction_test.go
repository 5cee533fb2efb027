package catalog

import (
	"encoding/hex"
	"math"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/watermark"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

func markerBatch(m Marker) []byte {
	body := batch.Append(nil, []batch.Record{{Headers: []batch.RecordHeader{m.Header()}}}, 1)
	batch.MarkControl(body)
	return body
}

func transactionalBatch(producer int64) []byte {
	body := batch.Append(nil, []batch.Record{{}}, 1)
	_ = batch.SetProducer(body, producer, 0, 0)
	batch.MarkTransactional(body)
	return body
}

// placed is a batch of one record for a partition.
type placed struct {
	partition uint32
	body      []byte
}

// tableOf returns the body of the next entry of c.
func tableOf(c *Catalog, b placed) []byte {
	end, _ := c.EndOffset(b.partition)
	return append(batch.AppendTable(nil, []batch.Row{{Partition: b.partition, Count: 1, Offset: end, Length: uint32(len(b.body))}}), b.body...)
}

func commitBatches(t *testing.T, c *Catalog, batches ...placed) {
	for _, b := range batches {
		e := storage.NewEntry(c.NextIndex(), 1, storage.KindBatches, tableOf(c, b))
		require.NoError(t, c.Add(&e, 0))
		c.Commit(e.Index)
	}
}

func TestGoldenMarker(t *testing.T) {
	h := Marker{Abort, 0x0102030405060708, 9}.Header()
	require.Equal(t, "txn 0308070605040302010900", string(h.Key)+" "+hex.EncodeToString(h.Value))
}

// A catalog that begins at a checkpoint agrees with the leader's, although transactions continue between the parts, and
// entries are truncated.
func TestCheckpointBetweenTransactions(t *testing.T) {
	for seed := range uint64(300) {
		rng, led := rand.New(rand.NewPCG(seed, 0)), New(10, DefaultPolicy)
		change(t, led, changeOf(Create, "a", 3, nil))
		all := []*Catalog{led}
		add := func(kind storage.Kind, body []byte, lost bool) {
			e := storage.NewEntry(led.NextIndex(), 1, kind, body)
			for _, c := range all {
				require.NoError(t, c.Add(&e, e.Index))
				if lost {
					c.Truncate(e.Index)
				}
				c.Commit(e.Index - min(e.Index, rng.Uint64N(12)))
			}
		}
		work := func(steps int) {
			for range steps {
				producer := rng.Int64N(4)
				b := placed{1 + rng.Uint32N(3), transactionalBatch(producer)}
				if _, open := led.transactions.openEpochs[producer]; !open {
					b = placed{0, markerBatch(Marker{Begin, producer, 0})}
				} else if rng.IntN(3) == 0 {
					b = placed{0, markerBatch(Marker{Commit + MarkerKind(rng.IntN(2)), producer, 0})}
				}
				add(storage.KindBatches, tableOf(led, b), rng.IntN(8) == 0)
				if body := led.EncodeForgetAborts(led.Reader().LogView().LastStableIndex / 2); body != nil && rng.IntN(8) == 0 {
					add(storage.KindControl, body, false)
				}
			}
		}
		work(60)
		late := New(10, DefaultPolicy)
		late.Reset(storage.Position{Index: led.NextIndex() - 1, Offset: 1})
		all = append(all, late)
		for first, last := true, false; !last; first = false {
			work(rng.IntN(4))
			var body []byte
			body, last = led.CheckpointPart(first, 12)
			add(storage.KindControl, body, false)
		}
		work(5)
		for _, c := range all {
			c.Commit(math.MaxUint64)
		}
		require.Equal(t, led.Reader().Watermarks().AbortsForgottenUpTo,
			late.Reader().Watermarks().AbortsForgottenUpTo, seed)
		require.Equal(t, led.transactions.open.byProducer, late.transactions.open.byProducer, seed)
		for n := range uint32(4) {
			require.Equal(t, led.transactions.open.firstOpen(n).firstOffset,
				late.transactions.open.firstOpen(n).firstOffset, seed)
		}
		require.Equal(t, led.transactions.openEpochs, late.transactions.openEpochs, seed)
		require.True(t, slices.Equal(led.transactions.aborted.all, late.transactions.aborted.all), seed)
	}
}

// A reader may still hold the file from which the cleaner has removed an aborted batch.
func TestViewOutlivesForgetting(t *testing.T) {
	c, body := newProducerLog(t).Catalog, transactionalBatch(7)
	commitBatches(t, c, placed{0, markerBatch(Marker{Begin, 7, 0})}, placed{inA, body},
		placed{0, markerBatch(Marker{Abort, 7, 0})})
	view, err := c.Reader().View(inA)
	require.NoError(t, err)
	applyControl(t, c, c.EncodeForgetAborts(c.Reader().AppliedIndex()))
	require.Zero(t, c.Reader().Transactions().AbortedRanges())
	aborted, err := view.Aborted(inA, 0, body)
	require.NoError(t, err)
	require.True(t, aborted)

	c.SetSavedCleaningState(watermark.State{})
	_, err = c.Reader().LogView().Aborted(inA, 0, body)
	require.ErrorIs(t, err, ErrStillLoading, "the log of this node still has the batch")
	require.False(t, c.Reader().CoversLog())
}

func TestOpenTransactionKeepsItsSequence(t *testing.T) {
	p := newProducerLog(t)
	p.producers.maxPairs = 20
	id := p.issue(0)
	commitBatches(t, p.Catalog, placed{0, markerBatch(Marker{Begin, id, 0})}, placed{inA, transactionalBatch(id)})
	for range 100 {
		p.Commit(p.has(inA, 0, header(p.issue(0), 0, 0, 1)))
	}
	require.NotZero(t, p.Reader().Producers().Evicted())
	p.check("duplicate of offset 0 in entry 4", inA, header(id, 0, 0, 1))
}

// Nodes commit the same entries in steps of different sizes, and must forget the same producers.
func TestEvictionDoesNotDependOnCommitSteps(t *testing.T) {
	remembered := func(stepwise bool) []ProducerState {
		p := newProducerLog(t)
		p.producers.maxPairs = 20
		var ids []int64
		for range 30 {
			ids = append(ids, p.issue(0))
		}
		commitBatches(t, p.Catalog, placed{0, markerBatch(Marker{Begin, ids[0], 0})},
			placed{inA, transactionalBatch(ids[0])})
		for _, id := range ids[1:] {
			if index := p.has(inA, 0, header(id, 0, 0, 1)); stepwise {
				p.Commit(index)
			}
		}
		commitBatches(t, p.Catalog, placed{0, markerBatch(Marker{Commit, ids[0], 0})})
		return p.Reader().Producers().In([]uint32{inA})[inA]
	}
	require.Equal(t, remembered(true), remembered(false))
}

func TestAbortsLeaveSpaceForOthers(t *testing.T) {
	c, alice, mallory := New(1, DefaultPolicy), HashUser("alice").id(1), HashUser("mallory").id(2)
	for offset := uint64(0); c.Reader().Transactions().MayBegin(mallory); offset++ {
		c.transactions.aborted.add(batchRange{producerPartition{mallory, 0}, offset, offset, offset, offset})
	}
	require.Equal(t, MaxAborted/4*3, c.Reader().Transactions().AbortedRanges())
	require.True(t, c.Reader().Transactions().MayBegin(alice))
	for partition := range uint32(MaxTransactionPartitions) { // of a transaction that was open
		c.transactions.aborted.add(batchRange{producerPartition: producerPartition{mallory, 1 + partition}})
	}
	require.False(t, c.Reader().Transactions().MayBegin(mallory))
	require.True(t, c.Reader().Transactions().MayBegin(alice))
}

func TestDamageInATransactionIsNotSkipped(t *testing.T) {
	c := newProducerLog(t).Catalog
	commitBatches(t, c, placed{0, markerBatch(Marker{Begin, 7, 0})})
	e := storage.NewEntry(c.NextIndex(), 1, storage.KindBatches,
		batch.AppendTable(nil, []batch.Row{{Partition: inA, Count: 1}, {Partition: inB, Count: 1}}))
	require.ErrorIs(t, c.Skip(&e), ErrMalformed)
}

func TestEndedRangesAreBounded(t *testing.T) {
	s := newOpenSet()
	s.apply(&transactionEvent{Marker: Marker{Producer: 1}, offset: 5})
	for partition := range uint32(3 * maxEnded) {
		s.apply(&transactionEvent{Marker: Marker{Producer: 2}, partition: partition, offset: 6})
		s.apply(&transactionEvent{Marker: Marker{Kind: Commit, Producer: 2}})
		require.LessOrEqual(t, len(s.byPartition), maxEnded+1)
	}
	require.EqualValues(t, 5, s.firstOpen(0).firstOffset)
	require.Equal(t, len(s.byPartition)-1, s.numEndedRanges)
	require.Positive(t, s.numEndedRanges, "only a few commits visit all partitions")
}

// Readers of the whole log must stop at the transaction's first batch, whichever partitions it writes to later.
func TestLogViewStopsAtOpenTransaction(t *testing.T) {
	c := newProducerLog(t).Catalog
	begin := c.NextIndex()
	for i, b := range []placed{
		{0, markerBatch(Marker{Begin, 7, 0})}, {inA, transactionalBatch(7)}, {inB, transactionalBatch(7)},
	} {
		e := storage.NewEntry(c.NextIndex(), 1, storage.KindBatches, tableOf(c, b))
		require.NoError(t, c.Add(&e, 100+uint64(i)))
	}
	deposed := storage.NewEntry(c.NextIndex(), 1, storage.KindBatches,
		tableOf(c, placed{0, markerBatch(Marker{Commit, 7, 0})}))
	require.NoError(t, c.Add(&deposed, 103))
	c.Truncate(deposed.Index)
	applyControl(t, c, ClockEntry{}.Encode())
	view := c.Reader().LogView()
	require.Equal(t, begin, view.LastStableIndex)
	require.EqualValues(t, 101, view.FirstOpenGlobalOffset)

	commitBatches(t, c, placed{0, markerBatch(Marker{Abort, 7, 0})})
	view = c.Reader().LogView()
	require.Equal(t, c.Reader().AppliedIndex(), view.LastStableIndex)
	require.Equal(t, []uint64{begin + 1, begin + 2, 0},
		[]uint64{view.NextAbortedIndex(0), view.NextAbortedIndex(begin + 1), view.NextAbortedIndex(begin + 2)})
	require.Zero(t, c.transactions.open.numOpenRanges)

	require.Nil(t, c.EncodeForgetAborts(begin), "no range ends there")
	c.RememberAllAborts()
	applyControl(t, c, c.EncodeForgetAborts(begin+1))
	require.Equal(t, begin+2, c.Reader().LogView().NextAbortedIndex(0))
	require.Equal(t, begin+1, c.ForgottenOutcomes().NextAbortedIndex(0))
}

// The leader gathers markers and batches into one entry, so a batch must be judged by the markers before it.
func TestCheckTransactionAfterMarkers(t *testing.T) {
	c := newProducerLog(t).Catalog
	commitBatches(t, c, placed{0, markerBatch(Marker{Begin, 7, 0})})
	h, err := batch.ParseHeader(transactionalBatch(7))
	require.NoError(t, err)
	require.NoError(t, c.CheckTransaction(&h, []Marker{{Abort, 8, 0}}))
	require.ErrorIs(t, c.CheckTransaction(&h, []Marker{{Abort, 7, 0}}), ErrNoTransaction)
	require.ErrorIs(t, c.CheckTransaction(&h, []Marker{{Abort, 7, 0}, {Begin, 7, 1}}), ErrNoTransaction)
	require.ErrorIs(t, c.CheckTransaction(header(7, 0, 0, 1), nil), ErrInTransaction)
}
