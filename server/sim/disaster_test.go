package sim

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// TestDisaster runs seeds until enough new clusters have begun with the log of one node, or with the bucket.
func TestDisaster(t *testing.T) {
	recovered := 0
	for seed := uint64(1); recovered < defaultSeeds/2; seed++ {
		require.Less(t, seed, uint64(500), "only %d disasters have ended in a recovery", recovered)
		r, err := Run(Options{Seed: seed, Profile: "disaster", Duration: 30 * time.Second})
		require.NoError(t, err)
		recovered += r.Stats.Rebootstraps
	}
}
