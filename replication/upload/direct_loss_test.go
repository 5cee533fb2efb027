package upload

import (
	"log/slog"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/claim"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/partition"
	"github.com/zue-log/zue/replication/rebuild"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/repository"
)

// appendBundle uploads a bundle with a batch of one record for each value, and appends their stubs.
func (s *server) appendBundle(values ...string) (stubs []batch.Stub) {
	id := batch.BundleID{
		Topic: directPartition, Generation: s.Catalog().Objects().Generation().Current, Name: partition.NewBundleName(),
	}
	clear(id.Name[:6]) // the bundle is old, so readers download it by ranges
	var bodies [][]byte
	var size uint32
	for _, value := range values {
		body := batch.Append(nil, []batch.Record{{Value: []byte(value)}}, 1)
		bodies = append(bodies, body)
		stubs = append(stubs,
			batch.Stub{Bundle: id, Position: size, Length: uint32(len(body)), Checksum: batch.Checksum(body)})
		size += uint32(len(body))
	}
	require.NoError(s.t, repository.WriteBundle(s.t.Context(), s.bucket, id, bodies))
	for i := range stubs {
		stubs[i].BundleSize = size
		stub := stubs[i].AppendTo(nil, bodies[i])
		a := core.NewAppend([]core.Batch{{Partition: directPartition, Checksum: batch.Checksum(stub)}}, stub)
		require.NoError(s.t, s.Append(s.t.Context(), &a))
	}
	return stubs
}

// appendLost appends a batch whose bundle is missing, and returns a function that puts the bundle into a bucket.
func (s *server) appendLost(value string) (putBack func(*memBucket)) {
	key := repository.BundleKey(s.appendBundle(value)[0].Bundle)
	object := s.bucket.objects[key]
	delete(s.bucket.objects, key)
	return func(b *memBucket) { b.objects[key] = object }
}

func (s *server) acceptLoss(r LossRequest) (*repository.Loss, error) {
	r.Topic, _ = s.Catalog().Lookup("direct")
	return s.AcceptLoss(s.t.Context(), r)
}

// readDirect returns the values of the direct topic up to the first error. Unless it is serial, it reads ahead, with
// one request for adjacent batches.
func (s *server) readDirect(serial bool) (values []string, err error) {
	reader := s.Partitions()
	reader.Cache = partition.NewCache(partition.CacheOptions{
		Bucket: s.opts.Readable(s.Catalog()), Bytes: 1 << 20, Serial: serial, Logger: slog.New(slog.DiscardHandler),
	})
	defer reader.Cache.Close()
	usage, err := s.Catalog().Usage(directPartition)
	require.NoError(s.t, err)
	for record, err := range reader.Records(s.t.Context(), directPartition, 0, usage.End, partition.Unreserved) {
		if err != nil {
			return values, err
		}
		values = append(values, string(record.Value))
	}
	return values, nil
}

func (s *server) requireValues(want ...string) {
	s.t.Helper()
	for _, serial := range []bool{true, false} {
		values, err := s.readDirect(serial)
		require.NoError(s.t, err)
		require.Equal(s.t, want, values)
	}
}

func (s *server) verify() *rebuild.Verdict {
	s.settle()
	verdict, err := new(rebuild.Verifier).Repository(s.t.Context(), s.bucket, "")
	require.NoError(s.t, err)
	return verdict
}

func TestOnlyTheDamagedBatchIsGivenUp(t *testing.T) {
	s := startDirect(t)
	stubs := s.appendBundle("before", "damaged", "after")
	s.bucket.objects[repository.BundleKey(stubs[1].Bundle)].data[stubs[2].Position-2]++
	want := []repository.LostRange{{Topic: "direct", First: 1, Last: 1}}
	require.Equal(t, want, s.verify().Lost.Ranges())

	loss, err := s.acceptLoss(LossRequest{DryRun: true})
	require.NoError(t, err)
	require.Zero(t, loss.Records, "a listing shows no damage")
	loss, err = s.acceptLoss(LossRequest{DryRun: true, ReadAll: true})
	require.NoError(t, err)
	require.Equal(t, want, loss.Ranges())

	s.ReportUnreadable(t.Context(), stubs)
	s.settle()
	require.ErrorIs(t, s.Status().Direct.Damage, repository.ErrDamaged)
	listings := s.bucket.watch("list direct/1/", nil)
	s.ReportUnreadable(t.Context(), stubs)
	s.settle()
	require.Empty(t, *listings, "a consumer that retries must not cause more comparisons")

	_, err = s.acceptLoss(LossRequest{Records: 1})
	require.NoError(t, err)
	s.requireValues("before", "after")
	verdict := s.verify()
	require.Empty(t, verdict.Problems)
	require.Equal(t, 1, verdict.GivenUp)
	require.NoError(t, s.Status().Direct.Damage)
}

func TestManyLostBundles(t *testing.T) {
	s := startDirect(t)
	const ranges, bundlesPerRange = 25, 40
	for range ranges {
		s.appendBundle("kept")
		for range bundlesPerRange {
			s.appendLost("lost")
		}
	}
	require.Equal(t, ranges, s.verify().Lost.RangeCount)
	s.restart()
	s.settle()
	require.ErrorContains(t, s.Status().Direct.Damage,
		`offsets 1 to 40 of topic "direct", partition 0; offsets 42 to 81`)
	require.ErrorContains(t, s.Status().Direct.Damage, "; and 5 more: an object is missing")

	_, err := s.acceptLoss(LossRequest{Records: ranges * bundlesPerRange})
	require.NoError(t, err)
	s.requireValues(slices.Repeat([]string{"kept"}, ranges)...)
	requests := s.bucket.watch("", nil)
	_, err = s.readDirect(true)
	require.NoError(t, err)
	require.Len(t, *requests, ranges+2*ranges*bundlesPerRange)

	// The last bundle is among the lost ones, and a new leader looks for it.
	s.restart()
	s.run(day)
	require.Equal(t, DirectStatus{Compared: true}, s.Status().Direct)
	require.False(t, s.Catalog().Objects().Generation().Incomplete)

	mount := s.bucket.unmount()
	_, err = s.readDirect(true)
	require.ErrorIs(t, err, repository.ErrMissing)
	mount()
}

func TestLossIsAcceptedOnlyIfAllBucketsAreThere(t *testing.T) {
	s := startDirect(t)
	putBack := s.appendLost("lost")
	former := s.bucket
	s.moveToNewPrefix()
	s.settle()
	requireRefusal := func(reason string) {
		t.Helper()
		_, err := s.acceptLoss(LossRequest{Records: 1})
		require.ErrorContains(t, err, reason)
		require.Empty(t, s.bucket.keys("direct/"))
	}

	mount := former.unmount()
	requireRefusal("the former bucket memory may have the records")
	mount()
	former.fail("get direct/")
	requireRefusal(errDown.Error())
	former.before = nil

	mount = s.bucket.unmount()
	requireRefusal(claim.ErrWrongBucket.Error())
	mount()
	requireRefusal("cannot tell what is lost")
	s.settle()

	putBack(former)
	requireRefusal("is not lost")
}

func TestAcceptedLossMovesWithTheCluster(t *testing.T) {
	s := startDirect(t)
	s.appendBundle("kept")
	putBack := s.appendLost("lost")
	_, err := s.acceptLoss(LossRequest{Records: 1})
	require.NoError(t, err)
	former := s.bucket
	s.moveToNewPrefix()
	s.settle()
	require.Equal(t, DirectStatus{Compared: true}, s.Status().Direct)
	mount := former.unmount()
	s.requireValues("kept")
	mount()

	putBack(former)
	s.restart()
	s.settle()
	former.unmount()
	s.requireValues("kept", "lost")
}

func TestScrubFindsMissingBundle(t *testing.T) {
	s := startDirect(t)
	s.appendBundle("first")
	s.appendLost("lost")
	s.appendBundle("last")
	s.runInSteps(DefaultScrubInterval+day, day/4)
	require.ErrorContains(t, s.Status().Direct.Damage, "offsets 1 to 1")
}
