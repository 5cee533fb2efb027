package upload

import (
	"maps"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/claim"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/storage/repository"
)

// directPartition is the only partition of the topic "direct".
const directPartition = 1

// startDirect returns a server with a base backup and an empty direct topic.
func startDirect(t *testing.T) *server {
	s := startTiered(t)
	create := core.NewChanges(catalog.Change{
		Op: catalog.Create, Name: "direct", Partitions: 1,
		Settings: []catalog.SettingValue{{Setting: catalog.Storage, Value: "direct"}},
	})
	require.NoError(t, s.Append(t.Context(), create))
	require.NoError(t, create.ChangeErrors[0])
	return s
}

// uploadBundle uploads a bundle with one batch in the current generation, and returns its stub.
func (s *server) uploadBundle() []byte {
	body := batch.Append(nil, []batch.Record{{Value: []byte("value")}}, 1)
	id := batch.BundleID{Topic: directPartition, Generation: s.Catalog().Objects().Generation().Current}
	id.Name[0] = byte(len(s.bucket.keys("direct/")))
	require.NoError(s.t, s.UploadBundle(s.t.Context(), id, [][]byte{body}))
	return batch.Stub{Bundle: id, BundleSize: uint32(len(body)), Length: uint32(len(body))}.AppendTo(nil, body)
}

func bundleOf(stub []byte) batch.BundleID {
	parsed, _ := batch.ParseStub(stub)
	return parsed.Bundle
}

func (s *server) appendStub(stub []byte) error {
	if err := s.AdmitBundles(s.t.Context(), 1, []batch.BundleID{bundleOf(stub)}); err != nil {
		return err
	}
	a := core.NewAppend([]core.Batch{{Partition: directPartition, Checksum: batch.Checksum(stub)}}, stub)
	return s.Append(s.t.Context(), &a)
}

func (s *server) raiseGeneration() {
	require.NoError(s.t, s.Append(s.t.Context(), core.NewControl(catalog.RaiseGeneration(s.Term()))))
}

// A slow upload can be appended after a stub of the next generation.
func TestFloorKeepsLateBundle(t *testing.T) {
	s := startDirect(t)
	s.raiseGeneration()
	orphan := s.uploadBundle()
	s.raiseGeneration()
	late := s.uploadBundle()
	s.raiseGeneration()
	require.ErrorIs(t, s.appendStub(orphan), catalog.ErrGeneration)
	require.NoError(t, s.appendStub(s.uploadBundle()))
	require.NoError(t, s.appendStub(late))

	s.runInSteps(DefaultKeep+3*day, day/4)
	require.NotContains(t, s.bucket.objects, repository.BundleKey(bundleOf(orphan)))
	require.Contains(t, s.bucket.keys("direct/"), repository.BundleKey(bundleOf(late)), "a live bundle was deleted")
}

func TestBundlesStayForRestores(t *testing.T) {
	s := startDirect(t)
	require.NoError(t, s.appendStub(s.uploadBundle()))
	s.run(day)
	trim := catalog.AdvanceLogStarts(0, catalog.Start{Partition: directPartition, Offset: 1})
	require.NoError(t, s.Append(t.Context(), core.NewControl(trim)))
	s.runInSteps(DefaultKeep, day/4)
	require.Len(t, s.bucket.keys("direct/"), 1)

	s.othersKeepMore = true
	s.runInSteps(3*day, day/4)
	require.Len(t, s.bucket.keys("direct/"), 1, "only the leader's --bucket-keep has passed")
	s.othersKeepMore = false
	s.run(day)
	require.Empty(t, s.bucket.keys("direct/"))
}

// The copy has the cluster's claim, and after the next write, it has the first and the last bundle too.
func TestMoveToOutdatedCopyOfBucket(t *testing.T) {
	s := startDirect(t)
	require.NoError(t, s.appendStub(s.uploadBundle()))
	s.settle()
	original, outdated := s.bucket, &memBucket{clock: s.clock, objects: maps.Clone(s.bucket.objects)}
	missed := s.uploadBundle()
	require.NoError(t, s.appendStub(missed))
	s.bucket = outdated
	s.restart()
	s.settle()
	s.raiseGeneration()
	require.NoError(t, s.appendStub(s.uploadBundle()))
	s.restart()
	s.run(day)
	require.ErrorContains(t, s.Status().Direct.Damage, `offsets 1 to 1 of topic "direct"`)

	// At first, the former bucket is not mounted.
	mount := original.unmount()
	s.former = []bucket.Bucket{original}
	s.restart()
	s.settle()
	require.ErrorIs(t, s.Status().Direct.Damage, repository.ErrMissing)
	mount()
	s.settle()
	require.Equal(t, DirectStatus{Compared: true}, s.Status().Direct)
	require.Contains(t, s.bucket.keys("direct/"), repository.BundleKey(bundleOf(missed)))
	require.False(t, s.Catalog().Objects().Generation().Incomplete)
}

func TestTrimPastMissingBundle(t *testing.T) {
	s := startDirect(t)
	lost := s.uploadBundle()
	require.NoError(t, s.appendStub(lost))
	require.NoError(t, s.appendStub(s.uploadBundle()))
	delete(s.bucket.objects, repository.BundleKey(bundleOf(lost)))
	s.run(day)
	require.ErrorIs(t, s.Status().Direct.Damage, repository.ErrMissing)
	trim := catalog.AdvanceLogStarts(0, catalog.Start{Partition: directPartition, Offset: 1})
	require.NoError(t, s.Append(t.Context(), core.NewControl(trim)))
	s.settle()
	require.NoError(t, s.Status().Direct.Damage)
}

func TestBundlesAreAdmittedOnlyInTheRightBucket(t *testing.T) {
	s := startDirect(t)
	elsewhere := s.uploadBundle()
	require.NoError(t, s.bucket.Delete(t.Context(), s.bucket.keys("direct/")))
	require.ErrorIs(t, s.appendStub(elsewhere), ErrDifferentBuckets)

	beforeRestart := s.uploadBundle()
	s.restart()
	require.ErrorIs(t, s.appendStub(beforeRestart), ErrBucketNotReady)
	s.outvoted = true
	s.settle()
	require.ErrorIs(t, s.appendStub(s.uploadBundle()), ErrBucketNotReady)
	s.outvoted = false
	require.ErrorIs(t, s.appendStub(beforeRestart), catalog.ErrGeneration)
	require.NoError(t, s.appendStub(s.uploadBundle()))
}

func TestNoBundleIsUploadedToAnotherClustersPrefix(t *testing.T) {
	s := startDirect(t)
	clear(s.bucket.objects)
	require.NoError(t, repository.Acquire(t.Context(), s.bucket, s.cluster()+1))
	s.restart()
	err := s.UploadBundle(t.Context(), batch.BundleID{Topic: directPartition}, [][]byte{[]byte("records")})
	require.ErrorIs(t, err, ErrDifferentBuckets)
	require.Empty(t, s.bucket.keys("direct/"))
}

func TestNewLeaderFindsMissingBundleAtOnce(t *testing.T) {
	s := startDirect(t)
	lost := s.uploadBundle()
	require.NoError(t, s.appendStub(lost))
	require.NoError(t, s.appendStub(s.uploadBundle()))
	s.settle()
	delete(s.bucket.objects, repository.BundleKey(bundleOf(lost)))
	s.restart()
	s.settle()
	require.ErrorIs(t, s.Status().Direct.Damage, repository.ErrMissing)
}

// loseVolumeFor makes the bucket lose its volume just before the next request with a prefix, and get it back after that
// many requests.
func (b *memBucket) loseVolumeFor(requests int, prefix string) {
	var mount func()
	b.before = func(request string) error {
		if mount == nil && strings.HasPrefix(request, prefix) {
			mount = b.unmount()
		}
		if mount != nil {
			if requests--; requests < 0 {
				mount()
				b.before = nil
			}
		}
		return nil
	}
}

func TestBundleCountsOnlyTogetherWithTheClaim(t *testing.T) {
	for requests := 1; requests <= 4; requests++ {
		s := startDirect(t)
		require.NoError(t, s.appendStub(s.uploadBundle()))
		s.bucket.loseVolumeFor(requests, "put direct/")
		err := s.UploadBundle(t.Context(), batch.BundleID{Topic: directPartition, Name: [16]byte{9}}, nil)
		require.Error(t, err, "the volume was away for %d requests", requests)
	}
}

// The volume returns after the leader has found the bundle without it.
func TestLeaderLooksForTheClaimFirst(t *testing.T) {
	s := startDirect(t)
	stub := s.uploadBundle()
	key := repository.BundleKey(bundleOf(stub))
	object := s.bucket.objects[key]
	delete(s.bucket.objects, key)
	mount, requests := s.bucket.unmount(), 0
	s.bucket.objects[key] = object
	s.bucket.before = func(string) error {
		if requests++; requests == 2 {
			mount()
		}
		return nil
	}
	require.Error(t, s.appendStub(stub))
}

func TestDirectWritesResumeSoonAfterTheVolumeReturns(t *testing.T) {
	s := startDirect(t)
	require.NoError(t, s.appendStub(s.uploadBundle()))
	mount := s.bucket.unmount()
	s.runInSteps(25*time.Second, time.Second)
	require.ErrorIs(t, s.Status().Err, claim.ErrWrongBucket)
	mount()
	s.runInSteps(3*time.Second, time.Second)
	require.NoError(t, s.appendStub(s.uploadBundle()))
}
