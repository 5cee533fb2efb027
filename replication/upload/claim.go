package upload

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/storage/repository"
)

// A claim is an empty object that a leader writes to the bucket after announcing its name in the log. If the log's
// current claim is absent, this is the wrong bucket. If the bucket has a claim that the log never announced, another
// history of the cluster, such as a copied data directory, writes there too. In both cases the leader stops using the
// bucket. See docs/internals/claims.md.

const (
	// rememberedWriters is the number of recent leaders whose ids the log keeps, so that it still recognizes a claim
	// (ownership marker) that a delayed request writes to the bucket.
	rememberedWriters = 32
	// maxOldClaims is the number of outdated claims (ownership markers) that may accumulate in the bucket before the
	// leader deletes them with one request.
	maxOldClaims = 32
	// checkIntervals is the time between periodic checks that the bucket still belongs to this cluster, as a multiple
	// of Config.Interval.
	checkIntervals = 4
)

var (
	// ErrWrongBucket means that the bucket does not contain the claim (ownership marker) that the cluster wrote last,
	// for example because a network share is not mounted. Uploads resume by themselves when the claim is back.
	ErrWrongBucket = errors.New("this is not the bucket that the cluster used before, " +
		"or the nodes see different buckets: check that it is mounted, and the same on all nodes; " +
		"to move to this bucket, name the old one in --former-bucket; " +
		`if the old bucket is lost, run "zue-client cluster claim-bucket"`)
	// ErrConflict means that a diverged copy of this cluster, such as a cloned data directory, uses the same bucket.
	// Uploads stop until an operator resolves the conflict with [Uploader.Claim].
	ErrConflict = errors.New("conflict")

	// errBucketAlsoClaimed is the milder conflict: a copy of this cluster has put its ownership marker next to ours,
	// but has uploaded no data. The backup is still ours, so this cluster can keep the bucket prefix.
	errBucketAlsoClaimed = fmt.Errorf("%w: two servers use this prefix, "+
		"because a copy of a data directory was started with the same --bucket; uploads and deletions are paused; "+
		`stop the other server or give it a new prefix, and then run "zue-client cluster claim-bucket" on this one`,
		ErrConflict)
	// errBucketTakenOver is the worse conflict: a copy of this cluster has replaced our ownership marker, or has
	// uploaded its own log. The backup now belongs to that copy, so this cluster needs a new bucket prefix.
	errBucketTakenOver = fmt.Errorf("%w: two servers use this prefix, or this disk was rolled back: "+
		"the backup has diverged from this server's log; "+
		`to keep the backup's data, stop this server, and use the other server or "zue-server restore"; `+
		"to keep this server's, restart it with a new prefix in --bucket and the current one in "+
		`--former-bucket, and run "zue-client cluster claim-bucket"`, ErrConflict)
	// errUnresolved means that the log has recorded a conflict, and the bucket now has no claims at all. Only the
	// operator knows whether it is a new prefix or an unmounted share.
	errUnresolved = fmt.Errorf("%w: the bucket is empty, and an earlier conflict with another server is unresolved: "+
		`if you have switched to a new prefix, run "zue-client cluster claim-bucket"; otherwise mount the bucket`, ErrConflict)

	// conflictErrors maps each catalog.Conflict to the error that reports it.
	conflictErrors = []error{
		catalog.NoConflict: nil,
		catalog.Contested:  errBucketAlsoClaimed,
		catalog.Superseded: errBucketTakenOver,
	}
)

// leaderIdentity identifies this node as the writer of the bucket during one term as leader.
type leaderIdentity struct {
	term     uint64 // 0: the node does not lead
	writerID uint64 // a random id, which appears in the claims (ownership markers) that it writes to the bucket
	cluster  repository.Cluster
}

// claimListing sorts the claims that were found in the bucket. A claim is an empty object with which a leader declares
// that it writes there. The leader announces each claim in the log first, so the log knows all of this cluster's
// claims.
type claimListing struct {
	// ours are the listed claims that this log has announced. The foreign ones come from a copy of the cluster.
	ours, foreign []repository.Claim
	// currentMissing says that the log has a current claim, which the bucket does not have.
	currentMissing bool
	// hasCurrent says that the bucket has the log's current claim. Both fields are false if the log has never used a
	// bucket.
	hasCurrent bool
}

// empty reports whether the bucket has no claims (ownership markers) at all. It could then be the mount point of an
// unmounted network share, to which nothing must be written.
func (l *claimListing) empty() bool { return len(l.ours)+len(l.foreign) == 0 }

// hasOwnClaimAfter reports whether the bucket has an ownership marker of this cluster that is newer than claim.
func (l *claimListing) hasOwnClaimAfter(claim repository.Claim) bool {
	return slices.ContainsFunc(l.ours, func(c repository.Claim) bool { return c.Serial > claim.Serial })
}

// err returns the reason why the claims (ownership markers) in the bucket forbid using it. It returns nil if the bucket
// is ours or still unused.
func (l *claimListing) err() error {
	switch {
	case len(l.foreign) > 0 && l.hasCurrent:
		// A copy of this cluster has put its claim next to ours.
		return errBucketAlsoClaimed
	case len(l.foreign) > 0:
		// A copy of this cluster has claimed the bucket, and our claim is not there.
		return errBucketTakenOver
	case l.currentMissing:
		return ErrWrongBucket
	}
	return nil
}

// bucketState returns what the log records about the ownership of the bucket.
func (u *Uploader) bucketState() catalog.BucketState { return u.opts.Node.Catalog().BucketState() }

// listClaims lists the claims (ownership markers) in the bucket and compares them with the log. If they indicate a
// conflict or a wrong bucket, it confirms that this node is still the leader, because a legitimate successor's claims
// would look the same.
func (u *Uploader) listClaims(ctx context.Context, leader leaderIdentity) (claimListing, error) {
	if err := u.checkNotReplaced(ctx, leader.cluster); err != nil {
		if errors.Is(err, ErrConflict) {
			u.suspend(leader.term)
		}
		return claimListing{}, err
	}
	before := u.bucketState()
	claims, err := repository.ListClaims(ctx, u.bucket(), leader.cluster)
	if err != nil {
		return claimListing{}, err
	}
	after := u.bucketState() // another goroutine may have renewed the claim during the request
	var listing claimListing
	for _, claim := range claims {
		if !after.Knows(claim) {
			listing.foreign = append(listing.foreign, claim)
			continue
		}
		listing.ours = append(listing.ours, claim)
		// Accept any claim that was the current one at some time during the request.
		if before.Current.Serial <= claim.Serial && claim.Serial <= after.Current.Serial {
			listing.hasCurrent = true
		}
	}
	listing.currentMissing = before.Used() && !listing.hasCurrent
	if planted.Bug("unknown claim ignored") { // a deliberate bug, only in test builds
		listing.foreign = nil
	}
	if listing.err() != nil {
		return listing, u.confirmLeadership(ctx, leader.term)
	}
	return listing, nil
}

// checkBucketOwnership verifies that this is the right bucket, and that no clone of the cluster writes to it. To do so,
// it lists the claims: the marker objects that each leader writes to its bucket. If the check fails, it returns an
// error and suspends all work on the bucket, until [Uploader.Ship] has examined it again.
func (u *Uploader) checkBucketOwnership(ctx context.Context, leader leaderIdentity) error {
	listing, err := u.listClaims(ctx, leader)
	if err != nil {
		return err
	}
	if planted.Bug("bucket checked only at the election") {
		return nil
	}
	// A clean listing is not enough. While the caller was working, the log may have recorded a conflict with a clone,
	// and an operator may then have deleted the clone's claims. So check the log too.
	if err := cmp.Or(listing.err(), conflictErrors[u.bucketState().Conflict]); err != nil {
		u.suspend(leader.term)
		return err
	}
	u.updateInTerm(leader.term, func(p *progress) { p.ownerCheckedAt = u.opts.Now() })
	return nil
}

// checkBucketStillClaimed verifies that our own claim (ownership marker) is still in the bucket, which is cheaper than
// listing all claims. It detects a wrong bucket and a takeover by a copy of the cluster, but not a copy that has only
// added its claim next to ours.
func (u *Uploader) checkBucketStillClaimed(ctx context.Context, leader leaderIdentity) error {
	found, err := repository.Exists(ctx, u.bucket(), u.bucketState().Current.Key(leader.cluster))
	if found || err != nil {
		return err
	}
	return u.checkBucketOwnership(ctx, leader)
}

// suspend pauses all uploads and deletions, unless the given Raft term is already over. They continue when
// [Uploader.Ship] has verified again that the bucket belongs to this cluster.
func (u *Uploader) suspend(term uint64) {
	u.updateInTerm(term, func(p *progress) { p.ownsBucket = false })
}

// commitBucketState durably commits a new version of the record of who owns the bucket to the Raft log. state must be a
// modified copy of the latest version. It fails if the leader's term is over.
func (u *Uploader) commitBucketState(ctx context.Context, leader leaderIdentity, state *catalog.BucketState) error {
	state.Version++
	if err := u.opts.Node.Append(ctx, core.NewControl(catalog.SetBucketState(*state, leader.term))); err != nil {
		return fmt.Errorf("append the claim of the bucket to the log: %w", err)
	}
	return u.syncLog()
}

// pruneAnnouncedClaims keeps state.Announced from growing forever. Each leader marks the bucket with objects called
// claims, and that list has each leader's last one, so that the cluster can tell its own claims from a stranger's. A
// leader stays in the list if it is recent, still has a claim in the bucket, or made the current one.
func pruneAnnouncedClaims(state *catalog.BucketState, listing claimListing) {
	var kept []repository.Claim
	for i, last := range state.Announced {
		recent := len(state.Announced)-i <= rememberedWriters
		listed := slices.ContainsFunc(listing.ours, func(c repository.Claim) bool { return c.Writer == last.Writer })
		if recent || listed || last.Writer == state.Current.Writer {
			kept = append(kept, last)
		}
	}
	state.Announced = kept
}

// writeClaim writes a new claim, an object that marks the bucket as this leader's. It announces the claim in the Raft
// log first. In the opposite order, a crash could leave a claim that the log does not know, which would look like that
// of a second writer.
func (u *Uploader) writeClaim(
	ctx context.Context, leader leaderIdentity, state *catalog.BucketState,
) (claim repository.Claim, err error) {
	// A claim's serial is the version of the state that announces it.
	claim = repository.Claim{Writer: leader.writerID, Serial: state.Version}
	if slices.Contains(state.Announced, claim) {
		// An earlier attempt announced the claim, but failed to upload it. Reuse it, or else a bucket that rejects
		// uploads would make the log grow with each attempt.
		err = u.syncLog()
	} else {
		claim.Serial = state.Version + 1 // the version that is about to be committed
		state.Announced = replaceWritersClaim(state.Announced, claim)
		err = u.commitBucketState(ctx, leader, state)
	}
	if err != nil {
		return claim, err
	}
	return claim, repository.WriteClaim(ctx, u.bucket(), leader.cluster, claim)
}

// replaceWritersClaim returns a copy of claims that ends with newest, and has no other claim of the same writer.
func replaceWritersClaim(claims []repository.Claim, newest repository.Claim) []repository.Claim {
	sameWriter := func(c repository.Claim) bool { return c.Writer == newest.Writer }
	return append(slices.DeleteFunc(slices.Clone(claims), sameWriter), newest)
}

// claimRenewal holds the arguments of renewClaim, which replaces the cluster's ownership marker in the bucket.
type claimRenewal struct {
	state        catalog.BucketState // the log's record of who owns the bucket, as the caller has read it
	newBucket    bool                // the cluster is adopting this bucket, so the previous claim may be absent
	newestObject repository.TieredID // the tiered object that followers must find in their buckets; may be zero
}

// renewClaim replaces the cluster's claim, the object that marks the bucket as ours. It writes a new claim, and checks
// that the bucket has no claims of others. Then it commits the new claim to the Raft log, which clears any recorded
// conflict. It returns our earlier claims that are still in the bucket.
func (u *Uploader) renewClaim(
	ctx context.Context, leader leaderIdentity, renewal claimRenewal,
) (earlier []repository.Claim, err error) {
	state := renewal.state
	claim, err := u.writeClaim(ctx, leader, &state)
	if err != nil {
		return nil, err
	}
	listing, err := u.listClaims(ctx, leader)
	if err != nil {
		return nil, err
	}
	position := slices.Index(listing.ours, claim)
	// The new claim must be listed. So must the previous one, unless the cluster is adopting this bucket.
	newClaimMissing := position < 0
	previousClaimLost := listing.currentMissing && !renewal.newBucket
	listing.currentMissing = newClaimMissing || previousClaimLost
	if err := listing.err(); err != nil {
		u.suspend(leader.term)
		return nil, err
	}
	state = catalog.BucketState{
		Version:      state.Version,
		Announced:    state.Announced,
		Current:      claim,
		Term:         leader.term,
		NewestObject: renewal.newestObject,
	}
	if err := u.commitBucketState(ctx, leader, &state); err != nil {
		return nil, err
	}
	return listing.ours[:position], nil
}

// saveConflict records in the log that a clone of this cluster writes to the same bucket, and returns the error for the
// most severe such conflict so far. It also warns the clone, by writing a claim (an ownership marker in the bucket)
// that the clone does not recognize.
func (u *Uploader) saveConflict(
	ctx context.Context, leader leaderIdentity, claims claimListing, found catalog.Conflict,
) error {
	state := u.bucketState()
	worsened := found > state.Conflict
	// One warning is enough, unless the conflict gets worse: a newer clone may recognize all our earlier claims.
	alreadyWarned := state.Conflict != catalog.NoConflict && !worsened && claims.hasOwnClaimAfter(state.Current)
	mayBeUnmounted := claims.empty() // nothing must be written to the mount point of a network share
	state.Conflict = max(state.Conflict, found)

	var err error
	switch {
	case !alreadyWarned && !mayBeUnmounted:
		pruneAnnouncedClaims(&state, claims)
		leader.writerID = u.opts.Random()          // a clone of this running machine would have our old id too
		_, err = u.writeClaim(ctx, leader, &state) // also commits state
	case worsened:
		err = u.commitBucketState(ctx, leader, &state)
	}
	// Once the conflict is in the log, it is reported even if the claim could not be written.
	if err != nil && u.bucketState().Conflict == catalog.NoConflict {
		return err
	}
	return conflictErrors[state.Conflict]
}
