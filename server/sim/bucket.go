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

// bucketPlan is what a seed draws for its bucket. A frequency of 0 means never.
type bucketPlan struct {
	interval, keep                 time.Duration
	parallel, archivedSegmentBytes int
	errors, slow, deaths           int           // one in n requests fails, takes seconds, or ends the process of its sender
	outages                        time.Duration // mean time between them
	tierPlan
	mistakePlan
}

// bucketService is the object store of a run, with the tasks that use it.
type bucketService struct {
	*world
	bucketPlan
	*prefix   // of the present cluster
	downUntil time.Duration
	pending   int // requests that may still take effect
}

// prefix is the repository of one cluster, and what the simulator knows about it.
type prefix struct {
	objects  store
	changed  time.Duration            // when an object was last stored or deleted
	modified map[string]time.Duration // when each object was stored
	// firstConfirmed and confirmed are the first and the highest index that a leader has reported as restorable.
	firstConfirmed, confirmed uint64
	// window is the last index of the newest base before the window.
	window uint64
	// This cluster copies each tiered object that it stores to uploaded. After a disaster, the next cluster gets these copies as inherited,
	// and reads them through former.
	uploaded, inherited store
	former              []bucket.Bucket
	// restorable has the last index of each range that a survey has found, by its first index. Ranges may overlap.
	restorable map[uint64]uint64
	baseTimes  map[uint64]time.Time // the earliest time of a base, by its last index
	expired    bool                 // a hold has expired, or the disks were full
	gap        bool
	foreign    bool   // the other cluster owns it
	damaged    bool   // an object was deleted or changed on purpose
	rotten     string // the key of that object, if only the scrub can notice the change
	mistakeState
}

func (p *prefix) put(key string, data []byte, now time.Duration) {
	p.objects[key], p.modified[key] = data, now
	p.changed = now
}

func (b *bucketService) down() bool { return b.now < b.downUntil && !b.faultsOver }

func (w *world) drawBucketPlan() bucketPlan {
	r := w.stream("plan of the bucket")
	return bucketPlan{
		interval: pick(r, 1500*time.Millisecond, 3*time.Second), keep: pick(r, 4*time.Second, 8*time.Second, 16*time.Second),
		parallel: pick(r, 1, 4), archivedSegmentBytes: pick(r, 3000, 20_000, 1<<20),
		errors: pick(r, 0, 15, 50, 200), slow: pick(r, 0, 0, 50, 300), deaths: pick(r, 0, 0, 50, 300), outages: pick(r, 0, 15*time.Second),
		mistakePlan: w.drawMistakePlan(),
	}
}

// startBucket gives the run a bucket, if its plan has a continuous backup.
func (w *world) startBucket() {
	if !w.plan.backup {
		return
	}
	b := &bucketService{world: w, bucketPlan: w.plan.bucket}
	w.bucket = b
	if w.plan.tiering {
		b.startTiering()
	}
	w.note("bucket %+v", b.bucketPlan)
	w.newPrefix()
	b.every("bucket outages", b.outages, func(rng *stream) {
		b.downUntil = w.now + rng.between(0, 20*time.Second)
		w.stats.BucketOutages++
		w.note("bucket: down until %v", b.downUntil)
	})
	b.scheduleMistakes()
	b.every("bucket checks", time.Second, func(*stream) { b.checkContents() })
	b.every("restores", 8*time.Second, func(*stream) { b.checkSomeRestore() })
	b.every("damaged copies", 20*time.Second, func(*stream) { b.checkDamagedCopy() })
}

// newPrefix gives a new cluster an empty prefix. Another cluster may try to claim it.
func (w *world) newPrefix() {
	b := w.bucket
	if b == nil {
		return
	}
	b.stopTasks(nil)
	old := b.prefix
	b.prefix = &prefix{objects: store{}, uploaded: store{}, restorable: map[uint64]uint64{}, baseTimes: map[uint64]time.Time{}}
	b.modified, b.fewestVoters = map[string]time.Duration{}, map[uint64]int{}
	for _, n := range w.nodes {
		n.mount = mount{}
	}
	if old != nil { // The log of a lagging node can name deleted objects. The model has no lost records, so the operator recovers them.
		b.inherited, b.former = old.uploaded, []bucket.Bucket{old.uploaded}
	}
	rng := w.stream("intruders")
	if rng.chance(3) {
		b.spawn(nil, rng.between(0, 6*time.Second), (*bucketTask).intrude)
	}
}

// checkObject checks an object that a node sends. A segment must be undamaged, and end with a committed entry, whose chain covers the others.
func (b *bucketService) checkObject(key string, data []byte) {
	switch dir, _, _ := strings.Cut(key, "/"); {
	case dir == "head":
		return
	case b.foreign:
		b.violated("%s is sent to a prefix that another cluster has claimed", key)
	case isTiered(key), dir == "writer", dir == "damaged":
		return
	case dir == "base":
		b.checkChange(key)
		b.stats.BaseBackups++
		return
	case dir == "log":
		b.stats.ArchivedSegments++
	}
	const checksumBytes = 9
	size := int64(len(data) - checksumBytes)
	s, err := storage.DescribeSegment(bytes.NewReader(data), size)
	if err == nil {
		err = inspect.CheckSegment(segmentName(s.Before.Index+1), size, bytes.NewReader(data[:size]))
	}
	if err != nil {
		b.violated("%s is sent with damage: %v", key, err)
	}
	p, known := b.places[s.Last.Index]
	if known && p != s.Last || s.Last.Index > b.lastCommitted && b.runningTask().node.modelled() {
		b.violated("%s ends at %+v, which is not committed", key, s.Last)
	}
}

func segmentName(first uint64) string {
	return (&storage.Excerpt{Before: storage.Position{Index: first - 1}}).Name()
}

// checkStatus records what the newest leader reports as restorable.
func (n *node) checkStatus() {
	b, s := n.bucket, n.uploader.Status()
	if errors.Is(s.Err, upload.ErrConflict) && !b.everCloned {
		n.violated("node %d: %v", n.id, s.Err)
	}
	if !s.Leading || n.leaders[n.core.BasicStatus().Term+1] != 0 || n.core.BasicStatus().Term < n.places[n.lastCommitted].Term {
		return
	}
	if b.firstConfirmed == 0 && !s.NeedsBaseBackup { // the first base can arrive after the next leader has begun without it
		b.firstConfirmed = s.Confirmed.Index
	}
	b.confirmed = max(b.confirmed, s.Confirmed.Index)
	if m := n.log.Metrics(); s.Lag == 0 && s.Confirmed.Index > 0 && s.Confirmed.Index < min(m.CommittedIndex, m.LastIndex) && !b.damaged {
		n.violated("node %d reports no lag, but has committed entry %d: %+v", n.id, m.CommittedIndex, s)
	}
}

func (b *bucketService) survey(objects store) *repository.Contents {
	c, err := repository.List(context.Background(), objects, repository.Transfer{})
	if err != nil {
		b.violated("survey: %v", err)
	}
	return c
}

// reach returns the index at which a restore to the end would end, or 0.
func reach(c *repository.Contents) (uint64, error) {
	plan, err := c.Plan(repository.Point{})
	if err != nil {
		return 0, err
	}
	return plan.End.Index, nil
}

// checkContents checks that the bucket can restore all confirmed entries, and has no gap without a reason.
func (b *bucketService) checkContents() *repository.Contents {
	b.checkKept(math.MaxUint64)
	c := b.survey(b.objects)
	if b.damaged {
		return c
	}
	if end, err := reach(c); end < b.confirmed || err != nil && len(c.BaseBackups) > 0 {
		b.violated("entry %d was confirmed, but a restore reaches entry %d: %v", b.confirmed, end, err)
	}
	ranges := c.Ranges()
	b.checkWindow(ranges)
	if len(ranges) > 0 {
		b.checkKept(max(b.window, ranges[0].BaseBackups[0].End.Index))
	}
	if b.confirmed == 0 || b.gap {
		return c
	}
	// Before the first confirmation, each leader may begin at its own end. After the last one, a base may be ahead of the pieces.
	// Before the window, a delayed manifest can bring back an old base after the pieces that followed it were deleted.
	first := max(b.firstConfirmed, ranges[0].BaseBackups[0].End.Index, b.window)
	if first < b.confirmed && !covers(ranges, first, b.confirmed) {
		if !b.expired {
			b.violated("the bucket has a gap between the entries %d and %d, although no hold has expired", first, b.confirmed)
		}
		b.gap = true
		b.stats.BucketGaps++
	}
	return c
}

// checkWindow checks that all entries that were restorable still are, from the newest base before the window on.
func (b *bucketService) checkWindow(ranges []repository.Range) {
	for _, r := range ranges {
		first := r.BaseBackups[0].End.Index
		b.restorable[first] = max(b.restorable[first], r.End.Index)
		for _, base := range r.BaseBackups {
			if at, seen := b.baseTimes[base.End.Index]; !seen || base.Time.Before(at) {
				b.baseTimes[base.End.Index] = base.Time
			}
		}
	}
	for index, at := range b.baseTimes {
		if !at.After(wallTime(b.now - b.keep)) {
			b.window = max(b.window, index)
		}
	}
	for _, first := range slices.Sorted(maps.Keys(b.restorable)) {
		from, last := max(first, b.window), b.restorable[first]
		if from <= last && !covers(ranges, from, last) {
			b.violated("entries %d to %d are inside the window, but no longer restorable", from, last)
		}
	}
}

// covers reports whether a restore can end after each entry from first to last.
func covers(ranges []repository.Range, first, last uint64) bool {
	return slices.ContainsFunc(ranges, func(r repository.Range) bool { return r.BaseBackups[0].End.Index <= first && last <= r.End.Index })
}

// wallTime returns the time that a correct clock shows.
func wallTime(at time.Duration) time.Time { return time.Unix(0, 0).Add(epoch + at) }

// await runs until done returns true.
func (b *bucketService) await(what string, done func(c *repository.Contents, s upload.Status) bool) {
	const timeout = 3 * time.Minute
	for deadline := b.now + timeout; ; b.runUntil(b.now + time.Second) {
		var s upload.Status
		if leader, _, ok := b.leader(); ok {
			s = leader.uploader.Status()
		}
		c := b.checkContents()
		if len(c.BaseBackups) == 0 { // a late request may have left its head
			b.evict()
		}
		if s.Leading && done(c, s) {
			return
		}
		if b.now > deadline {
			b.noteNodes()
			b.violated("%s after %v: status %+v, problems %v, objects %v", what, timeout, s, c.Problems(), b.objects.keys())
		}
	}
}

// caughtUp reports whether the bucket has all committed entries, and the leader reports no lag.
func (b *bucketService) caughtUp(c *repository.Contents, s upload.Status) bool {
	end, _ := reach(c)
	return end == b.lastCommitted && s.Lag == 0 && s.Err == nil && !b.operatorClaims
}

// knowsTime reports whether a majority of the voters has a clock that the core accepts. Otherwise the leader makes no base, and says so.
func (w *world) knowsTime() bool {
	unset := slices.DeleteFunc(w.running(), func(n *node) bool { return n.clockError > -3*year })
	_, leader, _ := w.leader()
	return 2*len(unset) < len(leader.Voters)
}

// checkUploaded checks that the upload catches up after the faults, and then keeps its interval. In some runs, it then damages an object.
func (w *world) checkUploaded() {
	b := w.bucket
	if b == nil || !w.knowsTime() {
		return
	}
	b.await("the upload has not caught up", b.caughtUp)
	w.probe()
	for deadline := w.now + time.Minute; !w.probed && w.now < deadline; {
		w.runUntil(w.now + 10*time.Millisecond)
	}
	acknowledged := w.lastAcked.Index
	w.runUntil(w.now + b.interval)
	if end, err := reach(b.checkContents()); end < acknowledged {
		w.violated("entry %d was acknowledged %v ago, but a restore reaches entry %d: %v", acknowledged, b.interval, end, err)
	}
	if w.stream("damaged objects").IntN(2) == 0 {
		key := b.damage(b.objects, false)
		b.operatorClaims = strings.HasPrefix(key, "writer/")
		b.damaged = true
	}
}

// checkIdleBucket checks that the bucket of an idle cluster comes to rest with one base, which restores the whole log.
func (w *world) checkIdleBucket() {
	b := w.bucket
	if b == nil || !w.knowsTime() {
		return
	}
	if b.rotten != "" {
		b.await("the scrub has not replaced "+b.rotten, func(*repository.Contents, upload.Status) bool { return b.objects[b.rotten] == nil })
		w.stats.ScrubbedBuckets++
	}
	if b.damaged {
		b.await("the bucket has not healed", b.caughtUp)
		w.stats.HealedBuckets++
	}
	if w.clocksAreRight() {
		b.await("the bucket of an idle cluster has not come to rest", func(c *repository.Contents, s upload.Status) bool {
			atRest := b.now-b.changed > b.keep/2 && b.caughtUp(c, s)
			return atRest && s.Damage == nil && len(c.Problems()) == 0 && b.minimal(c) && b.tierAtRest(c, s.Tier)
		})
		w.stats.IdleBuckets++
	}
	b.checkRestore(b.objects, target{})
}

func (w *world) clocksAreRight() bool {
	return !slices.ContainsFunc(w.nodes, func(n *node) bool { return n.clockError != 0 })
}

// minimal reports whether the bucket has only the cluster's head and claims, one base, the segments of that base, and tiered objects.
func (b *bucketService) minimal(c *repository.Contents) bool {
	manifest := c.BaseBackups[0].Key()
	return !slices.ContainsFunc(b.objects.keys(), func(key string) bool {
		if isTiered(key) || strings.HasPrefix(key, "writer/") {
			return false
		}
		return key != manifest && key != path.Join("head", c.Owner().String()) && !bytes.Contains(b.objects[manifest], []byte(key))
	})
}

// damage deletes a random object, cuts it short, or flips one of its bits. Unless hidden is set, the leader must notice the damage,
// and tiered objects are spared, because they have no other copy.
func (b *bucketService) damage(objects store, hidden bool) (key string) {
	rng := b.stream("damaged objects")
	key = pick(rng, slices.DeleteFunc(objects.keys(), func(key string) bool {
		return isTiered(key) && !hidden || strings.HasPrefix(key, "damaged/")
	})...)
	data, how := bytes.Clone(objects[key]), pick(rng, "delete", "delete", "cut", "flip")
	at := rng.IntN(len(data))
	switch surveyed := strings.HasPrefix(key, "head/") || strings.HasPrefix(key, "base/"); {
	case how == "delete":
		delete(objects, key)
	case how == "flip" && (hidden || surveyed || b.clocksAreRight()):
		if !hidden && !surveyed && !strings.HasPrefix(key, "writer/") {
			b.rotten = key
		}
		data[at] ^= 1 << rng.IntN(8)
		objects[key] = data
	default:
		objects[key] = data[:at]
	}
	b.note("damage of %s: %s at byte %d", key, how, at)
	return key
}
