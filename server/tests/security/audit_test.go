package security_test

import (
	"context"
	"fmt"
	"net"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/servertest"
)

// requireChange checks that root has made a change, and that it was logged once.
func requireChange(c *servertest.SecureCluster, change string) {
	c.T.Helper()
	lines := c.Logged(change + " by=")
	require.Len(c.T, lines, 1, change)
	require.Regexp(c.T, ` by=root client=127\.0\.0\.1:\d+ global_offset=\d+\n`, lines[0])
}

func TestChangesOfTopicsAndUsersAreLogged(t *testing.T) {
	t.Parallel()
	ctx, c := t.Context(), servertest.StartSecure(t, 3, false)
	follower := c.Followers(c.Led)[0]
	var local net.Addr // of the client's last connection, which is the one to the follower
	k := c.Kafka("root", kgo.Dialer(func(_ context.Context, _, address string) (net.Conn, error) {
		conn := servertest.Dial(t, address)
		local = conn.LocalAddr()
		return conn, nil
	}))
	firstUse := kmsg.MetadataRequest{
		AllowAutoTopicCreation: true, Topics: []kmsg.MetadataRequestTopic{{Topic: new("first-use")}},
	}
	_, err := k.Broker(int(follower.ID)).Request(ctx, &firstUse)
	require.NoError(t, err)
	want := `msg="topic created" topic=first-use partitions=1 by=root client=%s global_offset=%d` + "\n"
	// The audit record of the outcome follows the change.
	require.Contains(t, c.Led.Log.String(), fmt.Sprintf(want, local, c.Led.Status().EndOffset-1))

	require.NoError(t, c.Root.AlterTopics(ctx, client.Settings{"retention.ms": "1000000"}, "mine"))
	require.NoError(t, c.Root.SetPartitions(ctx, "mine", 3))
	mine, err := c.Root.Topic(ctx, "mine")
	require.NoError(t, err)
	_, err = mine.Partitions()[0].Trim(ctx, 1)
	require.NoError(t, err)
	require.NoError(t, c.Root.Revoke(ctx, "User:reader", api.ACL{Permission: api.PermissionRead, Pattern: "mi*"}))

	admin := kadm.NewClient(c.Kafka("root"))
	_, err = admin.DeleteTopic(ctx, "theirs")
	require.NoError(t, err)
	_, err = admin.CreateACLs(ctx, kadm.NewACLs().Allow("User:reader").Topics("acl").Operations(kadm.OpRead).ResourcePatternType(kadm.ACLPatternLiteral))
	require.NoError(t, err)
	_, err = admin.ValidateCreateTopics(ctx, 1, -1, nil, "unchanged")
	require.NoError(t, err)
	require.Error(t, c.Root.DeleteTopics(ctx, "unchanged"))
	require.Error(t, servertest.Connect(t, c.Led.Address, c.As("reader")).CreateTopics(ctx, 1, "unchanged"))

	for _, change := range []string{
		`"settings changed" topic=mine settings="retention.ms=1000000"`, `"partitions added" topic=mine partitions=3`,
		`"partition trimmed" topic=mine partition=0 before=1`, `"topic created" topic=mine partitions=1`, `"topic deleted" topic=theirs`,
		`"user added" user=reader`, `"ACL deleted" principal=User:reader acl="read on mi*"`, `"ACL created" principal=User:reader acl="read on acl"`,
	} {
		requireChange(c, change)
	}
	require.Empty(t, c.Logged("unchanged"))
}

func TestChangesOfGroupsAreLogged(t *testing.T) {
	t.Parallel()
	ctx, c := t.Context(), servertest.StartSecure(t, 1, false)
	member := c.Kafka("root", kgo.ConsumerGroup("members"), kgo.ConsumeTopics("mine"))
	require.NoError(t, member.CommitRecords(ctx, member.PollFetches(ctx).Records()...))
	require.Empty(t, c.Logged("group=members"))

	admin := kadm.NewClient(c.Kafka("root"))
	commit := func(topic string, at int64) {
		var offsets kadm.Offsets
		offsets.AddOffset(topic, 0, at, -1)
		require.NoError(t, admin.CommitAllOffsets(ctx, "g", offsets))
	}
	for _, at := range []int64{5, 6, 7, 2} {
		commit("mine", at)
	}
	commit("theirs", 1)
	_, err := admin.DeleteOffsets(ctx, "g", kadm.TopicsSet{"mine": {0: {}}})
	require.NoError(t, err)
	_, err = admin.DeleteGroup(ctx, "g")
	require.NoError(t, err)
	for _, change := range []string{
		`"offsets set" group=g count=1 offsets=mine/0:5`, `"offsets set" group=g count=1 offsets=mine/0:2`,
		`"offsets deleted" group=g count=1 offsets=mine/0`, `"group deleted" group=g`,
	} {
		requireChange(c, change)
	}
	require.Len(t, c.Logged("group=g "), 4)
}

func TestChangesOfNodesAreLogged(t *testing.T) {
	t.Parallel()
	ctx, c := t.Context(), servertest.StartSecure(t, 3, false)
	next := c.Followers(c.Led)[0].ID
	_, err := c.Root.Transfer(ctx, uint16(next))
	require.NoError(t, err)
	requireChange(c, fmt.Sprint(`"leader changed" to=`, next))
	require.NoError(t, c.Root.AddNode(ctx, api.NewNode{Node: 4, Address: "127.0.0.1:1"}))
	requireChange(c, `"node added or replaced" node=4 address=127.0.0.1:1`)
	require.NoError(t, c.Root.Remove(ctx, 4))
	requireChange(c, `"nodes removed" nodes=[4]`)
	require.Error(t, c.Root.RaiseLevel(ctx, 200))
	require.Empty(t, c.Logged("format level raised"))
}
