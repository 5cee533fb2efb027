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
	"github.com/zue-log/zue/replication/claim"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/partition"
	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/storage/repository"
)

// The leader moves the older records of tiered partitions to the bucket: see docs/internals/tiered-storage.md.

const (
	// defaultObjectBytes is the target size of a tiered object. It is large because each object costs two requests, and
	// memory on each node.
	defaultObjectBytes = 128 << 20
	// defaultBlockBytes is the target size of a block, the unit in which readers download a tiered object.
	defaultBlockBytes = 256 << 10
	// Tiered objects are made smaller if the records that wait to fill them would otherwise take more than
	// 1/backlogDiskDivisor of the disk, but not smaller than minObjectBytes.
	backlogDiskDivisor = 4
	minObjectBytes     = 1 << 20
	// defaultManyObjects is the number of tiered objects at which the leader stops uploading small ones. It reserves
	// four fifths of the cluster's limit for full-sized objects.
	defaultManyObjects = catalog.MaxObjects / 5
)

var errManyObjects = fmt.Errorf(
	"the cluster has %d objects, which is the maximum: shorten the retention of tiered topics",
	catalog.MaxObjects)

// TierOptions configure [Uploader.Tier]. ExpiredLocally is required.
type TierOptions struct {
	// ExpiredLocally returns, for each tiered partition, the offset before which records have outlived their local
	// retention. Its argument is the current time in Unix milliseconds. The server uses cleaner.Cleaner.ExpiredLocally.
	ExpiredLocally func(now int64) ([]catalog.Start, error)
	// DiskBytes, if set, returns the size of the log's disk, or 0.
	DiskBytes func() int64
	// Pace is called with the number of bytes uploaded, and may block to limit the rate. It is separate from the
	// backup's limit (Options.Pace), because tiering must keep up with the appends.
	Pace func(ctx context.Context, bytes int)
	// MinWait is a lower bound for segment.ms, the time after which an object is uploaded even if it is not full.
	MinWait time.Duration
	// ObjectBytes and BlockBytes are the sizes at which an object and a block are full. Default: 128 MiB and 256 KiB.
	ObjectBytes, BlockBytes int
	// ManyObjects is the object count at which segment.ms and segment.bytes stop making objects smaller, so that one
	// topic with small objects cannot use up the cluster's limit. Default: 100,000.
	ManyObjects int
}

// TierStatus describes the leader's work for tiered topics.
type TierStatus struct {
	// BacklogBytes is the bytes that have outlived their local retention, and are not in an object yet.
	BacklogBytes int64
	// Lag is the longest time for which any partition has continuously been due for an upload.
	Lag time.Duration
	// Listed says that the leader has compared the bucket with its catalog. Until then, ObjectsToCopy and Missing are
	// 0.
	Listed bool
	// ObjectsToCopy is the number of objects that must still be copied from a former bucket.
	ObjectsToCopy int
	// Missing is the number of objects that readers need and no bucket has, as far as the leader knows. Damage
	// describes the first one.
	Missing int
	Damage  error
	// Err is the error of the last attempt to upload, copy or delete objects.
	Err error
}

// tierer is the state with which [Uploader.Tier] moves old records to the bucket during one term. Times are values of
// Options.Now.
type tierer struct {
	u *Uploader

	claim.Leader
	retryAt [kindsOfWork]time.Duration // when each kind of work may be tried again after a failure

	// Records wait in a backlog, are uploaded as an object, and are then pending until the log records that object.
	backlogs    map[uint32]*backlog // by partition
	uploadCount uint64              // number of uploads that have begun
	pending     pendingObjects

	// The leader regularly lists the bucket, and compares it with the objects that should be there.
	listed            bool                     // there has been such a comparison
	reconciledListing uint64                   // sequence number of the last listing that was compared
	damagedKeys       repository.DamageMarkers // objects known to be damaged
	toCopy            []catalog.Object         // objects to copy from a bucket that the cluster used earlier
	missing           []missingObject          // objects that no bucket has
	missingCheckedAt  time.Duration            // when the leader last looked whether a missing object is back

	bundles bundleKeeper // of direct topics

	// To prove that the nodes use the same bucket, the leader writes a marker object, and waits for them to see it.
	awaitedClaim repository.Claim // the marker
	awaitedSince time.Duration
	bucketShared bool // a majority has seen such a marker
}

// backlog describes the batches of a partition that have outlived their local retention and are waiting to be tiered.
type backlog struct {
	partition              uint32
	startOffset, endOffset uint64 // the range of offsets
	bytes                  int64
	waitingSince           time.Duration // when the wait of segment.ms began
	fullObjectBytes        int64         // the size at which the next object is full
	due                    bool          // an object should be uploaded now
	dueSince               time.Duration // when due became true
	lastUploadNumber       uint64        // sequence number of this partition's last upload; the lowest is served first
}

// subtract removes an uploaded object's records from the front of a partition's backlog for tiered storage.
func (b *backlog) subtract(uploaded *catalog.Object, now time.Duration) {
	b.startOffset = uploaded.End
	b.bytes = max(b.bytes-uploaded.Size, 0)
	b.waitingSince = now
	anotherObjectIsFull := uploaded.Size >= b.fullObjectBytes && b.bytes >= b.fullObjectBytes
	if !anotherObjectIsFull {
		// b.bytes is only an estimate, which may include aborted batches. Empty the backlog to have it measured again.
		b.endOffset = b.startOffset
		b.bytes = 0
		b.due = false
	}
}

// Tier does one step of tiered storage, and reports whether it should be called again immediately. The leader uploads
// and deletes objects, while a follower only checks that it sees the leader's bucket. Call Tier periodically, and when
// the bucket's recorded ownership changes (core.Output.ClaimsChanged).
func (u *Uploader) Tier(ctx context.Context) (more bool) {
	tiering := &u.tierer
	p := u.loadProgress()
	if u.opts.Node.Term() == notLeading {
		u.follower.checkBucketAsFollower(ctx)
		return false
	}
	u.follower = follower{u: u}
	// Wait until this leader has taken ownership of the bucket in its current term.
	if !p.ownsBucket || p.Term != u.opts.Node.Term() {
		return false
	}
	if tiering.Term != p.Term {
		// Drop the earlier term's state.
		*tiering = tierer{u: u, Leader: p.Leader}
	}
	// Each kind of work has its own retry delay, so that a failing one does not hold back the others.
	attempt := func(work int, do func(context.Context) (bool, error)) {
		if u.opts.Now() < tiering.retryAt[work] || !u.loadProgress().ownsBucket {
			return
		}
		again, err := do(ctx)
		u.recordResult(ctx, work, err)
		if err != nil {
			tiering.retryAt[work] = u.opts.Now() + u.opts.retryDelay()
		}
		listsAll := work == collectingGarbage || work == keepingBundles || work == copyingBundles
		if err != nil && listsAll { // so do not repeat it at once
			tiering.retryAt[work] = u.opts.Now() + u.opts.interval()
		}
		if again && err == nil {
			more = true
		}
	}
	// Delete unneeded objects, upload old records, and copy missing objects from buckets that the cluster used earlier.
	attempt(collectingGarbage, func(ctx context.Context) (bool, error) {
		return false, tiering.reconcileObjects(ctx, p)
	})
	attempt(moving, tiering.moveRecords)
	attempt(copying, tiering.copyFromFormerBuckets)
	// fillGaps comes first, because reconcileBundles takes no sample while a comparison may still be due.
	attempt(copyingBundles, tiering.fillGaps)
	attempt(keepingBundles, func(ctx context.Context) (bool, error) {
		return false, errors.Join(tiering.raiseGenerationIfDue(ctx), tiering.reconcileBundles(ctx, p))
	})
	tiering.publishTierStatus()
	return more
}

// publishTierStatus makes the current tiering backlog and the missing objects visible to [Uploader.Status].
func (tiering *tierer) publishTierStatus() {
	st := TierStatus{Listed: tiering.listed, ObjectsToCopy: len(tiering.toCopy), Missing: len(tiering.missing)}
	if len(tiering.missing) > 0 {
		st.Damage = tiering.missing[0].err
	}
	var earliestDueSince *time.Duration
	for _, b := range tiering.backlogs {
		st.BacklogBytes += b.bytes
		if b.due && (earliestDueSince == nil || b.dueSince < *earliestDueSince) {
			earliestDueSince = new(b.dueSince)
		}
	}
	tiering.u.updateInTerm(tiering.Term, func(p *progress) {
		p.tier = st
		p.direct = tiering.bundles.status()
		p.tierDueSince = earliestDueSince
	})
}

// moveRecords moves old records to tiered storage. It uploads one object for each of several partitions that are due.
// Once a majority of the nodes has found the uploads in the bucket, it records the objects in the Raft log. It reports
// whether it has recorded any.
func (tiering *tierer) moveRecords(ctx context.Context) (bool, error) {
	if !tiering.u.opts.Node.Catalog().AnyPolicy(func(p catalog.Policy) bool { return p.Tiering.Uploads }) {
		tiering.backlogs, tiering.pending = nil, pendingObjects{}
		return false, nil
	}
	now, _ := tiering.u.opts.Node.Clocks(ctx)
	if now == 0 { // retention cannot be evaluated without the clocks of a majority
		return false, nil
	}
	due, err := tiering.findDue(now)
	// New uploads wait until the earlier ones are recorded.
	if len(due) > 0 && len(tiering.pending.objects) == 0 {
		err = cmp.Or(tiering.uploadDueObjects(ctx, due), err)
	}
	if len(tiering.pending.objects) == 0 {
		return false, err
	}
	recorded, recordErr := tiering.commitPendingObjects(ctx)
	return recorded, cmp.Or(recordErr, err)
}

// uploadDueObjects uploads one tiered object for each partition whose backlog is due, up to Options.Parallel of them.
// The objects are then pending, until a later step records them in the log.
func (tiering *tierer) uploadDueObjects(ctx context.Context, due []*backlog) error {
	u := tiering.u
	if u.opts.Node.Catalog().Objects().Count() >= catalog.MaxObjects {
		return errManyObjects
	}
	if err := u.claims.CheckStillClaimed(ctx, tiering.Leader); err != nil {
		return err
	}
	due = due[:min(len(due), u.opts.Parallel)]
	ids := make([]repository.TieredID, len(due))
	for i, b := range due {
		// Number the uploads, so that the partition that has waited longest goes first next time.
		tiering.uploadCount++
		b.lastUploadNumber = tiering.uploadCount
		ids[i] = repository.TieredID{
			Partition: b.partition,
			First:     b.startOffset,
			Term:      tiering.Term,
			Serial:    u.opts.Random() >> 32, // random, so that a copy of this server cannot overwrite the object
		}
	}
	tiering.publishTierStatus() // an upload can take long
	objects := make([]*catalog.Object, len(due))
	errs := tiering.runParallel(len(due), func(i int) (err error) {
		objects[i], err = tiering.uploadObject(ctx, ids[i], due[i])
		return err
	})
	for _, o := range objects {
		if o != nil {
			tiering.pending.objects = append(tiering.pending.objects, *o)
		}
	}
	return cmp.Or(errs...)
}

// runParallel calls do concurrently for each i from 0 to n-1, and returns the error of each call.
func (tiering *tierer) runParallel(n int, do func(i int) error) []error {
	var calls sync.WaitGroup
	errs := make([]error, n)
	for i := range n {
		if tiering.u.opts.Serial {
			errs[i] = do(i)
		} else {
			calls.Go(func() { errs[i] = do(i) })
		}
	}
	calls.Wait()
	return errs
}

// findDue updates each partition's tiering backlog, and returns those that are due for an upload, least recently served
// first. The result is usable even with an error, which may affect only some partitions.
func (tiering *tierer) findDue(now int64) (due []*backlog, err error) {
	u := tiering.u
	// For each tiered partition, get the offset before which records have outlived their local retention.
	expired, err := u.opts.Tier.ExpiredLocally(now)
	if err != nil {
		return nil, err
	}
	// Each partition keeps up to one object's worth of records waiting on disk. Shrink the objects so that together
	// these records take about 1/backlogDiskDivisor of the disk at most.
	maxObjectBytes := int64(u.opts.Tier.ObjectBytes)
	if disk := u.opts.Tier.DiskBytes(); disk > 0 && len(expired) > 0 {
		maxObjectBytes = min(maxObjectBytes, max(disk/backlogDiskDivisor/int64(len(expired)), minObjectBytes))
	}
	backlogs := make(map[uint32]*backlog, len(expired))
	for _, s := range expired {
		b := cmp.Or(tiering.backlogs[s.Partition], &backlog{partition: s.Partition, waitingSince: u.opts.Now()})
		partitionErr := tiering.updateBacklog(b, s.Offset, maxObjectBytes)
		if errors.Is(partitionErr, catalog.ErrUnknown) { // the topic was deleted
			continue
		}
		backlogs[s.Partition] = b
		err = cmp.Or(err, partitionErr)
		if b.due && partitionErr == nil {
			due = append(due, b)
		}
	}
	tiering.backlogs = backlogs
	slices.SortStableFunc(due, func(a, b *backlog) int { return cmp.Compare(a.lastUploadNumber, b.lastUploadNumber) })
	return due, err
}

// updateBacklog extends b, the range of a partition's records that wait for an upload to tiered storage, up to
// endOffset. It marks b as due if b fills an object, or has waited for segment.ms. maxObjectBytes is the approximate
// size limit of an object.
func (tiering *tierer) updateBacklog(b *backlog, endOffset uint64, maxObjectBytes int64) error {
	u := tiering.u
	topics := u.opts.Node.Catalog()
	policy, _, _ := topics.Policy(b.partition)
	view, viewErr := topics.View(b.partition)
	objects, objectsErr := topics.Objects().Live(b.partition)
	if err := cmp.Or(viewErr, objectsErr); err != nil {
		return err
	}
	// Count again if the beginning of the backlog has moved, for example because retention has removed records.
	if from := max(view.Start, objects.End()); b.startOffset != from {
		b.startOffset, b.endOffset = from, from
		b.bytes = 0
	}
	// Open transactions may still be aborted, so tiering stops at the last stable offset.
	if endOffset = min(endOffset, view.LastStableOffset); endOffset > b.endOffset {
		bytes, _, err := u.opts.Log.PartitionBytes(b.partition, b.endOffset, endOffset)
		if err != nil {
			return err
		}
		b.endOffset = endOffset
		b.bytes += bytes
	}
	b.fullObjectBytes = min(maxObjectBytes, policy.Tiering.ObjectBytes)
	waitMillis := max(policy.SegmentMillis, u.opts.Tier.MinWait.Milliseconds())
	waited := (u.opts.Now() - b.waitingSince).Milliseconds() >= waitMillis
	// With many objects, upload only full-sized ones, so that small ones do not use up catalog.MaxObjects.
	if topics.Objects().Count() >= u.opts.Tier.ManyObjects {
		b.fullObjectBytes = maxObjectBytes
		waited = false
	}
	full := b.bytes >= b.fullObjectBytes
	if !b.due {
		b.dueSince = u.opts.Now()
	}
	b.due = policy.Tiering.Uploads && b.startOffset < b.endOffset && (full || waited)
	return nil
}

// uploadObject uploads one tiered object with the first batches of b, a partition's batches that wait to be tiered. It
// returns nil if there is nothing to upload, because all batches are aborted or the topic was deleted.
func (tiering *tierer) uploadObject(ctx context.Context, id repository.TieredID, b *backlog) (*catalog.Object, error) {
	u := tiering.u
	source := repository.TieredSource{
		TieredID:   id,
		Batches:    tiering.batchesToTier(ctx, id.Term, b),
		BlockBytes: u.opts.Tier.BlockBytes,
	}
	unthrottled := func(int) {} // batchesToTier limits the rate
	tiered, err := repository.WriteTiered(ctx, u.bucket(), source, u.transferOptions(1, unthrottled))
	if errors.Is(err, repository.ErrNoBatch) { // all are aborted
		b.bytes = 0
		b.waitingSince = u.opts.Now()
		b.due = false
		return nil, nil
	}
	if errors.Is(err, catalog.ErrUnknown) { // its topic was deleted
		return nil, nil
	}
	o := catalog.Object{Tiered: tiered}
	// A deliberate bug, only in test builds.
	if planted.Bug("failed object counts") {
		if o.Valid() {
			err = nil
		}
	}
	if err != nil {
		// An object is only sent once its description is complete, and may then have been stored despite the error. If
		// this deletion fails too, garbage collection removes it.
		if o.Valid() {
			_ = repository.DeleteTiered(ctx, u.bucket(), []repository.TieredID{id})
		}
		return nil, err
	}
	u.storedBytes.Add(o.Size)
	// Note the index of the log entry that holds the object's last record.
	o.Index, err = u.opts.Log.FindEntry(o.GlobalEnd - 1)
	if err != nil {
		return nil, err
	}
	return &o, nil
}

// batchesToTier yields the batches for a partition's next tiered object, until they fill it. It leaves out aborted
// transactions, and fails if this node is no longer the leader of the given term.
func (tiering *tierer) batchesToTier(
	ctx context.Context, term uint64, b *backlog,
) iter.Seq2[*repository.TieredBatch, error] {
	u := tiering.u
	reader := u.opts.Node.Partitions().With(partition.ReadCommitted)
	if planted.Bug("aborted batches tiered") {
		reader = reader.With(partition.ReadUncommitted)
	}
	return func(yield func(*repository.TieredBatch, error) bool) {
		bytesLeft := b.fullObjectBytes
		paced := !u.opts.Node.DiskTight() // an almost full disk needs the space as soon as possible
		for next, err := range reader.BatchesForTiering(ctx, b.partition, b.startOffset, b.endOffset) {
			if err == nil && u.opts.Node.Term() != term {
				err = core.ErrNotLeader
			}
			if !yield(next, err) || err != nil {
				return
			}
			if paced {
				// The upload runs this iterator twice, so each run counts half of the bytes against the rate limit.
				u.opts.Tier.Pace(ctx, len(next.Body)/2)
			}
			if bytesLeft -= int64(len(next.Body)); bytesLeft <= 0 {
				return
			}
		}
	}
}
