package upload

import (
	"context"
	"hash/crc32"
	"maps"
	"slices"
	"time"

	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/storage/repository"
)

// scrubRate limits the average bytes per second that the background check for damaged objects reads from the bucket. It
// suffices for 40 TB in DefaultScrubInterval.
const scrubRate = 16 << 20

// scrubList is the part of a bucket listing that the scrub, the background check for damaged objects, works from.
type scrubList struct {
	objects []bucket.Object
	markers repository.DamageMarkers
	time    time.Time // of the listing
}

// scrubber is the state of [Uploader.Scrub], which slowly reads all objects in the bucket to find damage.
type scrubber struct {
	term        uint64
	due         []bucket.Object
	markers     repository.DamageMarkers
	dueUpTo     time.Time       // objects scheduled up to this time have been read, or are in due
	nextRead    time.Duration   // keeps the scrub below scrubRate
	failed      map[string]bool // the keys of the objects that could not be read since the last list
	foundChange bool            // a marker was written or deleted since the last list
}

// Scrub verifies the checksum of the next object in the bucket that is due, and writes a damage marker if it is wrong.
// Each object is due once per Config.ScrubInterval.
func (u *Uploader) Scrub(ctx context.Context) {
	s, p := &u.scrubber, u.loadProgress()
	if s.term != p.term || !p.resumed {
		*s = scrubber{term: p.term}
	}
	if !p.resumed || p.term != u.o.Node.Term() || u.o.Now() < s.nextRead {
		return
	}
	if len(s.due) == 0 && p.scrubList != nil {
		// The queue is empty, so refill it from the latest listing of the bucket. Each listing is used only once.
		u.update(func(now *progress) {
			if now.scrubList == p.scrubList {
				now.scrubList = nil
			}
		})
		u.planScrub(p.scrubList)
		if len(s.due) == 0 { // an object that could not be read is gone
			u.report(ctx, scrubbing, nil)
		}
	}
	if len(s.due) == 0 {
		return
	}
	o := s.due[0]
	s.due = s.due[1:]
	s.nextRead = u.o.Now() + time.Duration(float64(o.Size)/scrubRate*float64(time.Second))
	err := u.scrubObject(ctx, p.tenure, o)
	// A success must not clear the reported error while another object is still unreadable.
	if err != nil || len(s.failed) == 0 {
		u.report(ctx, scrubbing, err)
	}
	if err != nil {
		s.failed[o.Key] = true // it waits for the next list, so that it does not hold back the other objects
		s.nextRead = u.o.Now() + u.o.Interval
	}
	if len(s.due) == 0 && s.foundChange { // markers take effect only with the next listing
		s.foundChange = false
		u.updateInTerm(p.term, func(p *progress) { p.listingRequests++ })
	}
}

// planScrub queues the objects that have become due for verification since the previous listing, and those that were
// unreadable or damaged last time.
func (u *Uploader) planScrub(list *scrubList) {
	s := &u.scrubber
	if s.dueUpTo.IsZero() { // the previous leader's last listing was at most one interval ago
		s.dueUpTo = list.time.Add(-u.listingInterval())
	}
	// list.markers has the keys that are marked as damaged. Those left in unlisted belong to deleted objects.
	unlisted := maps.Clone(list.markers)
	for _, o := range list.objects {
		delete(unlisted, o.Key)
		if list.markers[o.Key] || s.failed[o.Key] || scrubDueBetween(o.Key, s.dueUpTo, list.time, u.o.ScrubInterval) {
			s.due = append(s.due, o)
		}
	}
	for _, key := range slices.Sorted(maps.Keys(unlisted)) { // to delete their markers
		s.due = append(s.due, bucket.Object{Key: key})
	}
	s.markers = list.markers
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

// scrubObject verifies the checksum of an object, and creates or deletes its damage marker in the bucket accordingly.
func (u *Uploader) scrubObject(ctx context.Context, t tenure, o bucket.Object) error {
	damaged, err := repository.IsDamaged(ctx, u.o.Bucket, o, repository.Transfer{Progress: func(bytes int) {
		u.scrubbed.Add(int64(bytes))
		u.o.Pace(ctx, bytes)
	}})
	if err != nil || damaged == u.scrubber.markers[o.Key] {
		return err
	}
	if err := u.checkClaims(ctx, t); err != nil {
		return err
	}
	if damaged {
		u.o.Logger.Error("the scrub has found a damaged object in the bucket",
			"bucket", u.o.Bucket.String(), "key", o.Key)
	}
	if err := repository.SetDamageMarker(ctx, u.o.Bucket, o.Key, damaged); err != nil {
		return err
	}
	u.scrubber.foundChange = true
	return nil
}
