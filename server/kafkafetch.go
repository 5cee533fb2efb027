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
	"github.com/zue-log/zue/storage/batch"
)

// noPartition is the number of a partition that does not exist.
const noPartition = math.MaxUint32 - 1

// kafkaFetch is a fetch request of a Kafka client. It has only what the answer needs, because it may wait for long.
type kafkaFetch struct {
	*fetching
	correlation int32
	version     int16
	topics      []fetchedTopic
	indexes     []int32 // of all partitions in their topics
	stale       error   // why the node may lack records that others have committed

	// While it waits for records:
	wait     time.Duration
	deadline context.Context
	keep     int // bytes of memory
}

// fetchedTopic is a topic in a fetch request, with the number of its partitions there.
type fetchedTopic struct {
	name       string
	partitions int
}

// fetch answers a fetch request. The batches go from the mapped files to the connection.
func (k *kafkaSession) fetch(correlation int32, r *kmsg.FetchRequest) error {
	f := k.newFetch(correlation, r)
	if len(f.partitions) == 0 { // the client only wants to know whether the node lives
		defer f.recycle()
		return k.sendFetched(f)
	}
	f.read()
	if f.beyondEnd() { // another node may have committed more than this one knows
		f.shrink()
		_, f.stale = k.server.node.Barrier(k.server.waits)
		f.read()
	}
	if r.MaxWaitMillis > 0 && !f.enough() {
		f.wait = min(time.Duration(r.MaxWaitMillis)*time.Millisecond, maxWait)
		f.deadline = k.server.pollDeadlines.after(f.wait)
		k.longPoll, k.streaming = f, false
		return nil
	}
	defer f.recycle()
	if err := f.payForRecords(); err != nil {
		return err
	}
	f.refuseBeyondEnd()
	return k.sendFetched(f)
}

func (k *kafkaSession) newFetch(correlation int32, r *kmsg.FetchRequest) *kafkaFetch {
	f, n := &kafkaFetch{correlation: correlation, version: r.Version, topics: make([]fetchedTopic, len(r.Topics))}, 0
	for i := range r.Topics {
		n += len(r.Topics[i].Partitions)
	}
	partitions, limits := make([]wire.FetchPartition, 0, n), make([]int, 0, n)
	f.indexes, f.keep = make([]int32, 0, n), n*waitingMemory
	for i := range r.Topics {
		in := &r.Topics[i]
		f.topics[i] = fetchedTopic{in.Topic, len(in.Partitions)}
		f.keep += waitingMemory + textFactor*len(in.Topic)
		t, _ := k.server.node.Catalog().Lookup(in.Topic)
		for _, p := range in.Partitions {
			number := uint32(noPartition)
			if p.Partition >= 0 && int(p.Partition) < len(t.Partitions) {
				number = t.Partitions[p.Partition]
			}
			partitions = append(partitions, wire.FetchPartition{Partition: number, Offset: uint64(p.FetchOffset)})
			limits, f.indexes = append(limits, int(max(p.PartitionMaxBytes, 1))), append(f.indexes, p.Partition)
		}
	}
	f.fetching = newFetching(k.session, partitions, int(min(max(r.MaxBytes, 1), wire.MaxFetchData)), int(max(r.MinBytes, 0)))
	f.limits = limits
	return f
}

// finishFetch answers k.longPoll when there are enough records, or its time is up.
func (k *kafkaSession) finishFetch() error {
	f := k.longPoll
	k.longPoll, k.streaming = nil, true
	defer f.recycle()
	if err := f.await(f.deadline, f.wait, f.keep); err != nil {
		return err
	}
	if err := f.payForRecords(); err != nil {
		return err
	}
	if f.records == 0 {
		f.checkConnected()
	}
	return k.sendFetched(f)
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

// refuseBeyondEnd replaces the errors that beyondEnd has found, if the node is stale. Otherwise, clients would reset their
// offsets.
func (f *kafkaFetch) refuseBeyondEnd() {
	err := f.stale
	if err == nil {
		return
	}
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
func (k *kafkaSession) sendFetched(f *kafkaFetch) error {
	k.takeBuffers()
	e := fetchEncoder{version: f.version}
	at, records := 0, 0
	ends := make([]int, 0, len(f.answer)) // the records of each partition follow after these positions
	e.begin(f.correlation, len(f.topics))
	for _, t := range f.topics {
		e.topic(t.name, t.partitions)
		for range t.partitions {
			a := &f.answer[at]
			if a.length == 0 && a.Error == nil && f.next[at].Offset > f.partitions[at].Offset {
				f.addGap(a, f.partitions[at].Offset, f.next[at].Offset)
			}
			code := int16(0)
			if a.Error != nil {
				code, _ = k.server.kafkaError(a.Error)
			}
			e.partition(f.indexes[at], code, a)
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
	case k.memory.Err() != nil:
		err = k.memory.Err()
	default:
		err = k.searchTime(number, e.End, ms, out)
	}
	return err
}

// searchTime finds the first record since a time in a partition that ends at offset end. If it finds no record, out is unchanged.
func (k *kafkaSession) searchTime(partition uint32, end uint64, ms int64, out *kmsg.ListOffsetsResponseTopicPartition) error {
	leave, err := k.enter(k.server.limits.scans)
	if err != nil {
		return err
	}
	defer leave()
	defer k.freeBatch() // so that the request does not hold this memory while its next search waits
	offset, err := k.server.offsetForTime(partition, ms, k.reserveBatch)
	if err != nil || offset >= end {
		return err
	}
	rec, lease, err := k.server.record(partition, offset, k.reserveBatch)
	if err != nil {
		return err
	}
	lease.Release()
	out.Offset, out.Timestamp = int64(offset), rec.Timestamp
	return nil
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
