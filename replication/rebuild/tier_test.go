package rebuild

import (
	"fmt"
	"log/slog"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/partition"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/inspect"
	"github.com/zue-log/zue/storage/repository"
	"github.com/zue-log/zue/storage/vfs"
)

// tieredHistory is a log in "data". Partition 1 has 40 records, and partition 2 has 10. The objects of partition 1
// begin at 0, 10 and 20, and partition 2 is in one object.
type tieredHistory struct {
	disk    *vfs.Mem
	bucket  objects
	entries []uint64 // indexes of the entries with the objects of partition 1
}

// newTieredHistory calls finish before it stops the server.
func newTieredHistory(t *testing.T, finish func(*server)) *tieredHistory {
	h := &tieredHistory{disk: vfs.NewMem(), bucket: objects{}}
	s := start(t, h.disk, "data")
	s.do(core.NewChanges(catalog.Change{
		Op:         catalog.Create,
		Name:       "orders",
		Partitions: 2,
		Settings:   []catalog.SettingValue{{Setting: catalog.RemoteStorage, Value: "true"}},
	}))
	s.write(10, 2)
	s.write(40, 1)
	s.tick(10)
	for _, id := range []repository.TieredID{
		{Partition: 1}, {Partition: 1, First: 10}, {Partition: 1, First: 20}, {Partition: 2},
	} {
		id.Term = s.log.LastPosition().Term
		batches := partition.Reader{Log: s.log, Catalog: s.Catalog()}.BatchesForTiering(t.Context(), id.Partition,
			id.First, id.First+10)
		o, err := repository.WriteTiered(t.Context(), h.bucket,
			repository.TieredSource{TieredID: id, Batches: batches, BlockBytes: 4000}, repository.Transfer{})
		require.NoError(t, err)
		h.entries = append(h.entries, s.do(core.NewControl(catalog.RecordObject(catalog.Object{Tiered: o}))).Index)
	}
	s.tick(10)
	finish(s)
	s.stop()
	return h
}

// cleanTiered removes tiered records from the log, which then begins with a checkpoint that has the objects.
func cleanTiered(s *server) {
	s.write(200, 0)
	s.clean()
	first, _, _, err := s.log.Locate(1, 0)
	require.NoError(s, err)
	require.Greater(s, first, uint64(10))
}

// damageEntries damages the entries that match.
func (h *tieredHistory) damageEntries(t *testing.T, matches func(*storage.Entry) bool) {
	var found []inspect.EntryItem
	require.NoError(t, inspect.Walk(h.disk, "data", inspect.Options{}, func(item inspect.Item) error {
		if e, ok := item.(*inspect.EntryItem); ok && matches(&e.Entry) {
			found = append(found, *e)
		}
		return nil
	}))
	require.NotEmpty(t, found)
	for _, e := range found {
		flip(t, h.disk, e.Path, e.Position+20)
	}
}

// offsets returns the offsets of the records that a server reads from a partition.
func (h *tieredHistory) offsets(s *server, number uint32) (offsets []uint64) {
	cache := partition.NewCache(partition.CacheOptions{
		Bucket: h.bucket, Bytes: 1 << 20, Serial: true, Logger: slog.New(slog.DiscardHandler),
	})
	defer cache.Close()
	u, err := s.Catalog().Usage(number)
	require.NoError(s, err)
	for rec, err := range (partition.Reader{Log: s.log, Catalog: s.Catalog(), Cache: cache}).Records(s.Context(), number, u.Start, u.End, partition.Unreserved) {
		require.NoError(s, err)
		require.Contains(s, string(rec.Value), fmt.Sprintf("%d in %d ", rec.Offset, number))
		offsets = append(offsets, rec.Offset)
	}
	return offsets
}

func TestRestoredLogReadsObjects(t *testing.T) {
	h := newTieredHistory(t, cleanTiered)
	s := startRestored(t, h.disk, Point{})
	defer s.stop()
	require.Len(t, h.offsets(s, 1), 40)
	require.Len(t, h.offsets(s, 2), 10)
}

// A log that ends before the entry of an object may be missing its records, so it is refused.
func TestEndBeforeTiered(t *testing.T) {
	h := newTieredHistory(t, func(s *server) { s.write(1, 0) })
	refused := func(disk vfs.FS, until Point) {
		o := options(disk, 1)
		o.Until = until
		src, err := Open(t.Context(), "data", o)
		require.NoError(t, err)
		defer src.Close()
		_, err = src.Install(t.Context(), "restored")
		require.ErrorIs(t, err, ErrIncomplete)
		require.ErrorContains(t, err, "moved to the bucket")
	}
	refused(h.disk, Point{BeforeGlobalOffset: 45})

	long, disk := start(t, h.disk, "data"), vfs.NewMem()
	defer long.stop()
	short := start(t, disk, "data")
	short.write(1, 0)
	require.NoError(t, short.log.SetState(storage.State{Data: long.log.State().Data}))
	require.NoError(t, short.log.Close())
	refused(disk, Point{})
}

func TestSalvageLostObject(t *testing.T) {
	for lost, holes := range [][]catalog.Hole{{{Partition: 1, End: 10}}, {{Partition: 1, First: 10, End: 20}}, nil} {
		h := newTieredHistory(t, func(s *server) { s.write(1, 0) })
		h.damageEntries(t, func(e *storage.Entry) bool { return e.Index == h.entries[lost] })
		src, s := salvaged(t, h.disk)
		require.Equal(t, holes, src.Holes)
		require.True(t, src.UnknownObjects)
		require.Len(t, h.offsets(s, 1), 40-10*len(holes))
		s.stop()
	}
}

func TestSalvageObjectsFromCheckpoint(t *testing.T) {
	h := newTieredHistory(t, func(s *server) { s.write(200, 0); s.tick(10) })
	h.damageEntries(t, func(e *storage.Entry) bool { return e.Index == h.entries[1] })
	src, s := salvaged(t, h.disk)
	defer s.stop()
	require.Equal(t, Losses{}, src.Losses)
	require.Len(t, h.offsets(s, 1), 40)
}

// If the names of topics are lost, their partitions keep their objects, also without any batch in the log.
func TestSalvageUnnamedObjects(t *testing.T) {
	h := newTieredHistory(t, func(s *server) {
		s.do(core.NewControl(catalog.AdvanceLogStarts(s.Catalog().AppliedSettingsIndex(), catalog.Start{Partition: 1, Offset: 10})))
		s.do(core.NewControl(catalog.CollectGarbage(0)))
		cleanTiered(s)
	})
	h.damageEntries(t, func(e *storage.Entry) bool { return e.Kind == storage.KindControl && e.Body[0] == 0x12 })
	src, s := salvaged(t, h.disk)
	defer s.stop()
	require.Equal(t, []string{"recovered-1", "recovered-2"}, src.PlaceholderTopics)
	require.Empty(t, src.Holes)
	require.Len(t, h.offsets(s, 1), 30)
	require.Len(t, h.offsets(s, 2), 10)
	require.GreaterOrEqual(t, s.write(1, 2), uint64(10))
}

// If the entry that records an object was never committed, a later leader may have deleted the object. A cluster that
// is recovered from a log with such an entry must read the records from the log instead.
func TestRecoverForgetsUncommittedObjects(t *testing.T) {
	h := newTieredHistory(t, func(*server) {})
	src, err := Open(t.Context(), "data", options(h.disk, 1))
	require.NoError(t, err)
	// Pretend that the log is from a member of a cluster, which knew only the first object to be committed.
	src.Former.Alone = false
	src.Former.CommitIndex = h.entries[0]
	src.Former.TieredUpTo = h.entries[0]
	_, err = src.Install(t.Context(), "recovered")
	require.NoError(t, err)

	s := start(t, h.disk, "recovered")
	defer s.stop()
	require.Equal(t, 1, s.Catalog().Objects().Count())
	require.Len(t, h.offsets(s, 1), 40)
}

func TestSalvageNamesRecordsOfLostObjects(t *testing.T) {
	h := newTieredHistory(t, cleanTiered)
	h.damageEntries(t, func(e *storage.Entry) bool { return e.Kind == storage.KindControl && e.Body[0] == 0x18 })
	src, s := salvaged(t, h.disk)
	defer s.stop()
	require.True(t, src.UnknownObjects)
	lost := uint64(40 - len(h.offsets(s, 1)))
	require.Equal(t, []catalog.Hole{{Partition: 1, End: lost}, {Partition: 2, End: 10}}, src.Holes)
}
