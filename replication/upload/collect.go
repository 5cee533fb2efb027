package upload

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"math"
	"slices"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/claim"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/storage/repository"
)

// After each periodic listing of the bucket, the leader compares the tiered objects there with its catalog. It deletes
// the garbage, and reports absent objects or copies them from a former bucket.

// reconcileObjects compares the tiered objects in the bucket with the catalog. It deletes those that no reader or
// restore needs, and notes the needed ones that are missing. It runs once after each periodic listing of the bucket,
// and again when a missing object has reappeared or is no longer needed.
func (tiering *tierer) reconcileObjects(ctx context.Context, p progress) error {
	u := tiering.u
	hasNewListing := tiering.reconciledListing != p.listingCount
	if !hasNewListing && !tiering.missingHasChanged(ctx) {
		return nil
	}
	// Only objects that were uploaded before the backup's restore window may be deleted.
	listed, oldEnough, err := repository.ListTieredBefore(ctx, u.bucket(), p.window.earliestTime)
	if err != nil {
		return err
	}
	tiering.damagedKeys, err = repository.ListDamageMarkers(ctx, u.bucket())
	if err != nil {
		return err
	}
	if err := u.claims.Check(ctx, p.Leader); err != nil {
		return err
	}
	if err := tiering.findAbsent(listed); err != nil {
		return err
	}
	tiering.findAbsentForRestores(listed, p.oldestBackupEndIndex)
	if planted.Bug("unknown object deleted at once") { // a deliberate bug, only in test builds
		oldEnough = slices.SortedFunc(maps.Keys(listed), repository.TieredID.Compare)
	}
	if err := tiering.collectGarbage(ctx, p, listed, oldEnough); err != nil {
		return err
	}
	tiering.reconciledListing = p.listingCount
	return nil
}

// collectGarbage deletes the tiered objects that neither readers nor restores need. First it commits a log entry that
// removes them from the catalog, the cluster's metadata. Then it deletes each candidate that is not in the catalog.
//
// The candidates are the objects in the bucket that are older than the backup's retention. The entry never removes a
// younger one.
func (tiering *tierer) collectGarbage(
	ctx context.Context, p progress, listed repository.TieredSizes, candidates []repository.TieredID,
) error {
	metadata := tiering.u.opts.Node.Catalog()
	earliestRestorableIndex := p.window.earliestIndex
	// Spare the objects that may still be added to the catalog: a later leader's, and our own pending uploads.
	candidates = slices.DeleteFunc(candidates, func(id repository.TieredID) bool {
		return id.Term > tiering.Term || tiering.pending.has(id)
	})
	// Append no entry if there is nothing to delete.
	const anyIndex = 0 // it does not matter how much of the log the catalog has applied
	orphans, err := metadata.Objects().Unknown(candidates, anyIndex)
	if err != nil {
		return err
	}
	if len(orphans) == 0 && !metadata.Objects().NeedsGarbageCollection(earliestRestorableIndex) {
		return nil
	}
	entry := core.NewControl(catalog.CollectGarbage(earliestRestorableIndex))
	if err := tiering.u.opts.Node.Append(ctx, entry); err != nil {
		return err
	}
	// An earlier request to add a candidate to the catalog cannot take effect after this entry. So the candidates that
	// the catalog does not list now are safe to delete.
	orphans, err = metadata.Objects().Unknown(candidates, entry.Index)
	if err != nil {
		return err
	}
	return tiering.deleteObjects(ctx, p.Leader, listed, orphans)
}

// deleteObjects deletes tiered objects after verifying that this cluster is still the bucket's only writer.
func (tiering *tierer) deleteObjects(
	ctx context.Context, leader claim.Leader, listed repository.TieredSizes, ids []repository.TieredID,
) error {
	u := tiering.u
	if len(ids) == 0 {
		return nil
	}
	if err := u.claims.Check(ctx, leader); err != nil {
		return err
	}
	if err := repository.DeleteTiered(ctx, u.bucket(), ids); err != nil {
		return err
	}
	for _, id := range ids {
		u.storedBytes.Add(-listed[id])
	}
	return nil
}

// findAbsent finds the tiered objects that readers need, but that are damaged or not in the bucket's listing. If
// --former-bucket names a bucket that the cluster used earlier, it queues them to be copied from there. Otherwise it
// reports them as missing.
func (tiering *tierer) findAbsent(listed repository.TieredSizes) error {
	all, err := tiering.u.opts.Node.Catalog().Objects().AllLive()
	if err != nil {
		return err
	}
	tiering.listed = true
	tiering.toCopy, tiering.missing = nil, nil
	for _, objects := range all {
		for _, o := range objects {
			err := cmp.Or(listed.Check(&o.Tiered), tiering.damagedKeys.Check(o.Key()))
			if err != nil && len(tiering.u.buckets().FormerBuckets) > 0 {
				tiering.toCopy = append(tiering.toCopy, o)
			} else if err != nil {
				tiering.noteMissing(&o, err)
			}
		}
	}
	return nil
}

// findAbsentForRestores completes the backup after a move to a new bucket. A restore to an earlier time needs tiered
// objects that have expired since. Those that are not listed in the new bucket are queued to be copied from a former
// one. oldestBackupEnd is the entry index at which the oldest base backup ends.
func (tiering *tierer) findAbsentForRestores(listed repository.TieredSizes, oldestBackupEnd uint64) {
	if len(tiering.u.buckets().FormerBuckets) == 0 {
		return
	}
	if oldestBackupEnd == 0 {
		oldestBackupEnd = math.MaxUint64 // without a backup, no expired object is needed
	}
	for _, o := range tiering.u.opts.Node.Catalog().Objects().ExpiredAfter(oldestBackupEnd) {
		if listed.Check(&o.Tiered) != nil {
			tiering.toCopy = append(tiering.toCopy, o)
		}
	}
}

// missingObject is a tiered object that readers need, but that is missing or damaged in every configured bucket.
type missingObject struct {
	catalog.Object
	err error
}

// isLive reports whether a tiered object still has readable records: its partition exists, and the object ends after
// the log start offset.
func (tiering *tierer) isLive(o *catalog.Object) bool {
	_, start, exists := tiering.u.opts.Node.Catalog().Policy(o.Partition)
	return exists && start < o.End
}

// missingHasChanged reports whether the warning about missing tiered objects may be out of date, so that the bucket
// should be listed again early. It tests only the first missing object. That may have expired, or have reappeared, for
// example because the operator has mounted its bucket.
func (tiering *tierer) missingHasChanged(ctx context.Context) bool {
	u := tiering.u
	if len(tiering.missing) == 0 || u.opts.Now()-tiering.missingCheckedAt < u.opts.recheckInterval() {
		return false
	}
	tiering.missingCheckedAt = u.opts.Now()
	first := &tiering.missing[0]
	if !tiering.isLive(&first.Object) {
		return true
	}
	// An error can be ignored, because a later call checks again.
	found, _ := repository.Exists(ctx, repository.WithFallbacks(u.buckets().Buckets()...), first.Key())
	// A damaged object has existed all along, so finding it is no change.
	return found && errors.Is(first.err, repository.ErrMissing)
}

// noteMissing records that a tiered object is missing or damaged, so that the node's status reports it. It ignores
// objects whose records have expired. Only the first missing object is logged.
func (tiering *tierer) noteMissing(o *catalog.Object, err error) {
	u := tiering.u
	if !tiering.isLive(o) {
		return
	}
	err = fmt.Errorf("%s: %w", u.opts.Node.Catalog().Objects().Describe(o), err)
	if len(tiering.missing) == 0 {
		u.opts.Logger.Error("tiered records are missing from the bucket", "bucket", u.bucket().String(), "err", err)
	}
	tiering.missing = append(tiering.missing, missingObject{*o, err})
}

// copyFromFormerBuckets copies up to Options.Parallel tiered objects from the cluster's former buckets to the current
// one, and reports whether there is more to do.
func (tiering *tierer) copyFromFormerBuckets(ctx context.Context) (bool, error) {
	u := tiering.u
	if len(tiering.toCopy) == 0 {
		return false, nil
	}
	// The operator will delete the former bucket afterwards, so first make sure that the other nodes can read the new
	// one. A majority must have found the leader's claim there, which is the object that marks the bucket as ours.
	if !tiering.bucketShared {
		return tiering.majoritySeesClaim(ctx)
	}
	if err := u.claims.CheckStillClaimed(ctx, tiering.Leader); err != nil {
		return false, err
	}
	next := tiering.toCopy[:min(len(tiering.toCopy), u.opts.Parallel)]
	errs := tiering.runParallel(len(next), func(i int) error { return tiering.copyObject(ctx, &next[i].Tiered) })
	// Look for the claim again, and then for the copies: the bucket may have been without its volume for a while.
	if err := u.claims.CheckStillClaimed(ctx, tiering.Leader); err != nil {
		return false, err
	}
	tiering.toCopy = tiering.toCopy[len(next):]
	var failed error
	for i, err := range errs {
		if err == nil {
			err = tiering.checkCopied(ctx, next[i].Key())
		}
		if errors.Is(err, repository.ErrMissing) || errors.Is(err, repository.ErrDamaged) {
			tiering.noteMissing(&next[i], err)
		} else if err != nil {
			// The error may be temporary, so queue the object again.
			tiering.toCopy = append(tiering.toCopy, next[i])
			failed = err
		}
	}
	return len(tiering.toCopy) > 0, failed
}

// checkCopied returns an error if the bucket does not have an object that was just copied to it.
func (tiering *tierer) checkCopied(ctx context.Context, key string) error {
	found, err := repository.Exists(ctx, tiering.u.bucket(), key)
	if err == nil && !found {
		return fmt.Errorf("%s has vanished from the bucket after it was copied", key)
	}
	return err
}

// copyObject copies a tiered object to the current bucket from one that the cluster used earlier, for example before a
// restore.
func (tiering *tierer) copyObject(ctx context.Context, o *repository.Tiered) error {
	u := tiering.u
	pace := func(bytes int) { u.opts.Tier.Pace(ctx, bytes) }
	former := repository.WithFallbacks(u.buckets().FormerBuckets...)
	if err := repository.CopyTiered(ctx, former, u.bucket(), o, u.transferOptions(1, pace)); err != nil {
		return err
	}
	if tiering.damagedKeys[o.Key()] {
		// The copy has replaced a damaged object, whose size is counted already. Clear the object's damage marker.
		return repository.SetDamageMarker(ctx, u.bucket(), o.Key(), false)
	}
	u.storedBytes.Add(o.Size)
	return nil
}
