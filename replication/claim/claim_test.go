package claim

import (
	"context"
	"encoding/json"
	"errors"
	"io"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/storage/executor"
	"github.com/zue-log/zue/storage/repository"
	"github.com/zue-log/zue/storage/vfs"
)

var errRefused = errors.New("refused")

// faultyBucket is a directory that can refuse uploads or deletions.
type faultyBucket struct {
	bucket.Dir
	putErr, deleteErr error
}

func newBucket(t *testing.T) *faultyBucket { return &faultyBucket{Dir: bucket.Dir{Path: t.TempDir()}} }

func (b *faultyBucket) Put(ctx context.Context, key string, size int64, write func(io.Writer) error) error {
	if b.putErr != nil {
		return b.putErr
	}
	return b.Dir.Put(ctx, key, size, write)
}

func (b *faultyBucket) Delete(ctx context.Context, keys []string) error {
	if b.deleteErr != nil {
		return b.deleteErr
	}
	return b.Dir.Delete(ctx, keys)
}

// server is a single server without goroutines. It implements Node.
type server struct {
	*Guard
	t       *testing.T
	bucket  *faultyBucket
	formers []bucket.Bucket
	disk    *vfs.Mem
	log     *storage.Log
	core    *core.Core
	leader  Leader
	deposed bool

	// What the guard has reported since the last restart.
	verified, suspended bool
	replacedBy          uint64
}

func (s *server) Term() uint64             { return s.core.BasicStatus().Term }
func (s *server) Catalog() *catalog.Reader { return s.core.Catalog() }

func (s *server) ReadIndex(context.Context) (uint64, error) {
	if s.deposed {
		return 0, core.ErrNoLeader
	}
	return 0, nil
}

func (s *server) Append(_ context.Context, a *core.Append) error {
	s.core.Append(a)
	s.finishWrites()
	return a.Err
}

func (s *server) finishWrites() {
	for out := s.core.Ready(); len(out.Writes) > 0; out = s.core.Ready() {
		for _, w := range out.Writes {
			s.core.Written(w, w.Do(s.log))
		}
	}
}

// newServer returns a server that has not used its bucket yet.
func newServer(t *testing.T) *server {
	s := &server{t: t, bucket: newBucket(t), disk: vfs.NewMem()}
	s.restart()
	return s
}

// newWriter returns a server that has taken its bucket over.
func newWriter(t *testing.T) *server {
	s := newServer(t)
	require.NoError(t, s.acquire())
	return s
}

// restart starts the server as after a power failure, with a new writer id.
func (s *server) restart() {
	s.disk = s.disk.Crash(nil)
	var err error
	s.log, err = storage.Open("data", storage.Options{
		FS: s.disk, Executor: executor.NewManual(time.Unix(1_900_000_000, 0)), ManualCommit: true,
		SegmentBytes: storage.MinSegmentBytes,
	})
	require.NoError(s.t, err)
	s.core, err = core.New(core.Config{
		Self: 1, Nodes: []core.Node{{ID: 1}}, Preferred: 1, ElectionTicks: 10, ReportTicks: 10, TimeoutTicks: 100,
		Log: s.log, Rand: rand.New(rand.NewPCG(1, 1)),
	})
	require.NoError(s.t, err)
	s.finishWrites()
	s.leader = Leader{Term: s.Term(), WriterID: rand.Uint64(), Cluster: repository.Cluster(s.Catalog().Cluster())}
	s.verified, s.suspended, s.replacedBy = false, false, 0
	s.Guard = New(Options{
		Bucket: s.bucket, FormerBuckets: s.formers, Node: s, Random: rand.Uint64,
		SyncLog:  func() error { return nil },
		Verified: func(uint64) { s.verified = true },
		Suspend:  func(uint64) { s.suspended = true },
		Replaced: func(p catalog.Promotion) { s.replacedBy = p.Cluster },
	})
}

// clone starts a server with a copy of the disk, and the same bucket.
func (s *server) clone() *server {
	c := *s
	c.restart()
	return &c
}

func accept(context.Context) error { return nil }
func refuse(context.Context) error { return errRefused }

// examine examines a bucket that has no backup.
func (s *server) examine() *Findings {
	noBackup := func(context.Context, Leader) (storage.Position, bool, error) { return storage.Position{}, false, nil }
	findings, err := s.Examine(s.t.Context(), s.leader, noBackup)
	require.NoError(s.t, err)
	return findings
}

// acquire does what a new leader does.
func (s *server) acquire() error {
	findings := s.examine()
	if err := s.Admit(s.t.Context(), findings, s.formers, accept); err != nil {
		return err
	}
	return s.TakeOver(s.t.Context(), findings)
}

// overrule does what "cluster claim-bucket" does.
func (s *server) overrule(checkNewBucket func(context.Context) error) error {
	findings := s.examine()
	if err := s.Overrule(s.t.Context(), findings, checkNewBucket); err != nil {
		return err
	}
	return s.TakeOver(s.t.Context(), findings)
}

func (s *server) claims() []repository.Claim {
	claims, err := repository.ListClaims(s.t.Context(), s.bucket, s.leader.Cluster)
	require.NoError(s.t, err)
	return claims
}

func (s *server) addForeignClaim() repository.Claim {
	foreign := repository.Claim{Writer: 1, Serial: 1}
	require.NoError(s.t, repository.WriteClaim(s.t.Context(), s.bucket, s.leader.Cluster, foreign))
	return foreign
}

func TestEachLeaderReplacesTheClaim(t *testing.T) {
	s := newServer(t)
	for i := range 3 {
		require.Equal(t, i == 0, s.examine().NewBucket())
		require.NoError(t, s.acquire())
		require.Equal(t, []repository.Claim{s.bucketState().Current}, s.claims())
		require.Equal(t, s.leader.WriterID, s.bucketState().Current.Writer)
		require.NoError(t, s.Check(t.Context(), s.leader))
		require.True(t, s.verified)
		require.False(t, s.suspended)
		s.restart()
	}
}

func TestCallerCanRefuseOnlyTheFirstBucket(t *testing.T) {
	s := newServer(t)
	require.ErrorIs(t, s.Admit(t.Context(), s.examine(), nil, refuse), errRefused)
	require.NoError(t, s.acquire())
	require.NoError(t, s.Admit(t.Context(), s.examine(), nil, refuse))
}

func TestBucketWithoutTheClaim(t *testing.T) {
	s := newWriter(t)
	s.bucket.Path = t.TempDir()
	require.ErrorIs(t, s.CheckStillClaimed(t.Context(), s.leader), ErrWrongBucket)
	require.True(t, s.suspended)
	require.ErrorIs(t, s.acquire(), ErrWrongBucket)
	require.ErrorIs(t, s.overrule(refuse), errRefused)
	require.Empty(t, s.claims(), "it may be the mount point of a share")
	require.NoError(t, s.overrule(accept))
	require.NoError(t, s.Check(t.Context(), s.leader))
}

func TestMoveNeedsTheClaimInAFormerBucket(t *testing.T) {
	s := newWriter(t)
	previous := s.bucket
	s.bucket, s.formers = newBucket(t), []bucket.Bucket{newBucket(t)}
	s.restart()
	require.ErrorContains(t, s.acquire(), "is not the previous bucket either")
	s.formers = append(s.formers, previous)
	require.NoError(t, s.acquire())
}

func TestOnlyAListingFindsAForeignClaim(t *testing.T) {
	s := newWriter(t)
	s.addForeignClaim()
	require.NoError(t, s.CheckStillClaimed(t.Context(), s.leader))
	require.ErrorIs(t, s.Check(t.Context(), s.leader), ErrBucketAlsoClaimed)
	require.True(t, s.suspended)
	require.False(t, s.verified)
}

// The claim of a successor looks like that of a clone.
func TestDeposedLeaderReportsNoConflict(t *testing.T) {
	s := newWriter(t)
	s.addForeignClaim()
	s.deposed = true
	err := s.Check(t.Context(), s.leader)
	require.ErrorIs(t, err, core.ErrNotLeader)
	require.NotErrorIs(t, err, ErrConflict)
}

func TestConflictLastsUntilAnOperatorResolvesIt(t *testing.T) {
	s := newWriter(t)
	foreign := s.addForeignClaim()
	require.ErrorIs(t, s.acquire(), ErrBucketAlsoClaimed)
	require.NoError(t, repository.DeleteClaims(t.Context(), s.bucket, s.leader.Cluster, []repository.Claim{foreign}))
	s.restart()
	require.ErrorIs(t, s.Conflict(), ErrBucketAlsoClaimed)
	require.ErrorIs(t, s.Check(t.Context(), s.leader), ErrBucketAlsoClaimed)
	require.ErrorIs(t, s.AskFollowersToConfirm(t.Context(), s.leader, repository.TieredID{Term: 1}), ErrConflict)
	require.ErrorIs(t, s.acquire(), ErrBucketAlsoClaimed)
	require.NoError(t, s.overrule(refuse), "this is not a new bucket")
	require.NoError(t, s.Conflict())
}

func TestOutdatedCloneNeedsANewBucket(t *testing.T) {
	original := newWriter(t)
	clone := original.clone()
	original.restart()
	require.NoError(t, original.acquire())

	require.ErrorIs(t, clone.acquire(), ErrBucketTakenOver)
	require.ErrorIs(t, clone.overrule(accept), ErrBucketTakenOver)
	require.ErrorIs(t, original.Check(t.Context(), original.leader), ErrBucketAlsoClaimed, "the clone has warned it")
	require.NoError(t, original.overrule(accept))
	require.Len(t, original.claims(), 1)

	clone.bucket = newBucket(t)
	clone.restart()
	require.ErrorIs(t, clone.acquire(), ErrUnresolved)
	require.NoError(t, clone.overrule(accept))
}

func TestDivergedBackupIsAConflict(t *testing.T) {
	s := newWriter(t)
	diverged := func(context.Context, Leader) (storage.Position, bool, error) {
		return storage.Position{Index: 100}, false, ErrBucketTakenOver
	}
	findings, err := s.Examine(t.Context(), s.leader, diverged)
	require.NoError(t, err)
	require.ErrorIs(t, s.Admit(t.Context(), findings, nil, accept), ErrBucketTakenOver)
	require.ErrorIs(t, s.Conflict(), ErrBucketTakenOver)
}

func TestFailedClaimIsAnnouncedOnce(t *testing.T) {
	s := newServer(t)
	s.bucket.putErr = errRefused
	for range 3 {
		require.ErrorIs(t, s.acquire(), errRefused)
		require.EqualValues(t, 1, s.bucketState().Version)
	}
	require.False(t, s.bucketState().Used())
}

func TestClaimsStayFew(t *testing.T) {
	s := newWriter(t)
	s.bucket.deleteErr = errRefused
	for range 2 * rememberedWriters { // the log must not forget writers whose claims it could not delete
		s.restart()
		require.NoError(t, s.acquire())
	}
	s.bucket.deleteErr = nil
	for i := range 2 * maxOldClaims {
		newest := repository.TieredID{Term: s.Term(), Serial: uint64(i)}
		require.NoError(t, s.AskFollowersToConfirm(t.Context(), s.leader, newest))
		require.Equal(t, newest, s.bucketState().NewestObject)
	}
	require.LessOrEqual(t, len(s.claims()), maxOldClaims+1)
	s.restart()
	require.NoError(t, s.acquire())
	require.Len(t, s.claims(), 1)
	require.LessOrEqual(t, len(s.bucketState().Announced), rememberedWriters+1)
}

func TestMarkOfAPromotedStandby(t *testing.T) {
	s := newWriter(t)
	const promoted = 7
	description, err := json.Marshal(catalog.Promotion{Cluster: promoted, Former: uint64(s.leader.Cluster)})
	require.NoError(t, err)
	require.NoError(t, repository.WriteMark(t.Context(), s.bucket, s.leader.Cluster, description))

	err = s.Check(t.Context(), s.leader)
	require.ErrorIs(t, err, ErrConflict)
	require.ErrorContains(t, err, repository.MarkKey(s.leader.Cluster))
	require.True(t, s.suspended)
	require.EqualValues(t, promoted, s.replacedBy)
}

func TestMarkOfAnotherClusterIsDamage(t *testing.T) {
	b := newBucket(t)
	description, err := json.Marshal(catalog.Promotion{Cluster: 7, Former: 2})
	require.NoError(t, err)
	require.NoError(t, repository.WriteMark(t.Context(), b, 1, description))
	require.ErrorIs(t, CheckNotReplaced(t.Context(), b, 1), repository.ErrDamaged)
}
