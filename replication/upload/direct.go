package upload

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/storage/repository"
)

// Any node uploads the bundles of direct topics. The leader decides whether their stubs may be appended, raises the
// generation, and deletes the folders that nothing needs. docs/internals/direct-topics.md has the design.

const (
	// generationsPerListing is how many generations pass between two listings of the bucket, which makes one an hour.
	generationsPerListing = 6
	// raisesAfterStub is how often the generation must rise before a floor can pass a stub's folder.
	raisesAfterStub = 2
)

// ErrBucketNotReady is wrapped by the error of [Uploader.AdmitBundles] while the leader may not rely on its bucket, as
// just after an election.
var ErrBucketNotReady = errors.New("the leader cannot accept records for direct topics yet")

// errNoClaim says that a node that wants to upload a bundle does not find the cluster's claim.
var errNoClaim = fmt.Errorf("the bucket is empty or another one, or %w", ErrDifferentBuckets)

// admission is the state with which a node uploads bundles, and the leader admits them.
type admission struct {
	foundClaim     atomic.Bool   // this node's last look for the cluster's claim has found it
	claimSightings atomic.Uint64 // number of such looks

	// The other fields are the leader's, and are reset when it takes over the bucket.
	mu     sync.Mutex
	shared bool // a majority has seen a claim since the takeover
	// trusted has the processes whose bundles the leader has found in its own bucket.
	trusted map[trustedWriter]bool
	// raisesOwed is how often the generation must still rise, and raisedAt when it last rose.
	raisesOwed int
	raisedAt   time.Duration
}

type trustedWriter struct{ process, generation uint64 }

// DirectStatus describes what the leader knows about the bundles of direct topics.
type DirectStatus struct {
	// Compared says that the leader has finished its search for bundles that only a former bucket has.
	Compared bool
	// FoldersToCopy is the number of folders of bundles that may still be only in a former bucket.
	FoldersToCopy int
	// Damage describes a bundle that is missing and could not be copied, or is nil.
	Damage error
	// Err is the error of the last attempt to raise the generation, or to copy or delete bundles.
	Err error
}

// UploadBundle uploads a bundle of a direct topic, and returns nil if it has then found it together with the cluster's
// claim. Any node may call it, and calls may be concurrent.
func (u *Uploader) UploadBundle(ctx context.Context, id batch.BundleID, batches [][]byte) error {
	// The upload would not count anyway, but its records would stay in another cluster's prefix, or below an empty
	// mount point.
	if !u.admission.foundClaim.Load() {
		if err := u.checkSeesClaim(ctx); err != nil {
			return err
		}
	}
	if err := repository.WriteBundle(ctx, u.bucket(), id, batches); err != nil {
		return err
	}
	if planted.Bug("bundle not checked after its upload") {
		return u.checkSeesClaim(ctx)
	}
	// The claim comes first. In the other order, both would be found if the bucket's volume returned in between.
	if err := u.checkSeesClaim(ctx); err != nil {
		return err
	}
	return repository.CheckBundle(ctx, u.bucket(), id)
}

// checkSeesClaim returns an error unless this node's bucket has the cluster's current claim.
func (u *Uploader) checkSeesClaim(ctx context.Context) error {
	state := u.bucketState()
	if !state.Used() {
		return fmt.Errorf("%w: it has not claimed the bucket", ErrBucketNotReady)
	}
	found, err := repository.Exists(ctx, u.bucket(), state.Current.Key(u.cluster()))
	if err != nil {
		return err
	}
	if !found {
		// A new leader deletes the earlier claims, perhaps before this node has learned of the new one.
		if _, err := u.opts.Node.ReadIndex(ctx); err == nil && u.bucketState().Current != state.Current {
			return u.checkSeesClaim(ctx)
		}
	}
	u.admission.foundClaim.Store(found)
	if !found {
		return errNoClaim
	}
	u.admission.claimSightings.Add(1)
	return nil
}

// AdmitBundles returns nil if the leader may append stubs for bundles that a node has uploaded. process is a random
// number that the node draws when it starts. Calls may be concurrent. The error wraps [ErrBucketNotReady],
// [ErrDifferentBuckets] or an error of the bucket.
func (u *Uploader) AdmitBundles(ctx context.Context, process uint64, bundles []batch.BundleID) error {
	if err := u.checkMayAdmit(ctx); err != nil {
		return err
	}
	a := &u.admission
	for _, id := range bundles {
		writer := trustedWriter{process, id.Generation}
		a.mu.Lock()
		trusted := a.trusted[writer]
		a.raisesOwed = raisesAfterStub
		a.mu.Unlock()
		if planted.Bug("bundle not looked for") {
			continue
		}
		// A directory can also be replaced by a copy while its node runs, and looking for each bundle costs little there.
		if _, isDirectory := u.opts.Bucket.(bucket.Dir); trusted && !isDirectory {
			continue
		}
		if err := u.findBundle(ctx, id); err != nil {
			return err
		}
		a.mu.Lock()
		a.trusted[writer] = true
		a.mu.Unlock()
	}
	return nil
}

// checkMayAdmit returns an error unless this leader owns the bucket, and a majority of the voters shares it.
func (u *Uploader) checkMayAdmit(ctx context.Context) error {
	u.mu.Lock()
	owned := u.progress.ownsBucket && u.progress.Term == u.opts.Node.Term()
	problem := u.failures[shipping]
	u.mu.Unlock()
	if !owned {
		return fmt.Errorf("%w: %w", ErrBucketNotReady, cmp.Or(problem, errors.New("it is examining the bucket")))
	}
	a := &u.admission
	a.mu.Lock()
	shared := a.shared
	a.mu.Unlock()
	if shared {
		return nil
	}
	if planted.Bug("only the leader has the bundles") {
		return nil
	}
	if !u.opts.Node.MajoritySawClaim(ctx, u.bucketState().Current.Serial) {
		return fmt.Errorf("%w: no majority of the nodes has confirmed that it sees the same bucket", ErrBucketNotReady)
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	a.shared = true
	return nil
}

// findBundle checks that the leader's bucket is still the right one, and then that it has a bundle.
func (u *Uploader) findBundle(ctx context.Context, id batch.BundleID) error {
	if err := u.claims.CheckStillClaimed(ctx, u.loadProgress().Leader); err != nil {
		return err
	}
	err := repository.CheckBundle(ctx, u.bucket(), id)
	if errors.Is(err, repository.ErrMissing) {
		return fmt.Errorf("the leader's bucket does not have what this node has uploaded: %w", ErrDifferentBuckets)
	}
	return err
}

// restartGenerations is a step of taking over the bucket. It makes the log refuse all bundles that were uploaded
// earlier, because they may be in another bucket.
func (u *Uploader) restartGenerations(ctx context.Context, term uint64, newBucket bool) error {
	a := &u.admission
	a.mu.Lock()
	a.shared, a.trusted = false, map[trustedWriter]bool{}
	a.raisesOwed, a.raisedAt = 0, u.opts.Now()
	a.mu.Unlock()
	if !u.opts.Node.Catalog().Objects().HasDirectTopics() {
		return nil
	}
	outdated, err := u.isNewestBundleMissing(ctx)
	if storage.DamageIn(err) != nil {
		outdated, err = true, nil // the backup must not wait for the repair
	}
	if err != nil {
		return err
	}
	return u.opts.Node.Append(ctx, core.NewControl(catalog.SkipGeneration(term, newBucket || outdated)))
}

// raiseGenerationIfDue begins a new generation from time to time while stubs arrive, so that old folders can be
// deleted.
func (tiering *tierer) raiseGenerationIfDue(ctx context.Context) error {
	u := tiering.u
	interval := max(regularListingInterval(u.backupRetention())/generationsPerListing, u.opts.interval())
	a := &u.admission
	a.mu.Lock()
	due := a.raisesOwed > 0 && u.opts.Now()-a.raisedAt >= interval
	a.mu.Unlock()
	if !due {
		return nil
	}
	if err := u.opts.Node.Append(ctx, core.NewControl(catalog.RaiseGeneration(tiering.Term))); err != nil {
		return err
	}
	oldest := catalog.OldestAccepted(u.opts.Node.Catalog().Objects().Generation().Current)
	a.mu.Lock()
	defer a.mu.Unlock()
	a.raisesOwed--
	a.raisedAt = u.opts.Now()
	maps.DeleteFunc(a.trusted, func(w trustedWriter, _ bool) bool { return w.generation < oldest })
	return nil
}

// floors computes the floors for a base backup whose snapshot is taken afterwards.
func (u *Uploader) floors(ctx context.Context) (repository.Floors, error) {
	metadata := u.opts.Node.Catalog()
	// Read the generation before the stubs. A stub that is committed in between is then of this generation's time.
	direct := metadata.Objects().DirectTopics()
	floors := repository.Floors{
		Topics:        map[uint32]uint64{},
		NextPartition: direct.NextPartition,
		NewTopics:     catalog.OldestAccepted(direct.Generation.Current),
	}
	for _, t := range direct.Topics {
		oldest := direct.Generation.Current
		// A topic that salvage has recovered begins with stubs that name the folders of its former topic.
		folderTopics := map[uint32]bool{t.Partitions[0]: true}
		for _, partition := range t.Partitions {
			first, found, err := firstStub(ctx, u.opts.Node, partition, fromStart)
			if err != nil {
				return repository.Floors{}, err
			}
			if found {
				oldest = min(oldest, first.Bundle.Generation)
				folderTopics[first.Bundle.Topic] = true
			}
		}
		if !planted.Bug("floor at the first stub") {
			oldest = catalog.OldestAccepted(oldest)
		}
		for topic := range folderTopics {
			if floor, known := floors.Topics[topic]; !known || oldest < floor {
				floors.Topics[topic] = oldest
			}
		}
	}
	return floors, nil
}

// reconcileBundles runs once after each listing of the bucket. It looks for missing bundles in a sample, and deletes
// the folders that no base backup needs.
func (tiering *tierer) reconcileBundles(ctx context.Context, p progress) error {
	u := tiering.u
	keeper := &tiering.bundles
	if keeper.reconciledListing == p.listingCount {
		return nil
	}
	if keeper.compared {
		lost, _, err := findLostBundles(ctx, u.opts.Node, u.bucket())
		if err != nil {
			return err
		}
		if len(lost) > 0 || keeper.missing != nil {
			if err := tiering.setIncomplete(ctx, true); err != nil {
				return err
			}
			keeper.compared = false
		}
	}
	if err := tiering.deleteFolders(ctx, p); err != nil {
		return err
	}
	keeper.reconciledListing = p.listingCount
	return nil
}

// deleteFolders deletes the folders of bundles that are below the floors of all base backups.
func (tiering *tierer) deleteFolders(ctx context.Context, p progress) error {
	u := tiering.u
	if p.window == (restoreWindow{}) {
		return nil
	}
	if planted.Bug("restores need no bundles") {
		now, _ := u.floors(ctx)
		p.needsFolder = now.Needs
	}
	folders, err := repository.ListFolders(ctx, u.bucket())
	if err != nil {
		return err
	}
	for _, folder := range slices.DeleteFunc(folders, p.needsFolder) {
		if err := u.claims.Check(ctx, p.Leader); err != nil {
			return err
		}
		if err := folder.Delete(ctx, u.bucket()); err != nil {
			return err
		}
	}
	return nil
}
