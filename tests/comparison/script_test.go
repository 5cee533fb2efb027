package comparison

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"math/rand/v2"
	"net"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/tests/harness"
)

// script is one run of a script: against one server, with one version of its request. Only one goroutine may use it.
type script struct {
	*client // the first connection
	t       *testing.T
	target  *target
	version int16

	versions map[kmsg.Key]int16 // see use
	labels   labels
	cases    []testCase
}

func newScript(t *testing.T, to *target, key kmsg.Key, version int16) *script {
	s := &script{t: t, target: to, version: version, versions: map[kmsg.Key]int16{key: version}}
	s.labels = newLabels(fmt.Sprintf("zz%08x-", rand.Uint32()), to.epoch)
	s.client = s.dial("client")
	return s
}

// name returns a name that no other script uses. Recordings show it without the prefix, which has 11 bytes.
func (s *script) name(name string) string { return s.labels.prefix + name }

// use sets the version of further requests with a key.
func (s *script) use(key kmsg.Key, version int16) { s.versions[key] = version }

// expect adds a response, or any other struct, to the cases that are compared.
func (s *script) expect(name string, response any) { s.add(name, s.labels.describe(response)) }

func (s *script) add(name string, a flatResponse) {
	require.False(s.t, slices.ContainsFunc(s.cases, func(c testCase) bool { return c.name == name }),
		"two cases are called %q", name)
	s.cases = append(s.cases, testCase{name, a})
}

// until waits until try returns the error code 0. Kafka applies many changes only after its response.
func (s *script) until(what string, try func() int16) {
	s.t.Helper()
	harness.Eventually(s.t, what, func() error { return kerr.ErrorForCode(try()) })
}

// client is a connection. After the server has closed it, the next request opens another one.
type client struct {
	script *script
	id     string        // the client id in each request
	auth   func(*client) // unless it is nil, it is called for each new connection
	conn   net.Conn
}

// dial returns a further client with this client id.
func (s *script) dial(id string) *client {
	c := &client{script: s, id: id, auth: s.target.auth}
	s.t.Cleanup(c.close)
	return c
}

func (c *client) close() {
	if c.conn != nil {
		_ = c.conn.Close()
		c.conn = nil
	}
}

// ask sends a request, and makes its response a case.
func (c *client) ask(name string, r kmsg.Request) kmsg.Response { return c.start(r).expect(name) }

// send sends a request, and returns its response without comparing it. The server must respond.
func (c *client) send(r kmsg.Request) kmsg.Response {
	c.script.t.Helper()
	return c.start(r).wait()
}

// pending is a request whose response was not read yet. Responses on one connection must be read in order.
type pending struct {
	client  *client
	request kmsg.Request
}

// start sends a request, and does not wait.
func (c *client) start(r kmsg.Request) pending {
	version, set := c.script.versions[kmsg.Key(r.Key())]
	if !set {
		version = c.script.target.versions[kmsg.Key(r.Key())][1]
	}
	r.SetVersion(version)
	c.write(kmsg.NewRequestFormatter(kmsg.FormatterClientID(c.id)).AppendRequest(nil, r, 1))
	return pending{c, r}
}

// write sends bytes.
func (c *client) write(b []byte) {
	if c.conn == nil {
		var err error
		c.conn, err = net.Dial("tcp", c.script.target.address)
		require.NoError(c.script.t, err)
		if c.auth != nil {
			c.auth(c)
		}
	}
	require.NoError(c.script.t, c.conn.SetDeadline(time.Now().Add(harness.Timeout)))
	_, _ = c.conn.Write(b) // if the server has closed the connection, the next read fails
}

// read returns the next frame without its length, or nil if the server has closed the connection.
func (c *client) read() (frame []byte) {
	var size uint32
	err := binary.Read(c.conn, binary.BigEndian, &size)
	if err == nil {
		frame = make([]byte, size)
		_, err = io.ReadFull(c.conn, frame)
	}
	require.False(c.script.t, errors.Is(err, os.ErrDeadlineExceeded), "no response after %d cases", len(c.script.cases))
	if err != nil {
		c.close()
		return nil
	}
	return frame
}

// receive returns the response. problem says why it is empty, or is not what a server must send.
func (p pending) receive() (a kmsg.Response, problem string) {
	a, body := p.request.ResponseKind(), p.client.read()
	if body == nil {
		return a, "closed"
	}
	if body = body[4:]; a.IsFlexible() && a.Key() != int16(kmsg.ApiVersions) {
		body = body[1:]
	}
	if a.ReadFrom(body) != nil {
		return p.request.ResponseKind(), "malformed"
	}
	if !bytes.Equal(a.AppendTo(nil), body) { // for example, a null where the protocol allows none
		return a, "unusual"
	}
	return a, ""
}

// wait returns the response without comparing it. The server must respond.
func (p pending) wait() kmsg.Response {
	s := p.client.script
	s.t.Helper()
	a, problem := p.receive()
	require.Contains(s.t, []string{"", "unusual"}, problem, "%s after %d cases", kmsg.NameForKey(a.Key()), len(s.cases))
	s.labels.describe(a) // so that ids get their labels in the order of the script
	return a
}

// expect makes the response a case. If the server has closed the connection, it returns an empty response.
func (p pending) expect(name string) kmsg.Response {
	s := p.client.script
	a, problem := p.receive()
	described := s.labels.describe(a)
	if problem == "closed" || problem == "malformed" {
		described = flatResponse{root: {}}
	}
	if problem != "" {
		described[root]["Connection"] = problem
	}
	s.add(name, described)
	return a
}

// changed returns a request after a change.
func changed[R any](r *R, change func(*R)) *R {
	change(r)
	return r
}

// topic is a topic of a script.
type topic struct {
	name string
	id   [16]byte
}

// missing returns a topic that does not exist.
func (s *script) missing() topic { return topic{s.name("missing"), [16]byte{1, 2, 3}} }

// with calls f while requests with a key have the newest version, or another one that both servers have.
func (s *script) with(key kmsg.Key, version int16, f func()) {
	before, set := s.versions[key]
	s.use(key, min(version, s.target.versions[key][1]))
	f()
	if delete(s.versions, key); set {
		s.use(key, before)
	}
}

// topic creates a topic with settings such as "cleanup.policy=compact", and waits until it is ready.
func (s *script) topic(name string, partitions int32, settings ...string) topic {
	s.t.Helper()
	in := kmsg.CreateTopicsRequestTopic{Topic: s.name(name), NumPartitions: partitions, ReplicationFactor: 1}
	for _, setting := range settings {
		name, value, _ := strings.Cut(setting, "=")
		in.Configs = append(in.Configs, kmsg.CreateTopicsRequestTopicConfig{Name: name, Value: &value})
	}
	var created topic
	s.with(kmsg.CreateTopics, 7, func() {
		r := &kmsg.CreateTopicsRequest{Topics: []kmsg.CreateTopicsRequestTopic{in}, TimeoutMillis: 60_000}
		out := s.send(r).(*kmsg.CreateTopicsResponse).Topics[0]
		require.NoError(s.t, kerr.ErrorForCode(out.ErrorCode), "create topic %s", name)
		created = topic{in.Topic, out.TopicID}
	})
	for p := range partitions {
		s.until("a leader of "+name, func() int16 { return s.probe(created, p) })
	}
	return created
}

// deleteTopic deletes a topic, and waits until it is gone.
func (s *script) deleteTopic(t topic) {
	s.t.Helper()
	s.with(kmsg.DeleteTopics, 4, func() {
		out := s.send(&kmsg.DeleteTopicsRequest{TopicNames: []string{t.name}, TimeoutMillis: 60_000}).(*kmsg.DeleteTopicsResponse)
		require.NoError(s.t, kerr.ErrorForCode(out.Topics[0].ErrorCode))
	})
	harness.Eventually(s.t, "the end of "+t.name, func() error {
		if code := s.probe(t, 0); code != kerr.UnknownTopicOrPartition.Code {
			return fmt.Errorf("ListOffsets has the error code %d", code)
		}
		return nil
	})
}

// probe returns the error code of a request for the end of a partition.
func (s *script) probe(t topic, partition int32) (code int16) {
	s.with(kmsg.ListOffsets, 1, func() {
		r := &kmsg.ListOffsetsRequest{ReplicaID: -1, Topics: []kmsg.ListOffsetsRequestTopic{
			{Topic: t.name, Partitions: []kmsg.ListOffsetsRequestTopicPartition{{Partition: partition, Timestamp: -1}}},
		}}
		code = s.send(r).(*kmsg.ListOffsetsResponse).Topics[0].Partitions[0].ErrorCode
	})
	return code
}

// produce appends one batch with these values, whose keys are the same.
func (s *script) produce(t topic, partition int32, values ...string) {
	s.t.Helper()
	s.produceBatch(t, partition, newBatch(values...))
}

// produceBatch appends a batch.
func (s *script) produceBatch(t topic, partition int32, b kmsg.RecordBatch) {
	s.t.Helper()
	s.with(kmsg.Produce, 9, func() {
		out := s.send(produceRequest(t, partition, encodeBatch(b))).(*kmsg.ProduceResponse)
		require.NoError(s.t, kerr.ErrorForCode(out.Topics[0].Partitions[0].ErrorCode))
	})
}

func produceRequest(t topic, partition int32, records []byte) *kmsg.ProduceRequest {
	return &kmsg.ProduceRequest{Acks: -1, TimeoutMillis: 60_000, Topics: []kmsg.ProduceRequestTopic{
		{
			Topic:      t.name,
			TopicID:    t.id,
			Partitions: []kmsg.ProduceRequestTopicPartition{{Partition: partition, Records: records}},
		},
	}}
}

// firstTimestamp is the timestamp of the first record in each batch of newBatch. Each further record is 1 ms later.
const firstTimestamp = 1_700_000_000_000

// newBatch returns a batch with these values, whose keys are the same.
func newBatch(values ...string) kmsg.RecordBatch {
	records := make([]kmsg.Record, len(values))
	for i, v := range values {
		records[i] = kmsg.Record{OffsetDelta: int32(i), TimestampDelta64: int64(i), Key: []byte(v), Value: []byte(v)}
	}
	return batchOf(records...)
}

// batchOf returns a batch with these records, and sets their lengths.
func batchOf(records ...kmsg.Record) kmsg.RecordBatch {
	n := int32(len(records))
	b := kmsg.RecordBatch{
		PartitionLeaderEpoch: -1, Magic: 2, LastOffsetDelta: n - 1, FirstTimestamp: firstTimestamp, MaxTimestamp: firstTimestamp,
		ProducerID: -1, ProducerEpoch: -1, FirstSequence: -1, NumRecords: n,
	}
	for _, r := range records {
		r.Length = 0
		r.Length = int32(len(r.AppendTo(nil)) - 1)
		b.Records, b.MaxTimestamp = r.AppendTo(b.Records), max(b.MaxTimestamp, firstTimestamp+r.TimestampDelta64)
	}
	return b
}

// encodeBatch encodes a batch with the right length and checksum.
func encodeBatch(b kmsg.RecordBatch) []byte {
	const beforeEpoch, beforeAttributes = 12, 21
	encoded := b.AppendTo(nil)
	b.Length, b.CRC = int32(len(encoded)-beforeEpoch), int32(crc32.Checksum(encoded[beforeAttributes:], crc32.MakeTable(crc32.Castagnoli)))
	return b.AppendTo(nil)
}
