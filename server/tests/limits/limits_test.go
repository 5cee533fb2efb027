package server

import (
	"encoding/binary"
	"fmt"
	"io"
	"log/slog"
	"math"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/tests/harness"
)

// reached returns how often the status says that a limit was reached.
func (s *instance) reached(name string) uint64 {
	all := s.member.Status().Limits
	return all[slices.IndexFunc(all, func(l api.LimitStatus) bool { return l.Name == name })].Count
}

// A flexible version can have a longer string than any response can repeat.
func TestKafkaLongestString(t *testing.T) {
	t.Parallel()
	addr, s, _ := start(t, storage.Options{})
	body := binary.AppendUvarint([]byte{0, byte(kmsg.DeleteGroups), 0, 2, 0, 0, 0, 1, 255, 255, 0, 2}, math.MaxInt16+2)
	body = append(append(body, make([]byte, math.MaxInt16+1)...), 0)
	c := dial(t, addr)
	_, err := c.Write(append(binary.BigEndian.AppendUint32(nil, uint32(len(body))), body...))
	require.NoError(t, err)
	response, err := io.ReadAll(c)
	require.NoError(t, err)
	require.Empty(t, response)
	require.Zero(t, s.reached("panic"))
}

func createTopic(t *testing.T, c net.Conn, name string, settings ...string) kmsg.CreateTopicsResponseTopic {
	topic := kmsg.CreateTopicsRequestTopic{Topic: name, NumPartitions: 2, ReplicationFactor: -1}
	for pair := range slices.Chunk(settings, 2) {
		topic.Configs = append(topic.Configs, kmsg.CreateTopicsRequestTopicConfig{Name: pair[0], Value: &pair[1]})
	}
	return askKafka[*kmsg.CreateTopicsResponse](t, c, &kmsg.CreateTopicsRequest{Topics: []kmsg.CreateTopicsRequestTopic{topic}}).Topics[0]
}

// Java's client needs the settings in the response, and Kafka Streams sets the size of segments.
func TestKafkaCreateTopicsResponse(t *testing.T) {
	t.Parallel()
	addr, _, _ := start(t, storage.Options{})
	c := dial(t, addr)
	a := createTopic(t, c, "t", "segment.bytes", "52428800", "retention.ms", "5000")
	require.NoError(t, kerr.ErrorForCode(a.ErrorCode))
	settings := map[string]string{}
	for _, s := range a.Configs {
		settings[s.Name] = fmt.Sprint(*s.Value, " from ", s.Source)
	}
	require.Equal(t, "5000 from 1", settings["retention.ms"])
	require.Equal(t, "delete from 5", settings["cleanup.policy"])
	require.Equal(t, kerr.InvalidConfig.Code, createTopic(t, c, "u", "segment.bytes", "x").ErrorCode)
}

// An error that repeats a long value has a short message, on the leader and through a follower.
func TestKafkaLongValues(t *testing.T) {
	t.Parallel()
	k := startCluster(t, 3)
	k.whole(0)
	long := strings.Repeat("\xff", math.MaxInt16)
	for _, n := range k.nodes {
		c := dial(t, n.addr)
		for _, settings := range [][]string{
			{"compression.type", long}, {"min.insync.replicas", long}, {"retention.ms", long}, {long, "1"},
		} {
			a := createTopic(t, c, "t", settings...)
			require.Equal(t, kerr.InvalidConfig.Code, a.ErrorCode)
			require.LessOrEqual(t, len(*a.ErrorMessage), errcode.MaxMessage)
		}
		a := createTopic(t, c, long)
		require.Equal(t, kerr.InvalidTopicException.Code, a.ErrorCode)
		require.LessOrEqual(t, len(*a.ErrorMessage), errcode.MaxMessage)
	}
}

// commitRange returns a commit of the partitions from first on of the topic "mine".
func commitRange(group string, first, count, metadata int) *kmsg.OffsetCommitRequest {
	topic := kmsg.OffsetCommitRequestTopic{Topic: "mine"}
	for i := range count {
		topic.Partitions = append(topic.Partitions, kmsg.OffsetCommitRequestTopicPartition{
			Partition: int32(first + i), Metadata: new(strings.Repeat("m", metadata)),
		})
	}
	return &kmsg.OffsetCommitRequest{Group: group, Generation: -1, Topics: []kmsg.OffsetCommitRequestTopic{topic}}
}

// A commit that no entry can hold is refused. A group with more offsets than one entry can hold can be deleted.
func TestKafkaLargeCommit(t *testing.T) {
	// Not parallel: on a busy machine, its load would delay the heartbeats of all clusters in this process.
	k := startCluster(t, 3)
	k.whole(0)
	led, group := k.leader(), strings.Repeat("g", 1024)
	led.dial().create("mine", 10_000)
	c := dial(t, led.addr)
	commit := func(first, count int) error {
		return kerr.ErrorForCode(askKafka[*kmsg.OffsetCommitResponse](t, c, commitRange(group, first, count, 100)).Topics[0].Partitions[0].ErrorCode)
	}
	require.Equal(t, kerr.InvalidCommitOffsetSize, commit(0, 10_000))
	led.dial().append("appends continue")
	require.NoError(t, commit(0, 5000))
	require.NoError(t, commit(5000, 5000))
	deleted := askKafka[*kmsg.DeleteGroupsResponse](t, c, &kmsg.DeleteGroupsRequest{Groups: []string{group}})
	require.NoError(t, kerr.ErrorForCode(deleted.Groups[0].ErrorCode))
	require.Zero(t, led.current.offsetBytes())
	led.dial().append("appends continue")
}

// One user cannot take the memory for all offsets, also not on the next leader. Its consumers can still commit.
func TestKafkaOffsetQuota(t *testing.T) {
	t.Parallel()
	c := startSecure(t, 3, false, func(s *broker.Options) { s.Limits.Plan.Offsets = 1 << 20 })
	commit := func(user, group string) error {
		a, err := commitRange(group, 0, 1, 4000).RequestWith(t.Context(), c.kafka(user))
		require.NoError(t, err)
		return kerr.ErrorForCode(a.Topics[0].Partitions[0].ErrorCode)
	}
	flood, groups := c.kafka("reader"), 0
	for ; groups < 1000; groups++ {
		a, err := commitRange(fmt.Sprint("g", groups), 0, 1, 4000).RequestWith(t.Context(), flood)
		require.NoError(t, err)
		if a.Topics[0].Partitions[0].ErrorCode != 0 {
			break
		}
	}
	require.InDelta(t, 86, groups, 1, "three quarters of the limit")
	used := c.led.current.offsetBytes()
	c.led.stop()
	c.led = c.leader()
	c.eventually("a commit to a known group", func() error { return commit("reader", "g0") })
	require.Equal(t, used, c.led.current.offsetBytes())
	require.Equal(t, kerr.InvalidCommitOffsetSize, commit("reader", "new"))
	require.NoError(t, commit("root", "new"))
	require.EqualValues(t, 1, c.led.current.reached("offset_memory"))
}

// One user cannot take all connections.
func TestConnectionsOfOneUser(t *testing.T) {
	t.Parallel()
	c := startSecure(t, 1, false, func(s *broker.Options) {
		s.Limits.UserConnections = limit.NewQuota(20, &s.Limits.Reached.Connections)
	})
	var last net.Conn
	for i := 0; ; i++ {
		conn := dial(t, c.led.addr)
		if err := wire.Authenticate(conn, "reader", passwordOf("reader")); err != nil {
			require.ErrorContains(t, err, "--max-connections")
			break
		}
		last = conn
		require.Less(t, i, 15)
	}
	c.awaitWarning(c.led, "appends are refused (the server has just refused new connections)")
	connect(t, c.led.addr, client.Options{User: "writer", Password: passwordOf("writer")})
	require.NoError(t, last.Close())
	c.eventually("the connection no longer counts", func() error {
		if taken := c.led.current.broker.Limits.UserConnections.Taken(); taken > 15 {
			return fmt.Errorf("%d connections", taken)
		}
		return nil
	})
}

// The default of the connections follows from the memory, from TLS, and from the limit on open files.
func TestDefaultConnections(t *testing.T) {
	t.Parallel()
	small := startCluster(t, 1, func(o *MemberOptions) { o.Server.MaxMemory = 128 << 20 })
	require.Equal(t, 5000, small.nodes[0].Status().MaxConnections)
	require.EqualValues(t, min(20_000, maxFiles()-500), startSecure(t, 1, false).led.Status().MaxConnections)
	require.Equal(t, 5000, startSecure(t, 1, true).led.Status().MaxConnections)
}

// A length costs no memory until the bytes arrive, so it delays no other client.
func TestAnnouncedLengthsAreFree(t *testing.T) {
	t.Parallel()
	addr, s, _ := start(t, storage.Options{})
	for _, length := range []uint32{100 << 20, 100 << 20, 56 << 20} {
		c := dial(t, addr)
		askKafka[*kmsg.DescribeClusterResponse](t, c, &kmsg.DescribeClusterRequest{})
		_, err := c.Write(append(binary.BigEndian.AppendUint32(nil, length), make([]byte, 100)...))
		require.NoError(t, err)
		_, err = dial(t, addr).Write(large(wire.MaxRecord)[:100])
		require.NoError(t, err)
	}
	newPeer(t, addr).append(strings.Repeat("v", 100_000))
	s.awaitMemory(t, 0, 0)
	require.Zero(t, s.reached("request_memory"))
}

// Clients that stop in the middle of large requests lose their memory when another request needs it.
func TestStalledRequestsAreEvicted(t *testing.T) {
	t.Parallel()
	addr, s, _ := start(t, storage.Options{}, func(s *broker.Options) {
		s.Limits.Requests, s.Limits.Timeouts.Frame = limit.NewBudget(8<<20, minRequestMemory), time.Hour
	})
	stalled, frame := dial(t, addr), large(wire.MaxRecord)
	_, err := stalled.Write(frame[:len(frame)-1])
	require.NoError(t, err)
	s.awaitMemory(t, wire.MaxRecord, 2*wire.MaxRecord)
	newPeer(t, addr).append(strings.Repeat("v", 100_000))
	require.Zero(t, s.reached("request_memory"), "a small request does not wait")
	newPeer(t, addr).append(strings.Repeat("v", wire.MaxRecord))
	require.EqualValues(t, 1, s.reached("slow_request"))
	_, _ = io.ReadAll(stalled) // the end may come as a reset
	s.awaitMemory(t, 0, 0)
}

// wideFetch creates a topic, and returns a request that waits for a record in any of its partitions.
func wideFetch(t *testing.T, c net.Conn, partitions int32) *kmsg.FetchRequest {
	create := &kmsg.CreateTopicsRequest{Topics: []kmsg.CreateTopicsRequestTopic{{
		Topic: "wide", NumPartitions: partitions, ReplicationFactor: -1,
	}}}
	require.Zero(t, askKafka[*kmsg.CreateTopicsResponse](t, c, create).Topics[0].ErrorCode)
	topic := kmsg.FetchRequestTopic{Topic: "wide"}
	for p := range partitions {
		topic.Partitions = append(topic.Partitions,
			kmsg.FetchRequestTopicPartition{Partition: p, CurrentLeaderEpoch: -1})
	}
	return &kmsg.FetchRequest{
		Version: 11, MaxWaitMillis: math.MaxInt32, MinBytes: 1, Topics: []kmsg.FetchRequestTopic{topic},
	}
}

// Requests that wait hold little memory, and end when their connections close.
func TestWaitsEndWithTheirConnections(t *testing.T) {
	t.Parallel()
	addr, s, _ := start(t, storage.Options{})
	join := func(member string) *kmsg.JoinGroupRequest {
		return &kmsg.JoinGroupRequest{
			Group: "g", InstanceID: &member, SessionTimeoutMillis: 1_000_000, RebalanceTimeoutMillis: math.MaxInt32, ProtocolType: "consumer",
			Protocols: []kmsg.JoinGroupRequestProtocol{{Name: "p", Metadata: make([]byte, 1<<20)}},
		}
	}
	first, joining, fetching := dial(t, addr), dial(t, addr), dial(t, addr)
	require.Zero(t, askKafka[*kmsg.JoinGroupResponse](t, first, join("first")).ErrorCode)
	second := join("second")
	second.Version = 5
	sendKafka(t, joining, second)
	require.Eventually(t, func() bool { return s.memberBytes() > 4<<20 }, patience, time.Millisecond)
	s.awaitMemory(t, 0, 0)
	sendKafka(t, fetching, wideFetch(t, fetching, 10_000))
	s.awaitMemory(t, 10_000*120, 10_000*130)
	for _, c := range []net.Conn{first, joining, fetching} {
		require.NoError(t, c.Close())
	}
	require.Eventually(t, func() bool { return s.conns.Stats().Connections == 0 }, patience, time.Millisecond)
	s.awaitMemory(t, 0, 0)
}

// Only a request that more memory would help counts as too large.
func TestKafkaRequestLengths(t *testing.T) {
	t.Parallel()
	addr, s, _ := start(t, storage.Options{})
	for want, length := range []uint32{9, 100<<20 + 1} {
		c := dial(t, addr)
		askKafka[*kmsg.MetadataResponse](t, c, &kmsg.MetadataRequest{})
		require.NoError(t, binary.Write(c, binary.BigEndian, length))
		_, err := io.ReadAll(c)
		require.NoError(t, err)
		require.EqualValues(t, want, s.reached("request_size"))
	}
}

// Each reader pays for the batch that it decompresses, in entries with a table and without.
func TestReadsPayForDecompression(t *testing.T) {
	t.Parallel()
	addr, s, _ := start(t, storage.Options{}, func(s *broker.Options) {
		s.Limits.Requests = limit.NewBudget(1<<20, 1<<20)
	})
	p := newPeer(t, addr)
	body, err := batch.AppendCompressed(nil, []storage.Record{{Timestamp: 1}, {Timestamp: 5, Value: make([]byte, 2<<20)}}, 1, batch.CodecZstd)
	require.NoError(t, err)
	_, errs := responses(t, kafkaClient(t, addr), produceRequest("default", body))
	require.Equal(t, []error{kerr.MessageTooLarge}, errs)
	for _, partition := range []uint32{0, p.create("t", 1)[0]} {
		a := core.NewAppend([]core.Batch{{Partition: partition, Checksum: batch.Checksum(body)}}, body)
		require.NoError(t, s.node.Append(t.Context(), &a))
		p.send(wire.PartitionReadRequest{Partition: partition})
		require.Contains(t, p.refused(wire.CodeSerialization), "--max-memory")
		p.send(wire.OffsetForTimeRequest{Partition: partition, Timestamp: 3})
		require.Contains(t, p.refused(wire.CodeSerialization), "--max-memory")
	}
	require.EqualValues(t, 5, s.reached("request_size"))
	require.Zero(t, s.log.Metrics().Corruptions, "a refusal is no damage")
}

// A list of all topics is never too large.
func TestMetadataOfMostTopics(t *testing.T) {
	t.Parallel()
	addr, _, _ := start(t, storage.Options{}, func(s *broker.Options) {
		s.Limits.Requests, s.Limits.Plan.Request = limit.NewBudget(1<<20, 1<<20), 1<<20
	})
	newPeer(t, addr).create("wide", 10_000)
	require.Len(t, askKafka[*kmsg.MetadataResponse](t, dial(t, addr), &kmsg.MetadataRequest{}).Topics[1].Partitions, 10_000)
}

// A reader needs 24 times the bytes of an empty header.
func TestTooManyHeaders(t *testing.T) {
	t.Parallel()
	addr, _, _ := start(t, storage.Options{})
	for count, want := range map[int]error{batch.MaxHeaders: nil, batch.MaxHeaders + 1: kerr.InvalidRecord} {
		body := batch.Append(nil, []storage.Record{{Headers: slices.Repeat([]batch.RecordHeader{{Key: []byte{}}}, count)}}, 1)
		_, errs := responses(t, kafkaClient(t, addr), produceRequest("default", body))
		require.Equal(t, []error{want}, errs)
	}
}

// A panic in a request ends its connection, also in HTTP. The server continues. Package kafka has the test for its
// protocol.
func TestPanicEndsOneConnection(t *testing.T) {
	t.Parallel()
	var log harness.Output
	var broken atomic.Bool
	addr, s, _ := start(t, storage.Options{Logger: slog.New(slog.NewTextHandler(&log, nil))}, func(s *broker.Options) {
		describe := s.Describe
		s.Describe = func(st *api.Status) {
			if broken.Load() {
				panic("planted")
			}
			describe(st)
		}
	})
	broken.Store(true)
	own, other := newPeer(t, addr), newPeer(t, addr)
	own.send(callOf(api.GetStatus, api.None{}))
	rest, err := io.ReadAll(own.c)
	require.NoError(t, err)
	require.Empty(t, rest)
	_, err = (&http.Client{Transport: &http.Transport{DisableKeepAlives: true}}).Get("http://" + addr + "/status")
	require.Error(t, err)
	broken.Store(false)
	other.append("the server continues")
	require.EqualValues(t, 2, s.reached("panic"))
	require.Equal(t, 2, strings.Count(log.String(), "panic=planted"))
}

// Users that take all partitions do not keep others from committing offsets.
func TestCommitWithoutFreePartitions(t *testing.T) {
	t.Parallel()
	k := startCluster(t, 1, func(o *MemberOptions) { o.Server.MaxPartitions = 5 })
	p := k.nodes[0].dial()
	p.create("all", 4)
	require.NotEqual(t, []string{""}, p.change(api.TopicChange{Op: api.CreateTopic, Name: "__spare", Partitions: 2}))
	require.NoError(t, commitOffset(t, dial(t, k.nodes[0].addr), "g", 1))
}

// A long poll ends at once if it would keep the overdraft from others. Otherwise each would stop all large requests for
// a second.
func TestLongPollsPassTheOverdraftOn(t *testing.T) {
	t.Parallel()
	addr, s, _ := start(t, storage.Options{}, func(s *broker.Options) {
		s.Limits.Requests = limit.NewBudget(1<<10, minRequestMemory)
	})
	poll := wideFetch(t, dial(t, addr), 120)
	s.awaitMemory(t, 0, 0)
	first := s.broker.Limits.Requests.Open("first")
	require.NoError(t, first.Take(t.Context(), 1<<20))
	delayed, polls := s.reached("request_memory"), []net.Conn{dial(t, addr), dial(t, addr)}
	for i, c := range polls {
		sendKafka(t, c, poll)
		require.Eventually(t, func() bool { return s.reached("request_memory") > delayed+uint64(i) }, patience,
			time.Millisecond)
	}
	evicted := s.reached("slow_request")
	first.Close()
	_, err := polls[0].Read(make([]byte, 1))
	require.NoError(t, err)
	require.Equal(t, evicted, s.reached("slow_request"))
}

// HTTP requests whose clients have gone do not pile up.
func TestAbandonedHTTPRequests(t *testing.T) {
	t.Parallel()
	var blocked atomic.Bool
	resume := make(chan struct{})
	addr, _, _ := start(t, storage.Options{}, func(s *broker.Options) {
		describe := s.Describe
		s.Describe = func(st *api.Status) {
			if blocked.Load() {
				<-resume
			}
			describe(st)
		}
	})
	defer close(resume)
	blocked.Store(true)
	responses := make(chan []byte, 200)
	for range cap(responses) {
		c := dial(t, addr)
		_, err := io.WriteString(c, "GET /status HTTP/1.0\r\nHost: localhost\r\n\r\n")
		require.NoError(t, err)
		require.NoError(t, c.CloseWrite()) // the server cannot tell this from a client that has gone
		go func() {
			b, _ := io.ReadAll(c)
			responses <- b
		}()
	}
	require.Contains(t, string(<-responses), "503 Service Unavailable")
}

func (s *instance) memberBytes() int64 {
	members, _ := s.groups.Memory()
	return members
}

func (s *instance) offsetBytes() int64 {
	_, offsets := s.groups.Memory()
	return offsets
}
