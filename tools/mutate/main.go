// Command mutate does mutation testing: it makes small mechanical changes to packages, and counts how many of these
// mutants the packages' tests or the simulator detect. docs/internals/mutation-testing.md explains the output.
//
// All mutants are compiled into one program, each behind a switch (Untch, Offutt and Harrold, "Mutation analysis using
// mutant schemata", 1993). The source files stay unchanged. The exit status is 0 even if mutants survive, 1 after an
// error, and 2 for wrong usage.
package main

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"os"
	"runtime"
	"slices"
	"sync"

	"github.com/spf13/cobra"
	"golang.org/x/sync/errgroup"

	"github.com/zue-log/zue/internal/program"
)

func main() {
	os.Exit(run(program.SignalContext(), os.Args[1:], os.Stdout, os.Stderr))
}

// options holds the command-line flags of the mutation tester.
type options struct {
	mutants int      // size of the random sample of mutants
	sample  uint64   // random seed for drawing the sample
	only    []string // IDs of mutants to run instead of a sample
	seeds   int      // number of simulator runs for a mutant that survives the tests
}

func run(ctx context.Context, args []string, stdout, stderr io.Writer) int {
	var o options
	cmd := &cobra.Command{
		Use:     "mutate DIRECTORY...",
		Short:   "Count the mutants of packages that their tests and the simulator kill. Run it in the root of the repository",
		Example: "  go run ./tools/mutate --mutants 20 --seeds 0 replication/catalog",
		RunE: func(cmd *cobra.Command, dirs []string) error {
			if len(dirs) == 0 {
				return program.Usagef("name the directory of at least one package")
			}
			if o.mutants < 1 || o.seeds < 0 {
				return program.Usagef("--mutants must be at least 1, and --seeds at least 0")
			}
			return o.measure(cmd.Context(), dirs, stdout, stderr)
		},
	}
	f := cmd.Flags()
	f.IntVar(&o.mutants, "mutants", 150, "size of the random sample")
	f.Uint64Var(&o.sample, "sample", 1, "which random sample to draw")
	f.StringSliceVar(&o.only, "only", nil, "run the mutants with these IDs instead of a sample")
	f.IntVar(&o.seeds, "seeds", 150, "number of simulator seeds for each mutant that survives the tests")
	cmd.SetFlagErrorFunc(program.FlagUsageError)
	_, err := program.Execute(ctx, cmd, args, stdout, stderr)
	return program.Report(cmd, err, cmd.UsageString())
}

// choose returns the mutants that the flags select.
func (o *options) choose(all []mutant) ([]mutant, error) {
	if len(o.only) == 0 {
		return sample(all, o.mutants, o.sample), nil
	}
	for _, id := range o.only {
		if !slices.ContainsFunc(all, func(m mutant) bool { return m.id == id }) {
			return nil, fmt.Errorf("--only %s: the packages have no such mutant; its ID changes when its statement does", id)
		}
	}
	return slices.DeleteFunc(slices.Clone(all), func(m mutant) bool { return !slices.Contains(o.only, m.id) }), nil
}

// measure compiles the selected mutants of the packages in dirs, tests each mutant, and prints the outcomes.
func (o *options) measure(ctx context.Context, dirs []string, stdout, stderr io.Writer) error {
	code, err := load(dirs)
	if err != nil {
		return err
	}
	mutants, err := o.choose(code.mutants)
	if err != nil {
		return err
	}
	scratch, err := os.MkdirTemp("", "mutate")
	if err != nil {
		return err
	}
	defer os.RemoveAll(scratch)
	fmt.Fprintf(stderr, "compiling %d of %d mutants\n", len(mutants), len(code.mutants))
	checks, err := code.build(ctx, scratch, mutants, o.seeds)
	if err != nil {
		return err
	}
	fmt.Fprintln(stderr, "running the tests and the seeds without a mutant")
	err = inParallel(ctx, checks, func(ctx context.Context, c *check) error { return c.calibrate(ctx, scratch) })
	if err != nil {
		return err
	}
	// Run the fastest tests first. The simulator's seeds stay at the end of checks.
	tests := checks[:len(checks)-o.seeds]
	slices.SortFunc(tests, func(a, b *check) int { return cmp.Compare(a.duration, b.duration) })
	return tryAll(ctx, scratch, mutants, checks, stdout)
}

// tryAll runs the checks against all mutants. It prints each outcome as soon as it is known, and then the totals.
func tryAll(ctx context.Context, scratch string, mutants []mutant, checks []*check, stdout io.Writer) error {
	var mu sync.Mutex
	totals := map[outcome]int{}
	err := inParallel(ctx, mutants, func(ctx context.Context, m mutant) error {
		result, detail, err := try(ctx, scratch, m.id, checks)
		if err != nil {
			return err
		}
		mu.Lock()
		defer mu.Unlock()
		totals[result]++
		_, err = fmt.Fprintf(stdout, "%s\t%s\t%s:%d\t%s\t%s\n", m.id, result, m.file, m.line, m.change, detail)
		return err
	})
	if err != nil {
		return err
	}
	for _, result := range []outcome{killedByTest, killedBySeed, survived, notReached} {
		fmt.Fprintf(stdout, "%5d %s\n", totals[result], result)
	}
	return nil
}

// inParallel calls do for each item, on all processors, and returns the first error.
func inParallel[T any](ctx context.Context, items []T, do func(context.Context, T) error) error {
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(runtime.GOMAXPROCS(0))
	for _, item := range items {
		group.Go(func() error { return do(ctx, item) })
	}
	return group.Wait()
}
