package claim

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/storage/repository"
)

// Findings is what a leader learns about the bucket before it starts uploading: who has written there, and how far the
// backup reaches.
type Findings struct {
	Leader
	// BackupEnd is the log position up to which the backup can be restored, or zero. If LogHasBackupEnd is true, the
	// local log still has that position, so the upload can carry on from there.
	BackupEnd       storage.Position
	LogHasBackupEnd bool

	state  catalog.BucketState // what the log has recorded about the bucket
	claims claimListing        // the ownership markers that leaders have left in the bucket
	// superseded is true if a diverged copy of this cluster, such as a cloned disk, has uploaded to the bucket.
	superseded bool
}

// NewBucket reports whether the bucket does not have the cluster's current claim, so that it is either a new bucket or
// the wrong one.
func (e *Findings) NewBucket() bool { return !e.claims.hasCurrent }

// rivalHasUploaded reports whether a diverged copy of this cluster, such as one on a cloned disk, has uploaded to the
// bucket although our own claim is still there. A claim is a marker object with which a leader declares that it writes
// to the bucket. It is "foreign" if our log does not mention it. Either of two signs suffices.
func (e *Findings) rivalHasUploaded() bool {
	// A foreign claim has our own writer id. So this server made the claim, and its disk was then rolled back.
	sameWriter := slices.ContainsFunc(e.claims.foreign, func(c repository.Claim) bool {
		return c.Writer == e.state.Current.Writer
	})
	// Our log cannot confirm the backup's last entry, and that entry is from a later term than our last claim. So the
	// writer of the foreign claims must have uploaded it.
	laterTerm := len(e.claims.foreign) > 0 && !e.LogHasBackupEnd && e.BackupEnd.Term > e.state.Term
	return sameWriter || laterTerm
}

// backupMayBeRivals reports whether the backup in the bucket may come from a clone of this cluster.
func (e *Findings) backupMayBeRivals() bool {
	if e.superseded { // the bucket shows that a clone has uploaded to it
		return true
	}
	// The traces of a clone can vanish, for example if someone deletes its ownership markers (claims). So once the log
	// has recorded a takeover, a backup counts as ours only with proof.
	wasTakenOver := e.state.Conflict == catalog.Superseded
	hasBackup := e.BackupEnd.Index > 0
	provablyOurs := e.LogHasBackupEnd || e.claims.hasCurrent
	return wasTakenOver && hasBackup && !provablyOurs
}

// Examine reads the bucket to find out who writes to it and where its backup ends. It changes nothing.
//
// findBackupEnd returns the values of Findings.BackupEnd and Findings.LogHasBackupEnd, or [ErrBucketTakenOver] if the
// backup has diverged from the log.
func (g *Guard) Examine(
	ctx context.Context, leader Leader, findBackupEnd func(context.Context, Leader) (storage.Position, bool, error),
) (*Findings, error) {
	findings := &Findings{Leader: leader, state: g.bucketState()}
	err := repository.CheckOwner(ctx, g.bucket(), leader.Cluster)
	if err != nil {
		return nil, err
	}
	// Each leader marks the bucket with an object called a claim. A claim that our log does not know reveals another
	// writer.
	findings.claims, err = g.listClaims(ctx, leader)
	if err != nil {
		return nil, err
	}
	// A diverged copy of the cluster may have taken the bucket over. That is a finding, not an error.
	if errors.Is(findings.claims.err(), ErrBucketTakenOver) {
		findings.superseded = true
		return findings, nil
	}
	findings.BackupEnd, findings.LogHasBackupEnd, err = findBackupEnd(ctx, leader)
	backupDiverged := errors.Is(err, ErrBucketTakenOver)
	if err != nil && !backupDiverged {
		return nil, err
	}
	findings.superseded = backupDiverged || findings.rivalHasUploaded()
	return findings, nil
}

// Admit returns nil if the leader may take the bucket over, and otherwise the reason why it must not. If a copy of the
// cluster, such as a cloned disk, uses the bucket too, it records that conflict in the log.
//
// formers are the repositories that the cluster has used earlier. checkFirstBucket is called only if the log has never
// used a bucket, and can refuse this one.
func (g *Guard) Admit(
	ctx context.Context, findings *Findings, formers []bucket.Bucket, checkFirstBucket func(context.Context) error,
) error {
	const confirmedByOperator = false
	if err := g.markReplacedCluster(ctx, confirmedByOperator); err != nil {
		return err
	}
	// A conflict that the log has recorded earlier lasts until an operator resolves it.
	earlierConflict := conflictErrors[findings.state.Conflict]
	if planted.Bug("conflict forgotten") { // a deliberate bug, only in test builds
		earlierConflict = nil
	}
	switch {
	case findings.superseded:
		// A copy of the cluster has taken the bucket over.
		return g.saveConflict(ctx, findings.Leader, findings.claims, catalog.Superseded)
	case earlierConflict != nil && findings.claims.empty():
		// The bucket is empty after a conflict. Only an operator knows whether it is a new one, or just not mounted.
		return ErrUnresolved
	case earlierConflict != nil || len(findings.claims.foreign) > 0:
		// The earlier conflict persists, or the bucket has a claim that this cluster has not written.
		return g.saveConflict(ctx, findings.Leader, findings.claims, catalog.Contested)
	case findings.NewBucket():
		return g.checkNewBucket(ctx, findings, formers, checkFirstBucket)
	}
	return nil
}

// checkNewBucket decides whether the leader may adopt a bucket that does not contain the cluster's claim (ownership
// marker). It may if the log has never used a bucket. It also may if the operator is moving the cluster, so that the
// claim is in one of the previous buckets, formers. Otherwise the error is ErrWrongBucket.
func (g *Guard) checkNewBucket(
	ctx context.Context, findings *Findings, formers []bucket.Bucket, checkFirstBucket func(context.Context) error,
) error {
	if planted.Bug("empty bucket adopted") { // a deliberate bug, only in test builds
		return nil
	}
	if !findings.state.Used() {
		return checkFirstBucket(ctx)
	}
	for _, former := range formers { // the operator moves the cluster to a new prefix
		found, err := repository.Exists(ctx, former, findings.state.Current.Key(findings.Cluster))
		if found || err != nil {
			return err
		}
	}
	if configured := g.opts.FormerBuckets; len(configured) > 0 {
		return fmt.Errorf("--former-bucket %s is not the previous bucket either, so check it first: %w",
			configured[0], ErrWrongBucket)
	}
	return ErrWrongBucket
}

// Overrule replaces [Guard.Admit] when an operator declares that this cluster is the bucket's rightful writer. It
// deletes the claims of others, but returns [ErrBucketTakenOver] if the backup may be theirs. checkNewBucket is called
// only for a bucket without the cluster's claim, and can refuse it.
func (g *Guard) Overrule(ctx context.Context, findings *Findings, checkNewBucket func(context.Context) error) error {
	if findings.backupMayBeRivals() {
		return ErrBucketTakenOver
	}
	if findings.NewBucket() {
		if err := checkNewBucket(ctx); err != nil {
			return err
		}
	}
	const confirmedByOperator = true
	if err := g.markReplacedCluster(ctx, confirmedByOperator); err != nil {
		return err
	}
	return repository.DeleteClaims(ctx, g.bucket(), findings.Cluster, findings.claims.foreign)
}

// TakeOver makes the leader the writer of the bucket: it replaces earlier claims with its own, which clears any
// recorded conflict. [Guard.Admit] or [Guard.Overrule] must have accepted the findings.
func (g *Guard) TakeOver(ctx context.Context, findings *Findings) error {
	pruneAnnouncedClaims(&findings.state, findings.claims)
	renewal := claimRenewal{state: findings.state, newBucket: findings.NewBucket()}
	earlier, err := g.renewClaim(ctx, findings.Leader, renewal)
	if err != nil {
		return err
	}
	// Delete our earlier claims. If a clone of this cluster starts later, it finds its claim gone, and knows that it
	// must not upload. Ignore the error, because a bucket that refuses deletions must still get the backup. The clone
	// then notices our new claim instead, and that the uploaded log differs from its own.
	_ = repository.DeleteClaims(ctx, g.bucket(), findings.Cluster, earlier)
	return nil
}
