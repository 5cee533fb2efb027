package rebuild

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"path/filepath"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/repository"
)

// downloadDir is in the directory of the new log while that is built. It has the files of a backup.
const downloadDir = "download"

// PlanFor chooses the objects of a repository for a restore to a point. base is the name of the base to begin with, or "". Errors: see
// [repository.Contents.Plan].
func PlanFor(ctx context.Context, c *repository.Contents, base string, until Point) (*repository.Plan, error) {
	point := repository.Point{BaseBackup: base, Time: until.Time}
	if until.Time.IsZero() {
		point.Offset = until.Before
	}
	if until.DeletionOf == "" {
		return c.Plan(point)
	}
	var err error
	point.Index, err = c.FindDeletion(ctx, func(body []byte) bool { return catalog.Deletes(body, until.DeletionOf) })
	if err != nil {
		return nil, err
	}
	plan, err := c.Plan(point)
	if err == nil && point.Index == 0 { // only the base can have the deletion
		plan.ArchivedSegments, plan.End = nil, plan.BaseBackup.End
	}
	return plan, err
}

// Inspect is like [Open], for the log of a plan. It needs no disk. The source cannot be installed. It also returns errors of the repository.
func Inspect(ctx context.Context, plan *repository.Plan, o Options) (*Source, error) {
	view := plan.View(ctx)
	o.FS = view
	s, err := open(ctx, plan.BaseBackup.Key(), plan, o)
	if err = cmp.Or(view.Err(), err); err != nil {
		return nil, err
	}
	return s, nil
}

// Restore downloads the log of a plan, and builds the log of a new cluster from it in dir, which must pass [CheckVacant]. It needs little more
// room than the download if the file system has hard links, and otherwise twice as much. Before it builds, it calls opened with the verified
// log. It returns errors of opened, [repository.Plan.Fetch], [Open] and [Source.Install]. After an error or a crash, no server starts in dir.
func Restore(ctx context.Context, plan *repository.Plan, t repository.Transfer, dir string, o Options, opened func(*Source) error) (id core.Identity, err error) {
	o = o.withDefaults()
	o.Copy = false
	err = Swap(o.FS, dir, "", func(part string) error {
		download := filepath.Join(part, downloadDir)
		if err := o.FS.MkdirAll(download); err != nil {
			return err
		}
		if err := plan.Fetch(ctx, o.FS, download, t); err != nil {
			return err
		}
		s, err := open(ctx, download, plan, o)
		if err != nil {
			return err
		}
		defer s.Close() // it has no lock
		if err := cmp.Or(s.check(), s.checkEnd()); err != nil {
			return err
		}
		if err := opened(s); err != nil {
			return err
		}
		if id, err = s.build(ctx, part); err != nil {
			return fmt.Errorf("build a new log in %s: %w", dir, err)
		}
		return errors.Join(removeFiles(o.FS, download), removeEmpty(o.FS, download))
	})
	return id, err
}

// checkEnd returns an error if a log without a point does not end where its plan does.
func (s *Source) checkEnd() error {
	if s.o.Until == (Point{}) && s.End != s.plan.End {
		return fmt.Errorf("%w: it ends after entry %d instead of %d", ErrIncomplete, s.End.Index, s.plan.End.Index)
	}
	return nil
}

// baseEnd returns the index after which the entries come from pieces. These entries were not the reason for any cleaning of the files.
func (s *Source) baseEnd() uint64 {
	if s.plan == nil {
		return math.MaxUint64
	}
	return s.plan.BaseBackup.End.Index
}

// beginArchivedSegments is called before the first entry of the pieces. Nodes have removed aborted batches since the base, but the backup has not.
func (s *Source) beginArchivedSegments() {
	s.inPieces, s.baseOutdated = true, s.Outdated(s.catalog.Reader())
	s.catalog.KeepForgotten()
	if s.o.needed != nil {
		s.o.needed.addLive(s)
	}
}

// outdated reports whether the log may have aborted batches that the catalog does not know.
func (s *Source) outdated() bool {
	if s.inPieces {
		return s.baseOutdated
	}
	return s.Outdated(s.catalog.Reader())
}

// purge removes the batches whose ranges the pieces have forgotten from the new log.
func (s *Source) purge(ctx context.Context, log *storage.Log) error {
	if planted.Bug("forgotten batches restored") {
		return nil
	}
	if !s.inPieces {
		return nil
	}
	forgotten := s.catalog.ForgottenOutcomes()
	for index := forgotten.AbortedAfter(log.Origin().Index); index > 0; {
		segment, _ := log.SealedFrom(index) // all segments are sealed
		if err := cmp.Or(log.Clean(segment.Before.Index, segment.Last.Index, forgotten.WithoutAborted), ctx.Err()); err != nil {
			return fmt.Errorf("remove aborted batches: %w", err)
		}
		index = forgotten.AbortedAfter(segment.Last.Index)
	}
	return nil
}
