package upload

import (
	"errors"
	"maps"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/claim"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/repository"
)

// The previous leader has completed a base backup, but has uploaded neither the entries before its end nor the head.
// The next leader must upload these entries, or no restore could end between the two base backups. (Found by the
// simulator, seed 4080.)
func TestNewLeaderFillsGapBeforeBase(t *testing.T) {
	s := newServer(t)
	for range 2 {
		s.appendRecord()
		s.appendRecord()
		snap, err := s.log.Snapshot(core.BackupState)
		require.NoError(t, err)
		_, _, err = s.contents().WriteBaseBackup(t.Context(), repository.Source{Files: snap.Files(), ReadAt: snap.ReadAt},
			repository.BaseBackupOptions{Cluster: s.cluster(), Time: s.clock.now()})
		require.NoError(t, err)
		snap.Release()
	}
	s.appendRecord()
	require.Len(t, s.contents().Ranges(), 2)

	s.Ship(t.Context(), true)
	require.NoError(t, s.Status().Err)
	ranges := s.contents().Ranges()
	require.Len(t, ranges, 1)
	require.Equal(t, s.log.LastPosition(), ranges[0].End)
}

// The stored size used to change only with a listing, every six hours.
func TestStoredSizeFollowsUploads(t *testing.T) {
	s := startTiered(t)
	for range 5 {
		s.tierRecord()
		require.InEpsilon(t, s.contents().Size(), s.Status().StoredBytes, 0.02)
	}
	s.trimAll()
	s.run(10 * day)
	require.InEpsilon(t, s.contents().Size(), s.Status().StoredBytes, 0.02)
}

// The copy has the current claim, because no records were tiered since it was made.
func TestBucketReplacedByRecentCopy(t *testing.T) {
	for _, idle := range []bool{false, true} {
		s := startTiered(t)
		recent := maps.Clone(s.bucket.objects)
		s.opts.Tier.ManyObjects = 1 // so that no further records are tiered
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
		require.Equal(t, s.log.LastPosition(), plan.End)
	}
}

// The archived segments after the head have expired, so the new leader takes the head for the end of the archive. While
// it uploads from there, the cleaner removes entries that the bucket has had for long. The leader must not skip the
// later entries, which the bucket does not have. (Found by the simulator, seed 1232906934.)
func TestOutdatedHeadLeavesNoGap(t *testing.T) {
	s := startTiered(t)
	headKey := s.bucket.keys("head/")[0]
	outdatedHead := s.bucket.objects[headKey]
	for s.log.Metrics().Bytes < 3*storage.MinSegmentBytes {
		s.appendRecord()
	}
	s.run(10 * day)
	s.bucket.objects[headKey] = outdatedHead
	s.appendRecord()
	s.restart()

	s.bucket.fail("put log/")
	s.Ship(t.Context(), false)
	require.ErrorIs(t, s.Status().Err, errDown)
	sealed := s.log.Sealed()
	archived := sealed[len(sealed)-1].EndLogPos.Index
	state := s.log.State()
	state.KeepFromIndex = archived + 1 // as an earlier leader has allowed
	require.NoError(t, s.log.SetState(state))
	require.NoError(t, s.log.Clean(0, archived, func(_ uint64, _ batch.Row, body []byte) ([]byte, error) { return body, nil }))
	s.bucket.before = nil
	s.settle()

	require.NoError(t, s.Status().Err)
	require.Empty(t, s.contents().Problems())
	ranges := s.contents().Ranges()
	require.Len(t, ranges, 1)
	require.Equal(t, s.log.LastPosition(), ranges[0].End)
}

// The archived segments have the times of their clock entries, so that a restore need not download the later ones.
func TestRestoreToTimeSkipsLaterArchive(t *testing.T) {
	s := startArchiving(t)
	point := repository.Point{Time: s.clock.now()}
	var ends []storage.Position
	for range 2 {
		s.clock.elapsed += time.Second
		now := s.clock.now().UnixMilli()
		e := storage.NewEntry(s.committedIndex()+1, s.Term(), storage.KindControl,
			catalog.ClockEntry{Earliest: now, Latest: now}.Encode())
		require.NoError(t, errors.Join(s.log.WriteEntries(e), s.log.Commit(e.Index)))
		s.Ship(t.Context(), true)
		ends = append(ends, s.Status().RestorableEnd)
	}
	plan, err := s.contents().Plan(point)
	require.NoError(t, err)
	require.Equal(t, ends[0], plan.End)
}

// The bucket is briefly unmounted during the first base backup, so the leader examines it again, and finds no backup.
// The base backup then completes before the leader resumes archiving. The leader must not skip the entries that follow
// it, because it has reported that the backup has begun. (Found by the simulator, seed 1235809641.)
func TestBaseBackupThatCompletesDuringSuspensionLeavesNoGap(t *testing.T) {
	s := newServer(t)
	s.Ship(t.Context(), true)
	s.appendRecord()
	beforeSuspension := s.loadProgress()
	_, err := s.maintainer.listBucket(t.Context(), beforeSuspension)
	require.NoError(t, err)

	mount := s.bucket.unmount()
	s.Ship(t.Context(), true)
	require.ErrorIs(t, s.Status().Err, claim.ErrWrongBucket)
	mount()
	s.bucket.before = func(request string) error {
		if strings.HasPrefix(request, "put writer/") { // the leader has examined the bucket, and renews its claim
			s.bucket.before = nil
			require.NoError(t, s.maintainer.writeBaseBackup(t.Context(), beforeSuspension, evenIfUnchanged))
			s.appendRecord()
		}
		return nil
	}
	s.clock.elapsed += time.Minute
	s.Ship(t.Context(), true)
	require.False(t, s.Status().NeedsBaseBackup, "the completed base backup still counts")
	require.Equal(t, s.log.LastPosition(), s.Status().RestorableEnd)
	s.settle()

	require.NoError(t, s.Status().Err)
	ranges := s.contents().Ranges()
	require.Len(t, ranges, 1)
	require.Equal(t, s.log.LastPosition(), ranges[0].End)
}

// A base backup from before a suspension can also complete after the leader has resumed. The leader cannot know that in
// advance, so it must archive the entries that were appended in the meantime.
func TestSuspensionBeforeFirstBaseBackupSkipsNoEntries(t *testing.T) {
	s := newServer(t)
	s.Ship(t.Context(), true)
	s.suspend(s.Term())
	s.appendRecord()
	require.Empty(t, s.bucket.keys("log/"))

	s.Ship(t.Context(), true)
	require.NoError(t, s.Status().Err)
	require.NotEmpty(t, s.bucket.keys("log/"))
}
