package upload

import (
	"cmp"
	"context"
	"errors"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/claim"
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
	u *Uploader

	retryAt        time.Duration    // no attempt before this time
	failed         bool             // the last attempt has failed
	appendedBytes  uint64           // the log's count of appended bytes at the last upload
	lastUploadAt   time.Duration    // when the last successful upload of entries began
	throttledUntil time.Duration    // after this time, the current upload ignores the rate limit
	headPosition   storage.Position // how far the backup reaches, as this leader last wrote in the "head" object
	headWrittenAt  time.Duration    // when that head object was written
	lastSegmentKey string           // the key of the last upload; empty if there is none, or it is gone
}

// headDue reports whether it is time to rewrite the head, the object that records how far the backup reaches. While the
// log keeps growing, that is done only now and then, to save requests.
func (s *shipper) headDue(now time.Duration, config *Options) bool {
	firstInTerm := s.headPosition.Index == 0
	logIsIdle := now-s.lastUploadAt >= 2*config.uploadDelay()
	stale := now-s.headWrittenAt >= headIntervals*config.interval()
	return firstInTerm || logIsIdle || stale
}

// Ship uploads newly committed entries to the bucket as archived segments, if an upload is due. With flush, which is
// for shutdown, it uploads all committed entries and records the backup's new end at once.
func (u *Uploader) Ship(ctx context.Context, flush bool) {
	term := u.opts.Node.Term()
	if p := u.loadProgress(); p.Term != term {
		// If this node was uploading as the leader of the previous term, upload the remaining committed entries now.
		// The cluster may have lost its majority, and then no successor would do it.
		if p.ownsBucket && !u.shipper.failed {
			const flushAll = true
			u.shipper.tryShip(ctx, flushAll)
		}
		u.beginTerm(term)
	}
	switch {
	case term == notLeading:
		// A follower uploads nothing, so it is never behind.
		u.updateProgress(func(p *progress) { p.caughtUpAt = u.opts.Now() })
	case flush && !u.shipper.failed, u.opts.Now() >= u.shipper.retryAt:
		// After a failure, wait until retryAt, even for a flush.
		u.shipper.tryShip(ctx, flush)
	}
}

// beginTerm resets the uploader after a change of leadership. term is 0 if the node is now a follower.
func (u *Uploader) beginTerm(term uint64) {
	u.shipper = shipper{u: u}
	u.mu.Lock()
	defer u.mu.Unlock()
	u.progress = progress{
		Leader:     claim.Leader{Term: term, WriterID: u.opts.Random()},
		caughtUpAt: u.opts.Now(),
		lastGapID:  u.progress.lastGapID, // kept, so that each gap in the backup has a unique id
	}
	u.status = Status{Failures: u.status.Failures}
	u.failures = [kindsOfWork]error{}
}

// tryShip makes one attempt to upload the log entries that are due, or all committed ones if flush is set. It schedules
// a retry if that fails.
func (s *shipper) tryShip(ctx context.Context, flush bool) {
	u := s.u
	var err error
	p := u.loadProgress()
	acquiring := !p.ownsBucket
	switch {
	case acquiring:
		// After an election or a suspension, take ownership of the bucket first, and then catch up at once.
		flush = true
		err = s.acquireBucket(ctx)
	case u.opts.Now()-p.ownerCheckedAt >= u.opts.recheckInterval():
		err = cmp.Or(u.claims.Check(ctx, p.Leader), s.checkLastArchivedSegment(ctx))
	}
	if err == nil {
		err = s.ship(ctx, flush || s.failed)
	}
	u.recordResult(ctx, shipping, err)
	s.failed = err != nil
	// A bucket can get its volume back at any time, and the producers of direct topics are waiting for that.
	isAwaited := errors.Is(err, claim.ErrWrongBucket) && u.opts.Node.Catalog().Objects().HasDirectTopics()
	switch {
	case acquiring && isBucketUnusable(err) && !isAwaited:
		// Only an operator can fix this, so retry rarely.
		s.retryAt = u.opts.Now() + slowRetryIntervals*u.opts.interval()
	case err != nil:
		// Retry soon. If the bucket has only just become unusable, the retry records any conflict in the log.
		s.retryAt = u.opts.Now() + u.opts.retryDelay()
	}
}

// ship uploads the committed entries if they are due, or if flush is set. From time to time it also updates the head
// object, which records how far the backup reaches.
func (s *shipper) ship(ctx context.Context, flush bool) error {
	u := s.u
	p := u.loadProgress()
	now := u.opts.Now()
	appended := u.opts.Log.Metrics().Bytes
	endIndex := u.committedIndex()
	// A deposed leader leaves the entries of later terms to its successor, which could otherwise mistake them for the
	// upload of a cloned cluster.
	if nextTermIndex := u.bucketState().NextTermIndex; nextTermIndex > 0 {
		endIndex = min(endIndex, nextTermIndex-1)
	}
	if p.uploadedEnd.Index < endIndex {
		waitedEnough := now-p.caughtUpAt >= u.opts.uploadDelay()
		fillsObject := appended-s.appendedBytes >= uint64(u.opts.ArchivedSegmentBytes)
		if !flush && !waitedEnough && !fillsObject {
			return nil
		}
		// Limit the upload's rate only during the first 3/4 of the interval, so that it can still finish in time.
		s.throttledUntil = p.caughtUpAt + u.opts.interval()*3/4
		if flush {
			s.throttledUntil = now
		}
		if err := s.shipUpTo(ctx, endIndex); err != nil {
			return err
		}
		s.lastUploadAt = now
	}
	s.appendedBytes = appended
	u.updateProgress(func(p *progress) { p.caughtUpAt = now })

	p = u.loadProgress()
	headIsCurrent := s.headPosition == p.restorableEnd
	headDue := flush || s.headDue(now, &u.opts)
	if headIsCurrent || !headDue {
		return nil
	}
	if err := u.claims.CheckStillClaimed(ctx, p.Leader); err != nil {
		return err
	}
	if err := repository.WriteHead(ctx, u.bucket(), p.Cluster, p.restorableEnd); err != nil {
		return err
	}
	s.headPosition = p.restorableEnd
	s.headWrittenAt = now
	return nil
}

// shipUpTo uploads the log's entries up to endIndex. If the log cleaner has removed some before they reached the
// bucket, it skips ahead to the last committed entry, and a new base backup covers the gap.
func (s *shipper) shipUpTo(ctx context.Context, endIndex uint64) error {
	u := s.u
	// Sync the log first, so that a power failure cannot leave the bucket with entries that the log has lost.
	if err := u.syncLog(); err != nil {
		return err
	}
	parallel := u.opts.Parallel
	// If the last attempt failed, the bucket may still be down. Try a single object first, instead of reading many
	// from the disk for nothing.
	if s.failed {
		parallel = 1
	}
	for u.loadProgress().uploadedEnd.Index < endIndex {
		err := s.shipRound(ctx, endIndex, parallel)
		if errors.Is(err, storage.ErrNoEntry) {
			err = s.skipCleaned(ctx)
		}
		if err != nil {
			return err
		}
		parallel = u.opts.Parallel
	}
	return nil
}

// checkLastArchivedSegment checks that the most recently uploaded segment is still in the bucket. It can vanish if, for
// example, an operator switches to a copy of the bucket that was made before the upload, or the segment was written
// while a network share was unmounted. Later segments then cannot be restored without a new base backup. But the
// segment may also just have expired, so this function only requests a full listing, which finds out.
func (s *shipper) checkLastArchivedSegment(ctx context.Context) error {
	if s.lastSegmentKey == "" {
		return nil
	}
	found, err := repository.Exists(ctx, s.u.bucket(), s.lastSegmentKey)
	if err == nil && !found {
		s.lastSegmentKey = ""
		s.u.updateProgress(func(p *progress) { p.listingRequests++ })
	}
	return err
}

// skipCleaned moves the upload past entries that the log cleaner has already removed. It first checks whether the
// bucket has them after all, because this leader may have started from an outdated position. If not, the upload
// continues after the last committed entry, and a new base backup is requested to cover the gap.
func (s *shipper) skipCleaned(ctx context.Context) error {
	u := s.u
	p := u.loadProgress()
	if u.opts.Node.Term() != p.Term {
		return core.ErrNotLeader
	}
	archived, continues, err := u.findEndByListing(ctx, p.Term)
	if isBucketUnusable(err) {
		u.suspend(p.Term) // this cluster must not use the bucket until an operator intervenes
	}
	if err != nil {
		return err
	}
	if continues && archived.Index > p.uploadedEnd.Index {
		// The bucket has more than this leader thought, and the local log continues from there.
		s.markUploaded(archived)
		return nil
	}
	next, err := u.opts.Log.PositionAfter(u.committedIndex())
	if err != nil {
		return err
	}
	u.opts.Logger.Warn("the log was cleaned before it was uploaded, so the bucket needs a new base backup",
		"bucket", u.bucket().String(), "from_offset", p.uploadedEnd.Offset, "to_offset", next.Offset)
	u.updateProgress(func(p *progress) {
		p.uploadedEnd = next
		p.beginGap()
	})
	return nil
}

// shipRound uploads the next log entries, up to endIndex. It splits them into at most maxSegments objects (archived
// segments), which it uploads in parallel.
func (s *shipper) shipRound(ctx context.Context, endIndex uint64, maxSegments int) error {
	u := s.u
	p := u.loadProgress()
	if err := u.claims.CheckStillClaimed(ctx, p.Leader); err != nil {
		return err
	}
	if err := s.checkLastArchivedSegment(ctx); err != nil {
		return err
	}
	// A burst of uploads would delay appends, so limit the rate. After throttledUntil, go at full speed, because the
	// backup would otherwise lag by more than Config.Interval.
	pace := func(bytes int) {
		if u.opts.Now() < s.throttledUntil {
			u.opts.Pace(ctx, bytes)
		}
	}
	var uploads []repository.Upload
	for after := p.uploadedEnd.Index; after < endIndex && len(uploads) < maxSegments; {
		// Excerpt reads and verifies the entries. Only a fraction of these bytes counts against the rate limit.
		entries, err := u.opts.Log.Excerpt(after, endIndex, u.opts.ArchivedSegmentBytes,
			func(bytes int) { pace(bytes / verifyCostDivisor) })
		if err != nil && len(uploads) > 0 {
			break // the next round gets the error
		}
		if err != nil {
			return err
		}
		defer entries.Release()
		segment := repository.ArchivedSegment{Cluster: p.Cluster, RestorableIndex: p.restorableEnd.Index}
		if err := addRestoreHints(&segment, entries); err != nil {
			return err
		}
		uploads = append(uploads, repository.Upload{ArchivedSegment: segment, Entries: entries})
		after = entries.EndLogPos.Index
	}
	stored, err := repository.WriteArchivedSegments(ctx, u.bucket(), uploads, u.transferOptions(maxSegments, pace))
	// A deliberate bug, only in test builds.
	if planted.Bug("failed archived segment counts") {
		stored = len(uploads)
	}
	for _, segment := range uploads[:stored] {
		u.storedBytes.Add(segment.Entries.Size())
	}
	if stored > 0 {
		s.lastSegmentKey = uploads[stored-1].Key()
		s.markUploaded(uploads[stored-1].Entries.EndLogPos)
	}
	return err
}

// addRestoreHints notes in segment the last time that the leader recorded in its entries, and whether they delete a
// topic. Both go into the object's key, so that a point-in-time restore can find its target without downloads.
func addRestoreHints(segment *repository.ArchivedSegment, entries *storage.Excerpt) error {
	const anyTopic = ""
	return entries.VisitControl(func(_ uint64, body []byte) {
		if clock, ok := catalog.ParseClockEntry(body); ok {
			segment.CoversUntilMillis = max(clock.Earliest, 0)
		}
		segment.DeletesTopic = segment.DeletesTopic || catalog.Deletes(body, anyTopic)
	})
}

// markUploaded records that the log has been uploaded up to the given position. A restore can then reach it, unless
// earlier entries are missing from the backup.
func (s *shipper) markUploaded(to storage.Position) {
	s.u.updateProgress(func(p *progress) {
		p.uploadedEnd = to
		if !p.backupHasGap() && to.Index > p.restorableEnd.Index {
			p.restorableEnd = to
		}
	})
}
