package upload

import (
	"context"
	"errors"
	"maps"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/claim"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage/repository"
)

// dueForEverything returns a server whose next start has to take over the bucket, archive and tier a record, make a
// base backup, and delete an old one with its tiered object.
func dueForEverything(t *testing.T) *server {
	s := startTiered(t)
	s.trimAll()
	s.runInSteps(2*day, day)
	s.appendRecord()
	s.clock.elapsed += DefaultKeep + day
	return s
}

// fork is like clone, but also copies the bucket and the clock.
func (s *server) fork() *server {
	c := *s
	c.clock = new(*s.clock)
	c.bucket = &memBucket{clock: c.clock, objects: maps.Clone(s.bucket.objects)}
	c.restart()
	c.opts.ScrubInterval = -1 // the scrub's requests depend on the random names of objects
	return &c
}

// An uploader that overlooks an error acts on an empty listing, or takes an object for stored.
func TestEachFailedRequestIsNoticed(t *testing.T) {
	original := dueForEverything(t)
	garbage := original.bucket.keys("tier/")[0]
	for failing := 1; ; failing++ {
		s, requests, failed := original.fork(), 0, ""
		s.bucket.before = func(request string) error {
			requests++
			if requests != failing || strings.HasPrefix(request, "delete writer/") { // the next takeover deletes old claims
				return nil
			}
			failed = request
			return errDown
		}
		s.runInSteps(time.Second, time.Second)
		if requests < failing {
			require.NotContains(t, s.bucket.objects, garbage)
			return
		}
		if failed != "" {
			require.ErrorIs(t, errors.Join(s.Status().Err, s.Status().Tier.Err, s.Status().Direct.Err), errDown,
				"request %d: %s",
				failing, failed)
			require.EqualValues(t, 1, s.Status().Failures)
		}
		s.tierRecord()
	}
}

// The leader is cut off from the majority, which may have elected another one.
func TestUnconfirmedLeaderDeletesNothing(t *testing.T) {
	original := dueForEverything(t)
	for _, resumed := range []bool{false, true} {
		s := original.fork()
		if resumed {
			s.Ship(t.Context(), false)
		}
		s.readIndex = func() error { return context.DeadlineExceeded }
		deletions := s.bucket.watch("delete ", nil)
		s.settle()
		require.Empty(t, *deletions)
	}
}

// Another server writes its claim after the listing of the objects. It may need the ones that this server takes for
// garbage.
func TestRivalJustBeforeDeletion(t *testing.T) {
	s := dueForEverything(t).fork()
	garbage := s.bucket.keys("tier/")[0]
	s.bucket.before = func(string) error {
		if s.Catalog().Objects().Count() > 0 { // the log has not forgotten the object yet
			return nil
		}
		s.bucket.before = nil
		return repository.WriteClaim(t.Context(), s.bucket, s.cluster(), repository.Claim{Writer: 1, Serial: 1})
	}
	s.settle()
	require.ErrorIs(t, s.Status().Err, claim.ErrConflict)
	require.Contains(t, s.bucket.objects, garbage)
}

func TestTopicDeletedDuringUpload(t *testing.T) {
	s := startTiered(t)
	const deleted = 5
	o, err := s.tierer.uploadObject(t.Context(), repository.TieredID{Partition: deleted, Term: s.Term()},
		&backlog{partition: deleted, endOffset: 1})
	require.NoError(t, err)
	require.Nil(t, o)
}

// A deposed leader fails while it reads the records. It has sent nothing, so it has nothing to clean up in a bucket
// that it may no longer own.
func TestUploadThatSentNothingDeletesNothing(t *testing.T) {
	s := startTiered(t)
	s.appendRecord()
	id := repository.TieredID{First: s.tieredEnd(), Term: s.Term()}
	s.follows = true
	requests := s.bucket.watch("", nil)
	_, err := s.tierer.uploadObject(t.Context(), id, &backlog{startOffset: id.First, endOffset: id.First + 1})
	require.ErrorIs(t, err, core.ErrNotLeader)
	require.Empty(t, *requests)
}

func TestUnverifiedUploadIsDeleted(t *testing.T) {
	s := startTiered(t)
	s.appendRecord()
	id := repository.TieredID{First: s.tieredEnd(), Term: s.Term()}
	s.bucket.fail("get tier/")
	_, err := s.tierer.uploadObject(t.Context(), id, &backlog{startOffset: id.First, endOffset: id.First + 1})
	require.ErrorIs(t, err, errDown)
	require.NotContains(t, s.bucket.objects, id.Key())
}

// A backlog of control batches or aborted ones needs no object, and must not be read again and again.
func TestBacklogWithoutRecords(t *testing.T) {
	s := startTiered(t)
	b := &backlog{startOffset: 1, endOffset: 1, bytes: 100, due: true}
	o, err := s.tierer.uploadObject(t.Context(), repository.TieredID{First: 1, Term: s.Term()}, b)
	require.NoError(t, err)
	require.Nil(t, o)
	require.Equal(t, &backlog{startOffset: 1, endOffset: 1, waitingSince: s.clock.elapsed}, b)
}

// Neither the other tests nor the simulator run requests at the same time.
func TestEachRunsInParallel(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		want := []error{nil, errDown, nil}
		var started sync.WaitGroup
		started.Add(len(want))
		require.Equal(t, want, (&tierer{u: new(Uploader)}).runParallel(len(want), func(i int) error {
			started.Done()
			started.Wait()
			return want[i]
		}))
	})
}
