package repository

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"path/filepath"
	"slices"
	"time"

	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/storage/inspect"
	"github.com/zue-log/zue/storage/internal/layout"
	"github.com/zue-log/zue/storage/vfs"
)

// copyBytes is how much is written to a file at a time. A larger write makes Linux look for large memory pages, which
// can make writing five times slower.
const copyBytes = 128 << 10

// Point is the target of a restore. The zero Point is the end of the backup. At most one of Time, GlobalOffset and
// Index may be set.
type Point struct {
	// BaseBackup, if set, is the name of the base backup to start from.
	BaseBackup string
	// Time is a time by the clocks of the cluster.
	Time time.Time
	// GlobalOffset is the log-wide offset, counted across all partitions, of the first record after the point.
	GlobalOffset uint64
	// Index is the index of the first entry after the point.
	Index uint64
}

// isAfterBackup reports whether the restore target p is at or after the end of a base backup.
func (p *Point) isAfterBackup(base *BaseBackup) bool {
	switch {
	case p.GlobalOffset > 0:
		return base.hasManifest() && base.End.Offset < p.GlobalOffset
	case p.Index > 0:
		return base.hasManifest() && base.End.Index < p.Index
	}
	return p.Time.IsZero() || !base.Time.After(p.Time)
}

// isCoveredBy reports whether a restore to the target p needs nothing after this archived segment. The target is an
// offset, an entry index or a time. For a time, it uses segment.CoversUntilMillis: all later entries were appended
// after that moment.
func (p *Point) isCoveredBy(segment *ArchivedSegment) bool {
	return p.GlobalOffset > 0 && segment.Last.Offset >= p.GlobalOffset || p.Index > 0 && segment.Last.Index >= p.Index ||
		!p.Time.IsZero() && segment.CoversUntilMillis > p.Time.UnixMilli()
}

// Plan lists the objects that a restore must download: one base backup, and the archived segments that lead from it to
// the target.
type Plan struct {
	BaseBackup       *BaseBackup
	ArchivedSegments []*ArchivedSegment
	// End is the position after the last entry in these objects.
	End storage.Position
	// TargetInBaseBackup is true if the restore may have to stop in the middle of BaseBackup. That happens if no
	// earlier base backup and its archived segments reach the target.
	TargetInBaseBackup bool
	// UnreachableEndOffset is 0 unless archived segments are missing between End and the target. It is then the
	// log-wide offset at which the segments after that gap end. The cluster has yet to upload either the missing
	// segments, or a newer base backup that makes them unnecessary.
	UnreachableEndOffset uint64

	bucket bucket.Bucket
}

// Plan chooses the objects for a restore to the target p: a base backup, which is a full copy of the log, and the
// archived segments that continue it. It avoids a damaged base backup if an earlier one and the archived segments can
// replace it. The error wraps [ErrEmpty], [ErrDamaged] or [ErrMissing]; it may be a [*GapError].
func (c *Contents) Plan(p Point) (*Plan, error) {
	if len(c.BaseBackups) == 0 {
		return nil, c.errEmpty()
	}
	// Start from the newest base backup that precedes the target.
	wanted := len(c.BaseBackups) - 1
	for wanted > 0 && !p.isAfterBackup(c.BaseBackups[wanted]) {
		wanted--
	}
	if p.BaseBackup != "" {
		wanted = slices.IndexFunc(c.BaseBackups, func(b *BaseBackup) bool { return b.Name == p.BaseBackup })
		if wanted < 0 {
			return nil, fmt.Errorf("%w %s in %s", ErrEmpty, p.BaseBackup, c.bucket)
		}
	}
	if !p.isAfterBackup(c.BaseBackups[wanted]) {
		// The target lies within this base backup, so no archived segments are needed.
		return c.planInside(c.BaseBackups[wanted])
	}
	// If that backup is damaged, fall back to an earlier one. The archived segments must then bridge the difference.
	// That needs a cluster that uploads here (Owner), and a caller that has not asked for a specific backup.
	used := wanted
	for used > 0 && c.BaseBackups[used].Err != nil && c.Owner() != 0 && p.BaseBackup == "" {
		used--
	}
	plan := &Plan{BaseBackup: c.BaseBackups[used], bucket: c.bucket}
	plan.ArchivedSegments, plan.End = c.archived.contiguousAfter(plan.BaseBackup.End)
	if plan.BaseBackup.Err != nil || plan.End.Index < c.BaseBackups[wanted].End.Index {
		return nil, c.BaseBackups[wanted].Err
	}
	// Stop at the first archived segment that reaches the target.
	if last := slices.IndexFunc(plan.ArchivedSegments, p.isCoveredBy); last >= 0 {
		plan.ArchivedSegments, plan.End = plan.ArchivedSegments[:last+1], plan.ArchivedSegments[last].Last
		return plan, nil
	}
	if p.GlobalOffset > 0 && p.GlobalOffset <= plan.End.Offset {
		return plan, nil
	}
	// The segments may end before the target. Unless objects were lost, try the next base backup, which may contain it.
	if err := c.checkForLoss(used, plan.End); err != nil {
		return nil, err
	}
	if next := c.nextBaseBackup(wanted, plan.End); next != nil && p.BaseBackup == "" {
		return c.planInside(next)
	}
	// If more archived segments exist beyond a gap, tell the caller how far they go.
	for i := range c.archived {
		if last := c.archived[i].Last; last.Offset > plan.End.Offset {
			plan.UnreachableEndOffset = max(plan.UnreachableEndOffset, last.Offset)
		}
	}
	return plan, nil
}

// PlanRange returns a plan that covers a whole restore window, from its first base backup to its end. r must come from
// [Contents.Ranges].
func (c *Contents) PlanRange(r Range) *Plan {
	plan := &Plan{BaseBackup: r.BaseBackups[0], bucket: c.bucket}
	plan.ArchivedSegments, plan.End = c.archived.contiguousAfter(plan.BaseBackup.End)
	return plan
}

// planInside returns the plan for a restore whose target lies within the given base backup, so that no archived
// segments are needed.
func (c *Contents) planInside(base *BaseBackup) (*Plan, error) {
	if base.Err != nil {
		return nil, base.Err
	}
	return &Plan{BaseBackup: base, End: base.End, TargetInBaseBackup: true, bucket: c.bucket}, nil
}

// FindDeletion searches the archived segments for the last deletion of a topic, and returns its entry index, or 0. The
// matches callback gets the body of each metadata entry, and recognizes the wanted one. Only the segments whose keys
// say that they delete a topic are downloaded.
func (c *Contents) FindDeletion(ctx context.Context, matches func(body []byte) bool) (index uint64, err error) {
	newestFirst := slices.SortedFunc(slices.Values(c.archived), func(a, b ArchivedSegment) int {
		return cmp.Compare(b.Last.Index, a.Last.Index)
	})
	for _, p := range newestFirst {
		if !p.DeletesTopic || p.Last.Index <= index {
			continue
		}
		// Download the segment. The zero Position selects all its entries.
		entries, err := p.downloadEntriesAfter(ctx, c.bucket, storage.Position{}, Transfer{})
		if err != nil {
			return 0, err
		}
		err = entries.VisitControl(func(at uint64, body []byte) {
			if matches(body) {
				index = max(index, at)
			}
		})
		if err != nil {
			return 0, err
		}
	}
	return index, nil
}

// Size returns the bytes that Fetch downloads.
func (p *Plan) Size() int64 {
	bytes := p.BaseBackup.Size()
	for _, segment := range p.ArchivedSegments {
		bytes += segment.Size
	}
	return bytes
}

// planFile is a segment file that a restore creates, and the object from which it is downloaded.
type planFile struct {
	name string
	file
	// overlap is set if the object is an archived segment that overlaps the previous file. Only its entries after
	// previousEnd are then needed.
	overlap     *ArchivedSegment
	previousEnd storage.Position
}

// files returns the segment files of the restored log, in order: those of the base backup, and then one for each
// object with later entries (archived segment).
func (p *Plan) files() (files []planFile) {
	for _, f := range p.BaseBackup.manifest.Files {
		files = append(files, planFile{name: f.name(), file: f})
	}
	at := p.BaseBackup.End
	for _, segment := range p.ArchivedSegments {
		f := planFile{name: layout.SegmentName(at.Index + 1), file: file{segment.Key(), segment.Size}}
		if segment.PreviousIndex < at.Index {
			// The object begins before the previous file ends, so its first entries must be skipped.
			f.overlap, f.previousEnd = segment, at
		}
		files, at = append(files, f), segment.Last
	}
	return files
}

// copy downloads f to w. The checksum is verified only at the end, so w may have received damaged bytes if copy fails.
func (p *Plan) copy(ctx context.Context, w io.Writer, f *planFile, t Transfer) error {
	if f.overlap != nil {
		// The object overlaps the previous file, so write only the entries that follow that file.
		entries, err := f.overlap.downloadEntriesAfter(ctx, p.bucket, f.previousEnd, t)
		if err != nil {
			return err
		}
		return entries.Write(w)
	}
	return t.get(ctx, p.bucket, f.Key, f.Size, func(r io.Reader) error {
		buffer := make([]byte, min(f.Size, copyBytes))
		for {
			n, err := io.ReadFull(r, buffer) // few large writes, although the network delivers small parts
			if _, failed := w.Write(buffer[:n]); failed != nil || err == io.EOF {
				return failed
			}
			if err != nil && (err != io.ErrUnexpectedEOF || n == 0) {
				return err
			}
		}
	})
}

// Fetch writes the files of the log durably to an empty directory. It verifies the checksums of the objects, but not
// that the entries form a log. Errors: [ErrMissing], [ErrDamaged], and errors of the file system.
func (p *Plan) Fetch(ctx context.Context, fsys vfs.FS, dir string, t Transfer) error {
	create := func(name string, write func(io.Writer) error) error {
		f, err := fsys.Create(filepath.Join(dir, name))
		if err != nil {
			return err
		}
		if err = write(io.NewOffsetWriter(f, 0)); err == nil {
			err = f.Sync()
		}
		return cmp.Or(err, f.Close())
	}
	files := p.files()
	err := t.each(ctx, len(files), func(ctx context.Context, i int) error {
		return create(files[i].name, func(w io.Writer) error { return p.copy(ctx, w, &files[i], t) })
	})
	if err != nil {
		return err
	}
	err = create(layout.StateName, func(w io.Writer) error {
		_, err := w.Write(p.BaseBackup.manifest.State)
		return err
	})
	return cmp.Or(err, fsys.SyncDir(dir))
}

// Verify downloads the whole backup: the full copies of the log (base backups), and the segments that were archived
// after them. It verifies their checksums and entries. It returns the problems that c already knew of, plus an error
// for each further damaged object. It marks those objects in c, so that a restore avoids them.
func (c *Contents) Verify(ctx context.Context, t Transfer) (problems []error, err error) {
	files := c.undamaged()
	starts := make([]storage.Position, len(files))
	found, err := t.findDamage(ctx, len(files), func(ctx context.Context, i int) error {
		f := &files[i]
		return t.get(ctx, c.bucket, f.Key, f.Size, func(r io.Reader) error {
			segment := bufio.NewReader(r)
			starts[i] = peekStart(segment)
			return inspect.CheckSegment(f.name, f.Size, segment)
		})
	})
	if err != nil {
		return nil, err
	}
	problems = c.Problems()
	damage, startOf := map[string]error{}, map[string]storage.Position{}
	for i, err := range found {
		startOf[files[i].Key] = starts[i]
		if err != nil {
			problems, damage[files[i].Key] = append(problems, err), err
		}
	}
	for _, base := range c.BaseBackups {
		for _, f := range base.manifest.Files {
			base.Err = cmp.Or(base.Err, damage[f.Key])
		}
	}
	for i := range c.archived {
		c.archived[i].Err = cmp.Or(c.archived[i].Err, damage[c.archived[i].Key()])
	}
	// An intact segment may still come from a diverged copy of the cluster (a fork). So check that each archived
	// segment starts where the previous one ends.
	forks, err := c.findForks(ctx, startOf)
	if err != nil {
		return nil, err
	}
	return append(problems, forks...), nil
}

// peekStart returns the log position before a segment's first entry, without consuming any input. After an error it
// returns zero, and leaves the error to the next read.
func peekStart(segment *bufio.Reader) storage.Position {
	data, err := segment.Peek(layout.SegmentHeaderSize)
	if err != nil {
		return storage.Position{}
	}
	header, _ := layout.ParseSegmentHeader(data)
	return header.StartLogPos
}

// findForks finds archived segments that a diverged copy of the cluster has uploaded. From the end of each base backup,
// it follows the archived segments in order. Each must continue exactly where the previous one ends, with the same hash
// of the log. findForks marks the first one that does not as damaged, and returns the errors of all that it has marked.
// startOf maps each segment's key to its start position.
func (c *Contents) findForks(ctx context.Context, startOf map[string]storage.Position) (forks []error, err error) {
	checked := map[storage.Position]bool{}
	for _, base := range c.BaseBackups {
		if base.Err != nil {
			continue
		}
		run, _ := c.archived.contiguousAfter(base.End)
		for at := base.End; len(run) > 0 && !checked[at]; at, run = run[0].Last, run[1:] {
			checked[at] = true
			p := run[0]
			continues := startOf[p.Key()] == at
			if p.PreviousIndex < at.Index {
				// The segment overlaps the previous object, so download it to compare the hash in its middle.
				_, err := p.downloadEntriesAfter(ctx, c.bucket, at, Transfer{})
				if isDamage(err) { // the object was intact a moment ago, so it has just expired and been deleted
					return append(forks, err), nil
				}
				if err != nil && !errors.Is(err, storage.ErrCorrupt) {
					return nil, err
				}
				continues = err == nil // ErrCorrupt means that it has another hash there
			}
			if !continues {
				p.Err = damagedError(p.Key(), "it does not continue the log; if two copies of a data directory have used this prefix, choose another one, with this one in --former-bucket if topics are tiered")
				forks = append(forks, p.Err)
				break
			}
		}
	}
	return forks, nil
}

// undamaged returns the segments of base backups, and the archived segments, for which the listing shows no damage.
func (c *Contents) undamaged() (files []planFile) {
	seen := map[string]bool{}
	for _, base := range c.BaseBackups {
		for _, f := range base.manifest.Files {
			if !seen[f.Key] && c.check(f) == nil {
				files = append(files, planFile{name: f.name(), file: f})
			}
			seen[f.Key] = true
		}
	}
	for _, p := range c.archived {
		if p.Err == nil {
			files = append(files, planFile{name: layout.SegmentName(p.PreviousIndex + 1), file: file{p.Key(), p.Size}})
		}
	}
	return files
}
