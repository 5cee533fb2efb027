package main

import (
	"bufio"
	"encoding/binary"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/storage/batch"
)

// This file has the jobs that measure the brokers alone. A client library needs more processor time than a broker, so
// on a small machine it decides the rate. The clients here encode their batches once, and never decode a record.

// These are the defaults of Java's clients.
const (
	requestsInFlight  = 5
	fetchBytes        = 50 << 20
	partitionMaxBytes = 1 << 20
)

// rawOptions are the fields of a job that only these clients have.
type rawOptions struct {
	Consumers  int // each of them reads all records
	Codec      batch.Codec
	Idempotent bool
}

// rawConn is a client's connection to the leader of some partitions.
type rawConn struct {
	conn       net.Conn
	in         *bufio.Reader
	response   []byte // reused for each response
	partitions []int32
}

// connectRaw returns the connections of a number of clients, each of which has one to every leader of a partition.
func (j *job) connectRaw(clients int) (conns []*rawConn) {
	c := j.connect()
	defer c.Close()
	metadata := must(kadm.NewClient(c).Metadata(forever, j.Topic))
	check(metadata.Topics.Error())
	ledBy := map[int32][]int32{}
	for _, p := range metadata.Topics[j.Topic].Partitions.Sorted() {
		ledBy[p.Leader] = append(ledBy[p.Leader], p.Partition)
	}
	for _, b := range metadata.Brokers {
		for i := 0; i < clients && len(ledBy[b.NodeID]) > 0; i++ {
			conn := must(net.Dial("tcp", net.JoinHostPort(b.Host, strconv.Itoa(int(b.Port)))))
			conn = j.CA.secure(conn, b.Host)
			conns = append(conns, &rawConn{conn: conn, in: bufio.NewReader(conn), partitions: ledBy[b.NodeID]})
		}
	}
	return conns
}

var rawFormatter = kmsg.NewRequestFormatter(kmsg.FormatterClientID("compare"))

// receive decodes the next response, which is valid until the next call. Its version must have no tagged fields.
func (c *rawConn) receive(response kmsg.Response) {
	var header [8]byte // the size, and the correlation id
	must(io.ReadFull(c.in, header[:]))
	size := int(binary.BigEndian.Uint32(header[:])) - 4
	c.response = slices.Grow(c.response[:0], size)[:size]
	must(io.ReadFull(c.in, c.response))
	check(response.ReadFrom(c.response))
}

// eventSize is the size of an encoded record of eventBatch, to within a byte.
const eventSize = 128

// eventBatch returns a batch of j.Batch JSON events, which compress about as well as real ones.
func (j *job) eventBatch() []byte {
	records := make([]batch.Record, j.Batch)
	for i := range records {
		records[i].Value = fmt.Appendf(nil,
			`{"id":%d,"user":"user-%05d","event":%q,"page":"/products/%04d","millis":%d,"session":"%016x"}`,
			1e9+rand.Int64N(9e9), rand.IntN(1e5), []string{"view", "like", "cart"}[rand.IntN(3)], rand.IntN(1e4),
			100+rand.IntN(900), rand.Uint64())
	}
	body := must(batch.AppendCompressed(nil, records, time.Now().UnixMilli(), j.Raw.Codec))
	return append(batch.AppendFrame(nil, 0, batch.Checksum(body), len(body)), body...)
}

// produceRequests returns a function that returns the next request of a producer, with a batch for each partition. The
// requests are all the same, except for the sequence numbers of an idempotent producer.
func (j *job) produceRequests(partitions []int32) func() []byte {
	topic := kmsg.ProduceRequestTopic{Topic: j.Topic}
	for _, p := range partitions {
		topic.Partitions = append(topic.Partitions, kmsg.ProduceRequestTopicPartition{Partition: p, Records: j.eventBatch()})
	}
	request := &kmsg.ProduceRequest{Version: 8, Acks: -1, TimeoutMillis: 60_000, Topics: []kmsg.ProduceRequestTopic{topic}}
	encoded := rawFormatter.AppendRequest(nil, request, 0)
	if !j.Raw.Idempotent {
		return func() []byte { return encoded }
	}
	c := j.connect()
	defer c.Close()
	id, epoch, err := c.ProducerID(forever)
	check(err)
	var sequence int32
	return func() []byte {
		for _, p := range topic.Partitions {
			body := p.Records[batch.FrameSize:]
			check(batch.SetProducer(body, id, epoch, sequence))
			batch.AppendFrame(p.Records[:0], 0, batch.Checksum(body), len(body)) // overwrites the old frame
		}
		sequence += int32(j.Batch)
		encoded = rawFormatter.AppendRequest(encoded[:0], request, 0)
		return encoded
	}
}

// rawProducers creates the topic, and connects j.Clients producers. The result runs them, and returns the bytes of
// their records before compression. They stop after j.Duration, or when all nodes together have stored j.Bytes.
func (j *job) rawProducers() (run func() int64) {
	j.createTopic()
	var deadline time.Time
	var stored, acknowledged atomic.Int64
	var tasks []func()
	for _, c := range j.connectRaw(j.Clients) {
		next := j.produceRequests(c.partitions)
		inFlight := make(chan struct{}, requestsInFlight-1) // the receiver has taken one more out
		send := func() {
			defer close(inFlight)
			for more := true; more; {
				inFlight <- struct{}{}
				size := must(c.conn.Write(next()))
				more = stored.Add(int64(size*len(j.Brokers))) < j.Bytes && time.Now().Before(deadline)
			}
		}
		receive := func() {
			for range inFlight {
				response := kmsg.ProduceResponse{Version: 8}
				c.receive(&response)
				for _, p := range response.Topics[0].Partitions {
					check(kerr.ErrorForCode(p.ErrorCode))
				}
				acknowledged.Add(int64(len(c.partitions) * j.Batch * eventSize))
			}
		}
		tasks = append(tasks, send, receive)
	}
	return func() int64 {
		deadline = time.Now().Add(j.Duration)
		runAll(tasks)
		return acknowledged.Load()
	}
}

// runAll runs the tasks concurrently, and waits for them.
func runAll(tasks []func()) {
	var wg sync.WaitGroup
	for _, task := range tasks {
		wg.Go(task)
	}
	wg.Wait()
}

// fetch reads the connection's partitions once from the offsets, which it advances. It returns the size of the complete
// batches, and whether all partitions are at their ends.
func (c *rawConn) fetch(topic string, offsets map[int32]int64) (bytes int64, atEnd bool) {
	request := kmsg.NewPtrFetchRequest()
	request.Version = 10 // the first with zstd
	request.MinBytes, request.MaxBytes, request.MaxWaitMillis = 1, fetchBytes, 20
	request.Topics = []kmsg.FetchRequestTopic{{Topic: topic}}
	for _, p := range c.partitions {
		request.Topics[0].Partitions = append(request.Topics[0].Partitions, kmsg.FetchRequestTopicPartition{
			Partition: p, FetchOffset: offsets[p], PartitionMaxBytes: partitionMaxBytes, CurrentLeaderEpoch: -1,
		})
	}
	must(c.conn.Write(rawFormatter.AppendRequest(nil, request, 0)))
	response := kmsg.FetchResponse{Version: request.Version}
	c.receive(&response)
	check(kerr.ErrorForCode(response.ErrorCode))
	atEnd = true
	for _, p := range response.Topics[0].Partitions {
		check(kerr.ErrorForCode(p.ErrorCode))
		// These are the positions of a batch's length and last offset delta. Kafka may cut the last batch short.
		const lengthAt, lastDeltaAt = 8, 23
		offset, be := offsets[p.Partition], binary.BigEndian
		for rest := p.RecordBatches; len(rest) >= lastDeltaAt+4; {
			size := lengthAt + 4 + int(be.Uint32(rest[lengthAt:]))
			if size > len(rest) {
				break
			}
			offset = int64(be.Uint64(rest)) + int64(be.Uint32(rest[lastDeltaAt:])) + 1
			bytes += int64(size)
			rest = rest[size:]
		}
		offsets[p.Partition] = offset
		atEnd = atEnd && offset >= p.HighWatermark
	}
	return bytes, atEnd
}

// measureBytes calls run, and reports the bytes that it returns for each second, and for each second of the brokers'
// processor time.
func (j *job) measureBytes(run func() int64) {
	before, start := j.brokerUsage(), time.Now()
	megabytes := float64(run()) / 1e6
	j.report("rate, MB/s", megabytes/time.Since(start).Seconds())
	const tick = 0.01 // the resolution of the processor time, in seconds
	j.report("efficiency, MB/processor second", megabytes/max(j.brokerUsage().processor-before.processor, tick))
}

// rawProduce measures producers that write as fast as the brokers accept their batches.
func (j *job) rawProduce() { j.measureBytes(j.rawProducers()) }

// rawFetch measures j.Raw.Consumers consumers, each of which reads all of an existing topic again and again.
func (j *job) rawFetch() {
	var total atomic.Int64
	var steps []func()
	for _, c := range j.connectRaw(j.Raw.Consumers) {
		offsets := map[int32]int64{}
		steps = append(steps, func() {
			bytes, atEnd := c.fetch(j.Topic, offsets)
			total.Add(bytes)
			if atEnd {
				clear(offsets)
			}
		})
	}
	j.measureBytes(func() int64 {
		repeatFor(j.Duration, steps)
		return total.Load()
	})
}

// rawTail measures the producers of rawProduce while j.Raw.Consumers consumers read each record as it arrives. The time
// ends when all consumers have all records, and each record counts once.
func (j *job) rawTail() {
	produce := j.rawProducers()
	var produced atomic.Int64 // 0 until the producers have finished
	tasks := []func(){func() { produced.Store(produce()) }}
	for _, c := range j.connectRaw(j.Raw.Consumers) {
		tasks = append(tasks, func() {
			offsets := map[int32]int64{}
			for {
				finished := produced.Load() > 0
				if _, atEnd := c.fetch(j.Topic, offsets); atEnd && finished {
					return
				}
			}
		})
	}
	j.measureBytes(func() int64 {
		runAll(tasks)
		return produced.Load()
	})
}
