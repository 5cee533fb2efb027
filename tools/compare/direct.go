package main

import (
	"encoding/json"
	"fmt"
	"io"
	"log"
	"net/http"
	"os"
	"regexp"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

// This file has the jobs for direct topics, whose records go to the bucket.

// racks is the number of racks. Node i, counted from 0, is in rack i % racks.
const racks = 3

func rackName(i int) string { return fmt.Sprint("rack", i%racks) }

// inRack returns the option with which a client asks for the nodes of a rack.
func inRack(i int) kgo.Opt { return kgo.ClientID("compare,zue_rack=" + rackName(i)) }

// totals has the counters that the jobs of this file compare before and after a measurement.
type totals struct {
	at time.Time
	bucketRequests
	records, batches int64   // acknowledged
	logBytes         float64 // that the first node has appended to its log
}

// batchProducers are clients that produce in the background, and count what was acknowledged.
type batchProducers struct {
	job              *job
	records, batches atomic.Int64
}

// OnProduceBatchWritten implements kgo.HookProduceBatchWritten.
func (p *batchProducers) OnProduceBatchWritten(_ kgo.BrokerMetadata, _ string, _ int32, m kgo.ProduceBatchMetrics) {
	p.records.Add(int64(m.NumRecords))
	p.batches.Add(1)
}

// start starts a producer of batches with about j.Batch records. It sends j.Rate records per second, or as many as it
// can if that is 0.
func (p *batchProducers) start(options ...kgo.Opt) {
	j := p.job
	const recordOverhead, batchOverhead = 10, 128
	c := j.connect(append(options,
		kgo.WithHooks(p),
		kgo.ProducerBatchMaxBytes(int32(max(j.Batch*(j.Size+recordOverhead)+batchOverhead, 512))),
		kgo.BrokerMaxWriteBytes(1<<20), // Java's max.request.size
		kgo.ProducerLinger(50*time.Millisecond),
		kgo.MaxBufferedRecords(8*j.Batch*j.Partitions),
	)...)
	go func() {
		value, start := j.randomValue(), time.Now()
		for n := 0; ; n++ {
			if j.Rate > 0 && n%j.Batch == 0 {
				time.Sleep(time.Duration(n)*time.Second/time.Duration(j.Rate) - time.Since(start))
			}
			c.Produce(forever, &kgo.Record{Value: value, Partition: int32(n / j.Batch % j.Partitions)}, checkProduced)
		}
	}()
}

var appendedBytesMetric = regexp.MustCompile(`(?m)^zue_appended_bytes_total (\S+)$`)

func httpGet(url string) []byte {
	response := must(http.Get(url))
	defer response.Body.Close()
	return must(io.ReadAll(response.Body))
}

// totals returns the current counters.
func (p *batchProducers) totals() (t totals) {
	check(json.Unmarshal(httpGet(p.job.Bucket+"/requests"), &t.bucketRequests))
	metrics := httpGet("http://" + p.job.Brokers[0] + "/metrics")
	t.logBytes = must(strconv.ParseFloat(string(appendedBytesMetric.FindSubmatch(metrics)[1]), 64))
	t.at, t.records, t.batches = time.Now(), p.records.Load(), p.batches.Load()
	return t
}

// measure waits until the producers have filled their pipelines, and returns the counters before and after a
// measurement. atStart, if not nil, is called when the measurement begins.
func (p *batchProducers) measure(atStart func()) (before, after totals) {
	time.Sleep(p.job.Duration)
	if atStart != nil {
		atStart()
	}
	before = p.totals()
	time.Sleep(3 * p.job.Duration)
	for p.batches.Load() == before.batches {
		time.Sleep(10 * time.Millisecond)
	}
	return before, p.totals()
}

// batches measures j.Clients producers of large batches, and what their batches cost in the log and in the bucket.
func (j *job) batches() {
	j.createTopic()
	producers := batchProducers{job: j}
	for range j.Clients {
		producers.start()
	}
	before, after := producers.measure(nil)
	seconds, batches := after.at.Sub(before.at).Seconds(), float64(after.batches-before.batches)
	j.report("rate, MB/s", float64(after.records-before.records)*float64(j.Size)/1e6/seconds)
	j.report("batches/s", batches/seconds)
	j.report("bytes of log/batch", (after.logBytes-before.logBytes)/batches)
	j.report("PUTs/s", float64(after.Puts-before.Puts)/seconds)
}

// rackTraffic counts the bytes that clients exchange with nodes outside their own rack.
type rackTraffic struct {
	rack  string
	bytes *atomic.Int64
}

// OnBrokerE2E implements kgo.HookBrokerE2E.
func (r rackTraffic) OnBrokerE2E(node kgo.BrokerMetadata, _ int16, e kgo.BrokerE2E) {
	if node.Rack == nil || *node.Rack != r.rack {
		r.bytes.Add(int64(e.BytesWritten + e.BytesRead))
	}
}

// bytesBetweenNodes returns how many bytes the nodes have sent to each other, including the headers of packets. That is
// all that the switch has received from them, less what it has delivered to the clients and to the bucket.
func (j *job) bytesBetweenNodes() (bytes int64) {
	const received, sent = 0, 8 // columns of /proc/net/dev
	bucketPort := portName(len(j.Brokers))
	for line := range strings.Lines(string(must(os.ReadFile("/proc/self/net/dev")))) {
		name, counters, _ := strings.Cut(strings.TrimSpace(line), ":")
		column := func(i int) int64 { return must(strconv.ParseInt(strings.Fields(counters)[i], 10, 64)) }
		switch {
		case name == "switch":
			bytes -= column(received)
		case name == bucketPort:
			bytes -= column(sent)
		case strings.HasPrefix(name, "port"):
			bytes += column(received)
		}
	}
	return bytes
}

// inRacks runs a producer and a consumer at the tail in each rack, and measures the traffic between the racks. It
// counts all traffic between nodes as such.
func (j *job) inRacks() {
	j.createTopic()
	producers := batchProducers{job: j}
	var clientBytes, consumed atomic.Int64
	for i := range racks {
		traffic := kgo.WithHooks(rackTraffic{rackName(i), &clientBytes})
		consumer := j.connect(inRack(i), traffic, kgo.ConsumeTopics(j.Topic))
		go func() {
			for {
				consumed.Add(int64(poll(consumer).NumRecords()))
			}
		}()
		producers.start(inRack(i), traffic)
	}
	crossed := func() int64 { return clientBytes.Load() + j.bytesBetweenNodes() }
	var crossedBefore int64
	before, after := producers.measure(func() { crossedBefore = crossed() })
	payload := float64(after.records-before.records) * float64(j.Size)
	j.report("bytes between racks/byte produced", float64(crossed()-crossedBefore)/payload)
	if after.Puts > before.Puts {
		j.report("GETs/bundle and rack", float64(after.Gets-before.Gets)/float64(after.Puts-before.Puts)/racks)
	}
	if want := racks * before.records; consumed.Load() < want && j.Duration >= time.Second {
		log.Fatalf("the consumers are not at the tail: they have read %d records, and not %d", consumed.Load(), want)
	}
}
