// Package upload keeps a continuous backup of the log in a bucket, and moves tiered records there, while its node leads. docs/internals/continuous-backup.md and
// docs/internals/tiered-storage.md in package replication have the design.
//
// An [Uploader] gets its time from Options.Now, so the simulator can run it. Its owner calls [Uploader.Ship], [Uploader.Maintain],
// [Uploader.Tier] and [Uploader.Scrub] many times within each interval, on one goroutine each. They wait for the bucket.
package upload

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"sync"
	"sync/atomic"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/partition"
	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/storage/repository"
)

// Defaults of [Config].
const (
	DefaultInterval      = 15 * time.Second
	DefaultKeep          = 7 * 24 * time.Hour
	DefaultScrubInterval = 30 * 24 * time.Hour
)

const (
	// maxHold is the longest time that cleaning waits for an upload.
	maxHold = 6 * time.Hour
	// MaxArchivedSegmentBytes is the default of Options.ArchivedSegmentBytes, and the most that is useful.
	MaxArchivedSegmentBytes = 64 << 20
)

// Config says where a backup is, and how it is kept.
type Config struct {
	Bucket bucket.Bucket
	// Interval is the time within which a committed entry is in the bucket. Default: DefaultInterval.
	Interval time.Duration
	// Keep is how far back a restore can go. Default: DefaultKeep.
	Keep time.Duration
	// ScrubInterval is the time within which the leader reads each object, to find damage. Negative: never. Default: DefaultScrubInterval.
	ScrubInterval time.Duration
	// Former are buckets from which the tiered objects come that Bucket lacks. They never change.
	Former []bucket.Bucket
}

// Buckets returns Bucket and the former ones, in the order in which readers look for an object.
func (c Config) Buckets() []bucket.Bucket { return append([]bucket.Bucket{c.Bucket}, c.Former...) }

// Node has the methods of replication.Node that an uploader needs.
type Node interface {
	Term() uint64
	ReadIndex(ctx context.Context) (uint64, error)
	Clocks(ctx context.Context) (low, high int64)
	Catalog() *catalog.Reader
	DiskTight() bool
	Damaged(*storage.CorruptionError)
	Partitions() partition.Reader
	Append(ctx context.Context, a *core.Append) error
	SawClaim(ctx context.Context, serial uint64)
	MajoritySawClaim(ctx context.Context, serial uint64) bool
	MayPruneBucket(ctx context.Context) bool
}

// Options configure an [Uploader]. Bucket, Log, Node, Now, Random and Logger are required.
type Options struct {
	Config
	Log *storage.Log
	// Unsynced says that committed entries may not be durable.
	Unsynced bool
	Node     Node
	// Now returns the time of a clock that never jumps.
	Now func() time.Duration
	// Random returns a random number, which tells this leader from a copy of it. It should come from the kernel, so that it also differs
	// in the clone of a running virtual machine.
	Random func() uint64
	// Parallel is the number of pieces, and of tiered objects, that are uploaded at a time. A base uploads half as many segments. Default: 1.
	Parallel int
	// Serial makes the requests of parallel uploads one after the other, without goroutines. It is for simulations.
	Serial bool
	// ArchivedSegmentBytes is the size of entries at which a piece is full. Default: 64 MiB.
	ArchivedSegmentBytes int
	// Pace, if set, is called with the bytes that were sent, except for pieces that are late. It may wait until ctx ends, to spread the load.
	Pace   func(ctx context.Context, bytes int)
	Tier   TierOptions
	Logger *slog.Logger
}

// Uploader uploads one node's log. Its methods may be called concurrently, but only one call each of Ship, Maintain, Tier and Scrub at a time.
type Uploader struct {
	o Options

	mu       sync.Mutex
	progress progress
	status   Status // without the fields that follow from progress
	failures [kindsOfWork]error
	snapshot *storage.Snapshot // of the base that is being uploaded; may be nil

	sent, scrubbed, stored atomic.Int64 // in bytes: see Status

	shipper    shipper    // belongs to Ship
	maintainer maintainer // belongs to Maintain
	tierer     tierer     // belongs to Tier
	follower   follower   // belongs to Tier
	scrubber   scrubber   // belongs to Scrub

	keepDisputed atomic.Bool
}

// progress says how far the log is in the bucket.
type progress struct {
	tenure
	// resumed says that the bucket belongs to this history, and that the uploader knows where to continue. The claims were last listed at checkedAt.
	resumed   bool
	checkedAt time.Duration
	// Pieces have the entries up to next. All entries that were committed at the time shipped come before it.
	next    storage.Position
	shipped time.Duration
	// A restore reaches confirmed. While no base leads to the newest pieces, gap is not 0: it counts such events. gapSince is then
	// the time at which the oldest entry that cannot be restored may have been committed.
	confirmed storage.Position
	gap       uint64
	gapSince  time.Duration
	gaps      uint64 // the last value of gap
	// surveys counts the surveys that have found the bucket to be the cluster's. The last one has set window, and scrubList, which is nil
	// once the scrub has taken it. To ask for a survey before its time, increment wantedSurveys.
	surveys, wantedSurveys uint64
	window                 restoreWindow
	scrubList              *scrubList
	firstRestorable        uint64 // the index at which the oldest base ended then, or 0
	// tier lacks Lag and Err. tierDue is the time from which on the lag counts, or nil.
	tier    TierStatus
	tierDue *time.Duration
}

// restoreWindow is the part of the history that the bucket must keep. It is zero while nothing may be deleted.
type restoreWindow struct {
	since  time.Time // Config.Keep ago
	oldest uint64    // no restore can end before this index
}

// beginGap notes that the next pieces cannot be restored until there is a new base.
func (p *progress) beginGap() {
	if planted.Bug("gap without base") {
		return
	}
	if p.gap == 0 {
		p.gapSince = p.shipped
	}
	p.gaps++
	p.gap = p.gaps
}

// The positions in Uploader.failures.
const (
	shipping = iota
	maintaining
	scrubbing
	following
	moving
	sweeping
	copying
	kindsOfWork
)

// New returns an uploader.
func New(o Options) *Uploader {
	o.Interval, o.Keep = cmp.Or(o.Interval, DefaultInterval), cmp.Or(o.Keep, DefaultKeep)
	o.ScrubInterval = cmp.Or(o.ScrubInterval, DefaultScrubInterval)
	o.Tier.ManyObjects = cmp.Or(o.Tier.ManyObjects, defaultManyObjects)
	o.Parallel, o.ArchivedSegmentBytes = max(o.Parallel, 1), cmp.Or(o.ArchivedSegmentBytes, MaxArchivedSegmentBytes)
	if o.Pace == nil {
		o.Pace = func(context.Context, int) {}
	}
	if o.Tier.Pace == nil {
		o.Tier.Pace = o.Pace
	}
	if o.Tier.DiskBytes == nil {
		o.Tier.DiskBytes = func() int64 { return 0 }
	}
	o.Tier.ObjectBytes, o.Tier.BlockBytes = cmp.Or(o.Tier.ObjectBytes, defaultObjectBytes), cmp.Or(o.Tier.BlockBytes, defaultBlockBytes)
	return &Uploader{o: o, progress: progress{shipped: o.Now()}}
}

// Period returns the time between two calls of Ship, and between two calls of Maintain.
func (u *Uploader) Period() time.Duration {
	return min(max(u.o.Interval/30, time.Millisecond), 250*time.Millisecond)
}

// Status describes the upload.
type Status struct {
	// Sent counts the uploaded bytes, Scrubbed the bytes that the scrub has read, and Failures the failed attempts, since the start of the node.
	Sent, Scrubbed int64
	Failures       uint64
	// FollowerErr says why a follower has not found the current claim in its bucket. It may be ErrDifferentBuckets.
	FollowerErr error
	// Leading says that this node uploads. Otherwise the later fields are zero.
	Leading bool
	// Lag is an upper bound for the age of the oldest committed entry that cannot be restored, or 0. It counts at most from the election.
	Lag time.Duration
	// Confirmed is the place up to which a restore reaches. It is zero while that is unknown.
	Confirmed storage.Position
	// NeedsBaseBackup says that a restore cannot reach the newest entries before a new base is complete.
	NeedsBaseBackup bool
	// HoldsCleaning says that a late upload keeps the members from cleaning. HoldsRemoved says that a base keeps removed files on the disk.
	HoldsCleaning, HoldsRemoved bool
	// Err is the error of the last attempt to upload pieces, or else to maintain the bases, or to scrub.
	Err error
	// Refused says that Err lasts until an operator acts: this is the wrong bucket, or it has another cluster, history or version.
	Refused bool

	// OldestBaseBackup and NewestBaseBackup are times of bases; zero if none is known. Stored is the size of all objects, in bytes: what the
	// last survey has found, and what this leader has uploaded since.
	OldestBaseBackup, NewestBaseBackup time.Time
	Stored                             int64
	// Damage is the first problem that the last survey has found in the bucket.
	Damage error

	Tier TierStatus
}

// BucketsDiffer reports whether this node does not see the cluster's bucket, or leads nodes of which no majority does.
func (s *Status) BucketsDiffer() bool {
	return errors.Is(s.FollowerErr, ErrDifferentBuckets) || errors.Is(s.Err, ErrWrongBucket) || errors.Is(s.Tier.Err, ErrUnconfirmed)
}

// Status returns the present status. It does not wait for the bucket.
func (u *Uploader) Status() Status {
	u.mu.Lock()
	p, st, snapshot, err := u.progress, u.status, u.snapshot, cmp.Or(u.failures[:following]...)
	followerErr := u.failures[following]
	p.tier.Err = cmp.Or(u.failures[moving:]...)
	u.mu.Unlock()
	st.Sent, st.Scrubbed, st.Stored = u.sent.Load(), u.scrubbed.Load(), u.stored.Load()
	if u.o.Node.Term() == 0 {
		return Status{Sent: st.Sent, Scrubbed: st.Scrubbed, Failures: st.Failures, FollowerErr: followerErr}
	}
	if !isRefusal(err) { // a saved conflict also shows while the bucket is down
		err = cmp.Or(conflictErrors[u.bucketState().Conflict], err)
	}
	st.Leading, st.Confirmed, st.NeedsBaseBackup, st.Err = true, p.confirmed, p.gap != 0, err
	st.Refused, st.Tier = isRefusal(err), p.tier
	if p.tierDue != nil {
		st.Tier.Lag = u.o.Now() - *p.tierDue
	}
	switch {
	case p.gap != 0:
		st.Lag = u.o.Now() - p.gapSince
	case !p.resumed || p.next.Index < u.committed():
		st.Lag = u.o.Now() - p.shipped
	}
	st.HoldsCleaning = u.o.Now()-p.shipped > u.o.Interval && u.Hold() != math.MaxUint64
	st.HoldsRemoved = snapshot != nil && u.o.Log.HoldsRemoved(snapshot)
	return st
}

// DisputeKeep says whether a majority of the nodes keep backups for longer than Config.Keep. It may be called at any time.
// [Uploader.Hold] needs this copy, because the core calls Hold and cannot be asked from there. The copy can be out of date, so deletions
// ask Node.MayPruneBucket instead.
func (u *Uploader) DisputeKeep(disputed bool) { u.keepDisputed.Store(disputed) }

// keep returns the value of Config.Keep from which pauses are derived. A value that is too short by mistake must neither end the hold
// on cleaning early, nor cause frequent base backups, which nothing would delete.
func (u *Uploader) keep() time.Duration {
	if u.keepDisputed.Load() {
		return max(u.o.Keep, DefaultKeep)
	}
	return u.o.Keep
}

// Hold returns the index after which the members must not clean, or math.MaxUint64. It is for [core.Config.Hold].
func (u *Uploader) Hold() uint64 {
	u.mu.Lock()
	p, failing := u.progress, u.failures[shipping] != nil
	u.mu.Unlock()
	late := u.o.Now() - p.shipped - u.o.Interval
	if late > min(maxHold, u.keep()) || (late > 0 || failing) && u.o.Node.DiskTight() {
		return math.MaxUint64
	}
	return p.next.Index
}

func (u *Uploader) load() progress {
	u.mu.Lock()
	defer u.mu.Unlock()
	return u.progress
}

func (u *Uploader) update(change func(p *progress)) {
	u.mu.Lock()
	defer u.mu.Unlock()
	change(&u.progress)
}

// committed returns the index of the last committed entry that the log has.
func (u *Uploader) committed() uint64 {
	m := u.o.Log.Metrics()
	if planted.Bug("uncommitted upload") {
		return m.LastIndex
	}
	return min(m.CommittedIndex, m.LastIndex)
}

// sync makes the committed entries durable, so that a power failure cannot leave the bucket ahead of the log.
func (u *Uploader) sync() error {
	if !u.o.Unsynced {
		return nil
	}
	return u.o.Log.Sync()
}

// confirm returns nil if the node has led in a term at some time during the call. Its log then has all entries that were committed before.
func (u *Uploader) confirm(ctx context.Context, term uint64) error {
	if _, err := u.o.Node.ReadIndex(ctx); err != nil {
		return fmt.Errorf("%w: %w", core.ErrNotLeader, err)
	}
	if u.o.Node.Term() != term {
		return core.ErrNotLeader
	}
	return nil
}

// concurrent returns how many of count parallel requests may be in flight.
func (u *Uploader) concurrent(count int) int {
	if u.o.Serial {
		return 1
	}
	return count
}

func (u *Uploader) transfer(parallel int, pace func(bytes int)) repository.Transfer {
	return repository.Transfer{Parallel: u.concurrent(parallel), Progress: func(bytes int) {
		u.sent.Add(int64(bytes))
		pace(bytes)
	}}
}

// isRefusal reports whether an error lasts until an operator acts.
func isRefusal(err error) bool {
	return errors.Is(err, ErrConflict) || errors.Is(err, ErrWrongBucket) || errors.Is(err, repository.ErrForeign) || errors.Is(err, storage.ErrVersion)
}

// report records the result of an attempt, and logs the beginning and the end of a series of failures.
func (u *Uploader) report(ctx context.Context, work int, err error) {
	if ctx.Err() != nil || errors.Is(err, core.ErrNotLeader) {
		return
	}
	if work != shipping && isRefusal(err) && !u.load().resumed {
		return // Ship reports the refusal, and its end
	}
	if damage := storage.DamageIn(err); damage != nil {
		u.o.Node.Damaged(damage)
	}
	u.mu.Lock()
	earlier := u.failures[work]
	u.failures[work] = err
	if err != nil {
		u.status.Failures++
	}
	u.mu.Unlock()
	what := [...]string{
		shipping: "upload the log to", maintaining: "maintain the bases in", scrubbing: "scrub", following: "find the leader's objects in",
		moving: "move tiered records to", sweeping: "delete tiered objects in", copying: "copy tiered objects to",
	}[work]
	needsOperator := isRefusal(err) || errors.Is(err, ErrDifferentBuckets) || errors.Is(err, ErrUnconfirmed)
	switch {
	case err != nil && earlier == nil, needsOperator && err.Error() != earlier.Error():
		u.o.Logger.Warn("cannot "+what+" the bucket", "bucket", u.o.Bucket.String(), "err", err)
	case err == nil && earlier != nil:
		u.o.Logger.Info("can "+what+" the bucket again", "bucket", u.o.Bucket.String())
	}
}
