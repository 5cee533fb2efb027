package cleaner

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// A batch that begins before the log start offset counts as dead without being read, as long as at most a third of its
// segment is dead. If rounding turned exactly a third into more, the cleaner would rewrite the segment forever, because
// the batch is in fact live. (Found by the simulator, seed 1227025063.)
func TestRoundingDoesNotMakeSegmentDirty(t *testing.T) {
	for valueBytes := range 24 { // so that some sizes of the segment are no multiple of three
		n, _ := testNode(t)
		var parts []part
		for _, number := range n.change(catalog.Create, "a", 3) {
			parts = append(parts, part{
				partition: number, records: []storage.Record{{}, {Value: make([]byte, valueBytes)}},
			})
		}
		n.append(storage.KindBatches, n.body(parts...))
		last, err := n.log.Roll()
		require.NoError(t, err)
		n.append(storage.KindControl, catalog.EncodeStarts([]catalog.Start{{Partition: 1, Offset: 1}}))
		n.allow(0)
		require.NoError(t, n.log.Clean(0, last, func(_ uint64, _ batch.Row, body []byte) ([]byte, error) { return body, nil }))

		c := New(Options{Log: n.log, Catalog: n.catalog.Reader(), SegmentBytes: storage.MinSegmentBytes})
		require.NoError(t, c.inventory.scan())
		segments, err := c.inventory.segments(last)
		require.NoError(t, err)
		require.InDelta(t, segments[0].Bytes/3, segments[0].removableBytes, 1)
		from, to := chooseSegments(segments, storage.MinSegmentBytes, false)
		require.Equal(t, from, to, "the cleaner has chosen %+v", segments[0])
		require.NoError(t, n.log.Close())
	}
}
