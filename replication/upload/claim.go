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

// A leader uses a bucket only while it has the log's current claim, and no claim of another history: see docs/internals/claims.md.

const (
	// rememberedWriters is the number of recent leaders whose claims may still arrive in the bucket, because their requests were delayed.
	rememberedWriters = 32
	// maxOldClaims is the number of outdated claims that a leader collects before it deletes them with one request.
	maxOldClaims = 32
	// checkIntervals is the time between two checks of the claims in an idle cluster, as a multiple of Config.Interval.
	checkIntervals = 4
)

var (
	// ErrWrongBucket says that the bucket does not have the log's current claim. It ends by itself when the claim is back.
	ErrWrongBucket = errors.New("it is not the bucket that this cluster has used, or the nodes see different buckets: check that it is mounted, " +
		`and the same on all nodes; to move to it, name the old one in --former-bucket; if the old one is lost, run "zue-client cluster claim-bucket"`)
	// ErrConflict is wrapped by the errors for a bucket that another history of the cluster uses. It lasts until [Uploader.Claim].
	ErrConflict = errors.New("conflict")

	errContested = fmt.Errorf("%w: two servers use this prefix, because a copy of a data directory was started with the same --bucket; nothing is deleted: "+
		`stop the other server or give it a new prefix, and then run "zue-client cluster claim-bucket" on this one`, ErrConflict)
	errSuperseded = fmt.Errorf("%w: two servers use this prefix, or this disk was rolled back: the bucket has another history of this cluster, "+
		"with records and changes of users that this server may not have; nothing is deleted: "+
		`to keep the bucket's history, stop this server, and use the other one or "zue-server restore"; to keep this server's history, `+
		`restart it with a new prefix in --bucket and this one in --former-bucket, and run "zue-client cluster claim-bucket"`, ErrConflict)
	errUnresolved = fmt.Errorf("%w: two servers have used the previous prefix, and this one is empty: "+
		`if it is the new prefix, run "zue-client cluster claim-bucket"; otherwise mount the bucket`, ErrConflict)

	// conflictErrors has the error for each catalog.Conflict.
	conflictErrors = []error{catalog.NoConflict: nil, catalog.Contested: errContested, catalog.Superseded: errSuperseded}
)

// tenure identifies one term of a leader.
type tenure struct {
	term    uint64 // 0: the node does not lead
	writer  uint64 // the random id in its claims
	cluster repository.Cluster
}

// claimListing compares the claims in the bucket with the log.
type claimListing struct {
	known, unknown []repository.Claim
	// missing says that the log has a current claim, which the bucket does not have.
	missing bool
	// hasCurrent says that the bucket has the log's current claim. Both fields are false if the log has never used a bucket.
	hasCurrent bool
}

// empty reports whether the bucket has no claims. It may then be a mount point, where nothing may be written.
func (l *claimListing) empty() bool { return len(l.known)+len(l.unknown) == 0 }

// err returns nil if the bucket belongs to this history, or to none.
func (l *claimListing) err() error {
	switch {
	case len(l.unknown) > 0 && l.hasCurrent:
		return errContested
	case len(l.unknown) > 0:
		return errSuperseded
	case l.missing:
		return ErrWrongBucket
	}
	return nil
}

func (u *Uploader) bucketState() catalog.BucketState { return u.o.Node.Catalog().BucketState() }

// listClaims lists the claims. If the result has an error, the node still led afterwards, so a later leader is not the reason.
func (u *Uploader) listClaims(ctx context.Context, t tenure) (claimListing, error) {
	before := u.bucketState()
	claims, err := repository.ListClaims(ctx, u.o.Bucket, t.cluster)
	if err != nil {
		return claimListing{}, err
	}
	after := u.bucketState() // another goroutine may have renewed the claim during the request
	var l claimListing
	for _, claim := range claims {
		if !after.Knows(claim) {
			l.unknown = append(l.unknown, claim)
			continue
		}
		l.known = append(l.known, claim)
		if before.Current.Serial <= claim.Serial && claim.Serial <= after.Current.Serial {
			l.hasCurrent = true
		}
	}
	l.missing = before.Used() && !l.hasCurrent
	if planted.Bug("unknown claim ignored") {
		l.unknown = nil
	}
	if l.err() != nil {
		return l, u.confirm(ctx, t.term)
	}
	return l, nil
}

// checkClaims returns an error unless the bucket still belongs to this history. After a refusal, all work stops until Ship resumes it.
func (u *Uploader) checkClaims(ctx context.Context, t tenure) error {
	l, err := u.listClaims(ctx, t)
	if err != nil {
		return err
	}
	if planted.Bug("bucket checked only at the election") {
		return nil
	}
	// The caller's work may have begun before a conflict was committed, and an operator may have deleted the unknown claims since.
	if err := cmp.Or(l.err(), conflictErrors[u.bucketState().Conflict]); err != nil {
		u.suspend(t.term)
		return err
	}
	u.inTerm(t.term, func(p *progress) { p.checkedAt = u.o.Now() })
	return nil
}

// checkCurrentClaim is a cheaper checkClaims. It notices another bucket, and a history that has taken over this one, but not a contest.
func (u *Uploader) checkCurrentClaim(ctx context.Context, t tenure) error {
	found, err := repository.Exists(ctx, u.o.Bucket, u.bucketState().Current.Key(t.cluster))
	if found || err != nil {
		return err
	}
	return u.checkClaims(ctx, t)
}

// suspend stops the work of a term, and makes Ship examine the bucket as after an election.
func (u *Uploader) suspend(term uint64) {
	u.inTerm(term, func(p *progress) { p.resumed = false })
}

// commitState durably replaces the bucket state with s, which is a changed copy of its last version.
func (u *Uploader) commitState(ctx context.Context, t tenure, s *catalog.BucketState) error {
	s.Version++
	if err := u.o.Node.Append(ctx, core.NewControl(catalog.SetBucketState(*s, t.term))); err != nil {
		return fmt.Errorf("append the claim of the bucket to the log: %w", err)
	}
	return u.sync()
}

// forgetWriters removes the old writers from s, except those with claims in a listing.
func forgetWriters(s *catalog.BucketState, l claimListing) {
	var kept []repository.Claim
	for i, last := range s.Announced {
		recent := len(s.Announced)-i <= rememberedWriters
		listed := slices.ContainsFunc(l.known, func(c repository.Claim) bool { return c.Writer == last.Writer })
		if recent || listed || last.Writer == s.Current.Writer {
			kept = append(kept, last)
		}
	}
	s.Announced = kept
}

// writeClaim commits s with the announcement of a new claim, and then writes the claim.
func (u *Uploader) writeClaim(ctx context.Context, t tenure, s *catalog.BucketState) (repository.Claim, error) {
	claim := repository.Claim{Writer: t.writer, Serial: s.Version}
	if slices.Contains(s.Announced, claim) { // the last attempt has failed; a bucket that refuses uploads must not make the log grow
		if err := u.sync(); err != nil {
			return claim, err
		}
		return claim, repository.WriteClaim(ctx, u.o.Bucket, t.cluster, claim)
	}
	claim.Serial++
	others := slices.DeleteFunc(slices.Clone(s.Announced), func(c repository.Claim) bool { return c.Writer == t.writer })
	s.Announced = append(others, claim)
	if err := u.commitState(ctx, t, s); err != nil {
		return claim, err
	}
	return claim, repository.WriteClaim(ctx, u.o.Bucket, t.cluster, claim)
}

// renewal describes a new current claim.
type renewal struct {
	state     catalog.BucketState // the last version, on which the caller has based its decision
	newBucket bool                // the bucket need not have the claim that is current so far
	newest    repository.TieredID // that the followers must find; may be zero
}

// renewClaim writes a claim, and makes it the current one, which ends a conflict. It returns the earlier claims in the bucket.
func (u *Uploader) renewClaim(ctx context.Context, t tenure, r renewal) (earlier []repository.Claim, err error) {
	s := r.state
	claim, err := u.writeClaim(ctx, t, &s)
	if err != nil {
		return nil, err
	}
	l, err := u.listClaims(ctx, t)
	if err != nil {
		return nil, err
	}
	position := slices.Index(l.known, claim)
	l.missing = position < 0 || l.missing && !r.newBucket
	if err := l.err(); err != nil {
		u.suspend(t.term)
		return nil, err
	}
	s = catalog.BucketState{Version: s.Version, Announced: s.Announced, Current: claim, Term: t.term, NewestObject: r.newest}
	if err := u.commitState(ctx, t, &s); err != nil {
		return nil, err
	}
	return l.known[:position], nil
}

// saveConflict commits a conflict, and makes sure that the other history finds a claim that it does not know.
// It returns the error for the worst conflict so far.
func (u *Uploader) saveConflict(ctx context.Context, t tenure, l claimListing, found catalog.Conflict) error {
	s := u.bucketState()
	saved := s.Conflict
	s.Conflict = max(saved, found)
	// If the conflict has got worse, the other history may know all our claims, because this disk was copied during claim-bucket.
	unchanged := saved != catalog.NoConflict && saved == s.Conflict
	contesting := unchanged && slices.ContainsFunc(l.known, func(c repository.Claim) bool { return c.Serial > s.Current.Serial })
	var err error
	switch {
	case !l.empty() && !contesting:
		forgetWriters(&s, l)
		t.writer = u.o.Random() // the clone of a running machine knows this leader's id
		_, err = u.writeClaim(ctx, t, &s)
	case s.Conflict != saved:
		err = u.commitState(ctx, t, &s)
	}
	if err != nil && u.bucketState().Conflict == catalog.NoConflict {
		return err
	}
	return conflictErrors[s.Conflict]
}
