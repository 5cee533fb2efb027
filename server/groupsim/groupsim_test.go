package groupsim

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/sim"
)

func run(seed uint64, nodes int) (sim.Result, error) {
	return sim.Run(sim.Options{Seed: seed, Nodes: nodes, Duration: 30 * time.Second, NewGroups: New})
}

func TestSeeds(t *testing.T) {
	var sum sim.Stats
	for n := range uint64(8) {
		r, err := run((n+1)*sim.GroupSeeds, 0)
		require.NoError(t, err)
		sum.Add(&r.Stats)
	}
	require.NotZero(t, sum.Commits)
	require.NotZero(t, sum.CleanedReloads)
}

func TestSameSeedGivesTheSameTrace(t *testing.T) {
	one, err := run(sim.GroupSeeds, 3)
	require.NoError(t, err)
	two, err := run(sim.GroupSeeds, 3)
	require.NoError(t, err)
	require.Equal(t, one, two)
}
