package repository

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestReadAroundVerifiesEachByte(t *testing.T) {
	m, want := newMemory(), tieredBatches()
	o := writeTiered(t, m)
	blocks, err := o.ReadIndex(t.Context(), m)
	require.NoError(t, err)
	var middle TieredHeader
	require.NoError(t, o.ReadBlocks(t.Context(), m, blocks[:1], func(e Extent) { middle = e.Header(1) }))

	e, err := o.ReadAround(t.Context(), m, middle, 10, middle.Bytes)
	require.NoError(t, err)
	require.Equal(t, want[1:2], e.Batches)
	require.Equal(t, want[2].GlobalOffset, e.Header(1).GlobalOffset)
	e, err = o.ReadAround(t.Context(), m, middle, 1000, 1000)
	require.NoError(t, err)
	require.Equal(t, want, e.Batches)

	for i := range o.Size - o.IndexBytes() {
		m.objects[o.Key()][i] ^= 1
		_, err := o.ReadAround(t.Context(), m, middle, 1000, 1000)
		require.ErrorIs(t, err, ErrDamaged, "byte %d", i)
		m.objects[o.Key()][i] ^= 1
	}
}
