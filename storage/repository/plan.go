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

// isCoveredBy reports whether a restore to the target p needs nothing after this archived segment.
func (p *Point) isCoveredBy(segment *ArchivedSegment) bool {
	reachesOffset := p.GlobalOffset > 0 && segment.Last.Offset >= p.GlobalOffset
	reachesIndex := p.Index > 0 && segment.Last.Index >= p.Index
	reachesTime := !p.Time.IsZero() && segment.CoversUntilMillis > p.Time.UnixMilli()
	return reachesOffset || reachesIndex || reachesTime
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

// Plan chooses the objects for a restore to target: a base backup, which is a full copy of the log, and the archived
// segments that continue it. It avoids a damaged base backup if an earlier one and the archived segments can replace
// it. The error wraps [ErrEmpty], [ErrDamaged] or [ErrMissing]; it may be a [*GapError].
func (c *Contents) Plan(target Point) (*Plan, error) {
	preferred, err := c.preferredBaseBackup(target)
	if err != nil {
		return nil, err
	}
	if !target.isAfterBackup(c.BaseBackups[preferred]) {
		return c.planInside(c.BaseBackups[preferred])
	}
	mayUseOtherBackup := target.BaseBackup == ""
	chosen := preferred
	if mayUseOtherBackup && c.isContinuousBackup() {
		for chosen > 0 && c.BaseBackups[chosen].Err != nil {
			chosen--
		}
	}
	plan := c.longestPlanFrom(c.BaseBackups[chosen])
	if plan.BaseBackup.Err != nil || plan.End.Index < c.BaseBackups[preferred].End.Index {
		return nil, c.BaseBackups[preferred].Err // nothing can replace the damaged backup
	}
	if reached := plan.trimTo(target); reached {
		return plan, nil
	}
	// The segments may end before the target. Unless objects were lost, try the next base backup, which may contain it.
	if err := c.checkForLoss(chosen, plan.End); err != nil {
		return nil, err
	}
	if next := c.nextBaseBackup(preferred, plan.End); next != nil && mayUseOtherBackup {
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

// preferredBaseBackup returns the index in c.BaseBackups of the best start for a restore, ignoring damage. That is the
// backup that target names, or else the newest one before target, or else the oldest one.
func (c *Contents) preferredBaseBackup(target Point) (int, error) {
	if len(c.BaseBackups) == 0 {
		return 0, c.errEmpty()
	}
	if target.BaseBackup != "" {
		i := slices.IndexFunc(c.BaseBackups, func(b *BaseBackup) bool { return b.Name == target.BaseBackup })
		if i < 0 {
			return 0, fmt.Errorf("%w %s in %s", ErrEmpty, target.BaseBackup, c.bucket)
		}
		return i, nil
	}
	i := len(c.BaseBackups) - 1
	for i > 0 && !target.isAfterBackup(c.BaseBackups[i]) {
		i--
	}
	return i, nil
}

// trimTo drops the archived segments that a restore to target does not need. It reports whether the plan is known to
// reach target.
func (p *Plan) trimTo(target Point) (reached bool) {
	last := slices.IndexFunc(p.ArchivedSegments, target.isCoveredBy)
	if last < 0 {
		// The base backup alone may still reach a target offset.
		return target.GlobalOffset > 0 && target.GlobalOffset <= p.End.Offset
	}
	p.ArchivedSegments = p.ArchivedSegments[:last+1]
	p.End = p.ArchivedSegments[last].Last
	return true
}

// PlanRange returns a plan that covers a whole restore window, from its first base backup to its end. r must come from
// [Contents.Ranges].
func (c *Contents) PlanRange(r Range) *Plan { return c.longestPlanFrom(r.BaseBackups[0]) }

// longestPlanFrom returns a plan to restore a base backup, and all archived segments that follow it without a gap.
func (c *Contents) longestPlanFrom(base *BaseBackup) *Plan {
	segments, end := c.archived.contiguousAfter(base.End)
	return &Plan{BaseBackup: base, ArchivedSegments: segments, End: end, bucket: c.bucket}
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
	for _, segment := range newestFirst {
		if !segment.DeletesTopic || segment.Last.Index <= index {
			continue
		}
		// Download the segment. The zero Position selects all its entries.
		entries, err := segment.downloadEntriesAfter(ctx, c.bucket, storage.Position{}, Transfer{})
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

// asFile describes the archived segment as a segment file of a restored log, named after its first entry.
func (p *ArchivedSegment) asFile() planFile {
	return planFile{name: layout.SegmentName(p.PreviousIndex + 1), file: file{p.Key(), p.Size}}
}

// files returns the segment files of the restored log, in order: those of the base backup, and then one for each
// archived segment.
func (p *Plan) files() (files []planFile) {
	for _, f := range p.BaseBackup.manifest.Files {
		files = append(files, planFile{name: f.name(), file: f})
	}
	previousEnd := p.BaseBackup.End
	for _, segment := range p.ArchivedSegments {
		f := planFile{name: layout.SegmentName(previousEnd.Index + 1), file: file{segment.Key(), segment.Size}}
		if segment.PreviousIndex < previousEnd.Index {
			// The object begins before the previous file ends, so its first entries must be skipped.
			f.overlap, f.previousEnd = segment, previousEnd
		}
		files = append(files, f)
		previousEnd = segment.Last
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
		return copyInChunks(w, r, min(f.Size, copyBytes))
	})
}

// copyInChunks is like io.Copy, but collects chunkBytes before each write, because the network delivers small parts.
func copyInChunks(w io.Writer, r io.Reader, chunkBytes int64) error {
	buffer := make([]byte, chunkBytes)
	for {
		n, readErr := io.ReadFull(r, buffer)
		if _, err := w.Write(buffer[:n]); err != nil || readErr == io.EOF {
			return err
		}
		partialChunk := readErr == io.ErrUnexpectedEOF && n > 0
		if readErr != nil && !partialChunk {
			return readErr
		}
	}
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
	err := t.forEach(ctx, len(files), func(ctx context.Context, i int) error {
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
	files := c.undamagedFiles()
	starts := make([]storage.Position, len(files))
	damage, err := t.findDamage(ctx, len(files), func(ctx context.Context, i int) error {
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
	damageByKey := map[string]error{}
	startOf := map[string]storage.Position{}
	for i, err := range damage {
		startOf[files[i].Key] = starts[i]
		if err != nil {
			problems = append(problems, err)
			damageByKey[files[i].Key] = err
		}
	}
	c.markDamaged(damageByKey)
	// An intact segment may still come from a diverged copy of the cluster (a fork). So check that each archived
	// segment starts where the previous one ends.
	forks, err := c.findForks(ctx, startOf)
	if err != nil {
		return nil, err
	}
	return append(problems, forks...), nil
}

// markDamaged sets Err in each base backup and archived segment that has a damaged object, unless Err is already set.
func (c *Contents) markDamaged(damageByKey map[string]error) {
	for _, base := range c.BaseBackups {
		for _, f := range base.manifest.Files {
			base.Err = cmp.Or(base.Err, damageByKey[f.Key])
		}
	}
	for i := range c.archived {
		c.archived[i].Err = cmp.Or(c.archived[i].Err, damageByKey[c.archived[i].Key()])
	}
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
		segments, _ := c.archived.contiguousAfter(base.End)
		previousEnd := base.End
		for _, segment := range segments {
			if checked[previousEnd] {
				break
			}
			checked[previousEnd] = true
			continues, err := c.continuesLog(ctx, segment, startOf[segment.Key()], previousEnd)
			if isDamage(err) { // the object was intact a moment ago, so it has just expired and been deleted
				return append(forks, err), nil
			}
			if err != nil {
				return nil, err
			}
			if !continues {
				segment.Err = damagedError(segment.Key(), "it does not continue the log; "+
					"if two copies of a data directory have used this prefix, choose another one, "+
					"with this one in --former-bucket if topics are tiered")
				forks = append(forks, segment.Err)
				break
			}
			previousEnd = segment.Last
		}
	}
	return forks, nil
}

// continuesLog reports whether an archived segment continues the log that ends at logEnd. A position includes a hash of
// all earlier entries, so the segment must either start at logEnd or pass through it.
func (c *Contents) continuesLog(
	ctx context.Context, segment *ArchivedSegment, segmentStart, logEnd storage.Position,
) (bool, error) {
	if overlaps := segment.PreviousIndex < logEnd.Index; !overlaps {
		return segmentStart == logEnd, nil
	}
	_, err := segment.downloadEntriesAfter(ctx, c.bucket, logEnd, Transfer{})
	if errors.Is(err, storage.ErrCorrupt) && !isDamage(err) {
		return false, nil // the object is intact, but has another hash at logEnd
	}
	return err == nil, err
}

// undamagedFiles returns the segments of base backups, and the archived segments, for which the listing shows no
// damage.
func (c *Contents) undamagedFiles() (files []planFile) {
	seen := map[string]bool{}
	for _, base := range c.BaseBackups {
		for _, f := range base.manifest.Files {
			if !seen[f.Key] && c.checkFile(f) == nil {
				files = append(files, planFile{name: f.name(), file: f})
			}
			seen[f.Key] = true
		}
	}
	for _, segment := range c.archived {
		if segment.Err == nil {
			files = append(files, segment.asFile())
		}
	}
	return files
}
