package claim

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/storage/repository"
)

// This file has the bucket's part in the promotion of a standby: the new cluster's folder, and the mark that stops the
// old cluster. See docs/internals/standby.md.

// ReplacedError says that the bucket has the mark of a promoted standby, which has replaced this cluster. It wraps
// [ErrConflict].
type ReplacedError struct {
	catalog.Promotion
	Mark string // the location of the mark
}

// Error implements error.
func (e *ReplacedError) Error() string {
	return fmt.Sprintf("%v: a standby was promoted to cluster %016x, and has replaced this cluster; "+
		"uploads and deletions are paused; if that was a mistake, stop the other cluster, and delete the object %s",
		ErrConflict, e.Cluster, e.Mark)
}

// Unwrap returns [ErrConflict].
func (e *ReplacedError) Unwrap() error { return ErrConflict }

// RepositoryOf returns the part of the configured bucket b that has the backup of a cluster.
func RepositoryOf(b bucket.Bucket, cluster uint64) bucket.Bucket {
	if planted.Bug("promoted cluster keeps the prefix") {
		return b
	}
	if core.IsPromoted(cluster) {
		return repository.PromotedFolder(b, repository.Cluster(cluster))
	}
	return b
}

// CheckNotReplaced returns a [*ReplacedError] if the configured bucket b has the mark of a standby that has replaced
// the cluster. Other errors are those of the bucket.
func CheckNotReplaced(ctx context.Context, b bucket.Bucket, cluster uint64) error {
	b = RepositoryOf(b, cluster)
	description, err := repository.ReadMark(ctx, b, repository.Cluster(cluster))
	if description == nil || err != nil {
		return err
	}
	key := repository.MarkKey(repository.Cluster(cluster))
	replaced := ReplacedError{Mark: bucket.Join(b, key)}
	if json.Unmarshal(description, &replaced.Promotion) != nil || replaced.Former != cluster {
		return fmt.Errorf("%w: %s", repository.ErrDamaged, replaced.Mark)
	}
	return &replaced
}

// CheckNotReplaced returns an error, and tells Options.Replaced, if a promoted standby has replaced this cluster.
func (g *Guard) CheckNotReplaced(ctx context.Context, cluster repository.Cluster) error {
	if planted.Bug("mark ignored") {
		return nil
	}
	err := CheckNotReplaced(ctx, g.opts.Bucket, uint64(cluster))
	if err == nil {
		err = g.checkNoRivalPromotion(ctx)
	}
	if replaced, ok := err.(*ReplacedError); ok && g.opts.Replaced != nil {
		g.opts.Replaced(replaced.Promotion)
	}
	return err
}

// checkNoRivalPromotion returns a [*ReplacedError] if a takeover has formed this cluster, but the mark names another
// standby of the same former cluster. If two were promoted, the one in the mark continues. If there is no mark any
// more, or not yet, it calls markLate.
func (g *Guard) checkNoRivalPromotion(ctx context.Context) error {
	own, wasPromoted := g.opts.Node.Catalog().Promotion()
	if !wasPromoted || own.Mode != catalog.Takeover {
		return nil
	}
	err := CheckNotReplaced(ctx, g.opts.Bucket, own.Former)
	if err == nil && g.bucketState().Used() {
		markLate(ctx, g.opts.Bucket, own)
	}
	rival, isMarked := err.(*ReplacedError)
	switch {
	case errors.Is(err, repository.ErrDamaged), isMarked && rival.Cluster == own.Cluster:
		return nil
	case !isMarked:
		return err
	}
	// For this cluster, the histories part where the shorter of the two standbys' logs ended.
	rival.Former, rival.CommitIndex = own.Cluster, min(rival.CommitIndex, own.CommitIndex)
	if own.End.Index < rival.End.Index {
		rival.End = own.End
	}
	return rival
}

// markReplacedCluster writes the mark into the repository of the cluster that this one has replaced, if any. It must
// succeed before the cluster first claims its own folder, so that a later leader repeats it after a failure.
//
// The error is ErrWrongBucket if the replaced cluster had a backup that is not there, for example because a network
// share is not mounted. An operator can overrule that, which is what confirmed means.
func (g *Guard) markReplacedCluster(ctx context.Context, confirmed bool) error {
	p, wasPromoted := g.opts.Node.Catalog().Promotion()
	if !wasPromoted {
		return nil
	}
	if g.bucketState().Used() {
		for _, b := range g.opts.FormerBuckets {
			markLate(ctx, b, p)
		}
		return nil
	}
	description, _ := json.Marshal(p) // cannot fail: it has only numbers
	found := false
	for _, b := range append([]bucket.Bucket{g.opts.Bucket}, g.opts.FormerBuckets...) {
		former := RepositoryOf(b, p.Former)
		owned, err := repository.IsAcquiredBy(ctx, former, repository.Cluster(p.Former))
		if err != nil {
			return err
		}
		found = found || owned
		if planted.Bug("drill writes the mark") {
			p.Mode = catalog.Takeover
		}
		if !owned || p.Mode != catalog.Takeover {
			continue
		}
		if err := repository.WriteMark(ctx, former, repository.Cluster(p.Former), description); err != nil {
			return fmt.Errorf("mark the backup of the replaced cluster: %w", err)
		}
	}
	if p.HadBucket && !found && !confirmed {
		return ErrWrongBucket
	}
	return nil
}

// markLate writes the mark of the promotion p if the configured bucket b has the replaced cluster's backup, but no
// mark. That happens if an operator has declared the backup lost, and it has come back. Errors are ignored, because a
// lost or read-only location must not stop this cluster's own backup.
func markLate(ctx context.Context, b bucket.Bucket, p catalog.Promotion) {
	if p.Mode != catalog.Takeover {
		return
	}
	former, cluster := RepositoryOf(b, p.Former), repository.Cluster(p.Former)
	if owned, _ := repository.IsAcquiredBy(ctx, former, cluster); !owned {
		return
	}
	if marked, err := repository.Exists(ctx, former, repository.MarkKey(cluster)); marked || err != nil {
		return
	}
	description, _ := json.Marshal(p) // cannot fail: it has only numbers
	_ = repository.WriteMark(ctx, former, cluster, description)
}
