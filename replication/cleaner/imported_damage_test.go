package cleaner

import (
	"path"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/inspect"
)

// indexWithDamage seals the active segment, damages the batch of one entry, and makes the log rebuild its partition
// index, which then has no timestamp for this batch. It returns the undamaged entry.
func (n *node) indexWithDamage(index uint64) storage.Entry {
	_, err := n.log.Roll()
	require.NoError(n.t, err)
	n.checkpoint()
	n.settle()
	require.NoError(n.t, n.log.Close())

	var found inspect.EntryItem
	require.NoError(n.t, inspect.Walk(n.o.FS, n.dir, inspect.Options{}, func(item inspect.Item) error {
		if e, ok := item.(*inspect.EntryItem); ok && e.Entry.Index == index {
			found = *e
			found.Entry.Body = slices.Clone(e.Entry.Body)
		}
		return nil
	}))
	f, err := n.o.FS.Open(found.Path, true)
	require.NoError(n.t, err)
	_, err = f.WriteAt([]byte{1}, found.Position+found.Size-50) // in the value of the record
	require.NoError(n.t, err)
	require.NoError(n.t, f.Close())
	require.NoError(n.t, n.o.FS.Remove(strings.TrimSuffix(found.Path, path.Ext(found.Path))+".partitions"))

	n.log, err = storage.Open(n.dir, n.o)
	require.NoError(n.t, err)
	require.NoError(n.t, n.log.Commit(n.log.LastPosition().Index))
	require.NoError(n.t, n.log.VisitBatchSizes(index, func(uint32, uint64, int) {}))
	return found.Entry
}

// An unknown timestamp in the partition index is no reason to expire records, and after the repair it is no reason to
// keep them. (Found by the simulator, seed 77102238.)
func TestExpiryOfImportedBatchThatWasIndexedWithDamage(t *testing.T) {
	for name, test := range map[string]struct {
		stamp    int64 // of both imported batches
		other    int64 // of another topic's record in the same segment
		repaired bool
		expired  int
	}{
		"no timestamp, damaged":   {stamp: noStamp, other: oldStamp},
		"no timestamp, repaired":  {stamp: noStamp, other: oldStamp, repaired: true},
		"old timestamp, damaged":  {stamp: oldStamp, other: youngStamp},
		"old timestamp, repaired": {stamp: oldStamp, other: youngStamp, repaired: true, expired: 2},
	} {
		t.Run(name, func(t *testing.T) {
			n, _ := importingNode(t, 0, []int64{test.stamp, test.stamp})
			first := n.log.LastPosition().Index - 1
			other := n.change(catalog.Create, "b", 1)[0]
			n.append(storage.KindBatches,
				n.body(part{partition: other, records: []storage.Record{{Timestamp: test.other}}}))
			n.finishImport()
			entry := n.indexWithDamage(first)
			if test.repaired {
				require.NoError(t, n.log.Repair(first, []storage.Entry{entry}))
			}
			c := New(Options{Log: n.log, Catalog: n.catalog.Reader(), SegmentBytes: storage.MinSegmentBytes})
			require.Equal(t, test.expired, expiredBatches(n.startOf(c.Expired(n.now))))
		})
	}
}
