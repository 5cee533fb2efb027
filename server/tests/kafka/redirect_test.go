package kafka_test

import (
	"errors"
	"fmt"
	"io"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/internal/servertest"
)

// newReplayer introduces a consumer that names its software, and knows the leader epoch.
func newReplayer(t *testing.T, conn net.Conn, software, version string) *servertest.Replayer {
	servertest.AskKafka[*kmsg.ApiVersionsResponse](t, conn,
		&kmsg.ApiVersionsRequest{Version: 3, ClientSoftwareName: software, ClientSoftwareVersion: version})
	metadata := servertest.AskKafka[*kmsg.MetadataResponse](t, conn,
		&kmsg.MetadataRequest{Topics: []kmsg.MetadataRequestTopic{{Topic: new("history")}}})
	return &servertest.Replayer{T: t, Conn: conn, Epoch: metadata.Topics[0].Partitions[0].LeaderEpoch}
}

func newJavaReplayer(t *testing.T, n *servertest.Node) *servertest.Replayer {
	return newReplayer(t, servertest.Dial(t, n.Address), "apache-kafka-java", "4.4.0")
}

// startWithHistory starts three nodes, of which node 1 leads, and fills the topic "history".
func startWithHistory(t *testing.T, tune func(*server.MemberOptions)) *servertest.Cluster {
	c := servertest.StartCluster(t, 3, tune)
	fillHistory(c, c.Leader().Dial())
	return c
}

// fillHistory creates and fills the topic "history", and waits until all nodes have its records.
func fillHistory(c *servertest.Cluster, p *servertest.Peer) {
	value := string(make([]byte, servertest.HistoryRecordSize))
	for _, partition := range p.Create("history", servertest.HistoryPartitions) {
		for range servertest.HistoryRecords {
			p.AppendTo(partition, value)
		}
	}
	c.AwaitWhole(c.Leader().Status().EndOffset)
}

// awaitSpread waits until the leader divides a new replay of a consumer in a rack as given, in any order. before runs
// before each attempt, and may be nil.
func awaitSpread(c *servertest.Cluster, t *testing.T, rack string, before func(), want ...int32) {
	t.Helper()
	c.Eventually("the division of a replay", func() error {
		if before != nil {
			before()
		}
		r := newJavaReplayer(t, c.Nodes[0])
		defer r.Conn.Close()
		r.Rack = rack
		if got := slices.Sorted(slices.Values(r.Spread(servertest.AllFrom[int64](0)...))); !slices.Equal(got, want) {
			return fmt.Errorf("%v, not %v", got, want)
		}
		return nil
	})
}

func TestReplaysAreSpread(t *testing.T) {
	t.Parallel()
	racks := []string{1: "a", 2: "a", 3: "b"}
	c := startWithHistory(t, func(o *server.MemberOptions) { o.Rack = racks[o.Self] })
	leader, follower := c.Nodes[0], c.Nodes[1]
	start, nowhere := servertest.AllFrom[int64](0), servertest.AllFrom[int32](servertest.Stays)
	awaitSpread(c, t, "", nil, servertest.Stays, servertest.Stays, 2, 2, 3, 3)

	t.Run("racks", func(t *testing.T) {
		awaitSpread(c, t, "a", nil, servertest.Stays, servertest.Stays, servertest.Stays, 2, 2, 2)
		awaitSpread(c, t, "b", nil, 3, 3, 3, 3, 3, 3)
		awaitSpread(c, t, "unknown", nil, servertest.Stays, servertest.Stays, 2, 2, 3, 3)
	})
	t.Run("a consumer that is not far behind stays", func(t *testing.T) {
		for _, offset := range []int64{
			servertest.HistoryRecords / 2, servertest.HistoryRecords - 1, servertest.HistoryRecords,
		} {
			require.Equal(t, nowhere, newJavaReplayer(t, leader).Spread(servertest.AllFrom(offset)...))
		}
	})
	t.Run("a partition at the tail stays", func(t *testing.T) {
		for i := range servertest.HistoryPartitions {
			offsets := slices.Clone(start)
			offsets[i] = servertest.HistoryRecords - 2
			replicas := newJavaReplayer(t, leader).Spread(offsets...)
			require.NotEqual(t, nowhere, replicas)
			require.EqualValues(t, servertest.Stays, replicas[i])
		}
	})
	t.Run("a consumer that returns is served", func(t *testing.T) {
		r := newJavaReplayer(t, leader)
		require.NotEqual(t, nowhere, r.Spread(start...))
		require.Equal(t, nowhere, r.Replicas(start...))
	})
	t.Run("a client that does not track the leader stays", func(t *testing.T) {
		r := newJavaReplayer(t, leader)
		r.Epoch = -1
		require.Equal(t, nowhere, r.Spread(start...))
	})
	t.Run("libraries", func(t *testing.T) {
		for _, library := range []struct {
			name, version string
			moves         bool
		}{
			{"apache-kafka-java", "3.4.0", true},
			{"apache-kafka-java", "7.9.0-ccs", true},
			{"apache-kafka-java", "3.3.1", false},
			{"apache-kafka-java", "7.3.0-ccs", false},
			{"apache-kafka-java", "unknown", false},
			{"kgo", "v1.22.4", true},
			{"kgo", "v1.100.0", true},
			{"kgo", "v1.22.3", false},
			{"confluent-kafka-python", "2.16.2-rdkafka-2.16.2", true},
			{"sarama", "v9.0.0", false},
		} {
			replicas := newReplayer(t, servertest.Dial(t, leader.Address), library.name, library.version).
				Spread(start...)
			require.Equal(t, library.moves, !slices.Equal(nowhere, replicas), "%v", library)
		}
	})
	t.Run("a follower sends back what has caught up", func(t *testing.T) {
		r := newJavaReplayer(t, follower)
		require.Equal(t, []int32{servertest.Stays, servertest.Stays, 1},
			r.Replicas(0, servertest.HistoryRecords-1, servertest.HistoryRecords))
		// A partition in which the consumer keeps finding new records at the end returns too.
		require.Equal(t, []int32{servertest.Stays, 1}, r.Replicas(1, servertest.HistoryRecords-1))
	})
	t.Run("a follower leaves errors to the leader", func(t *testing.T) {
		require.Equal(t, []int32{1}, newJavaReplayer(t, follower).Replicas(servertest.HistoryRecords+1))
		r := newJavaReplayer(t, follower)
		r.Epoch++
		require.Equal(t, []int32{1}, r.Replicas(0))
		beyond := newJavaReplayer(t, leader).Fetch(servertest.HistoryRecords + 1)[0]
		require.Equal(t, kerr.OffsetOutOfRange.Code, beyond.ErrorCode)
	})
	t.Run("a follower keeps consumers that want it", func(t *testing.T) {
		byHand := newJavaReplayer(t, follower)
		byHand.Epoch = -1
		inRack := newJavaReplayer(t, c.Nodes[2])
		inRack.Rack = "b"
		for _, r := range []*servertest.Replayer{
			byHand, inRack, newReplayer(t, servertest.Dial(t, follower.Address), "sarama", "v1.62.0"),
		} {
			require.Equal(t, []int32{servertest.Stays}, r.Replicas(servertest.HistoryRecords))
		}
	})
	t.Run("producers keep a quorum for themselves", func(t *testing.T) {
		producer, value := leader.Dial(), string(make([]byte, 512<<10))
		awaitSpread(c, t, "", func() { producer.Append(value) }, 3, 3, 3, 3, 3, 3)
		awaitSpread(c, t, "", nil, servertest.Stays, servertest.Stays, 2, 2, 3, 3)
	})
	t.Run("a follower that is down gets nothing", func(t *testing.T) {
		c.Nodes[2].Shutdown()
		awaitSpread(c, t, "", nil, servertest.Stays, servertest.Stays, servertest.Stays, 2, 2, 2)
	})
	t.Run("a follower without a cluster hangs up on a consumer at its end", func(t *testing.T) {
		r := newJavaReplayer(t, follower)
		leader.Shutdown()
		c.AwaitWarning(follower, "no leader is known")
		var closed atomic.Bool
		var reading sync.WaitGroup
		reading.Go(func() {
			_, _ = io.Copy(io.Discard, r.Conn) // until the connection ends
			closed.Store(true)
		})
		defer reading.Wait()
		defer r.Conn.Close()
		require.NoError(t, r.Conn.SetDeadline(time.Time{}))
		request := new(kmsg.RequestFormatter).AppendRequest(nil, r.Request(servertest.HistoryRecords), 1)
		c.Eventually("a closed connection", func() error {
			if _, err := r.Conn.Write(request); err != nil || closed.Load() {
				return nil
			}
			return errors.New("it is still open")
		})
	})
}

// The partitions of a consumer with a quota stay together, because each node would grant it the whole rate.
func TestReplayWithQuotaIsNotSpread(t *testing.T) {
	t.Parallel()
	c := servertest.StartSecure(t, 3, false)
	fillHistory(c.Cluster, c.ConnectAs(c.Led, "root"))
	require.NoError(t,
		c.Root.Grant(t.Context(), "User:reader", api.ACL{Permission: api.PermissionRead, Pattern: "history"}))
	servertest.SetQuota(t, c.Root, api.QuotaEntity{User: "reader"}, api.ConsumerByteRate, 1<<30)
	isSpread := func(user string) bool {
		conn := c.RawKafka(user)
		defer conn.Close()
		replicas := newReplayer(t, conn, "apache-kafka-java", "4.4.0").Spread(servertest.AllFrom[int64](0)...)
		return !slices.Equal(replicas, servertest.AllFrom[int32](servertest.Stays))
	}
	c.Eventually("followers that are in sync", func() error {
		if !isSpread("root") {
			return errors.New("the leader keeps the replay")
		}
		return nil
	})
	require.False(t, isSpread("reader"))

	// A consumer that is on a follower when it gets its quota is sent back.
	c.AwaitWhole(c.Led.Status().EndOffset)
	conn := servertest.Dial(t, c.Followers(c.Led)[0].Address)
	servertest.AuthenticateKafka(t, conn, "reader")
	r := newReplayer(t, conn, "apache-kafka-java", "4.4.0")
	c.Eventually("the return to the leader", func() error {
		if got := r.Replicas(0); got[0] != int32(c.Led.ID) {
			return fmt.Errorf("the preferred replica is %d", got[0])
		}
		return nil
	})
}

func TestSpreadingCanBeTurnedOff(t *testing.T) {
	t.Parallel()
	c := startWithHistory(t, func(o *server.MemberOptions) {
		o.Server.NoSpreadReplays = true
		o.Rack = fmt.Sprint("rack", o.Self)
	})
	// Racks still work, and show that the leader knows both followers to be in sync.
	awaitSpread(c, t, "rack2", nil, servertest.AllFrom[int32](2)...)
	awaitSpread(c, t, "rack3", nil, servertest.AllFrom[int32](3)...)
	require.Equal(t, servertest.AllFrom[int32](servertest.Stays),
		newJavaReplayer(t, c.Nodes[0]).Spread(servertest.AllFrom[int64](0)...))
}
