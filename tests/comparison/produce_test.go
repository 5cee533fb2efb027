package comparison

import (
	"bytes"
	"encoding/binary"
	"hash/crc32"
	"math"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/storage/batch"
)

// offer sends records to partition 0 as a case.
func (s *script) offer(name string, t topic, records []byte) {
	s.ask(name, produceRequest(t, 0, records))
}

// compressed returns a batch whose records are compressed, which must make them shorter.
func (s *script) compressed(b kmsg.RecordBatch, codec batch.Codec) kmsg.RecordBatch {
	body, err := batch.Compress(nil, encodeBatch(b)[batch.FrameSize:], codec)
	require.NoError(s.t, err)
	require.Equal(s.t, codec, batch.CodecOf(body))
	b.Attributes, b.Records = b.Attributes|int16(codec), body[batch.HeaderSize:]
	return b
}

// batchWith returns a batch of two records after a change.
func batchWith(change func(*kmsg.RecordBatch)) []byte {
	return encodeBatch(*changed(new(newBatch("a", "b")), change))
}

// storedBatch is the header of a batch that a fetch has returned.
type storedBatch struct {
	Attributes                   int16
	FirstTimestamp, MaxTimestamp int64
	NumRecords                   int32
}

// expectStored makes the batches in partition 0 a case.
func (s *script) expectStored(name string, t topic) {
	s.with(kmsg.Fetch, 12, func() {
		r, p := kmsg.NewPtrFetchRequest(), kmsg.NewFetchRequestTopicPartition()
		p.PartitionMaxBytes, r.MaxBytes = 1<<20, 1<<20
		r.Topics = []kmsg.FetchRequestTopic{{Topic: t.name, Partitions: []kmsg.FetchRequestTopicPartition{p}}}
		var stored struct{ Batches []storedBatch }
		for _, b := range decodeBatches(s.send(r).(*kmsg.FetchResponse).Topics[0].Partitions[0].RecordBatches) {
			stored.Batches = append(stored.Batches,
				storedBatch{b.Attributes, b.FirstTimestamp, b.MaxTimestamp, b.NumRecords})
		}
		s.expect(name, stored)
	})
}

func TestProduce(t *testing.T) {
	compare(t, plain, kmsg.Produce, func(s *script) {
		orders, users, good := s.topic("orders", 3), s.topic("users", 1), encodeBatch(newBatch("a", "b"))
		with := func(change func(*kmsg.ProduceRequest)) kmsg.Request {
			return changed(produceRequest(orders, 0, good), change)
		}
		s.offer("first", orders, good)
		s.offer("second", orders, good)
		s.ask("acks 1", with(func(r *kmsg.ProduceRequest) { r.Acks = 1 }))
		s.ask("acks 2", with(func(r *kmsg.ProduceRequest) { r.Acks = 2 }))
		s.ask("acks -2, missing topic",
			changed(produceRequest(s.missing(), 0, good), func(r *kmsg.ProduceRequest) { r.Acks = -2 }))
		s.start(with(func(r *kmsg.ProduceRequest) { r.Acks = 0 }))
		s.offer("after acks 0", orders, good)
		s.ask("acks 0, refused", changed(produceRequest(orders, 9, good), func(r *kmsg.ProduceRequest) { r.Acks = 0 }))
		s.ask("timeout 0", with(func(r *kmsg.ProduceRequest) { r.TimeoutMillis = 0 }))
		s.ask("negative timeout", with(func(r *kmsg.ProduceRequest) { r.TimeoutMillis = -1 }))
		s.ask("transactional id without a transaction",
			with(func(r *kmsg.ProduceRequest) { r.TransactionID = new("t") }))
		s.offer("transaction without an id", orders, batchWith(func(b *kmsg.RecordBatch) { b.Attributes = 0x10 }))
		s.ask("no topics", with(func(r *kmsg.ProduceRequest) { r.Topics = nil }))
		s.ask("no partitions", with(func(r *kmsg.ProduceRequest) { r.Topics[0].Partitions = nil }))
		s.offer("missing topic", s.missing(), good)
		s.offer("missing topic, no records", s.missing(), []byte{})
		s.offer("no name and no id", topic{}, good)
		s.offer("illegal name", topic{name: "a b", id: [16]byte{9}}, good)
		s.ask("missing partition", produceRequest(orders, 3, good))
		s.ask("negative partition", produceRequest(orders, -1, good))
		part := func(t topic, partition int32, records []byte) kmsg.ProduceRequestTopic {
			return produceRequest(t, partition, records).Topics[0]
		}
		s.ask("good and bad parts", with(func(r *kmsg.ProduceRequest) {
			r.Topics = append(r.Topics, part(users, 0, good), part(orders, 1, good[:30]), part(s.missing(), 0, good),
				part(orders, 2, good))
		}))
		s.ask("partition twice", changed(produceRequest(users, 0, good), func(r *kmsg.ProduceRequest) {
			r.Topics = append(r.Topics, r.Topics[0])
		}))
		long := newBatch(strings.Repeat("a", 500), "b")
		for codec := batch.CodecGzip; codec <= batch.CodecZstd; codec++ {
			s.ask(codec.String(), produceRequest(orders, 1, encodeBatch(s.compressed(long, codec))))
		}
		s.deleteTopic(users)
		s.offer("deleted topic", users, good)
	})
}

func TestProduceMalformed(t *testing.T) {
	compare(t, plain, kmsg.Produce, func(s *script) {
		orders, good := s.topic("orders", 1), encodeBatch(newBatch("a", "b"))
		offerBadFrames(s, orders, good)
		for _, c := range []struct {
			name   string
			change func(*kmsg.RecordBatch)
		}{
			{"first offset 5", func(b *kmsg.RecordBatch) { b.FirstOffset = 5 }},
			{"first offset -1", func(b *kmsg.RecordBatch) { b.FirstOffset = -1 }},
			{"leader epoch 7", func(b *kmsg.RecordBatch) { b.PartitionLeaderEpoch = 7 }},
			{"control batch", func(b *kmsg.RecordBatch) { b.Attributes = 0x20 }},
			{"delete horizon", func(b *kmsg.RecordBatch) { b.Attributes = 0x40 }},
			{"unknown attribute", func(b *kmsg.RecordBatch) { b.Attributes = 0x100 }},
			{"log append time", func(b *kmsg.RecordBatch) { b.Attributes = 8 }},
			{"wrong maximum timestamp", func(b *kmsg.RecordBatch) { b.MaxTimestamp = -1 }},
			{"epoch without a producer", func(b *kmsg.RecordBatch) { b.ProducerEpoch, b.FirstSequence = 5, 7 }},
			{"producer -2", func(b *kmsg.RecordBatch) { b.ProducerID = -2 }},
			{"producer without a sequence", func(b *kmsg.RecordBatch) { b.ProducerID, b.ProducerEpoch = 1, 0 }},
			{"no records", func(b *kmsg.RecordBatch) { *b = newBatch() }},
			{"count 0", func(b *kmsg.RecordBatch) { b.NumRecords = 0 }},
			{"count -1", func(b *kmsg.RecordBatch) { b.NumRecords = -1 }},
			{"count too low", func(b *kmsg.RecordBatch) { b.NumRecords, b.LastOffsetDelta = 1, 0 }},
			{"count too high", func(b *kmsg.RecordBatch) { b.NumRecords, b.LastOffsetDelta = 3, 2 }},
			{"largest count", func(b *kmsg.RecordBatch) {
				b.NumRecords, b.LastOffsetDelta = math.MaxInt32, math.MaxInt32-1
			}},
			{"last offset too high", func(b *kmsg.RecordBatch) { b.LastOffsetDelta = 5 }},
			{"last offset negative", func(b *kmsg.RecordBatch) { b.LastOffsetDelta = -5 }},
			{"record cut off", func(b *kmsg.RecordBatch) { b.Records = b.Records[:len(b.Records)-1] }},
			{"byte after the records", func(b *kmsg.RecordBatch) { b.Records = append(b.Records, 0) }},
			{"negative length of a record", func(b *kmsg.RecordBatch) { b.Records[0] = 1 }},
			{"key beyond its record", func(b *kmsg.RecordBatch) { b.Records[4] = 100 }},
			{"negative number of headers", func(b *kmsg.RecordBatch) { b.Records[8] = 1 }},
			{"attribute of a record", func(b *kmsg.RecordBatch) { b.Records[1] = 1 }},
			{"null name of a header", func(b *kmsg.RecordBatch) {
				*b = batchOf(kmsg.Record{Headers: []kmsg.Header{{}}})
				b.Records[len(b.Records)-2] = 1
			}},
			{"codec 5", func(b *kmsg.RecordBatch) { b.Attributes = 5 }},
			{"not gzip", func(b *kmsg.RecordBatch) { b.Attributes = 1 }},
			{"not snappy", func(b *kmsg.RecordBatch) { b.Attributes = 2 }},
			{"not lz4", func(b *kmsg.RecordBatch) { b.Attributes = 3 }},
			{"not zstd", func(b *kmsg.RecordBatch) { b.Attributes = 4 }},
		} {
			s.offer(c.name, orders, batchWith(c.change))
		}
		s.offer("gap in the offsets", s.topic("gap", 1),
			encodeBatch(batchOf(kmsg.Record{}, kmsg.Record{OffsetDelta: 2})))
		s.offer("byte after the batch", s.topic("byte", 1), append(slices.Clone(good), 0))
		s.offer("2 MiB", s.topic("large", 1), encodeBatch(batchOf(kmsg.Record{Value: make([]byte, 2<<20)})))
	})
}

// offerBadFrames sends batches with faults in front of their checksummed parts.
func offerBadFrames(s *script, orders topic, good []byte) {
	withLength := func(length int32) []byte {
		b := slices.Clone(good)
		binary.BigEndian.PutUint32(b[8:], uint32(length))
		return b
	}
	s.offer("empty", orders, []byte{})
	s.offer("11 bytes", orders, good[:11])
	s.offer("16 bytes", orders, good[:16])
	s.offer("cut off", orders, good[:len(good)-1])
	s.offer("two batches", orders, bytes.Repeat(good, 2))
	s.offer("length -1", orders, withLength(-1))
	s.offer("length 0", orders, withLength(0))
	s.offer("largest length", orders, withLength(math.MaxInt32))
	s.offer("half a header", orders, withLength(30)[:42])
	s.offer("wrong checksum", orders, append(slices.Clone(good[:len(good)-1]), 1))
	s.offer("magic 3", orders, batchWith(func(b *kmsg.RecordBatch) { b.Magic = 3 }))
	s.offer("magic -1", orders, batchWith(func(b *kmsg.RecordBatch) { b.Magic = -1 }))
	old := kmsg.MessageV1{Magic: 1, Timestamp: firstTimestamp, Value: []byte("a")}
	encoded := old.AppendTo(nil)
	old.MessageSize, old.CRC = int32(len(encoded)-12), int32(crc32.ChecksumIEEE(encoded[16:]))
	s.offer("magic 1", orders, old.AppendTo(nil))
}

func TestProduceRules(t *testing.T) {
	compare(t, plain, kmsg.Produce, func(s *script) {
		const hour = int64(time.Hour / time.Millisecond)
		now, key := time.Now().UnixMilli(), []byte("k")
		at := func(times ...int64) []byte {
			for i := range times {
				times[i] -= firstTimestamp
			}
			return encodeBatch(batchAt(times...))
		}
		usual := s.topic("usual", 1)
		s.offer("half an hour ahead", usual, at(now+hour/2))
		s.offer("two hours ahead", usual, at(now, now+2*hour))
		s.offer("no timestamp", usual, at(-1))
		s.offer("negative timestamp", usual, at(-5))
		s.offer("largest timestamp", usual, at(math.MaxInt64))

		bounded := s.topic("bounded", 1, "message.timestamp.before.max.ms=3600000",
			"message.timestamp.after.max.ms=36000000")
		s.offer("within the bounds", bounded, at(now-hour/2, now+2*hour))
		s.offer("out of bounds", bounded, at(now-2*hour, now, now+11*hour))
		s.offer("no timestamp with bounds", bounded, at(-1))

		stamped := s.topic("stamped", 1, "message.timestamp.type=LogAppendTime", "message.timestamp.before.max.ms=0")
		long := batchOf(kmsg.Record{Value: make([]byte, 500)})
		s.offer("stamped", stamped, at(firstTimestamp, now+2*hour))
		s.offer("stamped and compressed", stamped, encodeBatch(s.compressed(long, batch.CodecGzip)))
		s.offer("stamped by the producer", stamped, batchWith(func(b *kmsg.RecordBatch) { b.Attributes = 8 }))
		s.expectStored("the stamped batches", stamped)

		compacted := s.topic("compacted", 1, "cleanup.policy=compact, delete")
		s.offer("empty key", compacted, encodeBatch(batchOf(kmsg.Record{Key: []byte{}})))
		s.offer("no keys", compacted,
			encodeBatch(batchOf(kmsg.Record{}, kmsg.Record{OffsetDelta: 1, Key: key}, kmsg.Record{OffsetDelta: 2})))
		s.offer("no key, compressed", compacted, encodeBatch(s.compressed(long, batch.CodecLZ4)))
		late := kmsg.Record{OffsetDelta: 1, Key: key, TimestampDelta64: now + 2*hour - firstTimestamp}
		s.offer("no key, and too late", compacted, encodeBatch(batchOf(kmsg.Record{}, late)))

		small := s.topic("small", 1, "max.message.bytes=200", "max.decompressed.message.bytes=507")
		s.offer("longest batch", small, encodeBatch(batchOf(kmsg.Record{Value: make([]byte, 130)})))
		s.offer("too long batch", small, encodeBatch(batchOf(kmsg.Record{Value: make([]byte, 131)})))
		s.offer("longest record", small, encodeBatch(s.compressed(long, batch.CodecGzip)))
		s.offer("too long record", small,
			encodeBatch(s.compressed(batchOf(kmsg.Record{Value: make([]byte, 501)}), batch.CodecGzip)))

		s.offer("more copies than nodes", s.topic("copies", 1, "min.insync.replicas=3"), at(now))
		gzipped := s.topic("gzipped", 1, "compression.type=gzip")
		s.offer("compression.type", gzipped, encodeBatch(long))
		s.expectStored("the codec of the topic", gzipped)
	})
}
