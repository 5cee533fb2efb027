//go:build linux

// Command jobs measures Zue as a job queue, and prints each figure with its target. ../README.md describes the method.
//
// It is a module of its own, so that Zue does not depend on the clients of NATS and PostgreSQL.
package main

import (
	"context"
	"flag"
	"fmt"
	"log"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"
)

var (
	rows     = flag.String("rows", "1,2,3,4,5", "`numbers` of the workloads to run")
	peers    = flag.Bool("peers", true, "run workload 1 on NATS and PostgreSQL too")
	passes   = flag.Int("passes", 3, "`number` of times that each workload runs, except workload 3")
	jobs     = flag.Int("jobs", 40_000, "`number` of jobs in workloads 1 and 2; the peers get a quarter")
	records  = flag.Int("records", 1_000_000, "`number` of pending records in workloads 3 and 5")
	duration = flag.Duration("duration", 5*time.Second, "length of a measurement in workload 4")
	nodes    = flag.Int("nodes", 1, "size of the cluster in workloads 4 and 5: 1 or 3")
	server   = flag.String("server", "", "`path` of zue-server (default: build it)")
)

var (
	forever = context.Background()
	scratch string                   // the directory for all files of the run
	samples = map[string][]float64{} // by the name of a figure
)

func main() {
	log.SetFlags(log.Ltime)
	flag.Parse()
	selected := strings.Split(*rows, ",")
	unknown := func(row string) bool { return len(row) != 1 || row < "1" || row > "5" }
	if flag.NArg() > 0 || slices.ContainsFunc(selected, unknown) {
		log.Fatal("-rows must be numbers from 1 to 5 with commas, and no argument may follow the flags")
	}
	if *passes < 1 || *jobs < 1000 || *records < 1000 || *duration < time.Second || *nodes != 1 && *nodes != 3 {
		log.Fatal("-passes must be at least 1, -jobs and -records at least 1000, -duration at least 1s, and -nodes 1 or 3")
	}
	has := func(row string) bool { return slices.Contains(selected, row) }
	for _, program := range []string{"nats-server", "initdb", "postgres"} {
		if _, err := exec.LookPath(program); err != nil && has("1") && *peers {
			log.Fatalf("%v: add its directory to PATH, or use -peers=false", err)
		}
	}
	prepare()
	for range *passes { // the systems take turns, so that a slow minute affects them alike
		if has("1") || has("2") {
			note(zueRate, zueQueue(false, fetchingWorker))
		}
		if has("2") {
			note(orderedRate, zueQueue(true, fetchingWorker))
		}
		if has("1") {
			note(franzRate, zueQueue(false, franzWorker))
		}
		if has("1") && *peers {
			note(postgresRate, postgresQueue())
			note(natsRate, natsQueue(true))
			note(natsLazyRate, natsQueue(false))
		}
		if has("4") {
			steady()
		}
		if has("5") {
			burst()
		}
	}
	if has("3") {
		pending()
	}
	cleanUp()
	printTable()
}

// prepare creates the scratch directory, and builds the server.
func prepare() {
	scratch = must(os.MkdirTemp("", "zue-jobs-"))
	check(os.Chmod(scratch, 0o711)) // PostgreSQL may run as another user
	interrupts := make(chan os.Signal, 1)
	signal.Notify(interrupts, os.Interrupt, syscall.SIGTERM, syscall.SIGHUP)
	go func() { fail("%v", <-interrupts) }()
	if *server != "" {
		return
	}
	log.Print("building zue-server")
	*server = filepath.Join(scratch, "zue-server")
	if out, err := exec.Command("go", "-C", "../../..", "build", "-o", *server, "./server/zue-server").CombinedOutput(); err != nil {
		fail("cannot build zue-server: run this command in tools/compare/jobs, or use -server: %v\n%s", err, out)
	}
}

// The names of the figures.
const (
	zueRate      = "Zue, jobs/s"
	franzRate    = "Zue with franz-go's share consumer, jobs/s"
	postgresRate = "PostgreSQL, jobs/s"
	natsRate     = "NATS, jobs/s"
	natsLazyRate = "NATS without durable acknowledgements, jobs/s"
	orderedRate  = "Zue with order by key, jobs/s"
	residentSize = "growth of anonymous RSS, MiB"
	heapSize     = "growth of the live heap, MiB"
	failoverTime = "from the kill to the next firing, s"
	afterFirings = "after the firings: " // a prefix for the three names above
	onTime       = "received within 50 ms, %"
	lateness     = "p99 of the delay, ms"
	burstRate    = "fired, records/s"
	rateBefore   = "other producers before, records/s"
	rateDuring   = "other producers during, records/s"
)

func note(figure string, value float64) {
	log.Printf("%s: %s", figure, format(value))
	samples[figure] = append(samples[figure], value)
}

func median(figure string) float64 {
	s := slices.Sorted(slices.Values(samples[figure]))
	return (s[(len(s)-1)/2] + s[len(s)/2]) / 2
}

func format(value float64) string {
	if value >= 1000 {
		return fmt.Sprintf("%.0f", value)
	}
	return fmt.Sprintf("%.2f", value)
}

// A target returns the last two cells of a line of the table.
type target func(value float64) string

func none(float64) string { return "|" }

func atLeast(limit float64) target {
	return func(v float64) string { return fmt.Sprintf("at least %v | %s", limit, yesOrNo[v >= limit]) }
}

func atMost(limit float64) target {
	return func(v float64) string { return fmt.Sprintf("at most %v | %s", limit, yesOrNo[v <= limit]) }
}

var yesOrNo = map[bool]string{true: "yes", false: "**no**"}

// printTable prints the figures that were measured, in Markdown.
func printTable() {
	fmt.Println("| workload | figure | median | target | holds |\n|---|---|---:|---|---|")
	line := func(row int, name string, value float64, t target) {
		fmt.Printf("| %d | %s | %s | %s |\n", row, name, format(value), t(value))
	}
	show := func(row int, t target, figures ...string) {
		for _, f := range figures {
			if samples[f] != nil {
				line(row, f, median(f), t)
			}
		}
	}
	show(1, none, zueRate, franzRate, postgresRate, natsRate, natsLazyRate)
	if samples[natsRate] != nil {
		better := max(median(postgresRate), median(natsRate))
		line(1, "Zue / the better durable peer", median(zueRate)/better, atLeast(2))
		line(1, "Zue with franz-go's share consumer / the better durable peer", median(franzRate)/better, none)
		line(1, "Zue / NATS without durable acknowledgements", median(zueRate)/median(natsLazyRate), none)
	}
	if samples[orderedRate] != nil {
		show(2, none, orderedRate)
		line(2, "ordered / unordered", median(orderedRate)/median(zueRate), atLeast(0.7))
	}
	for _, when := range []string{"", afterFirings} {
		show(3, atMost(100), when+residentSize, when+heapSize)
		show(3, atMost(5), when+failoverTime)
	}
	show(4, atLeast(99), onTime)
	show(4, none, lateness)
	if samples[burstRate] != nil {
		show(5, atLeast(100_000), burstRate)
		show(5, none, rateBefore, rateDuring)
		line(5, "other producers, during / before", median(rateDuring)/median(rateBefore), atLeast(0.5))
	}
}

var failing sync.Mutex // never unlocked, because the first failure causes others

// fail ends the run, and leaves no process or file behind.
func fail(format string, args ...any) {
	failing.Lock()
	log.Printf(format, args...)
	cleanUp()
	os.Exit(1)
}

func check(err error) {
	if err != nil {
		fail("%v", err)
	}
}

func must[T any](v T, err error) T {
	check(err)
	return v
}

// await waits until try returns nil.
func await(what string, try func() error) {
	for deadline := time.Now().Add(2 * time.Minute); ; time.Sleep(10 * time.Millisecond) {
		err := try()
		if err == nil {
			return
		}
		if time.Now().After(deadline) {
			fail("timed out waiting for %s: %v", what, err)
		}
	}
}
