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

// downloadDir is the temporary subdirectory, inside the new log's directory, into which a restore downloads the backup.
const downloadDir = "download"

// PlanFor selects the base backup and the archived segments that are needed to restore to target. base names the base
// backup to start from, or is empty to choose one automatically. For errors, see [repository.Contents.Plan].
func PlanFor(ctx context.Context, c *repository.Contents, base string, target Point) (*repository.Plan, error) {
	point := repository.Point{BaseBackup: base, Time: target.Time}
	if target.Time.IsZero() {
		point.GlobalOffset = target.BeforeGlobalOffset
	}
	if target.DeletionOf == "" {
		return c.Plan(point)
	}
	// The target is just before a topic's deletion. Find that entry in the archived segments; 0 means not found.
	var err error
	point.Index, err = c.FindDeletion(ctx, func(body []byte) bool { return catalog.Deletes(body, target.DeletionOf) })
	if err != nil {
		return nil, err
	}
	plan, err := c.Plan(point)
	if err == nil && point.Index == 0 { // only the base backup can contain the deletion
		plan.ArchivedSegments = nil
		plan.End = plan.BaseBackup.End
	}
	return plan, err
}

// Inspect is like [Open], but reads the backup that plan describes directly from the bucket, without using the disk.
// The resulting Source can be examined but not installed. Inspect also returns errors of the repository.
func Inspect(ctx context.Context, plan *repository.Plan, o Options) (*Source, error) {
	view := plan.View(ctx)
	o.FS = view
	s, err := open(ctx, plan.BaseBackup.Key(), plan, o)
	if err = cmp.Or(view.Err(), err); err != nil {
		return nil, err
	}
	return s, nil
}

// Restore downloads the backup that plan describes, and builds the log of a new cluster from it in dir, which must pass
// [CheckVacant]. It needs little more disk space than the download if the file system has hard links, and otherwise
// twice as much. Before building, it calls onOpen with the verified log.
//
// It returns errors of onOpen, [repository.Plan.Fetch], [Open] and [Source.Install]. After an error or a crash, no
// server starts in dir.
func Restore(
	ctx context.Context, plan *repository.Plan, t repository.Transfer, dir string, o Options,
	onOpen func(*Source) error,
) (id core.Identity, err error) {
	o = o.withDefaults()
	// The download is temporary, so the new log may hard-link its files.
	o.Copy = false
	// Swap passes an empty temporary directory, and then moves the finished log from there into dir.
	err = Swap(o.FS, dir, noOldLog, func(buildDir string) error {
		download := filepath.Join(buildDir, downloadDir)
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
		if err := cmp.Or(s.checkUsable(), s.checkEnd()); err != nil {
			return err
		}
		if err := onOpen(s); err != nil {
			return err
		}
		if id, err = s.build(ctx, buildDir); err != nil {
			return fmt.Errorf("build a new log in %s: %w", dir, err)
		}
		return errors.Join(removeFiles(o.FS, download), removeEmpty(o.FS, download))
	})
	return id, err
}

// checkEnd verifies that a full restore has read the log exactly up to the position that the backup's listing promised.
// A point-in-time restore ends earlier on purpose, and is not checked.
func (s *Source) checkEnd() error {
	if s.opts.Until.isEndOfLog() && s.End != s.plan.End {
		return fmt.Errorf("%w: it ends after entry %d instead of %d", ErrIncomplete, s.End.Index, s.plan.End.Index)
	}
	return nil
}

// baseBackupEndIndex returns the index of the last entry of the base backup that is being restored; later entries come
// from archived segments. It returns math.MaxUint64 if the source is not from a backup repository.
func (s *Source) baseBackupEndIndex() uint64 {
	if s.plan == nil {
		return math.MaxUint64
	}
	return s.plan.BaseBackup.End.Index
}

// beginArchivedSegments is called when a restore has replayed the base backup, and reaches the first entry after it.
func (s *Source) beginArchivedSegments() {
	s.inArchivedSegments = true
	// Check whether the base backup may have aborted batches that its catalog (the metadata) no longer lists as
	// aborted. Consumers would take them for committed.
	s.baseHasUnlistedAborts = s.Outdated(s.catalog.Reader())
	// From here on, the catalog must remember all aborted transactions. The running nodes removed their batches and
	// then forgot them, but the backup still contains those batches.
	s.catalog.RememberAllAborts()
	if s.opts.neededObjects != nil {
		// The backup is being verified, so collect the tiered objects that a restore to this point needs.
		s.opts.neededObjects.addLive(s)
		s.noteNeededFolders()
	}
}

// hasUnlistedAborts reports whether the log may still contain batches of aborted transactions that the catalog has
// forgotten. Readers would mistake such batches for committed ones.
func (s *Source) hasUnlistedAborts() bool {
	if s.inArchivedSegments {
		// The replay has passed the base backup, and is reading the entries that were archived later. From there on,
		// the catalog forgets no aborted transaction, so the answer is the same as at the end of the base backup.
		return s.baseHasUnlistedAborts
	}
	return s.Outdated(s.catalog.Reader())
}

// removeAbortedBatches removes leftover batches of aborted transactions from a restored log. After the base backup was
// made, the original cluster removed these batches from its disks, and then dropped the transactions from its metadata.
// The backup still has the batches, and readers would mistake them for committed ones.
func (s *Source) removeAbortedBatches(ctx context.Context, log *storage.Log) error {
	if planted.Bug("forgotten batches restored") {
		return nil
	}
	if !s.inArchivedSegments {
		return nil
	}
	forgotten := s.catalog.ForgottenOutcomes()
	// Rewrite each segment that has such batches. NextAbortedIndex returns 0 when there are no more.
	for index := forgotten.NextAbortedIndex(log.Origin().Index); index > 0; {
		segment, _ := log.SealedFrom(index) // all segments are sealed
		err := log.Clean(segment.StartLogPos.Index, segment.EndLogPos.Index, forgotten.WithoutAborted)
		if err = cmp.Or(err, ctx.Err()); err != nil {
			return fmt.Errorf("remove aborted batches: %w", err)
		}
		index = forgotten.NextAbortedIndex(segment.EndLogPos.Index)
	}
	return nil
}
