package kafka

import (
	"cmp"
	"encoding/binary"
	"errors"
	"math"
	"time"

	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/fault"
	"github.com/zue-log/zue/storage/batch"
)

// Fetch returns batches of several partitions, and waits for them. Right: read on each topic.
//
//   - Any node answers, with committed records.
//   - There are no fetch sessions, so each request and answer has all partitions.
//   - If compaction has removed a partition's last records, an empty batch moves the client past them.
func init() {
	register(api{
		key: kmsg.Fetch, min: 4, max: 12, answer: fetch, streaming: true,
		layout: []field{
			fixed(17), fixed(8).since(7), structs(text, structs(fixed(16), fixed(8).since(5), fixed(4).since(9), fixed(4).since(12))),
			structs(text, values(fixed(4))).since(7), text.since(11),
		},
	})
}

// longPoll is a fetch request that waits for records. It has only what the answer needs.
type longPoll struct {
	*broker.Fetch
	version int16
}

func fetch(s *session, request kmsg.Request) error {
	r, count := request.(*kmsg.FetchRequest), 0
	for i := range r.Topics {
		count += len(r.Topics[i].Partitions)
	}
	f := s.caller.NewFetch(count, broker.FetchOptions{
		MaxBytes: int(r.MaxBytes), MinBytes: int(r.MinBytes), Wait: time.Duration(r.MaxWaitMillis) * time.Millisecond, AllPartitions: true,
	})
	for i := range r.Topics {
		for _, p := range r.Topics[i].Partitions {
			f.Partitions = append(f.Partitions, broker.FetchPartition{
				Ref: broker.Named(r.Topics[i].Topic, p.Partition), Offset: uint64(p.FetchOffset), MaxBytes: int(max(p.PartitionMaxBytes, 1)),
			})
		}
	}
	s.longPoll = longPoll{f, r.Version}
	if err := f.Read(); err != nil {
		return err
	}
	if f.Waits() {
		s.streaming = false
		return nil
	}
	return s.finishLongPoll()
}

// finishLongPoll answers s.longPoll when there are enough records, or its time is up.
func (s *session) finishLongPoll() error {
	f, e := s.longPoll.Fetch, fetchEncoder{version: s.longPoll.version}
	s.longPoll, s.streaming = longPoll{}, true
	defer f.Release()
	noLeader := f.Finish()
	if noLeader != nil && !errors.Is(noLeader, fault.NotLeader) {
		return noLeader
	}
	e.epoch = s.caller.Epoch()
	ends := e.encode(s.correlation, f.Answer, noLeader)
	s.TakeBuffer()
	from := 0
	for i, end := range ends {
		s.Out, from = append(s.Out, e.b[from:end]...), end
		for _, b := range f.Answer[i].Batches {
			if err := s.SendBatchInEpoch(b.Offset, broker.BatchEpoch(&b), b.Checksum, b.Body); err != nil {
				return err
			}
		}
	}
	s.Out = append(s.Out, e.b[from:]...)
	return s.Flush()
}

// encode encodes the response around its batches, which go from the mapped files to the connection. It returns the position of
// the batches of each partition. err, unless it is nil, is the error of all partitions.
func (e *fetchEncoder) encode(correlation int32, answer []broker.Fetched, err error) (ends []int) {
	ends = make([]int, 0, len(answer))
	topics, length := 0, 0
	for rest := answer; len(rest) > 0; rest = rest[sameTopic(rest):] {
		topics++
	}
	e.begin(correlation, topics)
	for len(answer) > 0 {
		n := sameTopic(answer)
		e.topic(answer[0].Ref.Topic(), n)
		for i := range answer[:n] {
			p := &answer[i]
			var gap []byte
			if err == nil && p.Bytes == 0 && p.Next > p.Offset {
				gap = emptyBatch(p.Offset, p.Next, e.epoch)
			}
			e.partition(p, code(cmp.Or(err, p.Err)), p.Bytes+len(gap))
			e.b = append(e.b, gap...)
			ends, length = append(ends, len(e.b)), length+p.Bytes
			e.tags()
		}
		e.tags()
		answer = answer[n:]
	}
	e.tags()
	binary.BigEndian.PutUint32(e.b, uint32(len(e.b)-4+length))
	return ends
}

// sameTopic returns the number of partitions at the beginning of answer that belong to one topic.
func sameTopic(answer []broker.Fetched) (n int) {
	for n < len(answer) && answer[n].Ref.Topic() == answer[0].Ref.Topic() {
		n++
	}
	return n
}

// emptyBatch returns a batch without records, after which clients continue at offset next.
func emptyBatch(offset, next uint64, epoch int32) []byte {
	empty := kmsg.RecordBatch{
		LastOffsetDelta: int32(min(next-offset-1, math.MaxInt32)), FirstTimestamp: -1, MaxTimestamp: -1, ProducerID: -1, ProducerEpoch: -1, FirstSequence: -1,
	}
	h := empty.AppendTo(nil)[batch.FrameSize:]
	return append(batch.AppendFrameInEpoch(nil, offset, epoch, batch.Checksum(h), len(h)), h...)
}

// fetchEncoder encodes a fetch response without its records.
type fetchEncoder struct {
	version int16
	epoch   int32 // the current leader epoch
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

// partition appends a partition up to its records, which have length bytes.
func (e *fetchEncoder) partition(p *broker.Fetched, code int16, length int) {
	be := binary.BigEndian
	e.b = be.AppendUint32(e.b, uint32(p.Ref.Index()))
	e.b = be.AppendUint16(e.b, uint16(code))
	end, first := p.End, p.Start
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
	e.count(length)
}
