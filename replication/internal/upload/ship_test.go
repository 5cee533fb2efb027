package upload

import (
	"maps"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage/repository"
)

// The previous leader has completed a base backup, but has uploaded neither the entries before its end nor the head. The next leader must
// upload these entries, or no restore could end between the two base backups. (Found by the simulator, seed 4080.)
func TestNewLeaderFillsGapBeforeBase(t *testing.T) {
	s := newServer(t)
	for range 2 {
		s.appendRecord()
		s.appendRecord()
		snap, err := s.log.Snapshot(core.BackupState)
		require.NoError(t, err)
		_, _, err = s.contents().WriteBase(t.Context(), repository.Source{Files: snap.Files(), ReadAt: snap.ReadAt},
			repository.BaseOptions{Cluster: s.cluster(), Time: s.clock.now()})
		require.NoError(t, err)
		snap.Release()
	}
	s.appendRecord()
	require.Len(t, s.contents().Ranges(), 2)

	s.Ship(t.Context(), true)
	require.NoError(t, s.Status().Err)
	ranges := s.contents().Ranges()
	require.Len(t, ranges, 1)
	require.Equal(t, s.log.LastPlace(), ranges[0].End)
}

// The stored size used to change only with a survey, every six hours.
func TestStoredSizeFollowsUploads(t *testing.T) {
	s := startTiered(t)
	for range 5 {
		s.tierRecord()
		require.InEpsilon(t, s.contents().Size(), s.Status().Stored, 0.02)
	}
	s.trimAll()
	s.run(10 * day)
	require.InEpsilon(t, s.contents().Size(), s.Status().Stored, 0.02)
}

// The copy has the current claim, because no records were tiered since it was made.
func TestBucketReplacedByRecentCopy(t *testing.T) {
	for _, idle := range []bool{false, true} {
		s := startTiered(t)
		recent := maps.Clone(s.bucket.objects)
		s.o.Tier.ManyObjects = 1 // so that no further records are tiered
		s.appendRecord()
		s.settle()
		s.bucket.objects = recent
		if !idle {
			s.appendRecord()
			s.Ship(t.Context(), true)
		}
		s.settle()
		plan, err := s.contents().Plan(repository.Point{})
		require.NoError(t, err)
		require.Equal(t, s.log.LastPlace(), plan.End)
	}
}
