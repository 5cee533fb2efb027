package upload

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/claim"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/storage/repository"
)

// Readers tell the leader about the bundles that they cannot read, and an operator can then give these bundles up.

const (
	// maxSuspects bounds the reported bundles that the leader remembers.
	maxSuspects = 10_000
	// parallelMarkers is how many lost bundles are confirmed or marked at a time.
	parallelMarkers = 32
)

// suspicion holds the reasons for comparing the stubs with the bucket that arise outside of [Uploader.Tier].
type suspicion struct {
	mu  sync.Mutex
	due bool // a comparison has been requested, and has not begun
	// bundles has those that a reader has reported, and the leader could not read either. A comparison reads their
	// batches, because a listing does not show damage.
	bundles map[batch.BundleID]bool
}

// raise requests a comparison, and adds suspects.
func (s *suspicion) raise(bundles ...batch.BundleID) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.due = true
	if s.bundles == nil {
		s.bundles = map[batch.BundleID]bool{}
	}
	for _, id := range bundles {
		s.bundles[id] = true
	}
}

// takeRequest reports whether a comparison has been requested since the last call.
func (s *suspicion) takeRequest() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	due := s.due
	s.due = false
	return due
}

// suspects returns a copy of s.bundles.
func (s *suspicion) suspects() map[batch.BundleID]bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return maps.Clone(s.bundles)
}

// forgetCleared forgets the suspects in which a comparison has found no gap.
func (s *suspicion) forgetCleared(c *comparison) {
	s.mu.Lock()
	defer s.mu.Unlock()
	maps.DeleteFunc(s.bundles, func(id batch.BundleID, _ bool) bool {
		return c.suspects[id] && !c.suspectsWithGaps[id]
	})
}

// ReportUnreadable tells the leader that a node could not read the batches of these stubs. If the leader cannot read
// one either, it soon compares all stubs with the bucket. Calls may be concurrent.
func (u *Uploader) ReportUnreadable(ctx context.Context, stubs []batch.Stub) {
	known, anyBucket := u.suspicion.suspects(), repository.WithFallbacks(u.buckets().Buckets()...)
	for _, stub := range stubs {
		if known[stub.Bundle] || len(known) >= maxSuspects {
			continue
		}
		err := repository.CheckBatch(ctx, anyBucket, stub)
		if errors.Is(err, repository.ErrMissing) || errors.Is(err, repository.ErrDamaged) {
			u.suspicion.raise(stub.Bundle)
		}
	}
}

// LossRequest is the argument of [Uploader.AcceptLoss].
type LossRequest struct {
	Topic catalog.Topic
	// ReadAll reads every bundle of the topic, to find damage that no reader has reported.
	ReadAll bool
	// DryRun only finds the loss. Otherwise, Records must be the number of lost records, so that nothing is given up
	// that the operator has not seen.
	DryRun  bool
	Records uint64
}

// AcceptLoss finds the records of a direct topic that no bucket has, and marks their bundles so that readers skip them.
// It returns these records, without those that were given up earlier. It may be called concurrently with other methods,
// and is safe to repeat. The error is core.ErrNotLeader on a follower.
func (u *Uploader) AcceptLoss(ctx context.Context, r LossRequest) (*repository.Loss, error) {
	p := u.loadProgress()
	if err := u.checkMayAcceptLoss(ctx, p); err != nil {
		return nil, err
	}
	c := u.newComparison(p.Leader)
	c.readsAll, c.lostBundles = r.ReadAll, map[batch.BundleID]batch.Stub{}
	if err := c.run(ctx, r.Topic); err != nil {
		return nil, err
	}
	lost := slices.Collect(maps.Values(c.lostBundles))
	transfer := repository.Transfer{Parallel: u.parallelism(parallelMarkers)}
	if err := repository.ConfirmLost(ctx, u.buckets().Buckets(), lost, transfer); err != nil {
		return nil, err
	}
	// A bucket that has been unmounted in the meantime would have confirmed every loss.
	if err := u.checkMayAcceptLoss(ctx, p); err != nil {
		return nil, err
	}
	if r.DryRun || len(lost) == 0 {
		return &c.loss, nil
	}
	if c.loss.Records != r.Records {
		return nil, fmt.Errorf("topic %q has lost %s, and not %d: look at the loss again with a dry run",
			r.Topic.Name, countRecords(c.loss.Records), r.Records)
	}
	defer u.suspicion.raise() // updates the status
	if err := repository.AcceptLoss(ctx, u.bucket(), lost, transfer); err != nil {
		return nil, fmt.Errorf("only a part of the loss may have been accepted, so repeat the request: %w", err)
	}
	u.opts.Logger.Warn("lost records of a direct topic were given up", "records", c.loss.Describe("; "))
	return &c.loss, c.checkClaim(ctx)
}

func countRecords(n uint64) string {
	if n == 1 {
		return "1 record"
	}
	return fmt.Sprintf("%d records", n)
}

// checkMayAcceptLoss returns an error unless a bundle that this leader finds in no bucket is really lost.
func (u *Uploader) checkMayAcceptLoss(ctx context.Context, p progress) error {
	if u.opts.Node.Term() == notLeading {
		return core.ErrNotLeader
	}
	if err := u.opts.Node.Catalog().Level().Require(catalog.SafeDefaultsLevel, "accepting a loss"); err != nil {
		return err
	}
	if !p.ownsBucket || p.Term != u.opts.Node.Term() {
		return fmt.Errorf("the leader cannot tell what is lost: %w",
			cmp.Or(u.Status().Err, errors.New("it is examining the bucket, so retry")))
	}
	if err := u.claims.Check(ctx, p.Leader); err != nil {
		return fmt.Errorf("the leader cannot tell what is lost: %w", err)
	}
	if p.direct.FoldersToCopy > 0 {
		return errors.New(`bundles are still being copied from a former bucket: ` +
			`retry when "zue-client status" no longer says that it is needed`)
	}
	for _, former := range u.opts.FormerBuckets {
		if err := u.checkHasBackup(ctx, former); err != nil {
			return fmt.Errorf("the former bucket %s may have the records, but cannot be read (%w): "+
				"mount it, or remove it from --former-bucket", former, err)
		}
	}
	return nil
}

// checkHasBackup returns an error unless a configured bucket has the backup of some cluster, which a network share
// that is not mounted does not.
func (u *Uploader) checkHasBackup(ctx context.Context, configured bucket.Bucket) error {
	places := []bucket.Bucket{configured}
	for _, p := range u.opts.Node.Catalog().Lineage().Promotions {
		places = append(places, claim.RepositoryOf(configured, p.Cluster))
	}
	for _, b := range places {
		if acquired, err := repository.IsAcquired(ctx, b); acquired || err != nil {
			return err
		}
	}
	return errors.New("it has no backup")
}
