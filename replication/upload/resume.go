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

// Before a new leader writes to the bucket, it checks that the bucket belongs to its own log, and finds out where the
// upload must continue.

// ErrLosesRecords is wrapped by the error of [Uploader.Claim] for a bucket that does not have all tiered records.
var ErrLosesRecords = errors.New("tiered records would be lost")

// examination is what a leader learns about the bucket before it starts uploading: who has claimed the bucket, and how
// far the backup there reaches.
type examination struct {
	tenure
	state  catalog.BucketState
	claims claimListing
	// end is the log position up to which the backup can be restored, or zero. If continues is true, the local log
	// still has that position, so the upload can carry on from there.
	end       storage.Position
	continues bool
	// superseded is true if a diverged copy of this cluster, such as a cloned disk, has uploaded to the bucket.
	superseded bool
}

// examine reads the bucket to find out who writes to it and where its backup ends. It changes nothing.
func (u *Uploader) examine(ctx context.Context) (*examination, error) {
	e := &examination{tenure: u.loadProgress().tenure}
	if err := u.confirmLeadership(ctx, e.term); err != nil {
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
	// errSuperseded means that a diverged copy of the cluster has uploaded here. That is a finding, not a failure.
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

// rivalHasUploaded reports whether a diverged copy of this cluster has uploaded data to the bucket, even though our own
// claim (ownership marker) is still there.
func (e *examination) rivalHasUploaded() bool {
	// An unknown claim has our own writer id. So this disk is an old snapshot of a server that has uploaded more since.
	sameWriter := slices.ContainsFunc(e.claims.unknown, func(c repository.Claim) bool {
		return c.Writer == e.state.Current.Writer
	})
	// Our log cannot confirm the backup's last entry, and that entry is from a later term than our last claim. So the
	// writer of the unknown claims must have uploaded it.
	laterTerm := len(e.claims.unknown) > 0 && !e.continues && e.end.Term > e.state.Term
	return sameWriter || laterTerm
}

// cluster returns the id of the node's cluster, or 0 if the node has not saved one.
func (u *Uploader) cluster() repository.Cluster {
	id, _ := core.ReadIdentity(u.o.Log.State().Data) // the core has decoded or written this state
	return repository.Cluster(id.Cluster)
}

// resume lets uploads start, after an election or a suspension. It checks that the bucket belongs to this cluster, and
// writes this leader's claim (ownership marker). If a copy of the cluster uses the bucket too, it records that conflict
// in the log. The error says why the leader must not use the bucket.
func (u *Uploader) resume(ctx context.Context) error {
	e, err := u.examine(ctx)
	if err != nil {
		return err
	}
	// A conflict that the log has recorded earlier lasts until an operator resolves it.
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

// checkNewBucket decides whether the leader may adopt a bucket that does not contain the cluster's claim (ownership
// marker). It may if the log has never used a bucket, or if the claim is in one of Config.Former. Otherwise the error
// is ErrWrongBucket.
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

// findLost returns the tiered objects that readers need but that no configured bucket has, and the total number of
// objects that readers need.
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

// takeOver makes this leader the writer of the bucket: it replaces earlier claims (ownership markers) with its own, and
// sets the log position at which the upload continues.
func (u *Uploader) takeOver(ctx context.Context, e *examination) error {
	if err := repository.Acquire(ctx, u.o.Bucket, e.cluster); err != nil {
		return err
	}
	forgetWriters(&e.state, e.claims)
	earlier, err := u.renewClaim(ctx, e.tenure, renewal{state: e.state, newBucket: !e.claims.hasCurrent})
	if err != nil {
		return err
	}
	// Without the earlier claims, a copy of this log misses its own claim and knows that it is superseded. The error is
	// ignored because a bucket that refuses deletions must still get the backup. The copy then sees a contested bucket,
	// and that the archived log is not its own.
	_ = repository.DeleteClaims(ctx, u.o.Bucket, e.cluster, earlier)
	next := e.end
	if !e.continues {
		// The backup does not connect to this log. Skip to the log's end; beginGap below requests a new base backup.
		next, err = u.o.Log.PositionAfter(u.committed())
		if err != nil {
			return err
		}
	}
	u.update(func(p *progress) {
		p.tenure = e.tenure
		p.resumed = true
		p.checkedAt = u.o.Now()
		p.listingRequests++ // the bucket may have changed while the work was suspended
		p.next, p.confirmed, p.gap = next, e.end, 0
		if !e.continues {
			p.beginGap()
		}
	})
	return nil
}

// Claim implements "cluster claim-bucket", with which an operator declares that this cluster is the bucket's rightful
// writer. It clears [ErrWrongBucket] and [ErrConflict], and deletes nothing but claims (ownership markers). It must not
// be called concurrently with Ship.
//
// The error wraps [ErrConflict] if a diverged copy of the cluster may have uploaded to the bucket, [ErrLosesRecords] if
// tiered objects are missing from all buckets and acceptLoss is false, and core.ErrNotLeader on a follower.
func (u *Uploader) Claim(ctx context.Context, acceptLoss bool) error {
	term := u.o.Node.Term()
	if term == 0 {
		return core.ErrNotLeader
	}
	if u.loadProgress().term != term {
		u.beginTerm(term)
	}
	e, err := u.examine(ctx)
	if err != nil {
		return err
	}
	// After a recorded conflict, refuse a backup that cannot be proved to be ours. The evidence against it may just be
	// gone: someone may have deleted the copy's claims, and the cleaner may have removed the entries that differed.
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

// checkNothingLost returns ErrLosesRecords if readers need a tiered object that no configured bucket has.
func (u *Uploader) checkNothingLost(ctx context.Context) error {
	lost, all, err := u.findLost(ctx)
	if err != nil || len(lost) == 0 {
		return err
	}
	return fmt.Errorf("%w: objects are missing from the bucket (%d of %d), such as %s; mount it, name the old one in --former-bucket, or add --accept-loss",
		ErrLosesRecords, len(lost), all, u.o.Node.Catalog().Objects().Describe(&lost[0]))
}

// findEnd returns the log position up to which the backup can be restored, or zero if there is none, and whether this
// node can continue archiving its log from there.
func (u *Uploader) findEnd(ctx context.Context, t tenure) (end storage.Position, continues bool, err error) {
	end, err = repository.Tail(ctx, u.o.Bucket, t.cluster)
	if err != nil {
		return end, false, err
	}
	continues, err = u.continues(ctx, t.term, end)
	if continues || err != nil {
		return end, continues, err
	}
	// Tail relies on the head object, a note of how far the backup reaches. An earlier leader may have completed a base
	// backup without updating that note, so list everything.
	return u.findEndByListing(ctx, t.term)
}

// continues reports whether this leader can continue archiving its log from end, the last position in the backup. A
// zero end means that there is no backup.
func (u *Uploader) continues(ctx context.Context, term uint64, end storage.Position) (bool, error) {
	if end.Index == 0 {
		return false, nil
	}
	if err := u.confirmLeadership(ctx, term); err != nil { // or else the end could be from a later leader
		return false, err
	}
	return u.hasPosition(end)
}

// hasPosition reports whether the local log still contains p, a position that was read from the backup. It returns
// false if that entry has been cleaned, and errSuperseded if p comes from a diverged log. The caller must have
// confirmed its leadership after reading p.
func (u *Uploader) hasPosition(p storage.Position) (bool, error) {
	s := u.bucketState()
	// In this log, s.Term and all earlier terms end before s.NextTermIndex. If p is later but has such a term, it is
	// from another log. This test works even if the cleaner has removed the entry.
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

// findEndByListing lists the whole bucket to find the log position from which archiving can continue. If the local log
// no longer has the position at which the backup ends, it returns that position (zero without a backup) and false.
func (u *Uploader) findEndByListing(
	ctx context.Context, term uint64,
) (end storage.Position, continues bool, err error) {
	c, err := repository.List(ctx, u.o.Bucket, repository.Transfer{Parallel: u.concurrent(u.o.Parallel)})
	if err != nil {
		return end, false, err
	}
	end = endOf(c)
	if continues, err = u.continues(ctx, term, end); !continues {
		return end, false, err
	}
	// A base backup may be ahead of the archived segments, which splits the backup into several restorable ranges.
	// Continue from the oldest range whose end the log still has, so that the upload joins the ranges.
	for _, r := range c.Ranges() {
		if has, _ := u.hasPosition(r.End); has {
			return r.End, true, nil
		}
	}
	return end, true, nil
}

// endOf returns the last log position that can be restored from c, or zero if there is none.
func endOf(c *repository.Contents) storage.Position {
	ranges := c.Ranges()
	if len(ranges) == 0 {
		return storage.Position{}
	}
	return ranges[len(ranges)-1].End
}
