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
	"github.com/zue-log/zue/storage/repository"
)

const (
	// parallelUploads is the number of pieces that the leader uploads at a time.
	parallelUploads = 4
	// minArchivedSegmentBytes bounds the number of requests if segments are small.
	minArchivedSegmentBytes = 1 << 20
	// uploadPause is the time between two writes of a paced upload. It is shorter than most appends take.
	uploadPause = 2 * time.Millisecond
	// tierInterval is the longest time between two looks for records that should move to the bucket.
	tierInterval = time.Second
)

// Backup configures a continuous backup, and the place of tiered records: see docs/internals/continuous-backup.md and docs/internals/tiered-storage.md.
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

// startBackup starts the goroutines of the uploader, which end with ctx. It must be called before the core runs.
func (n *Node) startBackup(ctx context.Context) {
	if n.opts.Backup.Bucket == nil {
		return
	}
	start := time.Now()
	n.uploader = upload.New(upload.Options{
		Config: n.opts.Backup, Log: n.log, Unsynced: n.opts.Core.Unsynced, Node: uploadNode{n}, Parallel: parallelUploads, Logger: n.opts.Logger,
		ArchivedSegmentBytes: int(min(max(n.opts.Core.SegmentBytes, minArchivedSegmentBytes), upload.MaxArchivedSegmentBytes)), // a small disk cannot hold back more
		Now:                  func() time.Duration { return time.Since(start) },
		Tier: upload.TierOptions{
			Leaving: n.cleaner.Leaving, MinWait: n.opts.MinBound, Pace: n.newUploadPace(),
			DiskBytes: func() int64 { _, size := n.opts.Free(); return size },
		},
		Pace: n.newUploadPace(), Random: random,
	})
	n.claimsChanged = make(chan struct{}, 1)
	n.shipping = make(chan struct{}, 1)
	n.cache = partition.NewCache(partition.CacheOptions{
		Bucket: repository.Either(n.opts.Backup.Buckets()...),
		Bytes:  n.opts.MemoryBytes / 2, Logger: n.opts.Logger,
	})
	n.repeat(ctx, n.uploader.Period(), nil, func() { n.ship(ctx, false) })
	n.repeat(ctx, n.uploader.Period(), nil, func() { n.uploader.Maintain(ctx) })
	n.repeat(ctx, n.uploader.Period(), nil, func() { n.uploader.Scrub(ctx) })
	n.repeat(ctx, min(tierInterval, n.opts.CleanInterval), n.claimsChanged, func() {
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

// newUploadPace returns a function that paces uploads like a lagging follower.
func (n *Node) newUploadPace() func(ctx context.Context, bytes int) {
	pace := limiter{rate: n.opts.CatchUpRate, interval: uploadPause}
	return func(ctx context.Context, bytes int) {
		pace.appended.Store(n.limiter.appended.Load())
		pace.spend(bytes)
		_ = pace.wait(ctx) // the request ends with ctx, too
	}
}

// repeat starts a goroutine that calls work once in each period, and for each token in wake, until ctx ends. wake may be nil.
func (n *Node) repeat(ctx context.Context, period time.Duration, wake <-chan struct{}, work func()) {
	n.tasks.Go(func() {
		ticks := time.NewTicker(period)
		defer ticks.Stop()
		for ctx.Err() == nil {
			work()
			select {
			case <-ticks.C:
			case <-wake:
			case <-ctx.Done():
			}
		}
	})
}

func (n *Node) ship(ctx context.Context, flush bool) {
	select {
	case n.shipping <- struct{}{}:
		n.uploader.Ship(ctx, flush)
		<-n.shipping
	case <-ctx.Done():
	}
}

// FlushBackup uploads the committed entries now, if the node leads or has just led. Call it before Stop. It gives up after an error, which
// it logs, and when ctx ends.
func (n *Node) FlushBackup(ctx context.Context) {
	if n.uploader != nil && ctx.Err() == nil {
		n.ship(ctx, true)
	}
}

// ClaimBucket is an operator's decision that the leader's bucket belongs to this cluster. It ends the refusal of a bucket that is empty, or that
// a copy of a data directory has contested: see docs/internals/claims.md. Unless acceptLoss is set, it refuses a bucket without the tiered
// objects. It is safe to repeat. The error wraps core.ErrNotLeader or [ErrClaimRefused].
func (n *Node) ClaimBucket(ctx context.Context, acceptLoss bool) error {
	if n.Term() == 0 {
		return core.ErrNotLeader
	}
	if n.uploader == nil {
		return fmt.Errorf("%w: the leader was started without --bucket", ErrClaimRefused)
	}
	select {
	case n.shipping <- struct{}{}:
		defer func() { <-n.shipping }()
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

// SawClaim implements upload.Node.
func (n uploadNode) SawClaim(ctx context.Context, serial uint64) {
	_ = n.submit(ctx, func(c *core.Core) { c.SawClaim(serial) }) // it fails only when the node stops
}

// MajoritySawClaim implements upload.Node.
func (n uploadNode) MajoritySawClaim(ctx context.Context, serial uint64) bool {
	seen, _ := call(ctx, n.Node, func(c *core.Core) (bool, error) { return c.MajoritySawClaim(serial), nil })
	return seen
}

// wakeTiering makes the uploader look at the claims now. It does nothing without a bucket.
func (n *Node) wakeTiering() {
	select {
	case n.claimsChanged <- struct{}{}:
	default:
	}
}

// BackupStatus returns the status of the continuous backup, or the zero value without a bucket. It does not wait for the bucket.
func (n *Node) BackupStatus() BackupStatus {
	if n.uploader == nil {
		return BackupStatus{}
	}
	return n.uploader.Status()
}

// HasBucket reports whether the node has a bucket, so that topics can be tiered.
func (n *Node) HasBucket() bool { return n.uploader != nil }

// Downloads describes the node's reads of tiered records, or returns the zero value without a bucket. It does not wait for the bucket.
func (n *Node) Downloads() partition.CacheStatus {
	if n.cache == nil {
		return partition.CacheStatus{}
	}
	return n.cache.Status()
}

func (n uploadNode) MayPruneBucket(ctx context.Context) bool {
	may, _ := call(ctx, n.Node, func(c *core.Core) (bool, error) { return c.MayPruneBucket(), nil }) // false if the node stops
	return may
}
