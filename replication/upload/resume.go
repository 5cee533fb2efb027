package upload

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/repository"
)

// A new leader examines the bucket before it writes to it: whether the bucket belongs to its history, and where the upload must continue.

// ErrLosesRecords is wrapped by the error of [Uploader.Claim] for a bucket that does not have all tiered records.
var ErrLosesRecords = errors.New("tiered records would be lost")

// examination is what a leader has found out about the bucket.
type examination struct {
	tenure
	state  catalog.BucketState
	claims claimListing
	// end is the position up to which the bucket can restore, or zero. continues says that the log can be uploaded from there on.
	end       storage.Position
	continues bool
	// superseded says that the bucket has entries or claims of another history that has uploaded to it.
	superseded bool
}

// examine reads the bucket, and changes nothing.
func (u *Uploader) examine(ctx context.Context) (*examination, error) {
	e := &examination{tenure: u.load().tenure}
	if err := u.confirm(ctx, e.term); err != nil {
		return nil, err
	}
	e.cluster = u.cluster()
	if e.cluster == 0 || !u.o.Node.Catalog().Complete() {
		return nil, core.ErrNotLeader // the node has not saved its state or loaded its catalog yet
	}
	e.state = u.bucketState()
	err := repository.CheckOwner(ctx, u.o.Bucket, e.cluster)
	if err != nil {
		return nil, err
	}
	e.claims, err = u.listClaims(ctx, e.tenure)
	if err != nil {
		return nil, err
	}
	err = e.claims.err()
	if !errors.Is(err, errSuperseded) {
		e.end, e.continues, err = u.findEnd(ctx, e.tenure)
	}
	if err != nil && !errors.Is(err, errSuperseded) {
		return nil, err
	}
	e.superseded = err != nil || e.rivalHasUploaded()
	return e, nil
}

// rivalHasUploaded reports whether the writer of an unknown claim has used the bucket, although it has left the current claim there.
func (e *examination) rivalHasUploaded() bool {
	// An unknown claim with this log's writer id means that the log is a snapshot of a server that has tiered more records since.
	sameWriter := slices.ContainsFunc(e.claims.unknown, func(c repository.Claim) bool { return c.Writer == e.state.Current.Writer })
	// The log cannot compare the archive's end, and no leader of this history has had the bucket in that term.
	laterTerm := len(e.claims.unknown) > 0 && !e.continues && e.end.Term > e.state.Term
	return sameWriter || laterTerm
}

// cluster returns the id of the node's cluster, or 0 if the node has not saved one.
func (u *Uploader) cluster() repository.Cluster {
	id, _ := core.ReadIdentity(u.o.Log.State().Data) // the core has decoded or written this state
	return repository.Cluster(id.Cluster)
}

// resume lets the work of this term begin, or returns the reason why the leader must not use the bucket.
func (u *Uploader) resume(ctx context.Context) error {
	e, err := u.examine(ctx)
	if err != nil {
		return err
	}
	saved := conflictErrors[e.state.Conflict]
	if planted.Bug("conflict forgotten") {
		saved = nil
	}
	switch {
	case e.superseded:
		return u.saveConflict(ctx, e.tenure, e.claims, catalog.Superseded)
	case saved != nil && e.claims.empty():
		return errUnresolved
	case saved != nil || len(e.claims.unknown) > 0:
		return u.saveConflict(ctx, e.tenure, e.claims, catalog.Contested)
	case !e.claims.hasCurrent:
		if err := u.checkNewBucket(ctx, e); err != nil {
			return err
		}
	}
	return u.takeOver(ctx, e)
}

// checkNewBucket returns an error unless the leader may claim a bucket that does not have the current claim.
func (u *Uploader) checkNewBucket(ctx context.Context, e *examination) error {
	if planted.Bug("empty bucket adopted") {
		return nil
	}
	if !e.state.Used() { // a restored log has no claim, but its objects show that it has had a bucket
		lost, all, err := u.findLost(ctx)
		if err == nil && all > 0 && len(lost) == all {
			return ErrWrongBucket
		}
		return err
	}
	for _, former := range u.o.Former { // the operator moves the cluster to a new prefix
		found, err := repository.Exists(ctx, former, e.state.Current.Key(e.cluster))
		if found || err != nil {
			return err
		}
	}
	return ErrWrongBucket
}

// findLost returns the live objects that neither the bucket nor a former one has, and the number of all live objects.
func (u *Uploader) findLost(ctx context.Context) (lost catalog.Objects, all int, err error) {
	live, err := u.o.Node.Catalog().Objects().AllLive()
	if err != nil {
		return nil, 0, err
	}
	lost = slices.Concat(live...)
	all = len(lost)
	for _, b := range u.o.Buckets() {
		if len(lost) == 0 {
			break
		}
		listed, err := repository.ListTiered(ctx, b)
		if err != nil {
			return nil, 0, err
		}
		lost = slices.DeleteFunc(lost, func(o catalog.Object) bool { return listed.Check(&o.Tiered) == nil })
	}
	return lost, all, nil
}

// takeOver writes this leader's claim, and lets the work of its term begin.
func (u *Uploader) takeOver(ctx context.Context, e *examination) error {
	if err := repository.Acquire(ctx, u.o.Bucket, e.cluster); err != nil {
		return err
	}
	forgetWriters(&e.state, e.claims)
	earlier, err := u.renewClaim(ctx, e.tenure, renewal{state: e.state, newBucket: !e.claims.hasCurrent})
	if err != nil {
		return err
	}
	// A copy of this log then misses its claim, and knows that it is superseded. A bucket that refuses deletions must still get the
	// backup; the copy then sees a contest, and that the archived log is not its own.
	_ = repository.DeleteClaims(ctx, u.o.Bucket, e.cluster, earlier)
	next := e.end
	if !e.continues {
		next, err = u.o.Log.PositionAfter(u.committed())
		if err != nil {
			return err
		}
	}
	u.update(func(p *progress) {
		p.tenure = e.tenure
		p.resumed = true
		p.checkedAt = u.o.Now()
		p.wantedSurveys++ // the bucket may have changed while the work was suspended
		p.next, p.confirmed, p.gap = next, e.end, 0
		if !e.continues {
			p.beginGap()
		}
	})
	return nil
}

// Claim is the operator's decision that the bucket belongs to this history. It ends [ErrWrongBucket] and [ErrConflict], and deletes nothing
// but claims. It must not be called concurrently with Ship.
//
// The error wraps [ErrConflict] if another history may have uploaded to the bucket, and [ErrLosesRecords] if tiered objects are in no
// bucket and acceptLoss is false. It wraps core.ErrNotLeader unless the node leads.
func (u *Uploader) Claim(ctx context.Context, acceptLoss bool) error {
	term := u.o.Node.Term()
	if term == 0 {
		return core.ErrNotLeader
	}
	if u.load().term != term {
		u.begin(term)
	}
	e, err := u.examine(ctx)
	if err != nil {
		return err
	}
	// Someone may have deleted the claims, and the log may have cleaned the entries that showed the difference.
	unrecognized := e.end.Index > 0 && !e.continues && !e.claims.hasCurrent
	if e.superseded || unrecognized && e.state.Conflict == catalog.Superseded {
		return errSuperseded
	}
	if !acceptLoss && !e.claims.hasCurrent {
		if err := u.checkNothingLost(ctx); err != nil {
			return err
		}
	}
	if err := repository.DeleteClaims(ctx, u.o.Bucket, e.cluster, e.claims.unknown); err != nil {
		return err
	}
	if err := u.takeOver(ctx, e); err != nil {
		return err
	}
	u.shipper = shipper{}
	u.report(ctx, shipping, nil)
	return nil
}

func (u *Uploader) checkNothingLost(ctx context.Context) error {
	lost, all, err := u.findLost(ctx)
	if err != nil || len(lost) == 0 {
		return err
	}
	return fmt.Errorf("%w: objects are missing from the bucket (%d of %d), such as %s; mount it, name the old one in --former-bucket, or add --accept-loss",
		ErrLosesRecords, len(lost), all, u.o.Node.Catalog().Objects().Describe(&lost[0]))
}

// findEnd returns the position up to which the bucket can restore, or zero, and whether pieces can follow it.
func (u *Uploader) findEnd(ctx context.Context, t tenure) (end storage.Position, continues bool, err error) {
	end, err = repository.Tail(ctx, u.o.Bucket, t.cluster)
	if err != nil {
		return end, false, err
	}
	continues, err = u.continues(ctx, t.term, end)
	if continues || err != nil {
		return end, continues, err
	}
	return u.surveyEnd(ctx, t.term) // an earlier leader may have completed a base, but not the head
}

// continues reports whether pieces can follow the end of the bucket, which is zero if it has none.
func (u *Uploader) continues(ctx context.Context, term uint64, end storage.Position) (bool, error) {
	if end.Index == 0 {
		return false, nil
	}
	if err := u.confirm(ctx, term); err != nil { // or else the end could be from a later leader
		return false, err
	}
	return u.has(end)
}

// has reports whether the log can continue after a position of the bucket. The node must have confirmed that it leads since it read the
// position. The error is errSuperseded if the log has never had the position.
func (u *Uploader) has(p storage.Position) (bool, error) {
	s := u.bucketState()
	// This comparison still works after the log has cleaned the entry.
	outlastsTerm := p.Term <= s.Term && s.NextTermIndex > 0 && p.Index >= s.NextTermIndex
	if outlastsTerm || p.Index > u.committed() {
		return false, errSuperseded
	}
	own, err := u.o.Log.PositionAfter(p.Index)
	switch {
	case errors.Is(err, storage.ErrNoEntry):
		return false, nil
	case err != nil:
		return false, err
	case own != p:
		return false, errSuperseded
	}
	return true, nil
}

// surveyEnd returns the end of the oldest range that pieces can follow, because a base may be ahead of the pieces. If they cannot
// follow the newest range, it returns the end of that range, or the zero place.
func (u *Uploader) surveyEnd(ctx context.Context, term uint64) (end storage.Position, continues bool, err error) {
	c, err := repository.List(ctx, u.o.Bucket, repository.Transfer{Parallel: u.concurrent(u.o.Parallel)})
	if err != nil {
		return end, false, err
	}
	end = endOf(c)
	if continues, err = u.continues(ctx, term, end); !continues {
		return end, false, err
	}
	for _, r := range c.Ranges() {
		if has, _ := u.has(r.End); has {
			return r.End, true, nil
		}
	}
	return end, true, nil
}

func endOf(c *repository.Contents) storage.Position {
	ranges := c.Ranges()
	if len(ranges) == 0 {
		return storage.Position{}
	}
	return ranges[len(ranges)-1].End
}
