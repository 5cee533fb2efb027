package server

import (
	"encoding/binary"
	"os"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// Modules net and storage do not know each other, so only the server can compare their limits.
func TestLimitsOfLogAndFramesAgree(t *testing.T) {
	require.Equal(t, wire.MaxRecord, batch.MaxRecordBytes)
	require.LessOrEqual(t, wire.MaxBatchBody+batch.TableBytes(wire.MaxAppendBatches), storage.MaxEntryBytes)
}

// appendOfSize returns an append to a partition whose entry has a table and size bytes.
func appendOfSize(partition uint32, size int) *core.Append {
	size -= batch.TableBytes(1)
	value := make([]byte, size/2)
	records := []storage.Record{{Value: value}, {Value: value}}
	records[1].Value = value[batch.Size(records, 1)-size:]
	body := batch.Append(nil, records, 1)
	a := core.NewAppend([]core.Batch{{Partition: partition, Checksum: batch.Checksum(body)}}, body)
	return &a
}

// The largest entry reaches followers, a wiped node and clients. A larger one is refused, and appends go on.
func TestLargestEntry(t *testing.T) {
	c := startCluster(t, 3)
	led := c.leader()
	partition := led.dial().create("large", 1)[0]
	require.ErrorIs(t, led.current.node.Append(t.Context(), appendOfSize(partition, storage.MaxEntryBytes+1)), storage.ErrTooLarge)
	require.NoError(t, led.current.node.Append(t.Context(), appendOfSize(partition, storage.MaxEntryBytes)))
	c.whole(2)

	wiped := c.followers(led)[0]
	wiped.stop()
	require.NoError(t, os.RemoveAll(wiped.dir))
	wiped.start()
	led.dial().append("next")
	c.whole(3)
	for _, from := range []uint32{partition, wire.WholeLog} {
		got := wiped.dial().fetch(fetchOne{Partition: from, MaxBytes: 1})
		require.Nil(t, got.Error)
		require.Greater(t, len(got.Data), storage.MaxEntryBytes-batch.TableBytes(1))
	}
}

// A compressed batch is refused if one of its records would not fit into the answer to a read.
func TestLargestCompressedRecord(t *testing.T) {
	addr, _, _ := start(t, storage.Options{})
	p := newPeer(t, addr)
	largest := string(make([]byte, wire.MaxRecord))
	tooLarge := encoded(batch.CodecZstd, largest+"x")
	p.sendBatch(tooLarge)
	require.Contains(t, p.refused(wire.CodeInvalidMessage), "at most 10485751")
	_, errs := answers(t, kafkaClient(t, addr), produceRequest("default", tooLarge.Body))
	require.Error(t, errs[0])

	first := p.batch(encoded(batch.CodecZstd, largest, largest)).First
	require.Len(t, p.value(first+1), wire.MaxRecord)
}

// Several Kafka clients send a wrong maximum timestamp in the header of a batch. The server corrects it.
func TestKafkaWrongMaxTimestamp(t *testing.T) {
	for codec := batch.CodecNone; codec <= batch.CodecZstd; codec++ {
		for _, claimed := range []int64{-1, 2000, 9000} {
			addr, _, _ := start(t, storage.Options{})
			c := kafkaClient(t, addr)
			id, err := kmsg.NewPtrInitProducerIDRequest().RequestWith(t.Context(), c)
			require.NoError(t, err)
			value := make([]byte, 100)
			records := []storage.Record{{Timestamp: 1000, Value: value}, {Timestamp: 3000, Value: value}, {Timestamp: 2000, Value: value}}
			right, err := batch.AppendCompressed(nil, records, 1, codec)
			require.NoError(t, err)
			require.NoError(t, batch.SetProducer(right, id.ProducerID, 0, 0))
			request := produceRequest("default", withMaxTimestamp(right, claimed))
			for range 2 { // the second one is a retry
				offsets, errs := answers(t, c, request)
				require.Equal(t, []error{nil}, errs)
				require.Equal(t, []int64{0}, offsets)
			}

			search := kmsg.NewPtrListOffsetsRequest()
			search.Topics = []kmsg.ListOffsetsRequestTopic{{Topic: "default", Partitions: []kmsg.ListOffsetsRequestTopicPartition{{Timestamp: 2500, CurrentLeaderEpoch: -1}}}}
			found, err := search.RequestWith(t.Context(), c)
			require.NoError(t, err)
			require.NoError(t, kerr.ErrorForCode(found.Topics[0].Partitions[0].ErrorCode))
			require.EqualValues(t, 1, found.Topics[0].Partitions[0].Offset)

			stored := newPeer(t, addr).fetch(fetchOne{MaxBytes: 1 << 20})
			require.EqualValues(t, 3, stored.End)
			require.Contains(t, string(stored.Data), string(right))
		}
	}
}

// withMaxTimestamp returns a copy of a batch with another maximum timestamp in its header.
func withMaxTimestamp(body []byte, timestamp int64) []byte {
	body = append([]byte(nil), body...)
	binary.BigEndian.PutUint64(body[14:], uint64(timestamp))
	return body
}
