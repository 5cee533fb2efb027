package cleaner

import (
	"errors"
	"math"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/watermark"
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

// TestReplacedAfterLook brings an old record back into a segment in which the cleaner has found no compacted topic.
func TestReplacedAfterLook(t *testing.T) {
	n, partition, old, tombstone := deletedKey(t)
	n.allow(0)
	stored, lease, err := n.log.ReadStored(0, n.log.Sealed()[0].EndLogPos.Index, math.MaxInt)
	require.NoError(t, err)
	stored.Bytes = slices.Clone(stored.Bytes)
	lease.Release()
	c := n.smallCleaner(nil)
	require.NoError(t, c.Run())
	require.Equal(t, 1, n.keys(partition)["k"])

	w, s, err := n.log.Replace(old)
	require.NoError(t, err)
	require.NoError(t, w.Add(&stored))
	require.NoError(t, w.Finish(s.EndLogPos))
	c.NoteEntriesReplaced(compactedTo(s.EndLogPos.Index))
	require.NoError(t, c.compactor.compact(c.cleanableIndex())) // as in a call of Run that has begun before
	require.Less(t, c.Progress().CompactedUpTo.Of(1), tombstone)
	require.NoError(t, c.Run())
	require.Greater(t, c.Progress().CompactedUpTo.Of(1), tombstone)
	require.Equal(t, 1, n.keys(partition)["k"])
}

// TestCatalogResetInRun empties the catalog while the cleaner runs, as a node does when it begins to copy the log.
func TestCatalogResetInRun(t *testing.T) {
	for name, hook := range map[string]func(o *Options, reset func()){
		"before it looks at the segments": func(o *Options, reset func()) {
			o.Free = func() (int64, bool) { reset(); return 1 << 30, false }
		},
		"in a compaction": func(o *Options, reset func()) {
			o.Pace = func(int) error { reset(); return nil }
		},
	} {
		t.Run(name, func(t *testing.T) {
			n, partition, _, tombstone := deletedKey(t)
			n.fill(partition, 1500, 15_000)
			n.allow(0)
			o := Options{Log: n.log, Catalog: n.catalog.Reader(), SegmentBytes: storage.MinSegmentBytes}
			hook(&o, func() { n.catalog.Reset(n.log.LastPosition()) })
			c := New(o)
			require.NoError(t, c.Run())
			require.Equal(t, 2, n.keys(partition)["k"])
			require.Less(t, c.Progress().CompactedUpTo.Of(1), tombstone)
		})
	}
}

// TestEarlierCatalog restarts a node whose catalog does not know yet that a second topic is compacted. The cleaner must
// not forget how far it has compacted that topic: the cluster relies on it, and damage could keep it from getting there
// again.
func TestEarlierCatalog(t *testing.T) {
	n, _, _, _ := deletedKey(t)
	n.change(catalog.Create, "u", 1)
	n.allow(n.log.LastPosition().Index) // after the restart, the cleaner looks for tombstones
	n.change(catalog.Alter, "u", 0, compact)
	c := n.smallCleaner(nil)
	require.NoError(t, c.Run())
	saved := c.Progress().CompactedUpTo
	require.NotZero(t, saved)
	altered := n.log.LastPosition().Index

	require.NoError(t, n.log.Close())
	n.openUpTo(altered - 1)
	c = New(Options{Log: n.log, Catalog: n.catalog.Reader(), CompactedUpTo: saved})
	require.NoError(t, c.Run())
	require.Equal(t, saved, c.Progress().CompactedUpTo)
}

// The lag rises when a compaction has read the tombstone, but has not reached the older record yet.
func TestLagRaisedDuringCompaction(t *testing.T) {
	n, _ := testNode(t)
	partition := n.change(catalog.Create, "t", 1, compact)[0]
	n.put(partition, "k", []byte("v"))
	n.fill(partition, 2000, 20_000) // Pace is called once per MiB
	n.fill(0, 50, 1)
	n.allow(0)
	o := Options{Log: n.log, Catalog: n.catalog.Reader(), SegmentBytes: storage.MinSegmentBytes}
	c := New(o)
	require.NoError(t, c.Run())
	tombstone := n.put(partition, "k", nil)
	n.allow(0)

	o.CompactedUpTo = c.Progress().CompactedUpTo
	o.Free = func() (int64, bool) { return 1 << 30, true } // so that little is worth a compaction
	o.Pace = func(int) error {
		n.change(catalog.Alter, "t", 0, setting(catalog.MinCompactionLagMillis, day))
		return nil
	}
	c = New(o)
	require.NoError(t, c.Run())
	require.NotZero(t, n.catalog.Reader().AppliedSettingsIndex())
	require.Greater(t, c.Progress().CompactedUpTo.Of(1), tombstone)
	require.Equal(t, 1, n.keys(partition)["k"])
	require.NoError(t, n.log.Close())
}

// A repair brings back a tombstone that the cleaner had removed. It contains its key, so it must go again.
func TestReturnedTombstoneGoes(t *testing.T) {
	d := newTimed(t)
	partition := d.change(catalog.Create, "t", 1, compact)[0]
	d.put(partition, secret, "")
	d.fill(0, 50, 1)
	d.allow(0)
	s := d.log.Sealed()[0]
	stored, lease, err := d.log.ReadStored(0, s.EndLogPos.Index, math.MaxInt)
	require.NoError(t, err)
	stored.Bytes = slices.Clone(stored.Bytes)
	lease.Release()
	d.rests()
	require.False(t, d.has(secret))

	w, _, err := d.log.Replace(1)
	require.NoError(t, err)
	require.NoError(t, errors.Join(w.Add(&stored), w.Finish(s.EndLogPos)))
	d.c.NoteEntriesReplaced(compactedTo(s.EndLogPos.Index))
	require.True(t, d.has(secret))
	d.rests()
	require.False(t, d.has(secret))
}

// After a restart, the catalog does not know a topic yet for which the saved progress has an exception.
func TestExceptionOfUnknownTopic(t *testing.T) {
	d := newTimed(t)
	d.fill(0, 100, 1)
	d.allow(0)
	beforeTopic := d.log.LastPosition().Index
	p := d.change(catalog.Create, "t", 1, compact, setting(catalog.MinCompactionLagMillis, day))[0]
	d.node.put(p, "k", []byte("v"))
	tombstone := d.node.put(p, "k", nil)
	d.allow(0)
	require.NoError(t, d.c.Run())

	require.NoError(t, d.log.Close())
	d.openUpTo(beforeTopic)
	d.restart()
	require.NoError(t, d.c.Run())
	require.Less(t, d.c.Progress().CompactedUpTo.Of(p), tombstone)
}

// While compactions fail, held topics wait for the timer of the next attempt. A repair has removed the reason for that.
func TestRepairEndsWaitAfterFailure(t *testing.T) {
	d := newTimed(t)
	p := d.change(catalog.Create, "t", 1, compact)[0]
	old := d.node.put(p, "k", []byte(secret))
	d.node.put(p, "k", nil)
	d.node.put(p, "other", []byte("INTACT"))
	d.allow(0)
	d.overwrite("INTACT", "BROKEN")
	require.ErrorIs(t, d.c.Run(), storage.ErrCorrupt)

	d.overwrite("BROKEN", "INTACT")
	d.c.NoteEntriesReplaced(watermark.NewCeiling(watermark.NewPerTopic(math.MaxUint64, watermark.Exception{Topic: p, Index: old})))
	require.NoError(t, d.c.compactor.updateLedger())
	ready, err := d.c.compactor.resumableTopics()
	require.NoError(t, err)
	require.Equal(t, []uint32{p}, ready.topics)
}
