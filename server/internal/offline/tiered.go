package offline

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"github.com/zue-log/zue/internal/location"
	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/rebuild"
	"github.com/zue-log/zue/server/internal/paste"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/storage/repository"
)

// maxNamedObjects is how many missing tiered objects get a warning of their own. Further ones are only counted.
const maxNamedObjects = 3

// tieredReport is the part of the --json output that summarizes a log's objects in tiered storage.
type tieredReport struct {
	Objects int    `json:"objects"`
	Bytes   int64  `json:"bytes"`
	Bucket  string `json:"bucket,omitempty"` // for --former-bucket, if it is known
	Absent  int    `json:"absent,omitempty"` // number of objects that are missing from the bucket
	// DirectTopics names the topics whose records are in bundles, which Objects and Bytes do not count.
	DirectTopics []string `json:"direct_topics,omitempty"`
}

// printTiered prints how much of a log is in tiered storage, if any, and warns about objects that are missing from the
// bucket according to r.tieredListings.
func (r *rebuilder) printTiered(src *rebuild.Source) {
	objects, bytes, absent := src.Objects(r.tieredListings...)
	direct := src.DirectTopics()
	if objects == 0 && len(direct) == 0 {
		return
	}
	absent = append(absent, r.missingBundles...)
	r.result.Tiered = &tieredReport{
		Objects: objects, Bytes: bytes, Bucket: paste.BucketURL(r.bucket), Absent: len(absent), DirectTopics: direct,
	}
	where := cmp.Or(r.bucket, "the bucket of its cluster")
	if core.IsPromoted(src.Cluster) {
		where = fmt.Sprintf("the folder cluster-%016x of %s", src.Cluster, where)
	}
	if objects > 0 {
		fmt.Fprintf(r.out,
			"Its tiered records are only in %s: %s in %s. No data directory or backup of zue-client has them.\n",
			where, units.Size(bytes), units.Count(objects, "object"))
	}
	if len(direct) > 0 {
		fmt.Fprintf(r.out, "The records of %s, such as %s, are only in %s. "+
			"No data directory or backup of zue-client has them.\n", units.Count(len(direct), "direct topic"),
			direct[0], where)
	}
	for _, err := range absent[:min(len(absent), maxNamedObjects)] {
		r.warn(err.Error())
	}
	if len(absent) > maxNamedObjects {
		r.warn(fmt.Sprintf("the bucket is missing another %s",
			units.Count(len(absent)-maxNamedObjects, "object")))
	}
	if len(absent) > 0 {
		fmt.Fprintln(r.out, "If the old cluster had a --former-bucket, a new one needs that location, too.")
	}
}

// listTiered lists the bucket of a log with tiered records, so that printTiered can warn of missing objects.
func (r *rebuilder) listTiered(ctx context.Context, src *rebuild.Source) {
	if objects, _, _ := src.Objects(); objects == 0 || r.bucket == "" {
		return
	}
	listings, err := listTieredBuckets(ctx, src, r.bucket)
	if err != nil {
		r.warn(fmt.Sprintf("cannot tell whether the bucket still has the tiered records: %v", err))
	}
	r.tieredListings = listings
}

// findMissingBundles looks for the bundles of a log with direct topics, so that printTiered can warn of missing ones.
func (r *rebuilder) findMissingBundles(ctx context.Context, src *rebuild.Source) {
	if len(src.DirectTopics()) == 0 || r.bucket == "" {
		return
	}
	configured, err := location.Open(ctx, r.bucket, location.DefaultFileMode)
	if err == nil {
		all := repository.WithFallbacks(tieredBuckets(ctx, src, []bucket.Bucket{configured})...)
		r.missingBundles, err = src.MissingBundles(ctx, all)
	}
	if err != nil {
		r.warn(fmt.Sprintf("cannot tell whether the bucket still has the records of the direct topics: %v", err))
	}
}

// listTieredBuckets lists the tiered objects in each part of the named bucket that the cluster of src uses.
func listTieredBuckets(ctx context.Context, src *rebuild.Source, name string) ([]repository.TieredSizes, error) {
	configured, err := location.Open(ctx, name, location.DefaultFileMode)
	if err != nil {
		return nil, err
	}
	var listings []repository.TieredSizes
	for _, b := range tieredBuckets(ctx, src, []bucket.Bucket{configured}) {
		listed, err := repository.ListTiered(ctx, b)
		if err != nil {
			return nil, err
		}
		listings = append(listings, listed)
	}
	return listings, nil
}

// printTieredNextSteps tells the operator how to start a server whose new log still refers to tiered records in the old
// cluster's bucket, and how long to keep that bucket.
func (r *rebuilder) printTieredNextSteps(dir string) {
	old := cmp.Or(paste.Quote(paste.BucketURL(r.bucket)), "<old prefix>")
	fmt.Fprintf(r.out,
		"The records in the bucket were not read. To check them, run: zue-server verify %s --bucket %s\n", dir, old)
	// With "--accept-loss tiered", the operator has accepted that the new log may not list all tiered objects.
	if slices.Contains(r.result.AcceptedLoss, lossOfTiered) {
		fmt.Fprintln(r.out,
			"Do not delete the old prefix: it has the only copy of the tiered records that the new log does not list.")
	} else {
		fmt.Fprintln(r.out, "Never delete the old prefix while the old cluster is in use, "+
			"or while you may need records that the new log does not have.")
		fmt.Fprintln(r.out, `Keep the old prefix until "zue-client status" no longer says that it is needed, `+
			`and "zue-server verify <new prefix>" succeeds.`)
	}
	if r.result.Replaced != nil {
		fmt.Fprintln(r.out, "Never delete the folders cluster-* in the old prefix: the promoted cluster uses them.")
	}
	fmt.Fprintf(r.out, "Start the server with: zue-server <port> %s --bucket <new prefix> --former-bucket %s\n",
		dir, old)
}
