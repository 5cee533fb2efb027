package replication

import (
	"context"
	"time"

	"github.com/zue-log/zue/replication/internal/upload"
)

const (
	// parallelUploads is the number of pieces that the leader uploads at a time.
	parallelUploads = 4
	// minPieceBytes bounds the number of requests if segments are small.
	minPieceBytes = 1 << 20
	// uploadPause is the time between two writes of a paced upload. It is shorter than most appends take.
	uploadPause = 2 * time.Millisecond
)

// Backup configures a continuous backup: see BUCKET.md.
type Backup = upload.Config

// BackupStatus describes the upload of a continuous backup.
type BackupStatus = upload.Status

// Defaults of [Backup].
const (
	DefaultBackupInterval = upload.DefaultInterval
	DefaultBackupKeep     = upload.DefaultKeep
)

// startBackup starts the goroutines of the uploader, which end with ctx. It must be called before the core runs.
func (n *Node) startBackup(ctx context.Context) {
	if n.opts.Backup.Bucket == nil {
		return
	}
	start, pace := time.Now(), limiter{rate: n.opts.CatchUpRate, interval: uploadPause}
	n.uploader = upload.New(upload.Options{
		Config: n.opts.Backup, Log: n.log, Unsynced: n.opts.Core.Unsynced, Node: n, Parallel: parallelUploads, Logger: n.opts.Logger,
		PieceBytes: int(min(max(n.opts.Core.SegmentBytes, minPieceBytes), upload.MaxPieceBytes)), // a small disk cannot hold back more
		Now:        func() time.Duration { return time.Since(start) },
		Pace: func(ctx context.Context, bytes int) {
			pace.appended.Store(n.limiter.appended.Load())
			pace.spend(bytes)
			_ = pace.wait(ctx) // the request ends with ctx, too
		},
	})
	n.shipping = make(chan struct{}, 1)
	for _, work := range []func(){func() { n.ship(ctx, false) }, func() { n.uploader.Maintain(ctx) }} {
		n.tasks.Go(func() {
			ticks := time.NewTicker(n.uploader.Period())
			defer ticks.Stop()
			for ctx.Err() == nil {
				work()
				select {
				case <-ticks.C:
				case <-ctx.Done():
				}
			}
		})
	}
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

// BackupStatus returns the status of the continuous backup, or the zero value without a bucket. It does not wait for the bucket.
func (n *Node) BackupStatus() BackupStatus {
	if n.uploader == nil {
		return BackupStatus{}
	}
	return n.uploader.Status()
}
