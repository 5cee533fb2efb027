package groups_test

import (
	"fmt"
	"io"
	"net"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/storage"
)

// This file has groups with the consumer protocol together with other features.

// heartbeater is a member that sends all fields, and takes and gives up partitions at once.
type heartbeater struct {
	kmsg.ConsumerGroupHeartbeatRequest
}

func newHeartbeater(group, id string, topics ...string) *heartbeater {
	return &heartbeater{kmsg.ConsumerGroupHeartbeatRequest{
		Version: 1, Group: group, MemberID: id, RebalanceTimeoutMillis: 60_000, SubscribedTopicNames: topics,
		Topics: []kmsg.ConsumerGroupHeartbeatRequestTopic{},
	}}
}

// beat sends a heartbeat, and returns the number of the member's partitions.
func (h *heartbeater) beat(t testing.TB, c net.Conn) int {
	t.Helper()
	return h.accept(t,
		servertest.AskKafka[*kmsg.ConsumerGroupHeartbeatResponse](t, c, &h.ConsumerGroupHeartbeatRequest))
}

func (h *heartbeater) accept(t testing.TB, a *kmsg.ConsumerGroupHeartbeatResponse) (partitions int) {
	t.Helper()
	require.NoError(t, kerr.ErrorForCode(a.ErrorCode))
	h.MemberEpoch, h.Topics = a.MemberEpoch, h.Topics[:0]
	for _, topic := range a.Assignment.Topics {
		h.Topics, partitions = append(h.Topics, kmsg.ConsumerGroupHeartbeatRequestTopic(topic)), partitions+len(topic.Partitions)
	}
	return partitions
}

// While a user's assignments are busy, its heartbeats neither wait nor fail.
func TestConsumerOfABusyUser(t *testing.T) {
	t.Parallel()
	addr, s, _ := servertest.Start(t, storage.Options{}, func(o *broker.Options) {
		o.Limits.Timeouts.Frame = time.Hour
	})
	c, old, next := servertest.Dial(t, addr), newHeartbeater("old", "a", "default"), newHeartbeater("next",
		"b", "default")
	require.Equal(t, 1, old.beat(t, c))
	servertest.CreateTopic(t, c, "t")
	var leaves []func()
	for range limit.MaxScans {
		leave, err := s.Broker.Limits.Scans.Enter(t.Context(), "127.0.0.1/32")
		require.NoError(t, err)
		leaves = append(leaves, leave)
	}
	require.Equal(t, []int{1, 0}, []int{old.beat(t, c), next.beat(t, c)})
	for _, leave := range leaves {
		leave()
	}
	require.Equal(t, 1, next.beat(t, c))
}

// A heartbeat that arrives after its client has given it up may be older than the client's partitions.
func TestHeartbeatOfAClosedConnection(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{})
	c, a, b := servertest.Dial(t, addr), newHeartbeater("g", "a", "t"), newHeartbeater("g", "b", "t")
	servertest.CreateTopic(t, c, "t")
	require.Equal(t, []int{2, 2, 0, 1}, []int{a.beat(t, c), a.beat(t, c), b.beat(t, c), a.beat(t, c)})

	late := servertest.Dial(t, addr)
	// the server reads the heartbeat only when it has noticed the end
	servertest.SendKafka(t, late, servertest.IdleFetch(time.Minute))
	servertest.SendKafka(t, late, &a.ConsumerGroupHeartbeatRequest)
	require.NoError(t, late.CloseWrite())
	responses, err := io.ReadAll(late)
	require.NoError(t, err)
	require.Contains(t, string(responses), "closed the connection")
	require.Equal(t, []int{0, 1, 1}, []int{b.beat(t, c), a.beat(t, c), b.beat(t, c)})
}

func TestPermissionsOfConsumers(t *testing.T) {
	t.Parallel()
	ctx, c := t.Context(), servertest.StartSecure(t, 1, false)
	join := func(user string) int {
		h := newHeartbeater(user, "a")
		h.SubscribedTopicRegex = new("mine|theirs|" + wire.UsersTopic)
		a, err := h.RequestWith(ctx, c.Kafka(user))
		require.NoError(t, err)
		return h.accept(t, a)
	}
	require.Equal(t, []int{1, 2}, []int{join("reader"), join("root")})
	a, err := (&kmsg.ConsumerGroupDescribeRequest{Groups: []string{"reader", "root"}}).RequestWith(ctx,
		c.Kafka("reader"))
	require.NoError(t, err)
	require.Len(t, a.Groups[0].Members, 1)
	require.Equal(t, kerr.TopicAuthorizationFailed.Code, a.Groups[1].ErrorCode)
	require.Empty(t, a.Groups[1].Members)

	for user, want := range map[string]error{"reader": kerr.GroupAuthorizationFailed, "root": nil} {
		a, err := c.Kafka(user).SeedBrokers()[0].Request(ctx, servertest.SetHeartbeat("reader", "100"))
		require.NoError(t, err)
		require.Equal(t, want, kerr.ErrorForCode(a.(*kmsg.IncrementalAlterConfigsResponse).Resources[0].ErrorCode))
	}
}

// classicJoin returns the join of a static classic member, which needs no second request for its id.
func classicJoin(group, instance string, topics ...string) *kmsg.JoinGroupRequest {
	subscription := kmsg.ConsumerMemberMetadata{Topics: topics}
	return &kmsg.JoinGroupRequest{
		Version: 9, Group: group, InstanceID: &instance, SessionTimeoutMillis: 600_000, RebalanceTimeoutMillis: 600_000,
		ProtocolType: "consumer", Protocols: []kmsg.JoinGroupRequestProtocol{{Name: "range", Metadata: subscription.AppendTo(nil)}},
	}
}

// A user must not learn through a classic member whether a topic exists, or take its partitions from other members.
func TestPermissionsInMixedGroups(t *testing.T) {
	t.Parallel()
	ctx, c := t.Context(), servertest.StartSecure(t, 1, false)
	reader := c.Kafka("reader")
	join := func(topic string) error {
		a, err := classicJoin("g", "old", topic).RequestWith(ctx, reader)
		require.NoError(t, err)
		return kerr.ErrorForCode(a.ErrorCode)
	}
	upgrade := func() error {
		a, err := newHeartbeater("g", "next", "mine").RequestWith(ctx, reader)
		require.NoError(t, err)
		return kerr.ErrorForCode(a.ErrorCode)
	}
	for _, topic := range []string{"theirs", "unknown"} {
		require.NoError(t, join(topic))
		require.ErrorIs(t, upgrade(), kerr.TopicAuthorizationFailed)
	}
	require.NoError(t, join("mine"))
	require.NoError(t, upgrade())
	for _, topic := range []string{"theirs", "unknown", wire.UsersTopic} {
		require.ErrorIs(t, join(topic), kerr.TopicAuthorizationFailed)
	}
	require.NoError(t, join("mine"))
}

// A mixed group has no leader that watches its topics, and its members with the consumer protocol may be silent.
func TestClassicMemberNoticesANewTopic(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{})
	c := servertest.Dial(t, addr)
	newHeartbeater("g", "silent", "default").beat(t, c)
	joined := servertest.AskKafka[*kmsg.JoinGroupResponse](t, c, classicJoin("g", "old", "t"))
	heartbeat := &kmsg.HeartbeatRequest{Group: "g", MemberID: joined.MemberID, Generation: joined.Generation}
	require.Zero(t, servertest.AskKafka[*kmsg.HeartbeatResponse](t, c, heartbeat).ErrorCode)
	servertest.CreateTopic(t, c, "t")
	require.Equal(t, kerr.RebalanceInProgress.Code,
		servertest.AskKafka[*kmsg.HeartbeatResponse](t, c, heartbeat).ErrorCode)
}

// Clients send requests about settings to any node.
func TestSettingsOfGroupsOnFollowers(t *testing.T) {
	t.Parallel()
	c := servertest.StartCluster(t, 3)
	led := c.Leader()
	followers := c.Followers(led)
	require.Zero(t, servertest.AskKafka[*kmsg.IncrementalAlterConfigsResponse](t,
		servertest.Dial(t, followers[0].Address), servertest.SetHeartbeat("g", "123")).Resources[0].ErrorCode)
	led.Shutdown()
	for _, n := range append(followers, c.Leader()) {
		c.Eventually("the setting", func() error {
			r := &kmsg.DescribeConfigsRequest{Resources: []kmsg.DescribeConfigsRequestResource{{
				ResourceType: kmsg.ConfigResourceTypeGroupConfig, ResourceName: "g",
			}}}
			a := servertest.AskKafka[*kmsg.DescribeConfigsResponse](t, servertest.Dial(t, n.Address), r).Resources[0]
			if a.ErrorCode == 0 {
				require.Equal(t, "123", *a.Configs[0].Value)
			}
			return kerr.ErrorForCode(a.ErrorCode)
		})
	}
}

// BenchmarkOneMoreConsumer lets a member join 1,000 others with 10,000 partitions, on three nodes. It reports the
// medians of the time for its first heartbeat, which runs the assignment, and of the bytes in the leader's log until
// the group is stable. It also reports the slowest heartbeat of another group: during that first heartbeat, and during
// an equally long time without work.
func BenchmarkOneMoreConsumer(b *testing.B) {
	for _, assignor := range []string{"uniform", "range"} {
		b.Run(assignor, func(b *testing.B) {
			led := servertest.StartCluster(b, 3).Leader()
			_, err := kadm.NewClient(servertest.KafkaClient(b, led.Address)).CreateTopic(b.Context(), 10_000,
				-1, nil, "t")
			require.NoError(b, err)
			c, otherConn, other := servertest.Dial(b, led.Address), servertest.Dial(b, led.Address),
				newHeartbeater("other", "a", "default")
			var members []*heartbeater
			join := func() {
				h := newHeartbeater("g", fmt.Sprintf("%022d", len(members)*7919%10007), "t")
				h.ServerAssignor, members = &assignor, append(members, h)
				h.beat(b, c)
			}
			settle := func() {
				for _, h := range slices.Repeat(members, 4) {
					h.beat(b, c)
				}
			}
			for range 1000 {
				join()
			}
			settle()
			written := func() float64 { return float64(led.Instance().Broker.Log.Metrics().EntryBytes) }
			figures := map[string][]float64{}
			for b.Loop() {
				beat, before := func() { other.beat(b, otherConn) }, written()
				took, slowest := slowestDuring(beat, join)
				_, usual := slowestDuring(beat, func() { time.Sleep(took) })
				settle()
				for unit, value := range map[string]float64{
					"ms/join": took.Seconds() * 1000, "ms/other": slowest.Seconds() * 1000, "ms/other-idle": usual.Seconds() * 1000, "B/join": written() - before,
				} {
					figures[unit] = append(figures[unit], value)
				}
			}
			for unit, values := range figures {
				slices.Sort(values)
				b.ReportMetric(values[len(values)/2], unit)
			}
		})
	}
}

// slowestDuring calls repeated again and again during work. It returns the time of work, and that of the slowest call.
func slowestDuring(repeated, work func()) (took, slowest time.Duration) {
	repeated()
	done, began := make(chan struct{}), time.Now()
	go func() {
		defer close(done)
		work()
		took = time.Since(began)
	}()
	for {
		start := time.Now()
		repeated()
		slowest = max(slowest, time.Since(start))
		select {
		case <-done:
			return took, slowest
		default:
		}
	}
}
