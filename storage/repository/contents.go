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

	bucket           bucket.Bucket
	segments         map[string]bucket.Object // the files of the base backups, by key
	lastBackupNumber int64                    // the highest number of any base backup, including interrupted ones
	archived         archivedSegments         // the entries that were uploaded after base backups
	tiered           TieredSizes              // the objects of tiered storage
	damagedKeys      DamageMarkers            // the objects that are known to be damaged
	tempObjects      []bucket.Object          // unfinished uploads, and leftover test objects of CheckAccess

	// A head is a small object with which a cluster reserves the repository, and records how far its backup reaches.
	// Several clusters may have written one, but only one of them owns the repository.
	reservedBy      []Cluster        // the clusters that have a head
	headPosition    storage.Position // from the owning cluster's head
	headErr         error            // why headPosition is unknown
	foreignHeadKeys []string         // the heads of the other clusters, which Prune deletes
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

// listOnce lists all objects of a backup repository, and reads those that hold its metadata.
//
// A backup may be running meanwhile. An object refers only to objects that were written before it, so the referring
// ones are listed first. Otherwise a new manifest, for example, could name segments that seem to be missing.
func listOnce(ctx context.Context, b bucket.Bucket, t Transfer) (*Contents, error) {
	c := &Contents{bucket: b, segments: map[string]bucket.Object{}}
	if err := c.readMetadata(ctx, t); err != nil {
		return nil, err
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

// readMetadata reads the head objects, with which clusters reserve the repository and record how far their backup
// reaches, and then the manifests of the base backups. The manifests show which cluster owns the repository, and only
// that cluster's head counts.
func (c *Contents) readMetadata(ctx context.Context, t Transfer) error {
	heads, err := c.list(ctx, headDir)
	if err != nil {
		return err
	}
	c.reservedBy = reservingClusters(heads)
	positions := map[Cluster]storage.Position{}
	damage := map[Cluster]error{}
	for _, cluster := range c.reservedBy {
		var h head
		err := getJSON(ctx, c.bucket, headKey(cluster), &h)
		if err != nil && !isDamage(err) {
			return err
		}
		positions[cluster], damage[cluster] = storage.Position(h.RestorableEnd), err
	}
	if err := c.readBaseBackups(ctx, t); err != nil {
		return err
	}
	bucketOwner := c.Owner()
	if bucketOwner != 0 {
		c.headPosition, c.headErr = positions[bucketOwner], damage[bucketOwner]
		if !slices.Contains(c.reservedBy, bucketOwner) {
			c.headErr = missingError(headKey(bucketOwner))
		}
	}
	for _, cluster := range c.reservedBy {
		if cluster != bucketOwner {
			c.foreignHeadKeys = append(c.foreignHeadKeys, headKey(cluster))
		}
	}
	return nil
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
			c.BaseBackups = append(c.BaseBackups, base)
			c.lastBackupNumber = max(c.lastBackupNumber, base.number)
		}
	}
	err = t.forEach(ctx, len(c.BaseBackups), func(ctx context.Context, i int) error {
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
	bucketOwner := c.Owner()
	objects, err := c.list(ctx, logDir)
	for _, o := range objects {
		if segment, ok := parseArchivedSegment(o); ok && segment.Cluster == bucketOwner {
			c.archived = append(c.archived, segment)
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
		if backup, ok := uploadingBackupOf(o.Key); ok {
			c.segments[o.Key] = o
			c.lastBackupNumber = max(c.lastBackupNumber, backup.number)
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
				base.Err = c.checkFile(f)
			}
		}
	}
}

// checkFile returns an error if f is not in the listing, has the wrong size, or is marked as damaged.
func (c *Contents) checkFile(f file) error {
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

// isContinuousBackup reports whether a cluster uploads to the repository. Otherwise any backups in it are manual ones,
// each of which stands alone.
func (c *Contents) isContinuousBackup() bool { return c.Owner() != 0 }

// CheckOwner returns an error that wraps [ErrForeign] unless the repository is unused, or belongs to the given cluster.
func (c *Contents) CheckOwner(cluster Cluster) error {
	return ownership{newestBaseBackup: c.newestBaseBackup(), reservedBy: c.reservedBy}.check(cluster)
}

// interruptedBackupKeys returns the sorted keys of the segments that unfinished base backups have uploaded since the
// newest complete one.
func (c *Contents) interruptedBackupKeys() []string {
	newest := c.newestBaseBackup()
	return slices.DeleteFunc(slices.Sorted(maps.Keys(c.segments)), func(key string) bool {
		backup, _ := uploadingBackupOf(key)
		return newest != nil && backup.number <= newest.number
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

// Range is a restore window: a stretch of the log to any point of which the backup can be restored.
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
		// A manual backup always gets its own range, because no archived segments continue it.
		inLastRange := len(ranges) > 0 && base.End.Index <= ranges[len(ranges)-1].End.Index
		if !inLastRange || base.isManual() {
			segments, end := c.archived.contiguousAfter(base.End)
			next := Range{End: end}
			if len(segments) > 0 {
				next.Until = segments[len(segments)-1].Modified
			}
			ranges = append(ranges, next)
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
	problems = c.appendBaseBackupProblems(problems)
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

// appendBaseBackupProblems appends an error for each damaged base backup, and for each gap that a lost archived segment
// has left after a base backup.
func (c *Contents) appendBaseBackupProblems(problems []error) []error {
	var checkedUpToIndex uint64
	for i, base := range c.BaseBackups {
		// Base backups share files, so several can have the same error.
		sameError := func(p error) bool { return p.Error() == base.Err.Error() }
		if base.Err != nil && !slices.ContainsFunc(problems, sameError) {
			problems = append(problems, base.Err)
		}
		alreadyChecked := i > 0 && base.End.Index <= checkedUpToIndex
		if alreadyChecked || !base.hasManifest() {
			continue
		}
		_, restorableEnd := c.archived.contiguousAfter(base.End)
		if err := c.checkForLoss(i, restorableEnd); err != nil {
			problems = append(problems, err)
		}
		checkedUpToIndex = restorableEnd.Index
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
	nextBackup := c.nextBaseBackup(i, restorableEnd)
	inGap := func(index uint64) bool {
		return index > restorableEnd.Index && (nextBackup == nil || index < nextBackup.End.Index)
	}
	lost := inGap(c.headPosition.Index)
	if nextBackup != nil && nextBackup.manifest.RestorableIndex > restorableEnd.Index {
		lost = true
	}
	for _, segment := range c.archived {
		hasNextEntry := segment.PreviousIndex <= restorableEnd.Index && restorableEnd.Index < segment.Last.Index
		if inGap(segment.RestorableIndex) || hasNextEntry && segment.Err != nil {
			lost = true
		}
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
	keys := c.unneededSegmentKeys()
	for _, key := range keys {
		delete(c.segments, key)
	}
	keys = append(keys, c.foreignHeadKeys...) // left by other clusters that have tried to reserve the repository
	c.archived = slices.DeleteFunc(c.archived, func(segment ArchivedSegment) bool {
		inOldestBackup := segment.Last.Index <= c.BaseBackups[0].End.Index
		if inOldestBackup {
			keys = append(keys, segment.Key())
		}
		return inOldestBackup
	})
	for _, o := range c.tempObjects {
		if now.Sub(o.Modified) >= StrayAge {
			keys = append(keys, o.Key)
		}
	}
	c.foreignHeadKeys, c.tempObjects = nil, nil
	return deleteKeys(ctx, c.bucket, keys)
}

// unneededSegmentKeys returns the sorted keys of the uploaded segments that none of c.BaseBackups needs.
func (c *Contents) unneededSegmentKeys() []string {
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
	if c.isContinuousBackup() {
		// A damaged or missing manifest cannot protect its segments, so keep all uploads after the oldest backup.
		maps.DeleteFunc(unneeded, func(key string, _ bucket.Object) bool {
			backup, _ := uploadingBackupOf(key)
			return backup.number > c.BaseBackups[0].number
		})
	}
	return slices.Sorted(maps.Keys(unneeded))
}

// errEmpty returns the error for a repository without a base backup.
func (c *Contents) errEmpty() error {
	// A cluster has reserved the repository, but has not recorded any restorable position yet.
	if len(c.reservedBy) > 0 && c.headPosition.Index == 0 {
		return fmt.Errorf("%w in %s: the cluster has not finished its first base backup", ErrEmpty, c.bucket)
	}
	return errors.Join(append(c.Problems(), fmt.Errorf("%w in %s", ErrEmpty, c.bucket))...)
}
