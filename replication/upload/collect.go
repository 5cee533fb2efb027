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
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/storage/repository"
)

// After each periodic listing of the bucket, the leader compares the tiered objects there with its catalog. It deletes
// the garbage, and reports absent objects or copies them from a former bucket.

// reconcileObjects compares the tiered objects in the bucket with the catalog. It deletes those that no reader or
// restore needs, and notes the needed ones that are missing. It runs once after each periodic listing of the bucket,
// and again when a missing object has reappeared or is no longer needed.
func (u *Uploader) reconcileObjects(ctx context.Context, p progress) error {
	t := &u.tierer
	// p.listingCount counts the listings, so an equal count means that there is no new one.
	if t.reconciledListing == p.listingCount && !u.missingHasChanged(ctx) {
		return nil
	}
	// old are the objects that were uploaded before the earliest time to which the backup must stay restorable.
	listed, old, err := repository.ListTieredBefore(ctx, u.o.Bucket, p.window.earliestTime)
	if err != nil {
		return err
	}
	t.damagedKeys, err = repository.ListDamageMarkers(ctx, u.o.Bucket)
	if err != nil {
		return err
	}
	// Before deleting anything, make sure that this cluster still owns the bucket.
	if err := u.checkClaims(ctx, p.leaderIdentity); err != nil {
		return err
	}
	if err := u.findAbsent(listed); err != nil {
		return err
	}
	u.findAbsentForRestores(listed, p.oldestBackupEndIndex)
	if planted.Bug("unknown object deleted at once") { // a deliberate bug, only in test builds
		old = slices.SortedFunc(maps.Keys(listed), repository.TieredID.Compare)
	}
	if err := u.collectGarbage(ctx, p, listed, old); err != nil {
		return err
	}
	t.reconciledListing = p.listingCount
	return nil
}

// collectGarbage deletes the tiered objects that neither readers nor restores need. First it commits a log entry that
// removes them from the catalog (the cluster's metadata). Then it deletes each of the candidates that is not in the
// catalog.
//
// The candidates are the objects that are older than the backup's retention, Config.BackupRetention. The entry never
// removes a younger object, because it only removes objects from before a base backup of at least that age. listed has
// the sizes of the objects in the bucket.
func (u *Uploader) collectGarbage(
	ctx context.Context, p progress, listed repository.TieredSizes, candidates []repository.TieredID,
) error {
	t, topics := &u.tierer, u.o.Node.Catalog()
	// Spare the objects that may still be added to the catalog: a later leader's, and our own pending uploads.
	candidates = slices.DeleteFunc(candidates, func(id repository.TieredID) bool {
		return id.Term > t.term || t.pending.has(id)
	})
	// Append no entry if there is nothing to do: the catalog lists every candidate, and needs all objects that it
	// lists. p.window.earliestIndex is the earliest entry index to which a restore can go back.
	unknown, err := topics.Objects().Unknown(candidates, 0)
	if err != nil {
		return err
	}
	if len(unknown) == 0 && !topics.Objects().NeedsGarbageCollection(p.window.earliestIndex) {
		return nil
	}
	// The entry is also a barrier. An earlier request to add a candidate to the catalog may still be in flight, but it
	// cannot take effect after this entry. A candidate that the catalog then does not list is safe to delete.
	entry := core.NewControl(catalog.CollectGarbage(p.window.earliestIndex))
	if err := u.o.Node.Append(ctx, entry); err != nil {
		return err
	}
	unknown, err = topics.Objects().Unknown(candidates, entry.Index)
	if err != nil {
		return err
	}
	return u.deleteObjects(ctx, p.leaderIdentity, listed, unknown)
}

// deleteObjects deletes tiered objects after verifying that this cluster is still the bucket's only writer.
func (u *Uploader) deleteObjects(
	ctx context.Context, t leaderIdentity, listed repository.TieredSizes, ids []repository.TieredID,
) error {
	if len(ids) == 0 {
		return nil
	}
	if err := u.checkClaims(ctx, t); err != nil {
		return err
	}
	if err := repository.DeleteTiered(ctx, u.o.Bucket, ids); err != nil {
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
func (u *Uploader) findAbsent(listed repository.TieredSizes) error {
	t := &u.tierer
	all, err := u.o.Node.Catalog().Objects().AllLive()
	if err != nil {
		return err
	}
	t.listed, t.toCopy, t.missing = true, nil, nil
	for _, objects := range all {
		for _, o := range objects {
			err := cmp.Or(listed.Check(&o.Tiered), t.damagedKeys.Check(o.Key()))
			if err != nil && len(u.o.FormerBuckets) > 0 {
				t.toCopy = append(t.toCopy, o)
			} else if err != nil {
				u.noteMissing(&o, err)
			}
		}
	}
	return nil
}

// findAbsentForRestores finds tiered objects that have expired, but that a restore to an earlier time still needs. If
// listed, the contents of the current bucket, lacks one, it is queued to be copied from a former bucket of the cluster.
//
// oldestBackupEnd is the entry index at which the oldest base backup ends. If it is 0, there is no backup, so nothing
// is queued.
func (u *Uploader) findAbsentForRestores(listed repository.TieredSizes, oldestBackupEnd uint64) {
	if len(u.o.FormerBuckets) == 0 {
		return
	}
	for _, o := range u.o.Node.Catalog().Objects().ExpiredAfter(cmp.Or(oldestBackupEnd, math.MaxUint64)) {
		if listed.Check(&o.Tiered) != nil {
			u.tierer.toCopy = append(u.tierer.toCopy, o)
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
func (u *Uploader) isLive(o *catalog.Object) bool {
	_, start, exists := u.o.Node.Catalog().Policy(o.Partition)
	return exists && start < o.End
}

// missingHasChanged reports whether the warning about missing tiered objects may be out of date, so that the bucket
// should be listed again early. It tests only the first missing object. That may have expired, or have reappeared, for
// example because the operator has mounted its bucket. It tests at most once in checkIntervals*Interval.
func (u *Uploader) missingHasChanged(ctx context.Context) bool {
	t := &u.tierer
	if len(t.missing) == 0 || u.o.Now()-t.missingCheckedAt < checkIntervals*u.o.Interval {
		return false
	}
	t.missingCheckedAt = u.o.Now()
	first := &t.missing[0]
	if !u.isLive(&first.Object) {
		return true
	}
	// An error can be ignored, because a later call checks again.
	found, _ := repository.Exists(ctx, repository.WithFallbacks(u.o.Buckets()...), first.Key())
	// A damaged object has existed all along, so finding it is no change.
	return found && errors.Is(first.err, repository.ErrMissing)
}

// noteMissing records that a tiered object is missing or damaged, so that the node's status reports it. It ignores
// objects whose records have expired. Only the first missing object is logged.
func (u *Uploader) noteMissing(o *catalog.Object, err error) {
	if !u.isLive(o) {
		return
	}
	err = fmt.Errorf("%s: %w", u.o.Node.Catalog().Objects().Describe(o), err)
	if len(u.tierer.missing) == 0 {
		u.o.Logger.Error("tiered records are missing from the bucket", "bucket", u.o.Bucket.String(), "err", err)
	}
	u.tierer.missing = append(u.tierer.missing, missingObject{*o, err})
}

// copyFromFormerBuckets copies up to Options.Parallel tiered objects from the cluster's former buckets to the current
// one, and reports whether there is more to do.
func (u *Uploader) copyFromFormerBuckets(ctx context.Context) (bool, error) {
	t := &u.tierer
	if len(t.toCopy) == 0 {
		return false, nil
	}
	// The operator will delete the former bucket afterwards, so first make sure that the other nodes can read the new
	// one. A majority must have found the leader's claim there, which is the object that marks the bucket as ours.
	if !t.bucketShared {
		return u.majoritySeesClaim(ctx)
	}
	if err := u.checkCurrentClaim(ctx, t.leaderIdentity); err != nil {
		return false, err
	}
	next := t.toCopy[:min(len(t.toCopy), u.o.Parallel)]
	errs := u.runParallel(len(next), func(i int) error { return u.copyObject(ctx, &next[i].Tiered) })
	// Check the claim again: if the bucket is a network share, it may have been unmounted during the copying.
	if err := u.checkCurrentClaim(ctx, t.leaderIdentity); err != nil {
		return false, err
	}
	t.toCopy = t.toCopy[len(next):]
	var failed error
	for i, err := range errs {
		if errors.Is(err, repository.ErrMissing) || errors.Is(err, repository.ErrDamaged) {
			u.noteMissing(&next[i], err)
		} else if err != nil {
			// The error may be temporary, so queue the object again.
			t.toCopy, failed = append(t.toCopy, next[i]), err
		}
	}
	return len(t.toCopy) > 0, failed
}

// copyObject copies a tiered object to the current bucket from one that the cluster used earlier, for example before a
// restore.
func (u *Uploader) copyObject(ctx context.Context, o *repository.Tiered) error {
	pace := func(bytes int) { u.o.Tier.Pace(ctx, bytes) }
	former := repository.WithFallbacks(u.o.FormerBuckets...)
	if err := repository.CopyTiered(ctx, former, u.o.Bucket, o, u.transferOptions(1, pace)); err != nil {
		return err
	}
	if u.tierer.damagedKeys[o.Key()] {
		// The bucket already had this object, marked as damaged. Remove the mark. u.storedBytes already includes the
		// size.
		return repository.SetDamageMarker(ctx, u.o.Bucket, o.Key(), false)
	}
	u.storedBytes.Add(o.Size)
	return nil
}
