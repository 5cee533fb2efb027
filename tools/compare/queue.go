package main

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
)

// queue measures how fast a share group consumes j.Bytes of records, for at most j.Duration. Each client fetches up to
// j.Take records, accepts them, and waits for the broker to confirm the acknowledgement.
func (j *job) queue() {
	j.createTopic()
	producer := j.connect()
	j.setGroup(producer, "share.auto.offset.reset", "earliest")
	var joined, accepted atomic.Int64
	var paused sync.RWMutex // write-locked to hold the consumers back while the topic is filled
	running, stop := context.WithCancel(forever)
	defer stop()
	var records int64 // the number of records to consume in the measurement; guarded by paused
	for range j.Clients {
		c := j.connect(kgo.ShareGroup(j.Topic), kgo.ConsumeTopics(j.Topic),
			kgo.ShareMaxRecords(int32(j.Take)), kgo.ShareMaxRecordsStrict(),
			kgo.FetchMaxWait(500*time.Millisecond),
			kgo.ShareAckCallback(func(_ *kgo.Client, r kgo.ShareAckResults) { check(r.Error()) }))
		join := sync.OnceFunc(func() { joined.Add(1) })
		go func() {
			for running.Err() == nil {
				got := poll(c).Records()
				join()
				paused.RLock()
				c.MarkAcks(kgo.AckAccept, got...)
				check(c.FlushAcks(forever))
				if accepted.Add(int64(len(got))) >= records && records > 0 {
					stop()
				}
				paused.RUnlock()
			}
		}()
	}
	// Produce dummy records until each consumer has received one, which shows that it has joined the group.
	for joined.Load() < int64(j.Clients) { // Kafka assigns the partition with a later heartbeat
		few := make([]*kgo.Record, 2*j.Clients)
		for i := range few {
			few[i] = kgo.StringRecord("join")
		}
		check(producer.ProduceSync(forever, few...).FirstErr())
		time.Sleep(20 * time.Millisecond)
	}
	// Fill the topic, and then release the consumers and start the measurement.
	paused.Lock()
	records = j.write()
	accepted.Store(0)
	before, start := j.brokerUsage(), time.Now()
	paused.Unlock()
	time.AfterFunc(j.Duration, stop)
	<-running.Done()
	j.reportRate(max(accepted.Load(), 1), start, before)
}

// setGroup changes a setting of the group that has the topic's name.
func (j *job) setGroup(c *kgo.Client, name, value string) {
	r := kmsg.IncrementalAlterConfigsRequest{Resources: []kmsg.IncrementalAlterConfigsRequestResource{{
		ResourceType: kmsg.ConfigResourceTypeGroupConfig, ResourceName: j.Topic,
		Configs: []kmsg.IncrementalAlterConfigsRequestResourceConfig{{Name: name, Value: &value}},
	}}}
	check(kerr.ErrorForCode(must(r.RequestWith(forever, c)).Resources[0].ErrorCode))
}
