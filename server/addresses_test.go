package server

import (
	"encoding/json"
	"fmt"
	"io"
	"net"
	"path/filepath"
	"slices"
	"strings"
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
	"github.com/zue-log/zue/tests/harness"
)

// brokersOf returns the addresses that Kafka's clients get from a server, each followed by its rack.
func brokersOf(t *testing.T, addr string) (brokers []string) {
	c := dial(t, addr)
	defer c.Close()
	for _, b := range askKafka[*kmsg.MetadataResponse](t, c, &kmsg.MetadataRequest{}).Brokers {
		text := fmt.Sprintf("%s:%d", b.Host, b.Port)
		if b.Rack != nil {
			text += " " + *b.Rack
		}
		brokers = append(brokers, text)
	}
	return brokers
}

// awaitBrokers waits until Kafka's clients get these addresses from a server.
func (c *testCluster) awaitBrokers(t *testing.T, addr string, want ...string) {
	t.Helper()
	c.eventually("the addresses", func() error {
		if got := brokersOf(t, addr); !slices.Equal(got, want) {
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
		m, err := StartMember(MemberOptions{
			Dir: dir, Listener: l.(Listener), Addresses: Addresses{Advertise: advertise},
		})
		require.NoError(t, err)
		want := advertise
		if want == "" {
			want = l.Addr().String()
		}
		require.Equal(t, []string{want}, brokersOf(t, l.Addr().String()))
		require.NoError(t, m.Stop(t.Context()))
	}
}

// Clients of all nodes get the new address of a node. The nodes keep using its listed address, so a wrong announcement
// does no harm.
func TestNodeAdvertisesAtEachStart(t *testing.T) {
	t.Parallel()
	advertise := map[core.NodeID]string{}
	c := startCluster(t, 3, func(o *MemberOptions) { o.Advertise = advertise[o.Self] })
	c.whole(0)
	for _, address := range []string{"elsewhere.invalid:5555", c.nodes[2].addr} {
		advertise[3] = address
		c.nodes[2].stop()
		c.nodes[2].start()
		for _, n := range c.nodes {
			c.awaitBrokers(t, n.addr, c.nodes[0].addr, c.nodes[1].addr, address)
		}
		c.whole(c.leader().dial().append("a record") + 1)
		require.Equal(t, c.nodes[2].addr, c.nodes[0].Status().Cluster.Nodes[2].Listed)
	}
	advertise[3] = c.nodes[1].addr
	c.nodes[2].stop()
	c.nodes[2].start()
	c.awaitWarning(c.nodes[1], "nodes 2 and 3 announce the same address")
}

func (c *testCluster) awaitWarning(n *testNode, want string) {
	c.t.Helper()
	c.eventually("a warning", func() error {
		if all := strings.Join(n.Status().Warnings, "\n"); !strings.Contains(all, want) {
			return fmt.Errorf("%q lacks %q", all, want)
		}
		return nil
	})
}

// externalCluster has an external listener on each node for which external has an address.
type externalCluster struct {
	*testCluster
	external []string // what the nodes listen on; they advertise outer1:1, outer2:2 and outer3:3
}

func startExternal(t *testing.T) *externalCluster {
	c := new(externalCluster)
	for _, port := range harness.FreePorts(t, 3) {
		c.external = append(c.external, fmt.Sprint("127.0.0.1:", port))
	}
	c.testCluster = startCluster(t, 3, func(o *MemberOptions) {
		if address := c.external[o.Self-1]; address != "" {
			l, err := net.Listen("tcp", address)
			require.NoError(t, err)
			o.External, o.ExternalAdvertise = l.(Listener), outer(o.Self)
		}
	})
	c.whole(0)
	return c
}

func outer(id core.NodeID) string { return fmt.Sprintf("outer%d:%[1]d", id) }

// In no protocol does a client of an external listener get an inner address, or any other client an external one.
func TestExternalListener(t *testing.T) {
	t.Parallel()
	c := startExternal(t)
	led := c.leader()
	follower := c.followers(led)[0]
	door := c.external[follower.id-1]
	c.awaitBrokers(t, door, "outer1:1", "outer2:2", "outer3:3")
	c.awaitBrokers(t, follower.addr, c.nodes[0].addr, c.nodes[1].addr, c.nodes[2].addr)

	k := dial(t, door)
	coordinator := askKafka[*kmsg.FindCoordinatorResponse](t, k, &kmsg.FindCoordinatorRequest{CoordinatorKey: "group"})
	require.Equal(t, outer(led.id), fmt.Sprintf("%s:%d", coordinator.Host, coordinator.Port))
	require.Equal(t, "outer1",
		askKafka[*kmsg.DescribeClusterResponse](t, k, &kmsg.DescribeClusterRequest{EndpointType: 1}).Brokers[0].Host)
	produced := askKafka[*kmsg.ProduceResponse](t, k, produceRequest("default", producedBy(t, 1, 0)))
	require.Equal(t, fmt.Sprint("outer", led.id), produced.Brokers[0].Host)

	for address, leader := range map[string]string{door: outer(led.id), follower.addr: led.addr} {
		_, err := connect(t, address, client.Options{NoRetry: true}).Append(t.Context(), nil, []byte("a record"))
		var refusal *wire.Error
		require.ErrorAs(t, err, &refusal)
		require.Equal(t, leader, refusal.Leader)
		require.Equal(t, fmt.Sprintf("this node is not the leader: send the request to node %d at %s", led.id, leader),
			refusal.Message)
	}
	st, err := connect(t, c.external[led.id-1], client.Options{NoRetry: true}).Status(t.Context())
	require.NoError(t, err)
	require.Equal(t, []string{
		outer(led.id), outer(led.id), "outer3:3", outer(core.NodeID(st.Cluster.Replicas[0].Node)),
	},
		[]string{
			st.Cluster.Address, st.Cluster.LeaderAddress, st.Cluster.Nodes[2].Address, st.Cluster.Replicas[0].Address,
		})

	var page struct {
		Nodes []struct{ Address, Error string }
	}
	_, body := fetch(t, "http://"+door+"/v1/cluster")
	require.NoError(t, json.Unmarshal([]byte(body), &page))
	require.Equal(t, "[{outer1:1 } {outer2:2 } {outer3:3 }]", fmt.Sprint(page.Nodes))

	p := newPeer(t, door)
	p.send(peerHelloTo(uint16(follower.id)))
	require.Contains(t, string(p.frame().Payload), "serves only clients")
}

func TestNodeWithoutExternalListener(t *testing.T) {
	t.Parallel()
	c := startExternal(t)
	c.nodes[2].stop()
	c.external[2] = ""
	c.nodes[2].start()
	c.awaitWarning(c.nodes[0], "node 3 has no external listener")
	c.awaitBrokers(t, c.external[0], "outer1:1", "outer2:2")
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
	c := startCluster(t, 3, func(o *MemberOptions) { o.Rack = rack(o.Self) })
	led := c.leader()
	near := c.followers(led)[0]
	c.whole(led.dial().append("first") + 1)
	c.awaitBrokers(t, near.addr, c.nodes[0].addr+" rack1", c.nodes[1].addr+" rack2", c.nodes[2].addr+" rack3")
	ask := func(n *testNode, rack string, offset int64) kmsg.FetchResponseTopicPartition {
		r := idleFetch(time.Hour)
		r.Version, r.Rack, r.SessionEpoch = 12, rack, -1
		r.Topics[0].Partitions[0] = kmsg.NewFetchRequestTopicPartition()
		r.Topics[0].Partitions[0].FetchOffset = offset
		k := dial(t, n.addr)
		defer k.Close()
		return askKafka[*kmsg.FetchResponse](t, k, r).Topics[0].Partitions[0]
	}
	awaitReplica := func(want int32) {
		c.eventually("the preferred replica", func() error {
			if got := ask(led, rack(near.id), 0).PreferredReadReplica; got != want {
				return fmt.Errorf("it is %d, not %d", got, want)
			}
			return nil
		})
	}
	awaitReplica(int32(near.id))
	require.Empty(t, ask(led, rack(near.id), 0).RecordBatches)
	require.EqualValues(t, near.id, ask(led, rack(near.id), 1).PreferredReadReplica,
		"at the end, the response does not wait")
	beyond := ask(led, rack(near.id), 2)
	require.Equal(t, []int32{int32(kerr.OffsetOutOfRange.Code), -1},
		[]int32{int32(beyond.ErrorCode), beyond.PreferredReadReplica})
	for _, stays := range []kmsg.FetchResponseTopicPartition{
		ask(led, rack(led.id), 0), ask(led, "other", 0), ask(led, "", 0), ask(near, rack(led.id), 0),
	} {
		require.EqualValues(t, -1, stays.PreferredReadReplica)
		require.NotEmpty(t, stays.RecordBatches)
	}

	var counts fetchCounts
	consumer := kafkaClient(t, led.addr, kgo.Rack(rack(near.id)), kgo.ConsumeTopics("default"), kgo.WithHooks(&counts),
		kgo.MetadataMinAge(10*time.Millisecond))
	next := func() string {
		for {
			if records := consumer.PollRecords(t.Context(), 1).Records(); len(records) > 0 {
				return string(records[0].Value)
			}
		}
	}
	require.Equal(t, "first", next())
	require.EqualValues(t, 1, counts[near.id].Load())
	near.stop()
	awaitReplica(-1)
	led.dial().append("second")
	require.Equal(t, "second", next())
	require.EqualValues(t, 1, counts[led.id].Load())
}

// A node without a leader answers a consumer of its rack, and then disconnects it, so that the consumer asks another
// node.
func TestRackWithoutLeader(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 3, func(o *MemberOptions) { o.Rack = "a" })
	c.whole(0)
	c.nodes[0].stop()
	c.nodes[1].stop()
	c.awaitWarning(c.nodes[2], "no leader is known")
	k, r := dial(t, c.nodes[2].addr), idleFetch(0)
	r.Version, r.Rack, r.SessionEpoch = 12, "a", -1
	askKafka[*kmsg.FetchResponse](t, k, r)
	require.EqualValues(t, -1, askKafka[*kmsg.MetadataResponse](t, k, &kmsg.MetadataRequest{}).ControllerID)
	_, err := k.Read(make([]byte, 1))
	require.ErrorIs(t, err, io.EOF)
}
