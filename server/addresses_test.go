package server_test

import (
	"encoding/json"
	"fmt"
	"io"
	"net"
	"path/filepath"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/tests/harness"
)

// awaitBrokers waits until Kafka's clients get these addresses from a server.
func awaitBrokers(c *servertest.Cluster, t *testing.T, addr string, want ...string) {
	t.Helper()
	c.Eventually("the addresses", func() error {
		if got := servertest.BrokersOf(t, addr); !slices.Equal(got, want) {
			return fmt.Errorf("%q, not %q", got, want)
		}
		return nil
	})
}

func TestSingleServerAdvertisesAtEachStart(t *testing.T) {
	t.Parallel()
	dir := filepath.Join(t.TempDir(), "data")
	for _, advertise := range []string{"first.example:1", "localhost:5555", ""} {
		l := harness.Listen(t)
		m, err := server.StartMember(server.MemberOptions{
			Dir: dir, Listener: l.(server.Listener), Addresses: server.Addresses{Advertise: advertise},
		})
		require.NoError(t, err)
		want := advertise
		if want == "" {
			want = l.Addr().String()
		}
		require.Equal(t, []string{want}, servertest.BrokersOf(t, l.Addr().String()))
		require.NoError(t, m.Stop(t.Context()))
	}
}

// Clients of all nodes get the new address of a node. The nodes keep using its listed address, so a wrong announcement
// does no harm.
func TestNodeAdvertisesAtEachStart(t *testing.T) {
	t.Parallel()
	advertise := map[core.NodeID]string{}
	c := servertest.StartCluster(t, 3, func(o *server.MemberOptions) { o.Advertise = advertise[o.Self] })
	c.AwaitWhole(0)
	for _, address := range []string{"elsewhere.invalid:5555", c.Nodes[2].Address} {
		advertise[3] = address
		c.Nodes[2].Shutdown()
		c.Nodes[2].Start()
		for _, n := range c.Nodes {
			awaitBrokers(c, t, n.Address, c.Nodes[0].Address, c.Nodes[1].Address, address)
		}
		c.AwaitWhole(c.Leader().Dial().Append("a record") + 1)
		require.Equal(t, c.Nodes[2].Address, c.Nodes[0].Status().Cluster.Nodes[2].Listed)
	}
	advertise[3] = c.Nodes[1].Address
	c.Nodes[2].Shutdown()
	c.Nodes[2].Start()
	c.AwaitWarning(c.Nodes[1], "nodes 2 and 3 announce the same address")
}

// externalCluster has an external listener on each node for which external has an address.
type externalCluster struct {
	*servertest.Cluster
	external []string // what the nodes listen on; they advertise outer1:1, outer2:2 and outer3:3
}

func startExternal(t *testing.T) *externalCluster {
	c := new(externalCluster)
	for _, port := range harness.FreePorts(t, 3) {
		c.external = append(c.external, fmt.Sprint("127.0.0.1:", port))
	}
	c.Cluster = servertest.StartCluster(t, 3, func(o *server.MemberOptions) {
		if address := c.external[o.Self-1]; address != "" {
			l, err := net.Listen("tcp", address)
			require.NoError(t, err)
			o.External, o.ExternalAdvertise = l.(server.Listener), outer(o.Self)
		}
	})
	c.AwaitWhole(0)
	return c
}

func outer(id core.NodeID) string { return fmt.Sprintf("outer%d:%[1]d", id) }

// In no protocol does a client of an external listener get an inner address, or any other client an external one.
func TestExternalListener(t *testing.T) {
	t.Parallel()
	c := startExternal(t)
	led := c.Leader()
	follower := c.Followers(led)[0]
	door := c.external[follower.ID-1]
	awaitBrokers(c.Cluster, t, door, "outer1:1", "outer2:2", "outer3:3")
	awaitBrokers(c.Cluster, t, follower.Address, c.Nodes[0].Address, c.Nodes[1].Address, c.Nodes[2].Address)

	k := servertest.Dial(t, door)
	coordinator := servertest.AskKafka[*kmsg.FindCoordinatorResponse](t, k,
		&kmsg.FindCoordinatorRequest{CoordinatorKey: "group"})
	require.Equal(t, outer(led.ID), fmt.Sprintf("%s:%d", coordinator.Host, coordinator.Port))
	require.Equal(t, "outer1",
		servertest.AskKafka[*kmsg.DescribeClusterResponse](t, k,
			&kmsg.DescribeClusterRequest{EndpointType: 1}).Brokers[0].Host)
	produced := servertest.AskKafka[*kmsg.ProduceResponse](t, k,
		servertest.ProduceRequest("default", servertest.ProducedBy(t, 1, 0)))
	require.Equal(t, fmt.Sprint("outer", led.ID), produced.Brokers[0].Host)

	for address, leader := range map[string]string{door: outer(led.ID), follower.Address: led.Address} {
		_, err := servertest.Connect(t, address, client.Options{NoRetry: true}).Append(t.Context(), nil,
			[]byte("a record"))
		var refusal *wire.Error
		require.ErrorAs(t, err, &refusal)
		require.Equal(t, leader, refusal.Leader)
		require.Equal(t, fmt.Sprintf("this node is not the leader: send the request to node %d at %s", led.ID, leader),
			refusal.Message)
	}
	st, err := servertest.Connect(t, c.external[led.ID-1], client.Options{NoRetry: true}).Status(t.Context())
	require.NoError(t, err)
	require.Equal(t, []string{
		outer(led.ID), outer(led.ID), "outer3:3", outer(core.NodeID(st.Cluster.Replicas[0].Node)),
	},
		[]string{
			st.Cluster.Address, st.Cluster.LeaderAddress, st.Cluster.Nodes[2].Address, st.Cluster.Replicas[0].Address,
		})

	var page struct {
		Nodes []struct{ Address, Error string }
	}
	_, body := servertest.Get(t, "http://"+door+"/v1/cluster")
	require.NoError(t, json.Unmarshal([]byte(body), &page))
	require.Equal(t, "[{outer1:1 } {outer2:2 } {outer3:3 }]", fmt.Sprint(page.Nodes))

	p := servertest.NewPeer(t, door)
	p.Send(servertest.PeerHelloTo(uint16(follower.ID)))
	require.Contains(t, string(p.Frame().Payload), "serves only clients")
}

func TestNodeWithoutExternalListener(t *testing.T) {
	t.Parallel()
	c := startExternal(t)
	c.Nodes[2].Shutdown()
	c.external[2] = ""
	c.Nodes[2].Start()
	c.AwaitWarning(c.Nodes[0], "node 3 has no external listener")
	awaitBrokers(c.Cluster, t, c.external[0], "outer1:1", "outer2:2")
}

// fetchCounts counts the records that a client has got from each node.
type fetchCounts [4]atomic.Int64

func (f *fetchCounts) OnFetchBatchRead(from kgo.BrokerMetadata, _ string, _ int32, m kgo.FetchBatchMetrics) {
	f[from.NodeID].Add(int64(m.NumRecords))
}

// KIP-392.
func TestConsumersReadInTheirRack(t *testing.T) {
	t.Parallel()
	rack := func(id core.NodeID) string { return fmt.Sprint("rack", id) }
	c := servertest.StartCluster(t, 3, func(o *server.MemberOptions) { o.Rack = rack(o.Self) })
	led := c.Leader()
	near := c.Followers(led)[0]
	c.AwaitWhole(led.Dial().Append("first") + 1)
	awaitBrokers(c, t, near.Address, c.Nodes[0].Address+" rack1", c.Nodes[1].Address+" rack2",
		c.Nodes[2].Address+" rack3")
	ask := func(n *servertest.Node, rack string, offset int64) kmsg.FetchResponseTopicPartition {
		r := servertest.IdleFetch(time.Hour)
		r.Version, r.Rack, r.SessionEpoch = 12, rack, -1
		r.Topics[0].Partitions[0] = kmsg.NewFetchRequestTopicPartition()
		r.Topics[0].Partitions[0].FetchOffset = offset
		k := servertest.Dial(t, n.Address)
		defer k.Close()
		return servertest.AskKafka[*kmsg.FetchResponse](t, k, r).Topics[0].Partitions[0]
	}
	awaitReplica := func(want int32) {
		c.Eventually("the preferred replica", func() error {
			if got := ask(led, rack(near.ID), 0).PreferredReadReplica; got != want {
				return fmt.Errorf("it is %d, not %d", got, want)
			}
			return nil
		})
	}
	awaitReplica(int32(near.ID))
	require.Empty(t, ask(led, rack(near.ID), 0).RecordBatches)
	require.EqualValues(t, near.ID, ask(led, rack(near.ID), 1).PreferredReadReplica,
		"at the end, the response does not wait")
	beyond := ask(led, rack(near.ID), 2)
	require.Equal(t, []int32{int32(kerr.OffsetOutOfRange.Code), -1},
		[]int32{int32(beyond.ErrorCode), beyond.PreferredReadReplica})
	for _, stays := range []kmsg.FetchResponseTopicPartition{
		ask(led, rack(led.ID), 0), ask(led, "other", 0), ask(led, "", 0), ask(near, rack(led.ID), 0),
	} {
		require.EqualValues(t, -1, stays.PreferredReadReplica)
		require.NotEmpty(t, stays.RecordBatches)
	}

	var counts fetchCounts
	consumer := servertest.KafkaClient(t, led.Address, kgo.Rack(rack(near.ID)), kgo.ConsumeTopics("default"),
		kgo.WithHooks(&counts),
		kgo.MetadataMinAge(10*time.Millisecond))
	next := func() string {
		for {
			if records := consumer.PollRecords(t.Context(), 1).Records(); len(records) > 0 {
				return string(records[0].Value)
			}
		}
	}
	require.Equal(t, "first", next())
	require.EqualValues(t, 1, counts[near.ID].Load())
	near.Shutdown()
	awaitReplica(-1)
	led.Dial().Append("second")
	require.Equal(t, "second", next())
	require.EqualValues(t, 1, counts[led.ID].Load())
}

// A node without a leader answers a consumer of its rack, and then disconnects it, so that the consumer asks another
// node.
func TestRackWithoutLeader(t *testing.T) {
	t.Parallel()
	c := servertest.StartCluster(t, 3, func(o *server.MemberOptions) { o.Rack = "a" })
	c.AwaitWhole(0)
	c.Nodes[0].Shutdown()
	c.Nodes[1].Shutdown()
	c.AwaitWarning(c.Nodes[2], "no leader is known")
	k, r := servertest.Dial(t, c.Nodes[2].Address), servertest.IdleFetch(0)
	r.Version, r.Rack, r.SessionEpoch = 12, "a", -1
	servertest.AskKafka[*kmsg.FetchResponse](t, k, r)
	require.EqualValues(t, -1, servertest.AskKafka[*kmsg.MetadataResponse](t, k, &kmsg.MetadataRequest{}).ControllerID)
	_, err := k.Read(make([]byte, 1))
	require.ErrorIs(t, err, io.EOF)
}
