package upload

import (
	"context"
	"io"
	"slices"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/claim"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/storage/repository"
)

// After the promotion of a standby, the cluster writes to its own folder of the bucket, and still reads from those of
// the earlier clusters. See docs/internals/standby.md.

// For returns the configuration with the buckets that the cluster of a log really uses. They differ from the configured
// ones if the log has passed through a promotion: each promoted cluster has its own folder, and the folders of the
// earlier clusters count as former buckets.
func (c Config) For(topics *catalog.Reader) Config {
	cluster, promotions := topics.Cluster(), topics.Lineage().Promotions
	configured := c.FormerBuckets
	if core.IsPromoted(cluster) {
		configured = c.Buckets()
	}
	c.Bucket, c.FormerBuckets = claim.RepositoryOf(c.Bucket, cluster), nil
	for _, b := range configured {
		for _, p := range slices.Backward(promotions) {
			c.FormerBuckets = append(c.FormerBuckets, claim.RepositoryOf(b, p.Cluster))
		}
		c.FormerBuckets = append(c.FormerBuckets, b)
	}
	if core.IsPromoted(cluster) {
		isOwnFolder := func(b bucket.Bucket) bool { return b.String() == c.Bucket.String() }
		c.FormerBuckets = slices.DeleteFunc(c.FormerBuckets, isOwnFolder)
	}
	return c
}

// buckets returns the configuration with the buckets that the node's cluster uses.
func (u *Uploader) buckets() Config { return u.opts.For(u.opts.Node.Catalog()) }

// bucket returns the repository of the node's cluster.
func (u *Uploader) bucket() bucket.Bucket {
	return claim.RepositoryOf(u.opts.Bucket, u.opts.Node.Catalog().Cluster())
}

// Readable returns a bucket whose Get finds a tiered object in any of the buckets that the cluster of a log uses at the
// time of the call: see [Config.For]. Its other methods must not be used.
func (c Config) Readable(topics *catalog.Reader) bucket.Bucket { return readable{c.Bucket, c, topics} }

type readable struct {
	bucket.Bucket
	config Config
	topics *catalog.Reader
}

// Get implements [bucket.Bucket].
func (r readable) Get(ctx context.Context, key string, offset, length int64) (io.ReadCloser, error) {
	return repository.WithFallbacks(r.config.For(r.topics).Buckets()...).Get(ctx, key, offset, length)
}
