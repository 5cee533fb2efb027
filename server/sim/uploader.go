package sim

import (
	"context"
	"errors"
	"log/slog"
	"math"
	"slices"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	readpath "github.com/zue-log/zue/replication/partition"
	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/replication/upload"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/storage/repository"
)

// bucketTask is a coroutine that accesses the object store. Its node is nil if it simulates a rival cluster.
type bucketTask struct {
	*bucketService
	*task
	// The task calls the uploader again and again.
	began      time.Duration // when the current call began
	leaderTerm uint64        // the term in which the node led at that time, or 0
	listedTerm uint64        // the cluster's term when the task last listed the bucket
	// The bucket can be a network share. If the share was not mounted when the call began, local is the mount point's
	// own directory, which the node sees instead. Otherwise it is nil.
	local store
	// tiering says that the task works for tiered storage rather than for the backup.
	tiering bool
	lastPut string // the key of the task's last upload
}

// beginCall notes the node's term, the time, and whether the bucket is mounted. It runs before each call of the
// uploader.
func (t *bucketTask) beginCall() {
	t.leaderTerm = uploadNode{t.node}.Term()
	t.began = t.now
	t.local = t.node.mount.local
}

// beganAsLeader reports whether the task's node was the leader when the current call of the uploader began.
func (t *bucketTask) beganAsLeader() bool { return t.leaderTerm != 0 }

// localDir simulates a bucket on a network file system that is not mounted. It returns the local directory that the
// task sees instead, or nil if the bucket is mounted.
func (t *bucketTask) localDir() store {
	if t.tiering {
		// Tiering sees an unmount at once. Tiered objects are the only copy of their records, so it must survive an
		// unmount between any two requests.
		return t.node.mount.local
	}
	// The backup sees an unmount only at its next call, because it verifies the bucket only before an upload. An
	// unmount during the upload would look like a deleted object, which is tested separately.
	return t.local
}

// spawn starts a coroutine that accesses the object store, after a delay. n is its node, or nil for a rival cluster.
func (b *bucketService) spawn(n *node, delay time.Duration, run func(*bucketTask)) {
	t := &bucketTask{bucketService: b}
	t.task = b.startTask(n, delay, func() { run(t) })
	// This lets runningTask find t from the plain task.
	t.purpose = t
}

// runningTask returns the task that is using the bucket.
func (b *bucketService) runningTask() *bucketTask { return b.tasks.running.purpose.(*bucketTask) }

// killNode kills the task's process or cuts its power, unless the task or the fault phase has ended.
func (t *bucketTask) killNode() {
	if t.faultsOver || !slices.Contains(t.tasks.all, t.task) {
		return
	}
	t.stats.UploaderDeaths++
	if t.random("uploader deaths").IntN(2) == 0 {
		t.node.kill()
	} else {
		t.node.crash()
	}
}

// uploadNode adapts a simulated node to upload.Node, the interface that the backup and tiering uploader needs.
type uploadNode struct{ *node }

// Term returns the Raft term in which the node leads, or 0 if it is not the leader.
func (n uploadNode) Term() uint64 { return n.leadingTerm() }

// Catalog returns the node's topic metadata.
func (n uploadNode) Catalog() *catalog.Reader { return n.core.Catalog() }

// DiskTight reports whether the disk is too full to accept all kinds of appends.
func (n uploadNode) DiskTight() bool { return n.freeSpace != core.SpaceForAll }

// MayPruneBucket reports whether the node may delete old objects from the bucket.
func (n uploadNode) MayPruneBucket(context.Context) bool { return n.core.MayPruneBucket() }

// Damaged reports a corrupt entry to the replication core, which then repairs it.
func (n uploadNode) Damaged(e *storage.CorruptionError) {
	n.inCore(func() { n.core.Damaged(e) })
}

// ReadIndex suspends the calling task until a linearizable read is possible, and returns the log's end offset.
func (n uploadNode) ReadIndex(context.Context) (uint64, error) {
	t := n.bucket.runningTask()
	// The simulator calls the function in Tag when the replication core has completed the request.
	b := &core.ReadIndex{Tag: func(*core.ReadIndex) { t.wakeAfter(0) }}
	n.inCore(func() { n.core.ReadIndex(b) })
	t.suspend()
	return b.EndOffset, b.Err
}

// SawClaim reports that this node has found the leader's claim (its ownership marker) with this serial number in the
// bucket.
func (n uploadNode) SawClaim(_ context.Context, serial uint64) {
	n.inCore(func() { n.core.SawClaim(serial) })
}

// MajoritySawClaim reports whether a majority of the voters has found the leader's claim (its ownership marker) with
// this serial number, which shows that they see the same bucket.
func (n uploadNode) MajoritySawClaim(_ context.Context, serial uint64) bool {
	// Record the number of voters, so that the simulator can verify this majority later.
	n.noteVoters()
	return n.core.MajoritySawClaim(serial)
}

// Partitions returns a reader of the node's partitions, including their tiered records.
func (n uploadNode) Partitions() readpath.Reader { return n.reader() }

// Append lets the backup and tiering uploader append an entry to the simulated node's log, and waits for the outcome.
// It sometimes delays the entry by seconds, to test entries that arrive after a change of leader.
func (n uploadNode) Append(_ context.Context, a *core.Append) error {
	t := n.bucket.runningTask()
	var delay time.Duration
	rng := n.random("late objects")
	if rng.faultOneIn(10) { // other nodes may lead in the meantime
		delay = rng.between(0, 4*time.Second)
	}
	n.later(delay, func() {
		n.append(a, func(*core.Append) { t.wakeAfter(0) })
		n.handleReady()
	})
	t.suspend()
	return a.Err
}

// Clocks returns the bounds on the cluster's time from [core.Core.Clocks], after a short random delay.
func (n uploadNode) Clocks(context.Context) (low, high int64) {
	n.bucket.runningTask().sleep(n.random("uploaders").between(0, 10*time.Millisecond))
	low, high, _ = n.core.Clocks()
	return low, high
}

// scrubInterval is the period of the bucket's integrity scan. It is short enough to find damage before a check times
// out.
const scrubInterval = 20 * time.Second

// uploadConfig returns the flags of a node that reaches the current cluster's prefix through own.
func (b *bucketService) uploadConfig(own bucket.Bucket) upload.Config {
	config := upload.Config{Bucket: own, Interval: b.uploadInterval, BackupRetention: b.backupRetention}
	if b.oldSite != nil {
		config.Bucket = sharedBucket{b.oldSite, own} // the nodes of a promoted cluster keep their flags
	} else {
		config.FormerBuckets = b.formerBuckets
	}
	return config
}

// startUploader starts the background tasks with which a newly booted node uploads, prunes and verifies the backup, and
// tiers records. It does nothing if the run has no bucket.
func (n *node) startUploader() {
	b := n.bucket
	if b == nil {
		return
	}
	config := b.uploadConfig(remote{b, b.prefix})
	config.ScrubInterval = scrubInterval
	u := upload.New(upload.Options{
		Config: config,
		Log:    n.log,
		Node:   uploadNode{n},
		Tier:   n.tierOptions(),
		Random: n.random("writer ids").Uint64,
		// This clock advances with each event, so a lag of 0 means that nothing waits to be uploaded.
		Now:                  func() time.Duration { return n.now + time.Duration(n.eventCount) },
		Parallel:             b.parallel,
		Serial:               true,
		ArchivedSegmentBytes: b.archivedSegmentBytes,
		Logger:               slog.New(slog.DiscardHandler),
	})
	n.uploader = u
	rng := n.random("uploaders")
	ship := func(ctx context.Context) {
		// Occasionally flush everything, as at shutdown.
		u.Ship(ctx, rng.faultOneIn(100))
		b.runningTask().claimIfAsked(ctx, u)
	}
	for _, work := range []func(context.Context){ship, u.Maintain, u.Scrub} {
		b.spawn(n, rng.between(0, u.Period()), func(t *bucketTask) {
			for {
				t.beginCall()
				work(context.Background())
				if t.beganAsLeader() {
					n.checkUploadStatus()
				}
				t.sleep(u.Period())
			}
		})
	}
	if n.hasTiering() {
		n.startTierer()
		n.startBundler()
	}
}

// backedUpIndexFunc returns the callback for core.Config.BackedUpIndex, or nil if the run has no backup. The callback
// returns the entry index up to which the log may be cleaned, so that entries are not removed before they are backed
// up.
func (n *node) backedUpIndexFunc() func() uint64 {
	b := n.bucket
	if b == nil {
		return nil
	}
	return func() uint64 {
		index := n.uploader.BackedUpIndex()
		// This deliberate bug is enabled only to test that the simulator detects it.
		if planted.Bug("cleaning ignores upload") {
			index = math.MaxUint64
		}
		// MaxUint64 means no limit. If the uploader has lifted the limit because it is too far behind, the backup may
		// get a gap.
		if index == math.MaxUint64 && !b.gapAllowed && n.uploader.Status().Lag > b.backupRetention {
			n.tracef("%d: its cleaner no longer waits for the upload", n.id)
			n.stats.UploadWaitTimeouts++
			b.gapAllowed = true
		}
		return index
	}
}

// otherCluster is the id of a simulated rival cluster that is configured with the same bucket location.
const otherCluster repository.Cluster = 2

// runRival simulates another cluster that tries to take the same bucket location, until it succeeds or is refused. If
// it succeeds, an operator evicts it two seconds later.
func (t *bucketTask) runRival() {
	r := remote{t.bucketService, t.prefix}
	err := errBucket
	for err != nil && !errors.Is(err, repository.ErrForeign) {
		t.sleep(10 * time.Millisecond)
		err = repository.Acquire(context.Background(), r, otherCluster)
	}
	t.tracef("another cluster tries to reserve the prefix: %v", err)
	t.stats.RivalAttempts++
	if err != nil {
		return
	}
	t.stats.RivalSuccesses++
	t.ownedByRival = true
	t.sleep(2 * time.Second)
	t.evictRival()
}

// evictRival deletes the object with which a rival cluster has reserved this bucket location.
func (p *prefix) evictRival() {
	p.ownedByRival = false
	delete(p.objects, "head/"+otherCluster.String())
}
