package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"
)

// jobVariable is the environment variable that makes this program act as the load generator of a benchmark, in a child
// process. Its value describes the load, as JSON.
const jobVariable = "ZUE_COMPARE_JOB"

// job describes the load that clients put on the brokers during a benchmark. Each job runs in a new process, so that it
// inherits neither a heap nor connections. That process exits at its first error, and its clients end with it.
type job struct {
	Kind       string // the type of load, such as "stream" or "consume": see kinds
	Topic      string // "": a new topic
	ColdTopic  string // for "disturb" and "*-beside": the topic that is read while the producers run
	Partitions int
	Clients    int
	Size       int    // bytes in a value; at least 8
	Rate       int    // records per second
	Batch      int    // for "fill", "queue", "batches", "racks" and "raw-*": records in each batch
	Take       int    // for "queue": records that a share consumer fetches at a time
	Bytes      int64  // for "fill", "queue" and "raw-*": bytes to write; -bytes is the default and the maximum
	Flush      bool   // set flush.messages=1 on the topic, so that Kafka syncs before it responds
	Direct     bool   // create the topic with storage=direct
	Bucket     string // the URL of the bucket's proxy, if there is one
	Raw        rawOptions
	Duration   time.Duration
	CA         caCertificate
	Brokers    []string
	Pids       []int // of the brokers

	namespace namespace // in which the job's process is started
	figures   []figure
}

// figure is one measured value of a benchmark job. Its name ends with the unit, as in "p99, ms".
type figure struct {
	Name  string
	Value float64
}

// run generates the job's load in a child process of this same program, and returns the values that it has measured.
func (j job) run(ctx context.Context) ([]figure, error) {
	self, err := os.Executable()
	if err != nil {
		return nil, err
	}
	encoded, err := json.Marshal(j)
	if err != nil {
		return nil, err
	}
	// The timeout is generous, because it only has to catch a job that hangs.
	const slowest = 5 << 20 // bytes per second
	timeout := 5*time.Minute + 5*j.Duration + time.Duration(j.Bytes/slowest)*time.Second
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	var stdout, stderr bytes.Buffer
	cmd := command(ctx, self)
	cmd.Env = append(os.Environ(), jobVariable+"="+string(encoded))
	cmd.Stdout, cmd.Stderr = &stdout, &stderr
	err = j.namespace.do(cmd.Run)
	if errors.Is(ctx.Err(), context.DeadlineExceeded) {
		return nil, fmt.Errorf("no result after %v", timeout)
	}
	if err != nil {
		return nil, fmt.Errorf("%w: %s", err, bytes.TrimSpace(stderr.Bytes()))
	}
	var figures []figure
	err = json.Unmarshal(stdout.Bytes(), &figures)
	return figures, err
}

// runJob is the main function of the child process that generates a benchmark's load. It decodes the job from JSON,
// runs it, and prints the measured values as JSON for the parent.
func runJob(encoded string) {
	var j job
	check(json.Unmarshal([]byte(encoded), &j))
	if j.Topic == "" {
		j.Topic = "bench-" + strconv.FormatInt(time.Now().UnixNano(), 36)
	}
	kinds[j.Kind](&j)
	check(json.NewEncoder(os.Stdout).Encode(j.figures))
}

// check ends a job's process if err is not nil.
func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func must[T any](v T, err error) T {
	check(err)
	return v
}

// report adds a measured value to the job's results.
func (j *job) report(name string, value float64) { j.figures = append(j.figures, figure{name, value}) }

// reportRate reports the throughput since the time start, the brokers' CPU time per record, and their current memory.
func (j *job) reportRate(records int64, start time.Time, usageAtStart usage) {
	j.report("rate, records/s", float64(records)/time.Since(start).Seconds())
	after := j.brokerUsage()
	j.report("processor, us/record", (after.processor-usageAtStart.processor)/float64(records)*1e6)
	j.report("memory, MiB", after.memory/(1<<20))
}

func (j *job) reportLatencies(latencies []time.Duration) {
	j.report("p50, ms", percentile(latencies, 50))
	j.report("p99, ms", percentile(latencies, 99))
	j.report("longest, ms", percentile(latencies, 100))
}

// percentile sorts latencies, which must not be empty, and returns a percentile in milliseconds.
func percentile(latencies []time.Duration, p int) float64 {
	slices.Sort(latencies)
	return latencies[min(len(latencies)*p/100, len(latencies)-1)].Seconds() * 1000
}

// usage is the total resource usage of a set of processes since they started.
type usage struct {
	processor     float64 // seconds
	read, written float64 // bytes, from and to the disk
	memory        float64 // bytes now, without mapped files
}

// brokerUsage returns the total resource usage of the broker processes.
func (j *job) brokerUsage() usage { return must(usageOf(j.Pids...)) }

// usageOf reads the resource usage of the processes from /proc, and adds it up.
func usageOf(pids ...int) (u usage, err error) {
	for _, pid := range pids {
		var words []string
		for _, name := range []string{"stat", "io", "status"} {
			text, err := os.ReadFile(fmt.Sprintf("/proc/%d/%s", pid, name))
			if err != nil {
				return u, err
			}
			if name == "stat" { // the program's name may have spaces
				text = text[bytes.LastIndexByte(text, ')')+1:]
			}
			words = append(words, strings.Fields(string(text))...)
		}
		number := func(i int) float64 {
			v, invalid := strconv.ParseFloat(words[i], 64)
			if invalid != nil {
				err = fmt.Errorf("a counter is missing in /proc/%d: the process may have exited", pid)
			}
			return v
		}
		// If the label is missing, this reads the first word, the process state, which fails to parse as a number.
		after := func(label string) float64 { return number(slices.Index(words, label) + 1) }
		// Words 11 and 12 are utime and stime from the file stat, in ticks of 1/100 s.
		u.processor += (number(11) + number(12)) / 100 // ticks in user mode and in the kernel
		u.read += after("read_bytes:")
		u.written += after("write_bytes:")
		u.memory += after("RssAnon:") * 1024
	}
	return u, err
}
