package upload

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/storage/repository"
)

// minMajorityWait is the minimum time that the leader waits for its followers to confirm that they see its uploads,
// before it logs a warning.
const minMajorityWait = 3 * time.Second

// ErrUnconfirmed means that tiering is paused because too few followers have confirmed that they can see the leader's
// uploads in their own buckets.
var ErrUnconfirmed = errors.New("no majority of the nodes sees what the leader has uploaded, " +
	"so no records leave the disks: " +
	"the nodes see different buckets, or cannot read the bucket")

// pendingObjects holds tiered objects that are uploaded, but not yet recorded in the Raft log. Once an object is
// recorded, all nodes may delete their local copies of its batches. The leader therefore waits until a majority of the
// voters has found the newest of these objects in the bucket.
type pendingObjects struct {
	objects   []catalog.Object
	checkedAt time.Duration // when the leader last verified that the objects exist
}

// has reports whether the tiered object with this id is among these uploads.
func (r *pendingObjects) has(id repository.TieredID) bool {
	return slices.ContainsFunc(r.objects, func(o catalog.Object) bool { return o.TieredID == id })
}

// commitPendingObjects records the tiered objects that were just uploaded in the Raft log, which lets the nodes
// delete their local copies. First, a majority of the voters must confirm that they see the newest of these objects in
// the bucket. Until they have, commitPendingObjects returns false.
func (tiering *tierer) commitPendingObjects(ctx context.Context) (bool, error) {
	u := tiering.u
	objects := tiering.pending.objects
	if err := u.claims.AskFollowersToConfirm(ctx, tiering.Leader, objects[len(objects)-1].TieredID); err != nil {
		return false, err
	}
	seen, err := tiering.majoritySeesClaim(ctx)
	overdue := err != nil
	if overdue && u.opts.Now()-tiering.pending.checkedAt >= u.opts.recheckInterval() {
		// Perhaps an object has vanished. If so, checkPendingObjects has them all uploaded again.
		return false, cmp.Or(tiering.checkPendingObjects(ctx), err)
	}
	if !seen {
		return false, err
	}
	// Check that all objects are in the bucket. One may have been deleted during the wait, or written while the bucket
	// was without its volume. The claim comes first, or both would be found if the volume returned in between.
	if err := u.claims.Check(ctx, tiering.Leader); err != nil {
		return false, err
	}
	if err := tiering.checkPendingObjects(ctx); err != nil {
		return false, err
	}
	tiering.pending = pendingObjects{}
	errs := tiering.runParallel(len(objects), func(i int) error { return tiering.commitObject(ctx, objects[i]) })
	return true, cmp.Or(errs...)
}

// majoritySeesClaim reports whether a majority of the voters has found the leader's current claim (ownership marker),
// which proves that they share its bucket. It does not wait, but returns ErrUnconfirmed once the reports are overdue.
func (tiering *tierer) majoritySeesClaim(ctx context.Context) (bool, error) {
	u := tiering.u
	claim := u.bucketState().Current
	if planted.Bug("only the leader sees the bucket") { // a deliberate bug, only in test builds
		return true, nil
	}
	if u.opts.Node.MajoritySawClaim(ctx, claim.Serial) {
		tiering.bucketShared = true
		return true, nil
	}
	if tiering.awaitedClaim != claim {
		tiering.awaitedClaim, tiering.awaitedSince = claim, u.opts.Now()
	}
	if u.opts.Now()-tiering.awaitedSince > max(u.opts.interval(), minMajorityWait) {
		return false, ErrUnconfirmed
	}
	return false, nil
}

// checkPendingObjects verifies that the bucket still has the pending tiered objects: those that are uploaded, but not
// yet recorded in the log. If one is missing, it forgets them all, so that their batches are uploaded again.
func (tiering *tierer) checkPendingObjects(ctx context.Context) error {
	tiering.pending.checkedAt = tiering.u.opts.Now()
	if planted.Bug("failed object counts") { // a deliberate bug, only in test builds
		return nil
	}
	err := errors.Join(tiering.runParallel(len(tiering.pending.objects), func(i int) error {
		key := tiering.pending.objects[i].Key()
		found, err := repository.Exists(ctx, tiering.u.bucket(), key)
		if err == nil && !found {
			return fmt.Errorf("%w after its upload: %s", repository.ErrMissing, key)
		}
		return err
	})...)
	if errors.Is(err, repository.ErrMissing) {
		tiering.pending = pendingObjects{}
	}
	return err
}

// commitObject appends the log entry that adds an uploaded tiered object to the catalog. It then subtracts the object
// from its partition's backlog, which describes the batches that still wait for their upload.
func (tiering *tierer) commitObject(ctx context.Context, o catalog.Object) error {
	err := tiering.u.opts.Node.Append(ctx, core.NewControl(catalog.RecordObject(o)))
	if errors.Is(err, catalog.ErrOrphan) {
		return nil // the object is no longer needed, for example because its topic was deleted
	}
	if err != nil {
		return err
	}
	// The backlog is gone if its records have expired while the object waited.
	if waiting := tiering.backlogs[o.Partition]; waiting != nil {
		waiting.subtract(&o, tiering.u.opts.Now())
	}
	return nil
}
