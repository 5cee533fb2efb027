package upload

import (
	"context"
	"hash/crc32"
	"maps"
	"slices"
	"time"

	"github.com/zue-log/zue/replication/claim"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/storage/repository"
)

// scrubRate limits the average bytes per second that the background check for damaged objects reads from the bucket. It
// suffices for 40 TB in DefaultScrubInterval.
const scrubRate = 16 << 20

// scrubList is the part of a bucket listing that the scrub, the background check for damaged objects, works from.
type scrubList struct {
	objects     []bucket.Object
	damagedKeys repository.DamageMarkers
	time        time.Time // of the listing
}

// scrubber is the state of [Uploader.Scrub], which slowly reads all objects in the bucket to find damage. From each
// listing of the bucket, it picks the objects whose turn has come. It flags a damaged one by writing a marker object.
type scrubber struct {
	u *Uploader

	term           uint64                   // the leader's term; a new term resets the state
	due            []bucket.Object          // the objects that wait to be read
	damagedKeys    repository.DamageMarkers // which objects are flagged as damaged
	dueUpTo        time.Time                // objects whose turn came by this time have been read, or are in due
	nextReadAt     time.Duration            // the earliest time for the next read, to limit the rate
	failed         map[string]bool          // the keys of the objects that could not be read since the last listing
	markersChanged bool                     // a marker was written or deleted since the last listing
}

// Scrub verifies the checksum of the next object in the bucket that is due, and writes a damage marker if it is wrong.
// Each object is due once per Config.ScrubInterval.
func (u *Uploader) Scrub(ctx context.Context) {
	s := &u.scrubber
	p := u.loadProgress()
	// Only a leader that has verified its ownership of the bucket scrubs. Each term starts afresh.
	if s.term != p.Term || !p.ownsBucket {
		*s = scrubber{u: u, term: p.Term}
	}
	if !p.ownsBucket || p.Term != u.opts.Node.Term() || u.opts.Now() < s.nextReadAt {
		return
	}
	if len(s.due) == 0 && p.scrubList != nil {
		// The queue is empty, so refill it from the latest listing of the bucket. Each listing is used only once.
		u.updateProgress(func(current *progress) {
			if current.scrubList == p.scrubList {
				current.scrubList = nil
			}
		})
		s.planScrub(p.scrubList)
		if len(s.due) == 0 { // nothing is left to check or to retry, so clear any reported error
			u.recordResult(ctx, scrubbing, nil)
		}
	}
	if len(s.due) == 0 {
		return
	}
	o := s.due[0]
	s.due = s.due[1:]
	secondsAtRateLimit := float64(o.Size) / scrubRate
	s.nextReadAt = u.opts.Now() + time.Duration(secondsAtRateLimit*float64(time.Second))
	err := s.scrubObject(ctx, p.Leader, o)
	// A success must not clear the reported error while another object is still unreadable.
	if err != nil || len(s.failed) == 0 {
		u.recordResult(ctx, scrubbing, err)
	}
	if err != nil {
		s.failed[o.Key] = true // retry it after the next listing, so that it does not hold back the other objects
		s.nextReadAt = u.opts.Now() + u.opts.interval()
	}
	if len(s.due) == 0 && s.markersChanged { // request a listing, because changed damage markers take effect only then
		s.markersChanged = false
		u.updateInTerm(p.Term, func(p *progress) { p.listingRequests++ })
	}
}

// planScrub chooses which objects to check for damage, given a new listing of the bucket. Each object has its turn once
// per ScrubInterval. planScrub queues those whose turn has come since the previous listing, and those that were
// unreadable or damaged last time.
func (s *scrubber) planScrub(list *scrubList) {
	u := s.u
	if s.dueUpTo.IsZero() { // the previous leader's last listing was at most one interval ago
		s.dueUpTo = list.time.Add(-u.listingInterval())
	}
	damagedAndDeleted := maps.Clone(list.damagedKeys)
	for _, o := range list.objects {
		delete(damagedAndDeleted, o.Key)
		suspect := list.damagedKeys[o.Key] || s.failed[o.Key]
		if suspect || scrubDueBetween(o.Key, s.dueUpTo, list.time, u.opts.ScrubInterval) {
			s.due = append(s.due, o)
		}
	}
	// Checking an object that no longer exists removes its leftover damage marker from the bucket.
	for _, key := range slices.Sorted(maps.Keys(damagedAndDeleted)) {
		s.due = append(s.due, bucket.Object{Key: key})
	}
	// Bundles are too many to read, but a comparison with the stubs finds the missing ones.
	hasBundles := u.opts.Node.Catalog().Objects().HasDirectTopics()
	if hasBundles && scrubDueBetween("bundles", s.dueUpTo, list.time, u.opts.ScrubInterval) {
		u.suspicion.raise()
	}
	s.damagedKeys = list.damagedKeys
	s.failed = map[string]bool{}
	s.dueUpTo = list.time
}

// scrubDueBetween reports whether the object with this key is scheduled to be scrubbed in the interval (from, to]. A
// hash of the key picks one time in each period, so all leaders agree on the schedule and the reads are spread evenly.
// A negative period disables scrubbing.
func scrubDueBetween(key string, from, to time.Time, period time.Duration) bool {
	if period <= 0 {
		return false
	}
	fraction := float64(crc32.ChecksumIEEE([]byte(key))) / (1 << 32)
	phase := time.Duration(fraction * float64(period))
	// Shifted by phase, the scheduled times are the multiples of period. Test whether one lies in the interval.
	return to.Add(phase).Truncate(period).After(from.Add(phase))
}

// scrubObject downloads an object and verifies its checksum. If the object is damaged, it writes a marker to the bucket
// that says so. If it is intact, it deletes any such marker.
func (s *scrubber) scrubObject(ctx context.Context, leader claim.Leader, o bucket.Object) error {
	u := s.u
	damaged, err := repository.IsDamaged(ctx, u.bucket(), o, repository.Transfer{Progress: func(bytes int) {
		u.scrubbedBytes.Add(int64(bytes))
		u.opts.Pace(ctx, bytes)
	}})
	if err != nil || damaged == s.damagedKeys[o.Key] {
		return err
	}
	// The marker must change. Before writing, make sure that the bucket still belongs to this cluster alone.
	if err := u.claims.Check(ctx, leader); err != nil {
		return err
	}
	if damaged {
		u.opts.Logger.Error("the scrub has found a damaged object in the bucket",
			"bucket", u.bucket().String(), "key", o.Key)
	}
	if err := repository.SetDamageMarker(ctx, u.bucket(), o.Key, damaged); err != nil {
		return err
	}
	s.markersChanged = true
	return nil
}
