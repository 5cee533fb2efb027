package cleaner

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/watermark"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/repository"
)

func valueOf(s catalog.Setting, value any) catalog.SettingValue {
	return catalog.SettingValue{Setting: s, Value: fmt.Sprint(value)}
}

// tieredNode returns a node whose partition 1 has 1000 records in batches of the returned length. The first 600 are
// also in three objects. Each 100 records are followed by a clock entry, a second after the previous one.
func tieredNode(t *testing.T) (n *node, c *Cleaner, batchBytes int64) {
	n, _ = testNode(t)
	t.Cleanup(func() { require.NoError(t, n.log.Close()) })
	n.change(catalog.Create, "a", 1, valueOf(catalog.RemoteStorage, true))
	var indexes []uint64
	for range 10 {
		n.fill(1, 10, 1)
		indexes, n.now = append(indexes, n.log.LastPosition().Index), n.now+1000
		n.addClockEntry(0, 0)
	}
	u, _ := n.catalog.Reader().Usage(1)
	batchBytes = int64(u.Bytes / 100)
	for i := range uint64(3) {
		body, err := n.catalog.Encode(catalog.RecordObject(catalog.Object{Index: indexes[2*i+1], Tiered: repository.Tiered{
			TieredID: repository.TieredID{Partition: 1, First: 200 * i}, BatchBounds: repository.BatchBounds{End: 200*i + 200}, Size: 20 * batchBytes, Blocks: 1,
		}}), catalog.Leader{})
		require.NoError(t, err)
		n.append(storage.KindControl, body)
	}
	n.allow(0)
	return n, New(Options{Log: n.log, Catalog: n.catalog.Reader(), SegmentBytes: storage.MinSegmentBytes}), batchBytes
}

// removeTiered saves tiered, cleans the log, and returns the first offset that it still has of partition 1.
func (n *node) removeTiered(c *Cleaner, tiered uint64) uint64 {
	n.catalog.SetSavedCleaningState(watermark.State{TieredUpTo: tiered})
	require.NoError(n.t, c.Run())
	first, _, _, err := n.log.Locate(1, 0)
	require.NoError(n.t, err)
	return first
}

// startOf returns the new start of partition 1, or 0.
func (n *node) startOf(starts []catalog.Start, err error) uint64 {
	require.NoError(n.t, err)
	if len(starts) == 0 {
		return 0
	}
	require.Equal(n.t, []catalog.Start{{Partition: 1, Offset: starts[0].Offset}}, starts)
	return starts[0].Offset
}

func TestTieredBatchesLeave(t *testing.T) {
	n, c, _ := tieredNode(t)
	require.Zero(t, n.removeTiered(c, 0), "the node has not saved tiered")
	first := n.removeTiered(c, n.catalog.Reader().Watermarks().LastUploadIndex)
	require.Greater(t, first, uint64(400))
	require.LessOrEqual(t, first, uint64(600))
}

func TestObjectsExpireBySize(t *testing.T) {
	for _, cleaned := range []bool{false, true} {
		n, c, batchBytes := tieredNode(t)
		if cleaned {
			n.removeTiered(c, n.catalog.Reader().Watermarks().LastUploadIndex)
		}
		for batches := range int64(105) {
			n.change(catalog.Alter, "a", 0, valueOf(catalog.RetentionBytes, (batches+1)*batchBytes))
			want := uint64(max(990-10*batches, 0))
			if want < 600 {
				want -= want % 200 // whole objects
			}
			require.Equal(t, want, n.startOf(c.Expired(n.now)), "%d batches", batches+1)
		}
	}
}

func TestObjectsExpireByTime(t *testing.T) {
	n, c, _ := tieredNode(t)
	local := n.removeTiered(c, n.catalog.Reader().Watermarks().LastUploadIndex)
	require.Zero(t, n.startOf(c.Expired(n.now+1e9)), "no retention")
	n.change(catalog.Alter, "a", 0, valueOf(catalog.RetentionMillis, 10_000))
	for seconds := range uint64(11) {
		start, expired := n.startOf(c.Expired(n.now+1000*int64(seconds))), 100*seconds
		require.LessOrEqual(t, start, expired)
		if expired <= local {
			expired -= expired % 200 // whole objects
		}
		require.GreaterOrEqual(t, start, expired)
	}
}

func TestDisabledTieringDropsObjects(t *testing.T) {
	n, c, _ := tieredNode(t)
	n.change(catalog.Alter, "a", 0, valueOf(catalog.RemoteDeleteOnDisable, true))
	require.Zero(t, n.startOf(c.Expired(n.now)))
	n.change(catalog.Alter, "a", 0, valueOf(catalog.RemoteStorage, false))
	require.EqualValues(t, 600, n.startOf(c.Expired(n.now)))
}

func TestLeaving(t *testing.T) {
	n, c, batchBytes := tieredNode(t)
	n.removeTiered(c, n.catalog.Reader().Watermarks().LastUploadIndex)
	for _, test := range []struct{ millis, bytes, want int64 }{
		{-2, -2, 0}, {3000, -2, 700}, {5000, -2, 0}, {-2, 15 * batchBytes, 850}, {-2, 50 * batchBytes, 0}, {1000, 15 * batchBytes, 900},
	} {
		n.change(catalog.Alter, "a", 0, valueOf(catalog.LocalRetentionMillis, test.millis),
			valueOf(catalog.LocalRetentionBytes, test.bytes))
		for range 2 { // the result stays until an object has the records
			require.EqualValues(t, test.want, n.startOf(c.ExpiredLocally(n.now)), "%+v", test)
		}
		require.Zero(t, n.startOf(c.Expired(n.now)), "the local retention removes no records")
	}
}

// If aborted batches have left a gap at the local log start offset, the batch before it must count only as a part of
// its object.
func TestGapAtLocalStart(t *testing.T) {
	n, c, batchBytes := tieredNode(t)
	for _, s := range n.log.Sealed()[:7] {
		require.NoError(t, n.log.Clean(s.StartLogPos.Index, s.EndLogPos.Index, func(_ uint64, row batch.Row, body []byte) ([]byte, error) {
			if row.Offset == 600 {
				return nil, nil
			}
			return body, nil
		}))
	}
	n.change(catalog.Alter, "a", 0, valueOf(catalog.RetentionBytes, 40*batchBytes))
	require.EqualValues(t, 400, n.startOf(c.Expired(n.now)), "the log has only 39 batches after the objects")
}

// After a restart, the log may be missing batches whose objects the catalog does not know yet. Sizes would then be
// wrong.
func TestRetentionWaitsForObjects(t *testing.T) {
	n, c, batchBytes := tieredNode(t)
	n.change(catalog.Alter, "a", 0, valueOf(catalog.LocalRetentionBytes, batchBytes))
	n.catalog.SetSavedCleaningState(watermark.State{TieredUpTo: n.catalog.NextIndex()})
	_, err := c.ExpiredLocally(n.now)
	require.ErrorIs(t, err, catalog.ErrStillLoading)
	_, err = c.Expired(n.now)
	require.ErrorIs(t, err, catalog.ErrStillLoading)
}
