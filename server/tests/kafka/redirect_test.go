package server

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
)

// The topic "history" has historyPartitions partitions, each with historyRecords records of historyRecordSize bytes.
// Together that is enough for a replay, but half of it is not.
const (
	historyPartitions = 6
	historyRecords    = 16
	historyRecordSize = 512 << 10
)

// stays is the preferred read replica of a partition that is not redirected.
const stays = -1

// replayer is a connection of a consumer of the topic "history".
type replayer struct {
	t     *testing.T
	conn  net.Conn
	rack  string
	epoch int32
}

// newReplayer introduces a consumer that names its software, and knows the leader epoch.
func newReplayer(t *testing.T, conn net.Conn, software, version string) *replayer {
	askKafka[*kmsg.ApiVersionsResponse](t, conn,
		&kmsg.ApiVersionsRequest{Version: 3, ClientSoftwareName: software, ClientSoftwareVersion: version})
	metadata := askKafka[*kmsg.MetadataResponse](t, conn,
		&kmsg.MetadataRequest{Topics: []kmsg.MetadataRequestTopic{{Topic: new("history")}}})
	return &replayer{t: t, conn: conn, epoch: metadata.Topics[0].Partitions[0].LeaderEpoch}
}

func newJavaReplayer(t *testing.T, n *testNode) *replayer {
	return newReplayer(t, dial(t, n.addr), "apache-kafka-java", "4.4.0")
}

// request returns a request for one batch of each of the first partitions, from the given offsets, without a wait.
func (r *replayer) request(offsets ...int64) *kmsg.FetchRequest {
	topic := kmsg.FetchRequestTopic{Topic: "history"}
	for i, offset := range offsets {
		p := kmsg.NewFetchRequestTopicPartition()
		p.Partition, p.FetchOffset, p.CurrentLeaderEpoch = int32(i), offset, r.epoch
		p.PartitionMaxBytes = historyRecordSize * 3 / 2
		topic.Partitions = append(topic.Partitions, p)
	}
	return &kmsg.FetchRequest{
		Version: 12, ReplicaID: -1, SessionEpoch: -1, MaxBytes: 50 << 20, Rack: r.rack,
		Topics: []kmsg.FetchRequestTopic{topic},
	}
}

func (r *replayer) fetch(offsets ...int64) []kmsg.FetchResponseTopicPartition {
	return askKafka[*kmsg.FetchResponse](r.t, r.conn, r.request(offsets...)).Topics[0].Partitions
}

// replicas fetches, and returns the preferred read replica of each partition. It checks that there is no error, and
// that a partition has records unless it is redirected or at its end.
func (r *replayer) replicas(offsets ...int64) (replicas []int32) {
	r.t.Helper()
	for i, p := range r.fetch(offsets...) {
		require.Zero(r.t, p.ErrorCode)
		wantsRecords := p.PreferredReadReplica == stays && offsets[i] < historyRecords
		require.Equal(r.t, wantsRecords, len(p.RecordBatches) > 0, "records of partition %d", i)
		replicas = append(replicas, p.PreferredReadReplica)
	}
	return replicas
}

// spread starts a replay, and returns the replicas in the response to its second fetch. The first is always served.
func (r *replayer) spread(offsets ...int64) []int32 {
	r.t.Helper()
	if first := r.replicas(offsets...); r.rack == "" {
		require.Equal(r.t, allFrom[int32](stays), first)
	}
	return r.replicas(offsets...)
}

// allFrom returns the same offset, or the same replica, for all partitions of "history".
func allFrom[T int32 | int64](value T) []T { return slices.Repeat([]T{value}, historyPartitions) }

// startWithHistory starts three nodes, of which node 1 leads, and fills the topic "history".
func startWithHistory(t *testing.T, tune func(*MemberOptions)) *testCluster {
	c := startCluster(t, 3, tune)
	c.fillHistory(c.leader().dial())
	return c
}

// fillHistory creates and fills the topic "history", and waits until all nodes have its records.
func (c *testCluster) fillHistory(p *peer) {
	value := string(make([]byte, historyRecordSize))
	for _, partition := range p.create("history", historyPartitions) {
		for range historyRecords {
			p.appendTo(partition, value)
		}
	}
	c.whole(c.leader().Status().EndOffset)
}

// awaitSpread waits until the leader divides a new replay of a consumer in a rack as given, in any order. before runs
// before each attempt, and may be nil.
func (c *testCluster) awaitSpread(t *testing.T, rack string, before func(), want ...int32) {
	t.Helper()
	c.eventually("the division of a replay", func() error {
		if before != nil {
			before()
		}
		r := newJavaReplayer(t, c.nodes[0])
		defer r.conn.Close()
		r.rack = rack
		if got := slices.Sorted(slices.Values(r.spread(allFrom[int64](0)...))); !slices.Equal(got, want) {
			return fmt.Errorf("%v, not %v", got, want)
		}
		return nil
	})
}

func TestReplaysAreSpread(t *testing.T) {
	t.Parallel()
	racks := []string{1: "a", 2: "a", 3: "b"}
	c := startWithHistory(t, func(o *MemberOptions) { o.Rack = racks[o.Self] })
	leader, follower := c.nodes[0], c.nodes[1]
	start, nowhere := allFrom[int64](0), allFrom[int32](stays)
	c.awaitSpread(t, "", nil, stays, stays, 2, 2, 3, 3)

	t.Run("racks", func(t *testing.T) {
		c.awaitSpread(t, "a", nil, stays, stays, stays, 2, 2, 2)
		c.awaitSpread(t, "b", nil, 3, 3, 3, 3, 3, 3)
		c.awaitSpread(t, "unknown", nil, stays, stays, 2, 2, 3, 3)
	})
	t.Run("a consumer that is not far behind stays", func(t *testing.T) {
		for _, offset := range []int64{historyRecords / 2, historyRecords - 1, historyRecords} {
			require.Equal(t, nowhere, newJavaReplayer(t, leader).spread(allFrom(offset)...))
		}
	})
	t.Run("a partition at the tail stays", func(t *testing.T) {
		for i := range historyPartitions {
			offsets := slices.Clone(start)
			offsets[i] = historyRecords - 2
			replicas := newJavaReplayer(t, leader).spread(offsets...)
			require.NotEqual(t, nowhere, replicas)
			require.EqualValues(t, stays, replicas[i])
		}
	})
	t.Run("a consumer that returns is served", func(t *testing.T) {
		r := newJavaReplayer(t, leader)
		require.NotEqual(t, nowhere, r.spread(start...))
		require.Equal(t, nowhere, r.replicas(start...))
	})
	t.Run("a client that does not track the leader stays", func(t *testing.T) {
		r := newJavaReplayer(t, leader)
		r.epoch = -1
		require.Equal(t, nowhere, r.spread(start...))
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
			replicas := newReplayer(t, dial(t, leader.addr), library.name, library.version).spread(start...)
			require.Equal(t, library.moves, !slices.Equal(nowhere, replicas), "%v", library)
		}
	})
	t.Run("a follower sends back what has caught up", func(t *testing.T) {
		r := newJavaReplayer(t, follower)
		require.Equal(t, []int32{stays, stays, 1}, r.replicas(0, historyRecords-1, historyRecords))
		// A partition in which the consumer keeps finding new records at the end returns too.
		require.Equal(t, []int32{stays, 1}, r.replicas(1, historyRecords-1))
	})
	t.Run("a follower leaves errors to the leader", func(t *testing.T) {
		require.Equal(t, []int32{1}, newJavaReplayer(t, follower).replicas(historyRecords+1))
		r := newJavaReplayer(t, follower)
		r.epoch++
		require.Equal(t, []int32{1}, r.replicas(0))
		beyond := newJavaReplayer(t, leader).fetch(historyRecords + 1)[0]
		require.Equal(t, kerr.OffsetOutOfRange.Code, beyond.ErrorCode)
	})
	t.Run("a follower keeps consumers that want it", func(t *testing.T) {
		byHand := newJavaReplayer(t, follower)
		byHand.epoch = -1
		inRack := newJavaReplayer(t, c.nodes[2])
		inRack.rack = "b"
		for _, r := range []*replayer{byHand, inRack, newReplayer(t, dial(t, follower.addr), "sarama", "v1.62.0")} {
			require.Equal(t, []int32{stays}, r.replicas(historyRecords))
		}
	})
	t.Run("producers keep a quorum for themselves", func(t *testing.T) {
		producer, value := leader.dial(), string(make([]byte, 512<<10))
		c.awaitSpread(t, "", func() { producer.append(value) }, 3, 3, 3, 3, 3, 3)
		c.awaitSpread(t, "", nil, stays, stays, 2, 2, 3, 3)
	})
	t.Run("a follower that is down gets nothing", func(t *testing.T) {
		c.nodes[2].stop()
		c.awaitSpread(t, "", nil, stays, stays, stays, 2, 2, 2)
	})
	t.Run("a follower without a cluster hangs up on a consumer at its end", func(t *testing.T) {
		r := newJavaReplayer(t, follower)
		leader.stop()
		c.awaitWarning(follower, "no leader is known")
		var closed atomic.Bool
		var reading sync.WaitGroup
		reading.Go(func() {
			_, _ = io.Copy(io.Discard, r.conn) // until the connection ends
			closed.Store(true)
		})
		defer reading.Wait()
		defer r.conn.Close()
		require.NoError(t, r.conn.SetDeadline(time.Time{}))
		request := new(kmsg.RequestFormatter).AppendRequest(nil, r.request(historyRecords), 1)
		c.eventually("a closed connection", func() error {
			if _, err := r.conn.Write(request); err != nil || closed.Load() {
				return nil
			}
			return errors.New("it is still open")
		})
	})
}

// The partitions of a consumer with a quota stay together, because each node would grant it the whole rate.
func TestReplayWithQuotaIsNotSpread(t *testing.T) {
	t.Parallel()
	c := startSecure(t, 3, false)
	c.fillHistory(c.connectAs(c.led, "root"))
	require.NoError(t, c.root.Grant(t.Context(), "User:reader", api.ACL{Permission: api.PermissionRead, Pattern: "history"}))
	setQuota(t, c.root, api.QuotaEntity{User: "reader"}, api.ConsumerByteRate, 1<<30)
	isSpread := func(user string) bool {
		conn := c.rawKafka(user)
		defer conn.Close()
		replicas := newReplayer(t, conn, "apache-kafka-java", "4.4.0").spread(allFrom[int64](0)...)
		return !slices.Equal(replicas, allFrom[int32](stays))
	}
	c.eventually("followers that are in sync", func() error {
		if !isSpread("root") {
			return errors.New("the leader keeps the replay")
		}
		return nil
	})
	require.False(t, isSpread("reader"))

	// A consumer that is on a follower when it gets its quota is sent back.
	c.whole(c.led.Status().EndOffset)
	conn := dial(t, c.followers(c.led)[0].addr)
	authenticateKafka(t, conn, "reader")
	r := newReplayer(t, conn, "apache-kafka-java", "4.4.0")
	c.eventually("the return to the leader", func() error {
		if got := r.replicas(0); got[0] != int32(c.led.id) {
			return fmt.Errorf("the preferred replica is %d", got[0])
		}
		return nil
	})
}

func TestSpreadingCanBeTurnedOff(t *testing.T) {
	t.Parallel()
	c := startWithHistory(t, func(o *MemberOptions) {
		o.Server.NoSpreadReplays = true
		o.Rack = fmt.Sprint("rack", o.Self)
	})
	// Racks still work, and show that the leader knows both followers to be in sync.
	c.awaitSpread(t, "rack2", nil, allFrom[int32](2)...)
	c.awaitSpread(t, "rack3", nil, allFrom[int32](3)...)
	require.Equal(t, allFrom[int32](stays), newJavaReplayer(t, c.nodes[0]).spread(allFrom[int64](0)...))
}
