package upload

import (
	"maps"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/claim"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/storage/repository"
)

func TestObjectWaitsForMajority(t *testing.T) {
	s := newServer(t)
	s.outvoted = true
	s.appendRecord()
	s.run(10 * day)
	require.ErrorIs(t, s.Status().Tier.Err, ErrUnconfirmed)
	require.Zero(t, s.tieredEnd())
	require.Len(t, s.bucket.keys("tier/"), 1, "the object is neither uploaded again nor deleted")
	s.outvoted = false
	s.tierRecord()
}

func TestCopyFromFormerBucketWaitsForMajority(t *testing.T) {
	s := startTiered(t)
	s.moveToNewPrefix()
	s.outvoted = true
	s.settle()
	require.Equal(t, 1, s.Status().Tier.ObjectsToCopy)
	s.outvoted = false
	s.settle()
	require.Zero(t, s.Status().Tier.ObjectsToCopy)
	require.Len(t, s.bucket.keys("tier/"), 1)
}

func TestUnmountedBucket(t *testing.T) {
	for name, prepare := range map[string]func(*server){
		"while the server runs": func(*server) {},
		"at a restart":          (*server).restart,
		"after a move, with --former-bucket still set": func(s *server) {
			s.moveToNewPrefix()
			s.tierRecord()
			s.restart()
		},
	} {
		t.Run(name, func(t *testing.T) {
			s := startTiered(t)
			prepare(s)
			mount := s.bucket.unmount()
			s.appendRecord()
			s.Tier(t.Context())
			s.Ship(t.Context(), true)
			s.requireRefusal(claim.ErrWrongBucket)
			require.Empty(t, s.bucket.objects)
			mount()
			s.tierRecord()
		})
	}
}

// The object goes to the mount point, and is read back from there.
func TestBucketUnmountedDuringOneUpload(t *testing.T) {
	s := startTiered(t)
	var mount func()
	s.bucket.before = func(request string) error {
		if strings.HasPrefix(request, "put tier/") {
			mount = s.bucket.unmount()
		}
		if mount != nil && strings.HasPrefix(request, "list writer/") {
			mount()
			s.bucket.before = nil
		}
		return nil
	}
	s.tierRecord()
	require.Len(t, s.bucket.keys("tier/"), 2)
}

func TestAcceptedLoss(t *testing.T) {
	s := startTiered(t)
	s.bucket.unmount()
	require.ErrorIs(t, s.Claim(t.Context(), false), ErrLosesRecords)
	require.Empty(t, s.bucket.objects)
	require.NoError(t, s.Claim(t.Context(), true))
	s.tierRecord()
	require.Equal(t, 1, s.Status().Tier.Missing)
}

func TestOutdatedCopyOfBucket(t *testing.T) {
	s := startTiered(t)
	outdated := maps.Clone(s.bucket.objects)
	s.tierRecord()
	s.bucket.objects = outdated
	s.requireRefusal(claim.ErrWrongBucket)
}

func TestClone(t *testing.T) {
	for name, advance := range map[string]func(original *server){
		"of a stopped server": func(s *server) { s.restart(); s.tierRecord() },
		"of a running server": (*server).tierRecord,
		"of a server that only archives": func(s *server) {
			s.appendRecord()
			s.Ship(t.Context(), true)
		},
	} {
		t.Run(name, func(t *testing.T) {
			original := startTiered(t)
			clone := original.clone()
			advance(original)
			clone.trimAll() // the original still needs these objects
			clone.requireRefusal(claim.ErrBucketTakenOver)
			original.requireRefusal(claim.ErrBucketAlsoClaimed)

			require.ErrorIs(t, clone.Claim(t.Context(), true), claim.ErrConflict)
			clone.moveToNewPrefix()
			clone.requireRefusal(claim.ErrUnresolved)
			for _, s := range []*server{clone, original} {
				require.NoError(t, s.Claim(t.Context(), false))
				s.tierRecord()
			}
		})
	}
}

// Nothing tells an up-to-date copy from the original, so the one that starts first keeps the prefix.
func TestCloneStartsFirst(t *testing.T) {
	original := startTiered(t)
	clone := original.clone()
	clone.tierRecord()
	before := original.bucket.data()
	original.appendRecord()
	original.Ship(t.Context(), true)
	original.requireRefusal(claim.ErrBucketTakenOver)
	clone.requireRefusal(claim.ErrBucketAlsoClaimed)
	require.Equal(t, before, original.bucket.data())
}

func TestClonesStartTogether(t *testing.T) {
	a := startTiered(t)
	b := a.clone()
	a.restart()
	a.bucket.before = func(request string) error {
		if strings.HasPrefix(request, "list writer/") && len(a.bucket.keys("writer/")) == 3 { // a has just written its claim
			a.bucket.before = nil
			b.Ship(t.Context(), true)
		}
		return nil
	}
	a.requireRefusal(claim.ErrBucketAlsoClaimed)
	b.requireRefusal(claim.ErrBucketAlsoClaimed)

	require.NoError(t, b.Claim(t.Context(), false))
	b.tierRecord()
	require.ErrorIs(t, a.Claim(t.Context(), true), claim.ErrBucketTakenOver, "only one of them can keep the prefix")
}

func TestConflictOutlastsItsEvidence(t *testing.T) {
	s := startTiered(t)
	clone := s.clone()
	s.tierRecord()
	before := maps.Clone(s.bucket.objects)
	clone.settle()
	s.settle()
	s.bucket.objects = before
	s.restart()
	s.requireRefusal(claim.ErrConflict)
}

// While a listing is slow, the leader commits a conflict, and an operator deletes the other server's claim. The work
// that has waited for the listing must not continue.
func TestConflictDuringMaintenance(t *testing.T) {
	s := startTiered(t)
	clone := s.clone()
	s.tierRecord()
	s.trimAll()
	var atConflict map[string]storedObject
	s.bucket.before = func(request string) error {
		if !strings.HasPrefix(request, "list damaged") {
			return nil
		}
		s.bucket.before = nil
		withoutClone := maps.Clone(s.bucket.objects)
		clone.settle()
		for range 3 { // Ship checks the claims from time to time, and then commits the conflict
			s.clock.elapsed += checkIntervals * s.opts.Interval
			s.Ship(t.Context(), false)
		}
		require.Equal(t, catalog.Contested, s.bucketState().Conflict)
		s.bucket.objects = withoutClone
		atConflict = s.bucket.data()
		return nil
	}
	s.clock.elapsed += 2 * s.opts.BackupRetention // so that a base backup is due
	s.settle()
	require.NotNil(t, atConflict)
	require.Equal(t, slices.Sorted(maps.Keys(atConflict)), slices.Sorted(maps.Keys(s.bucket.data())))
}

// A disk is rolled back while the bucket is down. When the bucket returns, the log has cleaned the entry at which the
// bucket ends.
func TestRollbackAfterCleaning(t *testing.T) {
	for _, restarted := range []bool{false, true} {
		s := startTiered(t)
		rolledBack := s.clone()
		if restarted { // the claim that the old disk knows stays in the bucket
			s.bucket.fail("delete writer/")
			s.restart()
		}
		s.appendRecord()
		s.Ship(t.Context(), true)
		s.bucket.before = nil
		for range 10 {
			rolledBack.appendRecord()
		}
		require.NoError(t, rolledBack.log.Reset(rolledBack.log.LastPosition(), rolledBack.log.State()))
		_, err := rolledBack.log.PositionAfter(s.committedIndex())
		require.ErrorIs(t, err, storage.ErrNoEntry)
		require.Greater(t, rolledBack.committedIndex(), s.committedIndex())
		require.ErrorIs(t, rolledBack.Claim(t.Context(), true), claim.ErrBucketTakenOver)
	}
}

// The clone of a running virtual machine has the same writer id, and has already written the claim that this server
// would write next.
func TestCloneWithMemory(t *testing.T) {
	s := startTiered(t)
	next := repository.Claim{Writer: s.loadProgress().WriterID, Serial: s.bucketState().Version + 1}
	require.NoError(t, repository.WriteClaim(t.Context(), s.bucket, s.cluster(), next))
	s.appendRecord()
	s.Tier(t.Context())
	require.EqualValues(t, 1, s.tieredEnd())
	s.requireRefusal(claim.ErrBucketTakenOver)
}

// A disk that is copied during claim-bucket knows the claim that then becomes current. That claim tells the original
// nothing.
func TestCloneDuringClaim(t *testing.T) {
	original := startTiered(t)
	require.NoError(t, repository.WriteClaim(t.Context(), original.bucket, original.cluster(), repository.Claim{Writer: 1, Serial: 1}))
	original.requireRefusal(claim.ErrBucketAlsoClaimed)
	var clone *server
	original.bucket.before = func(request string) error {
		if strings.HasPrefix(request, "put writer/") {
			original.bucket.before = nil
			clone = original.clone()
		}
		return nil
	}
	require.NoError(t, original.Claim(t.Context(), false))
	original.tierRecord()
	clone.requireRefusal(claim.ErrBucketTakenOver)
	original.requireRefusal(claim.ErrBucketAlsoClaimed)
}

func TestFailingClaimDoesNotGrowTheLog(t *testing.T) {
	s := startTiered(t)
	s.restart()
	before := s.committedIndex()
	s.bucket.fail("put ")
	s.settle()
	require.Equal(t, before+1, s.committedIndex())
}

// Each request of a takeover and of a round of tiering is the last one before a crash. The server must never take
// itself for a copy.
func TestCrashDuringRenewal(t *testing.T) {
	for limit, crashed := 0, true; crashed; limit++ {
		s := startTiered(t)
		s.restart()
		requests := 0
		s.bucket.before = func(string) error {
			requests++
			if requests > limit {
				return errDown
			}
			return nil
		}
		s.appendRecord()
		s.settle()
		crashed = requests > limit
		s.bucket.before = nil
		s.restart()
		s.tierRecord()
	}
}

// A backup that ends in a later term than the current claim counts as a clone's. So the last upload of a deposed leader
// must not include entries of its successor, which may fail before it has claimed the bucket.
func TestDeposedLeaderUploadsOnlyItsOwnTerm(t *testing.T) {
	s := startTiered(t)
	s.appendRecord()
	endOfTerm, deposed := s.log.LastPosition(), s.Uploader
	s.restart()
	s.appendRecord()
	require.Greater(t, s.log.LastPosition().Term, endOfTerm.Term)

	s.follows, deposed.opts.Log = true, s.log
	deposed.Ship(t.Context(), false)
	require.Equal(t, endOfTerm, restorableEndOf(s.contents()))
}

// An object store can restart without its volume, accept uploads, and get the volume back at any moment.
func TestTieringSurvivesAnyLossOfTheVolume(t *testing.T) {
	for requests := 1; requests <= 6; requests++ {
		s := startTiered(t)
		s.bucket.loseVolumeFor(requests, "put tier/")
		s.tierRecord()
		require.Len(t, s.bucket.keys("tier/"), 2, "the volume was away for %d requests", requests)

		// The operator deletes the former bucket as soon as nothing is left to copy.
		s.former = []bucket.Bucket{s.bucket}
		s.bucket = &memBucket{clock: s.clock, objects: map[string]storedObject{}}
		s.bucket.loseVolumeFor(requests, "put tier/")
		s.restart()
		s.settle()
		require.Zero(t, s.Status().Tier.ObjectsToCopy)
		require.Len(t, s.bucket.keys("tier/"), 2, "the volume was away for %d requests of the move", requests)
	}
}
