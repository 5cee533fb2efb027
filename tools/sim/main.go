// Command sim runs simulated clusters and checks that they keep their promises. See package server/sim.
//
//	sim --seeds 20000            run 20,000 seeds on all processors
//	sim --seed 4711 --verbose    repeat one seed and print each event
//
// It prints each seed that finds a violation, and stops if a seed exceeds --timeout. The exit status is 0 on success, 1
// after a violation or an error, and 2 for wrong usage.
package main

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"os/exec"
	"reflect"
	"runtime"
	"runtime/debug"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/sync/errgroup"

	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/server/sim"
)

func main() {
	os.Exit(run(program.SignalContext(), os.Args[1:], os.Stdout, os.Stderr))
}

// options are the flags.
type options struct {
	seeds, seed uint64
	profile     string
	nodes       int
	duration    time.Duration
	timeout     time.Duration
	verbose     bool
	workers     int
	worker      bool   // this process is a worker: it prints its outcomes as JSON
	every       uint64 // a worker runs every nth seed
}

// run executes the command line in args, and returns the exit status.
func run(ctx context.Context, args []string, stdout, stderr io.Writer) int {
	var o options
	cmd := &cobra.Command{
		Use:     "sim",
		Short:   "Run simulated clusters and check that they keep their promises",
		Example: "  sim --seeds 20000\n  sim --seed 4711 --verbose",
		Args:    cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if o.seeds == 0 {
				o.seeds = 1
				if !cmd.Flags().Changed("seed") {
					o.seeds = 1000
				}
			}
			if o.nodes < 0 || o.nodes > 7 || o.workers < 1 || o.every < 1 || o.duration <= 0 || o.timeout <= 0 {
				return program.Usagef("--nodes must be between 0 and 7, --workers at least 1, " +
					"and --duration and --timeout more than 0")
			}
			if o.profile != "" && !slices.Contains(sim.Profiles(), o.profile) {
				return program.Usagef("--profile %s: must be one of %s", o.profile, strings.Join(sim.Profiles(), ", "))
			}
			switch {
			case o.worker:
				return o.runShare(ctx, stdout)
			case o.seeds == 1:
				return o.runOne(stdout)
			}
			return o.runAll(ctx, stdout, stderr)
		},
	}
	f := cmd.Flags()
	f.Uint64Var(&o.seeds, "seeds", 0, "number of seeds to run (default 1000, or 1 with --seed)")
	f.Uint64Var(&o.seed, "seed", 1, "first seed")
	f.StringVar(&o.profile, "profile", "",
		"workloads and faults to concentrate on: "+strings.Join(sim.Profiles(), ", "))
	f.IntVar(&o.nodes, "nodes", 0, "number of nodes, 1 to 7; 0: drawn from the seed")
	f.DurationVar(&o.duration, "duration", 30*time.Second, "simulated time during which faults happen")
	f.DurationVar(&o.timeout, "timeout", 5*time.Minute, "fail if one seed takes longer than this, in real time")
	f.BoolVar(&o.verbose, "verbose", false, "print each event; only with one seed")
	f.IntVar(&o.workers, "workers", runtime.NumCPU(), "number of processes")
	f.BoolVar(&o.worker, "worker", false, "")
	f.Uint64Var(&o.every, "every", 1, "")
	_ = f.MarkHidden("worker")
	_ = f.MarkHidden("every")
	cmd.SetFlagErrorFunc(program.FlagUsageError)
	_, err := program.Execute(ctx, cmd, args, stdout, stderr)
	return program.Report(cmd, err, cmd.UsageString())
}

// simulate runs one cluster simulation with the given random seed, and writes its events to log unless that is nil. A
// simulation cannot be interrupted, so if it exceeds --timeout, the process prints all goroutine stacks and exits.
func (o *options) simulate(seed uint64, log io.Writer) (sim.Result, error) {
	timer := time.AfterFunc(o.timeout, func() {
		stacks := make([]byte, 1<<20)
		stacks = stacks[:runtime.Stack(stacks, true)]
		fmt.Fprintf(os.Stderr,
			"%s\nsim: seed %d has not finished after %v; look for an endless loop above, or raise --timeout\n",
			stacks, seed, o.timeout)
		os.Exit(program.ExitFailed)
	})
	defer timer.Stop()
	return sim.Run(sim.Options{Seed: seed, Profile: o.profile, Nodes: o.nodes, Duration: o.duration, Log: log})
}

// runOne runs a single simulation in this process. It prints any violated invariant, the counters, and a hash of the
// run's events, which shows whether two runs were identical.
func (o *options) runOne(stdout io.Writer) error {
	w := bufio.NewWriter(stdout)
	var log io.Writer
	if o.verbose {
		log = w
	}
	r, err := o.simulate(o.seed, log)
	if err != nil {
		fmt.Fprintln(w, err)
	} else {
		fmt.Fprintf(w, "seed %d: no violation\n", o.seed)
	}
	fmt.Fprintf(w, "trace %016x\n", r.Trace)
	printStats(w, &r.Stats)
	if flushErr := w.Flush(); flushErr != nil {
		return fmt.Errorf("print: %w", flushErr)
	}
	if err != nil {
		return program.ErrReported
	}
	return nil
}

// outcome is the result of one simulation, which a worker process reports to its parent as JSON. Violation describes
// the invariant that was broken, if any.
type outcome struct {
	Violation string `json:",omitempty"`
	Stats     sim.Stats
}

// runShare is the main loop of a worker process. It runs a simulation for each seed in the worker's share (o.seed,
// o.seed+o.every and so on), and prints each outcome as JSON for the parent process.
func (o *options) runShare(ctx context.Context, stdout io.Writer) error {
	debug.SetGCPercent(800) // the heap is small: this doubles the speed
	e := json.NewEncoder(stdout)
	for i := uint64(0); i < o.seeds && ctx.Err() == nil; i += o.every {
		r, err := o.simulate(o.seed+i, nil)
		out := outcome{Stats: r.Stats}
		if err != nil {
			out.Violation = err.Error()
		}
		if err := e.Encode(out); err != nil {
			return err
		}
	}
	return ctx.Err()
}

// runAll runs the seeds in several processes, because a process can run only one simulation at a time.
func (o *options) runAll(ctx context.Context, stdout, stderr io.Writer) error {
	self, err := os.Executable()
	if err != nil {
		return fmt.Errorf("find the path of this program: %w", err)
	}
	outcomes := make(chan outcome)
	workers, ctx := errgroup.WithContext(ctx)
	for i := range min(uint64(o.workers), o.seeds) {
		workers.Go(func() error { return o.runWorker(ctx, self, i, outcomes) })
	}
	go func() {
		_ = workers.Wait() // the call below returns the error
		close(outcomes)
	}()
	var sum sim.Stats
	done, found := 0, 0
	began, shown := time.Now(), time.Now()
	for out := range outcomes {
		done++
		sum.Add(&out.Stats)
		if out.Violation != "" {
			found++
			fmt.Fprintln(stdout, out.Violation)
		}
		if time.Since(shown) > 2*time.Second {
			shown = time.Now()
			fmt.Fprintf(stderr, "%d of %d seeds, %d with violations, %.1f seeds/s, %v simulated\n",
				done, o.seeds, found, float64(done)/time.Since(began).Seconds(), sum.Simulated.Round(time.Minute))
		}
	}
	elapsed := time.Since(began).Round(time.Second)
	fmt.Fprintf(stdout, "%d seeds from %d, %d with violations, %v\n", done, o.seed, found, elapsed)
	printStats(stdout, &sum)
	if err := workers.Wait(); err != nil {
		return err
	}
	if found > 0 {
		return program.ErrReported
	}
	return nil
}

// runWorker starts this program's executable as worker process number i, and forwards the result of each simulation to
// outcomes. The workers take turns at the seeds: with 4 workers, worker 0 runs the 1st, 5th and 9th seed, and so on.
func (o *options) runWorker(ctx context.Context, executable string, i uint64, outcomes chan<- outcome) error {
	cmd := exec.CommandContext(ctx, executable, "--worker",
		"--seed", strconv.FormatUint(o.seed+i, 10),
		"--seeds", strconv.FormatUint(o.seeds-i, 10),
		"--every", strconv.Itoa(o.workers),
		"--profile", o.profile,
		"--nodes", strconv.Itoa(o.nodes),
		"--duration", o.duration.String(),
		"--timeout", o.timeout.String())
	cmd.Stderr = os.Stderr
	out, err := cmd.StdoutPipe()
	if err != nil {
		return fmt.Errorf("start a worker: %w", err)
	}
	if err := cmd.Start(); err != nil {
		return fmt.Errorf("start a worker: %w", err)
	}
	d := json.NewDecoder(out)
	for {
		var one outcome
		if d.Decode(&one) != nil {
			break // Wait returns the reason
		}
		outcomes <- one
	}
	if err := cmd.Wait(); err != nil {
		return fmt.Errorf("worker %d: %w", i, err)
	}
	return nil
}

// printStats prints the counters, one on each line.
func printStats(w io.Writer, s *sim.Stats) {
	v := reflect.ValueOf(*s)
	for i := range v.NumField() {
		fmt.Fprintf(w, "%22s  %+v\n", v.Type().Field(i).Name, v.Field(i).Interface())
	}
}
