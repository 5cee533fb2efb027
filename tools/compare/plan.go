package main

import (
	"fmt"
	"os/exec"
	"slices"

	"github.com/zue-log/zue/storage/batch"
)

// system is a configuration of Zue or Kafka that is benchmarked. Each one gets a column in the table of results.
type system struct {
	name        string
	kafka       bool
	invertFsync bool // inverts the default: Kafka fsyncs before it responds, or Zue does not fsync
}

// systems lists the values of -systems. The two default configurations must come first.
var systems = []system{
	{name: "zue"},
	{name: "kafka", kafka: true},
	{name: "zue-nosync", invertFsync: true},
	{name: "kafka-sync", kafka: true, invertFsync: true},
}

// workload is one benchmark scenario: the client job that is measured, and the preparation that it needs.
type workload struct {
	name    string
	job     job    // if job.Kind is empty, the workload reports the cluster's startup time
	warmUps []*job // only for Kafka
	before  []job  // run first, and are not measured
	cold    bool   // the job starts with a restarted server and an empty page cache
	synced  bool   // the job starts when all earlier writes are on the disk
	link    int64  // bytes per second to which each node's link is limited during the job; 0: no limit
	writes  bool   // the result depends on syncing, so zue-nosync and kafka-sync run it too
	// bucket gives the cluster an object store and three racks, and is only for Zue. slowBucket makes the store take
	// 100 ms for a PUT and 30 ms for a GET during the job.
	bucket, slowBucket bool
}

// needsNetwork reports whether each node needs a network link of its own.
func (w workload) needsNetwork() bool { return w.link > 0 || w.bucket }

// nameWith returns the workload's name with the cluster size, such as "consume/3". The table shows this name, and
// -workloads matches it.
func (w workload) nameWith(nodes int) string { return fmt.Sprintf("%s/%d", w.name, nodes) }

// suite is a list of workloads that share a cluster.
type suite struct {
	nodes      []int // the cluster sizes for which the suite makes sense; nil means 1 and 3
	needsFirst bool  // the first workload writes the topic that the others read
	workloads  []workload
}

// sizes returns the sizes of the clusters on which the suite runs.
func (s suite) sizes() []int {
	if s.nodes == nil {
		return []int{1, 3}
	}
	return s.nodes
}

// Before a measurement, clients put load on Kafka to warm up its JVM. The first block defines these loads. The second
// block lists the loads that each kind of benchmark needs. Every list includes warmRequests, so that the JIT compiles
// Kafka's common request path.
var (
	warmStream   = &job{Kind: "stream", Partitions: 8, Size: 100}
	warmRequests = &job{Kind: "single", Clients: 8, Partitions: 8, Size: 100}
	warmSingle   = &job{Kind: "single", Clients: 1, Partitions: 1, Size: 100}
	warmFetches  = &job{Kind: "latency", Rate: 2000, Partitions: 8, Size: 100}
	warmCommits  = &job{Kind: "transact", Clients: 8, Partitions: 4, Size: 100}
	queueOfOne   = &job{Kind: "queue", Clients: 64, Take: 1, Partitions: 1, Size: 100, Batch: 100, Bytes: 10_000_000}
	queueOfMany  = &job{Kind: "queue", Clients: 4, Take: 500, Partitions: 1, Size: 100, Batch: 500, Bytes: 200_000_000}

	forProducers = []*job{warmStream, warmRequests}
	forOneClient = []*job{warmStream, warmRequests, warmSingle}
	forConsumers = []*job{warmStream, warmRequests, warmFetches}
	forCommits   = []*job{warmStream, warmRequests, warmCommits}
	forQueues    = []*job{warmStream, warmRequests, queueOfMany, queueOfOne}
)

// suites lists all workloads, grouped by the cluster that they share.
var suites = []suite{
	{workloads: []workload{
		{name: "start"},
		{name: "stream-100B", writes: true, warmUps: forProducers, job: job{Kind: "stream", Partitions: 1, Size: 100}},
		{
			name: "stream-1KiB", writes: true, warmUps: forProducers,
			job: job{Kind: "stream", Partitions: 100, Size: 1024},
		},
		{
			name: "single-1", writes: true, warmUps: forOneClient,
			job: job{Kind: "single", Clients: 1, Partitions: 1, Size: 100},
		},
		{
			name: "single-64", writes: true, warmUps: forProducers,
			job: job{Kind: "single", Clients: 64, Partitions: 100, Size: 100},
		},
		{name: "single-64-native", writes: true, job: job{Kind: "native", Clients: 64, Partitions: 100, Size: 100}},
		{
			name: "transact-1", writes: true, warmUps: forCommits,
			job: job{Kind: "transact", Clients: 1, Partitions: 4, Size: 100},
		},
		{
			name: "transact-16", writes: true, warmUps: forCommits,
			job: job{Kind: "transact", Clients: 16, Partitions: 4, Size: 100},
		},
		{name: "queue-1", writes: true, warmUps: forQueues, job: *queueOfOne},
		{name: "queue-500", writes: true, warmUps: forQueues, job: *queueOfMany},
		{
			name: "end-to-end", writes: true, warmUps: forConsumers,
			job: job{Kind: "latency", Rate: 5000, Partitions: 100, Size: 100},
		},
		{
			name: "consume", warmUps: forConsumers, job: job{Kind: "consume", Topic: "warm"},
			before: []job{
				{Kind: "fill", Topic: "warm", Partitions: 10, Size: 100, Batch: 1000, Bytes: 500_000_000},
				{Kind: "consume", Topic: "warm"}, // some virtual machines evict unused pages within seconds
			},
		},
		{name: "create", warmUps: forProducers, job: job{Kind: "create", Partitions: 2000}},
		{name: "idle", warmUps: forConsumers, job: job{Kind: "idle", Clients: 10, Partitions: 500}},
	}},
	{nodes: []int{3}, workloads: []workload{{name: "failover", job: job{Kind: "failover", Partitions: 12, Size: 100}}}},
	// The brokers alone, with clients that cost almost nothing.
	{workloads: []workload{
		rawWorkload("produce-1KiB", rawJob("raw-produce", 1<<10, 256)),
		rawWorkload("produce-16KiB", rawJob("raw-produce", 16<<10, 16)),
		rawWorkload("produce-512KiB", rawJob("raw-produce", 512<<10, 1)),
		rawWorkload("produce-lz4", compressed(rawJob("raw-produce", 16<<10, 16), batch.CodecLZ4)),
		rawWorkload("produce-zstd", compressed(rawJob("raw-produce", 16<<10, 16), batch.CodecZstd)),
		rawWorkload("idempotent-1KiB", idempotent(rawJob("raw-produce", 1<<10, 256))),
		rawWorkload("idempotent-16KiB", idempotent(rawJob("raw-produce", 16<<10, 16))),
		rawWorkload("tail-1KiB", rawJob("raw-tail", 1<<10, 256)),
		rawWorkload("tail-16KiB", rawJob("raw-tail", 16<<10, 16)),
		rawFetchWorkload("fetch-1KiB", 1<<10, 256, 4),
		rawFetchWorkload("fetch-16KiB", 16<<10, 16, 4),
		rawFetchWorkload("fetch-512KiB", 512<<10, 1, 4),
		rawFetchWorkload("fanout-1KiB", 1<<10, 256, 16),
	}},
	// Reads from disk: 1,000 partitions with 1 record per batch, and 100 partitions with 16.
	coldSuite(1000, 1),
	coldSuite(100, 16),
	linksSuite(nil, workload{name: "links-replay", job: job{Kind: "spread", Topic: "history"}}),
	linksSuite([]int{3}, workload{
		name: "links-stream", warmUps: forProducers,
		job: job{Kind: "stream-beside", ColdTopic: "history", Partitions: 12, Size: 1024},
	}),
	linksSuite([]int{3}, workload{
		name: "links-single-64", warmUps: forProducers,
		job: job{Kind: "single-beside", ColdTopic: "history", Clients: 64, Partitions: 12, Size: 100},
	}),
	// Direct topics. The workloads whose names begin with "links" are the controls, with ordinary topics.
	bucketSuite("links-write", []int{3, 9}, workload{link: 2_000_000, job: largeBatches}),
	bucketSuite("direct-write", []int{3, 9}, workload{link: 2_000_000, job: direct(largeBatches)}),
	bucketSuite("links-racks", []int{3}, workload{job: batchesInRacks}),
	bucketSuite("direct-racks", []int{3, 9}, workload{job: direct(batchesInRacks)}),
	bucketSuite("direct-10", []int{3}, workload{job: direct(steadyWrites(10))}),
	bucketSuite("direct-1000", []int{3}, workload{job: direct(steadyWrites(1000))}),
	bucketSuite("direct-single-64", []int{3}, workload{
		slowBucket: true, job: direct(job{Kind: "single", Clients: 64, Partitions: 12, Size: 100}),
	}),
	bucketSuite("direct-stream", []int{3}, workload{
		slowBucket: true, job: direct(job{Kind: "batches", Clients: 1, Partitions: 12, Size: 1024, Batch: 500}),
	}),
	bucketSuite("direct-cold", []int{3}, workload{
		slowBucket: true, cold: true, job: job{Kind: "replay", Topic: "cold"},
		before: []job{direct(job{Kind: "fill", Topic: "cold", Partitions: 4, Size: 1024, Batch: 2000,
			Bytes: 400_000_000})},
	}),
	bucketSuite("direct-stubs", []int{3}, workload{
		job: direct(job{Kind: "batches", Clients: 8, Partitions: 1000, Size: 300, Batch: 1}),
	}),
}

// forRaw warms Kafka up with many small requests, which make the JVM compile soonest, and do not fill the disk.
var forRaw = func() []*job {
	small := job{Kind: "raw-tail", Clients: 1, Raw: rawOptions{Consumers: 1}, Partitions: 3, Batch: 4}
	return []*job{&small, new(idempotent(compressed(small, batch.CodecLZ4))), new(compressed(small, batch.CodecZstd))}
}()

// rawJob returns a job of four producers or consumers, with batches of batchBytes before compression.
func rawJob(kind string, batchBytes, partitions int) job {
	return job{Kind: kind, Clients: 4, Raw: rawOptions{Consumers: 4}, Partitions: partitions, Batch: batchBytes / eventSize}
}

func compressed(j job, codec batch.Codec) job {
	j.Raw.Codec = codec
	return j
}

func idempotent(j job) job {
	j.Raw.Idempotent = true
	return j
}

// rawWorkload returns a workload that measures a job that writes. A short run of the job comes first, because the JVM
// compiles its code anew for the first requests of another shape.
func rawWorkload(name string, j job) workload {
	short := j
	short.Bytes = 200_000_000
	return workload{name: "raw-" + name, job: j, warmUps: forRaw, before: []job{short}, writes: true, synced: true}
}

// rawFetchWorkload returns a workload that fills a topic, reads it for a while, and then measures its consumers.
func rawFetchWorkload(name string, batchBytes, partitions, consumers int) workload {
	fill := rawJob("raw-produce", batchBytes, partitions)
	fill.Topic, fill.Bytes = name, 400_000_000
	fetch := job{Kind: "raw-fetch", Topic: name, Raw: rawOptions{Consumers: consumers}}
	return workload{name: "raw-" + name, job: fetch, warmUps: forRaw, before: []job{fill, fetch}, synced: true}
}

// largeBatches and batchesInRacks write batches of 128 KiB. The racks together write 6 MB/s.
var (
	largeBatches   = job{Kind: "batches", Clients: 1, Partitions: 36, Size: 1024, Batch: 128}
	batchesInRacks = job{Kind: "racks", Partitions: 36, Size: 1024, Batch: 128, Rate: 2000}
)

// steadyWrites returns a job that spreads 4 MB/s over the partitions.
func steadyWrites(partitions int) job {
	batch := max(100/partitions, 1)
	return job{Kind: "batches", Clients: 4, Partitions: partitions, Size: 1024, Batch: batch, Rate: 1000}
}

// direct returns j with a direct topic.
func direct(j job) job {
	j.Direct = true
	return j
}

// bucketSuite returns a suite that runs w on a cluster with a bucket.
func bucketSuite(name string, nodes []int, w workload) suite {
	w.name, w.bucket = name, true
	return suite{nodes: nodes, workloads: []workload{w}}
}

// linksSuite returns a suite in which w replays the topic "history" from nodes whose links are limited. The topic is
// written before the limits apply.
func linksSuite(nodes []int, w workload) suite {
	w.link = 20_000_000
	w.before = []job{{Kind: "fill", Topic: "history", Partitions: 12, Size: 1024, Batch: 100, Bytes: 480_000_000}}
	return suite{nodes: nodes, workloads: []workload{w}}
}

// coldSuite returns the workloads that fill a topic and then read it with an empty page cache. batch is the number of
// 1 KiB records in each record batch.
//
// After the fill, they read one partition, read all partitions, look up a timestamp, and measure how much such a reader
// delays producers.
func coldSuite(partitions, batch int) suite {
	prefix := fmt.Sprintf("cold-%d-", partitions)
	return suite{nodes: []int{1}, needsFirst: true, workloads: []workload{
		{
			name: prefix + "fill",
			job:  job{Kind: "fill", Topic: "cold", Partitions: partitions, Size: 1024, Batch: batch},
		},
		{name: prefix + "one", cold: true, job: job{Kind: "replay", Topic: "cold"}},
		{name: prefix + "all", cold: true, job: job{Kind: "consume", Topic: "cold"}},
		{name: prefix + "seek", cold: true, job: job{Kind: "seek", Topic: "cold"}},
		{
			name: prefix + "producers", cold: true, warmUps: []*job{warmRequests, warmFetches},
			job: job{Kind: "disturb", ColdTopic: "cold", Clients: 64, Partitions: 100, Size: 100},
		},
	}}
}

// session describes one cluster to start, and the workloads to run on it before it is removed.
type session struct {
	system    system
	nodes     int
	workloads []workload
}

// needsNetwork reports whether the session's nodes need network links of their own.
func (s session) needsNetwork() bool {
	return slices.ContainsFunc(s.workloads, workload.needsNetwork)
}

func (s session) needsBucket() bool {
	return slices.ContainsFunc(s.workloads, func(w workload) bool { return w.bucket })
}

// checkMachine returns an error if this machine cannot run the session.
func (s session) checkMachine() error {
	if _, err := exec.LookPath("weed"); err != nil && s.needsBucket() {
		return fmt.Errorf("it needs SeaweedFS: %w", err)
	}
	if s.needsNetwork() {
		return checkNetwork()
	}
	return nil
}

// sessions returns the clusters to start, with their workloads, for one pass over the selected benchmarks. Zue and
// Kafka alternate, so that a temporary slowdown of the machine affects both.
func (o options) sessions() (all []session) {
	for _, nodes := range o.nodes {
		for _, s := range suites {
			for _, sys := range o.systems {
				if workloads := o.selectWorkloads(s, sys, nodes); len(workloads) > 0 {
					all = append(all, session{sys, nodes, workloads})
				}
			}
		}
	}
	return all
}

// selectWorkloads returns the workloads of s that match -workloads and apply to this system and cluster size. If they
// read a topic that the suite's first workload writes, that workload is included too.
func (o options) selectWorkloads(s suite, sys system, nodes int) []workload {
	if !slices.Contains(s.sizes(), nodes) {
		return nil
	}
	workloads := slices.DeleteFunc(slices.Clone(s.workloads), func(w workload) bool {
		impossible := sys.kafka && (w.job.Kind == "native" || w.bucket) || o.tls && w.bucket
		// Changing the fsync setting makes no difference to a workload that does not measure writes.
		sameAsDefault := sys.invertFsync && !w.writes
		return impossible || sameAsDefault || !o.workloads.MatchString(w.nameWith(nodes))
	})
	if s.needsFirst && len(workloads) > 0 && workloads[0].name != s.workloads[0].name {
		workloads = slices.Insert(workloads, 0, s.workloads[0])
	}
	return workloads
}
