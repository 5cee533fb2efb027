package upload

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"
	"slices"
	"sync"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/partition"
	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/storage/repository"
)

// The leader moves the older records of tiered partitions to the bucket: see docs/internals/tiered-storage.md in package replication.

const (
	// defaultObjectBytes is large because each object costs two requests, and memory on each node.
	defaultObjectBytes = 128 << 20
	defaultBlockBytes  = 256 << 10
	// Records that wait until they fill an object take at most 1/waitingShare of the disk, unless objects would have less than minObjectBytes.
	waitingShare   = 4
	minObjectBytes = 1 << 20
	// defaultManyObjects leaves four fifths of catalog.MaxObjects for full objects.
	defaultManyObjects = catalog.MaxObjects / 5
)

var errManyObjects = fmt.Errorf("the cluster has %d objects, which is the maximum: shorten the retention of tiered topics", catalog.MaxObjects)

// TierOptions configure [Uploader.Tier]. Leaving is required.
type TierOptions struct {
	// Leaving is cleaner.Cleaner.Leaving.
	Leaving func(now int64) ([]catalog.Start, error)
	// DiskBytes, if set, returns the size of the log's disk, or 0.
	DiskBytes func() int64
	// Pace is like Options.Pace. Objects need a rate of their own, or they could not keep up with the appends.
	Pace func(ctx context.Context, bytes int)
	// MinWait is the least value of segment.ms that has an effect.
	MinWait time.Duration
	// ObjectBytes and BlockBytes are the sizes at which an object and a block are full. Default: 128 MiB and 256 KiB.
	ObjectBytes, BlockBytes int
	// ManyObjects is the number of objects from which on segment.ms and segment.bytes no longer make objects smaller, so that a topic with
	// small objects cannot stop the tiering of all topics. Default: 100,000.
	ManyObjects int
}

// TierStatus describes the leader's work for tiered topics.
type TierStatus struct {
	// Backlog is the bytes that have outlived their local retention, and are not in an object yet.
	Backlog int64
	// Lag is how long a partition has had enough of them for an upload, without a break.
	Lag time.Duration
	// Listed says that the leader has compared the bucket with its catalog. Until then, Copying and Missing are 0.
	Listed bool
	// Copying is the number of objects that must still be copied from a former bucket.
	Copying int
	// Missing is the number of live objects that no bucket has, as far as the leader knows. Damage describes the first one.
	Missing int
	Damage  error
	// Err is the error of the last attempt to upload, copy or delete objects.
	Err error
}

// tierer is the state of [Uploader.Tier].
type tierer struct {
	tenure
	round            round
	backlogs         map[uint32]*backlog // by partition
	turns            uint64              // number of uploads that have begun
	swept            uint64              // progress.surveys at the last sweep
	listed           bool
	absent           []catalog.Object // that the last sweep has not found in the bucket, and that a former one may have
	missing          []missingObject  // for the other objects that it has not found
	retry            [kindsOfWork]time.Duration
	markers          repository.DamageMarkers // at the last sweep
	missingCheckedAt time.Duration            // see missingHasChanged

	// shared says that a majority has seen a claim of this term. The leader has waited for awaitedClaim since awaitedSince.
	shared       bool
	awaitedClaim repository.Claim
	awaitedSince time.Duration
}

// backlog has the batches of a partition that may leave the disks.
type backlog struct {
	partition uint32
	from, end uint64
	bytes     int64
	since     time.Duration // from when on segment.ms counts
	size      int64         // at which its next object is full
	due       bool
	dueSince  time.Duration
	turn      uint64 // of its last upload
}

// Tier uploads the objects that are due, copies some from a former bucket, and deletes unneeded ones after each survey. On a follower,
// it checks that the node sees the leader's bucket. It reports whether there may be more to do at once. Also call it after core.Output.ClaimsChanged.
func (u *Uploader) Tier(ctx context.Context) (more bool) {
	t, p := &u.tierer, u.load()
	if u.o.Node.Term() == 0 {
		u.follow(ctx)
		return false
	}
	u.follower = follower{}
	if !p.resumed || p.term != u.o.Node.Term() {
		return false
	}
	if t.term != p.term {
		*t = tierer{tenure: p.tenure}
	}
	attempt := func(work int, do func(context.Context) (bool, error)) {
		if u.o.Now() < t.retry[work] || !u.load().resumed {
			return
		}
		again, err := do(ctx)
		u.report(ctx, work, err)
		if err != nil {
			t.retry[work] = u.o.Now() + u.o.Interval/retriesPerInterval
		}
		if err != nil && work == sweeping { // each attempt lists all objects
			t.retry[work] = u.o.Now() + u.o.Interval
		}
		more = more || again && err == nil
	}
	attempt(sweeping, func(ctx context.Context) (bool, error) { return false, u.sweep(ctx, p) })
	attempt(moving, u.move)
	attempt(copying, u.copyAbsent)
	u.describeTier()
	return more
}

// describeTier copies the state of the tierer to the status.
func (u *Uploader) describeTier() {
	t := &u.tierer
	st := TierStatus{Listed: t.listed, Copying: len(t.absent), Missing: len(t.missing)}
	if len(t.missing) > 0 {
		st.Damage = t.missing[0].err
	}
	var oldest *time.Duration
	for _, b := range t.backlogs {
		st.Backlog += b.bytes
		if b.due && (oldest == nil || b.dueSince < *oldest) {
			oldest = new(b.dueSince)
		}
	}
	u.inTerm(t.term, func(p *progress) { p.tier, p.tierDue = st, oldest })
}

// move uploads one object for some of the partitions that are due, and records these. It reports whether it has recorded any.
func (u *Uploader) move(ctx context.Context) (bool, error) {
	t, topics := &u.tierer, u.o.Node.Catalog()
	if !topics.AnyPolicy(func(p catalog.Policy) bool { return p.Tiering.Uploads }) {
		t.backlogs, t.round = nil, round{}
		return false, nil
	}
	now, _ := u.o.Node.Clocks(ctx)
	if now == 0 {
		return false, nil
	}
	due, err := u.findDue(now)
	if len(due) > 0 && len(t.round.objects) == 0 {
		err = cmp.Or(u.uploadRound(ctx, due), err)
	}
	if len(t.round.objects) == 0 {
		return false, err
	}
	recorded, recordErr := u.recordRound(ctx)
	return recorded, cmp.Or(recordErr, err)
}

// uploadRound uploads one object for each of the first backlogs, and adds the objects to the round.
func (u *Uploader) uploadRound(ctx context.Context, due []*backlog) error {
	t := &u.tierer
	if u.o.Node.Catalog().Objects().Count() >= catalog.MaxObjects {
		return errManyObjects
	}
	if err := u.checkCurrentClaim(ctx, t.tenure); err != nil {
		return err
	}
	due = due[:min(len(due), u.o.Parallel)]
	ids := make([]repository.TieredID, len(due))
	for i, b := range due {
		t.turns++
		b.turn = t.turns
		// The serial is random, so that a copy of this server cannot overwrite the object.
		ids[i] = repository.TieredID{Partition: b.partition, First: b.from, Term: t.term, Serial: u.o.Random() >> 32}
	}
	u.describeTier() // an upload can take long
	objects := make([]*catalog.Object, len(due))
	errs := u.each(len(due), func(i int) (err error) {
		objects[i], err = u.uploadObject(ctx, ids[i], due[i])
		return err
	})
	for _, o := range objects {
		if o != nil {
			t.round.objects = append(t.round.objects, *o)
		}
	}
	return cmp.Or(errs...)
}

// each makes n calls at the same time, and returns their errors.
func (u *Uploader) each(n int, do func(i int) error) []error {
	var calls sync.WaitGroup
	errs := make([]error, n)
	for i := range n {
		if u.o.Serial {
			errs[i] = do(i)
		} else {
			calls.Go(func() { errs[i] = do(i) })
		}
	}
	calls.Wait()
	return errs
}

// findDue updates the backlogs, and returns the due ones, in turns. An error concerns only some partitions.
func (u *Uploader) findDue(now int64) (due []*backlog, err error) {
	t := &u.tierer
	leaving, err := u.o.Tier.Leaving(now)
	if err != nil {
		return nil, err
	}
	size := int64(u.o.Tier.ObjectBytes)
	if disk := u.o.Tier.DiskBytes(); disk > 0 && len(leaving) > 0 {
		size = min(size, max(disk/waitingShare/int64(len(leaving)), minObjectBytes))
	}
	backlogs := make(map[uint32]*backlog, len(leaving))
	for _, s := range leaving {
		b := cmp.Or(t.backlogs[s.Partition], &backlog{partition: s.Partition, since: u.o.Now()})
		failed := u.measure(b, s.Offset, size)
		if errors.Is(failed, catalog.ErrUnknown) {
			continue
		}
		backlogs[s.Partition], err = b, cmp.Or(err, failed)
		if b.due && failed == nil {
			due = append(due, b)
		}
	}
	t.backlogs = backlogs
	slices.SortStableFunc(due, func(a, b *backlog) int { return cmp.Compare(a.turn, b.turn) })
	return due, err
}

// measure extends a backlog up to offset end, and decides whether it is due. Its objects have at most about size bytes.
func (u *Uploader) measure(b *backlog, end uint64, size int64) error {
	topics, log := u.o.Node.Catalog(), u.o.Log
	policy, _, _ := topics.Policy(b.partition)
	view, err := topics.View(b.partition)
	objects, unknown := topics.Objects().Live(b.partition)
	if err = cmp.Or(err, unknown); err != nil {
		return err
	}
	if from := max(view.Start, objects.End()); b.from != from {
		b.from, b.end, b.bytes = from, from, 0
	}
	if end = min(end, view.Stable); end > b.end {
		bytes, err := log.PartitionBytes(b.partition, b.end, end)
		if err != nil {
			return err
		}
		b.end, b.bytes = end, b.bytes+bytes
	}
	b.size = min(size, policy.Tiering.ObjectBytes)
	waited := (u.o.Now() - b.since).Milliseconds() >= max(policy.SegmentMillis, u.o.Tier.MinWait.Milliseconds())
	if topics.Objects().Count() >= u.o.Tier.ManyObjects {
		b.size, waited = size, false
	}
	full := b.bytes >= b.size
	if !b.due {
		b.dueSince = u.o.Now()
	}
	b.due = policy.Tiering.Uploads && b.from < b.end && (full || waited)
	return nil
}

// uploadObject uploads the first batches of a backlog. It returns nil if the backlog needs no object.
func (u *Uploader) uploadObject(ctx context.Context, id repository.TieredID, b *backlog) (*catalog.Object, error) {
	source := repository.TieredSource{TieredID: id, Batches: u.batches(ctx, id.Term, b), BlockBytes: u.o.Tier.BlockBytes}
	tiered, err := repository.WriteTiered(ctx, u.o.Bucket, source, u.transfer(1, func(int) {}))
	if errors.Is(err, repository.ErrNoBatch) { // all are aborted
		b.bytes, b.since, b.due = 0, u.o.Now(), false
		return nil, nil
	}
	if errors.Is(err, catalog.ErrUnknown) { // its topic was deleted
		return nil, nil
	}
	o := catalog.Object{Tiered: tiered}
	if planted.Bug("failed object counts") {
		if o.Valid() {
			err = nil
		}
	}
	if err != nil {
		// The bucket may store each attempt. A later sweep deletes what this request leaves.
		_ = repository.DeleteTiered(ctx, u.o.Bucket, []repository.TieredID{id})
		return nil, err
	}
	u.stored.Add(o.Size)
	o.Index, err = u.o.Log.FindEntry(o.GlobalEnd - 1)
	if err != nil {
		return nil, err
	}
	return &o, nil
}

// batches yields the committed batches of a backlog until they fill an object.
func (u *Uploader) batches(ctx context.Context, term uint64, b *backlog) iter.Seq2[*repository.TieredBatch, error] {
	reader := u.o.Node.Partitions().With(partition.ReadCommitted)
	if planted.Bug("aborted batches tiered") {
		reader = reader.With(partition.ReadUncommitted)
	}
	return func(yield func(*repository.TieredBatch, error) bool) {
		room, paced := b.size, !u.o.Node.DiskTight()
		for next, err := range reader.Copies(ctx, b.partition, b.from, b.end) {
			if err == nil && u.o.Node.Term() != term {
				err = core.ErrNotLeader
			}
			if !yield(next, err) || err != nil {
				return
			}
			if paced {
				u.o.Tier.Pace(ctx, len(next.Body)/2) // each batch is read twice
			}
			if room -= int64(len(next.Body)); room <= 0 {
				return
			}
		}
	}
}
