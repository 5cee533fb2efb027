package main

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/zue-log/zue/internal/location"
	"github.com/zue-log/zue/internal/progress"
	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/rebuild"
	"github.com/zue-log/zue/storage/repository"
)

// parallelDownloads is the number of objects that restore reads at a time.
const parallelDownloads = 16

// isRepository reports whether a backup is a bucket, or a directory with its objects, or a base in one of them.
func isRepository(from string) bool {
	_, base := repository.CutBase(from)
	return base != "" || location.IsURL(from) || repository.IsIn(from)
}

// plan surveys a repository, and chooses the objects for a point. It returns the problems that do not prevent that.
func (r *rebuilder) plan(ctx context.Context, from string, point rebuild.Point) (plan *repository.Plan, problems []error, err error) {
	from, base := repository.CutBase(from)
	b, err := location.Open(ctx, from, false)
	if err != nil {
		return nil, nil, valueError{fmt.Errorf("<backup>: %w", err)}
	}
	fmt.Fprintf(r.out, "Reading %s ...\n", b)
	contents, err := repository.Survey(ctx, b, repository.Transfer{Parallel: parallelDownloads})
	if err != nil {
		return nil, nil, err
	}
	if plan, err = rebuild.PlanFor(ctx, contents, base, point); err != nil {
		return nil, nil, explainRepository(err)
	}
	r.size = plan.Size()
	if plan.Base.Cluster != 0 {
		r.bucket, r.listings = b.String(), []repository.TieredSizes{contents.Tiered()}
	}
	fmt.Fprintf(r.out, "Using base %s and %s of the log after it: %s.\n", plan.Base.Name, units.Count(len(plan.Pieces), "piece"), units.Size(r.size))
	if plan.Unreachable > 0 {
		r.warn(fmt.Sprintf("the cluster had not finished an upload, so the global offsets %d to %d cannot be restored", plan.End.Offset, plan.Unreachable-1))
	}
	if plan.Base.Cluster == 0 && base == "" && contents.Interrupted() {
		r.warn("a later backup is running or was interrupted, or its manifest is missing")
	}
	ranges := contents.Ranges()
	if last := ranges[len(ranges)-1].Until; point.Time.After(last) {
		fmt.Fprintf(r.out, "The backup was last written at %s, before the time that you gave.\n", last.UTC().Format(time.RFC3339))
	}
	if last := ranges[len(ranges)-1].Bases[0]; point.DeletionOf != "" && last.Cluster != 0 && last.End.Index > plan.End.Index {
		r.warn(fmt.Sprintf("the log before base %s has a gap, in which the topic may have been deleted again", last.Name))
	}
	return plan, contents.Problems(), nil
}

// warn prints a warning, and adds it to the result.
func (r *rebuilder) warn(text string) {
	fmt.Fprintf(r.out, "Warning: %s.\n", text)
	r.result.Warnings = append(r.result.Warnings, text)
}

// explainRepository adds to an error what to do.
func explainRepository(err error) error {
	if gap, ok := errors.AsType[*repository.GapError](err); ok && gap.After.Offset > 0 {
		return fmt.Errorf("%w; to get the records before it, restore with --until %d", err, gap.After.Offset)
	}
	if errors.Is(err, repository.ErrChanged) {
		err = fmt.Errorf("%w; if it is in segments/, delete it, or later backups will use it, too", err)
	}
	if errors.Is(err, repository.ErrMissing) || errors.Is(err, repository.ErrChanged) {
		return fmt.Errorf("%w; \"zue-client backup verify\" finds all damage, and \"zue-client backup list\" shows other bases to restore", err)
	}
	return err
}

// explainPoint explains why a continuous backup cannot end at a point.
func explainPoint(plan *repository.Plan, point rebuild.Point, err error) error {
	const list = `"zue-client backup list" shows the restorable times`
	switch {
	case point.DeletionOf != "" && len(plan.Pieces) == 0:
		return fmt.Errorf("the restorable part of the bucket has no deletion of topic %q: check the name, or wait for --bucket-interval if it was just deleted; %s",
			point.DeletionOf, list)
	case plan.Inside:
		return fmt.Errorf("the bucket cannot restore this point, which is before base %s: %s", plan.Base.Name, list)
	}
	return err
}

// restoreRepository restores from a repository.
func (r *rebuilder) restoreRepository(ctx context.Context, from, dir string, point rebuild.Point, node core.NodeID) (*rebuild.Source, core.Identity, error) {
	plan, problems, err := r.plan(ctx, from, point)
	if err != nil {
		return nil, core.Identity{}, err
	}
	for _, p := range problems {
		r.warn(p.Error())
	}
	count := func(bytes int) { r.read.Add(int64(bytes)) }
	stopProgress := progress.Start(r.stderr, "restoring", "", (1+passes(point))*r.size, r.read.Load)
	var src *rebuild.Source
	var aborted []abortedTransaction
	transfer := repository.Transfer{Parallel: parallelDownloads, Progress: count}
	id, err := rebuild.Restore(ctx, plan, transfer, dir, rebuild.Options{Until: point, Progress: count}, func(s *rebuild.Source) error {
		src, aborted, s.Next = s, abortedIn(s), node
		return nil
	})
	stopProgress()
	if plan.Base.Cluster != 0 && (errors.Is(err, rebuild.ErrNoDeletion) || errors.Is(err, rebuild.ErrIncomplete)) {
		return nil, id, explainPoint(plan, point, err)
	}
	if err != nil {
		return nil, id, explainRepository(err)
	}
	r.found(src)
	r.built(src, id, aborted)
	if plan.Base.Cluster != 0 {
		fmt.Fprintln(r.out, "The bucket still belongs to the old cluster. Give the new one another prefix in --bucket.")
	}
	return src, id, nil
}

// inspectRepository reads the log that a restore from a repository would download. It also returns the location of the log's base, because
// it has not read the other bases.
func (r *rebuilder) inspectRepository(ctx context.Context, from string) (src *rebuild.Source, verified string, err error) {
	plan, problems, err := r.plan(ctx, from, rebuild.Point{})
	if err != nil {
		return nil, "", err
	}
	from, base := repository.CutBase(from)
	verified = strings.TrimSuffix(from, "/") + "/" + plan.Base.Key()
	if base == "" && len(problems) > 0 {
		return nil, "", fmt.Errorf("%w; to check only one base, name it, such as %s", explainRepository(errors.Join(problems...)), verified)
	}
	stopProgress := progress.Start(r.stderr, "reading", "", r.size, r.read.Load)
	src, err = rebuild.Inspect(ctx, plan, rebuild.Options{Progress: func(bytes int) { r.read.Add(int64(bytes)) }})
	stopProgress()
	if err != nil {
		return nil, "", explainRepository(err)
	}
	r.found(src)
	return src, verified, nil
}
