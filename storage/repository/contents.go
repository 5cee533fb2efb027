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

// StrayAge is the age from which on no process needs an unfinished file, or the object of [CheckAccess].
const StrayAge = time.Hour

var checkKey = regexp.MustCompile(`^` + checkDir + `/[A-Z2-7]{26}$`)

// IsIn reports whether a directory looks like a repository.
func IsIn(dir string) bool {
	return slices.ContainsFunc([]string{headDir, baseDir, segmentDir}, func(name string) bool {
		info, err := os.Stat(filepath.Join(dir, name))
		return err == nil && info.IsDir()
	})
}

// Contents is what a repository had during a survey. Its methods must not be called concurrently.
type Contents struct {
	// BaseBackups has the oldest base first.
	BaseBackups []*BaseBackup

	bucket     bucket.Bucket
	heads      []Cluster
	head       storage.Position // that the owner's head confirms
	headErr    error            // why that is unknown
	pieces     pieces           // of the owner
	segments   map[string]bucket.Object
	tiered     TieredSizes
	markers    DamageMarkers   // see AvoidDamaged
	lastNumber int64           // of all bases, also interrupted ones
	foreign    []string        // keys of the heads of other clusters
	strays     []bucket.Object // unfinished files, and objects of CheckAccess
}

// List lists a repository, and reads its manifests. It ignores objects whose keys it does not know. Damage is in the result, and no error.
// The error wraps storage.ErrVersion if a later version has written the repository.
func List(ctx context.Context, b bucket.Bucket, t Transfer) (*Contents, error) {
	c, err := survey(ctx, b, t)
	if err == nil && len(c.Problems()) > 0 { // a listing is no snapshot, so a writer can make objects look missing
		c, err = survey(ctx, b, t)
	}
	return c, err
}

func survey(ctx context.Context, b bucket.Bucket, t Transfer) (*Contents, error) {
	c := &Contents{bucket: b, segments: map[string]bucket.Object{}}
	heads, err := c.list(ctx, headDir)
	if err != nil {
		return nil, err
	}
	c.heads = claimants(heads)
	// Objects refer to earlier ones, so the order is: heads, manifests, pieces, segments.
	confirmed, damage := map[Cluster]place{}, map[Cluster]error{}
	for _, cluster := range c.heads {
		var h head
		err := getJSON(ctx, b, headKey(cluster), &h)
		if err != nil && !isDamage(err) {
			return nil, err
		}
		confirmed[cluster], damage[cluster] = h.Confirmed, err
	}
	if err := c.readBaseBackups(ctx, t); err != nil {
		return nil, err
	}
	if owner := c.Owner(); owner != 0 {
		c.head, c.headErr = storage.Position(confirmed[owner]), damage[owner]
		if !slices.Contains(c.heads, owner) {
			c.headErr = missing(headKey(owner))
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
	_, err = c.list(ctx, checkDir)
	return c, err
}

// list lists a directory, and sets the strays aside.
func (c *Contents) list(ctx context.Context, dir string) ([]bucket.Object, error) {
	objects, err := c.bucket.List(ctx, dir, "")
	return slices.DeleteFunc(objects, func(o bucket.Object) bool {
		stray := strings.Contains(path.Base(o.Key), bucket.Unfinished) || checkKey.MatchString(o.Key)
		if stray {
			c.strays = append(c.strays, o)
		}
		return stray
	}), err
}

func (c *Contents) readBaseBackups(ctx context.Context, t Transfer) error {
	manifests, err := c.list(ctx, baseDir)
	if err != nil {
		return err
	}
	for _, m := range manifests {
		if base, ok := parseBaseKey(m.Key); ok {
			c.BaseBackups, c.lastNumber = append(c.BaseBackups, base), max(c.lastNumber, base.number)
		}
	}
	err = t.each(ctx, len(c.BaseBackups), func(ctx context.Context, i int) error { return c.BaseBackups[i].read(ctx, c.bucket) })
	// Two leaders can use the same number, and their clocks do not say which base is later.
	slices.SortStableFunc(c.BaseBackups, func(a, b *BaseBackup) int {
		return cmp.Or(cmp.Compare(a.number, b.number), cmp.Compare(a.End.Index, b.End.Index))
	})
	return err
}

func (c *Contents) listArchivedSegments(ctx context.Context) error {
	owner := c.Owner()
	for _, cluster := range c.heads {
		if cluster != owner {
			c.foreign = append(c.foreign, headKey(cluster))
		}
	}
	objects, err := c.list(ctx, logDir)
	for _, o := range objects {
		if p, ok := parseArchivedSegment(o); ok && p.Cluster == owner {
			c.pieces = append(c.pieces, p)
		}
	}
	c.pieces.sort()
	return err
}

func (c *Contents) listSegments(ctx context.Context) error {
	objects, err := c.list(ctx, segmentDir)
	for _, o := range objects {
		if sender, ok := senderOf(o.Key); ok {
			c.segments[o.Key], c.lastNumber = o, max(c.lastNumber, sender.number)
		}
	}
	c.checkBaseBackups()
	return err
}

// checkBaseBackups sets the error of each base with a missing or damaged file.
func (c *Contents) checkBaseBackups() {
	for _, base := range c.BaseBackups {
		for _, f := range base.manifest.Files {
			if base.Err == nil {
				base.Err = c.check(f)
			}
		}
	}
}

// check returns an error unless the listing has a file.
func (c *Contents) check(f file) error {
	o, found := c.segments[f.Key]
	if !found {
		return missing(f.Key)
	}
	return cmp.Or(checkSize(o, f.Size), c.markers.Check(f.Key))
}

// newest returns the newest base with a readable manifest, or nil.
func (c *Contents) newest() *BaseBackup {
	for _, base := range slices.Backward(c.BaseBackups) {
		if base.readable() {
			return base
		}
	}
	return nil
}

// Owner returns the cluster that uploads to the repository, or 0.
func (c *Contents) Owner() Cluster {
	if newest := c.newest(); newest != nil {
		return newest.Cluster
	}
	if len(c.heads) == 1 {
		return c.heads[0]
	}
	return 0
}

// CheckOwner returns an error that wraps [ErrForeign] unless the repository is unused, or belongs to a cluster.
func (c *Contents) CheckOwner(cluster Cluster) error {
	return ownership{c.newest(), c.heads}.check(cluster)
}

// interrupted returns the sorted keys of the segments that were sent for bases after the newest one.
func (c *Contents) interrupted() []string {
	newest := c.newest()
	return slices.DeleteFunc(slices.Sorted(maps.Keys(c.segments)), func(key string) bool {
		sender, _ := senderOf(key)
		return newest != nil && sender.number <= newest.number
	})
}

// Interrupted reports whether a base was begun after the newest one. Its objects stay until there is a new base.
func (c *Contents) Interrupted() bool { return len(c.interrupted()) > 0 }

// HasHead reports whether the owner's head is undamaged.
func (c *Contents) HasHead() bool { return c.headErr == nil }

// Size returns the bytes of all segments, pieces and tiered objects.
func (c *Contents) Size() int64 {
	bytes := c.tiered.Bytes() + int64(len(c.tiered))*trailerBytes
	for _, o := range c.segments {
		bytes += o.Size
	}
	for i := range c.pieces {
		bytes += c.pieces[i].Size + trailerBytes
	}
	return bytes
}

// Range is a part of the log's history in which a restore can end anywhere.
type Range struct {
	// BaseBackups has at least one base. The range begins with the first one.
	BaseBackups []*BaseBackup
	// End is the place at which the range ends, and Until the time of its last upload.
	End   storage.Position
	Until time.Time
}

// Ranges returns what can be restored, oldest first, as far as a listing shows that. Each base without pieces is a range.
func (c *Contents) Ranges() (ranges []Range) {
	for _, base := range c.BaseBackups {
		if base.Err != nil {
			continue
		}
		if n := len(ranges); n == 0 || base.Cluster == 0 || base.End.Index > ranges[n-1].End.Index {
			run, end := c.pieces.follow(base.End)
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

// Problems returns the damage that a listing shows. Each error wraps ErrMissing or ErrChanged.
func (c *Contents) Problems() (problems []error) {
	if c.headErr != nil {
		problems = append(problems, c.headErr)
	}
	var reached uint64
	for i, base := range c.BaseBackups {
		if base.Err != nil && !slices.ContainsFunc(problems, func(p error) bool { return p.Error() == base.Err.Error() }) { // bases share files
			problems = append(problems, base.Err)
		}
		if base.readable() && (i == 0 || base.End.Index > reached) {
			_, end := c.pieces.follow(base.End)
			if err := c.checkReach(i, end); err != nil {
				problems = append(problems, err)
			}
			reached = end.Index
		}
	}
	if len(c.BaseBackups) == 0 && c.head.Index > 0 {
		problems = append(problems, fmt.Errorf("%w: all bases are gone", ErrMissing))
	}
	for i := range c.pieces {
		if c.pieces[i].Err != nil {
			problems = append(problems, c.pieces[i].Err)
		}
	}
	return problems
}

// after returns the first base after position i that ends after a place, or nil.
func (c *Contents) after(i int, end storage.Position) *BaseBackup {
	for _, base := range c.BaseBackups[i+1:] {
		if base.End.Index > end.Index {
			return base
		}
	}
	return nil
}

// checkReach returns an error if an object confirms entries after end, the last place that the base at position i and its pieces reach.
func (c *Contents) checkReach(i int, end storage.Position) error {
	next := c.after(i, end)
	beyond := func(confirmed uint64) bool {
		return confirmed > end.Index && (next == nil || confirmed < next.End.Index)
	}
	lost := beyond(c.head.Index) || next != nil && next.manifest.Confirmed > end.Index
	for k := range c.pieces {
		p := &c.pieces[k]
		lost = lost || beyond(p.Confirmed) || p.Err != nil && p.Before <= end.Index && p.Last.Index > end.Index
	}
	if lost {
		return &GapError{end}
	}
	return nil
}

// GapError says that the piece after a place is missing or damaged.
type GapError struct{ After storage.Position }

// Error implements error.
func (e *GapError) Error() string {
	return fmt.Sprintf("%v or damaged: the piece of the log after entry %d, from global offset %d on", ErrMissing, e.After.Index, e.After.Offset)
}

// Unwrap returns ErrMissing.
func (e *GapError) Unwrap() error { return ErrMissing }

// Prune deletes the bases before position first in c.Bases, and all objects that the other bases do not need. Unless first is 0,
// that base must be undamaged. The survey must not have seen a base that is still being written. Prune also deletes unfinished files
// that are [StrayAge] older than now.
func (c *Contents) Prune(ctx context.Context, first int, now time.Time) error {
	if len(c.BaseBackups) == 0 {
		return nil
	}
	var manifests []string
	for _, base := range c.BaseBackups[:first] {
		manifests = append(manifests, base.Key())
	}
	if err := deleteKeys(ctx, c.bucket, manifests); err != nil { // first, so that no base is ever incomplete
		return err
	}
	c.BaseBackups = slices.Clone(c.BaseBackups[first:])
	unneeded := maps.Clone(c.segments)
	for _, base := range c.BaseBackups {
		for _, f := range base.manifest.Files {
			delete(unneeded, f.Key)
		}
	}
	for _, key := range c.interrupted() {
		delete(unneeded, key)
	}
	if c.Owner() != 0 { // a later base whose manifest is damaged or missing keeps its segments for as long as an intact one would
		maps.DeleteFunc(unneeded, func(key string, _ bucket.Object) bool {
			sender, _ := senderOf(key)
			return sender.number > c.BaseBackups[0].number
		})
	}
	keys := append(slices.Sorted(maps.Keys(unneeded)), c.foreign...)
	maps.DeleteFunc(c.segments, func(key string, _ bucket.Object) bool { return unneeded[key].Key != "" })
	c.pieces = slices.DeleteFunc(c.pieces, func(p ArchivedSegment) bool {
		old := p.Last.Index <= c.BaseBackups[0].End.Index
		if old {
			keys = append(keys, p.Key())
		}
		return old
	})
	for _, o := range c.strays {
		if now.Sub(o.Modified) >= StrayAge {
			keys = append(keys, o.Key)
		}
	}
	c.foreign, c.strays = nil, nil
	return deleteKeys(ctx, c.bucket, keys)
}

// errEmpty returns the error for a repository without a base.
func (c *Contents) errEmpty() error {
	if len(c.heads) > 0 && c.head.Index == 0 {
		return fmt.Errorf("%w in %s: the cluster has not finished its first base", ErrEmpty, c.bucket)
	}
	return errors.Join(append(c.Problems(), fmt.Errorf("%w in %s", ErrEmpty, c.bucket))...)
}
