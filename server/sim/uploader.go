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
	"github.com/zue-log/zue/storage/repository"
)

// bucketTask is a task that uses the bucket. Its node is nil if it belongs to the other cluster.
type bucketTask struct {
	*bucketService
	*task
	// term is the term in which the node led when the present call began. listed is the cluster's term at the task's last listing.
	term, listed uint64
	began        time.Duration // when the present call began
	local        store         // the node's mount.local at that time
	tiering      bool          // the task calls Tier
	lastPut      string        // key
}

// beginCall is called before each call of the uploader.
func (t *bucketTask) beginCall() {
	t.term, t.began, t.local = uploadNode{t.node}.Term(), t.now, t.node.mount.local
}

// localDir returns the directory that the task sees in place of the bucket, or nil. For tiering, that can change between any two requests.
// The backup is not the only copy, so it checks the bucket only before an upload. An unmount during that upload has the same
// effect as a deleted object, which bucketService.damage covers.
func (t *bucketTask) localDir() store {
	if t.tiering {
		return t.node.mount.local
	}
	return t.local
}

// spawn starts a task after a delay.
func (b *bucketService) spawn(n *node, delay time.Duration, run func(*bucketTask)) {
	t := &bucketTask{bucketService: b}
	t.task = b.startTask(n, delay, func() { run(t) })
	t.purpose = t
}

// runningTask returns the task that is using the bucket.
func (b *bucketService) runningTask() *bucketTask { return b.tasks.running.purpose.(*bucketTask) }

// killNode ends the task's process, unless it has ended.
func (t *bucketTask) killNode() {
	if t.faultsOver || !slices.Contains(t.tasks.all, t.task) {
		return
	}
	t.stats.UploaderDeaths++
	if t.stream("uploader deaths").IntN(2) == 0 {
		t.node.kill()
	} else {
		t.node.crash()
	}
}

// uploadNode implements upload.Node.
type uploadNode struct{ *node }

func (n uploadNode) Term() uint64             { return n.leadingTerm() }
func (n uploadNode) Catalog() *catalog.Reader { return n.core.Catalog() }
func (n uploadNode) DiskTight() bool          { return n.room != core.SpaceForAll }

func (n uploadNode) MayPruneBucket(context.Context) bool { return n.core.MayPruneBucket() }

func (n uploadNode) Damaged(e *storage.CorruptionError) {
	n.inCore(func() { n.core.Damaged(e) })
}

func (n uploadNode) ReadIndex(context.Context) (uint64, error) {
	t := n.bucket.runningTask()
	b := &core.ReadIndex{Tag: func(*core.ReadIndex) { t.wakeAfter(0) }}
	n.inCore(func() { n.core.ReadIndex(b) })
	t.suspend()
	return b.End, b.Err
}

func (n uploadNode) SawClaim(_ context.Context, serial uint64) {
	n.inCore(func() { n.core.SawClaim(serial) })
}

func (n uploadNode) MajoritySawClaim(_ context.Context, serial uint64) bool {
	n.noteVoters()
	return n.core.MajoritySawClaim(serial)
}

func (n uploadNode) Partitions() readpath.Reader { return n.reader() }

func (n uploadNode) Append(_ context.Context, a *core.Append) error {
	t := n.bucket.runningTask()
	var delay time.Duration
	rng := n.stream("late objects")
	if rng.chance(10) { // other nodes may lead in the meantime
		delay = rng.between(0, 4*time.Second)
	}
	n.later(delay, func() {
		n.append(a, func(*core.Append) { t.wakeAfter(0) })
		n.handleReady()
	})
	t.suspend()
	return a.Err
}

func (n uploadNode) Clocks(context.Context) (low, high int64) {
	n.bucket.runningTask().sleep(n.stream("uploaders").between(0, 10*time.Millisecond))
	low, high, _ = n.core.Clocks()
	return low, high
}

// scrubInterval is short enough for the scrub to find damage before a run gives up.
const scrubInterval = 20 * time.Second

// startUploader starts the uploader of a new process, if the run has a bucket.
func (n *node) startUploader() {
	b := n.bucket
	if b == nil {
		return
	}
	u := upload.New(upload.Options{
		Config: upload.Config{Bucket: remote{b, b.prefix}, Interval: b.interval, Keep: b.keep, ScrubInterval: scrubInterval, Former: b.former},
		Log:    n.log, Node: uploadNode{n}, Tier: n.tierOptions(), Random: n.stream("writer ids").Uint64,
		Now:      func() time.Duration { return n.now + time.Duration(n.count) }, // it advances with each event, so a lag of 0 means none
		Parallel: b.parallel, Serial: true, ArchivedSegmentBytes: b.archivedSegmentBytes, Logger: slog.New(slog.DiscardHandler),
	})
	n.uploader = u
	rng := n.stream("uploaders")
	ship := func(ctx context.Context) {
		u.Ship(ctx, rng.chance(100))
		b.runningTask().claimIfAsked(ctx, u)
	}
	for _, work := range []func(context.Context){ship, u.Maintain, u.Scrub} {
		b.spawn(n, rng.between(0, u.Period()), func(t *bucketTask) {
			for {
				t.beginCall()
				work(context.Background())
				if t.term != 0 {
					n.checkStatus()
				}
				t.sleep(u.Period())
			}
		})
	}
	if n.tiers() {
		n.startTierer()
	}
}

// hold returns core.Config.Hold. It notes when the leader has a reason to permit a gap.
func (n *node) hold() func() uint64 {
	b := n.bucket
	if b == nil {
		return nil
	}
	return func() uint64 {
		index := n.uploader.Hold()
		if planted.Bug("cleaning ignores upload") {
			index = math.MaxUint64
		}
		if index == math.MaxUint64 && !b.expired && n.uploader.Status().Lag > b.keep {
			n.note("%d: its hold has expired", n.id)
			n.stats.ExpiredHolds++
			b.expired = true
		}
		return index
	}
}

// otherCluster is the id of a cluster that is configured with the same prefix.
const otherCluster repository.Cluster = 2

// intrude tries to claim the prefix for another cluster, until it gets an answer. If it wins, an operator soon deletes its head.
func (t *bucketTask) intrude() {
	r := remote{t.bucketService, t.prefix}
	err := errBucket
	for ; err != nil && !errors.Is(err, repository.ErrForeign); err = repository.Acquire(context.Background(), r, otherCluster) {
		t.sleep(10 * time.Millisecond)
	}
	t.note("another cluster claims the prefix: %v", err)
	t.stats.Claims++
	if err != nil {
		return
	}
	t.stats.WonClaims++
	t.foreign = true
	t.sleep(2 * time.Second)
	t.evict()
}

// evict deletes the head of the other cluster.
func (p *prefix) evict() {
	p.foreign = false
	delete(p.objects, "head/"+otherCluster.String())
}
