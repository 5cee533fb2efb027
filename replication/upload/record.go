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

// minMajorityWait is the least time for which the leader waits for its followers' reports before it warns.
const minMajorityWait = 3 * time.Second

// ErrUnconfirmed says that tiering waits, because too few followers have found the leader's claim in their buckets.
var ErrUnconfirmed = errors.New("no majority of the nodes sees what the leader has uploaded, so no records leave the disks: " +
	"the nodes see different buckets, or cannot read the bucket")

// round has objects that are uploaded, but not recorded yet. The nodes drop the batches of a recorded object, so the objects wait until a
// majority of the voters has seen the newest one.
type round struct {
	objects   []catalog.Object
	checkedAt time.Duration // when the leader has last looked for them
}

func (r *round) has(id repository.TieredID) bool {
	return slices.ContainsFunc(r.objects, func(o catalog.Object) bool { return o.TieredID == id })
}

// recordRound records the uploaded objects as soon as a majority sees them, and reports whether it has done so.
func (u *Uploader) recordRound(ctx context.Context) (bool, error) {
	t := &u.tierer
	objects := t.round.objects
	if err := u.showToFollowers(ctx, objects[len(objects)-1].TieredID); err != nil {
		return false, err
	}
	seen, err := u.majoritySeesClaim(ctx)
	if err != nil && u.o.Now()-t.round.checkedAt >= checkIntervals*u.o.Interval {
		return false, cmp.Or(u.checkRound(ctx), err) // the followers can never find an object that was deleted
	}
	if !seen {
		return false, err
	}
	// The objects may have waited for long, or have gone to the mount point of a share that was briefly unmounted.
	if err := u.checkRound(ctx); err != nil {
		return false, err
	}
	if err := u.checkClaims(ctx, t.tenure); err != nil {
		return false, err
	}
	t.round = round{}
	errs := u.each(len(objects), func(i int) error { return u.recordObject(ctx, objects[i]) })
	return true, cmp.Or(errs...)
}

// showToFollowers makes the followers look for an object, unless they do already.
func (u *Uploader) showToFollowers(ctx context.Context, newest repository.TieredID) error {
	t, s := &u.tierer, u.bucketState()
	if s.Conflict != catalog.NoConflict { // a renewal would end it
		return conflictErrors[s.Conflict]
	}
	if s.NewestObject == newest {
		return nil
	}
	if err := u.checkClaims(ctx, t.tenure); err != nil { // the clone of a running machine has the same writer id, and would repeat a claim
		return err
	}
	earlier, err := u.renewClaim(ctx, t.tenure, renewal{state: s, newest: newest})
	if len(earlier) > maxOldClaims {
		// Concurrent checks may still look for the last one. After an error, the next renewal deletes the others.
		_ = repository.DeleteClaims(ctx, u.o.Bucket, t.cluster, earlier[:len(earlier)-1])
	}
	return err
}

// majoritySeesClaim reports whether a majority of the voters has found the current claim. The error is ErrUnconfirmed if that takes too long.
func (u *Uploader) majoritySeesClaim(ctx context.Context) (bool, error) {
	t, claim := &u.tierer, u.bucketState().Current
	if planted.Bug("only the leader sees the bucket") {
		return true, nil
	}
	if u.o.Node.MajoritySawClaim(ctx, claim.Serial) {
		t.shared = true
		return true, nil
	}
	if t.awaitedClaim != claim {
		t.awaitedClaim, t.awaitedSince = claim, u.o.Now()
	}
	if u.o.Now()-t.awaitedSince > max(u.o.Interval, minMajorityWait) {
		return false, ErrUnconfirmed
	}
	return false, nil
}

// checkRound returns an error unless the leader's bucket has all objects of the round. If one is missing, the round begins again.
func (u *Uploader) checkRound(ctx context.Context) error {
	t := &u.tierer
	t.round.checkedAt = u.o.Now()
	if planted.Bug("failed object counts") {
		return nil
	}
	err := errors.Join(u.each(len(t.round.objects), func(i int) error {
		key := t.round.objects[i].Key()
		found, err := repository.Exists(ctx, u.o.Bucket, key)
		if err == nil && !found {
			return fmt.Errorf("%w after its upload: %s", repository.ErrMissing, key)
		}
		return err
	})...)
	if errors.Is(err, repository.ErrMissing) {
		t.round = round{}
	}
	return err
}

// recordObject appends the entry that records an object, and removes its batches from the backlog.
func (u *Uploader) recordObject(ctx context.Context, o catalog.Object) error {
	err := u.o.Node.Append(ctx, core.NewControl(catalog.RecordObject(o)))
	if errors.Is(err, catalog.ErrOrphan) {
		return nil // a client has changed the topic
	}
	if err != nil {
		return err
	}
	b := u.tierer.backlogs[o.Partition]
	if b == nil {
		return nil // its records have expired while the object waited
	}
	b.from, b.bytes, b.since = o.End, max(b.bytes-o.Size, 0), u.o.Now()
	if o.Size < b.size || b.bytes < b.size { // the count may include aborted batches, or lack the overhead of the object
		b.end, b.bytes, b.due = o.End, 0, false
	}
	return nil
}
