// Package upload does the leader's work on the bucket: it keeps a continuous backup of the log there, and moves old
// records of tiered topics there.
//
// The backup consists of base backups, which are snapshots of the whole log, and archived segments, which hold the
// entries after them. A small head object records how far a restore reaches. Tiered objects hold batches that the nodes
// no longer keep on their disks. Package claim tells the leader whether it may write to the bucket at all. The design
// is in continuous-backup.md and tiered-storage.md in docs/internals.
//
// An [Uploader] gets its time from Options.Now, so that the simulator can run it. Its owner calls [Uploader.Ship],
// [Uploader.Maintain], [Uploader.Tier] and [Uploader.Scrub] many times per Config.Interval, each on its own goroutine,
// because they block on requests to the bucket.
package upload

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"math"
	"sync"
	"sync/atomic"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/claim"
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
	// maxCleanerDelay is the longest time for which an overdue backup upload may hold back the log cleaner.
	maxCleanerDelay = 6 * time.Hour
	// MaxArchivedSegmentBytes is the default of Options.ArchivedSegmentBytes, and the most that is useful.
	MaxArchivedSegmentBytes = 64 << 20
	// checkIntervals is the time between periodic checks that the bucket still belongs to this cluster, as a multiple
	// of Config.Interval.
	checkIntervals = 4
)

// Config says where a backup is, and how it is kept.
type Config struct {
	Bucket bucket.Bucket
	// Interval is the time within which a committed entry is in the bucket. Default: DefaultInterval.
	Interval time.Duration
	// BackupRetention is how far back a restore can go. Default: DefaultKeep.
	BackupRetention time.Duration
	// ScrubInterval is the time within which the leader reads each object, to find damage. Negative: never. Default:
	// DefaultScrubInterval.
	ScrubInterval time.Duration
	// FormerBuckets are buckets that the cluster used earlier. Tiered objects that are not in Bucket are read and
	// copied from there. They are never written to.
	FormerBuckets []bucket.Bucket
}

// Buckets returns Bucket and the former ones, in the order in which readers look for an object.
func (c Config) Buckets() []bucket.Bucket {
	return append([]bucket.Bucket{c.Bucket}, c.FormerBuckets...)
}

// interval returns the time within which each committed entry must be in the bucket: the stored setting, or else
// Config.Interval.
func (o *Options) interval() time.Duration {
	return o.Node.Catalog().Config().Duration(catalog.BucketInterval, o.Interval)
}

// uploadDelay returns how long new entries wait before they are uploaded. They must be in the bucket within the
// interval, so a third of that is left for the upload itself, or for an election.
func (o *Options) uploadDelay() time.Duration { return o.interval() * 2 / 3 }

// retryDelay returns how long to wait after an ordinary error of the bucket.
func (o *Options) retryDelay() time.Duration { return o.interval() / retriesPerInterval }

// recheckInterval returns the time between periodic checks of the bucket, such as whether it is still this cluster's.
func (o *Options) recheckInterval() time.Duration { return checkIntervals * o.interval() }

// notLeading is what Node.Term returns on a node that is not the leader.
const notLeading = 0

// Node has the methods of replication.Node that an uploader needs.
type Node interface {
	claim.Node
	// Clocks returns bounds for the current time by the nodes' clocks, in Unix milliseconds, or 0 if it is unknown.
	Clocks(ctx context.Context) (low, high int64)
	// DiskTight reports whether the disk is almost full.
	DiskTight() bool
	// Damaged tells the node that its log is corrupt.
	Damaged(*storage.CorruptionError)
	Partitions() partition.Reader
	// With SawClaim, a follower tells the leader which claim (ownership marker) it has found in the bucket; 0 means
	// none.
	SawClaim(ctx context.Context, serial uint64)
	// MajoritySawClaim reports whether a majority of the voters have found that claim, and so use the same bucket.
	MajoritySawClaim(ctx context.Context, serial uint64) bool
	// MayPruneBucket reports whether a majority of the voters agrees that backups older than Config.BackupRetention may
	// be deleted.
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
	// Random returns the id with which this leader marks the bucket as its own. A clone of the server must get another
	// id, even if a running virtual machine was cloned, so the number should come from the kernel.
	Random func() uint64
	// Parallel is how many archived segments (objects with new log entries), and how many tiered objects, are uploaded
	// at a time. A base backup (a full copy of the log) uploads half as many files at a time. Default: 1.
	Parallel int
	// Serial makes the requests of parallel uploads one after the other, without goroutines. It is for simulations.
	Serial bool
	// ArchivedSegmentBytes is the size of entries at which an archived segment is full. Default: 64 MiB.
	ArchivedSegmentBytes int
	// Pace, if set, is called with the number of bytes sent, and may block until ctx ends to limit the rate. Uploads
	// of new log entries skip it when the backup is behind schedule.
	Pace func(ctx context.Context, bytes int)
	// Replaced, if set, is called whenever the bucket shows that a promoted standby has replaced this cluster.
	Replaced func(catalog.Promotion)
	Tier     TierOptions
	Logger   *slog.Logger
}

// Uploader backs up a node's log to a bucket and tiers its records, while the node is the leader. Its methods may be
// called concurrently, but only one call each of Ship, Maintain, Tier and Scrub may run at a time.
type Uploader struct {
	opts   Options
	claims *claim.Guard

	mu       sync.Mutex
	progress progress           // how much of the log has been uploaded in this term
	status   Status             // without the fields that are computed from progress
	failures [kindsOfWork]error // the current error of each kind of work, or nil
	snapshot *storage.Snapshot  // of the base backup that is being uploaded; may be nil

	sentBytes, scrubbedBytes, storedBytes atomic.Int64 // in bytes: see Status

	// Each of these does the work of one method. Only that method uses it, so its state needs no lock.
	shipper    shipper    // Ship uploads new log entries
	maintainer maintainer // Maintain makes base backups, and deletes expired ones
	tierer     tierer     // Tier moves old records to the bucket
	follower   follower   // on a follower, Tier checks that the node sees the leader's bucket
	scrubber   scrubber   // Scrub reads the bucket to find damage

	admission admission // AdmitBundles checks the bundles of direct topics
	suspicion suspicion // readers and the scrub ask Tier to look for lost bundles

	majorityKeepsLonger atomic.Bool // a majority of the nodes is configured to keep backups longer than this node
}

// progress records how much of the log has been uploaded in the current term. The uploader's goroutines share it under
// Uploader.mu. Times are values of Options.Now.
type progress struct {
	claim.Leader
	ownsBucket     bool          // the leader has taken ownership of the bucket, and knows where to continue
	ownerCheckedAt time.Duration // when it last verified that ownership

	uploadedEnd   storage.Position // where the next upload begins
	caughtUpAt    time.Duration    // everything that was committed at this time lies before uploadedEnd
	restorableEnd storage.Position // how far a restore reaches

	// If the upload has skipped entries, the backup has a gap. Later uploads cannot be restored until there is a new
	// base backup (a full copy of the log).
	openGapID uint64        // the current gap, or noGap
	lastGapID uint64        // gaps are numbered 1, 2, 3 and so on
	gapSince  time.Duration // entries committed since then may not be restorable

	listingRequests uint64 // incremented to ask for a listing of the bucket ahead of schedule
	listingResult

	tier         TierStatus // without Lag and Err
	direct       DirectStatus
	tierDueSince *time.Duration // since when an upload to tiered storage has been due, or nil
}

// listingResult is what the last listing of the whole bucket has found, for the tasks that delete and verify objects.
type listingResult struct {
	listingCount uint64        // number of successful listings in this term
	window       restoreWindow // how far back the backup must stay restorable
	// the objects to check for damage; nil once that task has taken them
	scrubList            *scrubList
	oldestBackupEndIndex uint64                       // the index at which the oldest base backup ends, or 0
	needsFolder          func(repository.Folder) bool // whether a base backup needs a folder of bundles
}

// restoreWindow says how far back the backup must stay restorable. The zero value means that nothing may be deleted.
type restoreWindow struct {
	earliestTime  time.Time // now minus Config.BackupRetention
	earliestIndex uint64    // the lowest entry index at which a restored log can end
}

// noGap is the value of progress.openGapID while no entries are missing from the backup.
const noGap = 0

// backupHasGap reports whether entries are missing from the backup, so that it needs a new full copy of the log.
func (p *progress) backupHasGap() bool { return p.openGapID != noGap }

// beginGap records that entries are missing from the backup. A restore cannot replay past this gap, so later uploads
// are useless until there is a new base backup (a full copy of the log).
func (p *progress) beginGap() {
	if planted.Bug("gap without base backup") {
		return // a deliberate bug, only in test builds
	}
	if !p.backupHasGap() {
		// The backup is complete up to the time of the last upload.
		p.gapSince = p.caughtUpAt
	}
	// Number the gaps, so that a base backup can tell whether another gap began while it was being uploaded.
	p.lastGapID++
	p.openGapID = p.lastGapID
}

// closeGap records that a new base backup, a full copy of the log up to backupEnd, makes up for entries that were never
// uploaded. gapID is the gap that was open when the copy began. A newer gap may lie after backupEnd, so it stays open.
func (p *progress) closeGap(gapID uint64, backupEnd storage.Position) {
	if !p.backupHasGap() || p.openGapID != gapID {
		return
	}
	p.openGapID = noGap
	// A restore now reaches the end of the base backup, or of the entries uploaded after it.
	p.restorableEnd = backupEnd
	if p.uploadedEnd.Index > backupEnd.Index {
		p.restorableEnd = p.uploadedEnd
	}
}

// The kinds of work whose failures the uploader tracks separately. They index Uploader.failures.
const (
	shipping          = iota // archiving new entries
	maintaining              // making and deleting base backups
	scrubbing                // verifying objects
	following                // checking that a follower sees the leader's bucket
	moving                   // uploading tiered objects
	collectingGarbage        // deleting unneeded tiered objects
	copying                  // copying tiered objects from a former bucket
	keepingBundles           // raising the generation, and deleting bundles
	copyingBundles           // copying bundles from a former bucket
	kindsOfWork
)

// New returns an uploader.
func New(o Options) *Uploader {
	o.Interval = cmp.Or(o.Interval, DefaultInterval)
	o.BackupRetention = cmp.Or(o.BackupRetention, DefaultKeep)
	o.ScrubInterval = cmp.Or(o.ScrubInterval, DefaultScrubInterval)
	o.Tier.ManyObjects = cmp.Or(o.Tier.ManyObjects, defaultManyObjects)
	o.Parallel = max(o.Parallel, 1)
	o.ArchivedSegmentBytes = cmp.Or(o.ArchivedSegmentBytes, MaxArchivedSegmentBytes)
	if o.Pace == nil {
		o.Pace = func(context.Context, int) {}
	}
	if o.Tier.Pace == nil {
		o.Tier.Pace = o.Pace
	}
	if o.Tier.DiskBytes == nil {
		o.Tier.DiskBytes = func() int64 { return 0 }
	}
	o.Tier.ObjectBytes = cmp.Or(o.Tier.ObjectBytes, defaultObjectBytes)
	o.Tier.BlockBytes = cmp.Or(o.Tier.BlockBytes, defaultBlockBytes)
	u := &Uploader{opts: o, progress: progress{caughtUpAt: o.Now()}}
	u.shipper.u, u.maintainer.u, u.tierer.u, u.follower.u, u.scrubber.u = u, u, u, u, u
	u.claims = claim.New(claim.Options{
		Bucket:        o.Bucket,
		FormerBuckets: o.FormerBuckets,
		Node:          o.Node,
		SyncLog:       u.syncLog,
		Random:        o.Random,
		Verified: func(term uint64) {
			u.updateInTerm(term, func(p *progress) { p.ownerCheckedAt = u.opts.Now() })
		},
		Suspend:  u.suspend,
		Replaced: o.Replaced,
	})
	return u
}

// Period returns how often the owner should call Ship and Maintain: 30 times per Config.Interval, so that they notice
// due work promptly, but with 1 to 250 ms between calls.
func (u *Uploader) Period() time.Duration {
	return min(max(u.opts.interval()/30, time.Millisecond), 250*time.Millisecond)
}

// Status describes the state of continuous backup and tiering on one node.
type Status struct {
	// SentBytes counts the uploaded bytes, ScrubbedBytes the bytes that the scrub has read, and Failures the failed
	// attempts, since the start of the node.
	SentBytes, ScrubbedBytes int64
	Failures                 uint64
	// FollowerErr says why a follower has not found the current claim in its bucket. It may be ErrDifferentBuckets.
	FollowerErr error
	// Leading says that this node uploads. Otherwise the later fields are zero.
	Leading bool
	// Lag is an upper bound for the age of the oldest committed entry that cannot be restored, or 0. It counts at most
	// from the election.
	Lag time.Duration
	// RestorableEnd is the log position up to which the backup can be restored, or zero while that is unknown.
	RestorableEnd storage.Position
	// NeedsBaseBackup means that the newest entries cannot be restored until a new base backup is complete.
	NeedsBaseBackup bool
	// BlocksCleaner means that an overdue upload is holding back the log cleaner on all nodes. HoldsRemoved means that
	// the snapshot of a running base backup keeps deleted files on the disk.
	BlocksCleaner, HoldsRemoved bool
	// Err is the error of the last attempt to archive entries, or else to maintain the base backups, or to scrub.
	Err error
	// NeedsOperator says that Err lasts until an operator acts: this is the wrong bucket, or it has another cluster,
	// history or version.
	NeedsOperator bool

	// OldestBaseBackup and NewestBaseBackup are zero if no base backup is known.
	OldestBaseBackup, NewestBaseBackup time.Time
	// StoredBytes is the size in bytes of the objects in the last listing, plus what this leader has uploaded since.
	StoredBytes int64
	// Damage is the first problem that the last listing found in the bucket.
	Damage error

	Tier   TierStatus
	Direct DirectStatus
}

// BucketsDiffer reports whether the nodes appear not to share one bucket: either this node cannot see what the cluster
// has written, or it is the leader and no majority can see its uploads.
func (s *Status) BucketsDiffer() bool {
	return errors.Is(s.FollowerErr, ErrDifferentBuckets) ||
		errors.Is(s.Err, claim.ErrWrongBucket) ||
		errors.Is(s.Tier.Err, ErrUnconfirmed)
}

// Status reports the progress and the errors of the backup and of tiered storage. It does not wait for the bucket.
func (u *Uploader) Status() Status {
	u.mu.Lock()
	p := u.progress
	st := u.status
	snapshot := u.snapshot
	failures := u.failures
	u.mu.Unlock()

	st.SentBytes = u.sentBytes.Load()
	st.ScrubbedBytes = u.scrubbedBytes.Load()
	st.StoredBytes = u.storedBytes.Load()
	if u.opts.Node.Term() == notLeading {
		return Status{
			SentBytes:     st.SentBytes,
			ScrubbedBytes: st.ScrubbedBytes,
			Failures:      st.Failures,
			FollowerErr:   failures[following],
		}
	}
	err := cmp.Or(failures[shipping], failures[maintaining], failures[scrubbing])
	// If the log records that a second writer uses the bucket, report that rather than a temporary error.
	if !isBucketUnusable(err) {
		err = cmp.Or(u.claims.Conflict(), err)
	}
	st.Leading = true
	st.RestorableEnd = p.restorableEnd
	st.NeedsBaseBackup = p.backupHasGap()
	st.Err = err
	st.NeedsOperator = isBucketUnusable(err)
	st.Tier = p.tier
	st.Tier.Err = cmp.Or(failures[moving], failures[collectingGarbage], failures[copying])
	st.Direct = p.direct
	st.Direct.Err = cmp.Or(failures[keepingBundles], failures[copyingBundles])
	if p.tierDueSince != nil {
		st.Tier.Lag = u.opts.Now() - *p.tierDueSince
	}
	switch {
	case p.backupHasGap():
		// Entries are missing from the backup, so nothing that was uploaded since can be restored.
		st.Lag = u.opts.Now() - p.gapSince
	case !p.ownsBucket || p.uploadedEnd.Index < u.committedIndex():
		// Uploads have not begun in this term, or committed entries are waiting.
		st.Lag = u.opts.Now() - p.caughtUpAt
	}
	uploadIsLate := u.opts.Now()-p.caughtUpAt > u.opts.interval()
	st.BlocksCleaner = uploadIsLate && u.BackedUpIndex() != noCleanerLimit
	st.HoldsRemoved = snapshot != nil && u.opts.Log.HoldsRemoved(snapshot)
	return st
}

// SetMajorityKeepsLonger tells the uploader whether a majority of the nodes is configured to keep backups for longer
// than this node is. It may be called at any time.
//
// The answer is cached for [Uploader.BackedUpIndex], which runs inside the replication core and so cannot query it. It
// may be stale, and must not be used to decide which backups to delete.
func (u *Uploader) SetMajorityKeepsLonger(longer bool) { u.majorityKeepsLonger.Store(longer) }

// backupRetention returns the retention of backups that the uploader assumes when it schedules its work.
func (u *Uploader) backupRetention() time.Duration {
	keep := u.opts.Node.Catalog().Config().Duration(catalog.BucketKeep, u.opts.BackupRetention)
	if u.majorityKeepsLonger.Load() {
		// This node's setting is probably too short by mistake. Following it would make frequent base backups that
		// nothing deletes, and the log cleaner would give up too early on waiting for a late upload.
		return max(keep, DefaultKeep)
	}
	return keep
}

// noCleanerLimit is the result of [Uploader.BackedUpIndex] that lets the log cleaner run without waiting for uploads.
const noCleanerLimit = math.MaxUint64

// BackedUpIndex keeps the log cleaner from removing entries that are not backed up yet. It returns the index of the
// last uploaded entry, beyond which no node may clean. It implements [core.Config.BackedUpIndex].
//
// A broken bucket must not fill the disks. BackedUpIndex therefore returns math.MaxUint64 (no limit) if the upload is
// long overdue, or if it is late or failing while the disk is almost full.
func (u *Uploader) BackedUpIndex() uint64 {
	u.mu.Lock()
	p := u.progress
	failing := u.failures[shipping] != nil
	u.mu.Unlock()
	overdueBy := u.opts.Now() - p.caughtUpAt - u.opts.interval()
	longOverdue := overdueBy > min(maxCleanerDelay, u.backupRetention())
	lateOrFailing := overdueBy > 0 || failing
	if longOverdue || lateOrFailing && u.opts.Node.DiskTight() {
		return noCleanerLimit
	}
	return p.uploadedEnd.Index
}

func (u *Uploader) loadProgress() progress {
	u.mu.Lock()
	defer u.mu.Unlock()
	return u.progress
}

func (u *Uploader) updateProgress(change func(p *progress)) {
	u.mu.Lock()
	defer u.mu.Unlock()
	change(&u.progress)
}

// suspend pauses all uploads and deletions, unless the given Raft term is already over. They continue when
// [Uploader.Ship] has verified again that the bucket belongs to this cluster.
func (u *Uploader) suspend(term uint64) {
	u.updateInTerm(term, func(p *progress) { p.ownsBucket = false })
}

// bucketState returns what the log records about the ownership of the bucket.
func (u *Uploader) bucketState() catalog.BucketState { return u.opts.Node.Catalog().BucketState() }

// committedIndex returns the index of the last committed entry that the log has.
func (u *Uploader) committedIndex() uint64 {
	m := u.opts.Log.Metrics()
	if planted.Bug("uncommitted upload") { // a deliberate bug, only in test builds
		return m.LastIndex
	}
	return min(m.CommittedIndex, m.LastIndex)
}

// syncLog makes the committed entries durable, so that a power failure cannot leave the bucket ahead of the log.
func (u *Uploader) syncLog() error {
	if !u.opts.Unsynced { // the node syncs each append anyway
		return nil
	}
	return u.opts.Log.Sync()
}

// parallelism returns how many requests may be in flight: count, or 1 in a simulation.
func (u *Uploader) parallelism(count int) int {
	if u.opts.Serial {
		return 1
	}
	return count
}

// transferOptions returns the options for an upload. They count the sent bytes for the status, and call pace, which may
// block to limit the rate.
func (u *Uploader) transferOptions(parallel int, pace func(bytes int)) repository.Transfer {
	return repository.Transfer{Parallel: u.parallelism(parallel), Progress: func(bytes int) {
		u.sentBytes.Add(int64(bytes))
		pace(bytes)
	}}
}

// isBucketUnusable reports whether err means that the leader must not use the bucket until an operator intervenes.
func isBucketUnusable(err error) bool {
	return errors.Is(err, claim.ErrConflict) ||
		errors.Is(err, claim.ErrWrongBucket) ||
		errors.Is(err, repository.ErrForeign) ||
		errors.Is(err, storage.ErrVersion)
}

// recordResult records the result of one attempt at a task, such as uploading the log (shipping), for
// [Uploader.Status]. It logs when the task starts to fail, and when it works again. If err shows that the local log is
// corrupt, it also tells the node.
func (u *Uploader) recordResult(ctx context.Context, work int, err error) {
	if ctx.Err() != nil || errors.Is(err, core.ErrNotLeader) {
		return
	}
	if work != shipping && isBucketUnusable(err) && !u.loadProgress().ownsBucket {
		return // the leader must not use this bucket; only the shipping task reports that, for all tasks
	}
	if damage := storage.DamageIn(err); damage != nil {
		u.opts.Node.Damaged(damage)
	}
	u.mu.Lock()
	earlier := u.failures[work]
	u.failures[work] = err
	if err != nil {
		u.status.Failures++
	}
	u.mu.Unlock()
	what := [...]string{
		shipping:          "upload the log to",
		maintaining:       "maintain the base backups in",
		scrubbing:         "scrub",
		following:         "find the leader's objects in",
		moving:            "move tiered records to",
		collectingGarbage: "delete tiered objects in",
		copying:           "copy tiered objects to",
		keepingBundles:    "look after the records of direct topics in",
		copyingBundles:    "copy the records of direct topics to",
	}[work]
	needsOperator := isBucketUnusable(err) || errors.Is(err, ErrDifferentBuckets) || errors.Is(err, ErrUnconfirmed)
	startedFailing := err != nil && earlier == nil
	switch {
	case startedFailing, needsOperator && err.Error() != earlier.Error():
		u.opts.Logger.Warn("cannot "+what+" the bucket", "bucket", u.bucket().String(), "err", err)
	case err == nil && earlier != nil:
		u.opts.Logger.Info("can "+what+" the bucket again", "bucket", u.bucket().String())
	}
}
