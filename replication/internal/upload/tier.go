package upload

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/internal/planted"
	"github.com/zue-log/zue/replication/partition"
	"github.com/zue-log/zue/storage/repository"
)

// The leader moves the older records of tiered partitions to the bucket: see TIERING.md in package replication.

const (
	// defaultObjectBytes is large because each object costs two requests, and memory on each node.
	defaultObjectBytes = 128 << 20
	defaultBlockBytes  = 256 << 10
	// Records that wait until they fill an object take at most 1/waitingShare of the disk, unless objects would have less than minObjectBytes.
	waitingShare   = 4
	minObjectBytes = 1 << 20
)

var errManyObjects = fmt.Errorf("the cluster has %d objects, which is the maximum: shorten the retention of tiered topics, or raise their segment.bytes", catalog.MaxObjects)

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
	// FirstSerial should be random, so that a copy of the data directory cannot overwrite objects.
	FirstSerial uint32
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
	term, serial uint64
	backlogs     map[uint32]*backlog // by partition
	turns        uint64              // number of uploads that have begun
	swept        uint64              // progress.surveys at the last sweep
	listed       bool
	absent       []catalog.Object // that the last sweep has not found in the bucket, and that a former one may have
	missing      []error          // for the other objects that it has not found
	retry        [kindsOfWork]time.Duration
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

// Tier uploads the objects that are due, copies some from a former bucket, and deletes unneeded ones after each survey. It reports whether
// there may be more to do at once.
func (u *Uploader) Tier(ctx context.Context) (more bool) {
	t, p := &u.tierer, u.load()
	if !p.resumed || p.term != u.o.Node.Term() {
		return false
	}
	if t.term != p.term {
		*t = tierer{term: p.term, serial: uint64(u.o.Tier.FirstSerial)}
	}
	attempt := func(work int, do func(context.Context) (bool, error)) {
		if u.o.Now() < t.retry[work] {
			return
		}
		again, err := do(ctx)
		if u.report(ctx, work, err); err != nil {
			t.retry[work] = u.o.Now() + u.o.Interval/retriesPerInterval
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
		st.Damage = t.missing[0]
	}
	var oldest *time.Duration
	for _, b := range t.backlogs {
		if st.Backlog += b.bytes; b.due && (oldest == nil || b.dueSince < *oldest) {
			oldest = new(b.dueSince)
		}
	}
	u.inTerm(t.term, func(p *progress) { p.tier, p.tierDue = st, oldest })
}

// move uploads one object for some of the partitions that are due, and reports whether there were any.
func (u *Uploader) move(ctx context.Context) (bool, error) {
	t, topics := &u.tierer, u.o.Node.Catalog()
	if !topics.AnyPolicy(func(p catalog.Policy) bool { return p.Tiering.Uploads }) {
		t.backlogs = nil
		return false, nil
	}
	now, _ := u.o.Node.Clocks(ctx)
	if now == 0 {
		return false, nil
	}
	due, err := u.findDue(now)
	if len(due) > 0 && topics.ObjectCount() >= catalog.MaxObjects {
		return false, errManyObjects
	}
	due = due[:min(len(due), u.o.Parallel)]
	ids := make([]repository.TieredID, len(due))
	for i, b := range due {
		t.serial, t.turns = t.serial+1, t.turns+1
		ids[i], b.turn = repository.TieredID{Partition: b.partition, First: b.from, Term: t.term, Serial: t.serial}, t.turns
	}
	u.describeTier() // an upload can take long
	errs := u.each(len(due), func(i int) error { return u.moveObject(ctx, ids[i], due[i]) })
	return len(due) > 0, cmp.Or(append(errs, err)...)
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
		if backlogs[s.Partition], err = b, cmp.Or(err, failed); b.due && failed == nil {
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
	objects, unknown := topics.Objects(b.partition)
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
	full := b.bytes >= b.size
	waited := (u.o.Now() - b.since).Milliseconds() >= max(policy.SegmentMillis, u.o.Tier.MinWait.Milliseconds())
	if !b.due {
		b.dueSince = u.o.Now()
	}
	b.due = policy.Tiering.Uploads && b.from < b.end && (full || waited)
	return nil
}

// moveObject uploads the first batches of a backlog, and records their object.
func (u *Uploader) moveObject(ctx context.Context, id repository.TieredID, b *backlog) error {
	source := repository.TieredSource{TieredID: id, Batches: u.batches(ctx, id.Term, b), BlockBytes: u.o.Tier.BlockBytes}
	tiered, err := repository.WriteTiered(ctx, u.o.Bucket, source, u.transfer(1, func(int) {}))
	if errors.Is(err, repository.ErrNoBatch) { // all are aborted
		b.bytes, b.since, b.due = 0, u.o.Now(), false
		return nil
	}
	if errors.Is(err, catalog.ErrUnknown) { // its topic was deleted
		return nil
	}
	o := catalog.Object{Tiered: tiered}
	if planted.Bug("failed object counts") {
		if o.Valid() {
			err = nil
		}
	}
	if err != nil {
		// The bucket may store each attempt. The next sweep deletes what this request leaves.
		_ = repository.DeleteTiered(ctx, u.o.Bucket, []repository.TieredID{id})
		return err
	}
	o.Index, err = u.o.Log.FindEntry(o.GlobalEnd - 1)
	if err == nil {
		err = u.o.Node.Append(ctx, core.NewObject(o))
	}
	if errors.Is(err, catalog.ErrOrphan) {
		return nil // a client has changed the topic
	}
	if err != nil {
		return err
	}
	b.from, b.bytes, b.since = o.End, max(b.bytes-o.Size, 0), u.o.Now()
	if o.Size < b.size || b.bytes < b.size { // the count may include aborted batches, or lack the overhead of the object
		b.end, b.bytes, b.due = o.End, 0, false
	}
	return nil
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

// sweep deletes the objects that no restore needs, and finds the live ones that the bucket lacks. It does so once after each survey.
func (u *Uploader) sweep(ctx context.Context, p progress) error {
	t, topics := &u.tierer, u.o.Node.Catalog()
	if t.swept == p.surveys {
		return nil
	}
	listed, err := repository.ListTiered(ctx, u.o.Bucket)
	if err != nil {
		return err
	}
	if err := u.findAbsent(listed); err != nil {
		return err
	}
	ids := slices.SortedFunc(maps.Keys(listed), repository.TieredID.Compare)
	ids = slices.DeleteFunc(ids, func(id repository.TieredID) bool { return id.Term > t.term })
	unknown, err := topics.Unknown(ids, 0)
	if err == nil && (len(unknown) > 0 || topics.NeedsSweep(p.oldest)) {
		// After this entry, no earlier request can still record an object.
		entry := core.NewSweep(p.oldest)
		if err = u.o.Node.Append(ctx, entry); err == nil {
			unknown, err = topics.Unknown(ids, entry.Index)
		}
	}
	if err == nil && len(unknown) > 0 {
		err = repository.DeleteTiered(ctx, u.o.Bucket, unknown)
	}
	if err == nil {
		t.swept = p.surveys
	}
	return err
}

// findAbsent finds the live objects that a listing lacks.
func (u *Uploader) findAbsent(listed repository.TieredSizes) error {
	t := &u.tierer
	all, err := u.o.Node.Catalog().AllObjects()
	if err != nil {
		return err
	}
	t.listed, t.absent, t.missing = true, nil, nil
	for _, objects := range all {
		for _, o := range objects {
			if err := listed.Check(&o.Tiered); err != nil && len(u.o.Former) > 0 {
				t.absent = append(t.absent, o)
			} else if err != nil {
				u.noteMissing(&o, err)
			}
		}
	}
	return nil
}

func (u *Uploader) noteMissing(o *catalog.Object, err error) {
	err = fmt.Errorf("%s: %w", u.o.Node.Catalog().Describe(o), err)
	if len(u.tierer.missing) == 0 {
		u.o.Logger.Error("the bucket lacks tiered records", "bucket", u.o.Bucket.String(), "err", err)
	}
	u.tierer.missing = append(u.tierer.missing, err)
}

// copyAbsent copies some objects from the former buckets, and reports whether others remain.
func (u *Uploader) copyAbsent(ctx context.Context) (bool, error) {
	t := &u.tierer
	next := t.absent[:min(len(t.absent), u.o.Parallel)]
	errs := u.each(len(next), func(i int) error {
		pace := func(bytes int) { u.o.Tier.Pace(ctx, bytes) }
		return repository.CopyTiered(ctx, repository.Either(u.o.Former...), u.o.Bucket, &next[i].Tiered, u.transfer(1, pace))
	})
	t.absent = t.absent[len(next):]
	var failed error
	for i, err := range errs {
		if errors.Is(err, repository.ErrMissing) || errors.Is(err, repository.ErrChanged) {
			u.noteMissing(&next[i], err)
		} else if err != nil {
			t.absent, failed = append(t.absent, next[i]), err
		}
	}
	return len(t.absent) > 0, failed
}
