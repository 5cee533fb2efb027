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

// After each survey, the leader compares the tiered objects in the bucket with its catalog. It deletes the garbage, and reports or copies
// the objects that are absent.

// sweep deletes the objects that no restore needs, and finds the live ones that the bucket lacks. It does so once after each survey.
func (u *Uploader) sweep(ctx context.Context, p progress) error {
	t := &u.tierer
	if t.swept == p.surveys && !u.missingHasChanged(ctx) {
		return nil
	}
	listed, old, err := repository.ListTieredBefore(ctx, u.o.Bucket, p.window.since)
	if err != nil {
		return err
	}
	t.markers, err = repository.ListDamageMarkers(ctx, u.o.Bucket)
	if err != nil {
		return err
	}
	if err := u.checkClaims(ctx, p.tenure); err != nil {
		return err
	}
	if err := u.findAbsent(listed); err != nil {
		return err
	}
	u.findAbsentForRestores(listed, p.firstRestorable)
	if planted.Bug("unknown object deleted at once") {
		old = slices.SortedFunc(maps.Keys(listed), repository.TieredID.Compare)
	}
	if err := u.collectGarbage(ctx, p, listed, old); err != nil {
		return err
	}
	t.swept = p.surveys
	return nil
}

// collectGarbage makes the log forget the objects that no restore needs, and deletes those of the old objects that the log does not know.
// An expired object is always old enough, because it is older than a base that is older than Config.Keep.
func (u *Uploader) collectGarbage(ctx context.Context, p progress, listed repository.TieredSizes, old []repository.TieredID) error {
	t, topics := &u.tierer, u.o.Node.Catalog()
	old = slices.DeleteFunc(old, func(id repository.TieredID) bool { return id.Term > t.term || t.round.has(id) })
	unknown, err := topics.Objects().Unknown(old, 0)
	if err != nil {
		return err
	}
	if len(unknown) == 0 && !topics.Objects().NeedsGarbageCollection(p.window.oldest) {
		return nil
	}
	entry := core.NewControl(catalog.CollectGarbage(p.window.oldest)) // after this entry, no earlier request can still record an object
	if err := u.o.Node.Append(ctx, entry); err != nil {
		return err
	}
	unknown, err = topics.Objects().Unknown(old, entry.Index)
	if err != nil {
		return err
	}
	return u.deleteObjects(ctx, p.tenure, listed, unknown)
}

// deleteObjects deletes tiered objects, if the bucket still belongs to this history.
func (u *Uploader) deleteObjects(ctx context.Context, t tenure, listed repository.TieredSizes, ids []repository.TieredID) error {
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
		u.stored.Add(-listed[id])
	}
	return nil
}

// findAbsent finds the live objects that a listing lacks.
func (u *Uploader) findAbsent(listed repository.TieredSizes) error {
	t := &u.tierer
	all, err := u.o.Node.Catalog().Objects().AllLive()
	if err != nil {
		return err
	}
	t.listed, t.absent, t.missing = true, nil, nil
	for _, objects := range all {
		for _, o := range objects {
			err := cmp.Or(listed.Check(&o.Tiered), t.markers.Check(o.Key()))
			if err != nil && len(u.o.Former) > 0 {
				t.absent = append(t.absent, o)
			} else if err != nil {
				u.noteMissing(&o, err)
			}
		}
	}
	return nil
}

// findAbsentForRestores adds the expired objects to the absent ones that a restore from this bucket may need, as after the deletion of a topic
// that was not copied yet. first is the index at which the oldest base ends, or 0.
func (u *Uploader) findAbsentForRestores(listed repository.TieredSizes, first uint64) {
	if len(u.o.Former) == 0 {
		return
	}
	for _, o := range u.o.Node.Catalog().Objects().ExpiredAfter(cmp.Or(first, math.MaxUint64)) {
		if listed.Check(&o.Tiered) != nil {
			u.tierer.absent = append(u.tierer.absent, o)
		}
	}
}

// missingObject is a live object that no bucket has intact.
type missingObject struct {
	catalog.Object
	err error
}

func (u *Uploader) isLive(o *catalog.Object) bool {
	_, start, exists := u.o.Node.Catalog().Policy(o.Partition)
	return exists && start < o.End
}

// missingHasChanged reports whether the operator has dealt with the missing object that the status names, for example by mounting the former
// bucket. The warning should then end before the next survey. It looks once in checkIntervals.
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
	found, _ := repository.Exists(ctx, repository.Either(u.o.Buckets()...), first.Key()) // after an error, the next call looks again
	return found && errors.Is(first.err, repository.ErrMissing)
}

// noteMissing reports an object that no bucket has, if readers need it.
func (u *Uploader) noteMissing(o *catalog.Object, err error) {
	if !u.isLive(o) {
		return
	}
	err = fmt.Errorf("%s: %w", u.o.Node.Catalog().Objects().Describe(o), err)
	if len(u.tierer.missing) == 0 {
		u.o.Logger.Error("the bucket lacks tiered records", "bucket", u.o.Bucket.String(), "err", err)
	}
	u.tierer.missing = append(u.tierer.missing, missingObject{*o, err})
}

// copyAbsent copies some objects from the former buckets, and reports whether others remain.
func (u *Uploader) copyAbsent(ctx context.Context) (bool, error) {
	t := &u.tierer
	if len(t.absent) == 0 {
		return false, nil
	}
	if !t.shared { // the operator deletes the former bucket afterwards, so the copies must not go where only this node sees them
		return u.majoritySeesClaim(ctx)
	}
	if err := u.checkCurrentClaim(ctx, t.tenure); err != nil {
		return false, err
	}
	next := t.absent[:min(len(t.absent), u.o.Parallel)]
	errs := u.each(len(next), func(i int) error { return u.copyObject(ctx, &next[i].Tiered) })
	if err := u.checkCurrentClaim(ctx, t.tenure); err != nil { // the share may have been unmounted in the meantime
		return false, err
	}
	t.absent = t.absent[len(next):]
	var failed error
	for i, err := range errs {
		if errors.Is(err, repository.ErrMissing) || errors.Is(err, repository.ErrChanged) {
			u.noteMissing(&next[i], err)
		} else if err != nil {
			t.absent, failed = append(t.absent, next[i]), err
		}
	}
	return len(t.absent) > 0, failed
}

// copyObject copies an object from the former buckets. The copy may replace a damaged object.
func (u *Uploader) copyObject(ctx context.Context, o *repository.Tiered) error {
	pace := func(bytes int) { u.o.Tier.Pace(ctx, bytes) }
	if err := repository.CopyTiered(ctx, repository.Either(u.o.Former...), u.o.Bucket, o, u.transfer(1, pace)); err != nil {
		return err
	}
	if u.tierer.markers[o.Key()] {
		return repository.SetDamageMarker(ctx, u.o.Bucket, o.Key(), false)
	}
	u.stored.Add(o.Size)
	return nil
}
