package cleaner

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/executor"
	"github.com/zue-log/zue/storage/vfs"
)

var compact = catalog.SettingValue{Setting: catalog.CleanupPolicy, Value: "compact"}

// testNode returns a node whose log is in memory.
func testNode(t *testing.T) (*node, *vfs.Mem) {
	disk := vfs.NewMem()
	return newNode(t, "d", storage.Options{FS: disk, Executor: executor.NewManual(time.Unix(1, 0)), SegmentBytes: storage.MinSegmentBytes}), disk
}

// fill appends n batches of 10 records of 100 bytes, with the given number of different keys.
func (n *node) fill(partition uint32, batches, keys int) {
	n.t.Helper()
	for i := range batches {
		p := part{partition: partition}
		for k := range 10 {
			p.records = append(p.records,
				storage.Record{Timestamp: 1, Key: fmt.Appendf(nil, "%d", (i*10+k)%keys), Value: make([]byte, 100)})
		}
		n.append(storage.KindBatches, n.body(p))
	}
}

// allow lets the cleaner clean everything before now.
func (n *node) allow(tombstones uint64) {
	n.t.Helper()
	n.checkpoint()
	n.settle()
	n.addClockEntry(n.catalog.KeepFromIndex()-1, tombstones)
}

// sealedBytes returns the size of the segments that could be cleaned.
func (n *node) sealedBytes() (size int64) {
	for _, s := range n.log.Sealed() {
		size += s.Bytes
	}
	return size
}

// TestBeginning removes a log whose records have all expired, and keeps a batch that is partly before its start.
func TestBeginning(t *testing.T) {
	n, _ := testNode(t)
	n.fill(0, 100, 10)
	n.allow(0)
	c := New(Options{Log: n.log, Catalog: n.catalog.Reader(), SegmentBytes: storage.MinSegmentBytes})
	before := n.log.Metrics().Segments
	require.NoError(t, c.Run())
	require.Equal(t, before, n.log.Metrics().Segments)
	live, dead := c.Usage()
	require.Zero(t, dead)
	require.Equal(t, n.log.Metrics().EntryBytes, live)

	n.append(storage.KindControl, catalog.EncodeStarts([]catalog.Start{{Partition: 0, Offset: 495}}))
	require.NoError(t, c.Run())
	got, lease, err := n.log.ReadPartition(nil, 0, 0, 1000, storage.Limit{})
	require.NoError(t, err)
	require.LessOrEqual(t, got[0].Offset, uint64(490))
	require.Greater(t, got[0].Offset, uint64(300))
	lease.Release()
	require.Less(t, n.log.Metrics().Segments, before)

	n.append(storage.KindControl, catalog.EncodeStarts([]catalog.Start{{Partition: 0, Offset: 1000}}))
	require.NoError(t, c.Run())
	require.LessOrEqual(t, len(n.log.Sealed()), 1)
	require.NoError(t, n.log.Close())
}

// TestEnabled enables compaction for an existing topic, also in the middle of a compaction.
func TestEnabled(t *testing.T) {
	n, _ := testNode(t)
	one := n.change(catalog.Create, "one", 1, compact)[0]
	two := n.change(catalog.Create, "two", 1)[0]
	for range 100 {
		n.fill(two, 5, 10)
		n.fill(one, 5, 10)
	}
	n.allow(0)
	var during func()
	c := New(Options{Log: n.log, Catalog: n.catalog.Reader(), SegmentBytes: storage.MinSegmentBytes, Pace: func(int) error {
		if during != nil {
			during()
			during = nil
		}
		return nil
	}})
	during = func() { n.change(catalog.Alter, "two", 0, compact) }
	require.NoError(t, c.Run())
	require.Nil(t, during)
	require.NoError(t, c.Run())
	require.Positive(t, c.Progress().CompactedUpTo.Of(1))
	require.Less(t, n.sealedBytes(), int64(storage.MinSegmentBytes))
	require.NoError(t, n.log.Close())
}

// TestDamage cleans the other segments if one is damaged.
func TestDamage(t *testing.T) {
	n, disk := testNode(t)
	partition := n.change(catalog.Create, "t", 1, compact)[0]
	n.fill(partition, 200, 10)
	n.allow(0)
	sealed := n.log.Sealed()
	require.Greater(t, len(sealed), 6)
	s := sealed[len(sealed)/2]
	f, err := disk.Open(fmt.Sprintf("d/%020d.log", s.StartLogPos.Index+1), true)
	require.NoError(t, err)
	_, err = f.WriteAt([]byte("damage"), s.Bytes/2)
	require.NoError(t, err)
	require.NoError(t, f.Close())

	c := New(Options{Log: n.log, Catalog: n.catalog.Reader(), SegmentBytes: storage.MinSegmentBytes})
	var reported error
	c.opts.Damaged = func(e *storage.CorruptionError) { reported = e }
	require.ErrorIs(t, c.Run(), storage.ErrCorrupt)
	require.ErrorIs(t, reported, storage.ErrCorrupt)
	require.Equal(t, s.StartLogPos.Index, c.Progress().CompactedUpTo.Of(1))
	require.Less(t, n.sealedBytes(), s.Bytes+3000)
	require.NoError(t, n.log.Close())
}

// TestUrgent cleans a little if disk space is short.
func TestUrgent(t *testing.T) {
	n, _ := testNode(t)
	other := n.change(catalog.Create, "t", 1)[0]
	for range 50 {
		n.fill(0, 5, 1)
		n.fill(other, 1, 1)
	}
	n.append(storage.KindControl, catalog.EncodeStarts([]catalog.Start{{Partition: other, Offset: 500}}))
	n.allow(0)
	little := false
	c := New(Options{
		Log:          n.log,
		Catalog:      n.catalog.Reader(),
		SegmentBytes: storage.MinSegmentBytes,
		Free:         func() (int64, bool) { return 1 << 30, little },
	})
	require.NoError(t, c.Run())
	_, dead := c.Usage()
	require.Positive(t, dead)
	before := n.sealedBytes()
	little = true
	require.NoError(t, c.Run())
	_, dead = c.Usage()
	require.Less(t, dead, before/20)
	require.Less(t, n.sealedBytes(), before*9/10)
	require.NoError(t, n.log.Close())
}

// tightDisk refuses writes beyond the first free bytes of a new file. If free is 0, it refuses none.
type tightDisk struct {
	vfs.FS
	free int64
}

type tightFile struct {
	vfs.File
	limit int64
}

func (d *tightDisk) Create(name string) (vfs.File, error) {
	f, err := d.FS.Create(name)
	if err != nil || d.free == 0 {
		return f, err
	}
	return tightFile{f, d.free}, nil
}

func (f tightFile) WriteAt(p []byte, off int64) (int, error) {
	if off+int64(len(p)) > f.limit {
		return 0, syscall.ENOSPC
	}
	return f.File.WriteAt(p, off)
}

// The disk has space for the live records of one segment, but not for a whole merged segment.
func TestLessFreeThanASegment(t *testing.T) {
	disk := &tightDisk{FS: vfs.NewMem()}
	n := newNode(t, "d",
		storage.Options{FS: disk, Executor: executor.NewManual(time.Unix(1, 0)), SegmentBytes: storage.MinSegmentBytes})
	other := n.change(catalog.Create, "t", 1)[0]
	for range 200 {
		n.fill(0, 1, 1)
		n.fill(other, 2, 1)
	}
	n.append(storage.KindControl, catalog.EncodeStarts([]catalog.Start{{Partition: other, Offset: 4000}}))
	n.allow(0)
	before := n.sealedBytes()
	disk.free = storage.MinSegmentBytes / 2
	c := New(Options{
		Log:          n.log,
		Catalog:      n.catalog.Reader(),
		SegmentBytes: storage.MinSegmentBytes,
		Free:         func() (int64, bool) { return disk.free, true },
	})
	require.NoError(t, c.Run())
	require.Less(t, n.sealedBytes(), before/2)
	require.NoError(t, n.log.Close())
}

// TestUnreadableSegment cannot even count the batches of a segment. It may have any key, so compaction ends before it.
func TestUnreadableSegment(t *testing.T) {
	n, disk := testNode(t)
	partition := n.change(catalog.Create, "t", 1, compact)[0]
	n.fill(partition, 200, 10)
	n.allow(0)
	s := n.log.Sealed()[3]
	require.NoError(t, n.log.Close())
	name := fmt.Sprintf("d/%020d", s.StartLogPos.Index+1)
	require.NoError(t, disk.Remove(name+".partitions"))
	f, err := disk.Open(name+".log", true)
	require.NoError(t, err)
	_, err = f.WriteAt(make([]byte, 2000), s.Bytes/2)
	require.NoError(t, err)
	require.NoError(t, f.Close())
	log, err := storage.Open("d", n.o)
	require.NoError(t, err)
	require.NoError(t, log.Commit(log.LastPosition().Index))

	c := New(Options{Log: log, Catalog: n.catalog.Reader(), SegmentBytes: storage.MinSegmentBytes})
	require.ErrorIs(t, c.Run(), storage.ErrCorrupt)
	require.Equal(t, s.StartLogPos.Index, c.Progress().CompactedUpTo.Of(1))
	require.NoError(t, log.Close())
}

// A node that is below the cluster's limit for tombstones repeats a failed compaction, but not in each run.
func TestFailedCompactionIsRepeated(t *testing.T) {
	d := newTimed(t)
	p := d.change(catalog.Create, "t", 1, compact)[0]
	d.node.put(p, "k", []byte("INTACT"))
	d.allow(d.node.put(p, "k", nil))
	d.overwrite("INTACT", "BROKEN")
	var attempts []int
	for run := range 2*retryRuns + 1 {
		if d.c.Run() != nil {
			attempts = append(attempts, run)
		}
	}
	require.Equal(t, []int{0, retryRuns, 2 * retryRuns}, attempts)
}

// A server stops its cleaner with an error of Pace. Wherever that happens, Run must return it at once, and lose no
// record.
func TestStopAtEachStep(t *testing.T) {
	errStop := errors.New("stop")
	for stopAt, finished := 1, false; !finished; stopAt++ {
		d := newTimed(t)
		p, trimmed := d.change(catalog.Create, "t", 1, compact)[0], d.change(catalog.Create, "trimmed", 1)[0]
		for i := range 3 {
			d.append(storage.KindBatches, d.body(numbered(p, "%d", i, i+2), numbered(trimmed, "%d", 0, 2)))
			d.put(0, "k", string(make([]byte, storage.MinSegmentBytes)))
		}
		d.begin(0, "k", secret)
		d.appendEncoded(0, marker(catalog.Abort))
		d.put(0, "k", string(make([]byte, storage.MinSegmentBytes)))
		d.trim(trimmed, 3)
		d.allow(0)
		calls := 0
		d.c.unpaced = 1 << 20
		d.c.opts.Pace = func(int) error {
			d.c.unpaced = 1 << 20 // so that each step calls Pace
			calls++
			if calls == stopAt {
				return errStop
			}
			return nil
		}
		err := d.c.Run()
		finished = calls < stopAt
		if !finished {
			require.ErrorIs(t, err, errStop, stopAt)
			require.LessOrEqual(t, calls, stopAt+1, "only the batch at hand may be finished")
		}
		live, dead := d.c.Usage()
		require.GreaterOrEqual(t, live+dead, d.sealedBytes(), "segments that were just rewritten count, too")

		d.c.opts.Pace = nil
		require.NoError(t, d.c.Run())
		require.Equal(t, map[string]int{"0": 1, "1": 1, "2": 1, "3": 1}, d.keys(p))
		require.False(t, d.has(secret))
	}
}

// A compaction needs memory only for the compacted topics, although the segments also have batches of others.
func TestCompactionIgnoresOtherTopics(t *testing.T) {
	n, partition, _, _ := deletedKey(t)
	n.allow(0)
	c := n.smallCleaner(nil)
	require.NoError(t, c.Run())
	segments, err := c.inventory.segments(c.cleanableIndex())
	require.NoError(t, err)
	work := c.compactor.newCompaction(c.cleanableIndex(), allClasses)
	require.NoError(t, work.run(segments, nil))
	require.Equal(t, []uint32{partition}, slices.Collect(maps.Keys(work.topics)))
}

func TestCompactedBatchStaysCompressed(t *testing.T) {
	n, partition, _, _ := deletedKey(t)
	compressed := numbered(partition, "%0100d", 0, 50)
	compressed.codec = batch.CodecGzip
	n.append(storage.KindBatches, n.body(compressed))
	replaced := string(compressed.records[0].Key)
	n.put(partition, replaced, []byte("new"))
	n.allow(0)
	require.NoError(t, n.smallCleaner(nil).Run())
	require.Equal(t, 1, n.keys(partition)[replaced])
	found, lease, err := n.log.ReadPartition(nil, partition, 3, 4, storage.Limit{})
	require.NoError(t, err)
	defer lease.Release()
	require.True(t, isCompressed(found[0].Body))
}
