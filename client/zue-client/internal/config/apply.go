package config

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/units"
)

const (
	maxFileBytes     = 64 << 20
	maxShownProblems = 20
)

// applier runs "config apply".
type applier struct {
	app *cli.App
	options
	dryRun, failOnDrift bool
}

func applyCommand(a *cli.App) *cobra.Command {
	ap := &applier{app: a}
	cmd := &cobra.Command{
		Use:   "apply {<file> | -}...",
		Short: "Make the cluster match YAML files",
		Long: `apply compares the files with the cluster, checks and prints the necessary changes, and makes them.
If it is interrupted, run it again. "config export" prints a file to start from.

What the files omit stays as it is, unless you add --prune. Even then, apply removes something only if it is in the
scope of a file that has its section, such as topics.`,
		Example: `  zue-client config apply cluster.yaml --dry-run
  zue-client config apply teams/*.yaml --prune --allow-deletion`,
		Args:    cli.AtLeast("file"),
		PreRunE: func(cmd *cobra.Command, _ []string) error { return cli.Needs(cmd, "fail-on-drift", "dry-run") },
		RunE:    a.OnServer(ap.run),
	}
	flags := cmd.Flags()
	flags.BoolVar(&ap.dryRun, "dry-run", false, "only check and print the changes")
	flags.BoolVar(&ap.failOnDrift, "fail-on-drift", false,
		"with --dry-run, exit with status 1 if the cluster differs from the files")
	flags.BoolVar(&ap.prune, "prune", false, "remove what the files omit, within their scopes")
	addAllowDeletion(cmd, &ap.allowDeletion)
	return cmd
}

func addAllowDeletion(cmd *cobra.Command, allow *bool) {
	cmd.Flags().BoolVar(allow, "allow-deletion", false, "consent to changes that delete records, offsets or backups")
}

func (ap *applier) run(cmd *cobra.Command, s cli.Server, paths []string) error {
	want, err := ap.read(cmd.Context(), paths)
	if err == nil {
		err = withCluster(cmd.Context(), ap.app, s, func(c *cluster) error { return ap.apply(c, want) })
	}
	found, _ := errors.AsType[problems](err)
	for _, problem := range found[:min(len(found), maxShownProblems)] {
		ap.app.Warn("%v", problem)
	}
	return err
}

// read parses and merges the files.
func (ap *applier) read(ctx context.Context, paths []string) (*desired, error) {
	var all []*file
	for _, path := range paths {
		data, err := ap.readFile(ctx, path)
		if err != nil {
			return nil, err
		}
		files, err := parse(path, data)
		if err != nil {
			return nil, err
		}
		all = append(all, files...)
	}
	return merge(all, ap.prune)
}

func (ap *applier) readFile(ctx context.Context, path string) ([]byte, error) {
	input := ap.app.Stdin
	if path != "-" {
		f, err := os.Open(program.FromCaller(path))
		if err != nil {
			return nil, err
		}
		defer f.Close()
		input = f
	}
	data, err := io.ReadAll(io.LimitReader(program.Interruptible(ctx, input), maxFileBytes+1))
	if len(data) > maxFileBytes {
		return nil, fmt.Errorf("%s is larger than %s: split it", path, units.Size(maxFileBytes))
	}
	return data, err
}

func (ap *applier) apply(c *cluster, want *desired) error {
	p, err := newPlan(c, want, ap.options)
	if err != nil {
		return err
	}
	if len(p.kept) > 0 {
		c.warn("without --prune, keeping %s that the files omit, beginning with %s",
			units.Count(len(p.kept), "item"), p.kept[0])
	}
	if !ap.app.JSON { // the plan comes before the changes, which can take a while
		if err := ap.app.Print(describePlan(p.steps), nil); err != nil {
			return err
		}
	}
	applied, err := ap.execute(p)
	summary := ""
	switch count := units.Count(len(p.steps), "change"); {
	case len(p.steps) == 0:
		summary = "no changes\n"
	case ap.dryRun:
		summary = "would make " + count + "\n"
	case err == nil:
		summary = "made " + count + "\n"
	}
	result := map[string]any{"changes": append([]*step{}, p.steps...), "applied": applied, "kept": len(p.kept)}
	return cmp.Or(err, ap.app.Print(summary, result))
}

// execute makes the steps of a plan if the flags allow it, and returns how many it has made for certain.
func (ap *applier) execute(p *plan) (applied int, err error) {
	switch {
	case ap.failOnDrift && len(p.steps)+len(p.kept) > 0:
		return 0, errors.New("the cluster differs from the files")
	case ap.dryRun:
		return 0, nil
	case !ap.allowDeletion && slices.ContainsFunc(p.steps, func(s *step) bool { return s.Deletes != "" }):
		return 0, errors.New("nothing was changed, because the plan deletes data: add --allow-deletion to consent")
	}
	for _, batch := range batches(p.steps, batchSize) {
		if err := p.run(batch); err != nil {
			return applied, fmt.Errorf("stopped after %d of %s, and a second apply continues from there: %w",
				applied, units.Count(len(p.steps), "change"), err)
		}
		applied += len(batch)
	}
	return applied, nil
}

func describePlan(steps []*step) string {
	var text strings.Builder
	for _, s := range steps {
		text.WriteString(cli.Printable(s.Change) + "\n")
		if s.Deletes != "" {
			text.WriteString("  deletes " + cli.Printable(s.Deletes) + "\n")
		}
	}
	return text.String()
}
