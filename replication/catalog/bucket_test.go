package catalog

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/internal/field"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/repository"
)

var goldenBucketState = BucketState{
	Version: 5, Announced: []repository.Claim{{Writer: 0x1122334455667788, Serial: 3}, {Writer: 0xabcdef, Serial: 5}},
	Current: repository.Claim{Writer: 0x1122334455667788, Serial: 3}, Term: 6, NextTermIndex: 300,
	NewestObject: repository.TieredID{Partition: 7, First: 100, Term: 6, Serial: 42}, Conflict: Contested,
}

func TestBucketState(t *testing.T) {
	add := func(c *Catalog, term uint64, body []byte) {
		e := storage.NewEntry(c.NextIndex(), term, storage.KindControl, body)
		require.NoError(t, c.Add(&e, 0))
	}
	c, want := New(1, DefaultPolicy), goldenBucketState
	want.Version, want.NextTermIndex = 1, 0
	body, err := c.Encode(SetBucketState(want, 6), Leader{Term: 6})
	require.NoError(t, err)
	add(c, 6, body)
	require.Zero(t, c.Reader().BucketState(), "it is not committed")
	_, err = c.Encode(SetBucketState(want, 6), Leader{Term: 6})
	require.ErrorIs(t, err, ErrStaleBucketState)

	add(c, 6, encodeGC(0))
	checkpoint, _ := c.CheckpointPart(true, 1000)
	fromCheckpoint := New(1, DefaultPolicy)
	fromCheckpoint.Reset(storage.Position{Index: 2, Term: 6})
	want.NextTermIndex = 3
	for _, c := range []*Catalog{c, fromCheckpoint} {
		add(c, 7, checkpoint)
		add(c, 8, encodeGC(0))
		c.Commit(4)
		require.Equal(t, want, c.Reader().BucketState())
	}
	c.Rebootstrap(0, FirstLevel)
	require.Zero(t, c.Reader().BucketState())
	fromCheckpoint.Reset(storage.Position{})
	require.Zero(t, fromCheckpoint.Reader().BucketState(), "an emptied log has no claim")
}

func FuzzBucketState(f *testing.F) {
	f.Add(goldenBucketState.appendTo(nil))
	f.Fuzz(func(t *testing.T, data []byte) {
		d := field.NewReader(data)
		s := readBucketState(&d)
		if d.End() != nil {
			return
		}
		d = field.NewReader(s.appendTo(nil))
		require.Equal(t, s, readBucketState(&d))
	})
}
