package top

import (
	"cmp"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestAgreesWithSorting(t *testing.T) {
	for size := range 40 {
		all := rand.Perm(size)
		for n := range size + 2 {
			want := slices.Sorted(slices.Values(all))[:min(n, size)]
			require.True(t, slices.Equal(want, Of(all, n, cmp.Compare)), "%d of %v", n, all)
		}
	}
}

func TestComparisons(t *testing.T) {
	const size = 30_000
	count := 0
	Of(rand.Perm(size), 50, func(a, b int) int {
		count++
		return cmp.Compare(a, b)
	})
	require.Less(t, count, 2*size)
}
