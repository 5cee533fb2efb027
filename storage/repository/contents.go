package repository

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/bucket"
)

// StrayAge is the age at which a temporary object, from an unfinished upload or from [CheckAccess], counts as abandoned
// and may be deleted.
const StrayAge = time.Hour

// checkKey matches the keys of the temporary objects that [CheckAccess] writes. Their names come from crypto/rand.Text.
var checkKey = regexp.MustCompile(`^` + checkDir + `/[A-Z2-7]{26}$`)

// IsIn reports whether dir looks like a backup repository, because it has one of the usual subdirectories.
func IsIn(dir string) bool {
	return slices.ContainsFunc([]string{headDir, baseDir, segmentDir}, func(name string) bool {
		info, err := os.Stat(filepath.Join(dir, name))
		return err == nil && info.IsDir()
	})
}

// Contents is a listing of a backup repository, as returned by [List]. Its methods must not be called concurrently.
type Contents struct {
	// BaseBackups are sorted from oldest to newest.
	BaseBackups []*BaseBackup

	bucket bucket.Bucket
	// A head is a small object with which a cluster reserves the repository, and records how far its backup reaches.
	reservedBy       []Cluster                // the clusters that have a head
	headPosition     storage.Position         // how far the backup reaches, according to the owning cluster's head
	headErr          error                    // why headPosition is unknown
	archived         archivedSegments         // the owning cluster's uploads of entries that follow a base backup
	segments         map[string]bucket.Object // the files of the base backups, by key
	tiered           TieredSizes              // the objects of tiered storage
	damagedKeys      DamageMarkers            // the keys of objects that are known to be damaged
	lastBackupNumber int64                    // the highest number of any base backup, including interrupted ones
	foreignHeadKeys  []string                 // keys of the heads of other clusters
	tempObjects      []bucket.Object          // unfinished files, and leftover test objects of CheckAccess
}

// List lists a repository and reads its manifests, ignoring unknown keys. Damage does not make it fail, but is reported
// by [Contents.Problems]. The error wraps storage.ErrVersion if a later version has written the repository.
func List(ctx context.Context, b bucket.Bucket, t Transfer) (*Contents, error) {
	c, err := listOnce(ctx, b, t)
	// A listing is not atomic, so a concurrent writer can make objects look missing.
	if err == nil && len(c.Problems()) > 0 {
		c, err = listOnce(ctx, b, t)
	}
	return c, err
}

// listOnce lists all objects of a backup repository. It also reads the manifests of the base backups, and the head
// objects, which record how far each cluster's backup reaches.
func listOnce(ctx context.Context, b bucket.Bucket, t Transfer) (*Contents, error) {
	c := &Contents{bucket: b, segments: map[string]bucket.Object{}}
	heads, err := c.list(ctx, headDir)
	if err != nil {
		return nil, err
	}
	c.reservedBy = headOwners(heads)
	// A backup may be running. An object refers only to objects that were written before it, so nothing looks missing
	// if the referring ones are listed first: heads, manifests, archived segments, and then base backups' segments.
	confirmed, damage := map[Cluster]jsonPosition{}, map[Cluster]error{}
	for _, cluster := range c.reservedBy {
		var h head
		err := getJSON(ctx, b, headKey(cluster), &h)
		if err != nil && !isDamage(err) {
			return nil, err
		}
		confirmed[cluster], damage[cluster] = h.RestorableEnd, err
	}
	if err := c.readBaseBackups(ctx, t); err != nil {
		return nil, err
	}
	// Only one head counts: that of the cluster that currently uploads to the repository.
	if owner := c.Owner(); owner != 0 {
		c.headPosition, c.headErr = storage.Position(confirmed[owner]), damage[owner]
		if !slices.Contains(c.reservedBy, owner) {
			c.headErr = missingError(headKey(owner))
		}
	}
	if err := cmp.Or(c.listArchivedSegments(ctx), c.listSegments(ctx)); err != nil {
		return nil, err
	}
	tiered, err := c.list(ctx, tierDir)
	if err != nil {
		return nil, err
	}
	c.tiered = tieredIn(tiered)
	// The result is not needed: as a side effect, list notes leftover temporary objects in c.tempObjects.
	_, err = c.list(ctx, checkDir)
	return c, err
}

// list returns the objects in a directory of the repository. Temporary objects go to c.tempObjects instead.
func (c *Contents) list(ctx context.Context, dir string) ([]bucket.Object, error) {
	objects, err := c.bucket.List(ctx, dir, "")
	return slices.DeleteFunc(objects, func(o bucket.Object) bool {
		stray := strings.Contains(path.Base(o.Key), bucket.Unfinished) || checkKey.MatchString(o.Key)
		if stray {
			c.tempObjects = append(c.tempObjects, o)
		}
		return stray
	}), err
}

// readBaseBackups reads the manifests of all base backups into c.BaseBackups, oldest first.
func (c *Contents) readBaseBackups(ctx context.Context, t Transfer) error {
	manifests, err := c.list(ctx, baseDir)
	if err != nil {
		return err
	}
	for _, m := range manifests {
		if base, ok := parseBaseKey(m.Key); ok {
			c.BaseBackups, c.lastBackupNumber = append(c.BaseBackups, base), max(c.lastBackupNumber, base.number)
		}
	}
	err = t.each(ctx, len(c.BaseBackups), func(ctx context.Context, i int) error {
		return c.BaseBackups[i].readManifest(ctx, c.bucket)
	})
	// Sort by the backups' serial numbers. Two leaders can use the same number, and their clocks may disagree, so the
	// last entry index breaks the tie.
	slices.SortStableFunc(c.BaseBackups, func(a, b *BaseBackup) int {
		return cmp.Or(cmp.Compare(a.number, b.number), cmp.Compare(a.End.Index, b.End.Index))
	})
	return err
}

// listArchivedSegments fills c.archived with the segments of the cluster that owns the repository.
func (c *Contents) listArchivedSegments(ctx context.Context) error {
	owner := c.Owner()
	// A cluster reserves the repository by writing a "head" object. If several clusters tried, only one became the
	// owner. Collect the heads of the others in c.foreignHeadKeys, which Prune deletes.
	for _, cluster := range c.reservedBy {
		if cluster != owner {
			c.foreignHeadKeys = append(c.foreignHeadKeys, headKey(cluster))
		}
	}
	objects, err := c.list(ctx, logDir)
	for _, o := range objects {
		if p, ok := parseArchivedSegment(o); ok && p.Cluster == owner {
			c.archived = append(c.archived, p)
		}
	}
	c.archived.sort()
	return err
}

// listSegments lists the segment objects of all base backups, and checks the manifests against them.
func (c *Contents) listSegments(ctx context.Context) error {
	objects, err := c.list(ctx, segmentDir)
	for _, o := range objects {
		// The key names the backup that uploaded the segment. Its number counts as used, even if it was interrupted.
		if sender, ok := uploadingBackupOf(o.Key); ok {
			c.segments[o.Key], c.lastBackupNumber = o, max(c.lastBackupNumber, sender.number)
		}
	}
	c.checkBaseBackups()
	return err
}

// checkBaseBackups sets Err in each base backup that has a missing or damaged file.
func (c *Contents) checkBaseBackups() {
	for _, base := range c.BaseBackups {
		for _, f := range base.manifest.Files {
			if base.Err == nil {
				base.Err = c.check(f)
			}
		}
	}
}

// check returns an error if f is not in the listing, has the wrong size, or is marked as damaged.
func (c *Contents) check(f file) error {
	o, found := c.segments[f.Key]
	if !found {
		return missingError(f.Key)
	}
	return cmp.Or(checkSize(o, f.Size), c.damagedKeys.Check(f.Key))
}

// newestBaseBackup returns the newest base backup with a readable manifest, or nil.
func (c *Contents) newestBaseBackup() *BaseBackup {
	for _, base := range slices.Backward(c.BaseBackups) {
		if base.hasManifest() {
			return base
		}
	}
	return nil
}

// Owner returns the cluster that uploads to the repository: the one that wrote the newest base backup. Before the first
// backup, it is the only cluster that has reserved the repository. If there is no such cluster, Owner returns 0.
func (c *Contents) Owner() Cluster {
	if newest := c.newestBaseBackup(); newest != nil {
		return newest.Cluster
	}
	if len(c.reservedBy) == 1 {
		return c.reservedBy[0]
	}
	return 0
}

// CheckOwner returns an error that wraps [ErrForeign] unless the repository is unused, or belongs to the given cluster.
func (c *Contents) CheckOwner(cluster Cluster) error {
	return ownership{c.newestBaseBackup(), c.reservedBy}.check(cluster)
}

// interruptedBackupKeys returns the sorted keys of the segments that unfinished base backups have uploaded since the
// newest complete one.
func (c *Contents) interruptedBackupKeys() []string {
	newest := c.newestBaseBackup()
	return slices.DeleteFunc(slices.Sorted(maps.Keys(c.segments)), func(key string) bool {
		sender, _ := uploadingBackupOf(key) // the base backup that uploaded the segment
		return newest != nil && sender.number <= newest.number
	})
}

// Interrupted reports whether a base backup was begun after the newest complete one. Its objects are kept until another
// base backup is complete.
func (c *Contents) Interrupted() bool { return len(c.interruptedBackupKeys()) > 0 }

// HasHead reports whether the owning cluster's head object, which records how far the backup reaches, is present and
// intact.
func (c *Contents) HasHead() bool { return c.headErr == nil }

// Size returns the total bytes of the base backups' segments, the archived segments and the tiered objects.
func (c *Contents) Size() int64 {
	bytes := c.tiered.Bytes() + int64(len(c.tiered))*trailerBytes
	for _, o := range c.segments {
		bytes += o.Size
	}
	for i := range c.archived {
		bytes += c.archived[i].Size + trailerBytes
	}
	return bytes
}

// Range is a restore window: a stretch of the log's history to any point of which the backup can be restored.
type Range struct {
	// BaseBackups is never empty. The window begins with the first one.
	BaseBackups []*BaseBackup
	// End is the position at which the window ends, and Until the time of its last upload.
	End   storage.Position
	Until time.Time
}

// Ranges returns the periods to which the backup can be restored, oldest first, judging by the listing alone. Each
// begins with a base backup, and lasts as long as archived segments follow without a gap.
func (c *Contents) Ranges() (ranges []Range) {
	for _, base := range c.BaseBackups {
		if base.Err != nil {
			continue
		}
		// Begin a new range if the previous one does not reach this backup. A backup taken by hand with zue-client has
		// Cluster 0, and always gets its own range, because no archived segments continue it.
		if n := len(ranges); n == 0 || base.Cluster == 0 || base.End.Index > ranges[n-1].End.Index {
			run, end := c.archived.contiguousAfter(base.End)
			ranges = append(ranges, Range{End: end})
			if len(run) > 0 {
				ranges[n].Until = run[len(run)-1].Modified
			}
		}
		r := &ranges[len(ranges)-1]
		r.BaseBackups = append(r.BaseBackups, base)
		if base.Time.After(r.Until) {
			r.Until = base.Time
		}
	}
	return ranges
}

// Problems returns the damage to the backups that is evident from the list of the bucket's objects. Each error wraps
// ErrMissing or ErrDamaged.
func (c *Contents) Problems() (problems []error) {
	if c.headErr != nil {
		problems = append(problems, c.headErr)
	}
	var reached uint64
	for i, base := range c.BaseBackups {
		// Base backups share files, so several can have the same error.
		sameError := func(p error) bool { return p.Error() == base.Err.Error() }
		if base.Err != nil && !slices.ContainsFunc(problems, sameError) {
			problems = append(problems, base.Err)
		}
		// Follow the archived segments that continue the log after this backup, and check that they do not break off
		// early. Skip that if those of an earlier backup have already reached this one.
		if base.hasManifest() && (i == 0 || base.End.Index > reached) {
			_, end := c.archived.contiguousAfter(base.End)
			if err := c.checkForLoss(i, end); err != nil {
				problems = append(problems, err)
			}
			reached = end.Index
		}
	}
	// The head object records how far the backup could once be restored. If that is not 0, a base backup has existed.
	if len(c.BaseBackups) == 0 && c.headPosition.Index > 0 {
		problems = append(problems, fmt.Errorf("%w: all base backups are gone", ErrMissing))
	}
	for i := range c.archived {
		if c.archived[i].Err != nil {
			problems = append(problems, c.archived[i].Err)
		}
	}
	return problems
}

// nextBaseBackup returns the first base backup after c.BaseBackups[i] that ends after the given log position, or nil.
func (c *Contents) nextBaseBackup(i int, end storage.Position) *BaseBackup {
	for _, base := range c.BaseBackups[i+1:] {
		if base.End.Index > end.Index {
			return base
		}
	}
	return nil
}

// checkForLoss returns a [*GapError] if the archived segment after restorableEnd has been lost. restorableEnd is the
// last position that can be restored from c.BaseBackups[i].
//
// A missing segment is harmless if its upload never finished. To tell the difference, objects in the bucket record up
// to which entry the backup was restorable when they were written (RestorableIndex). For example, if a restore
// now ends at entry 100, but an object records 120, a segment was lost. A damaged next segment is a loss too.
func (c *Contents) checkForLoss(i int, restorableEnd storage.Position) error {
	next := c.nextBaseBackup(i, restorableEnd)
	// Ignore an index at or after the end of the next base backup: it was restorable from there, despite the gap.
	beyond := func(confirmed uint64) bool {
		return confirmed > restorableEnd.Index && (next == nil || confirmed < next.End.Index)
	}
	lost := beyond(c.headPosition.Index) || next != nil && next.manifest.RestorableIndex > restorableEnd.Index
	for k := range c.archived {
		p := &c.archived[k]
		lost = lost || beyond(p.RestorableIndex) ||
			p.Err != nil && p.PreviousIndex <= restorableEnd.Index && p.Last.Index > restorableEnd.Index
	}
	if lost {
		return &GapError{restorableEnd}
	}
	return nil
}

// GapError means that a restore cannot continue beyond After, because the next archived segment is missing or damaged.
type GapError struct{ After storage.Position }

// Error implements error.
func (e *GapError) Error() string {
	return fmt.Sprintf("%v or damaged: the archived segment after entry %d, from global offset %d on",
		ErrMissing, e.After.Index, e.After.Offset)
}

// Unwrap returns ErrMissing.
func (e *GapError) Unwrap() error { return ErrMissing }

// Prune deletes c.BaseBackups[:firstKept], and all backup objects that the remaining base backups do not need. Unless
// firstKept is 0, c.BaseBackups[firstKept] must be undamaged. The listing must not include a base backup that is still
// being written. Prune also deletes temporary objects that are at least [StrayAge] old.
func (c *Contents) Prune(ctx context.Context, firstKept int, now time.Time) error {
	if len(c.BaseBackups) == 0 {
		return nil
	}
	var manifests []string
	for _, base := range c.BaseBackups[:firstKept] {
		manifests = append(manifests, base.Key())
	}
	// Delete the manifests first, so that no base backup is ever incomplete.
	if err := deleteKeys(ctx, c.bucket, manifests); err != nil {
		return err
	}
	c.BaseBackups = slices.Clone(c.BaseBackups[firstKept:])
	unneeded := maps.Clone(c.segments)
	for _, base := range c.BaseBackups {
		for _, f := range base.manifest.Files {
			delete(unneeded, f.Key)
		}
	}
	// Keep the segments of an interrupted base backup, because the next attempt reuses them.
	for _, key := range c.interruptedBackupKeys() {
		delete(unneeded, key)
	}
	// If a backup's manifest is damaged or missing, the loop above has not protected its segments. So if a cluster
	// uploads here, also keep every segment that was uploaded by a backup newer than the oldest remaining one.
	if c.Owner() != 0 {
		maps.DeleteFunc(unneeded, func(key string, _ bucket.Object) bool {
			sender, _ := uploadingBackupOf(key)
			return sender.number > c.BaseBackups[0].number
		})
	}
	// c.foreignHeadKeys has the objects with which other clusters have tried to reserve the repository.
	keys := append(slices.Sorted(maps.Keys(unneeded)), c.foreignHeadKeys...)
	maps.DeleteFunc(c.segments, func(key string, _ bucket.Object) bool { return unneeded[key].Key != "" })
	// No restore needs the archived segments whose entries are all in the oldest remaining base backup.
	c.archived = slices.DeleteFunc(c.archived, func(p ArchivedSegment) bool {
		old := p.Last.Index <= c.BaseBackups[0].End.Index
		if old {
			keys = append(keys, p.Key())
		}
		return old
	})
	for _, o := range c.tempObjects {
		if now.Sub(o.Modified) >= StrayAge {
			keys = append(keys, o.Key)
		}
	}
	c.foreignHeadKeys, c.tempObjects = nil, nil
	return deleteKeys(ctx, c.bucket, keys)
}

// errEmpty returns the error for a repository without a base backup.
func (c *Contents) errEmpty() error {
	// A cluster has reserved the repository, but has not recorded any restorable position yet.
	if len(c.reservedBy) > 0 && c.headPosition.Index == 0 {
		return fmt.Errorf("%w in %s: the cluster has not finished its first base backup", ErrEmpty, c.bucket)
	}
	return errors.Join(append(c.Problems(), fmt.Errorf("%w in %s", ErrEmpty, c.bucket))...)
}
