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
	// The leader regularly lists all objects in the bucket: listingsPerRetention times within the period for which
	// backups are kept (Config.BackupRetention), and at least every maxListingInterval.
	listingsPerRetention = 8
	maxListingInterval   = 6 * time.Hour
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
	u *Uploader

	term            uint64
	electedAt       time.Duration
	listing         *repository.Contents // the last listing; nil makes the next attempt list the bucket
	listedAt        time.Duration
	listingRequests uint64        // how many extra listings had been requested when the last listing began
	purges          uint64        // catalog.HiddenReader.TieredPurges at the last check
	baseBackupAt    time.Duration // when the newest base backup was begun
	appendedBytes   uint64        // total bytes appended to the log as of baseBackupAt, or as of the election
	retryAt         time.Duration // no attempt before this time
	backoff         time.Duration // the delay before the last retry
}

// logOutgrewBaseBackup reports whether more was appended since the last base backup than the whole log now holds. A new
// full copy is then cheaper to restore than all the appended entries.
func (m *maintainer) logOutgrewBaseBackup(log storage.Metrics) bool {
	return log.Bytes-m.appendedBytes > uint64(log.EntryBytes)
}

// regularListingInterval returns how often the bucket must be listed to delete expired backups in time.
func regularListingInterval(backupRetention time.Duration) time.Duration {
	return min(backupRetention/listingsPerRetention, maxListingInterval)
}

// baseBackupMode says whether a new base backup is written even if it would have the same files as the previous one.
type baseBackupMode int

const (
	evenIfUnchanged baseBackupMode = iota
	onlyIfChanged
)

// Maintain lists the bucket, deletes expired backups and makes a new base backup, each when it is due. It does nothing
// on a follower, and backs off after errors.
func (u *Uploader) Maintain(ctx context.Context) {
	m := &u.maintainer
	p := u.loadProgress()
	// Wait until the task that uploads the log has verified, in this term, that the bucket belongs to this cluster.
	if !p.ownsBucket || p.Term != u.opts.Node.Term() {
		m.listing = nil
		return
	}
	if m.term != p.Term {
		*m = maintainer{
			u:             u,
			term:          p.Term,
			electedAt:     u.opts.Now(),
			baseBackupAt:  u.opts.Now(),
			appendedBytes: u.opts.Log.Metrics().Bytes,
		}
	}
	if u.opts.Now() < m.retryAt {
		return
	}
	err := m.maintain(ctx, p)
	if errors.Is(err, errNoTime) && u.opts.Now()-m.electedAt < clockWait {
		// The followers have not reported their clocks to the new leader yet. Retry without reporting an error.
		m.listing = nil
		return
	}
	u.recordResult(ctx, maintaining, err)
	if err == nil {
		m.backoff = 0
		return
	}
	m.backoff = min(max(2*m.backoff, u.opts.retryDelay()), slowRetryIntervals*u.opts.interval())
	m.retryAt = u.opts.Now() + m.backoff
	m.listing = nil // makes the retry list the bucket again
}

// maintain lists the bucket, deletes expired backups and makes a new base backup, each if it is due. The caller,
// [Uploader.Maintain], retries after an error.
func (m *maintainer) maintain(ctx context.Context, p progress) error {
	u := m.u
	logMetrics := u.opts.Log.Metrics()
	regularInterval := regularListingInterval(u.backupRetention())

	// The objects of a purged topic must not wait for the next listing, after they have waited for an undelete.
	if purges := u.opts.Node.Catalog().Hidden().TieredPurges(); purges != m.purges {
		m.purges, m.listing = purges, nil
	}
	listingRequested := m.listingRequests != p.listingRequests
	listingDue := m.listing == nil || listingRequested || u.opts.Now()-m.listedAt >= u.listingInterval()
	if listingDue || p.backupHasGap() {
		return m.listAndRotateBackups(ctx, p, regularInterval)
	}
	// Between listings, only heavy appending justifies another base backup (a full copy of the log).
	tooSoon := u.opts.Now()-m.baseBackupAt < regularInterval/baseBackupsPerListing
	if tooSoon || !m.logOutgrewBaseBackup(logMetrics) {
		return nil
	}
	return m.writeBaseBackup(ctx, p, evenIfUnchanged)
}

// listAndRotateBackups lists the bucket, deletes the expired backups, and makes a new base backup if one is due.
func (m *maintainer) listAndRotateBackups(ctx context.Context, p progress, listingInterval time.Duration) error {
	u := m.u
	// Use the lower bound of the nodes' clocks, so that one fast clock cannot expire backups early.
	nowMillis, _ := u.opts.Node.Clocks(ctx)
	if nowMillis == 0 {
		return errNoTime
	}
	now := time.UnixMilli(nowMillis)
	storedBefore := u.storedBytes.Load()
	damagedKeys, err := m.listBucket(ctx, p)
	if err != nil {
		return err
	}
	m.listingRequests = p.listingRequests
	listing := m.listing

	// The error is returned only at the end, so that a bucket that refuses deletions still gets base backups.
	window, pruneErr := m.prune(ctx, now)
	// Set the counter to the listed size, without losing what was uploaded in the meantime.
	u.storedBytes.Add(listing.Size() - storedBefore)
	m.publishListing(listing)
	// Pass the listing on to the tasks that collect garbage and check for damage.
	toScrub := &scrubList{objects: listing.DataObjects(), damagedKeys: damagedKeys, time: now}
	u.updateInTerm(p.Term, func(p *progress) {
		p.listingCount++
		p.window = window
		p.oldestBackupEndIndex = oldestBackupEndIndex(listing)
		p.needsFolder = listing.NeedsFolder()
		p.scrubList = toScrub
	})
	return cmp.Or(m.writeBaseIfDue(ctx, now, listingInterval), pruneErr)
}

// listingInterval returns the time between two listings of the whole bucket. It is at most ScrubInterval, because the
// scrub (the background check for damaged objects) learns of new objects from the listings.
func (u *Uploader) listingInterval() time.Duration {
	interval := regularListingInterval(u.backupRetention())
	if u.opts.ScrubInterval > 0 {
		return min(interval, u.opts.ScrubInterval)
	}
	return interval
}

// prune deletes expired backups, and returns the period that must stay restorable. It keeps the newest intact base
// backup that is older than Config.BackupRetention, and everything after it.
//
// In two cases it deletes nothing, and returns the zero window:
//   - There is no such base backup. Objects that look unneeded may then belong to one whose manifest is missing.
//   - No majority of the voters is configured with this Config.BackupRetention or a shorter one.
func (m *maintainer) prune(ctx context.Context, now time.Time) (restoreWindow, error) {
	listing := m.listing
	stored := m.u.opts.Node.Catalog().Config()
	windowStart := now.Add(-stored.Duration(catalog.BucketKeep, m.u.opts.BackupRetention))
	oldestNeeded := oldestNeededBackup(listing, windowStart, now)
	if oldestNeeded < 0 || !m.u.opts.Node.MayPruneBucket(ctx) {
		return restoreWindow{}, nil
	}
	if m.u.opts.Node.Catalog().Config() != stored { // the permission may be for another retention
		return restoreWindow{}, nil
	}
	err := listing.Prune(ctx, oldestNeeded, now)
	return restoreWindow{earliestTime: windowStart, earliestIndex: oldestBackupEndIndex(listing)}, err
}

// writeBaseIfDue makes a base backup (a full copy of the log) if the continuous upload has missed entries, or if the
// newest base backup is absent, interrupted, damaged or too old. listingInterval is the usual time between two calls.
func (m *maintainer) writeBaseIfDue(ctx context.Context, now time.Time, listingInterval time.Duration) error {
	listing := m.listing
	p := m.u.loadProgress()
	if p.Term != m.term {
		return core.ErrNotLeader
	}
	if p.backupHasGap() || len(listing.BaseBackups) == 0 || listing.Interrupted() {
		return m.writeBaseBackup(ctx, p, evenIfUnchanged)
	}
	newest := listing.BaseBackups[len(listing.BaseBackups)-1]
	if newest.Err != nil {
		return m.writeBaseBackup(ctx, p, evenIfUnchanged)
	}
	age := now.Sub(newest.Time).Abs() // a wrong clock may have dated the backup in the future
	if age >= listingsPerBaseBackup*listingInterval {
		return m.writeBaseBackup(ctx, p, onlyIfChanged)
	}
	return nil
}

// listBucket lists the whole bucket into m.listing, and verifies that the backup there belongs to this log.
// It requests a new base backup if objects have been lost, and returns the keys that the scrub has marked as damaged.
func (m *maintainer) listBucket(ctx context.Context, p progress) (repository.DamageMarkers, error) {
	u := m.u
	listing, err := repository.List(ctx, u.bucket(), repository.Transfer{Parallel: u.parallelism(u.opts.Parallel)})
	if err != nil {
		return nil, err
	}
	markers, err := repository.ListDamageMarkers(ctx, u.bucket())
	if err != nil {
		return nil, err
	}
	listing.AvoidDamaged(markers)
	if err := u.claims.Check(ctx, p.Leader); err != nil {
		return nil, err
	}
	// The caller deletes listed objects that no backup uses. If this node has been deposed, those could belong to the
	// new leader's unfinished base backup. So confirm the leadership; only a test's deliberate bug skips this.
	if !planted.Bug("deposed leader prunes") {
		if err := u.claims.ConfirmLeadership(ctx, p.Term); err != nil {
			return nil, err
		}
	}
	end := restorableEndOf(listing)
	err = listing.CheckOwner(p.Cluster)
	if err == nil {
		// Only the error matters. It says whether the backup comes from a diverged copy of this log.
		_, err = u.logHasPosition(end)
	}
	if isBucketUnusable(err) {
		// Only an operator can resolve this error, so pause all uploads and deletions.
		u.suspend(p.Term)
	}
	if err != nil {
		return nil, err
	}
	// If a restore of the latest state would not reach what was uploaded, objects have been lost.
	var latest repository.Point
	_, planErr := listing.Plan(latest)
	lostObjects := planErr != nil || end.Index < p.restorableEnd.Index
	if lostObjects && !p.backupHasGap() {
		u.opts.Logger.Error("the bucket has lost objects, so it needs a new base backup",
			"bucket", u.bucket().String(), "err", errors.Join(listing.Problems()...))
		u.updateInTerm(p.Term, (*progress).beginGap)
	}
	m.listing = listing
	m.listedAt = u.opts.Now()
	// Rewrite the head object, which records how far the backup reaches, if it is lost or damaged.
	if !listing.HasHead() {
		return markers, repository.WriteHead(ctx, u.bucket(), p.Cluster, p.restorableEnd)
	}
	return markers, nil
}

// updateInTerm applies change to u.progress under the lock, unless the uploader has moved on to another term.
func (u *Uploader) updateInTerm(term uint64, change func(p *progress)) {
	u.updateProgress(func(p *progress) {
		if p.Term == term {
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
		// A backup that a wrong clock has dated in the future does not count as inside the window.
		insideWindow := base.Time.After(windowStart) && !base.Time.After(now)
		if insideWindow {
			// The list is in order of creation, so the remaining backups are newer, whatever their dates say.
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
		if end := base.End.Index; end > 0 && (index == 0 || end < index) {
			index = end
		}
	}
	return index
}

// publishListing updates the uploader's status from the bucket listing c. It sets the times of the oldest and newest
// base backups, and the first missing or damaged object.
func (m *maintainer) publishListing(c *repository.Contents) {
	u := m.u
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

// writeBaseBackup uploads a snapshot of the whole log as a new base backup, from which a restore can start.
func (m *maintainer) writeBaseBackup(ctx context.Context, p progress, mode baseBackupMode) error {
	u := m.u
	node := u.opts.Node
	// Records that have moved to tiered storage are not in the snapshot. A restore finds them through the catalog (the
	// metadata), so the catalog must know all of them first.
	if !node.Catalog().CoversLog() {
		return catalog.ErrStillLoading
	}
	if err := u.claims.Check(ctx, p.Leader); err != nil {
		return err
	}
	floors, err := u.floors(ctx)
	if err != nil {
		return err
	}
	began := u.opts.Now()
	appended := u.opts.Log.Metrics().Bytes
	snap, err := u.opts.Log.Snapshot(core.BackupState)
	if err != nil {
		return err
	}
	m.setSnapshot(snap)
	defer snap.Release()
	defer m.setSnapshot(nil)
	// The backup must not be dated earlier than the snapshot, so use the upper bound of the nodes' clocks.
	_, nowMillis := node.Clocks(ctx)
	if nowMillis == 0 {
		return errNoTime
	}
	if err := u.syncLog(); err != nil {
		return err
	}
	source := repository.Source{Files: snap.Files(), ReadAt: func(file int, to []byte, offset int64) error {
		if err := m.checkMayReadSnapshot(p.Term, snap); err != nil {
			return err
		}
		return snap.ReadAt(file, to, offset)
	}}
	base, sent, err := m.listing.WriteBaseBackup(ctx, source, repository.BaseBackupOptions{
		Transfer:        u.transferOptions(u.opts.Parallel/2, func(bytes int) { u.opts.Pace(ctx, bytes) }),
		Cluster:         p.Cluster,
		Time:            time.UnixMilli(nowMillis),
		RestorableIndex: p.restorableEnd.Index,
		Floors:          floors,
		IfChanged:       mode == onlyIfChanged,
		BeforeManifest: func() error {
			return cmp.Or(u.claims.Check(ctx, p.Leader), u.claims.ConfirmLeadership(ctx, p.Term))
		},
	})
	if err != nil {
		return err
	}
	m.baseBackupAt = began
	m.appendedBytes = appended
	u.storedBytes.Add(sent)
	if sent > 0 || mode == evenIfUnchanged {
		u.opts.Logger.Info("uploaded a base backup", "bucket", u.bucket().String(), "name", base.Name,
			"end_offset", base.End.Offset, "bytes", base.Size(), "new_bytes", sent)
	}
	// If the backup was missing entries before the snapshot, a restore can now start after that gap.
	u.updateInTerm(p.Term, func(current *progress) { current.closeGap(p.openGapID, base.End) })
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
func (m *maintainer) checkMayReadSnapshot(term uint64, snap *storage.Snapshot) error {
	u := m.u
	switch {
	case u.opts.Node.Term() != term:
		return core.ErrNotLeader
	case u.opts.Node.DiskTight() && u.opts.Log.HoldsRemoved(snap):
		return errDiskAlmostFull
	}
	return nil
}

// setSnapshot records which snapshot of the log is being uploaded as a base backup (nil: none), for [Uploader.Status].
func (m *maintainer) setSnapshot(snap *storage.Snapshot) {
	u := m.u
	u.mu.Lock()
	defer u.mu.Unlock()
	u.snapshot = snap
}
