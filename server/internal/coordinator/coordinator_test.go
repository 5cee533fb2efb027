package coordinator

import (
	"log/slog"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/scheduler"
	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/server/internal/auth"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/groups"
	"github.com/zue-log/zue/server/internal/share"
	"github.com/zue-log/zue/server/internal/txn"
)

// A machine can be dropped and loaded again between two steps of a request. A step in between must not take the state
// for empty.
func TestMissingMachineIsNotAnEmptyState(t *testing.T) {
	c := &Coordinator{runner: statelog.StartRunner[*txn.Machine](t.Context(), nil, scheduler.Goroutines{}, "state", nil, slog.New(slog.DiscardHandler))}
	t.Cleanup(c.runner.Wait)

	deadLetters, err := c.composeDeadLetters("workers", make([]share.DeadLetter, 1), share.MaxBatchBytes)
	require.Empty(t, deadLetters, "the group may have a topic for dead letters")
	require.ErrorIs(t, err, core.ErrNotLeader)

	_, _, err = c.sharePartitionsOf(nil, "workers")
	require.ErrorIs(t, err, core.ErrNotLeader)
}

func TestTruncatedMembersAreReported(t *testing.T) {
	for extra, want := range []bool{false, true} {
		_, truncated := membersOf(nil, &groups.Description{Members: make([]groups.Member, api.MaxGroupMembers+extra)})
		require.Equal(t, want, truncated, "members")

		topic := kmsg.ConsumerMemberAssignmentTopic{Topic: "t", Partitions: make([]int32, api.MaxGroupOffsets+extra)}
		assignment := kmsg.ConsumerMemberAssignment{Topics: []kmsg.ConsumerMemberAssignmentTopic{topic}}
		_, truncated = membersOf(&broker.Caller{Authorizer: auth.All}, &groups.Description{
			Type: "consumer", Members: []groups.Member{{Assignment: assignment.AppendTo(nil)}},
		})
		require.Equal(t, want, truncated, "partitions")
	}
	_, truncated := subscriptionOf(nil, &groups.Member{Share: &share.Member{Topics: []string{"t"}}}, 0)
	require.True(t, truncated, "topics")
}
