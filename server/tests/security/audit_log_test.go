package security_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/server/internal/audit"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/servertest"
)

func TestAuditLogSurvivesTheLeader(t *testing.T) {
	t.Parallel()
	c := servertest.StartSecure(t, 3, false)
	follower := c.Followers(c.Led)[0]
	a := servertest.NewAPI(t, follower.Address)
	token := servertest.Decoded[api.CreatedToken](t, a.As("root").Want(200, "POST /v1/users/root/tokens",
		`{"roles":["zue-admin"],"expires":"2100-01-01T00:00:00Z"}`))
	a.With("Authorization", "Bearer "+token.Token).Want(204, "DELETE /v1/topics/theirs", "")
	a.As("reader").Want(200, "GET /v1/topics", "") // hiding topics from a list is not a refusal
	a.As("reader").Want(403, "DELETE /v1/topics/mine", "")
	a.As("reader").Want(403, "DELETE /v1/users/writer", "")
	a.As("misplaced-secret").Want(401, "GET /v1/topics", "")
	a.With("Authorization", "Bearer misplaced-secret").Want(401, "GET /v1/topics", "")
	a.With("Authorization", "Basic cm9vdDp3cm9uZw==").Want(401, "GET /v1/topics", "") // root:wrong
	// the follower's events wait for the next leader
	require.NoError(t, c.Led.Instance().Broker.Audit.Flush(t.Context()))
	c.Led.Shutdown()
	c.Led = c.Leader()
	require.Error(t, c.Kafka("reader", kgo.DisableIdempotentWrite()).
		ProduceSync(t.Context(), &kgo.Record{Topic: "mine"}).FirstErr())

	changes := c.AuditRecords(wire.AuditTopic)
	require.Contains(t, servertest.AuditSummaries(changes), "root: topic deleted succeeded map[topic:theirs]")
	require.Contains(t, servertest.AuditSummaries(changes),
		"root: token created succeeded map[expires:2100-01-01T00:00:00Z roles:[zue-admin] token:"+token.ID+" user:root]")
	require.Equal(t, token.ID, changes[len(changes)-1].Token)
	accesses := c.AuditRecords(wire.AccessAuditTopic)
	require.Subset(t, servertest.AuditSummaries(accesses), []string{
		"reader: authentication succeeded map[method:password]", "root: authentication succeeded map[method:token]",
		"root: authentication failed map[method:password]", ": authentication failed map[method:password]",
		": authentication failed map[method:token]",
	})
	require.NotRegexp(t, "misplaced|"+token.Token, string(servertest.Marshaled(t, slices.Concat(changes, accesses))))
	refusals := slices.DeleteFunc(accesses, func(r audit.Record) bool { return r.Outcome != audit.Denied })
	require.Equal(t, []string{
		"reader: authorization denied map[operation:delete resource:mine]",
		"reader: authorization denied map[operation:user deleted resource:user=writer]",
		"reader: authorization denied map[operation:write resource:mine]",
	}, slices.Compact(slices.Sorted(slices.Values(servertest.AuditSummaries(refusals)))))
}

func TestAuditRecordsAreWrittenRegularlyAndAtShutdown(t *testing.T) {
	t.Parallel()
	c := servertest.StartSecure(t, 1, false, func(o *broker.Options) { o.AuditInterval = 10 * time.Millisecond })
	logins := func() (count uint64) {
		for _, r := range c.ReadAudit(wire.AccessAuditTopic) {
			if r.User == "reader" {
				count += r.Count
			}
		}
		return count
	}
	c.ConnectAs(c.Led, "reader")
	require.Eventually(t, func() bool { return logins() > 0 }, servertest.Patience, 10*time.Millisecond)
	c.ConnectAs(c.Led, "reader")
	c.Led.Shutdown()
	c.Led.Start()
	require.EqualValues(t, 2, logins())
}

func TestAuditLogIsProtected(t *testing.T) {
	t.Parallel()
	c := servertest.StartSecure(t, 1, false)
	a := servertest.NewAPI(t, c.Led.Address)
	root, manager, auditor := a.As("root"), a.As("writer"), a.As("reader")
	acl := func(principal, on string) string {
		return fmt.Sprintf(`{"principal":%q,"acls":[{"permission":"admin","on":%q}]}`, principal, on)
	}
	for _, on := range []string{"*", "__zue_*", api.ClusterPattern} {
		root.Want(204, "POST /v1/acls", acl("User:writer", on))
	}
	root.Want(204, "POST /v1/users/reader/roles", `{"role":"auditors"}`)
	const deny = `{"principal":"User:*","acls":[{"permission":"read","on":%q,"deny":true,"host":"10.0.0.1"}]}`
	manager.Want(204, "POST /v1/acls", fmt.Sprintf(deny, "_*")) // there is no auditor yet
	for _, topic := range []string{wire.AccessAuditTopic, wire.AuditTopic} {
		path := " /v1/topics/" + topic
		manager.Want(403, "GET"+path+"/records", "")
		manager.Want(403, "POST /v1/acls", acl("User:writer", topic))
		root.Want(204, "POST /v1/acls", acl("Role:auditors", topic))
		manager.Want(403, "POST /v1/users/writer/roles", `{"role":"auditors"}`)
		manager.Want(403, "POST /v1/users/reader/password", `{"password":"now it is mine"}`)
		manager.Want(403, "POST /v1/acls", acl("User:reader", "group:siem"))
		manager.Want(403, "POST /v1/acls", acl("Role:auditors", "group:siem"))
		manager.Want(403, "POST /v1/acls", fmt.Sprintf(deny, "*"))
		manager.Want(204, "POST /v1/acls", fmt.Sprintf(deny, "team.*"))
		auditor.Want(200, "GET"+path+"/records", "")
		auditor.Want(403, "POST"+path+"/trim", `{"partition":0,"before":0}`)
		auditor.Want(403, "PATCH"+path, `{"settings":{"retention.ms":"86400000"}}`)

		require.Error(t, c.Kafka("root").ProduceSync(t.Context(), &kgo.Record{Topic: topic}).FirstErr())
		root.Want(422, "DELETE"+path, "")
		root.Want(422, "PATCH"+path, `{"partitions":2}`)
		for _, s := range []string{
			`"retention.ms":"1"`, `"retention.ms":null`, `"retention.bytes":"99999999"`, `"cleanup.policy":"compact"`,
		} {
			root.Want(422, "PATCH"+path, `{"settings":{`+s+`}}`)
		}
		replaced, err := kadm.NewClient(c.Kafka("root")).AlterTopicConfigsState(t.Context(), nil, topic)
		require.NoError(t, err)
		require.Error(t, replaced[0].Err)
		root.Want(204, "PATCH"+path, `{"settings":{"retention.ms":"86400000"}}`)
	}
	records := servertest.AuditSummaries(c.AuditRecords(wire.AuditTopic))
	require.Contains(t, records, "root: settings changed succeeded map[settings:retention.ms=86400000 topic:__zue_audit]")
	const trim = "POST /v1/topics/__zue_audit/trim"
	root.Want(409, trim, fmt.Sprintf(`{"partition":0,"before":%d}`, len(records)+1))
	root.Want(200, trim, fmt.Sprintf(`{"partition":0,"before":%d}`, len(records)))
	require.Regexp(t, "^root: partition trimmed requested .*__zue_audit",
		servertest.AuditSummaries(c.AuditRecords(wire.AuditTopic))[0])
}

// fullNode refuses the broker's appends as if the disks had only this much free space.
type fullNode struct {
	broker.Node
	space atomic.Uint32 // a core.FreeSpace
}

func (n *fullNode) RefusalOfRecords() error {
	if core.FreeSpace(n.space.Load()) != core.SpaceForAll {
		return core.ErrDiskFull
	}
	return nil
}

func (n *fullNode) Append(ctx context.Context, a *core.Append) error {
	if core.FreeSpace(n.space.Load()) == core.SpaceForNone && len(a.Batches) > 0 && !a.Batches[0].Essential {
		return core.ErrDiskFull
	}
	return n.Node.Append(ctx, a)
}

func TestAuditLogOnFullDisk(t *testing.T) {
	t.Parallel()
	node := new(fullNode)
	c := servertest.StartSecure(t, 1, false, func(o *broker.Options) { node.Node, o.Node = o.Node, node })
	a := servertest.NewAPI(t, c.Led.Address)
	root := a.As("root")

	node.space.Store(uint32(core.SpaceForReserved))
	before := len(c.ReadAudit(wire.AuditTopic))
	require.ErrorIs(t, c.Led.Instance().Broker.Audit.Flush(t.Context()), core.ErrDiskFull)
	require.Contains(t, fmt.Sprint(c.Logged("audit record lost")), "authentication")
	require.Regexp(t, `zue_audit_lost_records_total [1-9]`, root.Want(200, "GET /metrics", ""))
	root.Want(507, "POST /v1/topics", `{"name":"new"}`)
	root.Want(409, "POST /v1/topics", `{"name":"mine"}`)
	var offsets kadm.Offsets
	offsets.AddOffset("mine", 0, 1, -1)
	require.NoError(t, kadm.NewClient(c.Kafka("root")).CommitAllOffsets(t.Context(), "g", offsets))
	require.Len(t, c.ReadAudit(wire.AuditTopic), before, "none of these may use the reserve")
	for i, status := 0, 0; status != 507; i++ {
		require.Less(t, i, 100, "a user can fill the reserve")
		status, _ = a.As("reader").Call("POST /v1/users/reader/tokens", "")
	}
	a.As("writer").Want(200, "POST /v1/users/writer/tokens", "")
	require.Contains(t, root.Want(200, "GET /metrics", ""), "zue_audit_refused_changes_total 1\n")

	node.space.Store(uint32(core.SpaceForNone))
	root.Want(507, "DELETE /v1/users/writer", "")
	root.Want(507, "DELETE /v1/groups/g", "")
	a.As("writer").Want(200, "GET /v1/topics", "") // without a record, there is no change
	root.Want(204, "DELETE /v1/topics/theirs", "")
	require.Contains(t, servertest.AuditSummaries(c.ReadAudit(wire.AuditTopic)),
		"root: topic deleted requested map[topic:theirs]")
	require.Empty(t, c.ReadAudit(wire.AccessAuditTopic))

	node.space.Store(uint32(core.SpaceForAll))
	require.Subset(t, servertest.AuditSummaries(c.AuditRecords(wire.AccessAuditTopic)), []string{
		"writer: authentication succeeded map[method:password]",
		"root: routine change requested map[operation:offsets set resource:group=g]",
	})
}

// degradedNode refuses the broker's appends while too few replicas are said to be in sync.
type degradedNode struct {
	broker.Node
	degraded atomic.Bool
}

func (n *degradedNode) Append(ctx context.Context, a *core.Append) error {
	if n.degraded.Load() {
		return core.ErrInsufficientISR
	}
	return n.Node.Append(ctx, a)
}

func TestRescueWithoutQuorumIsAuditedLater(t *testing.T) {
	t.Parallel()
	node := new(degradedNode)
	c := servertest.StartSecure(t, 1, false, func(o *broker.Options) { node.Node, o.Node = o.Node, node })
	node.degraded.Store(true)
	c.ConnectAs(c.Led, "root").Snapshot()
	require.NoError(t, c.Root.RaiseLevel(t.Context(), uint8(catalog.MaxLevel)))
	require.Len(t, c.Logged("audit record postponed"), 4)
	require.Contains(t, servertest.NewAPI(t, c.Led.Address).As("root").Want(200, "GET /metrics", ""),
		"zue_audit_pending_records 4\n")
	require.Error(t, c.Led.Instance().Broker.Audit.Flush(t.Context()))
	node.degraded.Store(false)
	require.Subset(t, servertest.AuditSummaries(c.AuditRecords(wire.AuditTopic)), []string{
		"root: backup started requested map[node:1]",
		fmt.Sprintf("root: format level raised succeeded map[format_level:%d]", catalog.MaxLevel),
	})
}

func TestShutdownWithoutQuorumLogsAuditRecords(t *testing.T) {
	t.Parallel()
	node := new(degradedNode)
	c := servertest.StartSecure(t, 1, false, func(o *broker.Options) {
		node.Node, o.Node = o.Node, node
		o.AuditInterval = time.Hour
	})
	node.degraded.Store(true)
	require.Error(t, c.Led.Instance().Broker.Audit.Flush(t.Context()))
	require.Empty(t, c.Logged("audit record lost"))
	c.ConnectAs(c.Led, "reader")
	c.Led.Shutdown()
	require.Regexp(t, "(?s)root.*reader", fmt.Sprint(c.Logged("audit record lost")))
}

func TestRoutineAndIneffectiveChangesGetNoAuditRecords(t *testing.T) {
	t.Parallel()
	ctx, c := t.Context(), servertest.StartSecure(t, 1, false)
	a, admin := servertest.NewAPI(t, c.Led.Address), kadm.NewClient(c.Kafka("root"))
	p := c.ConnectAs(c.Led, "root")
	p.AppendTo(p.Create("app-repartition", 1)[0], "record")
	repeatable := func(offset int64) {
		var offsets kadm.Offsets
		offsets.AddOffset("mine", 0, offset, -1)
		require.NoError(t, admin.CommitAllOffsets(ctx, "g", offsets))
		a.As("root").Want(200, "POST /v1/topics/mine/trim", `{"partition":0,"before":1}`)
		a.As("reader").Want(200, "POST /v1/users/reader/tokens", fmt.Sprintf(`{"hash":"%x"}`, auditedToken[:]))
	}
	repeatable(1)
	before := len(c.AuditRecords(wire.AuditTopic))
	repeatable(2)
	a.As("root").Want(200, "POST /v1/topics/app-repartition/trim", `{"partition":0,"before":1}`)
	require.Empty(t, a.As("root").Page("/v1/topics/app-repartition/records").Values())
	a.As("reader").Want(404, "DELETE /v1/users/reader/tokens/0123456789abcdef", "")
	_, err := admin.LeaveGroup(ctx, kadm.LeaveGroup("g").InstanceIDs("gone"))
	require.NoError(t, err)
	inTransaction := servertest.Decoded[kmsg.TxnOffsetCommitRequest](t,
		`{"TransactionalID":"t","Group":"h","Generation":-1,"Topics":[{"Topic":"mine","Partitions":[{}]}]}`)
	_, err = inTransaction.RequestWith(ctx, c.Kafka("root"))
	require.NoError(t, err)
	assert.Empty(t, servertest.AuditSummaries(c.AuditRecords(wire.AuditTopic)[before:]))
	require.Subset(t, servertest.AuditSummaries(c.AuditRecords(wire.AccessAuditTopic)), []string{
		"root: routine change requested map[operation:offsets set resource:group=g]",
		"root: routine change requested map[operation:partition trimmed resource:topic=app-repartition]",
		"root: routine change requested map[operation:offsets set resource:group=h]",
		"reader: change of users failed map[operation:token revoked resource:user=reader token=0123456789abcdef]",
	})
}

func TestLargeAuditLogLeavesUsersASmallBudget(t *testing.T) {
	t.Parallel()
	c := servertest.StartSecure(t, 1, false, func(o *broker.Options) {
		o.DiskSpace = func() (free, size int64) { return 0, 10_000 }
	})
	require.NoError(t, c.Root.Grant(t.Context(), "User:reader",
		api.ACL{Permission: api.PermissionDelete, Pattern: "group:g"}))
	c.Led.Shutdown()
	c.Led.Start()
	admin := kadm.NewClient(c.Kafka("reader"))
	var err error
	for i := 0; !errors.Is(err, kerr.PolicyViolation); i++ {
		require.Less(t, i, 100, err)
		_, err = admin.DeleteOffsets(t.Context(), "g", kadm.TopicsSet{"mine": {0: {}}})
	}
	require.Contains(t, fmt.Sprint(c.Led.Status().Warnings), "__zue_audit takes more than a tenth")
	servertest.NewAPI(t, c.Led.Address).As("root").Want(204, "DELETE /v1/users/reader", "")
}

func TestClusterWithoutUsersHasNoAuditLog(t *testing.T) {
	t.Parallel()
	n := servertest.StartCluster(t, 1).Nodes[0]
	admin := servertest.Connect(t, n.Address, servertest.WithKey(t, n.Dir, nil))
	require.NoError(t, admin.CreateTopics(t.Context(), 1, "orders"))
	require.Error(t, admin.Grant(t.Context(), "User:*", api.ACL{Permission: api.PermissionRead, Pattern: "orders"}))
	require.NoError(t, n.Instance().Broker.Audit.Flush(t.Context()))
	require.Equal(t, 2, n.Status().Topics.Count)
}
