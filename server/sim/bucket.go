package sim

import (
	"bytes"
	"context"
	"errors"
	"maps"
	"math"
	"path"
	"slices"
	"strings"
	"time"

	"github.com/zue-log/zue/replication/upload"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/storage/inspect"
	"github.com/zue-log/zue/storage/repository"
)

// bucketPlan holds a run's randomly drawn backup settings and object store faults. A frequency of 0 means never.
type bucketPlan struct {
	interval, keep                 time.Duration // the upload interval, and how far back a restore can go
	parallel, archivedSegmentBytes int           // see upload.Options
	errors, slow, deaths           int           // one in n requests fails, takes seconds, or kills its sender
	outages                        time.Duration // mean time between outages
	tierPlan
	mistakePlan
}

// bucketService simulates the object store that holds a run's backups and tiered records, and checks its contents.
type bucketService struct {
	*world
	bucketPlan
	*prefix   // of the present cluster
	downUntil time.Duration
}

// prefix is the part of the bucket that one cluster writes to: its objects, and what the checks remember about them.
type prefix struct {
	objects   store
	changedAt time.Duration            // when an object was last stored or deleted
	modified  map[string]time.Duration // when each object was stored
	// firstConfirmed and confirmed are the first and the highest index that a leader has reported as restorable.
	firstConfirmed, confirmed uint64
	// windowStart is the entry index from which restores must be possible: the end of the newest base backup that is
	// older than the backup's retention period.
	windowStart uint64
	// uploaded keeps a copy of each tiered object that this cluster has stored, even after its deletion.
	// The other two fields are for a cluster that was restored from a lost one. inherited holds the objects that the
	// lost cluster had stored, and former lets the nodes read them, like --former-bucket.
	uploaded, inherited store
	former              []bucket.Bucket
	// restorable has each range of entries that the bucket could restore at some time, as a map from the first index
	// to the last. The ranges may overlap.
	restorable map[uint64]uint64
	// baseBackupTimes maps an entry index to the time of the earliest base backup that ends there.
	baseBackupTimes map[uint64]time.Time
	// Retention and compaction normally wait until entries are uploaded, but not if the upload is overdue or the disk
	// is short of space. gapAllowed is set once that may have happened, because the backup may then miss entries.
	gapAllowed   bool
	gap          bool   // a gap between restore windows has been found
	ownedByRival bool   // another cluster owns the prefix
	damaged      bool   // an object was deleted or changed on purpose
	corruptKey   string // the key of the damaged object, if only the scrub can notice the change
	mistakeState
}

// put stores an object, and records the simulated time of the change.
func (p *prefix) put(key string, data []byte, now time.Duration) {
	p.objects[key], p.modified[key] = data, now
	p.changedAt = now
}

// down reports whether the object store is having an outage.
func (b *bucketService) down() bool { return b.now < b.downUntil && !b.faultsOver }

// drawBucketPlan chooses the run's backup settings and object store faults at random. For errors, slow and deaths, a
// value n means that one in n requests fails, takes seconds, or kills its sender. 0 means never.
func (w *world) drawBucketPlan() bucketPlan {
	r := w.random("plan of the bucket")
	return bucketPlan{
		interval: pick(r, 1500*time.Millisecond, 3*time.Second),
		keep:     pick(r, 4*time.Second, 8*time.Second, 16*time.Second),
		parallel: pick(r, 1, 4), archivedSegmentBytes: pick(r, 3000, 20_000, 1<<20),
		errors:      pick(r, 0, 15, 50, 200),
		slow:        pick(r, 0, 0, 50, 300),
		deaths:      pick(r, 0, 0, 50, 300),
		outages:     pick(r, 0, 15*time.Second),
		mistakePlan: w.drawMistakePlan(),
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
		objects:         store{},
		modified:        map[string]time.Duration{},
		uploaded:        store{},
		restorable:      map[uint64]uint64{},
		baseBackupTimes: map[uint64]time.Time{},
	}
	b.fewestVoters = map[uint64]int{}
	for _, n := range w.nodes {
		n.mount = mount{}
	}
	if old != nil {
		// The new cluster may be built from a lagging node's log, which can refer to tiered objects that have since
		// been deleted. The checks cannot handle lost records, so give the new cluster every object that the old one
		// ever uploaded.
		b.inherited, b.former = old.uploaded, []bucket.Bucket{old.uploaded}
	}
	rng := w.random("intruders")
	if rng.faultOneIn(3) {
		b.spawn(nil, rng.between(0, 6*time.Second), (*bucketTask).runRival)
	}
}

// checkObject checks an object that a node is uploading. A segment must be undamaged and end with a committed entry.
// The entries are hash-chained, so comparing the last one also verifies the earlier ones.
func (b *bucketService) checkObject(key string, data []byte) {
	// Only segments need decoding. "head" and "writer" hold ownership markers, "damaged" holds reports of corrupt
	// objects, and "base" holds the manifests of full backups.
	switch dir, _, _ := strings.Cut(key, "/"); {
	case dir == "head":
		return
	case b.ownedByRival:
		b.failRun("%s is sent to a prefix that another cluster has claimed", key)
	case isTiered(key), dir == "writer", dir == "damaged":
		return
	case dir == "base":
		b.checkNoConflict(key)
		b.stats.BaseBackups++
		return
	case dir == "log":
		b.stats.ArchivedSegments++
	}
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
	// The last entry must match the committed entry with its index. An index beyond the last known commit is wrong too,
	// unless the simulator has not yet seen all entries that the uploading node has applied.
	p, known := b.positions[s.EndLogPos.Index]
	if known && p != s.EndLogPos || s.EndLogPos.Index > b.lastCommitted && b.runningTask().node.modelIsCurrent() {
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
	b, s := n.bucket, n.uploader.Status()
	if errors.Is(s.Err, upload.ErrConflict) && !b.everCloned {
		n.failRun("node %d: %v", n.id, s.Err)
	}
	if !s.Leading {
		return
	}
	term := n.core.BasicStatus().Term
	deposed := n.leaders[term+1] != 0 || term < n.positions[n.lastCommitted].Term
	if deposed {
		return
	}
	// Do not count the backup as started while this leader knows of no base (full) backup. The previous leader's first
	// one may still be on its way to the bucket.
	if b.firstConfirmed == 0 && !s.NeedsBaseBackup {
		b.firstConfirmed = s.RestorableEnd.Index
	}
	b.confirmed = max(b.confirmed, s.RestorableEnd.Index)
	m := n.log.Metrics()
	behind := s.RestorableEnd.Index > 0 && s.RestorableEnd.Index < min(m.CommittedIndex, m.LastIndex)
	if s.Lag == 0 && behind && !b.damaged {
		n.failRun("node %d reports no lag, but has committed entry %d: %+v", n.id, m.CommittedIndex, s)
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

// checkContents checks the backup in the bucket, and returns the bucket's listing. Leaders have reported the log as
// backed up through entry b.confirmed, so a restore must reach that entry. The backup may have a gap only if a node was
// allowed to remove entries before their upload, for example because its disk was almost full.
func (b *bucketService) checkContents() *repository.Contents {
	// Check that the tiered objects with readable records exist. MaxUint64 leaves out those that only restores need.
	b.checkTieredKept(math.MaxUint64)
	c := b.listContents(b.objects)
	// A bucket that the simulator has damaged on purpose need not be restorable.
	if b.damaged {
		return c
	}
	if end, err := restorableEnd(c); end < b.confirmed || err != nil && len(c.BaseBackups) > 0 {
		b.failRun("entry %d was confirmed, but a restore reaches entry %d: %v", b.confirmed, end, err)
	}
	// ranges are the stretches of the log that can be restored. The backup's retention period begins at the entry
	// windowStart. No entry or tiered object that a restore within that period needs may have been deleted.
	ranges := c.Ranges()
	b.checkWindow(ranges)
	if len(ranges) > 0 {
		b.checkTieredKept(max(b.windowStart, ranges[0].BaseBackups[0].End.Index))
	}
	if b.confirmed == 0 || b.gap {
		return c
	}
	// Look for a gap, but ignore three places where one is legitimate:
	//   - Before firstConfirmed, the first entry reported as backed up. Until then, each leader may begin the backup
	//     at the end of its own log.
	//   - After confirmed. A base (full) backup may be ahead of the uploaded segments.
	//   - Before windowStart. A delayed upload can bring back an expired base backup, without the segments after it.
	first := max(b.firstConfirmed, ranges[0].BaseBackups[0].End.Index, b.windowStart)
	if first < b.confirmed && !covers(ranges, first, b.confirmed) {
		if !b.gapAllowed {
			b.failRun("the bucket has a gap between the entries %d and %d, although no hold has expired",
				first, b.confirmed)
		}
		b.gap = true
		b.stats.BucketGaps++
	}
	return c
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
		if !at.After(wallTime(b.now - b.keep)) {
			b.windowStart = max(b.windowStart, index)
		}
	}
	for _, first := range slices.Sorted(maps.Keys(b.restorable)) {
		from, last := max(first, b.windowStart), b.restorable[first]
		if from <= last && !covers(ranges, from, last) {
			b.failRun("entries %d to %d are inside the window, but no longer restorable", from, last)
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

// knowsTime reports whether a majority of the voters has a plausible clock, one that is not years behind. Otherwise the
// leader takes no base backup, and reports that.
func (w *world) knowsTime() bool {
	unset := slices.DeleteFunc(w.running(), func(n *node) bool { return n.clockError > -3*year })
	_, leader, _ := w.leader()
	return 2*len(unset) < len(leader.Voters)
}

// checkUploaded checks that the backup catches up after the faults, and that a new record then reaches the bucket
// within the upload interval. In half of the runs, it finally damages an object, which the cluster must recover from.
func (w *world) checkUploaded() {
	b := w.bucket
	// If too many clocks are years behind, the leader takes no full backup, so there is nothing to check.
	if b == nil || !w.knowsTime() {
		return
	}
	b.await("the upload has not caught up", b.caughtUp)
	// Append one more record, and wait for its acknowledgement.
	w.probe()
	for deadline := w.now + time.Minute; !w.probed && w.now < deadline; {
		w.runUntil(w.now + 10*time.Millisecond)
	}
	acknowledged := w.lastAcked.Index
	w.runUntil(w.now + b.interval)
	if end, err := restorableEnd(b.checkContents()); end < acknowledged {
		w.failRun("entry %d was acknowledged %v ago, but a restore reaches entry %d: %v",
			acknowledged, b.interval, end, err)
	}
	if w.random("damaged objects").IntN(2) == 0 {
		key := b.damage(b.objects, false)
		// An object in "writer/" marks the cluster as the bucket's writer. Only the operator can replace it.
		b.claimPending = strings.HasPrefix(key, "writer/")
		b.damaged = true
	}
}

// checkIdleBucket checks that the bucket of an idle cluster recovers from damage, stops changing, and ends up with one
// base backup from which the whole log can be restored.
func (w *world) checkIdleBucket() {
	b := w.bucket
	// A leader takes no base (full) backup unless a majority of the voters has a plausible clock (knowsTime).
	if b == nil || !w.knowsTime() {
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
		const failure = "the bucket of an idle cluster has not come to rest"
		b.await(failure, func(c *repository.Contents, s upload.Status) bool {
			// Nothing has changed for half of the backup's retention (b.keep), and the upload has caught up.
			atRest := b.now-b.changedAt > b.keep/2 && b.caughtUp(c, s)
			return atRest && s.Damage == nil && len(c.Problems()) == 0 && b.hasNoGarbage(c) && b.tierAtRest(c, s.Tier)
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
// ownership markers in "head/" and "writer/", one full backup's manifest, and the segments that the manifest names.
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

// damage deletes a random object, truncates it, or flips one of its bits, and returns its key. Set inCopy if the store
// is a throwaway copy of the bucket. In the real bucket, the damage must be something that the leader can fix, so
// tiered objects, which have no other copy, are spared.
func (b *bucketService) damage(objects store, inCopy bool) (key string) {
	rng := b.random("damaged objects")
	key = pick(rng, slices.DeleteFunc(objects.keys(), func(key string) bool {
		return isTiered(key) && !inCopy || strings.HasPrefix(key, "damaged/")
	})...)
	data, how := bytes.Clone(objects[key]), pick(rng, "delete", "delete", "cut", "flip")
	at := rng.IntN(len(data))
	// In the real bucket, flip a bit only if the leader will notice, and otherwise truncate the object. The leader
	// reads "head/" and "base/" objects whenever it lists the bucket. It reads segments only in its periodic integrity
	// scan, which needs correct clocks. corruptKey records the object that this scan must find.
	switch readByListing := strings.HasPrefix(key, "head/") || strings.HasPrefix(key, "base/"); {
	case how == "delete":
		delete(objects, key)
	case how == "flip" && (inCopy || readByListing || b.clocksAreRight()):
		if !inCopy && !readByListing && !strings.HasPrefix(key, "writer/") {
			b.corruptKey = key
		}
		data[at] ^= 1 << rng.IntN(8)
		objects[key] = data
	default:
		objects[key] = data[:at]
	}
	b.tracef("damage of %s: %s at byte %d", key, how, at)
	return key
}
