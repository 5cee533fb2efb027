// Baseline compares the speed of one or more builds of zue-server with a baseline build, which is the first argument,
// so that small regressions cannot add up unnoticed:
//
//	go run ./tools/baseline /tmp/baseline/zue-server ./zue-server
//
// It uses only the five original messages of Zue's native protocol, which every commit of the server understands. It
// needs Linux and an idle machine. docs/contributing.md names the commit to use as the baseline.
package main

import (
	"errors"
	"flag"
	"fmt"
	"net"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"text/tabwriter"
	"time"

	"golang.org/x/sys/unix"
)

var (
	rounds     = flag.Int("rounds", 11, "number of rounds, each with new servers")
	duration   = flag.Duration("duration", 2*time.Second, "duration of each workload on each server")
	size       = flag.Int("size", 100, "bytes in each record")
	only       = flag.String("workloads", "", "regular expression that selects the workloads")
	syncPolicy = flag.String("sync", "always", "the servers' --sync")
)

func main() {
	flag.Parse()
	selected, err := regexp.Compile(*only)
	if err != nil || flag.NArg() < 2 || *rounds < 1 || *size < 0 {
		fmt.Fprintln(os.Stderr, "usage: baseline [flags] BASELINE_SERVER SERVER...")
		os.Exit(2)
	}
	workloads = slices.DeleteFunc(workloads, func(w workload) bool { return !selected.MatchString(w.name) })
	results := map[cell][]result{}
	for round := range *rounds {
		if err := runRound(flag.Args(), round, results); err != nil {
			fmt.Fprintln(os.Stderr, "baseline:", err)
			os.Exit(1)
		}
	}
	report(flag.Args(), results)
}

// cell is the key for the results of one workload on one build. program is the build's index in the arguments.
type cell struct {
	workload string
	program  int
}

// result is one measurement of a workload on one server.
type result struct {
	rate float64 // records per second
	cpu  float64 // the server's processor time for each record, in microseconds
}

// runRound starts a server from each program, runs every workload on them, and adds the measurements to results. The
// servers take turns at each workload, so that a temporary slowdown of the machine affects them alike. Each round
// begins with a different server.
func runRound(programs []string, round int, results map[cell][]result) error {
	var servers []*server
	for _, program := range programs {
		s, err := start(program)
		if err != nil {
			return fmt.Errorf("start %s: %w", program, err)
		}
		defer s.stop()
		servers = append(servers, s)
	}
	for _, w := range workloads {
		for turn := range servers {
			i := (round + turn) % len(servers)
			r, err := w.measure(servers[i])
			if err != nil {
				return fmt.Errorf("%s on %s: %w", w.name, programs[i], err)
			}
			results[cell{w.name, i}] = append(results[cell{w.name, i}], r)
		}
	}
	return nil
}

// report prints the median throughput and CPU cost of each program, and their ratios to the baseline. Each ratio is
// computed within a round, and the median over all rounds is printed.
func report(programs []string, results map[cell][]result) {
	out := tabwriter.NewWriter(os.Stdout, 0, 0, 2, ' ', 0)
	defer out.Flush()
	fmt.Fprintln(out, "workload\tprogram\trecords/s\tratio\tCPU µs/record\tratio")
	for _, w := range workloads {
		for i, program := range programs {
			var rate, rateRatio, cpu, cpuRatio []float64
			for round, r := range results[cell{w.name, i}] {
				base := results[cell{w.name, 0}][round]
				rate, rateRatio = append(rate, r.rate), append(rateRatio, r.rate/base.rate)
				cpu, cpuRatio = append(cpu, r.cpu), append(cpuRatio, r.cpu/base.cpu)
			}
			fmt.Fprintf(out, "%s\t%s\t%.0f\t%.2f\t%.2f\t%.2f\n",
				w.name, program, median(rate), median(rateRatio), median(cpu), median(cpuRatio))
		}
	}
}

func median(values []float64) float64 {
	slices.Sort(values)
	return values[len(values)/2]
}

// server is a running zue-server.
type server struct {
	cmd          *exec.Cmd
	dir, address string
	records      uint64 // the number of records in its log
}

// start runs a zue-server binary on a free port with a temporary data directory, and waits until it accepts an append.
func start(program string) (*server, error) {
	free, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return nil, err
	}
	s := &server{address: free.Addr().String()}
	if err := free.Close(); err != nil {
		return nil, err
	}
	if s.dir, err = os.MkdirTemp("", "zue-baseline"); err != nil {
		return nil, err
	}
	_, port, _ := net.SplitHostPort(s.address)
	s.cmd = exec.Command(program, "--sync", *syncPolicy, port, s.dir)
	if err := s.cmd.Start(); err != nil {
		return nil, errors.Join(err, os.Remove(s.dir))
	}
	for deadline := time.Now().Add(time.Minute); time.Now().Before(deadline); time.Sleep(50 * time.Millisecond) {
		// With a deadline that has already passed, runClient appends exactly one record.
		if s.records, err = (workload{window: 1}).runClient(s, time.Now()); err == nil {
			return s, nil
		}
	}
	s.stop()
	return nil, err
}

func (s *server) stop() {
	_ = s.cmd.Process.Kill() // it may have ended
	_ = s.cmd.Wait()
	_ = os.RemoveAll(s.dir)
}

// cpuTimeWhenIdle waits until the server uses less than 5% of a core, and returns its total CPU time. Because of the
// wait, background work such as preparing the next segment counts for the workload that caused it, and does not disturb
// the next measurement.
func (s *server) cpuTimeWhenIdle() (time.Duration, error) {
	const interval = 50 * time.Millisecond
	clock := int32(^s.cmd.Process.Pid<<3 | 2) // Linux's id for the process's CPU clock: see clock_getcpuclockid(3)
	for previous := time.Duration(0); ; time.Sleep(interval) {
		var t unix.Timespec
		err := unix.ClockGettime(clock, &t)
		used := time.Duration(t.Nano())
		if err != nil || used-previous < interval/20 {
			return used, err
		}
		previous = used
	}
}
