package records

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/HdrHistogram/hdrhistogram-go"
	"github.com/spf13/cobra"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/wire"
)

// bench holds the settings of a benchmark.
type bench struct {
	Workload  string  `json:"workload"`         // "append", "produce" or "read"
	Size      int     `json:"size_bytes"`       // of each record's value
	Clients   int     `json:"clients"`          // number of connections
	Pipeline  int     `json:"pipeline"`         // requests in flight on each connection
	Rate      float64 `json:"rate_per_second"`  // 0: as fast as possible
	Topics    int     `json:"topics,omitempty"` // number of topics to create and use; 0: use --topic and --partition
	selection *cli.Selection
	Duration  time.Duration `json:"-"`
}

func (a *app) benchCommand() *cobra.Command {
	b := bench{Size: 100, Duration: 5 * time.Second}
	cmd := &cobra.Command{
		Use:   "bench",
		Short: "Measure throughput and latency",
		Long: `bench measures throughput and latency. It appends real records, so run it against a test server.

With --topics, bench first creates that many topics, named bench-0, bench-1 and so on. The append workload sends each
record to a random one of them. In the produce and read workloads, each client stays with one partition.`,
		Example: `  zue-client bench
  zue-client bench --topics 1000
  zue-client bench --workload produce --clients 1 --size 1024`,
		Args: cli.WantArgs(),
		RunE: a.OnServer(func(cmd *cobra.Command, s cli.Server, args []string) error {
			if err := b.validate(); err != nil {
				return program.Usagef("%w", err)
			}
			return a.bench(cmd.Context(), s, b)
		}),
	}
	b.selection = cli.AddSelection(cmd, "all")
	flags := cmd.Flags()
	flags.IntVar(&b.Topics, "topics", 0, "`number` of topics to create and use (default none: use --topic)")
	flags.StringVar(&b.Workload, "workload", "append",
		"`type` of requests: append (single records), produce (batches) or read")
	flags.Var(program.SizeFlag(&b.Size), "size", "size of each record's value")
	flags.IntVar(&b.Clients, "clients", 64, "`number` of connections")
	flags.IntVar(&b.Pipeline, "pipeline", 1, "`number` of requests in flight on each connection")
	flags.Float64Var(&b.Rate, "rate", 0, "`records` per second to append or read (default as many as possible)")
	flags.DurationVar(&b.Duration, "duration", b.Duration, "how long to run the benchmark")
	cli.CompleteFlag(cmd, "topic", a.TopicNames())
	return cmd
}

func (b *bench) validate() error {
	var errs []error
	check := func(ok bool, flag string, value any, must string) {
		if !ok {
			errs = append(errs, fmt.Errorf("--%s %v: must be %s", flag, value, must))
		}
	}
	knownWorkload := b.Workload == "append" || b.Workload == "produce" || b.Workload == "read"
	check(knownWorkload, "workload", b.Workload, "append, produce or read")
	check(b.Size >= 0 && b.Size <= maxBatchBytes, "size", b.Size, fmt.Sprintf("between 0 and %d", maxBatchBytes))
	check(b.Clients >= 1, "clients", b.Clients, "at least 1")
	check(b.Pipeline >= 1, "pipeline", b.Pipeline, "at least 1")
	check(b.Topics >= 0, "topics", b.Topics, "0 or more")
	if b.Topics > 0 && b.selection.Given() {
		errs = append(errs, errors.New("--topics replaces --topic and --partition: omit them"))
	}
	check(b.Rate >= 0, "rate", b.Rate, "0 or more")
	check(b.Duration > 0, "duration", b.Duration, "more than 0")
	return errors.Join(errs...)
}

// meter collects the latencies and failures of one benchmark worker.
type meter struct {
	times  *hdrhistogram.Histogram // in ns
	failed uint64
	err    error // the first error
}

// newMeter returns a meter for latencies from 1 µs to 10 minutes, with 3 significant digits.
func newMeter() *meter { return &meter{times: hdrhistogram.New(1000, int64(10*time.Minute), 3)} }

// add records the failure or the latency of an operation that began at startTime.
func (m *meter) add(startTime time.Time, err error) {
	if err != nil {
		m.failed++
		if m.err == nil {
			m.err = err
		}
		return
	}
	latency := min(max(time.Since(startTime), 1000), 10*time.Minute)
	_ = m.times.RecordValue(int64(latency)) // never fails: the value is in range
}

// pacer tells a benchmark worker when to start each operation: at a fixed rate, or as fast as possible.
type pacer struct {
	next  time.Time
	step  time.Duration // between two starts; 0: start when the operation before has ended
	until time.Time
}

// wait waits for the next start, and returns its scheduled time, so that latencies include the delay of an operation
// that starts late. It returns false at the end of the benchmark.
func (p *pacer) wait(ctx context.Context) (time.Time, bool) {
	now := time.Now()
	if p.step == 0 {
		return now, now.Before(p.until) && ctx.Err() == nil
	}
	at := p.next
	p.next = at.Add(p.step)
	if d := at.Sub(now); d > 0 {
		_ = cli.Pause(ctx, d) // the result checks ctx
	}
	return at, at.Before(p.until) && ctx.Err() == nil
}

// bench runs a benchmark and prints its result.
func (a *app) bench(ctx context.Context, s cli.Server, b bench) error {
	clients := make([]*client.Client, b.Clients)
	dial := a.DialLeader
	if b.Workload == "read" {
		dial = a.Dial
	}
	for i := range clients {
		c, err := dial(ctx, s, client.Options{NoRetry: true})
		if err != nil {
			return err
		}
		defer c.Close()
		clients[i] = c
	}
	workers := b.Clients
	if b.Workload != "produce" {
		workers *= b.Pipeline
	}
	partitions, err := a.benchPartitions(ctx, clients[0], b)
	if err != nil {
		return err
	}
	var ends []uint64
	if b.Workload == "read" {
		partitions = partitions[:min(len(partitions), workers)]
		if ends, err = a.benchEnds(ctx, partitions); err != nil {
			return err
		}
	}
	meters := make([]*meter, workers)
	began := time.Now()
	var wg sync.WaitGroup
	for i := range meters {
		meters[i] = newMeter()
		p := pacer{until: began.Add(b.Duration)}
		if b.Rate > 0 {
			// The workers share the rate equally, and their starts are staggered.
			p.step = time.Duration(float64(time.Second) * float64(workers) / b.Rate)
			p.next = began.Add(p.step * time.Duration(i) / time.Duration(workers))
		}
		w := worker{
			client:     clients[i%b.Clients],
			partitions: partitions,
			ends:       ends,
			number:     i,
			pacer:      p,
			meter:      meters[i],
		}
		wg.Go(func() { w.work(ctx, a, b) })
	}
	wg.Wait()
	took := time.Since(began)
	all := newMeter()
	for _, m := range meters {
		all.times.Merge(m.times)
		all.failed += m.failed
		if all.err == nil {
			all.err = m.err
		}
	}
	if err := a.printBench(b, all, took); err != nil {
		return err
	}
	if all.err != nil {
		return fmt.Errorf("%s failed, the first with: %w", units.Count(all.failed, "request"), all.err)
	}
	return ctx.Err()
}

// benchPartitions returns the partitions that the benchmark uses. With --topics, it first creates the missing topics.
func (a *app) benchPartitions(ctx context.Context, c *client.Client, b bench) ([]*client.Partition, error) {
	if b.Topics == 0 {
		_, partitions, err := b.selection.Partitions(a.Limit(ctx), c)
		return partitions, err
	}
	names := make([]string, b.Topics)
	wanted := make(map[string]bool, b.Topics)
	for i := range names {
		names[i] = fmt.Sprintf("bench-%d", i)
		wanted[names[i]] = true
	}
	for step := range slices.Chunk(names, cli.TopicsPerRequest) {
		err := c.CreateTopics(a.Limit(ctx), 1, step...)
		refused, _ := errors.AsType[client.TopicErrors](err)
		for _, r := range refused {
			if r.Err.Code != wire.CodeTopicExists { // otherwise an earlier benchmark has created it
				return nil, refused
			}
		}
		if err != nil && refused == nil {
			return nil, err
		}
	}
	var partitions []*client.Partition
	for topic, err := range c.Topics(a.Limit(ctx)) {
		if err != nil {
			return nil, err
		}
		if wanted[topic.Name()] {
			partitions = append(partitions, topic.Partitions()[0])
		}
	}
	return partitions, nil
}

// benchEnds returns the end offsets of partitions, none of which may be empty.
func (a *app) benchEnds(ctx context.Context, partitions []*client.Partition) ([]uint64, error) {
	ctx = a.Limit(ctx)
	ends := make([]uint64, len(partitions))
	for i, p := range partitions {
		end, err := p.EndOffset(ctx)
		if err != nil {
			return nil, err
		}
		if end == 0 {
			return nil, fmt.Errorf("%s is empty: append records before you read", p)
		}
		ends[i] = end
	}
	return ends, nil
}

// worker is one goroutine of a benchmark. It sends requests and measures their latencies.
type worker struct {
	client     *client.Client
	partitions []*client.Partition // shared by all workers; Via binds one to this worker's client
	ends       []uint64            // the partitions' end offsets, for the read workload
	number     int                 // a workload with one partition per worker uses partitions[number%len(partitions)]
	pacer      pacer
	meter      *meter
}

// work sends requests until the benchmark ends or a request fails.
func (w *worker) work(ctx context.Context, a *app, b bench) {
	value := make([]byte, b.Size)
	n := len(w.partitions)
	own := w.partitions[w.number%n].Via(w.client) // Via makes the partition use this worker's connection
	if b.Workload == "produce" {
		w.produce(ctx, a, b, own, value)
		return
	}
	for began, more := w.pacer.wait(ctx); more && w.meter.err == nil; began, more = w.pacer.wait(ctx) {
		op, cancel := context.WithTimeout(ctx, a.Timeout)
		var err error
		if b.Workload == "read" {
			_, err = own.Read(op, rand.Uint64N(w.ends[w.number%n]))
			if cli.IsCode(err, wire.CodeInvalidOffset) || cli.IsCode(err, wire.CodeRecordNotFound) {
				err = nil // the record was removed, but the lookup still counts as a read
			}
		} else {
			p := own
			if n > 1 {
				p = w.partitions[rand.IntN(n)].Via(w.client)
			}
			_, err = p.Append(op, nil, value)
		}
		cancel()
		w.meter.add(began, err)
	}
}

// produce runs the produce workload, which appends through a batching producer. The meter needs no lock, because only
// the producer's callbacks use it until the producer is closed.
func (w *worker) produce(ctx context.Context, a *app, b bench, p *client.Partition, value []byte) {
	producer, err := p.Producer(client.ProducerOptions{MaxInFlight: b.Pipeline, StopOnError: true, Timeout: a.Timeout})
	if err != nil {
		w.meter.add(time.Time{}, err)
		return
	}
	for began, more := w.pacer.wait(ctx); more; began, more = w.pacer.wait(ctx) {
		err = producer.Send(ctx, client.Record{Value: value}, func(_ uint64, err error) { w.meter.add(began, err) })
		if err != nil {
			break
		}
	}
	_ = producer.Close() // never fails
	if err != nil {
		w.meter.add(time.Time{}, err)
	}
}

// benchQuantiles are the printed percentiles.
var benchQuantiles = []float64{50, 90, 99, 99.9, 99.99}

// printBench prints the throughput and the latencies that m has measured for benchmark b, as a table or as JSON.
func (a *app) printBench(b bench, m *meter, took time.Duration) error {
	n := m.times.TotalCount()
	rate := float64(n) / took.Seconds()
	micros := map[string]float64{"mean": m.times.Mean() / 1e3, "max": float64(m.times.Max()) / 1e3}
	for _, q := range benchQuantiles {
		micros[fmt.Sprintf("p%v", q)] = float64(m.times.ValueAtQuantile(q)) / 1e3
	}
	result := struct {
		bench
		Seconds    float64            `json:"seconds"`
		Operations int64              `json:"operations"`
		Failed     uint64             `json:"failed"`
		PerSecond  float64            `json:"per_second"`
		Bytes      float64            `json:"bytes_per_second"`
		Micros     map[string]float64 `json:"latency_us"`
	}{b, took.Seconds(), n, m.failed, rate, rate * float64(b.Size), micros}
	var t cli.Table
	loop := "closed loop"
	if b.Rate > 0 {
		loop = fmt.Sprintf("open loop, target %.0f records/s", b.Rate)
	}
	if b.Topics > 0 {
		loop += ", " + units.Count(b.Topics, "topic")
	}
	t.Add("workload\t%s, %s, %s, pipeline %d, %s",
		b.Workload, units.Size(b.Size), units.Count(b.Clients, "client"), b.Pipeline, loop)
	t.Add("records\t%d in %s, %d failed", n, units.Duration(took), m.failed)
	t.Add("throughput\t%.0f records/s, %s/s", rate, units.Size(int64(rate*float64(b.Size))))
	for _, q := range benchQuantiles {
		t.Add("p%v\t%v", q, time.Duration(m.times.ValueAtQuantile(q)).Round(time.Microsecond))
	}
	t.Add("max\t%v", time.Duration(m.times.Max()).Round(time.Microsecond))
	return a.Print(t.String(), result)
}
