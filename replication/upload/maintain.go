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
	// The leader regularly lists all objects in the bucket: listingsPerKeep times within the period for which backups
	// are kept (Config.BackupRetention), and at least every maxListingInterval.
	listingsPerKeep    = 8
	maxListingInterval = 6 * time.Hour
	// A new base backup (a full copy of the log) is due when the last one is listingsPerBaseBackup listing intervals
	// old. That is 18 hours at most, so one is made within a day.
	listingsPerBaseBackup = 3
	// baseBackupsPerListing limits how many extra base backups heavy appending can trigger between two listings of the
	// bucket.
	baseBackupsPerListing = 6
	// clockWait is how long a new leader waits for its followers to report their clocks before it treats not knowing
	// the time as an error.
	clockWait = 10 * time.Second
)

var (
	errNoTime         = errors.New("no majority of the nodes knows the time")
	errDiskAlmostFull = errors.New("the base backup was interrupted because the disk is almost full and its snapshot " +
		"kept removed records on the disk; the next attempt continues it")
)

// maintainer is the state with which [Uploader.Maintain] schedules bucket listings and base backups during one term.
// Times are values of Options.Now.
type maintainer struct {
	term            uint64
	electedAt       time.Duration
	listing         *repository.Contents // the last listing; nil makes the next attempt list the bucket
	listedAt        time.Duration
	listingRequests uint64        // how many extra listings had been requested when the last listing began
	baseBackupAt    time.Duration // when the newest base backup was begun
	appendedBytes   uint64        // total bytes appended to the log as of baseBackupAt, or as of the election
	retryAt         time.Duration // no attempt before this time
	backoff         time.Duration // the delay before the last retry
}

// Maintain lists the bucket, deletes expired backups and makes a new base backup, each when it is due. It does nothing
// on a follower, and backs off after errors.
func (u *Uploader) Maintain(ctx context.Context) {
	m, p := &u.maintainer, u.loadProgress()
	// Wait until the task that uploads the log has verified, in this term, that the bucket belongs to this cluster.
	if !p.ownsBucket || p.term != u.o.Node.Term() {
		m.listing = nil
		return
	}
	if m.term != p.term {
		*m = maintainer{term: p.term, electedAt: u.o.Now(), baseBackupAt: u.o.Now(), appendedBytes: u.o.Log.Metrics().Bytes}
	}
	if u.o.Now() < m.retryAt {
		return
	}
	err := u.maintain(ctx, p)
	if errors.Is(err, errNoTime) && u.o.Now()-m.electedAt < clockWait {
		// The followers have not reported their clocks to the new leader yet. Retry without reporting an error.
		m.listing = nil
		return
	}
	u.recordResult(ctx, maintaining, err)
	if err == nil {
		m.backoff = 0
		return
	}
	m.backoff = min(max(2*m.backoff, u.o.Interval/retriesPerInterval), slowRetryIntervals*u.o.Interval)
	// Dropping the listing makes the retry list the bucket again.
	m.listing, m.retryAt = nil, u.o.Now()+m.backoff
}

// maintain lists the bucket, deletes expired backups and makes a new base backup, each if it is due. The caller,
// [Uploader.Maintain], retries after an error.
func (u *Uploader) maintain(ctx context.Context, p progress) error {
	m, log := &u.maintainer, u.o.Log.Metrics()
	// pause is the regular time between two listings: a fraction of the time for which backups are kept.
	pause := min(u.backupRetention()/listingsPerKeep, maxListingInterval)
	// A listing is due if there is none yet, if one was requested, or if the last one is too old.
	listingDue := m.listing == nil ||
		m.listingRequests != p.listingRequests ||
		u.o.Now()-m.listedAt >= u.listingInterval()

	// A gap (entries missing from the backup) cannot wait for the next regular listing.
	if !listingDue && p.openGapID == 0 {
		// Between listings, a base backup (a full copy of the log) is made only if the last one is not too recent, and
		// more was appended since than the whole log now holds. That bounds how much a restore has to download.
		if u.o.Now()-m.baseBackupAt < pause/baseBackupsPerListing || log.Bytes-m.appendedBytes <= uint64(log.EntryBytes) {
			return nil
		}
		return u.writeBaseBackup(ctx, p, false) // false: even if the newest base backup has the same files
	}
	// Use the lower bound of the nodes' clocks, so that one fast clock cannot expire backups early.
	low, _ := u.o.Node.Clocks(ctx)
	if low == 0 {
		return errNoTime
	}
	storedBefore := u.storedBytes.Load()
	markers, err := u.listBucket(ctx, p)
	if err != nil {
		return err
	}
	m.listingRequests = p.listingRequests
	now, c := time.UnixMilli(low), m.listing
	// The error is returned only at the end, so that a bucket that refuses deletions still gets base backups.
	window, pruneErr := u.prune(ctx, now)
	// u.storedBytes counts the bytes in the bucket. Reset it to the listed size, plus what was uploaded in the
	// meantime.
	u.storedBytes.Add(c.Size() - storedBefore)
	u.publishListing(c)
	// Pass the listing on to the scrub (the background check for damage) and to garbage collection.
	list := &scrubList{objects: c.DataObjects(), damagedKeys: markers, time: now}
	u.updateInTerm(p.term, func(p *progress) {
		p.listingCount++
		p.window = window
		p.oldestBackupEndIndex = oldestBackupEndIndex(c)
		p.scrubList = list
	})
	return cmp.Or(u.writeBaseIfDue(ctx, now, pause), pruneErr)
}

// listingInterval returns the time between two listings of the whole bucket. It is at most ScrubInterval, because the
// scrub (the background check for damaged objects) learns of new objects from the listings.
func (u *Uploader) listingInterval() time.Duration {
	// List several times within the retention period of backups.
	pause := min(u.backupRetention()/listingsPerKeep, maxListingInterval)
	if u.o.ScrubInterval > 0 {
		return min(pause, u.o.ScrubInterval)
	}
	return pause
}

// prune deletes expired backups, and returns the period that must stay restorable. It keeps the newest intact base
// backup that is older than Config.BackupRetention, and everything after it.
//
// In two cases it deletes nothing, and returns the zero window:
//   - There is no such base backup. Objects that look unneeded may then belong to one whose manifest is missing.
//   - No majority of the voters is configured with this Config.BackupRetention or a shorter one.
func (u *Uploader) prune(ctx context.Context, now time.Time) (restoreWindow, error) {
	c, since := u.maintainer.listing, now.Add(-u.o.BackupRetention)
	first := oldestNeededBackup(c, since, now)
	if first < 0 || !u.o.Node.MayPruneBucket(ctx) {
		return restoreWindow{}, nil
	}
	err := c.Prune(ctx, first, now)
	return restoreWindow{earliestTime: since, earliestIndex: oldestBackupEndIndex(c)}, err
}

// writeBaseIfDue makes a base backup (a full copy of the log) if the continuous upload has missed entries, or if the
// newest base backup is absent, interrupted, damaged or too old. The bucket is listed once per pause, and a base backup
// is too old after listingsPerBaseBackup such pauses.
func (u *Uploader) writeBaseIfDue(ctx context.Context, now time.Time, pause time.Duration) error {
	c, p := u.maintainer.listing, u.loadProgress()
	switch {
	case p.term != u.maintainer.term:
		return core.ErrNotLeader
	case p.openGapID != 0, len(c.BaseBackups) == 0, c.Interrupted(), c.BaseBackups[len(c.BaseBackups)-1].Err != nil:
		return u.writeBaseBackup(ctx, p, false)
	case now.Sub(c.BaseBackups[len(c.BaseBackups)-1].Time).Abs() >= listingsPerBaseBackup*pause:
		// The absolute value also covers a backup that a wrong clock has dated in the future.
		// The argument true skips the backup if the log's files have not changed.
		return u.writeBaseBackup(ctx, p, true)
	}
	return nil
}

// listBucket lists the whole bucket into u.maintainer.listing, and verifies that the backup there belongs to this log.
// It requests a new base backup if objects have been lost, and returns the keys that the scrub has marked as damaged.
func (u *Uploader) listBucket(ctx context.Context, p progress) (repository.DamageMarkers, error) {
	c, err := repository.List(ctx, u.o.Bucket, repository.Transfer{Parallel: u.parallelism(u.o.Parallel)})
	if err != nil {
		return nil, err
	}
	markers, err := repository.ListDamageMarkers(ctx, u.o.Bucket)
	if err != nil {
		return nil, err
	}
	c.AvoidDamaged(markers)
	// Check by the ownership markers that this leader is still the bucket's writer.
	if err := u.checkClaims(ctx, p.leaderIdentity); err != nil {
		return nil, err
	}
	// The caller deletes listed objects that no backup uses. If this node has been deposed, those could belong to the
	// new leader's unfinished base backup. So confirm the leadership; only a test's deliberate bug skips this.
	if !planted.Bug("deposed leader prunes") {
		if err := u.confirmLeadership(ctx, p.term); err != nil {
			return nil, err
		}
	}
	end := restorableEndOf(c)
	err = c.CheckOwner(p.cluster)
	if err == nil {
		// Only the error matters. It says whether the backup comes from a diverged copy of this log.
		_, err = u.logHasPosition(end)
	}
	if isBucketUnusable(err) {
		// Only an operator can resolve this error, so pause all uploads and deletions.
		u.suspend(p.term)
	}
	if err != nil {
		return nil, err
	}
	// Plan a restore of the latest state. If it does not reach what was uploaded, objects have been lost. p.openGapID
	// is nonzero if that is already known.
	if _, err := c.Plan(repository.Point{}); p.openGapID == 0 && (err != nil || end.Index < p.restorableEnd.Index) {
		u.o.Logger.Error("the bucket has lost objects, so it needs a new base backup",
			"bucket", u.o.Bucket.String(), "err", errors.Join(c.Problems()...))
		u.updateInTerm(p.term, (*progress).beginGap)
	}
	u.maintainer.listing, u.maintainer.listedAt = c, u.o.Now()
	// Rewrite the head object, which records how far the backup reaches, if it is lost or damaged.
	if !c.HasHead() {
		return markers, repository.WriteHead(ctx, u.o.Bucket, p.cluster, p.restorableEnd)
	}
	return markers, nil
}

// updateInTerm applies change to u.progress under the lock, unless the uploader has moved on to another term.
func (u *Uploader) updateInTerm(term uint64, change func(p *progress)) {
	u.updateProgress(func(p *progress) {
		if p.term == term {
			change(p)
		}
	})
}

// oldestNeededBackup returns the index in c.BaseBackups of the oldest base backup that must be kept, so that any time
// between windowStart and now can be restored. That is the newest intact one from windowStart or earlier. It returns -1
// if there is none.
func oldestNeededBackup(c *repository.Contents, windowStart, now time.Time) int {
	first := -1
	for i, base := range c.BaseBackups {
		if base.Time.After(windowStart) && !base.Time.After(now) {
			// Stop at the first backup inside the window. The list is in order of creation, so a later backup can look
			// older only because of a wrong clock. A date after now also comes from a wrong clock, and is skipped.
			break
		}
		if base.Err == nil && !base.Time.After(windowStart) {
			first = i
		}
	}
	if planted.Bug("base backup before window deleted") { // a deliberate bug, only in test builds
		first = min(first+1, max(len(c.BaseBackups)-1, 0))
	}
	return first
}

// oldestBackupEndIndex returns the entry index at which the oldest base backup with a readable manifest ends, or 0 if
// there is none.
func oldestBackupEndIndex(c *repository.Contents) (index uint64) {
	for _, base := range c.BaseBackups {
		if end := base.End.Index; end > 0 {
			index = min(cmp.Or(index, end), end)
		}
	}
	return index
}

// publishListing updates the uploader's status from the bucket listing c. It sets the times of the oldest and newest
// base backups, and the first missing or damaged object.
func (u *Uploader) publishListing(c *repository.Contents) {
	var st Status
	if ranges := c.Ranges(); len(ranges) > 0 {
		st.OldestBaseBackup = ranges[0].BaseBackups[0].Time
		st.NewestBaseBackup = c.BaseBackups[len(c.BaseBackups)-1].Time
	}
	if problems := c.Problems(); len(problems) > 0 {
		st.Damage = problems[0]
	}
	u.mu.Lock()
	defer u.mu.Unlock()
	st.Failures = u.status.Failures
	u.status = st
}

// writeBaseBackup uploads a snapshot of the whole log as a new base backup. With ifChanged, it writes nothing if the
// newest base backup has the same files.
//
// A restore replays the uploaded entries on top of a base backup. If some entries were never uploaded (p.openGapID !=
// 0), the replay stops at that gap. The new base backup lets a restore start after the gap.
func (u *Uploader) writeBaseBackup(ctx context.Context, p progress, ifChanged bool) error {
	m, node := &u.maintainer, u.o.Node
	// Records that have moved to tiered storage are not in the snapshot. A restore finds them through the catalog (the
	// metadata), so the catalog must know all of them first.
	if !node.Catalog().CoversLog() {
		return catalog.ErrStillLoading
	}
	// Make sure that this cluster still owns the bucket.
	if err := u.checkClaims(ctx, p.leaderIdentity); err != nil {
		return err
	}
	began, appended := u.o.Now(), u.o.Log.Metrics().Bytes
	snap, err := u.o.Log.Snapshot(core.BackupState)
	if err != nil {
		return err
	}
	u.setSnapshot(snap)
	defer snap.Release()
	defer u.setSnapshot(nil)
	// The backup must not be dated earlier than the snapshot, so use high, an upper bound of the current time.
	_, high := node.Clocks(ctx)
	if high == 0 {
		return errNoTime
	}
	if err := u.syncLog(); err != nil {
		return err
	}
	source := repository.Source{Files: snap.Files(), ReadAt: func(file int, to []byte, offset int64) error {
		if err := u.checkMayReadSnapshot(p.term, snap); err != nil {
			return err
		}
		return snap.ReadAt(file, to, offset)
	}}
	base, sent, err := m.listing.WriteBaseBackup(ctx, source, repository.BaseBackupOptions{
		Transfer:        u.transferOptions(u.o.Parallel/2, func(bytes int) { u.o.Pace(ctx, bytes) }),
		Cluster:         p.cluster,
		Time:            time.UnixMilli(high),
		RestorableIndex: p.restorableEnd.Index,
		IfChanged:       ifChanged,
		BeforeManifest:  func() error { return cmp.Or(u.checkClaims(ctx, p.leaderIdentity), u.confirmLeadership(ctx, p.term)) },
	})
	if err != nil {
		return err
	}
	m.baseBackupAt, m.appendedBytes = began, appended
	u.storedBytes.Add(sent)
	if sent > 0 || !ifChanged {
		u.o.Logger.Info("uploaded a base backup", "bucket", u.o.Bucket.String(), "name", base.Name,
			"end_offset", base.End.Offset, "bytes", base.Size(), "new_bytes", sent)
	}
	u.updateInTerm(p.term, func(now *progress) {
		// Each gap has its own number. A gap that began during this upload may lie after the snapshot, so it stays.
		if now.openGapID == 0 || now.openGapID != p.openGapID {
			return
		}
		// A restore now reaches the end of this backup, or of the entries uploaded after it.
		now.openGapID, now.restorableEnd = 0, base.End
		if now.uploadedEnd.Index > base.End.Index {
			now.restorableEnd = now.uploadedEnd
		}
	})
	u.mu.Lock()
	defer u.mu.Unlock()
	u.status.NewestBaseBackup = base.Time
	if u.status.OldestBaseBackup.IsZero() {
		u.status.OldestBaseBackup = base.Time
	}
	return nil
}

// checkMayReadSnapshot returns an error if a base backup must stop reading its snapshot: the node is no longer the
// leader, or the disk is almost full and the snapshot keeps deleted files from being freed.
func (u *Uploader) checkMayReadSnapshot(term uint64, snap *storage.Snapshot) error {
	switch {
	case u.o.Node.Term() != term:
		return core.ErrNotLeader
	case u.o.Node.DiskTight() && u.o.Log.HoldsRemoved(snap):
		return errDiskAlmostFull
	}
	return nil
}

// setSnapshot records which snapshot of the log is being uploaded as a base backup (nil: none), for [Uploader.Status].
func (u *Uploader) setSnapshot(snap *storage.Snapshot) {
	u.mu.Lock()
	defer u.mu.Unlock()
	u.snapshot = snap
}
