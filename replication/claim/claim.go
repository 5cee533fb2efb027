// Package claim decides who may write to a bucket.
//
// A claim is an empty object that a leader writes to the bucket after announcing its name in the log. If the log's
// current claim is absent, this is the wrong bucket. If the bucket has a claim that the log never announced, another
// history of the cluster, such as a copied data directory, writes there too. In both cases the leader stops using the
// bucket. It also stops if the bucket has the mark of a promoted standby. See docs/internals/claims.md.
//
// A new leader calls [Guard.Examine], then [Guard.Admit] or, for an operator, [Guard.Overrule], and then
// [Guard.TakeOver]. From then on, it calls [Guard.Check] or [Guard.CheckStillClaimed] before it relies on the bucket.
package claim

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/storage/repository"
)

const (
	// rememberedWriters is the number of recent leaders whose ids the log keeps, so that it still recognizes a claim
	// (ownership marker) that a delayed request writes to the bucket.
	rememberedWriters = 32
	// maxOldClaims is the number of outdated claims (ownership markers) that may accumulate in the bucket before the
	// leader deletes them with one request.
	maxOldClaims = 32
)

var (
	// ErrWrongBucket means that the bucket does not contain the claim (ownership marker) that the cluster wrote last,
	// for example because a network share is not mounted. Uploads resume by themselves when the claim is back.
	ErrWrongBucket = errors.New("this is not the bucket that the cluster used before, " +
		"or the nodes see different buckets: check that it is mounted, and the same on all nodes; " +
		"to move to this bucket, name the old one in --former-bucket; " +
		`if the old bucket is lost, run "zue-client cluster claim-bucket"`)
	// ErrConflict means that a diverged copy of this cluster, such as a cloned data directory, uses the same bucket.
	// Uploads stop until an operator resolves the conflict with [Guard.Overrule].
	ErrConflict = errors.New("conflict")

	// ErrBucketAlsoClaimed is the milder conflict: a copy of this cluster has put its ownership marker next to ours,
	// but has uploaded no data. The backup is still ours, so this cluster can keep the bucket prefix.
	ErrBucketAlsoClaimed = fmt.Errorf("%w: two servers use this prefix, "+
		"because a copy of a data directory was started with the same --bucket; uploads and deletions are paused; "+
		`stop the other server or give it a new prefix, and then run "zue-client cluster claim-bucket" on this one`,
		ErrConflict)
	// ErrBucketTakenOver is the worse conflict: a copy of this cluster has replaced our ownership marker, or has
	// uploaded its own log. The backup now belongs to that copy, so this cluster needs a new bucket prefix.
	ErrBucketTakenOver = fmt.Errorf("%w: two servers use this prefix, or this disk was rolled back: "+
		"the backup has diverged from this server's log; "+
		`to keep the backup's data, stop this server, and use the other server or "zue-server restore"; `+
		"to keep this server's, restart it with a new prefix in --bucket and the current one in "+
		`--former-bucket, and run "zue-client cluster claim-bucket"`, ErrConflict)
	// ErrUnresolved means that the log has recorded a conflict, and the bucket now has no claims at all. Only the
	// operator knows whether it is a new prefix or an unmounted share.
	ErrUnresolved = fmt.Errorf("%w: the bucket is empty, and an earlier conflict with another server is unresolved: "+
		`if you have switched to a new prefix, run "zue-client cluster claim-bucket"; otherwise mount the bucket`, ErrConflict)

	// conflictErrors maps each catalog.Conflict to the error that reports it.
	conflictErrors = []error{
		catalog.NoConflict: nil,
		catalog.Contested:  ErrBucketAlsoClaimed,
		catalog.Superseded: ErrBucketTakenOver,
	}
)

// Leader identifies this node as the writer of the bucket during one term as leader.
type Leader struct {
	Term     uint64 // 0: the node does not lead
	WriterID uint64 // a random id, which appears in the claims (ownership markers) that it writes to the bucket
	Cluster  repository.Cluster
}

// Node has the methods of replication.Node that a [Guard] needs.
type Node interface {
	// Term returns the current term if the node is the leader, and otherwise 0.
	Term() uint64
	ReadIndex(ctx context.Context) (uint64, error)
	Catalog() *catalog.Reader
	Append(ctx context.Context, a *core.Append) error
}

// Options configure a [Guard]. All but FormerBuckets and Replaced are required.
type Options struct {
	// Bucket and FormerBuckets are the buckets as the operator has configured them: see [RepositoryOf].
	Bucket        bucket.Bucket
	FormerBuckets []bucket.Bucket
	Node          Node
	// SyncLog makes the committed entries durable.
	SyncLog func() error
	// Random returns a new writer id.
	Random func() uint64
	// Verified is called when a listing has shown that the bucket still belongs to the leader of term.
	Verified func(term uint64)
	// Suspend is called when the leader of term must stop using the bucket, until it has taken it over again.
	Suspend func(term uint64)
	// Replaced is called whenever the bucket shows that a promoted standby has replaced this cluster.
	Replaced func(catalog.Promotion)
}

// Guard writes and checks the claims of one node. All its state is in the log and in the bucket, so its methods may be
// called concurrently.
type Guard struct{ opts Options }

// New returns a guard.
func New(o Options) *Guard { return &Guard{opts: o} }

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
		return ErrBucketAlsoClaimed
	case len(l.foreign) > 0:
		// A copy of this cluster has claimed the bucket, and our claim is not there.
		return ErrBucketTakenOver
	case l.currentMissing:
		return ErrWrongBucket
	}
	return nil
}

// bucketState returns what the log records about the ownership of the bucket.
func (g *Guard) bucketState() catalog.BucketState { return g.opts.Node.Catalog().BucketState() }

// bucket returns the repository of the node's cluster.
func (g *Guard) bucket() bucket.Bucket {
	return RepositoryOf(g.opts.Bucket, g.opts.Node.Catalog().Cluster())
}

// Conflict returns the error for the conflict that the log has recorded, or nil.
func (g *Guard) Conflict() error { return conflictErrors[g.bucketState().Conflict] }

// ConfirmLeadership uses a Raft read index to verify that the node was the leader of term at some time during the call.
// Its log then contains all entries that were committed before the call.
func (g *Guard) ConfirmLeadership(ctx context.Context, term uint64) error {
	if _, err := g.opts.Node.ReadIndex(ctx); err != nil {
		return fmt.Errorf("%w: %w", core.ErrNotLeader, err)
	}
	if g.opts.Node.Term() != term {
		return core.ErrNotLeader
	}
	return nil
}

// listClaims lists the claims (ownership markers) in the bucket and compares them with the log. If they indicate a
// conflict or a wrong bucket, it confirms that this node is still the leader, because a legitimate successor's claims
// would look the same.
func (g *Guard) listClaims(ctx context.Context, leader Leader) (claimListing, error) {
	if err := g.CheckNotReplaced(ctx, leader.Cluster); err != nil {
		if errors.Is(err, ErrConflict) {
			g.opts.Suspend(leader.Term)
		}
		return claimListing{}, err
	}
	before := g.bucketState()
	claims, err := repository.ListClaims(ctx, g.bucket(), leader.Cluster)
	if err != nil {
		return claimListing{}, err
	}
	after := g.bucketState() // another goroutine may have renewed the claim during the request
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
		return listing, g.ConfirmLeadership(ctx, leader.Term)
	}
	return listing, nil
}

// Check verifies that this is the right bucket, and that no clone of the cluster writes to it. To do so, it lists the
// claims: the marker objects that each leader writes to its bucket. If the check fails, it returns an error and calls
// Options.Suspend.
func (g *Guard) Check(ctx context.Context, leader Leader) error {
	listing, err := g.listClaims(ctx, leader)
	if err != nil {
		return err
	}
	if planted.Bug("bucket checked only at the election") {
		return nil
	}
	// A clean listing is not enough. While the caller was working, the log may have recorded a conflict with a clone,
	// and an operator may then have deleted the clone's claims. So check the log too.
	if err := cmp.Or(listing.err(), g.Conflict()); err != nil {
		g.opts.Suspend(leader.Term)
		return err
	}
	g.opts.Verified(leader.Term)
	return nil
}

// CheckStillClaimed verifies that our own claim (ownership marker) is still in the bucket, which is cheaper than
// listing all claims. It detects a wrong bucket and a takeover by a copy of the cluster, but not a copy that has only
// added its claim next to ours.
func (g *Guard) CheckStillClaimed(ctx context.Context, leader Leader) error {
	found, err := repository.Exists(ctx, g.bucket(), g.bucketState().Current.Key(leader.Cluster))
	if found || err != nil {
		return err
	}
	return g.Check(ctx, leader)
}

// commitBucketState durably commits a new version of the record of who owns the bucket to the Raft log. state must be a
// modified copy of the latest version. It fails if the leader's term is over.
func (g *Guard) commitBucketState(ctx context.Context, leader Leader, state *catalog.BucketState) error {
	state.Version++
	if err := g.opts.Node.Append(ctx, core.NewControl(catalog.SetBucketState(*state, leader.Term))); err != nil {
		return fmt.Errorf("append the claim of the bucket to the log: %w", err)
	}
	return g.opts.SyncLog()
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
func (g *Guard) writeClaim(
	ctx context.Context, leader Leader, state *catalog.BucketState,
) (claim repository.Claim, err error) {
	// A claim's serial is the version of the state that announces it.
	claim = repository.Claim{Writer: leader.WriterID, Serial: state.Version}
	if slices.Contains(state.Announced, claim) {
		// An earlier attempt announced the claim, but failed to upload it. Reuse it, or else a bucket that rejects
		// uploads would make the log grow with each attempt.
		err = g.opts.SyncLog()
	} else {
		claim.Serial = state.Version + 1 // the version that is about to be committed
		state.Announced = replaceWritersClaim(state.Announced, claim)
		err = g.commitBucketState(ctx, leader, state)
	}
	if err != nil {
		return claim, err
	}
	return claim, repository.WriteClaim(ctx, g.bucket(), leader.Cluster, claim)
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
func (g *Guard) renewClaim(
	ctx context.Context, leader Leader, renewal claimRenewal,
) (earlier []repository.Claim, err error) {
	state := renewal.state
	claim, err := g.writeClaim(ctx, leader, &state)
	if err != nil {
		return nil, err
	}
	listing, err := g.listClaims(ctx, leader)
	if err != nil {
		return nil, err
	}
	position := slices.Index(listing.ours, claim)
	// The new claim must be listed. So must the previous one, unless the cluster is adopting this bucket.
	newClaimMissing := position < 0
	previousClaimLost := listing.currentMissing && !renewal.newBucket
	listing.currentMissing = newClaimMissing || previousClaimLost
	if err := listing.err(); err != nil {
		g.opts.Suspend(leader.Term)
		return nil, err
	}
	state = catalog.BucketState{
		Version:      state.Version,
		Announced:    state.Announced,
		Current:      claim,
		Term:         leader.Term,
		NewestObject: renewal.newestObject,
	}
	if err := g.commitBucketState(ctx, leader, &state); err != nil {
		return nil, err
	}
	return listing.ours[:position], nil
}

// AskFollowersToConfirm asks the followers to check that they can see the newest uploaded object, before any node
// deletes its local copy of the records. The request travels in a new claim: a marker of ownership that the leader
// writes to the bucket and records in the log. It does nothing if the current claim already names the object.
func (g *Guard) AskFollowersToConfirm(ctx context.Context, leader Leader, newest repository.TieredID) error {
	state := g.bucketState()
	if state.Conflict != catalog.NoConflict { // renewing the claim would clear the conflict
		return conflictErrors[state.Conflict]
	}
	if state.NewestObject == newest {
		return nil
	}
	// Look for other writers first. A clone of this running machine would write the very same claim, so the two could
	// not be told apart afterwards.
	if err := g.Check(ctx, leader); err != nil {
		return err
	}
	earlier, err := g.renewClaim(ctx, leader, claimRenewal{state: state, newestObject: newest})
	if len(earlier) > maxOldClaims {
		// Delete the outdated claims, except the last one, which concurrent checks may still look for.
		// An error is harmless, because the next renewal tries again.
		_ = repository.DeleteClaims(ctx, g.bucket(), leader.Cluster, earlier[:len(earlier)-1])
	}
	return err
}

// saveConflict records in the log that a clone of this cluster writes to the same bucket, and returns the error for the
// most severe such conflict so far. It also warns the clone, by writing a claim (an ownership marker in the bucket)
// that the clone does not recognize.
func (g *Guard) saveConflict(
	ctx context.Context, leader Leader, claims claimListing, found catalog.Conflict,
) error {
	state := g.bucketState()
	worsened := found > state.Conflict
	// One warning is enough, unless the conflict gets worse: a newer clone may recognize all our earlier claims.
	alreadyWarned := state.Conflict != catalog.NoConflict && !worsened && claims.hasOwnClaimAfter(state.Current)
	mayBeUnmounted := claims.empty() // nothing must be written to the mount point of a network share
	state.Conflict = max(state.Conflict, found)

	var err error
	switch {
	case !alreadyWarned && !mayBeUnmounted:
		pruneAnnouncedClaims(&state, claims)
		leader.WriterID = g.opts.Random()          // a clone of this running machine would have our old id too
		_, err = g.writeClaim(ctx, leader, &state) // also commits state
	case worsened:
		err = g.commitBucketState(ctx, leader, &state)
	}
	// Once the conflict is in the log, it is reported even if the claim could not be written.
	if err != nil && g.bucketState().Conflict == catalog.NoConflict {
		return err
	}
	return conflictErrors[state.Conflict]
}
