package replication

import (
	"context"
	"crypto/rand"
	"encoding/binary"
	"errors"
	"fmt"
	"time"

	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/partition"
	"github.com/zue-log/zue/replication/upload"
	"github.com/zue-log/zue/storage/batch"
)

const (
	// parallelUploads is the number of archived segments that the leader uploads at a time.
	parallelUploads = 4
	// minArchivedSegmentBytes is the lowest target size of an archived segment. It limits the number of requests to the
	// bucket if the log's segments are small.
	minArchivedSegmentBytes = 1 << 20
	// uploadPause is the time between two writes of a rate-limited upload. It is shorter than most appends take.
	uploadPause = 2 * time.Millisecond
	// tierInterval is the longest time between two checks for records that should move to tiered storage.
	tierInterval = time.Second
)

// Values for the flush argument of uploadEntries.
const (
	uploadWhenDue = false
	uploadNow     = true
)

// Backup configures the bucket that holds the continuous backup and the tiered records. See
// docs/internals/continuous-backup.md and docs/internals/tiered-storage.md.
type Backup = upload.Config

// BackupStatus describes the upload of a continuous backup.
type BackupStatus = upload.Status

// Defaults of [Backup].
const (
	DefaultBackupInterval      = upload.DefaultInterval
	DefaultBackupKeep          = upload.DefaultKeep
	DefaultBackupScrubInterval = upload.DefaultScrubInterval
)

// ErrClaimRefused is wrapped by the errors of [Node.ClaimBucket], unless the request must be repeated at the leader.
var ErrClaimRefused = errors.New("the bucket was not claimed")

// startBackup starts the background tasks that use the bucket: the continuous backup, its maintenance, the search for
// damaged objects, and tiered storage. The tasks end with ctx. It must be called before the node processes any input.
func (n *Node) startBackup(ctx context.Context) {
	if n.opts.Backup.Bucket == nil {
		return
	}
	start := time.Now()
	// Upload objects of about the size of a log segment. Entries stay on the disk until they are uploaded, and a small
	// disk has no space to collect larger objects.
	archivedBytes := min(max(n.opts.Core.SegmentBytes, minArchivedSegmentBytes), upload.MaxArchivedSegmentBytes)
	n.uploader = upload.New(upload.Options{
		Config:               n.opts.Backup,
		Log:                  n.log,
		Unsynced:             n.opts.Core.Unsynced,
		Node:                 uploadNode{n},
		Parallel:             parallelUploads,
		Logger:               n.opts.Logger,
		ArchivedSegmentBytes: int(archivedBytes),
		Now:                  func() time.Duration { return time.Since(start) },
		Tier: upload.TierOptions{
			ExpiredLocally: n.cleaner.ExpiredLocally,
			MinWait:        n.opts.MinBound,
			Pace:           n.newUploadPace(),
			DiskBytes:      func() int64 { _, size := n.opts.Free(); return size },
		},
		Pace:     n.newUploadPace(),
		Random:   random,
		Replaced: n.opts.Replaced,
	})
	n.tieringWake = make(chan struct{}, 1)
	n.uploadLock = make(chan struct{}, 1)
	n.cache = partition.NewCache(partition.CacheOptions{
		Bucket: n.opts.Backup.Readable(n.catalog),
		Bytes:  n.opts.MemoryBytes / 2,
		Logger: n.opts.Logger,
	})
	n.repeat(ctx, n.uploader.Period, nil, func() { n.uploadEntries(ctx, uploadWhenDue) })
	n.repeat(ctx, n.uploader.Period, nil, func() { n.uploader.Maintain(ctx) })
	n.repeat(ctx, n.uploader.Period, nil, func() { n.uploader.Scrub(ctx) })
	tierPeriod := func() time.Duration { return min(tierInterval, n.opts.CleanInterval) }
	n.repeat(ctx, tierPeriod, n.tieringWake, func() {
		for n.uploader.Tier(ctx) && ctx.Err() == nil {
		}
	})
	n.tasks.Go(func() {
		<-ctx.Done()
		n.cache.Close()
	})
}

// random returns a random number from the kernel.
func random() uint64 {
	var b [8]byte
	_, _ = rand.Read(b[:]) // never fails
	return binary.LittleEndian.Uint64(b[:])
}

// newUploadPace returns a function that throttles an upload: it accounts for the given bytes, and blocks as long as
// necessary to keep to Options.CatchUpRate while clients are appending.
func (n *Node) newUploadPace() func(ctx context.Context, bytes int) {
	pace := limiter{rate: n.opts.CatchUpRate, interval: uploadPause}
	return func(ctx context.Context, bytes int) {
		_ = pace.throttle(ctx, bytes, n.limiter.appendedBytes.Load()) // fails only if ctx ends, as does the upload
	}
}

// repeat starts a goroutine that calls work once in each period, and for each token in wake, until ctx ends. wake may
// be nil.
func (n *Node) repeat(ctx context.Context, period func() time.Duration, wake <-chan struct{}, work func()) {
	n.tasks.Go(func() {
		ticks := time.NewTimer(0)
		defer ticks.Stop()
		for ctx.Err() == nil {
			ticks.Reset(period()) // a stored setting can change it
			work()
			select {
			case <-ticks.C:
			case <-wake:
			case <-ctx.Done():
			}
		}
	})
}

// uploadEntries uploads newly committed entries to the continuous backup. If flush is set, it does not wait for the
// backup interval to pass. The channel n.uploadLock serves as a lock, so that only one call uploads at a time.
func (n *Node) uploadEntries(ctx context.Context, flush bool) {
	select {
	case n.uploadLock <- struct{}{}:
		n.uploader.Ship(ctx, flush)
		<-n.uploadLock
	case <-ctx.Done():
	}
}

// FlushBackup uploads the committed entries now, if the node leads or has just led. Call it before Stop. It gives up
// after an error, which it logs, and when ctx ends.
func (n *Node) FlushBackup(ctx context.Context) {
	if n.uploader != nil && ctx.Err() == nil {
		n.uploadEntries(ctx, uploadNow)
	}
}

// ClaimBucket records an operator's decision that the leader's bucket belongs to this cluster. The leader otherwise
// refuses a bucket that is unexpectedly empty, or that a clone of a data directory has also claimed: see
// docs/internals/claims.md. Unless acceptLoss is set, ClaimBucket fails if the cluster's tiered objects are missing
// from the bucket. It is safe to repeat. The error wraps core.ErrNotLeader or [ErrClaimRefused].
func (n *Node) ClaimBucket(ctx context.Context, acceptLoss bool) error {
	if n.Term() == 0 {
		return core.ErrNotLeader
	}
	if n.uploader == nil {
		return fmt.Errorf("%w: the leader was started without --bucket", ErrClaimRefused)
	}
	// Take the lock that keeps the backup from uploading at the same time.
	select {
	case n.uploadLock <- struct{}{}:
		defer func() { <-n.uploadLock }()
	case <-ctx.Done():
		return fmt.Errorf("%w: an earlier request to the bucket is still running: %w", ErrClaimRefused, ctx.Err())
	}
	err := n.uploader.Claim(ctx, acceptLoss)
	if err == nil || errors.Is(err, core.ErrNotLeader) {
		return err
	}
	return fmt.Errorf("%w: %w", ErrClaimRefused, err)
}

// uploadNode adds the methods to a Node that only its uploader may call.
type uploadNode struct{ *Node }

// SawClaim implements upload.Node. It tells the leader that this node has found the leader's claim (the object that
// marks a bucket as this cluster's) with this serial number in its own bucket.
func (n uploadNode) SawClaim(ctx context.Context, serial uint64) {
	_ = n.submit(ctx, func(c *core.Core) { c.SawClaim(serial) }) // it fails only when the node stops
}

// MajoritySawClaim implements upload.Node. It reports whether a majority of the voters have found this leader's claim
// object with this serial number, which proves that they use the same bucket.
func (n uploadNode) MajoritySawClaim(ctx context.Context, serial uint64) bool {
	// An error means that ctx has ended or the node has stopped, and then seen is false.
	seen, _ := call(ctx, n.Node, func(c *core.Core) (bool, error) { return c.MajoritySawClaim(serial), nil })
	return seen
}

// wakeTiering runs the tiered storage task now instead of at its next interval. It does nothing without a bucket.
func (n *Node) wakeTiering() {
	select {
	case n.tieringWake <- struct{}{}:
	default:
	}
}

// BackupStatus returns the status of the continuous backup, or the zero value without a bucket. It does not wait for
// the bucket.
func (n *Node) BackupStatus() BackupStatus {
	if n.uploader == nil {
		return BackupStatus{}
	}
	return n.uploader.Status()
}

// HasBucket reports whether the node has a bucket, so that topics can be tiered.
func (n *Node) HasBucket() bool { return n.uploader != nil }

// Downloads describes the node's reads of tiered records, or returns the zero value without a bucket. It does not wait
// for the bucket.
func (n *Node) Downloads() partition.CacheStatus {
	if n.cache == nil {
		return partition.CacheStatus{}
	}
	return n.cache.Status()
}

// MayPruneBucket implements upload.Node. It reports whether a majority of the voters agree that this leader may delete
// old backups. It returns false if the node is stopping.
func (n uploadNode) MayPruneBucket(ctx context.Context) bool {
	may, _ := call(ctx, n.Node, func(c *core.Core) (bool, error) { return c.MayPruneBucket(), nil })
	return may
}

// ErrNoBucket is the error of a request for a direct topic on a node that has no bucket.
var ErrNoBucket = errors.New("a direct topic needs a bucket: start all nodes with --bucket")

// NewBundleID returns a unique id for a bundle that is about to be uploaded. topic is the number of its first
// partition.
func (n *Node) NewBundleID(topic uint32) batch.BundleID {
	return batch.BundleID{
		Topic: topic, Generation: n.catalog.Objects().Generation().Current, Name: partition.NewBundleName(),
	}
}

// UploadBundle uploads a bundle of a direct topic, and keeps a copy for this node's consumers. Any node may call it.
func (n *Node) UploadBundle(ctx context.Context, id batch.BundleID, batches [][]byte) error {
	if n.uploader == nil {
		return ErrNoBucket
	}
	if err := n.uploader.UploadBundle(ctx, id, batches); err != nil {
		return err
	}
	n.cache.AddBundle(id, batches)
	return nil
}

// AdmitBundles returns nil if this leader may append stubs for bundles that a node has uploaded: see
// [upload.Uploader.AdmitBundles].
func (n *Node) AdmitBundles(ctx context.Context, process uint64, bundles []batch.BundleID) error {
	if n.uploader == nil {
		return ErrNoBucket
	}
	return n.uploader.AdmitBundles(ctx, process, bundles)
}
