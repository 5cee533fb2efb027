package upload

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/claim"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/repository"
)

// Before a new leader writes to the bucket, it checks that the bucket belongs to its own log, and finds out where the
// upload must continue.

// ErrLosesRecords is wrapped by the error of [Uploader.Claim] for a bucket that does not have all tiered records.
var ErrLosesRecords = errors.New("tiered records would be lost")

// bucketFindings is what a leader learns about the bucket before it starts uploading.
type bucketFindings struct {
	*claim.Findings
	// previousEnd is how far this leader believed the backup to reach before it examined the bucket.
	previousEnd storage.Position
}

// examineBucket reads the bucket to find out who writes to it and where its backup ends. It changes nothing.
func (s *shipper) examineBucket(ctx context.Context) (*bucketFindings, error) {
	u := s.u
	p := u.loadProgress()
	if err := u.claims.ConfirmLeadership(ctx, p.Term); err != nil {
		return nil, err
	}
	p.Cluster = u.cluster()
	if p.Cluster == 0 || !u.opts.Node.Catalog().FullyLoaded() {
		return nil, core.ErrNotLeader // the node has not saved its state or loaded its catalog yet
	}
	findings, err := u.claims.Examine(ctx, p.Leader, u.FindBackupEnd)
	if err != nil {
		return nil, err
	}
	return &bucketFindings{Findings: findings, previousEnd: p.restorableEnd}, nil
}

// cluster returns the id of the node's cluster, or 0 if the node has not saved one.
func (u *Uploader) cluster() repository.Cluster {
	id, _ := core.ReadIdentity(u.opts.Log.State().Data) // the core has decoded or written this state
	return repository.Cluster(id.Cluster)
}

// acquireBucket prepares the leader to upload to the bucket, after an election or a pause. Each leader marks the bucket
// with a small object, its claim, which it also records in the log. acquireBucket compares the claims in the bucket
// with those in the log, and then writes its own. If a copy of the cluster, such as a cloned disk, uses the bucket too,
// it records that conflict in the log instead. The error says why the leader must not use the bucket.
func (s *shipper) acquireBucket(ctx context.Context) error {
	u := s.u
	findings, err := s.examineBucket(ctx)
	if err != nil {
		return err
	}
	if err := u.claims.Admit(ctx, findings.Findings, u.buckets().FormerBuckets, u.checkFirstBucket); err != nil {
		return err
	}
	return s.takeOver(ctx, findings)
}

// checkFirstBucket checks the bucket of a log that records no claim, because it is new or restored. A restored log may
// refer to tiered objects. If none of them can be found, this is the wrong bucket.
func (u *Uploader) checkFirstBucket(ctx context.Context) error {
	lost, all, err := u.findAllLost(ctx)
	if err == nil && all > 0 && len(lost) == all {
		return claim.ErrWrongBucket
	}
	return err
}

// findAllLost describes the tiered objects and the bundles that readers need but that no configured bucket has, and
// returns how many it has looked for.
func (u *Uploader) findAllLost(ctx context.Context) (lost []string, all int, err error) {
	objects, allObjects, err := u.findLost(ctx)
	if err != nil {
		return nil, 0, err
	}
	for i := range objects {
		lost = append(lost, u.opts.Node.Catalog().Objects().Describe(&objects[i]))
	}
	bundles, allBundles, err := findLostBundles(ctx, u.opts.Node, repository.WithFallbacks(u.buckets().Buckets()...))
	for _, missing := range bundles {
		lost = append(lost, missing.Error())
	}
	return lost, allObjects + allBundles, err
}

// findLost returns the tiered objects that readers need but that no configured bucket has, and the total number of
// objects that readers need.
func (u *Uploader) findLost(ctx context.Context) (lost catalog.Objects, all int, err error) {
	live, err := u.opts.Node.Catalog().Objects().AllLive()
	if err != nil {
		return nil, 0, err
	}
	lost = slices.Concat(live...)
	all = len(lost)
	for _, b := range u.buckets().Buckets() {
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
func (s *shipper) takeOver(ctx context.Context, findings *bucketFindings) error {
	u := s.u
	if err := repository.Acquire(ctx, u.bucket(), findings.Cluster); err != nil {
		return err
	}
	// This comes before the claim, because after a crash, only a missing claim shows that the bucket is a new one.
	if err := u.restartGenerations(ctx, findings.Term, findings.NewBucket()); err != nil {
		return err
	}
	if err := u.claims.TakeOver(ctx, findings.Findings); err != nil {
		return err
	}
	next, err := s.resumePosition(findings)
	if err != nil {
		return err
	}
	u.updateProgress(func(p *progress) {
		p.Leader = findings.Leader
		p.ownsBucket = true
		p.ownerCheckedAt = u.opts.Now()
		p.listingRequests++ // the bucket may have changed while the work was suspended
		if p.restorableEnd != findings.previousEnd && !findings.NewBucket() {
			// A base backup from before the suspension has completed since the bucket was examined. So the findings
			// are outdated, and the leader's own record of its progress is right.
			return
		}
		p.uploadedEnd = next
		p.restorableEnd = findings.BackupEnd
		p.openGapID = noGap
		if !findings.LogHasBackupEnd {
			p.beginGap() // the upload does not connect to an existing backup, so a new base backup is needed
		}
	})
	return nil
}

// resumePosition returns the log position at which archiving continues, given what the leader has found in the bucket.
func (s *shipper) resumePosition(found *bucketFindings) (storage.Position, error) {
	u := s.u
	if found.LogHasBackupEnd {
		return found.BackupEnd, nil
	}
	// If this leader was already archiving to the same bucket before a pause, it continues where it stopped. A base
	// backup may be about to complete, and skipping ahead would leave a gap after it.
	stoppedAt := u.loadProgress().uploadedEnd
	wasArchiving := stoppedAt.Index > 0
	sameBucket := !found.NewBucket()
	if wasArchiving && sameBucket {
		return stoppedAt, nil
	}
	// No backup connects to this log, so a new base backup must cover everything that is committed so far.
	return u.opts.Log.PositionAfter(u.committedIndex())
}

// Claim implements "cluster claim-bucket", with which an operator declares that this cluster is the bucket's rightful
// writer. It clears [claim.ErrWrongBucket] and [claim.ErrConflict], and deletes nothing but claims (ownership markers).
// It must not be called concurrently with Ship.
//
// The error wraps [claim.ErrConflict] if a diverged copy of the cluster may have uploaded to the bucket,
// [ErrLosesRecords] if tiered objects are missing from all buckets and acceptLoss is false, and core.ErrNotLeader on a
// follower.
func (u *Uploader) Claim(ctx context.Context, acceptLoss bool) error {
	term := u.opts.Node.Term()
	if term == notLeading {
		return core.ErrNotLeader
	}
	if u.loadProgress().Term != term {
		u.beginTerm(term)
	}
	findings, err := u.shipper.examineBucket(ctx)
	if err != nil {
		return err
	}
	checkNewBucket := func(ctx context.Context) error {
		if acceptLoss {
			return nil
		}
		return u.checkNothingLost(ctx)
	}
	if err := u.claims.Overrule(ctx, findings.Findings, checkNewBucket); err != nil {
		return err
	}
	if err := u.shipper.takeOver(ctx, findings); err != nil {
		return err
	}
	// Restart the upload of log entries, and clear its last error.
	u.shipper = shipper{u: u}
	u.recordResult(ctx, shipping, nil)
	return nil
}

// checkNothingLost returns ErrLosesRecords if readers need a tiered object that no configured bucket has.
func (u *Uploader) checkNothingLost(ctx context.Context) error {
	lost, all, err := u.findAllLost(ctx)
	if err != nil || len(lost) == 0 {
		return err
	}
	return fmt.Errorf("%w: objects are missing from the bucket (%d of %d), such as %s; "+
		"mount it, name the old one in --former-bucket, or add --accept-loss",
		ErrLosesRecords, len(lost), all, lost[0])
}

// FindBackupEnd returns the log position up to which the backup can be restored, or zero if there is none, and whether
// this node can continue archiving its log from there.
func (u *Uploader) FindBackupEnd(
	ctx context.Context, leader claim.Leader,
) (end storage.Position, continues bool, err error) {
	end, err = repository.FindRestorableEnd(ctx, u.bucket(), leader.Cluster)
	if err != nil {
		return end, false, err
	}
	continues, err = u.canContinueFrom(ctx, leader.Term, end)
	if continues || err != nil {
		return end, continues, err
	}
	// FindRestorableEnd is a quick lookup that starts from a small object in which leaders note how far the backup
	// reaches. The note is stale if an earlier leader stopped between finishing a base backup and updating it. So
	// before giving up, list the whole bucket.
	return u.findEndByListing(ctx, leader.Term)
}

// canContinueFrom reports whether this leader can continue archiving its log from end, the last position in the backup.
// A zero end means that there is no backup.
func (u *Uploader) canContinueFrom(ctx context.Context, term uint64, end storage.Position) (bool, error) {
	if end.Index == 0 {
		return false, nil
	}
	// If this node had been deposed, end could come from a later leader, and the local log would seem to have diverged.
	if err := u.claims.ConfirmLeadership(ctx, term); err != nil {
		return false, err
	}
	return u.logHasPosition(end)
}

// logHasPosition reports whether the local log still contains p, a position that was read from the backup. It returns
// false if that entry has been cleaned, and claim.ErrBucketTakenOver if p comes from a diverged log. The caller must
// have confirmed its leadership after reading p.
func (u *Uploader) logHasPosition(p storage.Position) (bool, error) {
	if outlastsItsTerm(p, u.bucketState()) || p.Index > u.committedIndex() {
		return false, claim.ErrBucketTakenOver
	}
	own, err := u.opts.Log.PositionAfter(p.Index)
	switch {
	case errors.Is(err, storage.ErrNoEntry):
		return false, nil
	case err != nil:
		return false, err
	case own != p:
		return false, claim.ErrBucketTakenOver
	}
	return true, nil
}

// outlastsItsTerm reports whether p must come from a diverged log, because its Raft term ended earlier in ours. For
// example, if our term 5 ended before entry 100, we never had an entry 120 of term 5 or lower. state records where one
// term has ended, so the test works even if the cleaner has removed the entries.
func outlastsItsTerm(p storage.Position, state catalog.BucketState) bool {
	termHasEnded := state.NextTermIndex > 0
	return termHasEnded && p.Term <= state.Term && p.Index >= state.NextTermIndex
}

// findEndByListing lists the whole bucket to find the log position from which archiving can continue. If the local log
// no longer has the position at which the backup ends, it returns that position (zero without a backup) and false.
func (u *Uploader) findEndByListing(
	ctx context.Context, term uint64,
) (end storage.Position, continues bool, err error) {
	listing, err := repository.List(ctx, u.bucket(), repository.Transfer{Parallel: u.parallelism(u.opts.Parallel)})
	if err != nil {
		return end, false, err
	}
	end = restorableEndOf(listing)
	if continues, err = u.canContinueFrom(ctx, term, end); !continues {
		return end, false, err
	}
	// The backup can have holes. Say the uploaded log ends at entry 100, and a full copy was taken at entry 150. No
	// point between them can be restored. If the local log still has entry 100, continue there to fill the hole.
	for _, r := range listing.Ranges() {
		if has, _ := u.logHasPosition(r.End); has {
			return r.End, true, nil
		}
	}
	return end, true, nil
}

// restorableEndOf returns the last log position that can be restored from c, or zero if there is none.
func restorableEndOf(c *repository.Contents) storage.Position {
	ranges := c.Ranges()
	if len(ranges) == 0 {
		return storage.Position{}
	}
	return ranges[len(ranges)-1].End
}
