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

func TestTransactions(t *testing.T) {
	var sum sim.Stats
	for seed := uint64(1); seed <= 100; seed++ {
		if sim.HasTransactions(seed) {
			r, err := run(seed, 0)
			require.NoError(t, err)
			sum.Add(&r.Stats)
		}
	}
	paths := []int{sum.TxnOffsets, sum.TxnAborts, sum.FullTimeouts, sum.RestoredAborts, sum.LateBatches, sum.SharedMarkers, sum.Forgets, sum.UnpurgedCopies}
	require.NotContains(t, paths, 0)
}

// TestBucket runs the continuous backup and tiering with groups, transactions and queues, and the seeds that have found bugs in it. Seed 114 has a gap.
func TestBucket(t *testing.T) {
	seeds := []uint64{114, 4080, 4305, 6117, 12216, 12384, 1230702984, 1231000188, 1231001529}
	for seed := uint64(1); seed <= 90; seed++ {
		if sim.HasBucket(seed) {
			seeds = append(seeds, seed)
		}
	}
	var sum sim.Stats
	for _, seed := range seeds {
		r, err := sim.Run(sim.Options{Seed: seed, Duration: 30 * time.Second, NewGroups: New, Buckets: true})
		require.NoError(t, err)
		sum.Add(&r.Stats)
	}
	paths := []int{
		sum.LateRequests, sum.UploaderDeaths, sum.WonClaims, sum.Pruned, sum.BucketGaps, sum.TimeRestores, sum.OffsetRestores, sum.PurgedRestores,
		sum.RefusedCopies, sum.HealedBuckets, sum.IdleBuckets, sum.BucketRecoveries,
		sum.Objects, sum.Downloads, sum.RefusedReads, sum.Lookups, sum.TieredRestores,
	}
	require.NotContains(t, paths, 0)
}

// A follower has removed more of the log than the leader, while an empty node copies it.
func TestCopyAvoidsSenderAfterTarget(t *testing.T) {
	_, err := run(1230604342, 0)
	require.NoError(t, err)
}

func TestSameSeedGivesTheSameTrace(t *testing.T) {
	for _, seed := range []uint64{4 * sim.GroupSeeds, 1, 15} { // classic groups with transactions, the consumer protocol, and share groups
		one, err := run(seed, 3)
		require.NoError(t, err)
		two, err := run(seed, 3)
		require.NoError(t, err)
		require.Equal(t, one, two)
	}
}

func TestConsumerProtocol(t *testing.T) {
	var sum sim.Stats
	for seed := uint64(1); seed <= 100; seed++ {
		if sim.HasMembers(seed) {
			r, err := run(seed, 0)
			require.NoError(t, err)
			sum.Add(&r.Stats)
		}
	}
	require.NotContains(t, []int{sum.Moves, sum.Fenced, sum.StableHeartbeats, sum.CleanedReloads}, 0)
}

func TestShareGroups(t *testing.T) {
	var sum sim.Stats
	for seed := uint64(1); seed <= 100; seed++ {
		if sim.HasQueues(seed) {
			r, err := run(seed, 0)
			require.NoError(t, err)
			sum.Add(&r.Stats)
		}
	}
	require.NotContains(t, []int{
		sum.Acceptances, sum.Rejections, sum.Renewals, sum.Results, sum.DeadLetters, sum.Exhausted, sum.Gaps, sum.GivenBack, sum.SkippedAborts,
		sum.RefusedAcks, sum.LockedReloads, sum.CleanedReloads, sum.Recovered,
	}, 0)
}
