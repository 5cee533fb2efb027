package sim

import (
	"bytes"
	"context"
	"errors"
	"maps"
	"path"
	"slices"
	"strings"
	"time"

	"github.com/zue-log/zue/replication/claim"
	"github.com/zue-log/zue/replication/upload"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/storage/inspect"
	"github.com/zue-log/zue/storage/repository"
)

// bucketPlan holds a run's randomly drawn backup settings and object store faults. A frequency of 0 means never.
type bucketPlan struct {
	uploadInterval                   time.Duration // between two uploads
	backupRetention                  time.Duration // how far back a restore can go
	parallel, archivedSegmentBytes   int           // see upload.Options
	errorOneIn, slowOneIn, killOneIn int           // one in n requests fails, takes seconds, or kills its sender
	outages                          time.Duration // mean time between outages
	tierPlan
	mistakePlan
}

// removeFaults makes the simulated object store fast and reliable.
func (p *bucketPlan) removeFaults() { p.errorOneIn, p.slowOneIn, p.killOneIn, p.outages = 0, 0, 0, 0 }

// bucketService simulates the object store that holds a run's backups and tiered records, and checks its contents.
type bucketService struct {
	*world
	bucketPlan
	*prefix   // the location that the current cluster writes to
	downUntil time.Duration
}

// prefix is the part of the bucket that one cluster writes to: its objects, and what the checks remember about them.
type prefix struct {
	objects   store
	changedAt time.Duration            // when an object was last stored or deleted
	modified  map[string]time.Duration // when each object was stored
	// uploaded keeps a copy of each tiered object that this cluster has stored, even after its deletion.
	uploaded store
	// If this cluster was restored from a lost one, inherited has the tiered objects that the lost cluster had stored.
	inherited     store
	formerBuckets []bucket.Bucket // lets the nodes read the inherited objects, like --former-bucket

	ownedByRival bool   // another cluster owns the prefix
	damaged      bool   // an object was deleted or changed on purpose
	corruptKey   string // the key of the damaged object, if only the scrub can notice the change

	backupModel
	mistakeState
}

// backupModel is the simulator's record of which log entries a cluster's backup must be able to restore.
type backupModel struct {
	// firstConfirmed and lastConfirmed are the first and the highest index that a leader has reported as restorable.
	firstConfirmed, lastConfirmed uint64
	// windowStart is the entry index from which restores must be possible: the end of the newest base backup that is
	// older than the backup's retention period.
	windowStart uint64
	// restorable has each range of entries that the bucket could restore at some time, as a map from the first index
	// to the last. The ranges may overlap.
	restorable map[uint64]uint64
	// baseBackupTimes maps an entry index to the time of the earliest base backup that ends there.
	baseBackupTimes map[uint64]time.Time
	// Retention and compaction normally wait until entries are uploaded, but not if the upload is overdue or the disk
	// is short of space. gapAllowed is set once that may have happened, because the backup may then miss entries.
	gapAllowed bool
	gapFound   bool // a gap between restore windows has been found
}

// put stores an object, and records the simulated time of the change.
func (p *prefix) put(key string, data []byte, now time.Duration) {
	p.objects[key], p.modified[key] = data, now
	p.changedAt = now
}

// down reports whether the object store is having an outage.
func (b *bucketService) down() bool { return b.now < b.downUntil && !b.faultsOver }

// drawBucketPlan chooses the run's backup settings and object store faults at random. A frequency of 0 means never.
func (w *world) drawBucketPlan() bucketPlan {
	r := w.random("plan of the bucket")
	return bucketPlan{
		uploadInterval:       pick(r, 1500*time.Millisecond, 3*time.Second),
		backupRetention:      pick(r, 4*time.Second, 8*time.Second, 16*time.Second),
		parallel:             pick(r, 1, 4),
		archivedSegmentBytes: pick(r, 3000, 20_000, 1<<20),
		errorOneIn:           pick(r, 0, 15, 50, 200),
		slowOneIn:            pick(r, 0, 0, 50, 300),
		killOneIn:            pick(r, 0, 0, 50, 300),
		outages:              pick(r, 0, 15*time.Second),
		mistakePlan:          w.drawMistakePlan(),
	}
}

// startBucket creates the simulated object store, and schedules its outages, operator mistakes and periodic checks. It
// does nothing if the run has no continuous backup.
func (w *world) startBucket() {
	if !w.plan.backup {
		return
	}
	b := &bucketService{world: w, bucketPlan: w.plan.bucket}
	w.bucket = b
	if w.plan.tiering {
		b.startTiering()
	}
	w.tracef("bucket %+v", b.bucketPlan)
	w.newPrefix()
	b.every("bucket outages", b.outages, func(rng *stream) {
		b.downUntil = w.now + rng.between(0, 20*time.Second)
		w.stats.BucketOutages++
		w.tracef("bucket: down until %v", b.downUntil)
	})
	b.scheduleMistakes()
	b.every("bucket checks", time.Second, func(*stream) { b.checkContents() })
	b.every("restores", 8*time.Second, func(*stream) { b.checkSomeRestore() })
	b.every("damaged copies", 20*time.Second, func(*stream) { b.checkDamagedCopy() })
}

// newPrefix gives a new cluster an empty location in the bucket. In one case of three, a rival cluster tries to take
// it.
func (w *world) newPrefix() {
	b := w.bucket
	if b == nil {
		return
	}
	// Stop the tasks that belong to no node, that is, an earlier rival cluster.
	b.stopTasks(nil)
	old := b.prefix
	b.prefix = &prefix{
		objects:     store{},
		modified:    map[string]time.Duration{},
		uploaded:    store{},
		backupModel: backupModel{restorable: map[uint64]uint64{}, baseBackupTimes: map[uint64]time.Time{}},
	}
	b.fewestVoters, b.termBegan = map[uint64]int{}, map[uint64]time.Duration{}
	for _, n := range w.nodes {
		n.mount = mount{}
	}
	if old != nil {
		// The new cluster may be built from a lagging node's log, which can refer to tiered objects that have since
		// been deleted. The checks cannot handle lost records, so give the new cluster every object that the old one
		// ever uploaded.
		b.inherited = old.uploaded
		b.formerBuckets = []bucket.Bucket{old.uploaded}
	}
	if w.oldSite != nil {
		w.oldSite.objects = maps.Clone(old.uploaded)
		maps.Copy(w.oldSite.objects, old.objects)
	}
	rng := w.random("intruders")
	if rng.faultOneIn(3) {
		b.spawn(nil, rng.between(0, 6*time.Second), (*bucketTask).runRival)
	}
}

// checkObject checks that a node may upload the given object to the bucket, and that a log segment is intact.
func (b *bucketService) checkObject(key string, data []byte) {
	// Only segments need decoding. "head" and "writer" hold ownership markers, "damaged" holds reports of corrupt
	// objects, and "base" holds the manifests of base backups.
	switch dir, _, _ := strings.Cut(key, "/"); {
	case dir == "head":
		return
	case b.ownedByRival:
		b.failRun("%s is sent to a prefix that another cluster has reserved", key)
	case isTiered(key), dir == "writer", dir == "damaged":
		return
	case dir == "base":
		b.checkNoConflict(key)
		b.stats.BaseBackups++
		return
	case dir == "log":
		b.stats.ArchivedSegments++
	}
	b.checkUploadedSegment(key, data)
}

// checkUploadedSegment checks that a log segment on its way to the bucket is undamaged, and ends with a committed
// entry. The entries are hash-chained, so comparing the last one also verifies the earlier ones.
func (b *bucketService) checkUploadedSegment(key string, data []byte) {
	// Each object ends with a checksum of 8 hexadecimal digits and a newline.
	const checksumBytes = 9
	size := int64(len(data) - checksumBytes)
	s, err := storage.DescribeSegment(bytes.NewReader(data), size)
	if err == nil {
		err = inspect.CheckSegment(segmentName(s.StartLogPos.Index+1), size, bytes.NewReader(data[:size]))
	}
	if err != nil {
		b.failRun("%s is sent with damage: %v", key, err)
	}
	committed, known := b.committedPositions[s.EndLogPos.Index]
	diverges := known && committed != s.EndLogPos
	// b.lastCommitted is reliable only if the simulator has seen all entries that the uploading node has applied.
	if diverges || s.EndLogPos.Index > b.lastCommitted && b.runningTask().node.modelIsCurrent() {
		b.failRun("%s ends at %+v, which is not committed", key, s.EndLogPos)
	}
}

// segmentName returns the file name of the segment whose first entry has the given index.
func segmentName(first uint64) string {
	return (&storage.Excerpt{StartLogPos: storage.Position{Index: first - 1}}).Name()
}

// checkUploadStatus checks the status that the node's backup uploader reports. If the node is the newest leader, it
// also records up to which entry the backup is said to be restorable.
func (n *node) checkUploadStatus() {
	b := n.bucket
	status := n.uploader.Status()
	if errors.Is(status.Err, claim.ErrConflict) && !b.everCloned {
		n.failRun("node %d: %v", n.id, status.Err)
	}
	if !status.Leading {
		return
	}
	term := n.core.BasicStatus().Term
	deposed := n.leaders[term+1] != 0 || term < n.committedPositions[n.lastCommitted].Term
	if deposed {
		return
	}
	// Do not count the backup as started while this leader knows of no base (full) backup. The previous leader's first
	// one may still be on its way to the bucket.
	if b.firstConfirmed == 0 && !status.NeedsBaseBackup {
		b.firstConfirmed = status.RestorableEnd.Index
	}
	b.lastConfirmed = max(b.lastConfirmed, status.RestorableEnd.Index)
	m := n.log.Metrics()
	behind := status.RestorableEnd.Index > 0 && status.RestorableEnd.Index < min(m.CommittedIndex, m.LastIndex)
	if status.Lag == 0 && behind && !b.damaged {
		n.failRun("node %d reports no lag, but has committed entry %d: %+v", n.id, m.CommittedIndex, status)
	}
}

// listContents lists the backups in objects, without delays or faults.
func (b *bucketService) listContents(objects store) *repository.Contents {
	c, err := repository.List(context.Background(), objects, repository.Transfer{})
	if err != nil {
		b.failRun("list the bucket: %v", err)
	}
	return c
}

// restorableEnd returns the index of the last entry that can be restored from a bucket with contents c, or 0 and an
// error.
func restorableEnd(c *repository.Contents) (uint64, error) {
	plan, err := c.Plan(repository.Point{})
	if err != nil {
		return 0, err
	}
	return plan.End.Index, nil
}

// checkContents checks that the bucket has everything that readers and restores need, and returns its listing. In
// particular, a restore must reach the last entry that a leader has reported as backed up.
func (b *bucketService) checkContents() *repository.Contents {
	b.checkLiveObjectsKept()
	b.checkBundlesKept(b.lastCommitted)
	c := b.listContents(b.objects)
	// A bucket that the simulator has damaged on purpose need not be restorable.
	if b.damaged {
		return c
	}
	if end, err := restorableEnd(c); end < b.lastConfirmed || err != nil && len(c.BaseBackups) > 0 {
		b.failRun("entry %d was confirmed, but a restore reaches entry %d: %v", b.lastConfirmed, end, err)
	}
	// Nothing that a restore within the backup's retention period needs may have been deleted.
	ranges := c.Ranges()
	b.checkWindow(ranges)
	if len(ranges) > 0 {
		oldest := max(b.windowStart, ranges[0].BaseBackups[0].End.Index)
		b.checkTieredKept(oldest)
		b.checkBundlesKept(oldest)
	}
	b.checkBackupGap(ranges)
	return c
}

// checkBackupGap checks that the restorable ranges of the backup leave out no entries. A gap is allowed only if a node
// was entitled to remove entries before their upload, for example because its disk was almost full.
func (b *bucketService) checkBackupGap(ranges []repository.Range) {
	if b.lastConfirmed == 0 || b.gapFound {
		return
	}
	// Ignore three places where a gap is harmless:
	//   - Before the first entry that a leader has confirmed as backed up. Until then, each leader may begin the backup
	//     at the end of its own log.
	//   - After the last confirmed entry. A base backup may be ahead of the archived segments.
	//   - Before the restore window. A delayed upload can bring back an expired base backup without its segments.
	first := max(b.firstConfirmed, ranges[0].BaseBackups[0].End.Index, b.windowStart)
	if first < b.lastConfirmed && !covers(ranges, first, b.lastConfirmed) {
		if !b.gapAllowed {
			b.failRun("the backup has a gap between entries %d and %d, although cleaning had to wait for the upload",
				first, b.lastConfirmed)
		}
		b.gapFound = true
		b.stats.BucketGaps++
	}
}

// checkWindow checks that each entry that was once restorable still is, unless it has aged out of the backup's
// retention period. ranges are the stretches of the log that the bucket can restore now.
func (b *bucketService) checkWindow(ranges []repository.Range) {
	// Remember what is restorable now, and when each base (full) backup was taken.
	for _, r := range ranges {
		first := r.BaseBackups[0].End.Index
		b.restorable[first] = max(b.restorable[first], r.End.Index)
		for _, base := range r.BaseBackups {
			if at, seen := b.baseBackupTimes[base.End.Index]; !seen || base.Time.Before(at) {
				b.baseBackupTimes[base.End.Index] = base.Time
			}
		}
	}
	// Restores must be possible from the newest base backup that is older than the retention period.
	for index, at := range b.baseBackupTimes {
		if !at.After(wallTime(b.now - b.backupRetention)) {
			b.windowStart = max(b.windowStart, index)
		}
	}
	for _, first := range slices.Sorted(maps.Keys(b.restorable)) {
		from, last := max(first, b.windowStart), b.restorable[first]
		if from <= last && !covers(ranges, from, last) {
			b.failRun("entries %d to %d are inside the restore window, but no longer restorable", from, last)
		}
	}
}

// covers reports whether one of a backup's restorable ranges includes all entry indexes from first to last.
func covers(ranges []repository.Range, first, last uint64) bool {
	return slices.ContainsFunc(ranges, func(r repository.Range) bool {
		return r.BaseBackups[0].End.Index <= first && last <= r.End.Index
	})
}

// wallTime converts a simulated time to the time that a correct clock shows.
func wallTime(at time.Duration) time.Time { return time.Unix(0, 0).Add(epoch + at) }

// await runs the simulation until the callback done returns true for the bucket's contents and the leader's upload
// status. After three simulated minutes, it fails the run with failureMessage.
func (b *bucketService) await(failureMessage string, done func(c *repository.Contents, s upload.Status) bool) {
	const timeout = 3 * time.Minute
	for deadline := b.now + timeout; ; b.runUntil(b.now + time.Second) {
		var s upload.Status
		if leader, _, ok := b.leader(); ok {
			s = leader.uploader.Status()
		}
		c := b.checkContents()
		// A delayed request of a simulated rival cluster may have reserved the bucket, which would block the first
		// backup.
		if len(c.BaseBackups) == 0 {
			b.evictRival()
		}
		if s.Leading && done(c, s) {
			return
		}
		if b.now > deadline {
			b.traceNodes()
			b.failRun("%s after %v: status %+v, problems %v, objects %v",
				failureMessage, timeout, s, c.Problems(), b.objects.keys())
		}
	}
}

// caughtUp reports whether the bucket has all committed entries, the leader reports neither lag nor an error, and the
// simulated operator is not waiting to run "cluster claim-bucket".
func (b *bucketService) caughtUp(c *repository.Contents, s upload.Status) bool {
	// After an error, end is 0.
	end, _ := restorableEnd(c)
	return end == b.lastCommitted && s.Lag == 0 && s.Err == nil && !b.claimPending
}

// majorityKnowsTime reports whether a majority of the voters has a plausible clock, one that is not years behind.
// Otherwise the leader takes no base backup, and reports that.
func (w *world) majorityKnowsTime() bool {
	unset := slices.DeleteFunc(w.running(), func(n *node) bool { return n.clockError > -3*year })
	_, leader, _ := w.leader()
	return 2*len(unset) < len(leader.Voters)
}

// checkUploaded checks that the backup catches up after the faults, and that a new record then reaches the bucket
// within the upload interval. In half of the runs, it finally damages an object, which the cluster must recover from.
func (w *world) checkUploaded() {
	b := w.bucket
	// If too many clocks are years behind, the leader takes no base backup, so there is nothing to check.
	if b == nil || !w.majorityKnowsTime() {
		return
	}
	b.await("the upload has not caught up", b.caughtUp)
	// Append one more record, and wait for its acknowledgement.
	w.probe()
	for deadline := w.now + time.Minute; !w.probeSucceeded && w.now < deadline; {
		w.runUntil(w.now + 10*time.Millisecond)
	}
	acknowledged := w.lastAcked.Index
	w.runUntil(w.now + b.uploadInterval)
	if end, err := restorableEnd(b.checkContents()); end < acknowledged {
		w.failRun("entry %d was acknowledged %v ago, but a restore reaches entry %d: %v",
			acknowledged, b.uploadInterval, end, err)
	}
	if w.random("damaged objects").IntN(2) == 0 {
		key := b.damage(b.objects, recoverableDamage)
		// An object in "writer/" marks the cluster as the bucket's writer. Only the operator can replace it.
		b.claimPending = strings.HasPrefix(key, "writer/")
		b.damaged = true
	}
}

// checkIdleBucket checks that the bucket of an idle cluster recovers from damage, stops changing, and ends up with one
// base backup from which the whole log can be restored.
func (w *world) checkIdleBucket() {
	b := w.bucket
	// If too many clocks are years behind, the leader takes no base backup, so there is nothing to check.
	if b == nil || !w.majorityKnowsTime() {
		return
	}
	// Each await runs the simulation until its condition holds, or else fails the run with the given message.
	if b.corruptKey != "" {
		// The simulator has corrupted this object. Only the scrub, a background read of the bucket, can notice that.
		b.await("the scrub has not replaced "+b.corruptKey, func(*repository.Contents, upload.Status) bool {
			return b.objects[b.corruptKey] == nil
		})
		w.stats.ScrubbedBuckets++
	}
	if b.damaged {
		b.await("the bucket has not healed", b.caughtUp)
		w.stats.HealedBuckets++
	}
	if w.clocksAreRight() {
		const failure = "the bucket of an idle cluster has not stopped changing"
		b.await(failure, func(c *repository.Contents, s upload.Status) bool {
			atRest := b.now-b.changedAt > b.backupRetention/2 && b.caughtUp(c, s)
			backupAtRest := atRest && s.Damage == nil && len(c.Problems()) == 0 && b.hasNoGarbage(c)
			return backupAtRest && b.tierAtRest(c, s.Tier) && b.bundlesAtRest(s.Direct)
		})
		w.stats.IdleBuckets++
	}
	b.checkRestore(b.objects, restoreTarget{})
}

// clocksAreRight reports whether no node's wall clock has an injected error.
func (w *world) clocksAreRight() bool {
	return !slices.ContainsFunc(w.nodes, func(n *node) bool { return n.clockError != 0 })
}

// hasNoGarbage reports whether the bucket contains only what an idle cluster needs: tiered objects, the cluster's
// ownership markers in "head/" and "writer/", one base backup's manifest, and the segments that the manifest names.
func (b *bucketService) hasNoGarbage(c *repository.Contents) bool {
	manifest := c.BaseBackups[0].Key()
	return !slices.ContainsFunc(b.objects.keys(), func(key string) bool {
		if isTiered(key) || strings.HasPrefix(key, "writer/") {
			return false
		}
		return key != manifest &&
			key != path.Join("head", c.Owner().String()) &&
			!bytes.Contains(b.objects[manifest], []byte(key))
	})
}

// damageKind limits how the simulator may damage an object in a bucket.
type damageKind int

const (
	recoverableDamage damageKind = iota // only what the leader can notice and fix
	anyDamage                           // for a throwaway copy of the bucket
)

// damage deletes a random object, truncates it, or flips one of its bits, and returns its key.
func (b *bucketService) damage(objects store, kind damageKind) (key string) {
	rng := b.random("damaged objects")
	key = pick(rng, slices.DeleteFunc(objects.keys(), func(key string) bool {
		// Spare the reports of damage. A tiered object has no other copy, so the cluster could not recover it.
		return strings.HasPrefix(key, "damaged/") || isTiered(key) && kind == recoverableDamage
	})...)
	data := bytes.Clone(objects[key])
	how := pick(rng, "delete", "delete", "truncate", "flip")
	position := rng.IntN(len(data))
	// The leader reads heads and manifests whenever it lists the bucket. It reads segments only in the scrub, its
	// periodic integrity scan, which needs correct clocks.
	readByListing := strings.HasPrefix(key, "head/") || strings.HasPrefix(key, "base/")
	flipIsNoticed := readByListing || b.clocksAreRight()
	switch {
	case how == "delete":
		delete(objects, key)
	case how == "flip" && (kind == anyDamage || flipIsNoticed):
		if kind == recoverableDamage && !readByListing && !strings.HasPrefix(key, "writer/") {
			b.corruptKey = key // the scrub must find it
		}
		data[position] ^= 1 << rng.IntN(8)
		objects[key] = data
	default:
		objects[key] = data[:position]
	}
	b.tracef("damage of %s: %s at byte %d", key, how, position)
	return key
}
