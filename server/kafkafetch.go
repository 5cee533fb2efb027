package server

import (
	"context"
	"encoding/binary"
	"errors"
	"math"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// noPartition is the number of a partition that does not exist.
const noPartition = math.MaxUint32 - 1

// fetch answers a fetch request. The batches go from the mapped files to the connection.
func (k *kafkaSession) fetch(correlation int32, r *kmsg.FetchRequest) error {
	var partitions []wire.FetchPartition
	var limits []int
	for i := range r.Topics {
		t, _ := k.server.node.Catalog().Lookup(r.Topics[i].Topic)
		for _, p := range r.Topics[i].Partitions {
			number := uint32(noPartition)
			if p.Partition >= 0 && int(p.Partition) < len(t.Partitions) {
				number = t.Partitions[p.Partition]
			}
			partitions = append(partitions, wire.FetchPartition{Partition: number, Offset: uint64(p.FetchOffset)})
			limits = append(limits, int(max(p.PartitionMaxBytes, 1)))
		}
	}
	if len(partitions) == 0 { // the client only wants to know whether the node lives
		return k.sendFetched(correlation, r, &fetching{session: k.session})
	}
	if err := k.takeMemory(len(partitions) * 2 * partitionMemory); err != nil {
		return err
	}
	f := newFetching(k.session, partitions, int(min(max(r.MaxBytes, 1), wire.MaxFetchData)), int(max(r.MinBytes, 0)))
	f.limits = limits
	f.read()
	if f.beyondEnd() { // another node may have committed more than this one knows
		if _, err := k.server.node.Barrier(k.server.waits); err != nil {
			f.refuseBeyondEnd(err)
		} else {
			f.release()
			f.read()
		}
	}
	if r.MaxWaitMillis > 0 && !f.enough() {
		deadline := k.server.pollDeadlines.after(min(time.Duration(r.MaxWaitMillis)*time.Millisecond, maxWait))
		k.longPoll, k.streaming = &kafkaFetch{f, correlation, r, deadline}, false
		return nil
	}
	defer f.recycle()
	return k.sendFetched(correlation, r, f)
}

// kafkaFetch is a fetch request that waits for records.
type kafkaFetch struct {
	*fetching
	correlation int32
	request     *kmsg.FetchRequest
	deadline    context.Context
}

// finishFetch answers k.longPoll when there are enough records, or its time is up.
func (k *kafkaSession) finishFetch() error {
	f := k.longPoll
	k.longPoll, k.streaming = nil, true
	defer f.recycle()
	f.await(f.deadline)
	if f.records == 0 {
		f.checkConnected()
	}
	k.takeBuffers()
	return k.sendFetched(f.correlation, f.request, f.fetching)
}

// beyondEnd reports whether a partition was asked for records after its end.
func (f *fetching) beyondEnd() bool {
	for i := range f.answer {
		if e := f.answer[i].Error; e != nil && e.Code == wire.CodeInvalidOffset && f.partitions[i].Offset > f.answer[i].End {
			return true
		}
	}
	return false
}

// refuseBeyondEnd replaces the errors that beyondEnd has found. Otherwise, clients would reset their offsets.
func (f *fetching) refuseBeyondEnd(err error) {
	if errors.Is(err, core.ErrQuorumFailed) {
		err = core.ErrNoLeader
	}
	for i := range f.answer {
		if e := f.answer[i].Error; e != nil && e.Code == wire.CodeInvalidOffset && f.partitions[i].Offset > f.answer[i].End {
			f.answer[i].Error = &wire.Error{Code: wire.CodeNotLeader, Message: err.Error()}
		}
	}
}

// checkConnected refuses a request if this node has no leader, so that the client asks a node that gets new records.
func (f *fetching) checkConnected() {
	s := f.session.server
	if s.role().Leader != 0 {
		return
	}
	for i := range f.answer {
		f.answer[i].Error = s.cluster.notLeader(0)
	}
}

// sendFetched sends the answer. Its fields are encoded around the records, which are not copied if they are long.
func (k *kafkaSession) sendFetched(correlation int32, r *kmsg.FetchRequest, f *fetching) error {
	e := fetchEncoder{version: r.Version}
	at, records := 0, 0
	ends := make([]int, 0, len(f.answer)) // the records of each partition follow after these positions
	e.begin(correlation, len(r.Topics))
	for i := range r.Topics {
		e.topic(r.Topics[i].Topic, len(r.Topics[i].Partitions))
		for _, p := range r.Topics[i].Partitions {
			a := &f.answer[at]
			if a.length == 0 && a.Error == nil && f.next[at].Offset > f.partitions[at].Offset {
				f.addGap(a, f.partitions[at].Offset, f.next[at].Offset)
			}
			code := int16(0)
			if a.Error != nil {
				code, _ = k.server.kafkaError(a.Error)
			}
			e.partition(p.Partition, code, a)
			ends, records = append(ends, len(e.b)), records+a.length
			e.tags()
			at++
		}
		e.tags()
	}
	e.tags()
	binary.BigEndian.PutUint32(e.b, uint32(len(e.b)-4+records))
	from, rest := 0, f.batches
	for i, end := range ends {
		k.out = append(k.out, e.b[from:end]...)
		from = end
		a := &f.answer[i]
		k.server.sentRecords.Add(a.records)
		if a.gap != nil {
			k.out = append(k.out, a.gap...)
		}
		if err := k.sendBatches(rest[:a.batches]); err != nil {
			return err
		}
		rest = rest[a.batches:]
	}
	k.out = append(k.out, e.b[from:]...)
	return k.flush()
}

// addGap adds an empty batch, after which clients continue at offset next. Compaction has removed the records up to there.
func (f *fetching) addGap(a *fetched, offset, next uint64) {
	h := make([]byte, batch.HeaderSize)
	be := binary.BigEndian
	be.PutUint32(h[2:], uint32(min(next-offset-1, math.MaxInt32)))
	for _, none := range []int{6, 14, 22} { // timestamps and producer id
		be.PutUint64(h[none:], math.MaxUint64)
	}
	be.PutUint16(h[30:], math.MaxUint16)
	be.PutUint32(h[32:], math.MaxUint32)
	a.gap = append(batch.AppendFrame(nil, offset, batch.Checksum(h), len(h)), h...)
	a.length = len(a.gap)
}

// fetchEncoder encodes a fetch response without its records.
type fetchEncoder struct {
	version int16
	b       []byte
}

func (e *fetchEncoder) flexible() bool { return e.version >= 12 }

// tags appends an empty list of tags.
func (e *fetchEncoder) tags() {
	if e.flexible() {
		e.b = append(e.b, 0)
	}
}

// count appends the length of an array.
func (e *fetchEncoder) count(n int) {
	if e.flexible() {
		e.b = binary.AppendUvarint(e.b, uint64(n+1))
	} else {
		e.b = binary.BigEndian.AppendUint32(e.b, uint32(n))
	}
}

// begin appends the beginning of the response. Its first 4 bytes are for the length.
func (e *fetchEncoder) begin(correlation int32, topics int) {
	e.b = binary.BigEndian.AppendUint32(make([]byte, 4, 256), uint32(correlation))
	e.tags()
	e.b = append(e.b, 0, 0, 0, 0) // throttle time
	if e.version >= 7 {
		e.b = append(e.b, 0, 0, 0, 0, 0, 0) // error code, and session id: there are no sessions
	}
	e.count(topics)
}

func (e *fetchEncoder) topic(name string, partitions int) {
	if e.flexible() {
		e.b = binary.AppendUvarint(e.b, uint64(len(name)+1))
	} else {
		e.b = binary.BigEndian.AppendUint16(e.b, uint16(len(name)))
	}
	e.b = append(e.b, name...)
	e.count(partitions)
}

// partition appends a partition up to its records.
func (e *fetchEncoder) partition(number int32, code int16, a *fetched) {
	be := binary.BigEndian
	e.b = be.AppendUint32(e.b, uint32(number))
	e.b = be.AppendUint16(e.b, uint16(code))
	end, first := a.End, a.First
	if code != 0 && end == 0 {
		end, first = math.MaxUint64, math.MaxUint64 // unknown
	}
	e.b = be.AppendUint64(e.b, end) // high watermark
	e.b = be.AppendUint64(e.b, end) // last stable offset
	if e.version >= 5 {
		e.b = be.AppendUint64(e.b, first)
	}
	e.count(-1) // aborted transactions: null
	if e.version >= 11 {
		e.b = be.AppendUint32(e.b, math.MaxUint32) // no preferred replica
	}
	e.count(a.length)
}

// listOffsets answers requests for the first and the last offset, and for the first record since a time.
func (k *kafkaSession) listOffsets(r *kmsg.ListOffsetsRequest, a *kmsg.ListOffsetsResponse) {
	_, unavailable := k.server.node.Barrier(k.server.waits)
	for i := range r.Topics {
		t := kmsg.NewListOffsetsResponseTopic()
		t.Topic = r.Topics[i].Topic
		for _, p := range r.Topics[i].Partitions {
			out := kmsg.NewListOffsetsResponseTopicPartition()
			out.Partition, out.Offset, out.Timestamp = p.Partition, -1, -1
			err := error(kerr.NotLeaderForPartition)
			if unavailable == nil {
				err = k.findOffset(t.Topic, p.Timestamp, &out)
			}
			out.ErrorCode, _ = k.server.kafkaError(err)
			t.Partitions = append(t.Partitions, out)
		}
		a.Topics = append(a.Topics, t)
	}
}

// findOffset finds the offset for a time, or for one of Kafka's special values.
func (k *kafkaSession) findOffset(topic string, ms int64, out *kmsg.ListOffsetsResponseTopicPartition) error {
	const latest, earliest = -1, -2
	number, err := k.partition(wire.RightDescribe, topic, out.Partition)
	if err != nil {
		return err
	}
	e, err := k.server.extent(number)
	switch {
	case err != nil:
	case ms == latest:
		out.Offset = int64(e.End)
	case ms == earliest:
		out.Offset = int64(e.Start)
	case ms < 0:
		err = kerr.UnsupportedForMessageFormat
	default:
		var offset uint64
		if offset, err = k.server.offsetForTime(number, ms); err != nil || offset >= e.End {
			break
		}
		var rec storage.Record
		var lease storage.Lease
		if rec, lease, err = k.server.record(number, offset); err == nil {
			lease.Release()
			out.Offset, out.Timestamp = int64(offset), rec.Timestamp
		}
	}
	return err
}

// offsetForLeaderEpoch answers clients that want to know whether records were replaced after a change of leader. Committed
// records never are, so each epoch ends at the end of the partition.
func (k *kafkaSession) offsetForLeaderEpoch(r *kmsg.OffsetForLeaderEpochRequest, a *kmsg.OffsetForLeaderEpochResponse) {
	_, unavailable := k.server.node.Barrier(k.server.waits)
	for i := range r.Topics {
		t := kmsg.NewOffsetForLeaderEpochResponseTopic()
		t.Topic = r.Topics[i].Topic
		for _, p := range r.Topics[i].Partitions {
			out := kmsg.NewOffsetForLeaderEpochResponseTopicPartition()
			out.Partition, out.LeaderEpoch, out.EndOffset = p.Partition, -1, -1
			number, err := k.partition(wire.RightDescribe, t.Topic, p.Partition)
			if unavailable != nil {
				err = kerr.NotLeaderForPartition
			}
			if err == nil {
				var e extent
				if e, err = k.server.extent(number); err == nil {
					out.LeaderEpoch, out.EndOffset = p.LeaderEpoch, int64(e.End)
				}
			}
			out.ErrorCode, _ = k.server.kafkaError(err)
			t.Partitions = append(t.Partitions, out)
		}
		a.Topics = append(a.Topics, t)
	}
}
