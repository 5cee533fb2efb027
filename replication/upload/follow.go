package upload

import (
	"context"
	"errors"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/storage/repository"
)

// ErrDifferentBuckets says that a follower's bucket does not have what the leader has written to its own.
var ErrDifferentBuckets = errors.New("the nodes see different buckets: " +
	"this node's bucket does not have what the leader has written; " +
	"check that it is mounted, and that all nodes share the same storage and --bucket")

// follower schedules the checks with which a follower verifies that it sees the same bucket as the leader.
type follower struct {
	u *Uploader

	claim     repository.Claim // the leader's ownership marker, which the last check looked for
	nextCheck time.Duration
	pause     time.Duration // between the last check and nextCheck
	failed    bool          // the last check has not found the claim
	sightings uint64        // admission.claimSightings before the last check
}

// checkBucketAsFollower checks that this follower sees the same bucket as the leader, by looking for the leader's claim
// (ownership marker), and tells the leader the result. It checks each new claim, and then periodically, because a
// network share can be unmounted at any time.
func (f *follower) checkBucketAsFollower(ctx context.Context) {
	u := f.u
	state := u.bucketState()
	if state.Current != f.claim {
		*f = follower{u: u, claim: state.Current}
	}
	sightings := u.admission.claimSightings.Load()
	isBack := f.failed && sightings > f.sightings // the upload of a bundle has found the claim since
	if !state.Used() || u.opts.Now() < f.nextCheck && !isBack {
		return
	}
	seen, err := f.findClaim(ctx, state)
	f.failed, f.sightings = !seen, sightings
	if seen {
		u.opts.Node.SawClaim(ctx, state.Current.Serial)
		f.pause = u.opts.recheckInterval()
	} else {
		const noClaim = 0
		u.opts.Node.SawClaim(ctx, noClaim)
		// Check again soon, with exponential backoff.
		f.pause = min(max(2*f.pause, u.opts.retryDelay()), u.opts.recheckInterval())
	}
	f.nextCheck = u.opts.Now() + f.pause
	if errors.Is(err, ErrDifferentBuckets) && !f.isCurrentClaim(ctx, state.Current) {
		return // the leader may have deleted the claim, because a later one has replaced it
	}
	u.recordResult(ctx, following, err)
}

// findClaim lets a follower check that it uses the same bucket as the leader. It reports whether its bucket has the two
// objects that the leader has named in the log: the leader's claim (ownership marker), and the newest tiered object.
func (f *follower) findClaim(ctx context.Context, state catalog.BucketState) (bool, error) {
	u := f.u
	if err := u.claims.CheckNotReplaced(ctx, u.cluster()); err != nil {
		return false, err
	}
	found, err := repository.Exists(ctx, u.bucket(), state.Current.Key(u.cluster()))
	switch {
	case err != nil:
		return false, err
	case !found && state.Conflict != catalog.NoConflict:
		// A diverged copy of the cluster has deleted the claim. The leader reports that conflict.
		return false, nil
	case !found:
		return false, ErrDifferentBuckets
	case state.NewestObject == repository.TieredID{}:
		return true, nil
	}
	// A missing object is no error, because it may have expired since. If the leader still needs this node to confirm
	// the object, the leader reports the problem.
	return repository.Exists(ctx, u.bucket(), state.NewestObject.Key())
}

// isCurrentClaim catches up with the leader, and then reports whether claim is still the cluster's current ownership
// marker in the bucket. It returns false if this node has become the leader.
func (f *follower) isCurrentClaim(ctx context.Context, claim repository.Claim) bool {
	u := f.u
	_, err := u.opts.Node.ReadIndex(ctx)
	return err == nil && u.opts.Node.Term() == notLeading && u.bucketState().Current == claim
}
