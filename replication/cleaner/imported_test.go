package cleaner

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/repository"
)

// These timestamps are relative to the first time of a node, and a retention of 100 s.
const (
	oldStamp, youngStamp = 1, 950_000
	noStamp              = -1
	noRecord             = -2 // stands for an empty batch
)

// importingNode returns a node that is importing partition 1. Batch i is at offset first+10*i, and has one record with
// stamps[i].
func importingNode(t *testing.T, first uint64, stamps []int64, settings ...catalog.SettingValue) (*node, *Cleaner) {
	n, _ := testNode(t)
	t.Cleanup(func() { require.NoError(t, n.log.Close()) })
	settings = append(settings, valueOf(catalog.RetentionMillis, 100_000))
	n.changeImport(catalog.Change{Op: catalog.Create, Partitions: 1, Source: "s", Settings: settings})
	for i, stamp := range stamps {
		n.appendAt(first+10*uint64(i), stamp)
	}
	return n, New(Options{Log: n.log, Catalog: n.catalog.Reader(), SegmentBytes: storage.MinSegmentBytes})
}

func (n *node) changeImport(ch catalog.Change) {
	ch.Name, ch.Import, ch.LogEnd = "a", true, n.log.LastPosition().Offset
	body, errs := n.catalog.Change([]catalog.Change{ch})
	require.NoError(n.t, errs[0])
	n.append(storage.KindControl, body)
}

func (n *node) finishImport() { n.changeImport(catalog.Change{Op: catalog.Alter}) }

func (n *node) appendAt(offset uint64, stamp int64) {
	body := batch.Empty()
	if stamp != noRecord {
		body = batch.Append(nil, []batch.Record{{Timestamp: stamp, Value: make([]byte, 100)}}, 0)
	}
	row := batch.Row{Partition: 1, Count: 1, Offset: offset, Length: uint32(len(body)), Checksum: batch.Checksum(body)}
	n.append(storage.KindBatches, append(batch.AppendTable(nil, []batch.Row{row}), body...))
}

// expiredBatches returns the number of batches of importingNode that are before a start.
func expiredBatches(start uint64) int { return int(start+9) / 10 }

func TestImportedRecordsExpireByTimestamp(t *testing.T) {
	for _, test := range []struct {
		stamps []int64
		want   int
	}{
		{[]int64{oldStamp, oldStamp}, 2},
		{[]int64{oldStamp, youngStamp, oldStamp}, 1},
		{[]int64{noRecord, oldStamp, youngStamp}, 2},
		{[]int64{noStamp, noStamp}, 0},
		{[]int64{noStamp, youngStamp}, 0},
		{[]int64{noStamp, oldStamp, youngStamp}, 2},
		{[]int64{oldStamp, noStamp, noStamp}, 1},
		{[]int64{oldStamp, noStamp, youngStamp}, 1},
	} {
		n, c := importingNode(t, 0, test.stamps)
		require.Zero(t, n.startOf(c.Expired(n.now)), "%v while importing", test.stamps)
		n.finishImport()
		require.Equal(t, test.want, expiredBatches(n.startOf(c.Expired(n.now))), test.stamps)
	}
}

func TestLaterRecordsIgnoreTheirTimestamps(t *testing.T) {
	n, c := importingNode(t, 0, []int64{oldStamp, youngStamp}, valueOf(catalog.RetentionBytes, 1000))
	n.finishImport()
	n.appendAt(11, oldStamp)
	require.EqualValues(t, 10, n.startOf(c.Expired(youngStamp+100_000)))
	require.EqualValues(t, 11, n.startOf(c.Expired(youngStamp+110_000)))
}

func TestRetentionWaitsForTheImport(t *testing.T) {
	n, c := importingNode(t, 0, []int64{noStamp, noStamp}, valueOf(catalog.RetentionBytes, 1))
	n.addClockEntry(0, 0)
	require.Zero(t, n.startOf(c.Expired(n.now+1e9)))
	n.finishImport()
	require.EqualValues(t, 11, n.startOf(c.Expired(n.now+1e9)))
}

// A group that moves in with the topic may not have read its tombstones yet.
func TestTombstonesWaitForTheImport(t *testing.T) {
	n, c := importingNode(t, 0, nil, compact, valueOf(catalog.DeleteRetentionMillis, 100_000))
	n.append(storage.KindBatches,
		n.body(part{partition: 1, records: []storage.Record{{Timestamp: 1, Key: []byte("k")}}}))
	keptAfter := func(millis int64) bool {
		for range 3 { // compact, raise the limit for tombstones, and remove them
			n.fill(0, 20, 1)
			n.allow(c.Progress().CompactedUpTo.Of(1))
			require.NoError(t, c.Run())
			n.now += millis / 3
		}
		_, _, found, err := n.log.Locate(1, 0)
		require.NoError(t, err)
		return found
	}
	require.True(t, keptAfter(1e6), "while importing")
	n.finishImport()
	require.True(t, keptAfter(30_000), "soon after the finish")
	require.False(t, keptAfter(1e6))
}

func TestImportedObjectsExpireByTimestamp(t *testing.T) {
	for stamp, want := range map[int64]int{oldStamp: 1, youngStamp: 0, noStamp: 0} {
		n, c := importingNode(t, 0, []int64{stamp, oldStamp}, valueOf(catalog.RemoteStorage, true),
			valueOf(catalog.LocalRetentionMillis, 100_000))
		if stamp == oldStamp {
			require.EqualValues(t, 11, n.startOf(c.ExpiredLocally(n.now)), "the local retention does not wait")
		}
		body, err := n.catalog.Encode(catalog.RecordObject(catalog.Object{Index: 2, Tiered: repository.Tiered{
			TieredID: repository.TieredID{Partition: 1}, BatchBounds: repository.BatchBounds{End: 1, GlobalEnd: 1, MaxTime: stamp}, Size: 100, Blocks: 1,
		}}), catalog.Leader{})
		require.NoError(t, err)
		n.append(storage.KindControl, body)
		require.Zero(t, n.startOf(c.Expired(n.now)))
		n.finishImport()
		require.Equal(t, want, expiredBatches(n.startOf(c.Expired(n.now))), "timestamp %d", stamp)
	}
}

// An empty batch is no reason to rewrite a segment, but does not survive that.
func TestEmptyBatchesAreCleaned(t *testing.T) {
	n, c := importingNode(t, 0, nil)
	other := n.change(catalog.Create, "b", 1)[0]
	for i := range uint64(100) {
		n.appendAt(10*i, noRecord)
		n.fill(other, 1, 1)
	}
	n.change(catalog.Delete, "b", 0)
	n.allow(0)
	require.NoError(t, c.Run())
	first, _, found, err := n.log.Locate(1, 0)
	require.NoError(t, err)
	require.True(t, !found || first > 0)
	u, err := n.catalog.Reader().Usage(1)
	require.NoError(t, err)
	require.EqualValues(t, 991, u.End)
}

func TestSizeAfterALargeGap(t *testing.T) {
	n, c := importingNode(t, 1e12, []int64{oldStamp, oldStamp})
	n.append(storage.KindControl, catalog.EncodeStarts([]catalog.Start{{Partition: 1, Offset: 1e12}}))
	u, err := n.catalog.Reader().Usage(1)
	require.NoError(t, err)
	require.Equal(t, u.Bytes, c.Size(1, u))
	u.Start = u.End
	require.Zero(t, c.Size(1, u))
}
