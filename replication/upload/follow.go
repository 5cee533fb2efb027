package upload

import (
	"context"
	"errors"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/storage/repository"
)

// ErrDifferentBuckets says that a follower's bucket does not have what the leader has written to its own.
var ErrDifferentBuckets = errors.New("the nodes see different buckets: this node's bucket does not have what the leader has written; " +
	"check that it is mounted, and that all nodes share the same storage and --bucket")

// follower is the state of [Uploader.follow].
type follower struct {
	claim     repository.Claim // that the last check has looked for
	nextCheck time.Duration
	pause     time.Duration // before nextCheck
}

// follow looks for the log's current claim in this node's bucket, and tells the leader the result. It does so for each new claim, and from time
// to time, because a share can be unmounted at any time.
func (u *Uploader) follow(ctx context.Context) {
	f, s := &u.follower, u.bucketState()
	if s.Current != f.claim {
		*f = follower{claim: s.Current}
	}
	if !s.Used() || u.o.Now() < f.nextCheck {
		return
	}
	seen, err := u.findClaim(ctx, s)
	longest := checkIntervals * u.o.Interval
	if seen {
		u.o.Node.SawClaim(ctx, s.Current.Serial)
		f.pause = longest
	} else {
		u.o.Node.SawClaim(ctx, 0)
		f.pause = min(max(2*f.pause, u.o.Interval/retriesPerInterval), longest)
	}
	f.nextCheck = u.o.Now() + f.pause
	if errors.Is(err, ErrDifferentBuckets) && !u.isCurrent(ctx, s.Current) {
		return // the leader may have deleted the claim, because a later one has replaced it
	}
	u.report(ctx, following, err)
}

// findClaim reports whether this node's bucket has the current claim and the newest object.
func (u *Uploader) findClaim(ctx context.Context, s catalog.BucketState) (bool, error) {
	found, err := repository.Exists(ctx, u.o.Bucket, s.Current.Key(u.cluster()))
	switch {
	case err != nil:
		return false, err
	case !found && s.Conflict != catalog.NoConflict: // the other history has deleted the claim, which the leader reports
		return false, nil
	case !found:
		return false, ErrDifferentBuckets
	case s.NewestObject == repository.TieredID{}:
		return true, nil
	}
	// A missing object is no error, because it may have expired since. If the leader still waits for it, the leader reports that.
	return repository.Exists(ctx, u.o.Bucket, s.NewestObject.Key())
}

// isCurrent catches up with the leader, and reports whether this node still follows, and a claim is still the current one.
func (u *Uploader) isCurrent(ctx context.Context, claim repository.Claim) bool {
	_, err := u.o.Node.ReadIndex(ctx)
	return err == nil && u.o.Node.Term() == 0 && u.bucketState().Current == claim
}
