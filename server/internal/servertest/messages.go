package servertest

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// Message is a request.
type Message interface{ AppendTo([]byte) []byte }

// FrameOf is a message that is already encoded.
type FrameOf []byte

// AppendTo implements [Message].
func (f FrameOf) AppendTo(dst []byte) []byte { return append(dst, f...) }

// CallOf returns the request for an operation.
func CallOf[A, R any](op api.Op[A, R], argument A) wire.CallRequest {
	m, err := op.Request(argument)
	if err != nil {
		panic(err)
	}
	return m
}

// TrimOf returns a request to remove the records of a partition before an offset.
func TrimOf(topic string, partition int32, before uint64) Message {
	return CallOf(api.TrimPartition,
		api.Trim{TopicName: api.TopicName{Topic: topic}, Partition: partition, Before: before})
}

// PeerHelloTo returns the first message of node 9 to another node.
func PeerHelloTo(node uint16) wire.PeerHello {
	return wire.PeerHello{Version: wire.PeerVersion, From: 9, To: node, Nonce: make([]byte, wire.MaxNonce)}
}

// SingleRecord is a request to append a record to a partition.
type SingleRecord struct {
	Partition uint32
	Value     string
}

// AppendTo implements [Message].
func (m SingleRecord) AppendTo(dst []byte) []byte {
	dst, _ = wire.PartitionAppendRequest{Partition: m.Partition, Value: []byte(m.Value)}.AppendTo(dst)
	return dst
}

// OneBatch is a request to append one batch.
type OneBatch struct {
	wire.AppendBatch
}

// AppendTo appends the encoded request to dst.
func (m OneBatch) AppendTo(dst []byte) ([]byte, error) {
	return wire.BatchAppendRequest{Batches: []wire.AppendBatch{m.AppendBatch}}.AppendTo(dst)
}

// To returns the batch for another partition.
func (m OneBatch) To(partition uint32) OneBatch {
	m.Partition = partition
	return m
}

// Encoded returns a request to append a batch with these values.
func Encoded(codec batch.Codec, values ...string) OneBatch {
	records := make([]storage.Record, len(values))
	for i, v := range values {
		records[i].Value = []byte(v)
	}
	body, err := batch.AppendCompressed(nil, records, 1000, codec)
	if err != nil {
		panic(err)
	}
	return OneBatch{AppendBatch: wire.AppendBatch{Checksum: batch.Checksum(body), Body: body}}
}

// Produced returns a batch from a producer.
func Produced(id int64, epoch int16, sequence int32, values ...string) OneBatch {
	m := Encoded(batch.CodecNone, values...)
	if err := batch.SetProducer(m.Body, id, epoch, sequence); err != nil {
		panic(err)
	}
	m.Checksum = batch.Checksum(m.Body)
	return m
}

// Receipt is the response to a OneBatch.
type Receipt struct {
	wire.AppendedBatch
	Term   uint64
	Copies uint32
}

// ParseReceipt is like wire.Parse[wire.BatchAppendResponse], for one batch.
func ParseReceipt(payload []byte) (Receipt, error) {
	m, err := wire.Parse[wire.BatchAppendResponse](payload)
	if err != nil || len(m.Batches) != 1 {
		return Receipt{}, fmt.Errorf("receipt with a batch count of %d: %w", len(m.Batches), err)
	}
	return Receipt{m.Batches[0], m.Term, m.Copies}, nil
}

// FetchOne is a request to fetch records of one partition.
type FetchOne struct {
	Partition                      uint32
	Offset                         uint64
	MaxBytes, MinBytes, WaitMillis uint32
}

// AppendTo implements [Message].
func (m FetchOne) AppendTo(dst []byte) []byte {
	return wire.FetchRequest{
		MaxBytes: m.MaxBytes, MinBytes: m.MinBytes, WaitMillis: m.WaitMillis,
		Partitions: []wire.FetchPartition{{Partition: m.Partition, Offset: m.Offset}},
	}.AppendTo(dst)
}

// ValuesOf returns the values of a fetched partition, starting at offset.
func ValuesOf(t testing.TB, a wire.FetchedPartition, offset uint64) (values []string) {
	t.Helper()
	require.Nil(t, a.Error)
	add := func(records *batch.Reader, err error) {
		require.NoError(t, err)
		for rec := (storage.Record{}); ; {
			ok, err := records.Next(&rec)
			require.NoError(t, err)
			if !ok {
				return
			}
			if rec.Offset >= offset {
				values = append(values, string(rec.Value))
			}
		}
	}
	for rest := a.Data; len(rest) > 0; {
		position, after, err := wire.ParseBatchPosition(rest)
		require.NoError(t, err)
		if a.Partition == wire.WholeLog {
			rest = after
		}
		f, after, err := batch.ParseFrame(rest)
		require.NoError(t, err)
		require.Equal(t, f.Checksum, batch.Checksum(f.Body))
		if a.Partition == wire.WholeLog {
			f.Offset = position.GlobalOffset
		}
		records, err := batch.Open(f.Body, f.Offset, storage.MaxDecompressedBytes)
		add(&records, err)
		rest = after
	}
	return values
}
