// Command compare benchmarks Zue and Apache Kafka with the same workloads, and prints a table of the median results.
//
// A workload is one scenario, such as 64 producers that send one record at a time. Its clients run as a job in a child
// process, which reports measured values, called figures. A pass runs each selected workload once on each system.
// README.md describes the flags and the workloads.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"log"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"regexp"
	"runtime"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/dustin/go-humanize/english"

	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/tests/harness/apache"
)

// options are the flags of the command.
type options struct {
	nodes     []int          // the cluster sizes to measure
	systems   []system       // the systems to compare, such as Zue and Kafka
	workloads *regexp.Regexp // selects the workloads to run
	passes    int            // how often each workload runs
	duration  time.Duration  // the length of a measurement
	bytes     int64          // the size of each topic that is read from disk
	server    string         // the path of zue-server; "": build it
	port      int            // the first of the ports to listen on
	tls       bool           // clients and nodes use TLS
	chart     string         // the SVG file to draw the results into; "": none
}

func main() {
	log.SetFlags(0)
	if encoded := os.Getenv(jobVariable); encoded != "" {
		runJob(encoded)
		return
	}
	o, err := parseFlags(os.Args[1:])
	if err != nil {
		log.Print(err)
		os.Exit(2)
	}
	if err := checkMachine(o); err != nil {
		log.Fatal(err)
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM, syscall.SIGHUP)
	err = compare(ctx, o, os.Stdout, log.New(os.Stderr, "", log.Ltime))
	stop()
	if err != nil {
		log.Fatal(err)
	}
}

func parseFlags(args []string) (o options, err error) {
	flags := flag.NewFlagSet("compare", flag.ExitOnError)
	nodes := flags.String("nodes", "1,3,9", "`sizes` of the clusters: any of 1, 3 and 9")
	names := flags.String("systems", "zue,kafka",
		"`columns` of the table: any of zue, kafka, zue-nosync and kafka-sync")
	workloads := flags.String("workloads", "",
		"run only the workloads whose name, such as stream-100B/3, begins with this `regexp` (default all)")
	bytes := flags.String("bytes", "2GiB", "`size` of each cold topic")
	flags.IntVar(&o.passes, "passes", 3, "`number` of times that each workload runs")
	flags.DurationVar(&o.duration, "duration", 4*time.Second,
		"length of a measurement; warm-ups and pauses are proportional to it")
	flags.StringVar(&o.server, "server", "", "`path` of zue-server (default: build it)")
	flags.IntVar(&o.port, "port", 19092, "first of six `ports` on 127.0.0.1")
	flags.BoolVar(&o.tls, "tls", false, "use TLS for the clients, and between the nodes")
	flags.StringVar(&o.chart, "chart", "", "also draw the main figure of each workload into this SVG `file`")
	_ = flags.Parse(args) // it exits after an error
	if flags.NArg() > 0 {
		return o, fmt.Errorf("unexpected argument %q: -help lists the flags", flags.Arg(0))
	}
	if o.passes < 1 || o.duration < 10*time.Millisecond {
		return o, fmt.Errorf("-passes %d -duration %v: must be at least 1 and 10ms", o.passes, o.duration)
	}
	for text := range strings.SplitSeq(*nodes, ",") {
		size := map[string]int{"1": 1, "3": 3, "9": 9}[text]
		if size == 0 {
			return o, fmt.Errorf("-nodes %s: must be 1, 3 or 9, or several of them with commas", *nodes)
		}
		o.nodes = append(o.nodes, size)
	}
	for name := range strings.SplitSeq(*names, ",") {
		i := slices.IndexFunc(systems, func(s system) bool { return s.name == name })
		if i < 0 {
			return o, fmt.Errorf("-systems %s: must be zue, kafka, zue-nosync or kafka-sync", name)
		}
		o.systems = append(o.systems, systems[i])
	}
	hasDefaults := slices.Contains(o.systems, systems[0]) && slices.Contains(o.systems, systems[1])
	if o.chart != "" && !hasDefaults {
		return o, fmt.Errorf("-chart %s: -systems must include zue and kafka", o.chart)
	}
	size, err := units.ParseSize(*bytes)
	if err != nil || size == 0 || size > 1<<50 {
		return o, fmt.Errorf("-bytes %s: must be a size such as 2GiB", *bytes)
	}
	o.bytes = size
	if o.workloads, err = regexp.Compile("^(?:" + *workloads + ")"); err != nil {
		return o, fmt.Errorf("-workloads: %w", err)
	}
	if len(o.sessions()) == 0 {
		return o, fmt.Errorf("-workloads %s: matches no workload of these nodes and systems; tools/compare/README.md lists the workloads",
			*workloads)
	}
	return o, nil
}

// comparison holds the state of one run of the benchmarks that compare Zue with Kafka.
type comparison struct {
	options
	dir       string // the temporary directory for all files of the run
	classpath string // Kafka's Java class path
	progress  *log.Logger
	table     table
}

// compare runs the selected workloads, and writes the table of results to out. If a workload fails, its cells stay
// empty and the others continue. If ctx ends, the table has the results so far. No process or file is left behind.
func compare(ctx context.Context, o options, out io.Writer, progress *log.Logger) error {
	dir, err := os.MkdirTemp("", "zue-compare-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	c := &comparison{options: o, dir: dir, progress: progress}
	if err := c.findPrograms(ctx); err != nil {
		return err
	}
	defer c.table.write(out, o.systems)
	var failures []error
	for pass := range o.passes {
		progress.Printf("pass %d of %d", pass+1, o.passes)
		for _, s := range o.sessions() {
			err := c.runSession(ctx, s)
			if ctx.Err() != nil {
				return fmt.Errorf("interrupted in pass %d", pass+1)
			}
			failures = append(failures, err)
		}
	}
	if o.chart != "" {
		failures = append(failures, c.writeChart())
	}
	return errors.Join(failures...)
}

func (c *comparison) writeChart() error {
	caption := fmt.Sprintf("Kafka %s. All nodes and clients share one machine with %d cores. Medians of %s.",
		apache.New, runtime.NumCPU(), english.Plural(c.passes, "pass", "passes"))
	svg, err := c.table.chart(caption)
	if err != nil {
		return err
	}
	return os.WriteFile(c.chart, svg, 0o666)
}

// findPrograms fetches Kafka and builds zue-server, if they are needed.
func (c *comparison) findPrograms(ctx context.Context) (err error) {
	if slices.ContainsFunc(c.systems, func(s system) bool { return s.kafka }) {
		c.progress.Printf("fetching Kafka %s, unless it is in the cache", apache.New)
		if c.classpath, err = apache.Jars(ctx, "org.apache.kafka:kafka_2.13:"+apache.New); err != nil {
			return fmt.Errorf("cannot get Kafka: install Java 17 or later and Maven, or use -systems zue: %w", err)
		}
	}
	if c.server != "" {
		_, err := exec.LookPath(c.server)
		return err
	}
	c.progress.Print("building zue-server")
	c.server = filepath.Join(c.dir, "zue-server")
	build := command(ctx, "go", "build", "-o", c.server, "github.com/zue-log/zue/server/zue-server")
	if out, err := build.CombinedOutput(); err != nil {
		return fmt.Errorf("cannot build zue-server: run this command in Zue's repository, or use -server: %w\n%s",
			err, out)
	}
	return nil
}

// runSession starts a new cluster, and runs the workloads of the session on it.
func (c *comparison) runSession(ctx context.Context, s session) error {
	if err := s.checkMachine(); err != nil {
		c.progress.Printf("skipping %s: %v", s.workloads[0].nameWith(s.nodes), err)
		return nil
	}
	cl, err := c.startCluster(ctx, s)
	if err != nil {
		err = fmt.Errorf("%s, %d nodes: %w", s.system.name, s.nodes, err)
		c.progress.Print(err)
		return err
	}
	defer cl.close()
	var failures []error
	for _, w := range s.workloads {
		name := w.nameWith(s.nodes)
		figures, err := c.runWorkload(ctx, cl, w)
		if ctx.Err() != nil {
			return ctx.Err()
		}
		if err != nil {
			err = fmt.Errorf("%s, %s: %w", s.system.name, name, err)
			c.progress.Print(err)
			failures = append(failures, err)
			continue
		}
		for _, f := range figures {
			c.progress.Printf("%s, %s: %s: %s", s.system.name, name, f.Name, format(f.Value))
			c.table.add(name, s.system.name, f)
		}
	}
	return errors.Join(failures...)
}

// runWorkload prepares the cluster for a workload, and measures it.
func (c *comparison) runWorkload(ctx context.Context, cl *cluster, w workload) ([]figure, error) {
	if w.job.Kind == "" { // a workload without clients measures the cluster's startup time
		return []figure{{"time, s", cl.startTime.Seconds()}}, nil
	}
	if w.cold {
		// The workload needs an empty page cache. The kernel does not evict mapped pages, so restart the brokers first.
		// The duration is a pause in which the brokers finish their background work after the start.
		if err := cl.restart(ctx, c.duration*3/4); err != nil {
			return nil, err
		}
	}
	if err := c.warmUp(ctx, cl, w.warmUps); err != nil {
		return nil, err
	}
	for _, j := range w.before { // unmeasured setup, such as filling a topic
		if _, err := c.jobFor(cl, j).run(ctx); err != nil {
			return nil, err
		}
	}
	if w.cold {
		if err := cl.eachFile(evict); err != nil {
			return nil, err
		}
	}
	if w.synced {
		if err := cl.eachFile(syncFile); err != nil {
			return nil, err
		}
	}
	cl.store.delayed.Store(w.slowBucket)
	if err := cl.network.limit(ctx, w.link); err != nil {
		return nil, err
	}
	j := c.jobFor(cl, w.job)
	// Kafka does not fsync by default. With invertFsync, the job sets flush.messages=1 so that it does.
	j.Flush = cl.system.kafka && cl.system.invertFsync
	return j.run(ctx)
}

// warmUp runs the warm-up jobs that a Kafka cluster has not run since it started, so that the JVM has compiled the hot
// code before the measurement. Three brokers on two cores need minutes for that. It does nothing for Zue.
func (c *comparison) warmUp(ctx context.Context, cl *cluster, jobs []*job) error {
	for _, warmUp := range jobs {
		if !cl.system.kafka || slices.Contains(cl.warmUps, warmUp) {
			continue
		}
		j := c.jobFor(cl, *warmUp)
		j.Duration *= time.Duration(len(cl.nodes))
		if warmUp == warmRequests {
			j.Duration *= 15 // with less than a minute for each node, Kafka needs up to twice the processor time
		} else if j.Kind != "stream" { // a longer stream would fill the disk
			j.Duration *= 5
		}
		c.progress.Printf("%s: warming up with %s for %v", cl.system.name, j.Kind, j.Duration)
		if _, err := j.run(ctx); err != nil {
			return fmt.Errorf("warm-up: %w", err)
		}
		cl.warmUps = append(cl.warmUps, warmUp)
	}
	return nil
}

// jobFor returns a copy of j with the brokers' addresses and process ids, and the duration and size set by the flags.
func (c *comparison) jobFor(cl *cluster, j job) job {
	for _, n := range cl.nodes {
		j.Brokers = append(j.Brokers, n.address)
		j.Pids = append(j.Pids, n.cmd.Process.Pid)
	}
	j.namespace = cl.network.clients
	j.CA = cl.ca
	j.Bucket = cl.store.endpoint
	j.Duration = c.duration
	if j.Bytes == 0 || j.Bytes > c.bytes {
		j.Bytes = c.bytes
	}
	return j
}
