package limits_test

import (
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
	"testing"
	"time"

	"github.com/klauspost/compress/zstd"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// Modules net and storage do not know each other, so only the server can compare their limits.
func TestLimitsOfLogAndFramesAgree(t *testing.T) {
	t.Parallel()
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

// The largest entry reaches followers, a wiped node and clients. A larger one is refused, and appends continue.
func TestLargestEntry(t *testing.T) {
	// Not parallel: on a busy machine, its load would delay the heartbeats of all clusters in this process.
	c := servertest.StartCluster(t, 3, func(o *server.MemberOptions) { o.Conf.Timeout = servertest.Patience })
	led := c.Leader()
	partition := led.Dial().Create("large", 1)[0]
	require.ErrorIs(t, led.Instance().Node.Append(t.Context(), appendOfSize(partition, storage.MaxEntryBytes+1)),
		storage.ErrTooLarge)
	require.NoError(t, led.Instance().Node.Append(t.Context(), appendOfSize(partition, storage.MaxEntryBytes)))
	c.AwaitWhole(2)

	wiped := c.Followers(led)[0]
	wiped.Shutdown()
	require.NoError(t, os.RemoveAll(wiped.Dir))
	wiped.Start()
	led.Dial().Append("next")
	c.AwaitWhole(3)
	for _, from := range []uint32{partition, wire.WholeLog} {
		got := wiped.Dial().Fetch(servertest.FetchOne{Partition: from, MaxBytes: 1})
		require.Nil(t, got.Error)
		require.Greater(t, len(got.Data), storage.MaxEntryBytes-batch.TableBytes(1))
	}
}

// A compressed batch is refused if one of its records would not fit into the response to a read.
func TestLargestCompressedRecord(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{})
	p := servertest.NewPeer(t, addr)
	largest := string(make([]byte, wire.MaxRecord))
	tooLarge := servertest.Encoded(batch.CodecZstd, largest+"x")
	p.SendBatch(tooLarge)
	require.Contains(t, p.Refused(wire.CodeInvalidMessage), "at most 10485751")
	_, errs := servertest.ProduceResults(t, servertest.KafkaClient(t, addr),
		servertest.ProduceRequest("default", tooLarge.Body))
	require.Error(t, errs[0])

	first := p.Batch(servertest.Encoded(batch.CodecZstd, largest, largest)).First
	require.Len(t, p.Value(first+1), wire.MaxRecord)
}

// repeatedValues returns a zstd batch whose records have the keys 0, 1, ..., and the same random value. The producer's
// window has 16 MiB, so the batch has the value only once.
func repeatedValues(t *testing.T, count, size int) (body, value []byte) {
	value = make([]byte, size)
	_, _ = rand.NewChaCha8([32]byte{}).Read(value)
	records := make([]storage.Record, count)
	for i := range records {
		records[i] = storage.Record{Key: fmt.Append(nil, i), Value: value}
	}
	plain := batch.Append(nil, records, 1)
	z, err := zstd.NewWriter(nil, zstd.WithWindowSize(16<<20), zstd.WithEncoderLevel(zstd.SpeedBestCompression),
		zstd.WithEncoderConcurrency(1))
	require.NoError(t, err)
	body = z.EncodeAll(plain[batch.HeaderSize:], slices.Clone(plain[:batch.HeaderSize]))
	body[1] |= byte(batch.CodecZstd)
	require.Less(t, len(body), size+size/10)
	return body, value
}

// A key in a well compressed batch is deleted. The other records stay readable, and a wiped node can join, also if the
// cleaner cannot compress the batch well enough to remove the record.
func TestCompactWellCompressedBatch(t *testing.T) {
	// Not parallel: on a busy machine, its load would delay the heartbeats of all clusters in this process.
	tests := map[string]struct {
		count, size int
		pending     uint64  // 1 if the tombstone's entry never counts as compacted
		want        []int64 // the first offsets that a consumer gets
	}{
		"the record goes":                   {10, 1_200_000, 0, []int64{1, 2, 3, 4, 5, 6, 7, 8, 9}},
		"the record and its tombstone stay": {3, 9_000_000, 1, []int64{0, 1, 2, 3}},
	}
	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			c := servertest.StartCluster(t, 3, func(o *server.MemberOptions) {
				o.CleanInterval = 20 * time.Millisecond
			})
			led := c.Leader()
			settings := []api.SettingChange{
				{Name: "cleanup.policy", Value: "compact"}, {Name: "delete.retention.ms", Value: "0"},
			}
			require.Equal(t, []string{""},
				led.Dial().Change(api.TopicChange{Op: api.CreateTopic, Name: "t", Partitions: 2, Settings: settings}))
			const partition, other = 1, 2
			body, value := repeatedValues(t, test.count, test.size)
			led.AwaitCompacted(other, led.AppendBatch(partition, body))
			deleted := led.AppendBatch(partition, batch.Append(nil, []storage.Record{{Key: []byte("0")}}, 1))
			led.AwaitCompacted(other, deleted-test.pending)

			wiped := c.Followers(led)[0]
			wiped.Shutdown()
			require.NoError(t, os.RemoveAll(wiped.Dir))
			wiped.Start()
			led.Dial().Append("next")
			c.AwaitWhole(led.Instance().Log.EndOffset())
			got := wiped.Dial().Fetch(servertest.FetchOne{Partition: partition, Offset: 1, MaxBytes: 1})
			require.Nil(t, got.Error)
			require.InDelta(t, test.size, len(got.Data), float64(test.size)/2)

			consumer := servertest.KafkaClient(t, led.Address,
				kgo.ConsumePartitions(map[string]map[int32]kgo.Offset{"t": {0: kgo.NewOffset().AtStart()}}))
			var offsets []int64
			for len(offsets) < len(test.want) {
				f := consumer.PollFetches(t.Context())
				require.NoError(t, f.Err())
				f.EachRecord(func(r *kgo.Record) {
					offsets = append(offsets, r.Offset)
					require.True(t, r.Offset == int64(test.count) || slices.Equal(value, r.Value),
						"offset %d", r.Offset)
				})
			}
			require.Equal(t, test.want, offsets[:len(test.want)])
		})
	}
}

// Several Kafka clients send a wrong maximum timestamp in the header of a batch. The server corrects it.
func TestKafkaWrongMaxTimestamp(t *testing.T) {
	t.Parallel()
	for codec := batch.CodecNone; codec <= batch.CodecZstd; codec++ {
		for _, claimed := range []int64{-1, 2000, 9000} {
			addr, _, _ := servertest.Start(t, storage.Options{})
			c := servertest.KafkaClient(t, addr)
			id, err := kmsg.NewPtrInitProducerIDRequest().RequestWith(t.Context(), c)
			require.NoError(t, err)
			value := make([]byte, 100)
			records := []storage.Record{
				{Timestamp: 1000, Value: value}, {Timestamp: 3000, Value: value}, {Timestamp: 2000, Value: value},
			}
			right, err := batch.AppendCompressed(nil, records, 1, codec)
			require.NoError(t, err)
			require.NoError(t, batch.SetProducer(right, id.ProducerID, 0, 0))
			request := servertest.ProduceRequest("default", withMaxTimestamp(right, claimed))
			for range 2 { // the second one is a retry
				offsets, errs := servertest.ProduceResults(t, c, request)
				require.Equal(t, []error{nil}, errs)
				require.Equal(t, []int64{0}, offsets)
			}

			search := kmsg.NewPtrListOffsetsRequest()
			search.Topics = []kmsg.ListOffsetsRequestTopic{{
				Topic:      "default",
				Partitions: []kmsg.ListOffsetsRequestTopicPartition{{Timestamp: 2500, CurrentLeaderEpoch: -1}},
			}}
			found, err := search.RequestWith(t.Context(), c)
			require.NoError(t, err)
			require.NoError(t, kerr.ErrorForCode(found.Topics[0].Partitions[0].ErrorCode))
			require.EqualValues(t, 1, found.Topics[0].Partitions[0].Offset)

			stored := servertest.NewPeer(t, addr).Fetch(servertest.FetchOne{MaxBytes: 1 << 20})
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
