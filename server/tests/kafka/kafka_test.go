package kafka_test

import (
	"bytes"
	"context"
	"encoding/binary"
	"io"
	"reflect"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/internal/kafka"
	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/tests/harness"
)

// Kafka's clients and others share topics.
func TestKafka(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{})
	own := servertest.NewPeer(t, addr)
	for range 50 { // entries without tables
		own.Append("own")
	}
	at := time.Now().Truncate(time.Millisecond)
	c := servertest.KafkaClient(t, addr)
	var records []*kgo.Record
	for _, topic := range []string{"orders", "default"} {
		for range 10 {
			records = append(records, &kgo.Record{
				Topic:     topic,
				Key:       []byte("k"),
				Value:     []byte("v"),
				Timestamp: at,
				Headers:   []kgo.RecordHeader{{Key: "h", Value: []byte("x")}},
			})
		}
	}
	require.NoError(t, c.ProduceSync(t.Context(), records...).FirstErr())
	require.EqualValues(t, 59, records[19].Offset)

	r := servertest.KafkaClient(t, addr, kgo.ConsumePartitions(map[string]map[int32]kgo.Offset{
		"orders": {0: kgo.NewOffset().At(3)}, "default": {0: kgo.NewOffset().AtStart()},
	}))
	found := map[string][]*kgo.Record{}
	for len(found["orders"])+len(found["default"]) < 67 {
		f := r.PollFetches(t.Context())
		require.NoError(t, f.Err())
		f.EachRecord(func(r *kgo.Record) { found[r.Topic] = append(found[r.Topic], r) })
	}
	require.EqualValues(t, 3, found["orders"][0].Offset)
	for i, r := range found["default"] {
		require.EqualValues(t, i, r.Offset)
	}
	require.Equal(t, "own", string(found["default"][49].Value))
	last := found["default"][59]
	require.Equal(t, []string{"k", "v", "h", "x"},
		[]string{string(last.Key), string(last.Value), last.Headers[0].Key, string(last.Headers[0].Value)})
	require.Equal(t, at, last.Timestamp)
}

// A client may send a batch again together with a new one for another partition.
func TestKafkaRetries(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{})
	servertest.NewPeer(t, addr).Create("orders", 3)
	c := servertest.KafkaClient(t, addr)
	id, err := kmsg.NewPtrInitProducerIDRequest().RequestWith(t.Context(), c)
	require.NoError(t, err)
	require.NoError(t, kerr.ErrorForCode(id.ErrorCode))
	first := servertest.ProducedBy(t, id.ProducerID, 0)
	offsets, errs := servertest.ProduceResults(t, c, servertest.ProduceRequest("orders", first))
	require.Equal(t, []int64{0}, offsets)
	require.Equal(t, []error{nil}, errs)
	// A repeated batch, a new one, one after a gap, and one for a partition that does not exist.
	for range 2 {
		offsets, errs = servertest.ProduceResults(t, c,
			servertest.ProduceRequest("orders", first, first, servertest.ProducedBy(t, id.ProducerID, 7), first))
		require.Equal(t, []int64{0, 0}, offsets[:2])
		require.Equal(t, []error{nil, nil, kerr.OutOfOrderSequenceNumber, kerr.UnknownTopicOrPartition}, errs)
	}
}

func TestKafkaRefusals(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{})
	servertest.NewPeer(t, addr).Create("orders", 1)
	c := servertest.KafkaClient(t, addr)
	body := batch.Append(nil, []storage.Record{{Value: []byte("v")}}, 1)
	for _, refused := range []struct {
		change func(*kmsg.ProduceRequest)
		err    *kerr.Error
	}{
		{func(r *kmsg.ProduceRequest) { r.Topics[0].Partitions[0].Records[40] ^= 1 }, kerr.CorruptMessage},
		{func(r *kmsg.ProduceRequest) { r.Topics[0].Partitions[0].Records = nil }, kerr.InvalidRecord},
		{func(r *kmsg.ProduceRequest) { r.Topics[0].Partitions[0].Records[batch.FrameSize+1] |= 0x10 },
			kerr.TransactionalIDAuthorizationFailed},
		{func(r *kmsg.ProduceRequest) { r.Topics[0].Topic = "none" }, kerr.UnknownTopicOrPartition},
		{func(r *kmsg.ProduceRequest) { r.Topics[0].Partitions[0].Partition = -1 }, kerr.UnknownTopicOrPartition},
	} {
		r := servertest.ProduceRequest("orders", body)
		refused.change(r)
		_, errs := servertest.ProduceResults(t, c, r)
		require.Equal(t, []error{refused.err}, errs)
	}
	offsets, errs := servertest.ProduceResults(t, c, servertest.ProduceRequest("orders", body))
	require.Equal(t, []error{nil}, errs)
	require.Equal(t, []int64{0}, offsets)
}

// A client of a newer version learns which versions it can use.
func TestKafkaVersions(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{})
	c := servertest.Dial(t, addr)
	request := []byte{0, 0, 0, 10, 0, 18, 0, 99, 0, 0, 0, 7, 255, 255}
	_, err := c.Write(request)
	require.NoError(t, err)
	size := make([]byte, 4)
	_, err = io.ReadFull(c, size)
	require.NoError(t, err)
	response := make([]byte, binary.BigEndian.Uint32(size))
	_, err = io.ReadFull(c, response)
	require.NoError(t, err)
	require.True(t, bytes.HasPrefix(response, []byte{0, 0, 0, 7}))
	a := kmsg.NewPtrApiVersionsResponse()
	require.NoError(t, a.ReadFrom(response[4:]))
	require.Equal(t, kerr.UnsupportedVersion.Code, a.ErrorCode)
	require.Equal(t, []kmsg.ApiVersionsResponseApiKey{servertest.VersionsOf(new(kmsg.ApiVersionsRequest))}, a.ApiKeys)
}

// FuzzKafka sends bytes after the header of each type of request. The server must survive.
func FuzzKafka(f *testing.F) {
	addr, _, _ := servertest.Start(f, storage.Options{Sync: storage.SyncNever()})
	add := func(r kmsg.Request) {
		api := servertest.VersionsOf(r)
		for _, version := range []int16{api.MinVersion, api.MaxVersion} {
			var tags []byte // of the header
			if r.SetVersion(version); r.IsFlexible() {
				tags = []byte{0}
			}
			f.Add(uint8(r.Key()), uint8(version), r.AppendTo(tags))
		}
	}
	add(servertest.ProduceRequest("default", batch.Append(nil, []storage.Record{{Value: []byte("v")}}, 1)))
	for _, api := range kafka.Versions() {
		r := kmsg.RequestForKey(api.ApiKey)
		add(r)
		if api.ApiKey != int16(kmsg.DeleteTopics) { // the other requests need the topic
			populate(reflect.ValueOf(r))
			add(r)
		}
	}
	f.Fuzz(func(t *testing.T, key, version uint8, body []byte) {
		c := servertest.Dial(t, addr)
		request := binary.BigEndian.AppendUint32(nil, uint32(10+len(body)))
		request = append(request, 0, key, 0, version, 0, 0, 0, 7, 255, 255)
		_, err := c.Write(append(request, body...))
		require.NoError(t, err)
		require.NoError(t, c.CloseWrite())
		mayWait := key == uint8(kmsg.Fetch) || key == uint8(kmsg.JoinGroup)
		if mayWait {
			require.NoError(t, c.SetDeadline(time.Now().Add(20*time.Millisecond)))
		}
		if _, err = io.Copy(io.Discard, c); !mayWait {
			require.NoError(t, err)
		}
	})
}

// populate gives each list in a request an element, and sets each name to that of a topic.
func populate(v reflect.Value) {
	switch v.Kind() {
	case reflect.Pointer:
		populate(v.Elem())
	case reflect.String:
		v.SetString("default")
	case reflect.Slice:
		v.Set(reflect.MakeSlice(v.Type(), 1, 1))
		populate(v.Index(0))
	case reflect.Struct:
		for i := range v.NumField() {
			populate(v.Field(i))
		}
	}
}

// Clients combine batches of up to 100 MiB.
func TestKafkaLargeRequest(t *testing.T) {
	t.Parallel()
	addr, _, log := servertest.Start(t, storage.Options{Sync: storage.SyncNever()})
	servertest.NewPeer(t, addr).Create("orders", 120)
	c := servertest.KafkaClient(t, addr, kgo.RecordPartitioner(kgo.ManualPartitioner()),
		kgo.ProducerBatchMaxBytes(1_000_000),
		kgo.ProducerBatchCompression(kgo.NoCompression()))
	var records []*kgo.Record
	for i := range 120 {
		records = append(records, &kgo.Record{Partition: int32(i), Value: make([]byte, 300_000)})
	}
	require.NoError(t, c.ProduceSync(t.Context(), records...).FirstErr())
	require.Less(t, log.Metrics().LastIndex, uint64(90), "several batches share an entry")

	tooLarge := batch.Append(nil, []storage.Record{{Value: make([]byte, 11<<20)}}, 1)
	_, errs := servertest.ProduceResults(t, c, servertest.ProduceRequest("orders", tooLarge))
	require.Equal(t, []error{kerr.MessageTooLarge}, errs)
}

// A client that wants no responses learns from the end of the connection that its records were refused.
func TestKafkaRefusalWithoutResponse(t *testing.T) {
	t.Parallel()
	k := servertest.StartCluster(t, 3)
	led := k.Leader()
	led.Dial().Create("orders", 1)
	follower := k.Followers(led)[0]
	k.Eventually("the follower has the topic", func() error {
		system := follower.Instance().Broker.System()
		_, err := system.Topic("orders")
		return err
	})
	body := batch.Append(nil, []storage.Record{{Value: []byte("v")}}, 1)
	for _, topic := range []string{"orders", "none"} {
		c := servertest.Dial(t, follower.Address)
		r := servertest.ProduceRequest(topic, body)
		r.SetVersion(7)
		r.Acks = 0
		servertest.SendKafka(t, c, r)
		_, err := c.Read(make([]byte, 1))
		require.ErrorIs(t, err, io.EOF)
	}
}

// A batch that is longer than the client's limit comes alone, also after partitions without records.
func TestKafkaSmallLimit(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{})
	servertest.NewPeer(t, addr).Create("orders", 2)
	c := servertest.KafkaClient(t, addr, kgo.RecordPartitioner(kgo.ManualPartitioner()),
		kgo.ProducerBatchCompression(kgo.NoCompression()))
	require.NoError(t, c.ProduceSync(t.Context(), &kgo.Record{Partition: 1, Value: make([]byte, 5000)}).FirstErr())
	r := servertest.KafkaClient(t, addr, kgo.FetchMaxBytes(1000), kgo.FetchMaxPartitionBytes(1000),
		kgo.ConsumePartitions(map[string]map[int32]kgo.Offset{"orders": {0: kgo.NewOffset(), 1: kgo.NewOffset().AtStart()}}))
	require.Len(t, r.PollFetches(t.Context()).Records(), 1)
}

// The topic with the offsets of consumer groups belongs to the server. A monitor can ask for it, but no client changes
// it.
func TestKafkaInternalTopic(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{})
	c := servertest.KafkaClient(t, addr)
	m := kmsg.NewPtrMetadataRequest()
	m.AllowAutoTopicCreation = true
	for range 3 { // repeated names are answered once
		topic := kmsg.NewMetadataRequestTopic()
		topic.Topic = new(wire.OffsetsTopic)
		m.Topics = append(m.Topics, topic)
	}
	a, err := m.RequestWith(t.Context(), c)
	require.NoError(t, err)
	require.Len(t, a.Topics, 1)
	require.Zero(t, a.Topics[0].ErrorCode)
	require.True(t, a.Topics[0].IsInternal)
	_, errs := servertest.ProduceResults(t, c,
		servertest.ProduceRequest(wire.OffsetsTopic, batch.Append(nil, []storage.Record{{Value: []byte("v")}}, 1)))
	require.Equal(t, []error{kerr.InvalidTopicException}, errs)

	r := kmsg.NewPtrOffsetCommitRequest()
	r.Group, r.Generation = "\xff", -1
	topic, p := kmsg.NewOffsetCommitRequestTopic(), kmsg.NewOffsetCommitRequestTopicPartition()
	topic.Topic, topic.Partitions = "default", append(topic.Partitions, p)
	r.Topics = append(r.Topics, topic)
	committed, err := r.RequestWith(t.Context(), c)
	require.NoError(t, err)
	require.Equal(t, kerr.InvalidGroupID.Code, committed.Topics[0].Partitions[0].ErrorCode,
		"metrics could not show the name")
}

// Requests are answered in order, however the network splits them, also around a fetch that waits.
func TestKafkaSplitRequests(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{})
	var stream []byte
	const requests = 12
	for i := range int32(requests) {
		r := []kmsg.Request{
			servertest.IdleFetch(time.Millisecond),
			&kmsg.ApiVersionsRequest{},
			&kmsg.OffsetCommitRequest{Version: 7, Group: strings.Repeat("g", 20*int(i)), Generation: -1, Topics: []kmsg.OffsetCommitRequestTopic{
				{Topic: "default", Partitions: []kmsg.OffsetCommitRequestTopicPartition{{}}},
			}},
		}[i%3]
		stream = append(stream, new(kmsg.RequestFormatter).AppendRequest(nil, r, i)...)
	}
	for _, chunk := range []int{1, 3, 128 - 1, 128 + 1, len(stream)} {
		c := servertest.Dial(t, addr)
		for b := range slices.Chunk(stream, chunk) {
			_, err := c.Write(b)
			require.NoError(t, err)
		}
		for i := range requests {
			var header struct{ Size, Correlation int32 }
			require.NoError(t, binary.Read(c, binary.BigEndian, &header))
			require.EqualValues(t, i, header.Correlation)
			_, err := io.CopyN(io.Discard, c, int64(header.Size-4))
			require.NoError(t, err)
		}
	}
}

// A consumer that keeps asking does not keep the server from stopping.
func TestKafkaShutdownWhilePolling(t *testing.T) {
	t.Parallel()
	l := harness.Listen(t).(server.Listener)
	m := servertest.StartSingle(t, l, t.TempDir(), storage.Options{})
	c := servertest.Dial(t, l.Addr().String())
	requests := bytes.Repeat(new(kmsg.RequestFormatter).AppendRequest(nil, servertest.IdleFetch(time.Millisecond), 1),
		100)
	var client sync.WaitGroup
	defer client.Wait()
	defer c.Close()
	client.Go(func() {
		for err := error(nil); err == nil; {
			_, err = c.Write(requests)
		}
	})
	_, err := c.Read(make([]byte, 1))
	require.NoError(t, err)
	client.Go(func() { _, _ = io.Copy(io.Discard, c) })
	ctx, cancel := context.WithTimeout(t.Context(), servertest.Patience)
	defer cancel()
	require.NoError(t, m.Stop(ctx))
	require.NoError(t, ctx.Err(), "Stop had to close the connection")
}
