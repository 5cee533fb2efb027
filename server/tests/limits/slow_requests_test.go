package limits_test

import (
	"net/http"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/scram"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/storage"
)

// occupy takes all slots of an owner for scans and changes, until the end of the test.
func occupy(s *servertest.Instance, t *testing.T, owner string) {
	for gate, slots := range map[*limit.Semaphore]int{
		s.Broker.Limits.Scans: limit.MaxScans, s.Broker.Limits.Changes: limit.MaxChanges,
	} {
		for range slots {
			leave, err := gate.Enter(t.Context(), owner)
			require.NoError(t, err)
			t.Cleanup(leave)
		}
	}
}

// A user's scans and changes do not delay another user.
func TestSlowRequestsOfOneUser(t *testing.T) {
	t.Parallel()
	c := servertest.StartSecure(t, 1, false, func(s *broker.Options) {
		s.Limits.Timeouts.Frame = 500 * time.Millisecond
	})
	require.NoError(t,
		c.Root.Grant(t.Context(), "User:writer", api.ACL{Permission: api.PermissionAdmin, Pattern: "mi*"}))
	occupy(c.Led.Instance(), t, "writer")
	busy, other := c.ConnectAs(c.Led, "writer"), c.ConnectAs(c.Led, "root")
	for _, m := range []servertest.Message{
		servertest.CallOf(api.GetStatus, api.None{}), servertest.CallOf(api.LookUpTopics, api.TopicLookup{}),
		wire.OffsetForTimeRequest{Partition: c.Partitions["mine"]},
		servertest.CallOf(api.ChangeTopics,
			api.TopicChanges{Changes: []api.TopicChange{{Op: api.CreateTopic, Name: "mine2", Partitions: 1}}}),
		servertest.CallOf(api.SetPassword,
			api.Password{User: "writer", Credentials: scram.NewCredentials("another password")}),
	} {
		busy.Send(m)
		require.Contains(t, busy.Refused(wire.CodeOverloaded), "too many slow requests", "%T", m)
		other.Send(m)
		require.NotEqual(t, wire.TypeError, other.Frame().Type, "%T", m)
	}
	require.GreaterOrEqual(t, c.Led.Instance().Reached("busy_user"), uint64(5))
}

func TestSlowKafkaRequests(t *testing.T) {
	t.Parallel()
	addr, s, _ := servertest.Start(t, storage.Options{}, func(s *broker.Options) {
		s.Limits.Timeouts.Frame = 500 * time.Millisecond
	})
	c := servertest.Dial(t, addr)
	require.NoError(t, servertest.CommitOffset(t, c, "g", 1))
	occupy(s, t, "127.0.0.1/32")
	require.Equal(t, kerr.RequestTimedOut.Code, servertest.CreateTopic(t, c, "t").ErrorCode)
	deleted := servertest.AskKafka[*kmsg.DeleteGroupsResponse](t, c, &kmsg.DeleteGroupsRequest{Groups: []string{"g"}})
	require.Equal(t, kerr.CoordinatorNotAvailable.Code, deleted.Groups[0].ErrorCode)
	joined := servertest.AskKafka[*kmsg.JoinGroupResponse](t, c, &kmsg.JoinGroupRequest{Group: "g"})
	require.Equal(t, kerr.CoordinatorNotAvailable.Code, joined.ErrorCode)
	found := servertest.AskKafka[*kmsg.ListOffsetsResponse](t, c,
		&kmsg.ListOffsetsRequest{Topics: []kmsg.ListOffsetsRequestTopic{
			{Topic: "default", Partitions: []kmsg.ListOffsetsRequestTopicPartition{{Timestamp: 1}}},
			{Topic: wire.OffsetsTopic, Partitions: []kmsg.ListOffsetsRequestTopicPartition{{Timestamp: -1}}},
		}}).Topics
	require.Equal(t, []int16{kerr.RequestTimedOut.Code, 0},
		[]int16{found[0].Partitions[0].ErrorCode, found[1].Partitions[0].ErrorCode})
	for _, r := range []kmsg.Request{
		&kmsg.MetadataRequest{Version: 8}, &kmsg.OffsetFetchRequest{Version: 5, Group: "g"},
	} {
		c := servertest.Dial(t, addr)
		servertest.SendKafka(t, c, r)
		_, err := c.Read(make([]byte, 1))
		require.EqualError(t, err, "EOF", "%T", r)
	}
}

// One user's requests for the metrics do not take the slots of another user.
func TestScrapesOfOneUser(t *testing.T) {
	t.Parallel()
	var blocked atomic.Bool
	resume := make(chan struct{})
	c := servertest.StartSecure(t, 1, false, func(s *broker.Options) {
		s.Limits.Timeouts.Unauthenticated = time.Hour // all authentications wait for each other
		servertest.DuringStatus(s, func() {
			if blocked.Load() {
				<-resume
			}
		})
	})
	require.NoError(t, c.Root.AssignRole(t.Context(), "reader", api.MonitorRole))
	scrape := func(user string) int {
		r, err := http.Get("http://" + user + ":password%20of%20" + user + "@" + c.Led.Address + "/metrics")
		if err != nil {
			return 0
		}
		defer r.Body.Close()
		return r.StatusCode
	}
	blocked.Store(true)
	var scrapes sync.WaitGroup
	defer scrapes.Wait()
	defer close(resume)
	codes := make(chan int, 200)
	for range cap(codes) {
		scrapes.Go(func() { codes <- scrape("reader") })
	}
	require.Equal(t, http.StatusServiceUnavailable, <-codes, "the user has its share")
	blocked.Store(false)
	require.Equal(t, http.StatusOK, scrape("root"))
	require.NotZero(t, c.Led.Instance().Reached("busy_user"))
}

// A user that creates and deletes topics cannot use up the numbers of partitions.
func TestPartitionRate(t *testing.T) {
	t.Parallel()
	c := servertest.StartSecure(t, 1, false, func(s *broker.Options) { s.Limits.Created = limit.NewRate(1, 15_000) })
	require.NoError(t,
		c.Root.Grant(t.Context(), "User:writer", api.ACL{Permission: api.PermissionAdmin, Pattern: "mi*"}))
	writer := servertest.Connect(t, c.Led.Address, c.As("writer"))
	for range 2 {
		require.NoError(t, writer.CreateTopics(t.Context(), 10_000, "mill"))
		require.NoError(t, writer.DeleteTopics(t.Context(), "mill"))
	}
	servertest.RequireCode(t, wire.CodeInvalidTopic, writer.CreateTopics(t.Context(), 1, "mill"))
	_, err := kadm.NewClient(c.Kafka("writer")).CreateTopic(t.Context(), 1, -1, nil, "mill")
	require.ErrorIs(t, err, kerr.InvalidTopicException)
	require.EqualValues(t, 2, c.Led.Instance().Reached("partitions"))
	require.NoError(t, c.Root.CreateTopics(t.Context(), 10_000, "a", "b"))
	require.NoError(t, c.Root.CreateTopics(t.Context(), 1, "mill"))
	require.NoError(t, writer.DeleteTopics(t.Context(), "mill"))
}
