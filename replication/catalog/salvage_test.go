package catalog

import (
	"fmt"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// original is a log before it loses entries. Each batch has one record.
type original struct {
	t       *testing.T
	c       *Catalog
	entries []storage.Entry
}

func newOriginal(t *testing.T) *original { return &original{t: t, c: New(20, DefaultPolicy)} }

func (o *original) add(kind storage.Kind, body []byte) (index uint64) {
	e := storage.NewEntry(o.c.NextIndex(), 1, kind, body)
	require.NoError(o.t, o.c.Add(&e, 0))
	o.c.Commit(e.Index)
	o.entries = append(o.entries, e)
	return e.Index
}

func (o *original) change(op Op, name string, partitions uint32, settings ...SettingValue) uint64 {
	body, errs := o.c.Change([]Change{changeOf(op, name, partitions, settings)})
	require.NoError(o.t, errs[0])
	return o.add(storage.KindControl, body)
}

func (o *original) batch(partition uint32, body []byte) uint64 {
	return o.add(storage.KindBatches, tableOf(o.c, placed{partition, body}))
}

func (o *original) record(partition uint32) uint64 {
	return o.batch(partition, batch.Append(nil, []batch.Record{{}}, 1))
}

func (o *original) marker(kind MarkerKind, producer int64) uint64 {
	return o.batch(0, markerBatch(Marker{kind, producer, 0}))
}

// without gives a salvager all entries but the lost ones. If tablesKnown is set, it learns which partitions these had.
func (o *original) without(tablesKnown bool, lost ...uint64) *Salvager {
	s := NewSalvager(New(20, DefaultPolicy))
	for _, e := range o.entries {
		switch {
		case !slices.Contains(lost, e.Index):
			s.Add(&e)
		case e.Kind == storage.KindControl:
			s.NoteLostRecords(0)
		case tablesKnown:
			s.NoteLostRecords(1)
			s.MarkOpenTxnsDamaged(&e)
		default:
			s.NoteLostRecords(1)
			s.MarkOpenTxnsDamaged(nil)
		}
	}
	return s
}

// offsets bootstraps a cluster from a salvaged catalog, and describes the first partition of each topic there.
func offsets(t *testing.T, c *Catalog) (topics []string) {
	require.True(t, c.Reader().FullyLoaded())
	c.Rebootstrap(0, FirstLevel)
	r := (&producerLog{t, c}).reloaded().Reader()
	for _, topic := range r.List("", 99) {
		u, err := r.Usage(topic.Partitions[0])
		require.NoError(t, err)
		own, _ := c.Reader().Usage(topic.Partitions[0])
		require.Equal(t, u, own)
		topics = append(topics, fmt.Sprintf("%s %d-%d", topic.Name, u.Start, u.End))
	}
	return topics
}

// The lost record may have been in any partition without a later batch, so all of those skip an offset.
func TestSalvageUsesNoOffsetTwice(t *testing.T) {
	o := newOriginal(t)
	o.change(Create, "a", 1)
	o.change(Create, "b", 1)
	o.record(1)
	lost := o.record(1)
	o.add(storage.KindControl, EncodeStarts([]Start{{Partition: 1, Offset: 1}}))
	o.record(1)
	o.record(2)

	s := o.without(false, lost)
	unnamed, holes := s.Finish(o.c.NextIndex(), map[uint32]uint64{1: 3, 2: 1})
	require.Empty(t, unnamed)
	require.Equal(t, []Hole{{1, 1, 2}}, holes)
	require.Equal(t, []string{"a 1-3", "b 0-1", "default 0-1"}, offsets(t, s.catalog))
}

func TestSalvageKeepsRecordsOfLostTopic(t *testing.T) {
	o := newOriginal(t)
	creation := o.change(Create, "a", 10)
	o.change(Create, "b", 1)
	first := o.record(9)
	o.record(9)
	o.record(9)
	o.record(10)
	last := o.record(10)

	s := o.without(false, creation, first, last)
	unnamed, _ := s.Finish(o.c.NextIndex(), map[uint32]uint64{9: 3, 10: 1})
	require.Equal(t, []string{"recovered-9", "recovered-10"}, unnamed)
	require.Equal(t, []string{"b 0-2", "default 0-2", "recovered-10 0-2", "recovered-9 1-4"}, offsets(t, s.catalog))
	change(t, s.catalog, changeOf(Create, "c", 1, nil))
	c, _ := s.catalog.Reader().Lookup("c")
	require.EqualValues(t, 12+MaxPartitions, c.Partitions[0], "a lost entry may have created partitions")
}

// The files still have batches of a deleted topic. Only a catalog that has never been complete must take them for those
// of a lost topic.
func TestSalvageDoesNotReviveDeletedTopic(t *testing.T) {
	o := newOriginal(t)
	o.change(Create, "a", 1)
	o.record(1)
	o.change(Delete, "a", 0)
	last := o.record(0)
	ends := map[uint32]uint64{1: 1}
	for _, s := range []*Salvager{o.without(false), o.without(false, last)} {
		s.Finish(o.c.NextIndex(), ends)
		require.Equal(t, []string{"default 0-1"}, offsets(t, s.catalog))
	}

	incomplete := New(20, DefaultPolicy)
	incomplete.Reset(storage.Position{Index: last, Offset: 2})
	NewSalvager(incomplete).Finish(last+1, ends)
	require.Equal(t, []string{"default 0-0", "recovered-1 0-1"}, offsets(t, incomplete))
}

func TestSalvageKeepsTieredRecordsOfLostTopic(t *testing.T) {
	o := newOriginal(t)
	lost := []uint64{o.change(Create, "a", 1, set(RemoteStorage, "true")), o.record(1), o.record(1)}
	o.record(1)
	for offset := range uint64(2) {
		o.add(storage.KindControl, appendObject([]byte{controlObjects}, objectOf(1, offset, offset+1)))
	}
	s := o.without(false, lost...)
	_, holes := s.Finish(o.c.NextIndex(), map[uint32]uint64{1: 3})
	require.Empty(t, holes)
	require.Equal(t, []string{"default 0-2", "recovered-1 0-3"}, offsets(t, s.catalog))
	require.Len(t, liveIDs(t, s.catalog), 2)
}

// A transaction that may have lost a batch counts as aborted, even if its commit has survived. The operator is told
// which ones.
func TestSalvageAbortsTornTransactions(t *testing.T) {
	o := newOriginal(t)
	o.change(Create, "a", 3)
	for producer := int64(1); producer <= 2; producer++ {
		o.marker(Begin, producer)
		o.batch(uint32(producer), transactionalBatch(producer))
	}
	secondBatch := o.batch(1, transactionalBatch(1))
	plainBatch := o.record(2)
	o.marker(Commit, 1)
	o.marker(Commit, 2)
	begin := o.marker(Begin, 3)
	o.batch(3, transactionalBatch(3))
	o.marker(Commit, 3)

	for name, test := range map[string]struct {
		salvager *Salvager
		torn     []int64
	}{
		"an unknown entry": {o.without(false, secondBatch), []int64{1, 2}},
		"a known batch":    {o.without(true, secondBatch), []int64{1}},
		"a batch whose producer id may be damaged": {o.without(true, plainBatch), []int64{2}},
		"the beginning": {o.without(true, begin), []int64{3}},
	} {
		var torn []int64
		for _, transaction := range test.salvager.DamagedTransactions() {
			torn = append(torn, transaction.Producer)
		}
		require.Equal(t, test.torn, torn, name)
		test.salvager.Finish(o.c.NextIndex(), nil)
		for producer := int64(1); producer <= 3; producer++ {
			aborted, err := test.salvager.catalog.Reader().LogView().Aborted(uint32(producer), 0,
				transactionalBatch(producer))
			require.NoError(t, err)
			require.Equal(t, slices.Contains(torn, producer), aborted, name)
		}
	}
}

// With a lower generation, new stubs would be below the floor that the partition's first stub sets.
func TestSalvageDoesNotLowerGeneration(t *testing.T) {
	o := newOriginal(t)
	o.change(Create, "a", 1)
	lost := o.add(storage.KindControl, Generation{Current: 6}.appendTo([]byte{controlGeneration}))

	s := o.without(false, lost)
	s.NoteStub(1, batch.BundleID{Topic: 1, Generation: 6})
	s.Finish(o.c.NextIndex(), nil)
	s.catalog.Rebootstrap(0, DirectLevel)
	require.EqualValues(t, 6, (&producerLog{t, s.catalog}).reloaded().Reader().Objects().Generation().Current)
}
