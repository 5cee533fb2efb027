package comparison

import (
	"fmt"
	"math"
	"testing"

	"github.com/twmb/franz-go/pkg/kmsg"
)

// offsetsAt asks for the offsets of partitions at a time.
func offsetsAt(name string, ms int64, partitions ...int32) *kmsg.ListOffsetsRequest {
	in := kmsg.ListOffsetsRequestTopic{Topic: name}
	for _, p := range partitions {
		in.Partitions = append(in.Partitions, kmsg.ListOffsetsRequestTopicPartition{
			Partition: p, CurrentLeaderEpoch: -1, Timestamp: ms, MaxNumOffsets: 1,
		})
	}
	return &kmsg.ListOffsetsRequest{ReplicaID: -1, Topics: []kmsg.ListOffsetsRequestTopic{in}, TimeoutMillis: 60_000}
}

// batchAt returns a batch whose records have these timestamps, counted from firstTimestamp.
func batchAt(times ...int64) kmsg.RecordBatch {
	records := make([]kmsg.Record, len(times))
	for i, ms := range times {
		records[i] = kmsg.Record{OffsetDelta: int32(i), TimestampDelta64: ms, Value: []byte("v")}
	}
	return batchOf(records...)
}

func TestListOffsets(t *testing.T) {
	compare(t, plain, kmsg.ListOffsets, func(s *script) {
		type request = kmsg.ListOffsetsRequest
		orders := s.topic("orders", 4, "retention.ms=-1") // partition 1 is empty, 2 loses some records, and 3 all
		for _, p := range []int32{0, 2, 3} {
			s.produceBatch(orders, p, batchAt(0, 10, 5))
			s.produceBatch(orders, p, batchAt(20, 50, 50))
			s.produceBatch(orders, p, batchAt(50, 30))
		}
		s.send(recordsBefore(orders.name, 2, 2))
		s.send(recordsBefore(orders.name, 8, 3))
		for _, ms := range []int64{-1, -2, -3, -4, -5, -6, -7, math.MinInt64, math.MaxInt64} {
			s.ask(fmt.Sprint("timestamp ", ms), offsetsAt(orders.name, ms, 0, 1, 2, 3))
		}
		s.ask("time 0", offsetsAt(orders.name, 0, 0, 1, 2, 3))
		for _, ms := range []int64{0, 1, 10, 11, 30, 50, 51} {
			s.ask(fmt.Sprint("time +", ms), offsetsAt(orders.name, firstTimestamp+ms, 0, 1, 2, 3))
		}
		s.ask("unknown partitions", offsetsAt(orders.name, -1, -1, 4, math.MaxInt32))
		s.ask("unknown topic", offsetsAt(s.missing().name, -1, 0))
		s.ask("unknown topic and timestamp", offsetsAt(s.missing().name, -100, 0))
		s.ask("illegal topic", offsetsAt("", -1, 0))
		s.ask("no topics", &request{ReplicaID: -1})
		s.ask("no partitions", offsetsAt(orders.name, -1))
		s.ask("a partition twice", offsetsAt(orders.name, -1, 0, 1, 0))
		s.ask("a topic twice", changed(offsetsAt(orders.name, -1, 0), func(r *request) {
			r.Topics = append(r.Topics, offsetsAt(orders.name, -2, 2).Topics...)
		}))
		for _, id := range []int32{-2, -3, 7} {
			s.ask(fmt.Sprint("replica ", id),
				changed(offsetsAt(orders.name, -1, 0), func(r *request) { r.ReplicaID = id }))
		}
		for _, level := range []int8{1, 2, -1} {
			s.ask(fmt.Sprint("isolation ", level),
				changed(offsetsAt(orders.name, -1, 0), func(r *request) { r.IsolationLevel = level }))
		}
		s.ask("negative timeout", changed(offsetsAt(orders.name, -1, 0), func(r *request) { r.TimeoutMillis = -1 }))
		for name, epoch := range map[string]int32{
			"current": s.target.epoch, "future": s.target.epoch + 1, "negative": -2,
		} {
			r := offsetsAt(orders.name, -1, 0, 4)
			r.Topics[0].Partitions[0].CurrentLeaderEpoch, r.Topics[0].Partitions[1].CurrentLeaderEpoch = epoch, epoch
			s.ask(name+" epoch", r)
		}
		if s.version > 0 {
			return
		}
		for _, n := range []int32{-1, 0, 10} {
			r := offsetsAt(orders.name, -1, 0, 1, 2)
			for i := range r.Topics[0].Partitions {
				r.Topics[0].Partitions[i].MaxNumOffsets = n
			}
			s.ask(fmt.Sprint("at most ", n), r)
		}
	})
}

func TestOffsetForLeaderEpoch(t *testing.T) {
	compare(t, plain, kmsg.OffsetForLeaderEpoch, func(s *script) {
		type request = kmsg.OffsetForLeaderEpochRequest
		orders, now := s.topic("orders", 3), s.target.epoch // partition 1 is empty, and 2 loses some records
		s.produce(orders, 0, "a", "b", "c")
		s.produce(orders, 2, "a", "b", "c")
		s.send(recordsBefore(orders.name, 2, 2))
		ends := func(name string, current, epoch int32, partitions ...int32) *request {
			in := kmsg.OffsetForLeaderEpochRequestTopic{Topic: name}
			for _, p := range partitions {
				in.Partitions = append(in.Partitions, kmsg.OffsetForLeaderEpochRequestTopicPartition{
					Partition: p, CurrentLeaderEpoch: current, LeaderEpoch: epoch,
				})
			}
			return &request{ReplicaID: -1, Topics: []kmsg.OffsetForLeaderEpochRequestTopic{in}}
		}
		for name, epoch := range map[string]int32{"current": now, "future": now + 1, "no": -1, "negative": -2} {
			s.ask("end of "+name+" epoch", ends(orders.name, -1, epoch, 0, 1, 2))
			s.ask("client has "+name+" epoch", ends(orders.name, epoch, now, 0, 3))
		}
		s.ask("unknown partitions", ends(orders.name, -1, now, -1, 3))
		s.ask("unknown topic", ends(s.missing().name, -1, now, 0))
		s.ask("illegal topic", ends("", -1, now, 0))
		s.ask("no topics", &request{})
		s.ask("no partitions", ends(orders.name, -1, now))
		s.ask("a partition twice", ends(orders.name, -1, now, 0, 0))
		s.ask("a topic twice", changed(ends(orders.name, -1, now, 0), func(r *request) {
			r.Topics = append(r.Topics, ends(orders.name, -1, now, 1).Topics...)
		}))
		s.ask("from a replica", changed(ends(orders.name, -1, now, 0), func(r *request) { r.ReplicaID = 7 }))
	})
}

// recordsBefore asks to delete the records of partitions before an offset.
func recordsBefore(name string, offset int64, partitions ...int32) *kmsg.DeleteRecordsRequest {
	in := kmsg.DeleteRecordsRequestTopic{Topic: name}
	for _, p := range partitions {
		in.Partitions = append(in.Partitions, kmsg.DeleteRecordsRequestTopicPartition{Partition: p, Offset: offset})
	}
	return &kmsg.DeleteRecordsRequest{Topics: []kmsg.DeleteRecordsRequestTopic{in}, TimeoutMillis: 60_000}
}

func TestDeleteRecords(t *testing.T) {
	compare(t, plain, kmsg.DeleteRecords, func(s *script) {
		type request = kmsg.DeleteRecordsRequest
		orders, compacted := s.topic("orders", 2), s.topic("compacted", 1, "cleanup.policy=compact")
		both := s.topic("both", 1, "cleanup.policy=compact,delete")
		for _, t := range []topic{orders, compacted, both} {
			s.produce(t, 0, "a", "b", "c", "d", "e", "f", "g", "h")
		}
		s.ask("nothing", recordsBefore(orders.name, 0, 0, 1))
		s.ask("inside a batch", recordsBefore(orders.name, 2, 0, 1))
		s.ask("before the start", recordsBefore(orders.name, 1, 0))
		for _, offset := range []int64{9, math.MaxInt64, -2, math.MinInt64} {
			s.ask(fmt.Sprint("offset ", offset), recordsBefore(orders.name, offset, 0))
		}
		s.ask("a partition twice", changed(recordsBefore(orders.name, 5, 0, 0), func(r *request) {
			r.Topics[0].Partitions[1].Offset = 3
		}))
		s.ask("a topic twice", changed(recordsBefore(orders.name, 4, 0), func(r *request) {
			r.Topics = append(r.Topics, recordsBefore(orders.name, 0, 1).Topics...)
		}))
		s.ask("timeout 0", changed(recordsBefore(orders.name, 5, 0), func(r *request) { r.TimeoutMillis = 0 }))
		s.ask("negative timeout", changed(recordsBefore(orders.name, 6, 0), func(r *request) { r.TimeoutMillis = -1 }))
		s.ask("all", recordsBefore(orders.name, -1, 0, 1))
		s.ask("the start afterwards", offsetsAt(orders.name, -2, 0))
		s.ask("compacted", recordsBefore(compacted.name, 1, 0, 1))
		s.ask("compacted, and beyond the end", recordsBefore(compacted.name, 100, 0))
		s.ask("compacted and deleted", recordsBefore(both.name, 1, 0))
		s.ask("unknown partitions", recordsBefore(orders.name, 0, -1, 2))
		s.ask("unknown topic", recordsBefore(s.missing().name, 0, 0))
		s.ask("illegal topic", recordsBefore("", 0, 0))
		s.ask("internal topic", recordsBefore("__consumer_offsets", 0, 0))
		s.ask("no topics", &request{})
		s.ask("no partitions", recordsBefore(orders.name, 0))
	})
}
