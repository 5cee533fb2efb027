package core

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage"
)

func TestDamageThatBlocksTheCatalogIsRepairedFirst(t *testing.T) {
	var r repairs
	for _, index := range []uint64{4, 15, 127, 90} {
		r.add(&storage.CorruptionError{Path: "segment", Index: index}, 0)
	}
	r.prefer(&storage.CorruptionError{Path: "segment", Index: 127})
	r.prefer(&storage.CorruptionError{Path: "segment", Index: 200}) // it is postponed, or being repaired
	var order []uint64
	for _, d := range r.waiting {
		order = append(order, d.Index)
	}
	require.Equal(t, []uint64{127, 4, 15, 90}, order)
}
