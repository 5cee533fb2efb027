package servertest

import (
	"encoding/binary"
	"fmt"
	"io"
	"math"
	"net"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// ProducedBy returns a batch with one record from an idempotent producer.
func ProducedBy(t *testing.T, id int64, sequence int32) []byte {
	body := batch.Append(nil, []storage.Record{{Value: []byte("v")}}, 1)
	require.NoError(t, batch.SetProducer(body, id, 0, sequence))
	return body
}

// ProduceRequest returns a request with a batch for each partition of a topic.
func ProduceRequest(topic string, batches ...[]byte) *kmsg.ProduceRequest {
	r := kmsg.NewPtrProduceRequest()
	r.Acks, r.TimeoutMillis = -1, 1000
	in := kmsg.NewProduceRequestTopic()
	in.Topic = topic
	for i, body := range batches {
		p := kmsg.NewProduceRequestTopicPartition()
		p.Partition, p.Records = int32(i), append(batch.AppendFrame(nil, 0, batch.Checksum(body), len(body)), body...)
		in.Partitions = append(in.Partitions, p)
	}
	r.Topics = append(r.Topics, in)
	return r
}

// WithVersion sets the version of a request, and returns the request.
func WithVersion(r *kmsg.ProduceRequest, version int16) *kmsg.ProduceRequest {
	r.Version = version
	return r
}

// ProduceResults returns the offsets and the errors in the response to a produce request.
func ProduceResults(t *testing.T, c *kgo.Client, r *kmsg.ProduceRequest) (offsets []int64, errs []error) {
	a, err := r.RequestWith(t.Context(), c)
	require.NoError(t, err)
	for _, p := range a.Topics[0].Partitions {
		offsets, errs = append(offsets, p.BaseOffset), append(errs, kerr.ErrorForCode(p.ErrorCode))
	}
	return offsets, errs
}

// ProduceOn sends a Produce request on a connection, and returns the offset and the error of its first partition.
func ProduceOn(t *testing.T, conn net.Conn, r *kmsg.ProduceRequest) (int64, error) {
	t.Helper()
	p := AskKafka[*kmsg.ProduceResponse](t, conn, r).Topics[0].Partitions[0]
	if p.ErrorCode != 0 {
		return p.BaseOffset, fmt.Errorf("%w: %v", kerr.ErrorForCode(p.ErrorCode), *p.ErrorMessage)
	}
	return p.BaseOffset, nil
}

// SendProduce writes a Produce request of version 8 with a batch for the first partition of a topic.
func SendProduce(t *testing.T, conn net.Conn, topic string, body []byte) {
	t.Helper()
	SendKafka(t, conn, WithVersion(ProduceRequest(topic, body), 8))
}

// ReadProduced reads the response to a Produce request of version 8, and returns the result of its first partition.
func ReadProduced(t *testing.T, conn net.Conn) (offset int64, err error) {
	t.Helper()
	require.NoError(t, conn.SetReadDeadline(time.Now().Add(Patience)))
	var size uint32
	if err := binary.Read(conn, binary.BigEndian, &size); err != nil {
		return 0, err
	}
	frame := make([]byte, size)
	_, err = io.ReadFull(conn, frame)
	require.NoError(t, err)
	response := kmsg.ProduceResponse{Version: 8}
	require.NoError(t, response.ReadFrom(frame[4:]))
	p := response.Topics[0].Partitions[0]
	return p.BaseOffset, kerr.ErrorForCode(p.ErrorCode)
}

// IdleFetch returns a request that waits for the first record of the topic "default".
func IdleFetch(wait time.Duration) *kmsg.FetchRequest {
	return &kmsg.FetchRequest{Version: 4, MaxWaitMillis: int32(wait.Milliseconds()), MinBytes: 1,
		Topics: []kmsg.FetchRequestTopic{
			{Topic: "default", Partitions: []kmsg.FetchRequestTopicPartition{{}}},
		}}
}

// WideFetch creates a topic, and returns a request that waits for a record in any of its partitions.
func WideFetch(t *testing.T, c net.Conn, partitions int32) *kmsg.FetchRequest {
	create := &kmsg.CreateTopicsRequest{Topics: []kmsg.CreateTopicsRequestTopic{{
		Topic: "wide", NumPartitions: partitions, ReplicationFactor: -1,
	}}}
	require.Zero(t, AskKafka[*kmsg.CreateTopicsResponse](t, c, create).Topics[0].ErrorCode)
	topic := kmsg.FetchRequestTopic{Topic: "wide"}
	for p := range partitions {
		topic.Partitions = append(topic.Partitions,
			kmsg.FetchRequestTopicPartition{Partition: p, CurrentLeaderEpoch: -1})
	}
	return &kmsg.FetchRequest{
		Version: 11, MaxWaitMillis: math.MaxInt32, MinBytes: 1, Topics: []kmsg.FetchRequestTopic{topic},
	}
}

// EpochEndRequest returns a request for the end of an epoch in the first partition of a topic.
func EpochEndRequest(topic string, current, epoch int32) *kmsg.OffsetForLeaderEpochRequest {
	return &kmsg.OffsetForLeaderEpochRequest{Topics: []kmsg.OffsetForLeaderEpochRequestTopic{
		{
			Topic: topic,
			Partitions: []kmsg.OffsetForLeaderEpochRequestTopicPartition{
				{CurrentLeaderEpoch: current, LeaderEpoch: epoch},
			},
		},
	}}
}
