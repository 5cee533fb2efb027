package upload

import (
	"cmp"
	"context"
	"errors"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/repository"
)

const (
	// headIntervals is the time between updates of the head object, which records how far the backup reaches, while the
	// log is growing. It is a multiple of Config.Interval.
	headIntervals = 20
	// slowRetryIntervals is the retry delay after an error that needs an operator, as a multiple of Config.Interval.
	slowRetryIntervals = 4
	// retriesPerInterval is how often per Config.Interval an upload is retried after an ordinary error.
	retriesPerInterval = 15
	// verifyCostDivisor is the number of bytes whose verification counts as one sent byte for rate limiting.
	verifyCostDivisor = 4
)

// shipper is the state of [Uploader.Ship], which archives new log entries in the bucket. Times are values of
// Options.Now.
type shipper struct {
	retryAt        time.Duration    // no attempt before this time
	failed         bool             // the last attempt has failed
	appendedBytes  uint64           // the log's count of appended bytes at the last upload
	lastUploadAt   time.Duration    // when the last successful upload of entries began
	throttledUntil time.Duration    // after this time, the current upload ignores the rate limit
	headPosition   storage.Position // how far the backup reaches, as this leader last wrote in the "head" object
	headWrittenAt  time.Duration    // when that head object was written
	lastSegmentKey string           // the key of the last upload; empty if there is none, or it is gone
}

// Ship uploads newly committed entries to the bucket as archived segments, if an upload is due. With flush, which is
// for shutdown, it uploads all committed entries and records the backup's new end at once.
func (u *Uploader) Ship(ctx context.Context, flush bool) {
	term := u.o.Node.Term()
	if p := u.loadProgress(); p.term != term {
		// The term has changed. If this node was uploading as the leader (p.ownsBucket), upload the remaining committed
		// entries now. The cluster may have lost its majority, and then no successor would do it.
		if p.ownsBucket && !u.shipper.failed {
			u.tryShip(ctx, true)
		}
		u.beginTerm(term)
	}
	switch {
	case term == 0:
		// A follower uploads nothing, so it is never behind.
		u.updateProgress(func(p *progress) { p.caughtUpAt = u.o.Now() })
	case flush && !u.shipper.failed, u.o.Now() >= u.shipper.retryAt:
		// After a failure, wait until retryAt, even for a flush.
		u.tryShip(ctx, flush)
	}
}

// beginTerm resets the uploader after a change of leadership. term is 0 if the node is now a follower.
func (u *Uploader) beginTerm(term uint64) {
	u.shipper = shipper{}
	u.mu.Lock()
	defer u.mu.Unlock()
	// writerID is a new random id for this leader's ownership markers in the bucket. Only two counters survive the
	// reset: that of the gaps in the backup, and that of the failures.
	u.progress = progress{
		leaderIdentity: leaderIdentity{term: term, writerID: u.o.Random()},
		caughtUpAt:     u.o.Now(),
		lastGapID:      u.progress.lastGapID,
	}
	u.status, u.failures = Status{Failures: u.status.Failures}, [kindsOfWork]error{}
}

// tryShip makes one attempt to upload the log entries that are due, or all committed ones if flush is set. It schedules
// a retry if that fails.
func (u *Uploader) tryShip(ctx context.Context, flush bool) {
	var err error
	p := u.loadProgress()
	switch {
	case !p.ownsBucket:
		// After an election or a suspension, take ownership of the bucket first, and then catch up at once.
		flush = true
		err = u.acquireBucket(ctx)
	case u.o.Now()-p.ownerCheckedAt >= checkIntervals*u.o.Interval:
		// Verify periodically that the bucket still has our markers of ownership (claims), and our last upload.
		err = cmp.Or(u.checkClaims(ctx, p.leaderIdentity), u.checkLastArchivedSegment(ctx))
	}
	if err == nil {
		err = u.ship(ctx, flush || u.shipper.failed)
	}
	u.recordResult(ctx, shipping, err)
	u.shipper.failed = err != nil
	switch {
	case isBucketUnusable(err) && !p.ownsBucket:
		// The bucket must not be used until an operator intervenes, so retry rarely. If the periodic check has found
		// the problem (p.ownsBucket), the next case retries soon instead, so that u.acquireBucket records the problem
		// in the log.
		u.shipper.retryAt = u.o.Now() + slowRetryIntervals*u.o.Interval
	case err != nil:
		u.shipper.retryAt = u.o.Now() + u.o.Interval/retriesPerInterval
	}
}

// ship uploads the committed entries if they are due, or if flush is set. From time to time it also updates the head
// object, which records how far the backup reaches.
func (u *Uploader) ship(ctx context.Context, flush bool) error {
	s, p := &u.shipper, u.loadProgress()
	now, appended, end := u.o.Now(), u.o.Log.Metrics().Bytes, u.committedIndex()
	// A deposed leader leaves the entries of later terms to its successor, which first claims the bucket. Otherwise
	// rivalHasUploaded could mistake them for the upload of a cloned cluster.
	if nextTermIndex := u.bucketState().NextTermIndex; nextTermIndex > 0 {
		end = min(end, nextTermIndex-1)
	}
	// An entry should be in the bucket within Interval. Wait for only 2/3 of that, to leave time for the upload or an
	// election. Upload sooner if enough bytes for a full object have been appended.
	pause := u.o.Interval * 2 / 3
	caughtUp := p.uploadedEnd.Index >= end
	due := flush || now-p.caughtUpAt >= pause || appended-s.appendedBytes >= uint64(u.o.ArchivedSegmentBytes)
	if !caughtUp && !due {
		return nil
	}
	if !caughtUp {
		// Limit the upload's rate only during the first 3/4 of the interval, so that it can still finish in time.
		s.throttledUntil = p.caughtUpAt + u.o.Interval*3/4
		if flush {
			s.throttledUntil = now
		}
		if err := u.shipUpTo(ctx, end); err != nil {
			return err
		}
		s.lastUploadAt = now
	}
	s.appendedBytes = appended
	u.updateProgress(func(p *progress) { p.caughtUpAt = now })
	p = u.loadProgress()
	headDue := flush ||
		s.headPosition.Index == 0 || // the first head of this term
		now-s.lastUploadAt >= 2*pause || // the log has become idle
		now-s.headWrittenAt >= headIntervals*u.o.Interval

	// p.restorableEnd is how far the backup reaches now, and s.headPosition is what the head object says.
	if p.restorableEnd == s.headPosition || !headDue {
		return nil
	}
	// Before writing, check that the bucket still has this leader's ownership marker.
	if err := u.checkCurrentClaim(ctx, p.leaderIdentity); err != nil {
		return err
	}
	if err := repository.WriteHead(ctx, u.o.Bucket, p.cluster, p.restorableEnd); err != nil {
		return err
	}
	s.headPosition, s.headWrittenAt = p.restorableEnd, now
	return nil
}

// shipUpTo uploads the log's entries up to endIndex. If the log cleaner has removed some before they reached the
// bucket, it skips ahead to the last committed entry, and a new base backup covers the gap.
func (u *Uploader) shipUpTo(ctx context.Context, endIndex uint64) error {
	// Sync the log first, so that a power failure cannot leave the bucket with entries that the log has lost.
	if err := u.syncLog(); err != nil {
		return err
	}
	parallel := u.o.Parallel
	// If the last attempt failed, the bucket may still be down. Try a single object first, instead of reading many
	// from the disk for nothing. Once that succeeds, the loop returns to full parallelism.
	if u.shipper.failed {
		parallel = 1
	}
	for ; u.loadProgress().uploadedEnd.Index < endIndex; parallel = u.o.Parallel {
		err := u.shipRound(ctx, endIndex, parallel)
		if errors.Is(err, storage.ErrNoEntry) {
			err = u.skipCleaned(ctx)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// checkLastArchivedSegment checks that the most recently uploaded segment is still in the bucket. It can vanish if, for
// example, an operator switches to a copy of the bucket that was made before the upload, or the segment was written
// while a network share was unmounted. Later segments then cannot be restored without a new base backup. But the
// segment may also just have expired, so this function only requests a full listing, which finds out.
func (u *Uploader) checkLastArchivedSegment(ctx context.Context) error {
	s := &u.shipper
	if s.lastSegmentKey == "" {
		return nil
	}
	found, err := repository.Exists(ctx, u.o.Bucket, s.lastSegmentKey)
	if err == nil && !found {
		s.lastSegmentKey = ""
		u.updateProgress(func(p *progress) { p.listingRequests++ })
	}
	return err
}

// skipCleaned moves the upload past entries that the log cleaner has already removed. It first checks whether the
// bucket has them after all, because this leader may have started from an outdated position. If not, the upload
// continues after the last committed entry, and a new base backup is requested to cover the gap.
func (u *Uploader) skipCleaned(ctx context.Context) error {
	p := u.loadProgress()
	if u.o.Node.Term() != p.term {
		return core.ErrNotLeader
	}
	archived, continues, err := u.findEndByListing(ctx, p.term)
	if isBucketUnusable(err) {
		u.suspend(p.term) // this cluster must not use the bucket until an operator intervenes
	}
	if err != nil {
		return err
	}
	if continues && archived.Index > p.uploadedEnd.Index {
		// The bucket has more than this leader thought, and the local log continues from there.
		u.markUploaded(archived)
		return nil
	}
	next, err := u.o.Log.PositionAfter(u.committedIndex())
	if err != nil {
		return err
	}
	u.o.Logger.Warn("the log was cleaned before it was uploaded, so the bucket needs a new base backup",
		"bucket", u.o.Bucket.String(), "from_offset", p.uploadedEnd.Offset, "to_offset", next.Offset)
	u.updateProgress(func(p *progress) {
		p.uploadedEnd = next
		p.beginGap()
	})
	return nil
}

// shipRound uploads the next log entries, up to endIndex. It splits them into at most maxSegments objects (archived
// segments), which it uploads in parallel.
func (u *Uploader) shipRound(ctx context.Context, endIndex uint64, maxSegments int) error {
	p := u.loadProgress()
	// Check that the bucket still has this cluster's ownership marker (claim), and the object that was uploaded last.
	if err := u.checkCurrentClaim(ctx, p.leaderIdentity); err != nil {
		return err
	}
	if err := u.checkLastArchivedSegment(ctx); err != nil {
		return err
	}
	// A burst of uploads would delay appends, so limit the rate. After throttledUntil, go at full speed, because the
	// backup would otherwise lag by more than Config.Interval.
	pace := func(bytes int) {
		if u.o.Now() < u.shipper.throttledUntil {
			u.o.Pace(ctx, bytes)
		}
	}
	var uploads []repository.Upload
	for after := p.uploadedEnd.Index; after < endIndex && len(uploads) < maxSegments; {
		// Excerpt reads and verifies the entries. Only a fraction of these bytes counts against the rate limit.
		entries, err := u.o.Log.Excerpt(after, endIndex, u.o.ArchivedSegmentBytes,
			func(bytes int) { pace(bytes / verifyCostDivisor) })
		if err != nil && len(uploads) > 0 {
			break // the next round gets the error
		}
		if err != nil {
			return err
		}
		defer entries.Release()
		segment := repository.ArchivedSegment{Cluster: p.cluster, RestorableIndex: p.restorableEnd.Index}
		// Two facts go into the object's key, so that a restore can find its target without downloads.
		// CoversUntilMillis is the last time that the leader recorded in these entries. DeletesTopic says that they
		// delete a topic ("" matches any).
		err = entries.VisitControl(func(_ uint64, body []byte) {
			if clock, ok := catalog.ParseClockEntry(body); ok {
				segment.CoversUntilMillis = max(clock.Earliest, 0)
			}
			segment.DeletesTopic = segment.DeletesTopic || catalog.Deletes(body, "")
		})
		if err != nil {
			return err
		}
		uploads = append(uploads, repository.Upload{ArchivedSegment: segment, Entries: entries})
		after = entries.EndLogPos.Index
	}
	stored, err := repository.WriteArchivedSegments(ctx, u.o.Bucket, uploads, u.transferOptions(maxSegments, pace))
	// A deliberate bug, only in test builds.
	if planted.Bug("failed archived segment counts") {
		stored = len(uploads)
	}
	for _, segment := range uploads[:stored] {
		u.storedBytes.Add(segment.Entries.Size())
	}
	if stored > 0 {
		u.shipper.lastSegmentKey = uploads[stored-1].Key()
		u.markUploaded(uploads[stored-1].Entries.EndLogPos)
	}
	return err
}

// markUploaded records that the log has been uploaded up to the given position. The restorable position,
// p.restorableEnd, advances too, unless earlier entries are missing from the backup.
func (u *Uploader) markUploaded(to storage.Position) {
	u.updateProgress(func(p *progress) {
		p.uploadedEnd = to
		if p.openGapID == 0 && to.Index > p.restorableEnd.Index {
			p.restorableEnd = to
		}
	})
}
