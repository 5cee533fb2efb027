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
		"the backup has diverged from this server's log, and may contain records and permission changes that "+
		"this server is missing; uploads and deletions are paused; "+
		`to keep the backup's data, stop this server, and use the other server or "zue-server restore"; `+
		"to keep this server's data, restart it with a new prefix in --bucket and the current prefix in "+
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
func (u *Uploader) bucketState() catalog.BucketState { return u.o.Node.Catalog().BucketState() }

// listClaims lists the claims (ownership markers) in the bucket and compares them with the log. If they indicate a
// conflict or a wrong bucket, it confirms that this node is still the leader, because a legitimate successor's claims
// would look the same.
func (u *Uploader) listClaims(ctx context.Context, t leaderIdentity) (claimListing, error) {
	before := u.bucketState()
	claims, err := repository.ListClaims(ctx, u.o.Bucket, t.cluster)
	if err != nil {
		return claimListing{}, err
	}
	after := u.bucketState() // another goroutine may have renewed the claim during the request
	var l claimListing
	for _, claim := range claims {
		if !after.Knows(claim) {
			l.foreign = append(l.foreign, claim)
			continue
		}
		l.ours = append(l.ours, claim)
		// Accept any claim that was the current one at some time during the request.
		if before.Current.Serial <= claim.Serial && claim.Serial <= after.Current.Serial {
			l.hasCurrent = true
		}
	}
	l.currentMissing = before.Used() && !l.hasCurrent
	if planted.Bug("unknown claim ignored") { // a deliberate bug, only in test builds
		l.foreign = nil
	}
	if l.err() != nil {
		return l, u.confirmLeadership(ctx, t.term)
	}
	return l, nil
}

// checkClaims verifies that this is the right bucket, and that no clone of the cluster writes to it. To do so, it lists
// the claims: the marker objects that each leader writes to its bucket. If the check fails, it returns an error and
// suspends all work in the leader's term t, until [Uploader.Ship] has examined the bucket again.
func (u *Uploader) checkClaims(ctx context.Context, t leaderIdentity) error {
	l, err := u.listClaims(ctx, t)
	if err != nil {
		return err
	}
	if planted.Bug("bucket checked only at the election") {
		return nil
	}
	// A clean listing is not enough. While the caller was working, the log may have recorded a conflict with a clone,
	// and an operator may then have deleted the clone's claims. So check the log too.
	if err := cmp.Or(l.err(), conflictErrors[u.bucketState().Conflict]); err != nil {
		u.suspend(t.term)
		return err
	}
	u.updateInTerm(t.term, func(p *progress) { p.ownerCheckedAt = u.o.Now() })
	return nil
}

// checkCurrentClaim verifies that our own claim (ownership marker) is still in the bucket, which is cheaper than
// listing all claims. It detects a wrong bucket and a takeover by a copy of the cluster, but not a copy that has only
// added its claim next to ours.
func (u *Uploader) checkCurrentClaim(ctx context.Context, t leaderIdentity) error {
	found, err := repository.Exists(ctx, u.o.Bucket, u.bucketState().Current.Key(t.cluster))
	if found || err != nil {
		return err
	}
	return u.checkClaims(ctx, t)
}

// suspend pauses all uploads and deletions, unless the given Raft term is already over. They continue when
// [Uploader.Ship] has verified again that the bucket belongs to this cluster.
func (u *Uploader) suspend(term uint64) {
	u.updateInTerm(term, func(p *progress) { p.ownsBucket = false })
}

// commitBucketState durably commits s, the record of who owns the bucket, to the Raft log. s must be a modified copy of
// the latest such record. commitBucketState increments its version. It fails unless this node still leads in the term
// t.term.
func (u *Uploader) commitBucketState(ctx context.Context, t leaderIdentity, s *catalog.BucketState) error {
	s.Version++
	if err := u.o.Node.Append(ctx, core.NewControl(catalog.SetBucketState(*s, t.term))); err != nil {
		return fmt.Errorf("append the claim of the bucket to the log: %w", err)
	}
	return u.syncLog()
}

// pruneAnnouncedClaims keeps s.Announced from growing forever. Each leader that uploads (a writer) puts marker objects,
// called claims, into the bucket. s.Announced has each writer's last claim, so that the cluster can tell its own claims
// from a stranger's. A writer stays in the list if it is recent, still has a claim in the bucket (l), or made the
// current one.
func pruneAnnouncedClaims(s *catalog.BucketState, l claimListing) {
	var kept []repository.Claim
	for i, last := range s.Announced {
		recent := len(s.Announced)-i <= rememberedWriters
		listed := slices.ContainsFunc(l.ours, func(c repository.Claim) bool { return c.Writer == last.Writer })
		if recent || listed || last.Writer == s.Current.Writer {
			kept = append(kept, last)
		}
	}
	s.Announced = kept
}

// writeClaim writes a new claim, an object that marks the bucket as this leader's. First it announces the claim: it
// adds it to s.Announced, and commits s to the log. In the opposite order, a crash could leave a claim that the log
// does not know, which would look like that of a second writer.
func (u *Uploader) writeClaim(ctx context.Context, t leaderIdentity, s *catalog.BucketState) (repository.Claim, error) {
	// A claim's serial is the version of the state that announces it.
	claim := repository.Claim{Writer: t.writerID, Serial: s.Version}
	// If an earlier attempt announced this claim but failed to upload it, retry only the upload. Otherwise a bucket
	// that rejects uploads would make the log grow with each attempt.
	if slices.Contains(s.Announced, claim) {
		if err := u.syncLog(); err != nil {
			return claim, err
		}
		return claim, repository.WriteClaim(ctx, u.o.Bucket, t.cluster, claim)
	}
	// commitBucketState will increment s.Version, so increment the serial to match. The new claim replaces this
	// writer's earlier ones in s.Announced.
	claim.Serial++
	others := slices.DeleteFunc(slices.Clone(s.Announced), func(c repository.Claim) bool {
		return c.Writer == t.writerID
	})
	s.Announced = append(others, claim)
	if err := u.commitBucketState(ctx, t, s); err != nil {
		return claim, err
	}
	return claim, repository.WriteClaim(ctx, u.o.Bucket, t.cluster, claim)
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
func (u *Uploader) renewClaim(ctx context.Context, t leaderIdentity, r claimRenewal) (earlier []repository.Claim, err error) {
	s := r.state
	claim, err := u.writeClaim(ctx, t, &s)
	if err != nil {
		return nil, err
	}
	l, err := u.listClaims(ctx, t)
	if err != nil {
		return nil, err
	}
	position := slices.Index(l.ours, claim)
	// The new claim must be listed. So must the previous one, unless the cluster is adopting this bucket.
	l.currentMissing = position < 0 || l.currentMissing && !r.newBucket
	if err := l.err(); err != nil {
		u.suspend(t.term)
		return nil, err
	}
	s = catalog.BucketState{
		Version:      s.Version,
		Announced:    s.Announced,
		Current:      claim,
		Term:         t.term,
		NewestObject: r.newestObject,
	}
	if err := u.commitBucketState(ctx, t, &s); err != nil {
		return nil, err
	}
	return l.ours[:position], nil
}

// saveConflict is called when a clone of this cluster turns out to write to the same bucket. It records that conflict
// in the log, and returns the error for the most severe conflict so far.
//
// Each leader writes empty marker objects, called claims, to the bucket, and detects a clone by a claim that it does
// not recognize. So saveConflict also writes a new claim, to make the clone notice the conflict too. t has this
// leader's term and the id in its claims, and l lists the claims in the bucket.
func (u *Uploader) saveConflict(ctx context.Context, t leaderIdentity, l claimListing, found catalog.Conflict) error {
	s := u.bucketState()
	saved := s.Conflict
	s.Conflict = max(saved, found)
	// Write a new claim, unless the bucket already has one that we wrote for this same conflict. If the conflict has
	// got worse, write another: a clone that was made while an operator ran claim-bucket may recognize all our earlier
	// claims. An empty bucket gets no claim, because it may be a network share that is not mounted.
	unchanged := saved != catalog.NoConflict && saved == s.Conflict
	afterCurrent := func(c repository.Claim) bool { return c.Serial > s.Current.Serial }
	alreadyClaimed := unchanged && slices.ContainsFunc(l.ours, afterCurrent)
	var err error
	switch {
	case !l.empty() && !alreadyClaimed:
		pruneAnnouncedClaims(&s, l) // drops old leaders from s, to bound its size
		t.writerID = u.o.Random()   // a clone of this running machine would have our old id too
		_, err = u.writeClaim(ctx, t, &s)
	case s.Conflict != saved:
		err = u.commitBucketState(ctx, t, &s)
	}
	// Once the conflict is in the log, it is reported even if the claim could not be written.
	if err != nil && u.bucketState().Conflict == catalog.NoConflict {
		return err
	}
	return conflictErrors[s.Conflict]
}
