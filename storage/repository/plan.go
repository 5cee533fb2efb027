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

// copyBytes is how much is written to a file at a time. For longer writes, Linux looks for large pages, which can take five times as long.
const copyBytes = 128 << 10

// Point is a point in the history of a log. The zero Point is its end. At most one of Time, Offset and Index may be set.
type Point struct {
	// Base, if set, is the name of the base to begin with.
	BaseBackup string
	// Time is a time by the clocks of the cluster.
	Time time.Time
	// Offset is the global offset of the first record after the point.
	Offset uint64
	// Index is the index of the first entry after the point.
	Index uint64
}

// after reports whether the point is not before the end of a base.
func (p *Point) after(base *BaseBackup) bool {
	switch {
	case p.Offset > 0:
		return base.readable() && base.End.Offset < p.Offset
	case p.Index > 0:
		return base.readable() && base.End.Index < p.Index
	}
	return p.Time.IsZero() || !base.Time.After(p.Time)
}

// within reports whether no entry after a piece is needed to find the point.
func (p *Point) within(piece *ArchivedSegment) bool {
	return p.Offset > 0 && piece.Last.Offset >= p.Offset || p.Index > 0 && piece.Last.Index >= p.Index ||
		!p.Time.IsZero() && piece.Passed > p.Time.UnixMilli()
}

// Plan has the objects of a log that includes a point.
type Plan struct {
	BaseBackup       *BaseBackup
	ArchivedSegments []*ArchivedSegment
	// End is the place after the log's last entry.
	End storage.Position
	// Inside says that the point may be before the end of Base, because no earlier base and pieces reach it.
	Inside bool
	// Unreachable is the global offset at which later pieces end, if a gap keeps the plan from reaching the point; otherwise 0. The
	// cluster has not finished its uploads, or the base after the gap.
	Unreachable uint64

	bucket bucket.Bucket
}

// Plan chooses the objects for a restore to a point. It skips a damaged base if an earlier one and the pieces replace it. The error wraps
// [ErrEmpty], [ErrChanged] or [ErrMissing]; it may be a [*GapError].
func (c *Contents) Plan(p Point) (*Plan, error) {
	if len(c.BaseBackups) == 0 {
		return nil, c.errEmpty()
	}
	wanted := len(c.BaseBackups) - 1
	for wanted > 0 && !p.after(c.BaseBackups[wanted]) {
		wanted--
	}
	if p.BaseBackup != "" {
		if wanted = slices.IndexFunc(c.BaseBackups, func(b *BaseBackup) bool { return b.Name == p.BaseBackup }); wanted < 0 {
			return nil, fmt.Errorf("%w %s in %s", ErrEmpty, p.BaseBackup, c.bucket)
		}
	}
	if !p.after(c.BaseBackups[wanted]) {
		return c.inside(c.BaseBackups[wanted])
	}
	used := wanted
	for used > 0 && c.BaseBackups[used].Err != nil && c.Owner() != 0 && p.BaseBackup == "" {
		used--
	}
	plan := &Plan{BaseBackup: c.BaseBackups[used], bucket: c.bucket}
	plan.ArchivedSegments, plan.End = c.pieces.follow(plan.BaseBackup.End)
	if plan.BaseBackup.Err != nil || plan.End.Index < c.BaseBackups[wanted].End.Index {
		return nil, c.BaseBackups[wanted].Err
	}
	if last := slices.IndexFunc(plan.ArchivedSegments, p.within); last >= 0 {
		plan.ArchivedSegments, plan.End = plan.ArchivedSegments[:last+1], plan.ArchivedSegments[last].Last
		return plan, nil
	}
	if p.Offset > 0 && p.Offset <= plan.End.Offset {
		return plan, nil
	}
	if err := c.checkReach(used, plan.End); err != nil {
		return nil, err
	}
	if next := c.after(wanted, plan.End); next != nil && p.BaseBackup == "" {
		return c.inside(next)
	}
	for i := range c.pieces {
		if last := c.pieces[i].Last; last.Offset > plan.End.Offset {
			plan.Unreachable = max(plan.Unreachable, last.Offset)
		}
	}
	return plan, nil
}

// PlanRange returns the plan whose log passes through all points of a result of [Contents.Ranges].
func (c *Contents) PlanRange(r Range) *Plan {
	plan := &Plan{BaseBackup: r.BaseBackups[0], bucket: c.bucket}
	plan.ArchivedSegments, plan.End = c.pieces.follow(plan.BaseBackup.End)
	return plan
}

// inside returns the plan for a point inside a base.
func (c *Contents) inside(base *BaseBackup) (*Plan, error) {
	if base.Err != nil {
		return nil, base.Err
	}
	return &Plan{BaseBackup: base, End: base.End, Inside: true, bucket: c.bucket}, nil
}

// FindDeletion returns the index of the last control entry whose body matches, or 0. It reads only pieces with Piece.Deletes.
func (c *Contents) FindDeletion(ctx context.Context, matches func(body []byte) bool) (index uint64, err error) {
	newestFirst := slices.SortedFunc(slices.Values(c.pieces), func(a, b ArchivedSegment) int { return cmp.Compare(b.Last.Index, a.Last.Index) })
	for _, p := range newestFirst {
		if !p.Deletes || p.Last.Index <= index {
			continue
		}
		entries, err := p.excerpt(ctx, c.bucket, storage.Position{}, Transfer{})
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
	for _, piece := range p.ArchivedSegments {
		bytes += piece.Size
	}
	return bytes
}

// planFile is a file of the log of a plan.
type planFile struct {
	name string
	file
	// If overlap is not nil, the object is this piece, and the log needs only its entries after the place after.
	overlap *ArchivedSegment
	after   storage.Position
}

// files returns the segments of the log.
func (p *Plan) files() (files []planFile) {
	for _, f := range p.BaseBackup.manifest.Files {
		files = append(files, planFile{name: f.name(), file: f})
	}
	at := p.BaseBackup.End
	for _, piece := range p.ArchivedSegments {
		f := planFile{name: layout.SegmentName(at.Index + 1), file: file{piece.Key(), piece.Size}}
		if piece.Before < at.Index {
			f.overlap, f.after = piece, at
		}
		files, at = append(files, f), piece.Last
	}
	return files
}

// copy writes a file to w. Its checksum is verified only afterwards.
func (p *Plan) copy(ctx context.Context, w io.Writer, f *planFile, t Transfer) error {
	if f.overlap != nil {
		entries, err := f.overlap.excerpt(ctx, p.bucket, f.after, t)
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

// Fetch writes the files of the log durably to an empty directory. It verifies the checksums of the objects, but not that the entries form
// a log. Errors: [ErrMissing], [ErrChanged], and errors of the file system.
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

// Verify reads all segments and pieces, and checks them, their entries, and that the pieces continue the log. It returns
// [Contents.Problems], and an error for each further object that is damaged. It marks these in c, so that later ranges and plans avoid them.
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
	for i := range c.pieces {
		c.pieces[i].Err = cmp.Or(c.pieces[i].Err, damage[c.pieces[i].Key()])
	}
	forks, err := c.findForks(ctx, startOf)
	if err != nil {
		return nil, err
	}
	return append(problems, forks...), nil
}

// peekStart returns the place before the first entry of a segment, or the zero place after an error. The next reader gets that error, too.
func peekStart(segment *bufio.Reader) storage.Position {
	data, err := segment.Peek(layout.SegmentHeaderSize)
	if err != nil {
		return storage.Position{}
	}
	header, _ := layout.ParseSegmentHeader(data)
	return header.Before
}

// findForks marks the first piece after each base that belongs to another history, and returns the errors of these pieces. startOf has the
// place before each piece, by its key.
func (c *Contents) findForks(ctx context.Context, startOf map[string]storage.Position) (forks []error, err error) {
	checked := map[storage.Position]bool{}
	for _, base := range c.BaseBackups {
		if base.Err != nil {
			continue
		}
		run, _ := c.pieces.follow(base.End)
		for at := base.End; len(run) > 0 && !checked[at]; at, run = run[0].Last, run[1:] {
			checked[at] = true
			p := run[0]
			continues := startOf[p.Key()] == at
			if p.Before < at.Index {
				_, err := p.excerpt(ctx, c.bucket, at, Transfer{})
				if isDamage(err) { // it has expired since it was read
					return append(forks, err), nil
				}
				if err != nil && !errors.Is(err, storage.ErrCorrupt) {
					return nil, err
				}
				continues = err == nil
			}
			if !continues {
				p.Err = changed(p.Key(), "it does not continue the log; if two copies of a data directory have used this prefix, choose another one, with this one in --former-bucket if topics are tiered")
				forks = append(forks, p.Err)
				break
			}
		}
	}
	return forks, nil
}

// undamaged returns the segments and the pieces that look right in the listing.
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
	for _, p := range c.pieces {
		if p.Err == nil {
			files = append(files, planFile{name: layout.SegmentName(p.Before + 1), file: file{p.Key(), p.Size}})
		}
	}
	return files
}
