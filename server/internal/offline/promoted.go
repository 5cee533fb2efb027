package offline

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/internal/location"
	"github.com/zue-log/zue/replication/claim"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/rebuild"
	"github.com/zue-log/zue/server/internal/paste"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/storage/repository"
)

// A promoted cluster keeps its --bucket, but uses the folder cluster-<id> in it, while the backup of the replaced
// cluster stays at the top. This file keeps the offline commands from confusing the two. See docs/internals/standby.md.

// addReplacedFlag adds --replaced-cluster.
func (r *rebuilder) addReplacedFlag(cmd *cobra.Command) {
	cmd.Flags().BoolVar(&r.replacedCluster, "replaced-cluster", false,
		"use the backup although a promoted standby has replaced its cluster")
}

// refuseReplaced refuses the backup of a replaced cluster without --replaced-cluster. The operator has probably just
// copied the value of --bucket. A restore would then be months out of date, and a nightly verify would check the wrong
// backup.
func (r *rebuilder) refuseReplaced(ctx context.Context, b bucket.Bucket) (err error) {
	r.result.Replaced, err = location.FindSuccession(ctx, b)
	switch {
	case err != nil && r.replacedCluster:
		r.warn(err.Error())
	case errors.Is(err, repository.ErrDamaged):
		return fmt.Errorf("%w; to use this backup in any case, add --replaced-cluster", err)
	case err != nil:
		return err
	case r.result.Replaced != nil && r.replacedCluster:
		r.warn(r.result.Replaced.String() + "; it still has the users and permissions that were revoked since")
	case r.result.Replaced != nil:
		return fmt.Errorf("%s; use that one, or add --replaced-cluster if you mean the old cluster",
			r.result.Replaced)
	}
	return nil
}

// tieredBuckets returns all places in which the tiered objects of src may be, beginning with the repository of its
// cluster. named has that repository or the cluster's --bucket, followed by its former buckets. After a promotion, the
// objects that are not copied yet are at the top of the bucket, or in the folder of an earlier promoted cluster.
func tieredBuckets(ctx context.Context, src *rebuild.Source, named []bucket.Bucket) []bucket.Bucket {
	own := claim.RepositoryOf(named[0], src.Cluster)
	configured := repository.ConfiguredLocation(own.String(), repository.Cluster(src.Cluster))
	// Open fails only for a mistyped name.
	if top, err := location.Open(ctx, configured, location.DefaultFileMode); err == nil {
		named = append(slices.Clone(named), top)
	}
	all := []bucket.Bucket{own}
	add := func(b bucket.Bucket) {
		if !slices.ContainsFunc(all, func(known bucket.Bucket) bool { return known.String() == b.String() }) {
			all = append(all, b)
		}
	}
	for _, b := range named {
		if core.IsPromoted(src.Cluster) && b.String() == own.String() {
			continue // the other folders are next to this one, not inside it
		}
		for _, p := range slices.Backward(src.Promotions()) {
			add(claim.RepositoryOf(b, p.Cluster))
		}
		add(b)
	}
	return all
}

// backupURL returns the location of the continuous backup of a cluster, given its --bucket, or "" if that is "".
func backupURL(ctx context.Context, configured string, clusterID uint64) string {
	b, err := location.Open(ctx, configured, location.DefaultFileMode)
	if configured == "" || err != nil {
		return paste.BucketURL(configured)
	}
	return paste.BucketURL(claim.RepositoryOf(b, clusterID).String())
}
