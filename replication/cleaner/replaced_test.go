package cleaner

import (
	"math"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/storage"
)

// The tests in this file require that Compacted passes a tombstone only when the older record of its key is gone.

// deletedKey returns a node with a record and its tombstone in different segments, and the indexes of both.
func deletedKey(t *testing.T) (n *node, partition uint32, old, tombstone uint64) {
	n, _ = testNode(t)
	t.Cleanup(func() { require.NoError(t, n.log.Close()) })
	partition = n.change(catalog.Create, "t", 1, compact)[0]
	old, tombstone = n.put(partition, "k", []byte("v")), n.put(partition, "k", nil)
	return n, partition, old, tombstone
}

// TestReplacedAhead repairs a log with entries of a node that has compacted more. That says nothing about the other entries.
func TestReplacedAhead(t *testing.T) {
	n, partition, _, tombstone := deletedKey(t)
	sender := n.log.LastPlace().Index
	n.fill(0, 100, 1)
	n.allow(0)
	c := n.smallCleaner(nil)
	c.Replaced(sender + 1)
	require.NoError(t, c.Run())
	require.Greater(t, c.Compacted().Index, tombstone)
	require.Equal(t, 1, n.keys(partition)["k"])
}

// TestReplacedAfterLook brings an old record back into a segment in which the cleaner has found no compacted topic.
func TestReplacedAfterLook(t *testing.T) {
	n, partition, old, tombstone := deletedKey(t)
	n.allow(0)
	stored, lease, err := n.log.ReadStored(0, n.log.Sealed()[0].Last.Index, math.MaxInt)
	require.NoError(t, err)
	stored.Bytes = slices.Clone(stored.Bytes)
	lease.Release()
	c := n.smallCleaner(nil)
	require.NoError(t, c.Run())
	require.Equal(t, 1, n.keys(partition)["k"])

	w, s, err := n.log.Replace(old)
	require.NoError(t, err)
	require.NoError(t, w.Add(&stored))
	require.NoError(t, w.Finish(s.Last))
	c.Replaced(s.Last.Index + 1)
	require.NoError(t, c.compact(c.limit())) // as in a call of Run that has begun before
	require.Greater(t, c.Compacted().Index, tombstone)
	require.Equal(t, 1, n.keys(partition)["k"])
}

// TestCatalogResetInRun empties the catalog while the cleaner runs, as a node does when it begins to copy the log.
func TestCatalogResetInRun(t *testing.T) {
	for name, hook := range map[string]func(o *Options, reset func()){
		"before it looks at the segments": func(o *Options, reset func()) {
			o.Free = func() (int64, int64) { reset(); return 1, 1 }
		},
		"in a compaction": func(o *Options, reset func()) {
			o.Pace = func(int) error { reset(); return nil }
		},
	} {
		t.Run(name, func(t *testing.T) {
			n, partition, _, tombstone := deletedKey(t)
			n.fill(partition, 1500, 15_000)
			n.allow(0)
			o := Options{Log: n.log, Catalog: n.catalog, SegmentBytes: storage.MinSegmentBytes}
			hook(&o, func() { n.catalog.Reset(n.log.LastPlace()) })
			c := New(o)
			require.NoError(t, c.Run())
			require.Equal(t, 2, n.keys(partition)["k"])
			require.Less(t, c.Compacted().Index, tombstone)
		})
	}
}
