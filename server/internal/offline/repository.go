package offline

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/internal/location"
	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/rebuild"
	"github.com/zue-log/zue/server/internal/paste"
	"github.com/zue-log/zue/storage/repository"
)

// parallelDownloads is the number of objects that restore reads at a time.
const parallelDownloads = 16

// addHistoryFlag adds --history, which selects one of several diverging logs in a backup location.
func (r *rebuilder) addHistoryFlag(cmd *cobra.Command) {
	cmd.Flags().StringVar(&r.history, "history", "",
		"if copies of a data directory have uploaded diverging logs to the prefix, use the one with this `id`")
}

// isRepository reports whether source names a backup repository (a bucket, or a directory with the same layout) or one
// base backup in it, as opposed to a tar archive or a data directory.
func isRepository(source string) bool {
	_, base := repository.SplitLocation(source)
	return base != "" || location.IsURL(source) || repository.IsIn(source)
}

// isContinuous reports whether a restore reads a server's continuous backup. A backup that was made with zue-client
// has no cluster id.
func isContinuous(plan *repository.Plan) bool { return plan.BaseBackup.Cluster != 0 }

// planRestore lists the backup repository at source, and chooses what is needed to restore to the given point: a base
// backup, which is a full copy of the log, and the archived segments that continue it. It prints a warning for each
// problem that does not prevent the restore.
func (r *rebuilder) planRestore(ctx context.Context, source string, point rebuild.Point) (
	plan *repository.Plan, contents *repository.Contents, err error,
) {
	source, base := repository.SplitLocation(source)
	b, err := openLocation(ctx, "<backup>", source)
	if err != nil {
		return nil, nil, err
	}
	fmt.Fprintf(r.out, "Reading %s ...\n", b)
	transfer := repository.Transfer{Parallel: parallelDownloads}
	contents, err = repository.List(ctx, b, transfer)
	if err != nil {
		return nil, nil, err
	}
	if err := r.refuseReplaced(ctx, b); err != nil {
		return nil, nil, err
	}
	// If cloned servers have uploaded diverging logs, --history selects one.
	if err := contents.ChooseHistory(ctx, r.history, transfer); err != nil {
		return nil, nil, explainRepository(err)
	}
	if plan, err = rebuild.PlanFor(ctx, contents, base, point); err != nil {
		return nil, nil, explainRepository(err)
	}
	if err := checkOffset(point, plan.End.Offset); err != nil {
		return nil, nil, err
	}
	r.sourceBytes = plan.Size()
	if isContinuous(plan) { // the same bucket also holds the cluster's tiered records
		r.bucket = repository.ConfiguredLocation(b.String(), plan.BaseBackup.Cluster)
		r.tieredListings = []repository.TieredSizes{contents.Tiered()}
	}
	fmt.Fprintf(r.out, "Using base backup %s and %s: %s.\n", plan.BaseBackup.Name,
		units.Count(len(plan.ArchivedSegments), "archived segment"), units.Size(r.sourceBytes))
	if plan.UnreachableEndOffset > 0 {
		r.warn(fmt.Sprintf("the cluster had not finished an upload, so the global offsets %d to %d cannot be restored",
			plan.End.Offset, plan.UnreachableEndOffset-1))
	}
	if !isContinuous(plan) && base == "" && contents.Interrupted() {
		r.warn("a later backup is running or was interrupted, or its manifest is missing")
	}
	r.warnOfEarlyEnd(plan, contents, point)
	for _, p := range contents.Problems() {
		r.warn(p.Error())
	}
	return plan, contents, nil
}

// warnOfEarlyEnd tells the operator if a restore may end earlier than intended: the backup ends before the time in
// --until, or a gap in it may hide a later deletion of the topic in --before-deletion-of.
func (r *rebuilder) warnOfEarlyEnd(plan *repository.Plan, contents *repository.Contents, point rebuild.Point) {
	windows := contents.Ranges() // the periods that the backup covers without gaps
	newest := windows[len(windows)-1]
	if point.Time.After(newest.Until) {
		fmt.Fprintf(r.out, "The backup was last written at %s, before the time that you gave.\n",
			newest.Until.UTC().Format(time.RFC3339))
	}
	base := newest.BaseBackups[0]
	continuous := base.Cluster != 0
	endsBeforeGap := plan.End.Index < base.End.Index
	if point.DeletionOf != "" && continuous && endsBeforeGap {
		r.warn(fmt.Sprintf("the log before base backup %s has a gap, in which the topic may have been deleted again",
			base.Name))
	}
}

// warn prints a warning, and adds it to the result.
func (r *rebuilder) warn(text string) {
	fmt.Fprintf(r.out, "Warning: %s.\n", text)
	r.result.Warnings = append(r.result.Warnings, text)
}

// explainRepository adds advice to an error about a backup repository that has diverging histories, a gap, or a missing
// or changed object.
func explainRepository(err error) error {
	if _, ok := errors.AsType[*repository.ForkError](err); ok {
		return fmt.Errorf("%w: choose one with --history <id>; each can have records that the others do not have", err)
	}
	if gap, ok := errors.AsType[*repository.GapError](err); ok && gap.After.Offset > 0 {
		return fmt.Errorf("%w; to get the records before it, restore with --until %d", err, gap.After.Offset)
	}
	if errors.Is(err, repository.ErrDamaged) {
		err = fmt.Errorf("%w; if it is in segments/, delete it, or later backups will use it, too", err)
	}
	if errors.Is(err, repository.ErrMissing) || errors.Is(err, repository.ErrDamaged) {
		return fmt.Errorf("%w; \"zue-server verify\" finds all damage, "+
			"and \"zue-client backup list\" shows other base backups to restore", err)
	}
	return err
}

// explainPoint rewords err to tell the operator why a continuous backup cannot be restored to the requested point.
func explainPoint(plan *repository.Plan, point rebuild.Point, err error) error {
	const list = `"zue-client backup list" shows the restorable times`
	switch {
	case point.DeletionOf != "" && len(plan.ArchivedSegments) == 0:
		return fmt.Errorf("the restorable part of the bucket has no deletion of topic %q: check the name, "+
			"or wait for --bucket-interval if it was just deleted; %s",
			point.DeletionOf, list)
	case plan.TargetInBaseBackup:
		return fmt.Errorf("the bucket cannot restore this point, which is before base backup %s: %s",
			plan.BaseBackup.Name, list)
	}
	return err
}

// restoreRepository restores the backup repository at source (a bucket, or a directory with the same layout) into the
// data directory dir, up to the given point. node is the value of --node-id.
func (r *rebuilder) restoreRepository(
	ctx context.Context, source, dir string, point rebuild.Point, node core.NodeID,
) (*rebuild.Source, core.Identity, error) {
	plan, contents, err := r.planRestore(ctx, source, point)
	if err != nil {
		return nil, core.Identity{}, err
	}
	if strings.HasPrefix(paste.BucketURL(dir), paste.BucketURL(r.bucket)+string(filepath.Separator)) && r.bucket != "" {
		return nil, core.Identity{}, fmt.Errorf(
			"%s is inside the bucket, and would be deleted with it: choose another directory", dir)
	}
	// The progress bar counts each byte once for the download, and once for each scan of the log.
	stopProgress := r.showProgress("restoring", (1+readPasses(point))*r.sourceBytes)
	var src *rebuild.Source
	var aborted []abortedTransaction
	transfer := repository.Transfer{Parallel: parallelDownloads, Progress: r.addProgress}
	options := rebuild.Options{Until: point, Progress: r.addProgress}
	id, err := rebuild.Restore(ctx, plan, transfer, dir, options, func(s *rebuild.Source) error {
		// The backup has been read, and the new log is about to be written. Choose its node id and its users.
		stopProgress()
		src = s
		aborted = abortedIn(s)
		s.NewNodeID = node
		if len(src.Promotions()) > 0 { // the listing of the folder does not have the objects that are not copied yet
			r.listTiered(ctx, src)
		}
		r.findMissingBundles(ctx, src)
		r.printSource(src)
		if err := r.checkRecords(ctx, src, point); err != nil {
			return err
		}
		err := r.restoreUsers(ctx, src, contents)
		r.bytesRead.Store(0)
		stopProgress = r.showProgress("writing", r.sourceBytes)
		return err
	})
	stopProgress()
	pointUnreachable := errors.Is(err, rebuild.ErrNoDeletion) || errors.Is(err, rebuild.ErrIncomplete)
	if isContinuous(plan) && pointUnreachable {
		return nil, id, explainPoint(plan, point, err)
	}
	if err != nil {
		return nil, id, explainRepository(err)
	}
	r.reportBuilt(src, id, aborted)
	if isContinuous(plan) {
		fmt.Fprintln(r.out, "The bucket still belongs to the old cluster. Give the new one another prefix in --bucket.")
	}
	return src, id, nil
}
