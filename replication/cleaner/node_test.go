package cleaner

import (
	"math"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/watermark"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/executor"
)

// node has a log and its catalog, as a server has them.
type node struct {
	t       testing.TB
	o       storage.Options
	dir     string
	log     *storage.Log
	catalog *catalog.Catalog
	now     int64 // time of the next mark
}

func newNode(t testing.TB, dir string, o storage.Options) *node {
	t.Helper()
	o.ManualCommit = true
	n := &node{t: t, o: o, dir: dir, now: 1_000_000}
	n.open()
	return n
}

// open opens the log, and builds the catalog from it.
func (n *node) open() { n.openUpTo(math.MaxUint64) }

// openUpTo is like open, but commits only the entries up to an index.
func (n *node) openUpTo(committed uint64) {
	n.t.Helper()
	var err error
	n.log, err = storage.Open(n.dir, n.o)
	require.NoError(n.t, err)
	n.catalog = catalog.New(1_000_000, catalog.DefaultPolicy)
	base, last := n.log.CleanedEnd(), n.log.LastPosition().Index
	n.catalog.Reset(base)
	for index := base.Index; index < last; {
		entries, lease, err := n.log.ReadEntries(nil, index+1, last, 1<<20)
		require.NoError(n.t, err)
		for i := range entries {
			index = entries[i].Index
			require.NoError(n.t, n.catalog.Add(&entries[i], entries[i].Offset))
		}
		lease.Release()
	}
	require.NoError(n.t, n.log.Commit(min(last, committed)))
	n.catalog.Commit(min(last, committed))
	require.True(n.t, n.catalog.Reader().FullyLoaded())
	n.saveAll()
}

// append appends an entry and commits it.
func (n *node) append(kind storage.Kind, body []byte) (index uint64) {
	n.t.Helper()
	p := n.log.LastPosition()
	e := storage.NewEntry(p.Index+1, 1, kind, body)
	require.NoError(n.t, n.catalog.Add(&e, p.Offset))
	require.NoError(n.t, n.log.WriteEntries(e))
	require.NoError(n.t, n.log.Commit(e.Index))
	n.catalog.Commit(e.Index)
	return e.Index
}

// change changes a topic, and returns the numbers of its partitions.
func (n *node) change(op catalog.Op, name string, partitions uint32, settings ...catalog.SettingValue) []uint32 {
	n.t.Helper()
	body, errs := n.catalog.Change([]catalog.Change{{Op: op, Name: name, Partitions: partitions, Settings: settings}})
	require.NoError(n.t, errs[0])
	if body != nil { // otherwise nothing changes
		n.append(storage.KindControl, body)
	}
	topic, _ := n.catalog.Reader().Lookup(name)
	return topic.Partitions
}

// checkpoint appends a checkpoint of the catalog. The log may be cleaned up to there.
func (n *node) checkpoint() {
	n.t.Helper()
	for first, last := true, false; !last; first = false {
		var body []byte
		body, last = n.catalog.CheckpointPart(first, 1000)
		n.append(storage.KindControl, body)
	}
	require.NoError(n.t,
		n.log.SetState(storage.State{Replicated: true, HasTopics: true, KeepFromIndex: n.catalog.KeepFromIndex()}))
}

// addClockEntry appends a clock entry. The log may be cleaned up to index clean, and tombstones up to index tombstones
// may go.
func (n *node) addClockEntry(clean, tombstones uint64) {
	n.grant(clean, watermark.NewPerTopic(tombstones))
}

// grant is like mark with a limit for each topic.
func (n *node) grant(clean uint64, tombstones watermark.PerTopic) {
	n.t.Helper()
	grant := watermark.Grant{CleanableUpTo: clean, TombstoneLimit: tombstones}
	n.append(storage.KindControl, catalog.ClockEntry{Earliest: n.now, Latest: n.now, Grant: grant}.Encode())
	n.saveAll()
}

// compactedTo returns the ceiling of entries that are compacted up to an index.
func compactedTo(index uint64) watermark.Ceiling {
	return watermark.NewCeiling(watermark.NewPerTopic(index))
}

// saveAll pretends that the node has saved every raise and every compaction, so that only the cleaner's own progress
// keeps tombstones.
func (n *node) saveAll() {
	s := n.catalog.Reader().SavedCleaningState()
	s.UsedLimitVersion = math.MaxUint64
	s.CompactedUpTo = watermark.NewPerTopic(math.MaxUint64)
	n.catalog.SetSavedCleaningState(s)
}

// part is a batch of a partition.
type part struct {
	partition uint32
	records   []storage.Record
	codec     batch.Codec
	encoded   []byte // the batch, unless body should encode the records
}

// body returns the body of an entry with batches at the ends of their partitions.
func (n *node) body(parts ...part) []byte {
	n.t.Helper()
	rows := make([]batch.Row, len(parts))
	var bodies []byte
	ends := map[uint32]uint64{}
	for i, p := range parts {
		at := len(bodies)
		bodies = append(bodies, p.encoded...)
		var err error
		if p.encoded == nil {
			bodies, err = batch.AppendCompressed(bodies, p.records, 1, p.codec)
			require.NoError(n.t, err)
		}
		end, ok := ends[p.partition]
		if !ok {
			end, err = n.catalog.EndOffset(p.partition)
			require.NoError(n.t, err)
		}
		b := bodies[at:]
		count := uint32(len(p.records))
		rows[i] = batch.Row{
			Partition: p.partition, Count: count, Offset: end, Length: uint32(len(b)), Checksum: batch.Checksum(b),
		}
		ends[p.partition] = end + uint64(len(p.records))
	}
	return append(batch.AppendTable(nil, rows), bodies...)
}

// settle waits until the log has sealed its segments.
func (n *node) settle() {
	if ex, ok := n.o.Executor.(*executor.Manual); ok {
		ex.Advance(0)
		return
	}
	for len(n.log.Sealed()) < n.log.Metrics().Segments-1 {
		time.Sleep(time.Millisecond)
	}
}
