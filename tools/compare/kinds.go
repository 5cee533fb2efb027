package main

import (
	"context"
	"crypto/rand"
	"encoding/binary"
	"errors"
	"log"
	mathrand "math/rand/v2"
	"slices"
	"strconv"
	"sync"
	"syscall"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/zue-log/zue/client"
)

// kinds maps each value of job.Kind to the method that generates and measures that kind of load.
var kinds = map[string]func(*job){
	"create":   (*job).create,
	"stream":   (*job).stream,
	"single":   (*job).single,
	"native":   (*job).native,
	"latency":  (*job).latency,
	"idle":     (*job).idle,
	"fill":     (*job).fill,
	"consume":  (*job).consume,
	"replay":   (*job).replay,
	"seek":     (*job).seek,
	"disturb":  (*job).disturb,
	"failover": (*job).failover,
	"transact": (*job).transact,
	"queue":    (*job).queue,

	"spread":        (*job).spread,
	"stream-beside": (*job).streamBesideReplay,
	"batches":       (*job).batches,
	"racks":         (*job).inRacks,
	"single-beside": (*job).singleBesideReplay,

	"raw-produce": (*job).rawProduce,
	"raw-fetch":   (*job).rawFetch,
	"raw-tail":    (*job).rawTail,
}

// forever is the context of all requests. It needs no deadline, because the parent process kills a job that hangs.
var forever = context.Background()

// connect returns a new Kafka client with the options that all benchmarks share. extraOptions can override them.
func (j *job) connect(extraOptions ...kgo.Opt) *kgo.Client {
	return must(kgo.NewClient(append([]kgo.Opt{
		kgo.SeedBrokers(j.Brokers...), kgo.DefaultProduceTopic(j.Topic), kgo.DisableClientMetrics(),
		kgo.ProducerBatchCompression(kgo.NoCompression()), kgo.RecordPartitioner(kgo.ManualPartitioner()),
		kgo.MetadataMinAge(100 * time.Millisecond), kgo.ProducerLinger(0), kgo.DialTLSConfig(j.CA.config()),
	}, extraOptions...)...))
}

// createTopic creates the topic with a replica on each broker, and returns when each partition has accepted a record.
func (j *job) createTopic() {
	c := j.connect(kgo.RequestTimeoutOverhead(time.Minute), kgo.UnknownTopicRetries(-1))
	defer c.Close()
	n := len(j.Brokers)
	settings := map[string]*string{"min.insync.replicas": kadm.StringPtr(strconv.Itoa(n/2 + 1))}
	if j.Direct {
		settings["storage"] = kadm.StringPtr("direct")
	}
	if j.Flush {
		settings["flush.messages"] = kadm.StringPtr("1")
	}
	for {
		_, err := kadm.NewClient(c).CreateTopic(forever, int32(j.Partitions), int16(n), settings, j.Topic)
		if err == nil || errors.Is(err, kerr.TopicAlreadyExists) { // an earlier attempt has created it
			break
		}
		// A new cluster may not have a leader or all its brokers yet.
		if !kerr.IsRetriable(err) && !errors.Is(err, kerr.InvalidReplicationFactor) {
			log.Fatal(err)
		}
		time.Sleep(100 * time.Millisecond)
	}
	records := make([]*kgo.Record, j.Partitions)
	for p := range records {
		records[p] = &kgo.Record{Partition: int32(p), Value: make([]byte, 8)}
	}
	check(c.ProduceSync(forever, records...).FirstErr())
}

func (j *job) randomValue() []byte {
	value := make([]byte, j.Size)
	rand.Read(value)
	return value
}

func (j *job) randomPartition() int32 { return mathrand.Int32N(int32(j.Partitions)) }

func checkProduced(_ *kgo.Record, err error) { check(err) }

func poll(c *kgo.Client) kgo.Fetches {
	fetches := c.PollFetches(forever)
	check(fetches.Err())
	return fetches
}

// consumerAtEnd returns a consumer that is at the end of a new topic, after the one record that createTopic has
// written to each partition.
func (j *job) consumerAtEnd() *kgo.Client {
	c := j.connect(kgo.ConsumeTopics(j.Topic), kgo.FetchMaxWait(500*time.Millisecond))
	for n := 0; n < j.Partitions; {
		n += poll(c).NumRecords()
	}
	return c
}

// create measures the time until all partitions of a new topic have accepted a record.
func (j *job) create() {
	start := time.Now()
	j.createTopic()
	j.report("time, s", time.Since(start).Seconds())
	j.report("memory, MiB", j.brokerUsage().memory/(1<<20))
}

// stream produces as fast as one client can, to all partitions in turn.
func (j *job) stream() {
	j.createTopic()
	c := j.connect(kgo.ProducerLinger(5*time.Millisecond), kgo.MaxBufferedRecords(1<<20), kgo.MaxBufferedBytes(16<<20))
	value, before, start, n := j.randomValue(), j.brokerUsage(), time.Now(), int64(0)
	// Read the clock only once per 256 records, to keep the loop cheap.
	for ; n == 0 || n%256 != 0 || time.Since(start) < j.Duration; n++ {
		c.Produce(forever, &kgo.Record{Value: value, Partition: int32(n % int64(j.Partitions))}, checkProduced)
	}
	check(c.Flush(forever))
	j.reportRate(n, start, before)
}

// span is a time interval, such as that from a request to its response.
type span struct{ start, end time.Time }

func latenciesOf(spans []span) []time.Duration {
	latencies := make([]time.Duration, len(spans))
	for i, s := range spans {
		latencies[i] = s.end.Sub(s.start)
	}
	return latencies
}

// repeat runs each step in a loop, in its own goroutine, at least once and until ctx ends. It returns the start and end
// times of all calls.
func repeat(ctx context.Context, steps []func()) []span {
	spans := make([][]span, len(steps))
	var wg sync.WaitGroup
	for i, step := range steps {
		wg.Go(func() {
			for len(spans[i]) == 0 || ctx.Err() == nil {
				start := time.Now()
				step()
				spans[i] = append(spans[i], span{start, time.Now()})
			}
		})
	}
	wg.Wait()
	return slices.Concat(spans...)
}

// repeatFor runs the steps in concurrent loops for the duration d, and returns the start and end times of all calls.
func repeatFor(d time.Duration, steps []func()) []span {
	ctx, cancel := context.WithTimeout(forever, d)
	defer cancel()
	return repeat(ctx, steps)
}

// producers creates the topic and j.Clients producers. newStep must create one client, and return a function that
// produces once and waits for the acknowledgement. The result has these functions, each of which has already run once,
// so that connecting is not part of the measurement.
func (j *job) producers(newStep func() func()) []func() {
	j.createTopic()
	steps := make([]func(), j.Clients)
	for i := range steps {
		steps[i] = newStep()
		steps[i]()
	}
	return steps
}

// kafkaStep creates a Kafka client, and returns a function that uses it to produce one record to a random partition.
func (j *job) kafkaStep() func() {
	c, value := j.connect(), j.randomValue()
	return func() {
		check(c.ProduceSync(forever, &kgo.Record{Value: value, Partition: j.randomPartition()}).FirstErr())
	}
}

// nativeStep returns a function that appends one record to a random partition, with a new client of Zue's own protocol.
func (j *job) nativeStep() func() {
	c, value := must(client.Dial(forever, j.Brokers, client.Options{TLS: j.CA.config()})), j.randomValue()
	partitions := must(c.Topic(forever, j.Topic)).Partitions()
	return func() { must(partitions[j.randomPartition()].Append(forever, nil, value)) }
}

// single measures Kafka clients that produce one record at a time.
func (j *job) single() { j.oneAtATime(j.kafkaStep) }

// native measures clients of Zue's native protocol that append one record at a time.
func (j *job) native() { j.oneAtATime(j.nativeStep) }

// oneAtATime measures the throughput and latency of clients that wait for each record's acknowledgement before they
// send the next. newStep creates a client, and returns the function that sends one record.
func (j *job) oneAtATime(newStep func() func()) {
	steps := j.producers(newStep)
	before, start := j.brokerUsage(), time.Now()
	spans := repeatFor(j.Duration, steps)
	j.reportRate(int64(len(spans)), start, before)
	j.reportLatencies(latenciesOf(spans))
}

// transact measures clients that commit one transaction after another, each with one record per partition.
func (j *job) transact() {
	steps := j.producers(func() func() {
		c, value := j.connect(kgo.TransactionalID(rand.Text())), j.randomValue()
		return func() {
			check(c.BeginTransaction())
			for p := range int32(j.Partitions) {
				c.Produce(forever, &kgo.Record{Value: value, Partition: p}, checkProduced)
			}
			check(c.Flush(forever))
			check(c.EndTransaction(forever, kgo.TryCommit))
		}
	})
	start := time.Now()
	spans := repeatFor(j.Duration, steps)
	j.report("rate, transactions/s", float64(len(spans))/time.Since(start).Seconds())
	j.reportLatencies(latenciesOf(spans))
}

// latency produces at a fixed rate, and measures the time from when each record was due until a consumer has it.
func (j *job) latency() {
	j.createTopic()
	producer, consumer := j.connect(), j.consumerAtEnd()
	total := int(j.Duration.Seconds() * float64(j.Rate))
	before, start := j.brokerUsage(), time.Now()
	go func() {
		for i := range total {
			due := time.Duration(i) * time.Second / time.Duration(j.Rate)
			time.Sleep(due - time.Since(start))
			value := make([]byte, j.Size)
			// The record carries its scheduled send time, from which the consumer computes the latency.
			binary.BigEndian.PutUint64(value, uint64(due))
			producer.Produce(forever, &kgo.Record{Value: value, Partition: j.randomPartition()}, checkProduced)
		}
	}()
	var latencies []time.Duration
	for len(latencies) < total {
		poll(consumer).EachRecord(func(r *kgo.Record) {
			latencies = append(latencies, time.Since(start)-time.Duration(binary.BigEndian.Uint64(r.Value)))
		})
	}
	j.reportLatencies(latencies)
	j.report("processor, cores", (j.brokerUsage().processor-before.processor)/time.Since(start).Seconds())
}

// idle measures what consumers of all partitions cost while no records arrive.
func (j *job) idle() {
	j.createTopic()
	for range j.Clients {
		go j.consumerAtEnd().PollFetches(forever)
	}
	time.Sleep(j.Duration / 2) // let the brokers settle
	before := j.brokerUsage()
	time.Sleep(j.Duration)
	after := j.brokerUsage()
	j.report("processor, cores", (after.processor-before.processor)/j.Duration.Seconds())
	j.report("memory, MiB", after.memory/(1<<20))
}

// fill writes j.Bytes to a new topic, and reports the throughput and the write amplification. The write amplification
// includes everything that the brokers have written to disk since they started.
func (j *job) fill() {
	j.createTopic()
	before, start := j.brokerUsage(), time.Now()
	n := j.write()
	j.reportRate(n, start, before)
	j.report("bytes to disk/byte", j.brokerUsage().written/float64(n*int64(j.Size)))
}

// write produces j.Bytes of values, and returns the number of records. Each round gives every partition j.Batch
// records, so that the partitions are interleaved as in production.
func (j *job) write() (n int64) {
	c, value := j.connect(kgo.ManualFlushing(), kgo.MaxBufferedRecords(j.Partitions*j.Batch+1)), j.randomValue()
	for n*int64(j.Size) < j.Bytes {
		for i := range j.Partitions * j.Batch {
			c.Produce(forever, &kgo.Record{Value: value, Partition: int32(i % j.Partitions)}, checkProduced)
			n++
		}
		check(c.Flush(forever))
	}
	return n
}

func (j *job) endOffsets() map[int32]kadm.ListedOffset {
	listed := must(kadm.NewClient(j.connect()).ListEndOffsets(forever, j.Topic))
	check(listed.Error())
	return listed[j.Topic]
}

// read consumes partitions from their beginning to the given end offsets, and reports the throughput and the read
// amplification.
func (j *job) read(ends map[int32]kadm.ListedOffset) {
	before, start := j.brokerUsage(), time.Now()
	records, bytes := j.readTo(ends)
	j.report("time, s", time.Since(start).Seconds())
	j.reportRate(records, start, before)
	j.report("bytes from disk/byte", (j.brokerUsage().read-before.read)/float64(bytes))
}

// readTo consumes partitions from their beginning to the given end offsets, with a new client. It returns the number of
// records, and the bytes in their values.
func (j *job) readTo(ends map[int32]kadm.ListedOffset, options ...kgo.Opt) (records int64, bytes int) {
	starts, want := map[int32]kgo.Offset{}, int64(0)
	for p, end := range ends {
		starts[p] = kgo.NewOffset().AtStart()
		want += end.Offset
	}
	c := j.connect(append(options, kgo.ConsumePartitions(map[string]map[int32]kgo.Offset{j.Topic: starts}))...)
	for records < want {
		poll(c).EachRecord(func(r *kgo.Record) { records, bytes = records+1, bytes+len(r.Value) })
	}
	return records, bytes
}

// consume measures how fast a consumer reads all partitions of an existing topic.
func (j *job) consume() { j.read(j.endOffsets()) }

// replay measures how fast a consumer reads a single partition, the middle one, of an existing topic.
func (j *job) replay() {
	ends := j.endOffsets()
	p := int32(len(ends) / 2)
	j.read(map[int32]kadm.ListedOffset{p: ends[p]})
}

// seek measures a ListOffsets lookup by timestamp in all partitions of an existing topic. It uses the timestamp of the
// record in the middle of partition 0.
func (j *job) seek() {
	middle := j.endOffsets()[0].Offset / 2
	c := j.connect(kgo.ConsumePartitions(map[string]map[int32]kgo.Offset{j.Topic: {0: kgo.NewOffset().At(middle)}}),
		kgo.FetchMaxPartitionBytes(1), kgo.RequestTimeoutOverhead(time.Minute), kgo.RequestRetries(0))
	ms := poll(c).Records()[0].Timestamp.UnixMilli()
	start := time.Now()
	listed := must(kadm.NewClient(c).ListOffsetsAfterMilli(forever, ms, j.Topic))
	j.report("time, s", time.Since(start).Seconds())
	check(listed.Error())
	if got := listed[j.Topic][0].Offset; got > middle {
		log.Fatalf("offset %d for the time of offset %d", got, middle)
	}
}

// disturb measures how much a consumer of cold data delays producers. It measures their p99 latency first alone, and
// then while a consumer reads all of j.ColdTopic. The consumer has its own process, so that its garbage collection
// does not delay the producers.
//
// A broker that reads ahead can serve the rest of the topic from memory. So a request counts only if it overlaps an
// interval in which the broker read from the disk.
func (j *job) disturb() {
	steps := j.producers(j.kafkaStep)
	alone := percentile(latenciesOf(repeatFor(j.Duration, steps)), 99)

	reader := job{Kind: "consume", Topic: j.ColdTopic, Bytes: j.Bytes, Brokers: j.Brokers, Pids: j.Pids, CA: j.CA}
	ctx, cancel := context.WithCancel(forever)
	go func() {
		defer cancel()
		must(reader.run(forever))
	}()
	watched, start := make(chan []span), time.Now()
	go func() { watched <- j.diskReads(ctx) }()
	requests := repeat(ctx, steps)
	intervals := <-watched

	var onDisk time.Duration
	for _, d := range latenciesOf(intervals) {
		onDisk += d
	}
	j.report("reader's time, s", time.Since(start).Seconds())
	j.report("of it with reads from disk, s", onDisk.Seconds())
	j.report("p99 alone, ms", alone)
	if disturbed := overlapping(requests, intervals); len(disturbed) > 0 {
		p99 := percentile(latenciesOf(disturbed), 99)
		j.report("p99 with reader, ms", p99)
		j.report("p99 with reader/alone", p99/alone)
	}
}

// diskReads returns the intervals of 100 ms in which the brokers read from the disk, until ctx ends.
func (j *job) diskReads(ctx context.Context) (intervals []span) {
	const least = 256 << 10 // bytes; a write also causes a few reads, of the file system's metadata
	start, before := time.Now(), j.brokerUsage()
	for ctx.Err() == nil {
		select {
		case <-ctx.Done():
		case <-time.After(100 * time.Millisecond):
		}
		end, after := time.Now(), j.brokerUsage()
		if after.read-before.read >= least {
			intervals = append(intervals, span{start, end})
		}
		start, before = end, after
	}
	return intervals
}

// overlapping returns the requests that overlap one of the intervals, which are in order and do not overlap each other.
func overlapping(requests, intervals []span) (found []span) {
	for _, r := range requests {
		i, _ := slices.BinarySearchFunc(intervals, r.start, func(s span, t time.Time) int { return s.end.Compare(t) })
		if i < len(intervals) && intervals[i].start.Before(r.end) {
			found = append(found, r)
		}
	}
	return found
}

// failover produces one record at a time to each partition, kills the first broker, and reports the longest wait.
func (j *job) failover() {
	const pause = 10 * time.Millisecond
	j.createTopic()
	c := j.connect(kgo.RetryBackoffFn(func(int) time.Duration { return 100 * time.Millisecond }))
	value := j.randomValue()
	steps := make([]func(), j.Partitions)
	for p := range steps {
		steps[p] = func() {
			time.Sleep(pause)
			check(c.ProduceSync(forever, &kgo.Record{Value: value, Partition: int32(p)}).FirstErr())
		}
	}
	// Connect first. On a slow machine, the kill could otherwise hit the first handshake, which is not retried.
	for _, step := range steps {
		step()
	}
	ctx, cancel := context.WithCancel(forever)
	go func() {
		defer cancel()
		time.Sleep(2 * j.Duration)
		check(syscall.Kill(j.Pids[0], syscall.SIGKILL))
		// Keep producing while the cluster recovers.
		time.Sleep(3 * j.Duration)
	}()
	j.report("longest wait, s", (slices.Max(latenciesOf(repeat(ctx, steps))) - pause).Seconds())
}
