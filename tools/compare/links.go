package main

import (
	"context"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

// This file has the jobs for clusters whose network links are limited.

// bytesByNode counts the bytes of records that a consumer has fetched from each node.
type bytesByNode struct {
	mu    sync.Mutex
	bytes map[int32]int
}

// OnFetchBatchRead implements kgo.HookFetchBatchRead.
func (b *bytesByNode) OnFetchBatchRead(from kgo.BrokerMetadata, _ string, _ int32, m kgo.FetchBatchMetrics) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.bytes[from.NodeID] += m.CompressedBytes
}

// spread measures how fast a consumer reads all partitions of an existing topic, and how evenly the nodes serve it.
func (j *job) spread() {
	ends, served := j.endOffsets(), bytesByNode{bytes: map[int32]int{}}
	start := time.Now()
	_, bytes := j.readTo(ends, kgo.WithHooks(&served))
	j.report("rate, MB/s", float64(bytes)/1e6/time.Since(start).Seconds())
	served.mu.Lock()
	defer served.mu.Unlock()
	all, total := slices.Collect(maps.Values(served.bytes)), 0
	for _, n := range all {
		total += n
	}
	j.report("share of the busiest node", float64(slices.Max(all))/float64(total))
}

// streamBesideReplay measures how much a replay slows down one producer that writes as fast as it can.
func (j *job) streamBesideReplay() {
	j.createTopic()
	c := j.connect(kgo.ProducerLinger(5*time.Millisecond), kgo.MaxBufferedRecords(1<<20), kgo.MaxBufferedBytes(16<<20))
	var acknowledged atomic.Int64
	count := func(_ *kgo.Record, err error) {
		check(err)
		acknowledged.Add(1)
	}
	go func() {
		value := j.randomValue()
		for n := 0; ; n++ {
			c.Produce(forever, &kgo.Record{Value: value, Partition: int32(n % j.Partitions)}, count)
		}
	}()
	j.besideReplay(&acknowledged)
}

// singleBesideReplay measures how much a replay slows down clients that produce one record at a time.
func (j *job) singleBesideReplay() {
	var acknowledged atomic.Int64
	steps := j.producers(func() func() {
		produce := j.kafkaStep()
		return func() {
			produce()
			acknowledged.Add(1)
		}
	})
	go repeat(context.Background(), steps)
	j.besideReplay(&acknowledged)
}

// besideReplay reports how fast running producers raise the count of acknowledged records: first alone, and then while
// another process reads all of j.ColdTopic.
func (j *job) besideReplay(acknowledged *atomic.Int64) {
	rateDuring := func(wait func()) float64 {
		before, start := acknowledged.Load(), time.Now()
		wait()
		return float64(acknowledged.Load()-before) / time.Since(start).Seconds()
	}
	time.Sleep(j.Duration / 2) // let the producers fill their pipelines
	alone := rateDuring(func() { time.Sleep(2 * j.Duration) })
	reader := job{Kind: "spread", Topic: j.ColdTopic, Bytes: j.Bytes, Brokers: j.Brokers, CA: j.CA}
	var replay []figure
	beside := rateDuring(func() { replay = must(reader.run(forever)) })
	j.report("alone, records/s", alone)
	j.report("beside the replay, records/s", beside)
	if alone > 0 {
		j.report("beside the replay/alone", beside/alone)
	}
	j.report("replay's rate, MB/s", replay[0].Value)
}
