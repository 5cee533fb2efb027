package core

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// ruleBook applies the rules for batches to a catalog, without a core.
type ruleBook struct {
	*testing.T
	topics *catalog.Catalog
	offset uint64 // of the whole log
}

// newRuleBook returns a catalog with the empty partitions 0, 1 and 2.
func newRuleBook(t *testing.T) *ruleBook {
	r := &ruleBook{T: t, topics: catalog.New(10, catalog.DefaultPolicy)}
	body, errs := r.topics.Change([]catalog.Change{{Op: catalog.Create, Name: "t", Partitions: 2}})
	require.NoError(t, errs[0])
	r.commit(storage.KindControl, body)
	return r
}

func (r *ruleBook) commit(kind storage.Kind, body []byte) (index uint64) {
	index = r.topics.NextIndex()
	require.NoError(r, r.topics.Add(&storage.Entry{Index: index, Term: 1, Kind: kind, Body: body}, r.offset))
	r.topics.Commit(index)
	return index
}

func (r *ruleBook) newProducer() int64 {
	body, err := r.topics.Encode(catalog.IssueProducerID(), catalog.Leader{Term: 1, Incarnation: 1})
	require.NoError(r, err)
	return catalog.UserHash(0).Bind(r.topics.Reader().Producers().ID(r.commit(storage.KindControl, body)))
}

// ruleBatch is a batch of two records. A producer of 0 means none.
type ruleBatch struct {
	Batch
	producer int64
	sequence int32
}

func (r *ruleBook) request(independent bool, batches ...ruleBatch) *Append {
	var rows []Batch
	var bodies [][]byte
	for _, b := range batches {
		body := batch.Append(nil, []batch.Record{{Value: []byte("a")}, {Value: []byte("b")}}, 1)
		if b.producer != 0 {
			require.NoError(r, batch.SetProducer(body, b.producer, 0, b.sequence))
		}
		b.Checksum = batch.Checksum(body)
		rows, bodies = append(rows, b.Batch), append(bodies, body)
	}
	a := NewAppend(rows, bodies...)
	a.Independent = independent
	return &a
}

func (r *ruleBook) place(a *Append) placement {
	require.NoError(r, a.Check())
	return a.place(r.topics, func(*Batch) error { return nil })
}

// store commits one batch, and returns the index of its entry.
func (r *ruleBook) store(b ruleBatch) uint64 {
	a := r.request(false, b)
	require.Zero(r, r.place(a))
	placed := a.Batches[0]
	table := batch.AppendTable(nil, []batch.Row{{
		Partition: placed.Partition, Count: 2, Offset: placed.BaseOffset,
		Length: uint32(placed.Length), Checksum: placed.Checksum,
	}})
	index := r.commit(storage.KindBatches, append(table, a.Data[Headroom(1):]...))
	r.offset += 2
	return index
}

func toPartition(n uint32) ruleBatch { return ruleBatch{Batch: Batch{Partition: n}} }

func atEnd(n uint32, end uint64) ruleBatch {
	return ruleBatch{Batch: Batch{Partition: n, Conditional: true, ExpectedEnd: end}}
}

func TestRulesContinueOffsetsAfterARefusedBatch(t *testing.T) {
	r := newRuleBook(t)
	r.store(toPartition(1))
	a := r.request(true, toPartition(1), atEnd(1, 2), atEnd(1, 4), toPartition(7), toPartition(2))
	placed := r.place(a)
	require.Equal(t, 2, placed.leftOut)
	require.ErrorIs(t, placed.refused, storage.ErrNotAtEnd)
	require.ErrorIs(t, a.Batches[3].Err, catalog.ErrUnknown)
	for i, want := range map[int]uint64{0: 2, 2: 4, 4: 0} {
		require.NoError(t, a.Batches[i].Err)
		require.Equal(t, want, a.Batches[i].BaseOffset)
	}
	a.leaveOut()
	require.Len(t, a.Data, Headroom(5)+3*a.Batches[0].Length)
}

func TestRulesRefuseAnAtomicAppendWithItsFirstError(t *testing.T) {
	r := newRuleBook(t)
	require.ErrorIs(t, r.place(r.request(false, toPartition(0), atEnd(1, 1), toPartition(7))).refused, storage.ErrNotAtEnd)
	require.Zero(t, r.place(r.request(false, toPartition(0), atEnd(1, 0))))
}

func TestRulesRecognizeRetries(t *testing.T) {
	r := newRuleBook(t)
	first := ruleBatch{Batch: Batch{Partition: 1, Conditional: true, ExpectedEnd: 2}, producer: r.newProducer()}
	r.store(toPartition(1))
	index := r.store(first)

	retry := r.request(false, first)
	require.Equal(t, placement{leftOut: 1, duplicateIndex: index}, r.place(retry), "although its condition is now false")
	require.True(t, retry.Batches[0].Duplicate)
	require.EqualValues(t, 2, retry.Batches[0].BaseOffset)

	require.ErrorIs(t, r.place(r.request(false, first, toPartition(2))).refused, catalog.ErrGap)
	require.ErrorIs(t, r.place(r.request(false, toPartition(2), first)).refused, catalog.ErrGap)
	require.Equal(t, placement{leftOut: 1, duplicateIndex: index}, r.place(r.request(true, first, toPartition(2))))

	next := ruleBatch{Batch: Batch{Partition: 1}, producer: first.producer, sequence: 3}
	require.ErrorIs(t, r.place(r.request(false, next)).refused, catalog.ErrGap)
	next.sequence = 2
	require.Zero(t, r.place(r.request(false, next)))
}

func TestRulesYieldToAnObstacle(t *testing.T) {
	r := newRuleBook(t)
	a := r.request(true, toPartition(7), toPartition(1))
	require.NoError(t, a.Check())
	require.Equal(t, placement{leftOut: 2, refused: ErrDiskFull}, a.place(r.topics, func(*Batch) error { return ErrDiskFull }))
}

func TestRulesForTwoBatchesOfAPartition(t *testing.T) {
	r := newRuleBook(t)
	of := func(producer int64) ruleBatch { return ruleBatch{Batch: Batch{Partition: 1}, producer: producer} }
	require.ErrorIs(t, r.request(false, of(0), of(0)).Check(), batch.ErrMalformed)
	require.ErrorIs(t, r.request(true, of(5), of(6), of(5)).Check(), batch.ErrMalformed)
	require.NoError(t, r.request(true, of(0), of(0), of(5), of(6)).Check())
}

func TestRulesLetOnlyImportsSkipOffsets(t *testing.T) {
	r := newRuleBook(t)
	skipping := atEnd(1, 0)
	skipping.SkippedOffsets = 10
	a := r.request(false, skipping)
	require.ErrorIs(t, a.Check(), batch.ErrMalformed)
	a.Imported = true
	require.Error(t, r.place(a).refused, "the topic is not being imported")
	a.Independent = true
	require.ErrorIs(t, a.Check(), ErrInvalidAppend)
}
