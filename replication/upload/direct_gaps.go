package upload

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"math"
	"slices"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/claim"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/partition"
	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/storage/repository"
)

// The cluster's own bucket can be missing bundles: after a restore, after a move to an outdated copy of the bucket, or
// because someone has deleted them. Cheap samples and failed reads raise the suspicion, and the log remembers it.
// The leader then compares all stubs with the bucket, and copies what the former buckets have, until nothing is
// missing.

// bundleKeeper is the state with which [Uploader.Tier] looks after the bundles during one term.
type bundleKeeper struct {
	reconciledListing uint64 // sequence number of the last listing after which it has deleted folders

	compared bool                // the stubs need not be compared with the bucket again, for now
	required bool                // the next comparison must run even if the log suspects nothing
	copied   bool                // the next comparison follows an attempt to copy
	toCopy   []repository.Folder // from the former buckets

	missing         *gap // the first one that copying has not filled, or nil
	missingLookedAt time.Duration
}

// gap is a stub whose bundle is damaged, or not in the cluster's own bucket, and has no loss marker.
type gap struct {
	partition.Stub
	number   uint32 // of the partition
	err      error  // describes it, and names the offsets of the other gaps too
	inFormer bool   // a former bucket has the bundle, but it could not be copied
}

func (k *bundleKeeper) status() DirectStatus {
	st := DirectStatus{Compared: k.compared, FoldersToCopy: len(k.toCopy)}
	if k.missing != nil {
		st.Damage = k.missing.err
	}
	return st
}

// Where firstStub begins its search.
func fromStart(u catalog.Usage) uint64     { return u.Start }
func fromLastBatch(u catalog.Usage) uint64 { return max(u.Start+1, u.End) - 1 }

// firstStub returns a partition's first stub from some offset on. A partition that has been deleted has none.
func firstStub(
	ctx context.Context, node Node, number uint32, from func(catalog.Usage) uint64,
) (stub partition.Stub, found bool, err error) {
	usage, err := node.Catalog().Usage(number)
	if errors.Is(err, catalog.ErrUnknown) {
		return stub, false, nil
	}
	if err != nil {
		return stub, false, err
	}
	for stub, err := range node.Partitions().Stubs(ctx, number, from(usage), usage.End) {
		return stub, err == nil, err
	}
	return stub, false, nil
}

// sampleBundles returns the bundles of the first stubs that the searches find in the direct partitions, each with the
// name of its topic.
func sampleBundles(
	ctx context.Context, node Node, searches ...func(catalog.Usage) uint64,
) (sample []sampledBundle, err error) {
	seen := map[batch.BundleID]bool{}
	for _, t := range node.Catalog().Objects().DirectTopics().Topics {
		for _, number := range t.Partitions {
			for _, from := range searches {
				stub, found, err := firstStub(ctx, node, number, from)
				if err != nil {
					return nil, err
				}
				if found && !seen[stub.Bundle] {
					seen[stub.Bundle] = true
					sample = append(sample, sampledBundle{stub.Bundle, t.Name})
				}
			}
		}
	}
	return sample, nil
}

type sampledBundle struct {
	batch.BundleID
	topic string
}

// findLostBundles looks in a bucket for the bundles of each direct partition's first and last stub. It returns an error
// for each one that is missing and has no loss marker, and how many it has looked for.
func findLostBundles(ctx context.Context, node Node, in bucket.Bucket) (lost []error, all int, err error) {
	sample, err := sampleBundles(ctx, node, fromStart, fromLastBatch)
	for _, b := range sample {
		err := repository.CheckBundleOrMarker(ctx, in, b.BundleID)
		if errors.Is(err, repository.ErrMissing) {
			lost = append(lost, fmt.Errorf("topic %q: %w", b.topic, err))
		} else if err != nil {
			return nil, 0, err
		}
	}
	return lost, len(sample), err
}

// isNewestBundleMissing reports whether the bucket is missing the newest bundle, as an outdated copy of it is.
func (u *Uploader) isNewestBundleMissing(ctx context.Context) (bool, error) {
	sample, err := sampleBundles(ctx, u.opts.Node, fromLastBatch)
	if len(sample) == 0 {
		return false, err
	}
	newest := slices.MaxFunc(sample, func(a, b sampledBundle) int {
		return cmp.Or(cmp.Compare(a.Generation, b.Generation), bytes.Compare(a.Name[:], b.Name[:]))
	})
	err = repository.CheckBundleOrMarker(ctx, u.bucket(), newest.BundleID)
	if errors.Is(err, repository.ErrMissing) {
		return true, nil
	}
	return false, err
}

// setIncomplete records in the log whether the bucket may be missing bundles.
func (tiering *tierer) setIncomplete(ctx context.Context, incomplete bool) error {
	if tiering.u.opts.Node.Catalog().Objects().Generation().Incomplete == incomplete {
		return nil
	}
	return tiering.u.opts.Node.Append(ctx, core.NewControl(catalog.SetIncomplete(tiering.Term, incomplete)))
}

// fillGaps does the next step towards a bucket that has all bundles, and reports whether there is more to do.
func (tiering *tierer) fillGaps(ctx context.Context) (more bool, err error) {
	u := tiering.u
	k := &tiering.bundles
	metadata, hasFormers := u.opts.Node.Catalog().Objects(), len(u.buckets().FormerBuckets) > 0
	if u.suspicion.takeRequest() {
		k.compared, k.required = false, true
	}
	switch {
	case len(k.toCopy) > 0:
		return tiering.copyFolder(ctx)
	case k.compared:
		return tiering.lookForMissing(ctx)
	case !metadata.Generation().Incomplete && !hasFormers && !k.required && len(u.suspicion.suspects()) == 0:
		k.compared = true
		return false, nil
	}
	folders, first, err := tiering.findGaps(ctx)
	if err != nil {
		return false, err
	}
	if err := tiering.setIncomplete(ctx, first != nil); err != nil {
		return false, err
	}
	if planted.Bug("inherited bundles not copied") {
		hasFormers = false
	}
	if len(folders) > 0 && hasFormers && !k.copied {
		k.toCopy, k.copied = folders, true
		return true, nil
	}
	if first != nil {
		first.inFormer = tiering.isFilled(ctx, first)
	}
	if first != nil && k.missing == nil {
		u.opts.Logger.Error("records of a direct topic are missing from the bucket, or damaged",
			"bucket", u.bucket().String(), "err", first.err)
	}
	k.compared, k.missing = true, first
	k.copied, k.required = false, false
	return false, nil
}

// isFilled reports whether a configured bucket is known to have the batch of a gap, or its loss marker.
func (tiering *tierer) isFilled(ctx context.Context, g *gap) bool {
	anyBucket := repository.WithFallbacks(tiering.u.buckets().Buckets()...)
	if errors.Is(g.err, repository.ErrDamaged) {
		return repository.CheckBatch(ctx, anyBucket, g.Stub.Stub) == nil
	}
	return repository.CheckBundleOrMarker(ctx, anyBucket, g.Bundle) == nil
}

// lookForMissing starts another comparison if the operator has put the missing bundle back, or trimmed past it.
func (tiering *tierer) lookForMissing(ctx context.Context) (more bool, _ error) {
	u := tiering.u
	k := &tiering.bundles
	if k.missing == nil || u.opts.Now()-k.missingLookedAt < u.opts.interval() {
		return false, nil
	}
	k.missingLookedAt = u.opts.Now()
	usage, err := u.opts.Node.Catalog().Usage(k.missing.number)
	removed := err != nil || usage.Start >= k.missing.End
	k.compared = !removed && (k.missing.inFormer || !tiering.isFilled(ctx, k.missing))
	return !k.compared, nil
}

// findGaps compares all live stubs with the cluster's own bucket. It returns the folders that are missing a bundle, and
// the first gap.
func (tiering *tierer) findGaps(ctx context.Context) (folders []repository.Folder, first *gap, err error) {
	u := tiering.u
	c := u.newComparison(tiering.Leader)
	for _, t := range u.opts.Node.Catalog().Objects().DirectTopics().Topics {
		if err := c.run(ctx, t); err != nil {
			return nil, nil, err
		}
	}
	u.suspicion.forgetCleared(c)
	if c.first != nil {
		c.first.err = fmt.Errorf("%s: %w", c.loss.Describe("; "), c.first.err)
	}
	return c.incomplete, c.first, nil
}

// comparison compares the stubs of topics with the bucket. It advances through all partitions of a topic one generation
// at a time, so that it needs the listings of only two folders at once.
type comparison struct {
	u      *Uploader
	leader claim.Leader
	// A listing does not show damage, so the comparison reads the batches of the suspects, or else of all bundles.
	suspects map[batch.BundleID]bool
	readsAll bool

	topic  catalog.Topic
	listed map[repository.Folder]map[string]bool // the keys in each folder

	incomplete       []repository.Folder
	first            *gap
	loss             repository.Loss
	suspectsWithGaps map[batch.BundleID]bool
	lostBundles      map[batch.BundleID]batch.Stub // if not nil, it gets one gap of each bundle
}

func (u *Uploader) newComparison(leader claim.Leader) *comparison {
	return &comparison{
		u: u, leader: leader, suspects: u.suspicion.suspects(), suspectsWithGaps: map[batch.BundleID]bool{},
	}
}

func (c *comparison) run(ctx context.Context, topic catalog.Topic) error {
	c.topic, c.listed = topic, map[repository.Folder]map[string]bool{}
	// The bundles of these ranges were uploaded before any of the listings.
	unread := make([]catalog.Usage, len(c.topic.Partitions))
	for i, number := range c.topic.Partitions {
		unread[i], _ = c.u.opts.Node.Catalog().Usage(number) // it is empty if the topic has just been deleted
	}
	const none = math.MaxUint64
	for generation := uint64(0); generation != none; {
		next := uint64(none)
		for i, number := range c.topic.Partitions {
			from := unread[i].Start
			unread[i].Start = unread[i].End
			for stub, err := range c.u.opts.Node.Partitions().Stubs(ctx, number, from, unread[i].End) {
				if err == nil && stub.Bundle.Generation > generation {
					next, unread[i].Start = min(next, stub.Bundle.Generation), stub.Offset
					break
				}
				if err == nil {
					stub.Offset = max(stub.Offset, from) // a trim can end within a batch
					err = c.check(ctx, i, stub)
				}
				if err != nil {
					return err
				}
			}
		}
		generation = next
		oldest := catalog.OldestAccepted(generation)
		maps.DeleteFunc(c.listed, func(f repository.Folder, _ map[string]bool) bool { return f.Generation < oldest })
	}
	return nil
}

// list lists a folder, unless it has been listed already. The listing counts only if the bucket has the cluster's claim
// just before and just after it, because an object store may be running without its volume.
func (c *comparison) list(ctx context.Context, folder repository.Folder) error {
	if c.listed[folder] != nil {
		return nil
	}
	if err := c.checkClaim(ctx); err != nil {
		return err
	}
	objects, err := c.u.bucket().List(ctx, folder.String(), "")
	if err != nil {
		return err
	}
	c.listed[folder] = map[string]bool{}
	for _, o := range objects {
		c.listed[folder][o.Key] = true
	}
	return c.checkClaim(ctx)
}

// checkClaim is like [claim.Guard.CheckStillClaimed], but also fails if the claim is missing at first and then returns.
func (c *comparison) checkClaim(ctx context.Context) error {
	current := c.u.bucketState().Current
	found, err := repository.Exists(ctx, c.u.bucket(), current.Key(c.leader.Cluster))
	if found || err != nil {
		return err
	}
	if c.u.bucketState().Current != current { // the leader has just renewed it
		return c.checkClaim(ctx)
	}
	return cmp.Or(c.u.claims.Check(ctx, c.leader), errors.New("the cluster's claim was missing for a moment"))
}

// check notes a gap if the bucket does not have the batch of a stub in the partition with this index.
func (c *comparison) check(ctx context.Context, index int, stub partition.Stub) error {
	folder := repository.Folder{Topic: stub.Bundle.Topic, Generation: stub.Bundle.Generation}
	if err := c.list(ctx, folder); err != nil {
		return err
	}
	key := repository.BundleKey(stub.Bundle)
	// A bundle with a loss marker is copied too, because the operator may have found it in a former bucket.
	if !c.listed[folder][key] && !slices.Contains(c.incomplete, folder) {
		c.incomplete = append(c.incomplete, folder)
	}
	switch {
	case c.listed[folder][repository.LossMarkerKey(stub.Bundle)]:
	case !c.listed[folder][key]:
		c.noteGap(index, stub, fmt.Errorf("%w: %s", repository.ErrMissing, key))
	case c.readsAll || c.suspects[stub.Bundle]:
		err := repository.CheckBatch(ctx, c.u.bucket(), stub.Stub)
		if !errors.Is(err, repository.ErrDamaged) {
			return err
		}
		c.noteGap(index, stub, err)
	}
	return nil
}

// noteGap records that err prevents reading the batch of a stub in the partition with this index.
func (c *comparison) noteGap(index int, stub partition.Stub, err error) {
	c.loss.Add(repository.LostRange{Topic: c.topic.Name, Partition: index, First: stub.Offset, Last: stub.End - 1})
	if c.first == nil {
		c.first = &gap{Stub: stub, number: c.topic.Partitions[index], err: err}
	}
	if c.suspects[stub.Bundle] {
		c.suspectsWithGaps[stub.Bundle] = true
	}
	if c.lostBundles != nil {
		c.lostBundles[stub.Bundle] = stub.Stub
	}
}

// copyFolder copies the next folder of bundles from the former buckets, and reports whether there is more to do.
func (tiering *tierer) copyFolder(ctx context.Context) (bool, error) {
	u := tiering.u
	// The operator will delete the former bucket afterwards, so the other nodes must be able to read the new one.
	if !tiering.bucketShared {
		return tiering.majoritySeesClaim(ctx)
	}
	if err := u.claims.CheckStillClaimed(ctx, tiering.Leader); err != nil {
		return false, err
	}
	pace := func(bytes int) { u.opts.Tier.Pace(ctx, bytes) }
	for _, former := range u.buckets().FormerBuckets {
		err := tiering.bundles.toCopy[0].Copy(ctx, former, u.bucket(), u.transferOptions(u.opts.Parallel, pace))
		if err != nil {
			return false, err
		}
	}
	tiering.bundles.toCopy = tiering.bundles.toCopy[1:]
	return true, nil
}
