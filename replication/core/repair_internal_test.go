package core

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage"
)

func TestOrderOfRepairs(t *testing.T) {
	for lastFirst, want := range map[bool][]uint64{false: {20, 30, 10}, true: {30, 20, 10}} {
		var r repairs
		for _, index := range []uint64{20, 30, 10} {
			r.add(&storage.CorruptionError{Index: index}, 0)
		}
		var got []uint64
		for len(r.waiting) > 0 {
			got = append(got, r.take(lastFirst).Index)
		}
		require.Equal(t, want, got)
	}
}
