package rebuild

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/storage/repository"
)

// maxVerifyPasses bounds how often a repository is verified while its cluster keeps deleting expired objects.
const maxVerifyPasses = 10

// ErrNoBucket says that a log has tiered records, but that the bucket with their objects is unknown.
var ErrNoBucket = errors.New("the tiered records cannot be verified without their bucket")

// Verifier checks a backup by reading every byte that a restore could need, including the tiered objects of the
// restored topics. It must not be used concurrently.
type Verifier struct {
	// Bucket has the tiered objects. Default: the repository itself, if it is a continuous backup.
	Bucket bucket.Bucket
	// FormerBuckets are buckets that the cluster used earlier. They are searched for objects that are not in Bucket.
	FormerBuckets []bucket.Bucket
	// Locate, if set, gets the newest log, and its bucket followed by the former ones. It returns the same kind of list
	// with the places in which the objects really are, which after a promotion include folders of these buckets.
	Locate func(newest *Source, named []bucket.Bucket) []bucket.Bucket
	// History selects one log if diverged copies of a cluster have written to the repository: see
	// [repository.Contents.ChooseHistory].
	History string
	// Transfer says how objects are read.
	Transfer repository.Transfer

	intact map[repository.Tiered]bool // the tiered objects verified so far, which are not downloaded again
	// intactBundles is the same for the bundles of direct topics, each with the index of the bucket that has it.
	intactBundles map[batch.BundleID]int
}

// Verdict is the result of verifying a backup.
type Verdict struct {
	// Problems has an error for each object that is missing or damaged.
	Problems []error
	// Newest is the log that a restore to the end would get. It can be nil if there are problems.
	Newest *Source
	// Bytes is the total size of the backup's objects that were verified.
	Bytes int64
	// Bucket is where the tiered objects were expected, or nil. InFormer counts the objects that were not there, but
	// were found in a bucket that the cluster used earlier.
	Bucket   bucket.Bucket
	InFormer int
	// Lost has the offsets of direct topics in Newest at which consumers stop, because of bundles among the Problems.
	Lost repository.Loss
	// GivenUp counts the missing or damaged bundles that are no problem, because an operator has accepted their loss.
	GivenUp int
}

// neededObjects is a set of tiered objects to verify. Each value describes the object's records, for error messages.
type neededObjects map[repository.Tiered]string

// addLive adds to n the tiered objects that consumers can still read, at the point that the replay of log s has
// reached.
func (n neededObjects) addLive(s *Source) {
	all, _ := s.catalog.Reader().Objects().AllLive() // can fail only on a running node
	for _, objects := range all {
		for _, o := range slices.Backward(objects) {
			// Go from the partition's newest object to its oldest. If n has o, an earlier call added the older ones
			// too.
			if _, known := n[o.Tiered]; known {
				break
			}
			n[o.Tiered] = s.catalog.Reader().Objects().Describe(&o)
		}
	}
}

// labelUnusedBy extends the descriptions of the tiered objects that the newest log in a backup no longer uses. An error
// about such an object then tells the operator that the latest state is not affected.
func (n neededObjects) labelUnusedBy(newest *Source) {
	used := neededObjects{}
	used.addLive(newest)
	for object, description := range n {
		n[object] = cmp.Or(used[object], description+", which only a restore to an earlier point needs")
	}
}

// Log verifies the tiered objects of a log that [Open] has read and, with Options.ListBundles, its bundles. The error
// wraps [ErrNoBucket], or is one of [Source.Topics] or of a bucket.
func (v *Verifier) Log(ctx context.Context, s *Source) (*Verdict, error) {
	if err := s.checkUsable(); err != nil {
		return nil, err
	}
	verdict := &Verdict{Newest: s, Bucket: v.Bucket}
	needed := neededObjects{}
	needed.addLive(s)
	bundles := neededBundles{}
	bundles.add(s)
	return verdict, v.checkBucket(ctx, verdict, needed, bundles)
}

// Repository verifies all restore points of a repository or, if base is not empty, those that begin with this base
// backup. Errors: [ErrNoBucket], [repository.ErrEmpty], [*repository.ForkError], and errors of a bucket.
//
// A running cluster deletes expired objects, which then look missing. But the next listing no longer refers to them, so
// a problem counts only if two passes in a row have found it.
func (v *Verifier) Repository(ctx context.Context, b bucket.Bucket, base string) (*Verdict, error) {
	seen := map[string]bool{}
	for range maxVerifyPasses {
		verdict, err := v.verifyOnce(ctx, b, base)
		if err != nil || len(verdict.Problems) == 0 {
			return verdict, err
		}
		if slices.ContainsFunc(verdict.Problems, func(p error) bool { return seen[p.Error()] }) {
			return verdict, nil
		}
		clear(seen)
		for _, p := range verdict.Problems {
			seen[p.Error()] = true
		}
	}
	return nil, fmt.Errorf(
		"%s was not verified, because its objects expire faster than they can be read: raise --bucket-keep", b)
}

// verifyOnce lists and verifies the backups in b once. If base is not "", it verifies only what a restore from the base
// backup with that name needs.
func (v *Verifier) verifyOnce(ctx context.Context, b bucket.Bucket, base string) (*Verdict, error) {
	c, err := repository.List(ctx, b, v.Transfer)
	if err != nil {
		return nil, err
	}
	if err := c.ChooseHistory(ctx, v.History, v.Transfer); err != nil {
		return nil, err
	}
	verdict := &Verdict{Bucket: v.Bucket}
	// A cluster that uploads its own backup keeps its tiered objects in the same bucket.
	uploadedByCluster := c.Owner() != 0
	if v.Bucket == nil && uploadedByCluster {
		verdict.Bucket = b
	}
	verifyAll := base == ""
	if verifyAll {
		if verdict.Problems, err = c.Verify(ctx, v.Transfer); err != nil {
			return nil, err
		}
	}
	bundles := neededBundles{}
	needed, err := v.readLogs(ctx, verdict, c, base, bundles)
	if err != nil {
		return nil, err
	}
	if err := v.checkBucket(ctx, verdict, needed, bundles); err != nil || !verifyAll {
		return verdict, err
	}
	// Check the remaining tiered objects too. The running cluster may need them, although the log entries that add them
	// are not in the backup yet.
	unrecorded := maps.Clone(c.Tiered())
	for o := range needed {
		delete(unrecorded, o.TieredID)
	}
	changed, err := repository.CheckUnrecorded(ctx, b, unrecorded, v.Transfer)
	verdict.Problems = append(verdict.Problems, changed...)
	verdict.Bytes = c.Size()
	return verdict, err
}

// readLogs replays the backups in c as a restore would, and adds any damage to verdict. It returns the tiered objects
// that a restore to any point in them needs. If base is not "", it replays only from the base backup with that name.
func (v *Verifier) readLogs(
	ctx context.Context, verdict *Verdict, c *repository.Contents, base string, bundles neededBundles,
) (neededObjects, error) {
	needed := neededObjects{}
	// First replay what a restore to the latest point would read.
	newest, err := c.Plan(repository.Point{BaseBackup: base})
	if err == nil {
		verdict.Bytes = newest.Size()
		verdict.Newest, err = v.readLog(ctx, newest, needed, bundles)
	}
	if err := verdict.recordIfDamage(err); err != nil {
		return nil, err
	}
	// Now replay the older ranges, each an unbroken stretch of the log that can be restored. That can read the same
	// segments many times, so do it only if there may be tiered objects to find.
	replayOlder := base == "" && verdict.mayUseTieredStorage()
	for _, r := range c.Ranges() {
		if !replayOlder {
			break
		}
		if verdict.Newest != nil && r.BaseBackups[0] == newest.BaseBackup {
			continue // replayed above
		}
		_, err := v.readLog(ctx, c.PlanRange(r), needed, bundles)
		if err := verdict.recordIfDamage(err); err != nil {
			return nil, err
		}
	}
	if verdict.Newest != nil {
		needed.labelUnusedBy(verdict.Newest)
	}
	return needed, nil
}

// readLog verifies that the backup objects in plan form a valid log. It also finds the tiered objects that a restore to
// any point after the base backup requires, and adds them to neededSet. It does the same for bundles.
func (v *Verifier) readLog(
	ctx context.Context, plan *repository.Plan, neededSet neededObjects, bundles neededBundles,
) (*Source, error) {
	// The objects that the replay collects count only if the log turns out to be valid.
	collected := neededObjects{}
	s, err := Inspect(ctx, plan, Options{Progress: v.Transfer.Progress, ListBundles: true, neededObjects: collected})
	if err != nil {
		return nil, err
	}
	if err := cmp.Or(s.checkUsable(), s.checkEnd()); err != nil {
		return nil, err
	}
	collected.addLive(s) // the objects that consumers can still read at the end of the log
	maps.Copy(neededSet, collected)
	bundles.add(s)
	return s, nil
}

// mayUseTieredStorage reports whether the backup that is being verified may refer to tiered objects. It is false only
// if no bucket for them is known, and the newest log is readable and shows no sign of them.
func (v *Verdict) mayUseTieredStorage() bool {
	return v.Bucket != nil || v.Newest == nil || v.Newest.mayHaveTieredObjects()
}

// recordIfDamage adds err to v.Problems, once, and returns nil if err says that the backup is damaged or incomplete.
// Any other error, such as a network failure, is returned unchanged.
func (v *Verdict) recordIfDamage(err error) error {
	damage := []error{repository.ErrMissing, repository.ErrDamaged, ErrDamaged, ErrIncomplete}
	if !slices.ContainsFunc(damage, func(kind error) bool { return errors.Is(err, kind) }) {
		return err
	}
	if !slices.ContainsFunc(v.Problems, func(p error) bool { return p.Error() == err.Error() }) {
		v.Problems = append(v.Problems, err)
	}
	return nil
}

// checkBucket verifies the needed tiered objects and bundles, and adds any damage to verdict.
func (v *Verifier) checkBucket(
	ctx context.Context, verdict *Verdict, objects neededObjects, bundles neededBundles,
) error {
	if len(objects) == 0 && len(bundles) == 0 {
		return nil
	}
	if verdict.Bucket == nil {
		return errors.Join(append(verdict.Problems, ErrNoBucket)...)
	}
	buckets := append([]bucket.Bucket{verdict.Bucket}, v.FormerBuckets...)
	if v.Locate != nil && verdict.Newest != nil {
		buckets = v.Locate(verdict.Newest, buckets)
	}
	if err := v.checkObjects(ctx, verdict, objects, buckets); err != nil {
		return err
	}
	return v.checkBundles(ctx, verdict, bundles, buckets)
}

// checkObjects verifies each needed tiered object, and adds any damage to verdict. Like a server, it reads an object
// from the first bucket that has it.
func (v *Verifier) checkObjects(
	ctx context.Context, verdict *Verdict, needed neededObjects, buckets []bucket.Bucket,
) error {
	listed, err := repository.ListTiered(ctx, buckets[0])
	if err != nil {
		return err
	}
	// v.intact remembers the objects that an earlier call has verified, so that they are not downloaded again.
	if v.intact == nil {
		v.intact = map[repository.Tiered]bool{}
	}
	unread := slices.SortedFunc(maps.Keys(needed), func(a, b repository.Tiered) int {
		return cmp.Or(cmp.Compare(a.Partition, b.Partition), cmp.Compare(a.First, b.First))
	})
	unread = slices.DeleteFunc(unread, func(o repository.Tiered) bool { return v.intact[o] })
	anyBucket := repository.WithFallbacks(buckets...)
	damage, err := repository.CheckTiered(ctx, anyBucket, unread, v.Transfer)
	if err != nil {
		return err
	}
	for i, o := range unread {
		if _, found := listed[o.TieredID]; found { // only the listed size reveals an object that is too long
			damage[i] = cmp.Or(listed.Check(&o), damage[i])
		}
		v.intact[o] = damage[i] == nil
		if damage[i] != nil {
			verdict.Problems = append(verdict.Problems, fmt.Errorf("%s: %w", needed[o], damage[i]))
		}
	}
	// Count the objects that exist only in a bucket that the cluster used earlier.
	for o := range needed {
		if _, found := listed[o.TieredID]; !found && v.intact[o] && len(buckets) > 1 {
			verdict.InFormer++
		}
	}
	return nil
}
