package limits_test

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
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/tests/harness"
)

// minRequestMemory is the limit for a single request in the tests that choose their own budget. It is enough to hold
// the largest batch both compressed and decompressed.
const minRequestMemory = 56 << 20

// A flexible version can have a longer string than any response can repeat.
func TestKafkaLongestString(t *testing.T) {
	t.Parallel()
	addr, s, _ := servertest.Start(t, storage.Options{})
	body := binary.AppendUvarint([]byte{0, byte(kmsg.DeleteGroups), 0, 2, 0, 0, 0, 1, 255, 255, 0, 2}, math.MaxInt16+2)
	body = append(append(body, make([]byte, math.MaxInt16+1)...), 0)
	c := servertest.Dial(t, addr)
	_, err := c.Write(append(binary.BigEndian.AppendUint32(nil, uint32(len(body))), body...))
	require.NoError(t, err)
	response, err := io.ReadAll(c)
	require.NoError(t, err)
	require.Empty(t, response)
	require.Zero(t, s.Reached("panic"))
}

// Java's client needs the settings in the response, and Kafka Streams sets the size of segments.
func TestKafkaCreateTopicsResponse(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{})
	c := servertest.Dial(t, addr)
	a := servertest.CreateTopic(t, c, "t", "segment.bytes", "52428800", "retention.ms", "5000")
	require.NoError(t, kerr.ErrorForCode(a.ErrorCode))
	settings := map[string]string{}
	for _, s := range a.Configs {
		settings[s.Name] = fmt.Sprint(*s.Value, " from ", s.Source)
	}
	require.Equal(t, "5000 from 1", settings["retention.ms"])
	require.Equal(t, "delete from 5", settings["cleanup.policy"])
	require.Equal(t, kerr.InvalidConfig.Code, servertest.CreateTopic(t, c, "u", "segment.bytes", "x").ErrorCode)
}

// An error that repeats a long value has a short message, on the leader and through a follower.
func TestKafkaLongValues(t *testing.T) {
	t.Parallel()
	k := servertest.StartCluster(t, 3)
	k.AwaitWhole(0)
	long := strings.Repeat("\xff", math.MaxInt16)
	for _, n := range k.Nodes {
		c := servertest.Dial(t, n.Address)
		for _, settings := range [][]string{
			{"compression.type", long}, {"min.insync.replicas", long}, {"retention.ms", long}, {long, "1"},
		} {
			a := servertest.CreateTopic(t, c, "t", settings...)
			require.Equal(t, kerr.InvalidConfig.Code, a.ErrorCode)
			require.LessOrEqual(t, len(*a.ErrorMessage), errcode.MaxMessage)
		}
		a := servertest.CreateTopic(t, c, long)
		require.Equal(t, kerr.InvalidTopicException.Code, a.ErrorCode)
		require.LessOrEqual(t, len(*a.ErrorMessage), errcode.MaxMessage)
	}
}

// A commit that no entry can hold is refused. A group with more offsets than one entry can hold can be deleted.
func TestKafkaLargeCommit(t *testing.T) {
	// Not parallel: on a busy machine, its load would delay the heartbeats of all clusters in this process.
	k := servertest.StartCluster(t, 3)
	k.AwaitWhole(0)
	led, group := k.Leader(), strings.Repeat("g", 1024)
	led.Dial().Create("mine", 10_000)
	c := servertest.Dial(t, led.Address)
	commit := func(first, count int) error {
		return kerr.ErrorForCode(servertest.AskKafka[*kmsg.OffsetCommitResponse](t, c,
			servertest.CommitRange(group, first, count, 100)).Topics[0].Partitions[0].ErrorCode)
	}
	require.Equal(t, kerr.InvalidCommitOffsetSize, commit(0, 10_000))
	led.Dial().Append("appends continue")
	require.NoError(t, commit(0, 5000))
	require.NoError(t, commit(5000, 5000))
	deleted := servertest.AskKafka[*kmsg.DeleteGroupsResponse](t, c, &kmsg.DeleteGroupsRequest{Groups: []string{group}})
	require.NoError(t, kerr.ErrorForCode(deleted.Groups[0].ErrorCode))
	require.Zero(t, offsetBytes(led.Instance()))
	led.Dial().Append("appends continue")
}

// One user cannot take the memory for all offsets, also not on the next leader. Its consumers can still commit.
func TestKafkaOffsetQuota(t *testing.T) {
	t.Parallel()
	c := servertest.StartSecure(t, 3, false, func(s *broker.Options) { s.Limits.Plan.Offsets = 1 << 20 })
	commit := func(user, group string) error {
		a, err := servertest.CommitRange(group, 0, 1, 4000).RequestWith(t.Context(), c.Kafka(user))
		require.NoError(t, err)
		return kerr.ErrorForCode(a.Topics[0].Partitions[0].ErrorCode)
	}
	flood, groups := c.Kafka("reader"), 0
	for ; groups < 1000; groups++ {
		a, err := servertest.CommitRange(fmt.Sprint("g", groups), 0, 1, 4000).RequestWith(t.Context(), flood)
		require.NoError(t, err)
		if a.Topics[0].Partitions[0].ErrorCode != 0 {
			break
		}
	}
	require.InDelta(t, 86, groups, 1, "three quarters of the limit")
	used := offsetBytes(c.Led.Instance())
	c.Led.Shutdown()
	c.Led = c.Leader()
	c.Eventually("a commit to a known group", func() error { return commit("reader", "g0") })
	require.Equal(t, used, offsetBytes(c.Led.Instance()))
	require.Equal(t, kerr.InvalidCommitOffsetSize, commit("reader", "new"))
	require.NoError(t, commit("root", "new"))
	require.EqualValues(t, 1, c.Led.Instance().Reached("offset_memory"))
}

// One user cannot take all connections.
func TestConnectionsOfOneUser(t *testing.T) {
	t.Parallel()
	c := servertest.StartSecure(t, 1, false, func(s *broker.Options) {
		s.Limits.UserConnections = limit.NewQuota(20, &s.Limits.Reached.Connections)
	})
	var last net.Conn
	for i := 0; ; i++ {
		conn := servertest.Dial(t, c.Led.Address)
		if err := wire.Authenticate(conn, "reader", servertest.PasswordOf("reader")); err != nil {
			require.ErrorContains(t, err, "--max-connections")
			break
		}
		last = conn
		require.Less(t, i, 15)
	}
	c.AwaitWarning(c.Led, "appends are refused (the server has just refused new connections)")
	servertest.Connect(t, c.Led.Address, client.Options{User: "writer", Password: servertest.PasswordOf("writer")})
	require.NoError(t, last.Close())
	c.Eventually("the connection no longer counts", func() error {
		if taken := c.Led.Instance().Broker.Limits.UserConnections.Taken(); taken > 15 {
			return fmt.Errorf("%d connections", taken)
		}
		return nil
	})
}

// A length costs no memory until the bytes arrive, so it delays no other client.
func TestAnnouncedLengthsAreFree(t *testing.T) {
	t.Parallel()
	addr, s, _ := servertest.Start(t, storage.Options{})
	for _, length := range []uint32{100 << 20, 100 << 20, 56 << 20} {
		c := servertest.Dial(t, addr)
		servertest.AskKafka[*kmsg.DescribeClusterResponse](t, c, &kmsg.DescribeClusterRequest{})
		_, err := c.Write(append(binary.BigEndian.AppendUint32(nil, length), make([]byte, 100)...))
		require.NoError(t, err)
		_, err = servertest.Dial(t, addr).Write(large(wire.MaxRecord)[:100])
		require.NoError(t, err)
	}
	servertest.NewPeer(t, addr).Append(strings.Repeat("v", 100_000))
	awaitMemory(s, t, 0, 0)
	require.Zero(t, s.Reached("request_memory"))
}

// Clients that stop in the middle of large requests lose their memory when another request needs it.
func TestStalledRequestsAreEvicted(t *testing.T) {
	t.Parallel()
	addr, s, _ := servertest.Start(t, storage.Options{}, func(s *broker.Options) {
		s.Limits.Requests, s.Limits.Timeouts.Frame = limit.NewBudget(8<<20, minRequestMemory), time.Hour
	})
	stalled, frame := servertest.Dial(t, addr), large(wire.MaxRecord)
	_, err := stalled.Write(frame[:len(frame)-1])
	require.NoError(t, err)
	awaitMemory(s, t, wire.MaxRecord, 2*wire.MaxRecord)
	servertest.NewPeer(t, addr).Append(strings.Repeat("v", 100_000))
	require.Zero(t, s.Reached("request_memory"), "a small request does not wait")
	servertest.NewPeer(t, addr).Append(strings.Repeat("v", wire.MaxRecord))
	require.EqualValues(t, 1, s.Reached("slow_request"))
	_, _ = io.ReadAll(stalled) // the end may come as a reset
	awaitMemory(s, t, 0, 0)
}

// Requests that wait hold little memory, and end when their connections close.
func TestWaitsEndWithTheirConnections(t *testing.T) {
	t.Parallel()
	addr, s, _ := servertest.Start(t, storage.Options{})
	join := func(member string) *kmsg.JoinGroupRequest {
		return &kmsg.JoinGroupRequest{
			Group: "g", InstanceID: &member, SessionTimeoutMillis: 1_000_000, RebalanceTimeoutMillis: math.MaxInt32, ProtocolType: "consumer",
			Protocols: []kmsg.JoinGroupRequestProtocol{{Name: "p", Metadata: make([]byte, 1<<20)}},
		}
	}
	first, joining, fetching := servertest.Dial(t, addr), servertest.Dial(t, addr), servertest.Dial(t, addr)
	require.Zero(t, servertest.AskKafka[*kmsg.JoinGroupResponse](t, first, join("first")).ErrorCode)
	second := join("second")
	second.Version = 5
	servertest.SendKafka(t, joining, second)
	require.Eventually(t, func() bool { return memberBytes(s) > 4<<20 }, servertest.Patience, time.Millisecond)
	awaitMemory(s, t, 0, 0)
	servertest.SendKafka(t, fetching, servertest.WideFetch(t, fetching, 10_000))
	awaitMemory(s, t, 10_000*120, 10_000*130)
	for _, c := range []net.Conn{first, joining, fetching} {
		require.NoError(t, c.Close())
	}
	require.Eventually(t, func() bool {
		return s.Conns.Stats().Connections == 0
	}, servertest.Patience, time.Millisecond)
	awaitMemory(s, t, 0, 0)
}

// Only a request that more memory would help counts as too large.
func TestKafkaRequestLengths(t *testing.T) {
	t.Parallel()
	addr, s, _ := servertest.Start(t, storage.Options{})
	for want, length := range []uint32{9, 100<<20 + 1} {
		c := servertest.Dial(t, addr)
		servertest.AskKafka[*kmsg.MetadataResponse](t, c, &kmsg.MetadataRequest{})
		require.NoError(t, binary.Write(c, binary.BigEndian, length))
		_, err := io.ReadAll(c)
		require.NoError(t, err)
		require.EqualValues(t, want, s.Reached("request_size"))
	}
}

// Each reader pays for the batch that it decompresses, in entries with a table and without.
func TestReadsPayForDecompression(t *testing.T) {
	t.Parallel()
	addr, s, _ := servertest.Start(t, storage.Options{}, func(s *broker.Options) {
		s.Limits.Requests = limit.NewBudget(1<<20, 1<<20)
	})
	p := servertest.NewPeer(t, addr)
	body, err := batch.AppendCompressed(nil, []storage.Record{{Timestamp: 1}, {Timestamp: 5, Value: make([]byte, 2<<20)}}, 1, batch.CodecZstd)
	require.NoError(t, err)
	_, errs := servertest.ProduceResults(t, servertest.KafkaClient(t, addr), servertest.ProduceRequest("default", body))
	require.Equal(t, []error{kerr.MessageTooLarge}, errs)
	for _, partition := range []uint32{0, p.Create("t", 1)[0]} {
		a := core.NewAppend([]core.Batch{{Partition: partition, Checksum: batch.Checksum(body)}}, body)
		require.NoError(t, s.Node.Append(t.Context(), &a))
		p.Send(wire.PartitionReadRequest{Partition: partition})
		require.Contains(t, p.Refused(wire.CodeSerialization), "--max-memory")
		p.Send(wire.OffsetForTimeRequest{Partition: partition, Timestamp: 3})
		require.Contains(t, p.Refused(wire.CodeSerialization), "--max-memory")
	}
	require.EqualValues(t, 5, s.Reached("request_size"))
	require.Zero(t, s.Log.Metrics().Corruptions, "a refusal is no damage")
}

// A list of all topics is never too large.
func TestMetadataOfMostTopics(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{}, func(s *broker.Options) {
		s.Limits.Requests, s.Limits.Plan.Request = limit.NewBudget(1<<20, 1<<20), 1<<20
	})
	servertest.NewPeer(t, addr).Create("wide", 10_000)
	require.Len(t, servertest.AskKafka[*kmsg.MetadataResponse](t, servertest.Dial(t, addr),
		&kmsg.MetadataRequest{}).Topics[1].Partitions, 10_000)
}

// A reader needs 24 times the bytes of an empty header.
func TestTooManyHeaders(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{})
	for count, want := range map[int]error{batch.MaxHeaders: nil, batch.MaxHeaders + 1: kerr.InvalidRecord} {
		body := batch.Append(nil, []storage.Record{{Headers: slices.Repeat([]batch.RecordHeader{{Key: []byte{}}}, count)}}, 1)
		_, errs := servertest.ProduceResults(t, servertest.KafkaClient(t, addr),
			servertest.ProduceRequest("default", body))
		require.Equal(t, []error{want}, errs)
	}
}

// A panic in a request ends its connection, also in HTTP. The server continues. Package kafka has the test for its
// protocol.
func TestPanicEndsOneConnection(t *testing.T) {
	t.Parallel()
	var log harness.Output
	var broken atomic.Bool
	o := storage.Options{Logger: slog.New(slog.NewTextHandler(&log, nil))}
	addr, s, _ := servertest.Start(t, o, func(s *broker.Options) {
		servertest.DuringStatus(s, func() {
			if broken.Load() {
				panic("planted")
			}
		})
	})
	broken.Store(true)
	own, other := servertest.NewPeer(t, addr), servertest.NewPeer(t, addr)
	own.Send(servertest.CallOf(api.GetStatus, api.None{}))
	rest, err := io.ReadAll(own.Conn)
	require.NoError(t, err)
	require.Empty(t, rest)
	_, err = (&http.Client{Transport: &http.Transport{DisableKeepAlives: true}}).Get("http://" + addr + "/status")
	require.Error(t, err)
	broken.Store(false)
	other.Append("the server continues")
	require.EqualValues(t, 2, s.Reached("panic"))
	require.Equal(t, 2, strings.Count(log.String(), "panic=planted"))
}

// Users that take all partitions do not keep others from committing offsets.
func TestCommitWithoutFreePartitions(t *testing.T) {
	t.Parallel()
	k := servertest.StartCluster(t, 1, func(o *server.MemberOptions) { o.Server.MaxPartitions = 5 })
	p := k.Nodes[0].Dial()
	p.Create("all", 4)
	require.NotEqual(t, []string{""}, p.Change(api.TopicChange{Op: api.CreateTopic, Name: "__spare", Partitions: 2}))
	require.NoError(t, servertest.CommitOffset(t, servertest.Dial(t, k.Nodes[0].Address), "g", 1))
}

// A long poll ends at once if it would keep the overdraft from others. Otherwise each would stop all large requests for
// a second.
func TestLongPollsPassTheOverdraftOn(t *testing.T) {
	t.Parallel()
	addr, s, _ := servertest.Start(t, storage.Options{}, func(s *broker.Options) {
		s.Limits.Requests = limit.NewBudget(1<<10, minRequestMemory)
	})
	poll := servertest.WideFetch(t, servertest.Dial(t, addr), 120)
	awaitMemory(s, t, 0, 0)
	first := s.Broker.Limits.Requests.Open("first")
	require.NoError(t, first.Take(t.Context(), 1<<20))
	delayed, polls := s.Reached("request_memory"), []net.Conn{servertest.Dial(t, addr), servertest.Dial(t, addr)}
	for i, c := range polls {
		servertest.SendKafka(t, c, poll)
		require.Eventually(t, func() bool {
			return s.Reached("request_memory") > delayed+uint64(i)
		}, servertest.Patience,
			time.Millisecond)
	}
	evicted := s.Reached("slow_request")
	first.Close()
	_, err := polls[0].Read(make([]byte, 1))
	require.NoError(t, err)
	require.Equal(t, evicted, s.Reached("slow_request"))
}

// HTTP requests whose clients have gone do not pile up.
func TestAbandonedHTTPRequests(t *testing.T) {
	t.Parallel()
	var blocked atomic.Bool
	resume := make(chan struct{})
	addr, _, _ := servertest.Start(t, storage.Options{}, func(s *broker.Options) {
		servertest.DuringStatus(s, func() {
			if blocked.Load() {
				<-resume
			}
		})
	})
	defer close(resume)
	blocked.Store(true)
	responses := make(chan []byte, 200)
	for range cap(responses) {
		c := servertest.Dial(t, addr)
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

func memberBytes(s *servertest.Instance) int64 {
	members, _ := s.Groups.Memory()
	return members
}

func offsetBytes(s *servertest.Instance) int64 {
	_, offsets := s.Groups.Memory()
	return offsets
}
