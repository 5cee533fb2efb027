package groups_test

import (
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/groups"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/server/internal/servertest"
)

// testClocks are the clocks of three nodes, which a test can set forward.
type testClocks struct {
	start  time.Time
	passed atomic.Int64    // for all clocks, also the monotonic ones
	jumped [4]atomic.Int64 // for the wall clock of each node
}

// startWithClocks starts a cluster whose offsets expire after this time. Only the test searches for them.
func startWithClocks(
	t *testing.T, retention time.Duration, tune ...func(*broker.Options),
) (*servertest.Cluster, *testClocks) {
	clocks := &testClocks{start: time.Now()}
	k := servertest.StartCluster(t, 3, func(o *server.MemberOptions) {
		servertest.TuneBroker(o, tune...)
		o.Server.OffsetsRetention = retention
		servertest.SetClocks(o, func() (unix, uptime time.Duration) {
			uptime = time.Second + time.Since(clocks.start) + time.Duration(clocks.passed.Load())
			return time.Duration(clocks.start.UnixNano()+clocks.jumped[o.Self].Load()) + uptime, uptime
		})
	})
	k.AwaitWhole(0)
	return k, clocks
}

// pass lets time pass, makes the leader search for expired offsets, and returns the groups that still exist.
func (c *testClocks) pass(k *servertest.Cluster, d time.Duration) (names []string) {
	c.passed.Add(int64(d))
	k.Eventually("the time of a majority", func() error {
		s := k.Leader().Instance()
		// Reports that were under way while the time passed are wrong. The next ones are right.
		want := time.Now().Add(time.Duration(c.passed.Load())).UnixMilli()
		if low, high := s.Node.Clocks(k.T.Context()); max(low-want, want-low, high-want) > 10_000 {
			return fmt.Errorf("the time is %d to %d, not %d", low, high, want)
		}
		s.Groups.Expire()
		all, err := s.Groups.List(new(s.Broker.System()))
		names = nil
		for _, d := range all {
			names = append(names, d.Name)
		}
		return err
	})
	return names
}

// The clock of the leader alone expires no offsets, even after its jump has lasted for hours.
func TestKafkaOffsetsAndOneClock(t *testing.T) {
	t.Parallel()
	const day = 24 * time.Hour
	k, clocks := startWithClocks(t, 7*day)
	clocks.pass(k, 0)
	require.NoError(t, servertest.CommitOffset(t, servertest.Dial(t, k.Leader().Address), "g", 1))
	clocks.jumped[k.Leader().ID].Store(int64(8 * day))
	for _, d := range []time.Duration{0, 2 * time.Hour, 6 * day} {
		require.Equal(t, []string{"g"}, clocks.pass(k, d))
	}
	require.Empty(t, clocks.pass(k, day))
}

// By default, unused offsets stay until their memory is short. They never make a commit fail, and the oldest go first.
func TestKafkaOffsetsStayUntilMemoryIsShort(t *testing.T) {
	t.Parallel()
	const day = 24 * time.Hour
	k, clocks := startWithClocks(t, 0, func(s *broker.Options) { s.Limits.Plan.Offsets = 20 << 10 })
	// commitAll commits for new groups until the quota refuses one.
	commitAll := func(prefix string, most int) (names []string) {
		for len(names) < most {
			name := fmt.Sprintf("%s%02d", prefix, len(names))
			var err error
			k.Eventually("the coordinator", func() error {
				if err = servertest.CommitOffset(t, servertest.Dial(t, k.Leader().Address), name, 1); errors.Is(err,
					kerr.InvalidCommitOffsetSize) {
					return nil
				}
				return err
			})
			if err != nil {
				break
			}
			names = append(names, name)
		}
		return names
	}
	clocks.pass(k, 0)
	oldest := commitAll("z", 11)
	clocks.pass(k, day)
	older := commitAll("m", 100)
	capacity := len(oldest) + len(older)
	require.NotEmpty(t, older)
	require.Equal(t, slices.Concat(older, oldest), clocks.pass(k, 400*day))
	require.Zero(t, k.Leader().Instance().Reached("unused_offsets"))
	require.Empty(t, servertest.LagsOf(k.Leader().Instance().Groups), "abandoned groups would crowd out the others")

	former := k.Leader()
	former.Shutdown()
	former.Start()
	require.Len(t, clocks.pass(k, 0), capacity)
	recent := commitAll("a", 4)
	left := clocks.pass(k, 0)
	require.Subset(t, left, slices.Concat(recent, older))
	require.Less(t, len(left), len(recent)+capacity)
	require.NotZero(t, k.Leader().Instance().Reached("unused_offsets"))

	recent = append(recent, commitAll("b", 100)...)
	require.Len(t, recent, capacity, "as many commits succeed as if the unused offsets had expired")
	require.Subset(t, clocks.pass(k, 0), recent)
}

// The retention counts from when the last member has left, also across a change of leader.
func TestKafkaOffsetsOfVisitedGroup(t *testing.T) {
	t.Parallel()
	k, clocks := startWithClocks(t, 5*time.Minute)
	clocks.pass(k, 0)
	c := servertest.Dial(t, k.Leader().Address)
	require.NoError(t, servertest.CommitOffset(t, c, "g", 1))
	for range 4 {
		require.Equal(t, []string{"g"}, clocks.pass(k, 4*time.Minute))
		j := servertest.AskKafka[*kmsg.JoinGroupResponse](t, c, &kmsg.JoinGroupRequest{
			Group: "g", InstanceID: new("i"), SessionTimeoutMillis: 60_000, ProtocolType: "consumer",
			Protocols: []kmsg.JoinGroupRequestProtocol{{Name: "p"}},
		})
		require.Zero(t, j.ErrorCode)
		servertest.AskKafka[*kmsg.LeaveGroupResponse](t, c,
			&kmsg.LeaveGroupRequest{Group: "g", Members: []kmsg.LeaveGroupRequestMember{{MemberID: j.MemberID}}})
	}
	require.Equal(t, []string{"g"}, clocks.pass(k, 3*time.Minute))
	old := k.Leader()
	old.Shutdown()
	old.Start()
	require.Equal(t, []string{"g"}, clocks.pass(k, time.Minute))
	require.Empty(t, clocks.pass(k, 2*time.Minute))
}

// The offsets in a topic expire as soon as its deletion is final, and the log has their deletion.
func TestKafkaOffsetsOfDeletedTopic(t *testing.T) {
	t.Parallel()
	n := servertest.StartCluster(t, 1).Nodes[0]
	n.Dial().Create("other", 1)
	require.NoError(t, servertest.CommitOffset(t, servertest.Dial(t, n.Address), "g", 1))
	_, one := n.Instance().Groups.Memory()
	c := kadm.NewClient(servertest.KafkaClient(t, n.Address))
	require.NoError(t, c.CommitAllOffsets(t.Context(), "g", kadm.OffsetsList{{Topic: "other"}}.Offsets()))
	_, err := c.DeleteTopics(t.Context(), "other")
	require.NoError(t, err)
	other := api.DeletedName{TopicName: api.TopicName{Topic: "other"}}
	_, err = client.Call(t.Context(), n.AdminClient(), api.PurgeTopic, other)
	require.NoError(t, err)
	n.Instance().Groups.Expire()
	n.Shutdown()
	n.Start()
	offset, err := servertest.FetchOffset(t, servertest.Dial(t, n.Address), "g")
	require.NoError(t, err)
	require.EqualValues(t, 1, offset)
	_, loaded := n.Instance().Groups.Memory()
	require.Equal(t, one, loaded)
}

// A node that was deposed and elected again has the commits of the leader in between.
func TestKafkaOffsetsOfOldTerm(t *testing.T) {
	t.Parallel()
	k := servertest.StartCluster(t, 3)
	k.AwaitWhole(0)
	first := k.Leader()
	require.NoError(t, servertest.CommitOffset(t, servertest.Dial(t, first.Address), "g", 0))
	for i, to := range []*servertest.Node{k.Followers(first)[0], first} {
		k.Eventually("the transfer", func() error {
			if now := k.Leader(); now != to {
				_, err := now.Instance().Node.Transfer(t.Context(), to.ID)
				return fmt.Errorf("node %d leads: %v", now.ID, err)
			}
			return nil
		})
		c := servertest.Dial(t, to.Address)
		var got int64
		k.Eventually("the offset", func() (err error) {
			got, err = servertest.FetchOffset(t, c, "g")
			return err
		})
		require.EqualValues(t, i, got)
		k.Eventually("a commit", func() error { return servertest.CommitOffset(t, c, "g", int64(i+1)) })
	}
}

// While too few nodes are in sync, commits are refused beforehand, so the leader need not load the offsets again.
func TestKafkaCommitWithoutQuorum(t *testing.T) {
	t.Parallel()
	k := servertest.StartCluster(t, 3, func(o *server.MemberOptions) { o.Conf.Quorum = 3 })
	k.AwaitWhole(0)
	led := k.Leader()
	c := servertest.Dial(t, led.Address)
	require.NoError(t, servertest.CommitOffset(t, c, "g", 1))
	k.Followers(led)[0].Shutdown()
	require.Eventually(t, func() bool {
		return led.Instance().Node.Refusal() != nil
	}, servertest.Patience, time.Millisecond)
	require.Equal(t, kerr.CoordinatorNotAvailable, servertest.CommitOffset(t, c, "g", 2))
	_, offsets := led.Instance().Groups.Memory()
	require.NotZero(t, offsets, "the machine was dropped")
}

// A panic that has passed through code with shared state is not survived.
func TestPanicInSharedState(t *testing.T) {
	t.Parallel()
	m := groups.New(groups.Config{Members: limit.NewQuota(1<<20, new(limit.Counter))})
	m.Join(time.Now(), "g", groups.JoinRequest{
		Type: "t", Profile: groups.Profile{Session: time.Second, Protocols: make([]groups.Protocol, 1)},
	},
		func(groups.JoinResponse, error) { panic("planted") })
	require.PanicsWithValue(t, "planted", func() {
		defer func() { new(limit.Limits).Survive(recover(), nil, "") }()
		m.Close()
	})
}

// A monitor of lag reads Kafka's records. It can start before the first group, and needs an ACL for the topic.
func TestKafkaMonitor(t *testing.T) {
	t.Parallel()
	ctx, c := t.Context(), servertest.StartSecure(t, 3, false)
	ask := func() error {
		r := &kmsg.MetadataRequest{
			AllowAutoTopicCreation: true, Topics: []kmsg.MetadataRequestTopic{{Topic: new(wire.OffsetsTopic)}},
		}
		a, err := r.RequestWith(ctx, c.Kafka("reader", kgo.SeedBrokers(c.Followers(c.Led)[0].Address)).SeedBrokers()[0])
		require.NoError(t, err)
		return kerr.ErrorForCode(a.Topics[0].ErrorCode)
	}
	require.Equal(t, kerr.TopicAuthorizationFailed, ask())
	require.NoError(t, c.Root.Grant(ctx, "User:reader", api.ACL{
		Permission: api.PermissionRead, Pattern: wire.OffsetsTopic,
	}))
	c.Eventually("the topic", ask)

	admin := kadm.NewClient(c.Kafka("root"))
	require.NoError(t, admin.CommitAllOffsets(ctx, "g", kadm.OffsetsList{{Topic: "mine", At: 7, LeaderEpoch: -1, Metadata: "note"}}.Offsets()))
	_, err := admin.DeleteGroup(ctx, "g")
	require.NoError(t, err)
	topics, err := admin.ListTopics(ctx, "mine")
	require.NoError(t, err)
	var records []*kgo.Record
	for monitor := c.Kafka("reader", kgo.ConsumeTopics(wire.OffsetsTopic)); len(records) < 3; {
		fetches := monitor.PollFetches(ctx)
		require.NoError(t, fetches.Err())
		records = append(records, fetches.Records()...)
	}
	key, value := kmsg.OffsetCommitKey{Version: 1, Group: "g", Topic: "mine"}, kmsg.OffsetCommitValue{}
	require.NoError(t, value.ReadFrom(records[0].Value))
	require.WithinDuration(t, time.Now(), time.UnixMilli(value.CommitTimestamp), time.Hour)
	require.Equal(t, kmsg.OffsetCommitValue{
		Version: 4, Offset: 7, LeaderEpoch: -1, Metadata: "note", CommitTimestamp: value.CommitTimestamp, ExpireTimestamp: -1,
		TopicID: topics["mine"].ID,
	}, value)
	for i, want := range [][]byte{
		key.AppendTo(nil), key.AppendTo(nil), (&kmsg.GroupMetadataKey{Version: 2, Group: "g"}).AppendTo(nil),
	} {
		require.Equal(t, want, records[i].Key)
		require.Equal(t, i > 0, records[i].Value == nil, "a tombstone")
	}
}
