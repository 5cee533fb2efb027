package server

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
)

// readAudit returns the records of an audit topic.
func (c *secureCluster) readAudit(topic string) (records []audit.Record) {
	c.t.Helper()
	for _, value := range newAPI(c.t, c.led.addr).as("root").page("/v1/topics/" + topic + "/records?limit=1000").values() {
		records = append(records, decoded[audit.Record](c.t, value))
	}
	// A record whose commit has timed out is sent again.
	seen := map[string]int{}
	return slices.DeleteFunc(records, func(r audit.Record) bool {
		seen[r.ID+string(r.Outcome)]++
		return seen[r.ID+string(r.Outcome)] > 1
	})
}

// auditRecords is like readAudit, but first has each running node commit its pending records.
func (c *secureCluster) auditRecords(topic string) []audit.Record {
	c.t.Helper()
	for _, n := range c.nodes {
		if n.Member != nil {
			c.eventually("audit records committed", func() error { return n.current.broker.FlushAudit(c.t.Context()) })
		}
	}
	return c.readAudit(topic)
}

// summaries returns one line for each audit record.
func summaries(records []audit.Record) (lines []string) {
	for _, r := range records {
		lines = append(lines, fmt.Sprintf("%s: %s %s %v", r.User, r.Event, r.Outcome, r.Details))
	}
	return lines
}

func TestAuditLogSurvivesTheLeader(t *testing.T) {
	t.Parallel()
	c := startSecure(t, 3, false)
	follower := c.followers(c.led)[0]
	a := newAPI(t, follower.addr)
	token := decoded[api.CreatedToken](t, a.as("root").want(200, "POST /v1/users/root/tokens",
		`{"roles":["zue-admin"],"expires":"2100-01-01T00:00:00Z"}`))
	a.with("Authorization", "Bearer "+token.Token).want(204, "DELETE /v1/topics/theirs", "")
	a.as("reader").want(200, "GET /v1/topics", "") // hiding topics from a list is not a refusal
	a.as("reader").want(403, "DELETE /v1/topics/mine", "")
	a.as("reader").want(403, "DELETE /v1/users/writer", "")
	a.as("misplaced-secret").want(401, "GET /v1/topics", "")
	a.with("Authorization", "Bearer misplaced-secret").want(401, "GET /v1/topics", "")
	a.with("Authorization", "Basic cm9vdDp3cm9uZw==").want(401, "GET /v1/topics", "") // root:wrong
	require.NoError(t, c.led.current.broker.FlushAudit(t.Context()))                  // the follower's events wait for the next leader
	c.led.stop()
	c.led = c.leader()
	require.Error(t, c.kafka("reader", kgo.DisableIdempotentWrite()).
		ProduceSync(t.Context(), &kgo.Record{Topic: "mine"}).FirstErr())

	changes := c.auditRecords(wire.AuditTopic)
	require.Contains(t, summaries(changes), "root: topic deleted succeeded map[topic:theirs]")
	require.Contains(t, summaries(changes),
		"root: token created succeeded map[expires:2100-01-01T00:00:00Z roles:[zue-admin] token:"+token.ID+" user:root]")
	require.Equal(t, token.ID, changes[len(changes)-1].Token)
	accesses := c.auditRecords(wire.AccessAuditTopic)
	require.Subset(t, summaries(accesses), []string{
		"reader: authentication succeeded map[method:password]", "root: authentication succeeded map[method:token]",
		"root: authentication failed map[method:password]", ": authentication failed map[method:password]",
		": authentication failed map[method:token]",
	})
	require.NotRegexp(t, "misplaced|"+token.Token, string(marshaled(t, slices.Concat(changes, accesses))))
	refusals := slices.DeleteFunc(accesses, func(r audit.Record) bool { return r.Outcome != audit.Denied })
	require.Equal(t, []string{
		"reader: authorization denied map[operation:delete resource:mine]",
		"reader: authorization denied map[operation:user deleted resource:user=writer]",
		"reader: authorization denied map[operation:write resource:mine]",
	}, slices.Compact(slices.Sorted(slices.Values(summaries(refusals)))))
}

func TestAuditRecordsAreWrittenRegularlyAndAtShutdown(t *testing.T) {
	t.Parallel()
	c := startSecure(t, 1, false, func(o *broker.Options) { o.AuditInterval = 10 * time.Millisecond })
	logins := func() (count uint64) {
		for _, r := range c.readAudit(wire.AccessAuditTopic) {
			if r.User == "reader" {
				count += r.Count
			}
		}
		return count
	}
	c.connectAs(c.led, "reader")
	require.Eventually(t, func() bool { return logins() > 0 }, patience, 10*time.Millisecond)
	c.connectAs(c.led, "reader")
	c.led.stop()
	c.led.start()
	require.EqualValues(t, 2, logins())
}

func TestAuditLogIsProtected(t *testing.T) {
	t.Parallel()
	c := startSecure(t, 1, false)
	a := newAPI(t, c.led.addr)
	root, manager, auditor := a.as("root"), a.as("writer"), a.as("reader")
	acl := func(principal, on string) string {
		return fmt.Sprintf(`{"principal":%q,"acls":[{"permission":"admin","on":%q}]}`, principal, on)
	}
	for _, on := range []string{"*", "__zue_*", api.ClusterPattern} {
		root.want(204, "POST /v1/acls", acl("User:writer", on))
	}
	root.want(204, "POST /v1/users/reader/roles", `{"role":"auditors"}`)
	const deny = `{"principal":"User:*","acls":[{"permission":"read","on":%q,"deny":true,"host":"10.0.0.1"}]}`
	manager.want(204, "POST /v1/acls", fmt.Sprintf(deny, "_*")) // there is no auditor yet
	for _, topic := range []string{wire.AccessAuditTopic, wire.AuditTopic} {
		path := " /v1/topics/" + topic
		manager.want(403, "GET"+path+"/records", "")
		manager.want(403, "POST /v1/acls", acl("User:writer", topic))
		root.want(204, "POST /v1/acls", acl("Role:auditors", topic))
		manager.want(403, "POST /v1/users/writer/roles", `{"role":"auditors"}`)
		manager.want(403, "POST /v1/users/reader/password", `{"password":"now it is mine"}`)
		manager.want(403, "POST /v1/acls", acl("User:reader", "group:siem"))
		manager.want(403, "POST /v1/acls", acl("Role:auditors", "group:siem"))
		manager.want(403, "POST /v1/acls", fmt.Sprintf(deny, "*"))
		manager.want(204, "POST /v1/acls", fmt.Sprintf(deny, "team.*"))
		auditor.want(200, "GET"+path+"/records", "")
		auditor.want(403, "POST"+path+"/trim", `{"partition":0,"before":0}`)
		auditor.want(403, "PATCH"+path, `{"settings":{"retention.ms":"86400000"}}`)

		require.Error(t, c.kafka("root").ProduceSync(t.Context(), &kgo.Record{Topic: topic}).FirstErr())
		root.want(422, "DELETE"+path, "")
		root.want(422, "PATCH"+path, `{"partitions":2}`)
		for _, s := range []string{
			`"retention.ms":"1"`, `"retention.ms":null`, `"retention.bytes":"99999999"`, `"cleanup.policy":"compact"`,
		} {
			root.want(422, "PATCH"+path, `{"settings":{`+s+`}}`)
		}
		replaced, err := kadm.NewClient(c.kafka("root")).AlterTopicConfigsState(t.Context(), nil, topic)
		require.NoError(t, err)
		require.Error(t, replaced[0].Err)
		root.want(204, "PATCH"+path, `{"settings":{"retention.ms":"86400000"}}`)
	}
	records := summaries(c.auditRecords(wire.AuditTopic))
	require.Contains(t, records, "root: settings changed succeeded map[settings:retention.ms=86400000 topic:__zue_audit]")
	const trim = "POST /v1/topics/__zue_audit/trim"
	root.want(409, trim, fmt.Sprintf(`{"partition":0,"before":%d}`, len(records)+1))
	root.want(200, trim, fmt.Sprintf(`{"partition":0,"before":%d}`, len(records)))
	require.Regexp(t, "^root: partition trimmed requested .*__zue_audit", summaries(c.auditRecords(wire.AuditTopic))[0])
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
	c := startSecure(t, 1, false, func(o *broker.Options) { node.Node, o.Node = o.Node, node })
	a := newAPI(t, c.led.addr)
	root := a.as("root")

	node.space.Store(uint32(core.SpaceForReserved))
	before := len(c.readAudit(wire.AuditTopic))
	require.ErrorIs(t, c.led.current.broker.FlushAudit(t.Context()), core.ErrDiskFull)
	require.Contains(t, fmt.Sprint(c.logged("audit record lost")), "authentication")
	require.Regexp(t, `zue_audit_lost_records_total [1-9]`, root.want(200, "GET /metrics", ""))
	root.want(507, "POST /v1/topics", `{"name":"new"}`)
	root.want(409, "POST /v1/topics", `{"name":"mine"}`)
	var offsets kadm.Offsets
	offsets.AddOffset("mine", 0, 1, -1)
	require.NoError(t, kadm.NewClient(c.kafka("root")).CommitAllOffsets(t.Context(), "g", offsets))
	require.Len(t, c.readAudit(wire.AuditTopic), before, "none of these may use the reserve")
	for i, status := 0, 0; status != 507; i++ {
		require.Less(t, i, 100, "a user can fill the reserve")
		status, _ = a.as("reader").call("POST /v1/users/reader/tokens", "")
	}
	a.as("writer").want(200, "POST /v1/users/writer/tokens", "")
	require.Contains(t, root.want(200, "GET /metrics", ""), "zue_audit_refused_changes_total 1\n")

	node.space.Store(uint32(core.SpaceForNone))
	root.want(507, "DELETE /v1/users/writer", "")
	root.want(507, "DELETE /v1/groups/g", "")
	a.as("writer").want(200, "GET /v1/topics", "") // without a record, there is no change
	root.want(204, "DELETE /v1/topics/theirs", "")
	require.Contains(t, summaries(c.readAudit(wire.AuditTopic)), "root: topic deleted requested map[topic:theirs]")
	require.Empty(t, c.readAudit(wire.AccessAuditTopic))

	node.space.Store(uint32(core.SpaceForAll))
	require.Subset(t, summaries(c.auditRecords(wire.AccessAuditTopic)), []string{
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
	c := startSecure(t, 1, false, func(o *broker.Options) { node.Node, o.Node = o.Node, node })
	node.degraded.Store(true)
	c.connectAs(c.led, "root").snapshot()
	require.NoError(t, c.root.RaiseLevel(t.Context(), uint8(catalog.MaxLevel)))
	require.Len(t, c.logged("audit record postponed"), 4)
	require.Contains(t, newAPI(t, c.led.addr).as("root").want(200, "GET /metrics", ""), "zue_audit_pending_records 4\n")
	require.Error(t, c.led.current.broker.FlushAudit(t.Context()))
	node.degraded.Store(false)
	require.Subset(t, summaries(c.auditRecords(wire.AuditTopic)), []string{
		"root: backup started requested map[node:1]",
		fmt.Sprintf("root: format level raised succeeded map[format_level:%d]", catalog.MaxLevel),
	})
}

func TestShutdownWithoutQuorumLogsAuditRecords(t *testing.T) {
	t.Parallel()
	node := new(degradedNode)
	c := startSecure(t, 1, false, func(o *broker.Options) {
		node.Node, o.Node = o.Node, node
		o.AuditInterval = time.Hour
	})
	node.degraded.Store(true)
	require.Error(t, c.led.current.broker.FlushAudit(t.Context()))
	require.Empty(t, c.logged("audit record lost"))
	c.connectAs(c.led, "reader")
	c.led.stop()
	require.Regexp(t, "(?s)root.*reader", fmt.Sprint(c.logged("audit record lost")))
}

func TestRoutineAndIneffectiveChangesGetNoAuditRecords(t *testing.T) {
	t.Parallel()
	ctx, c := t.Context(), startSecure(t, 1, false)
	a, admin := newAPI(t, c.led.addr), kadm.NewClient(c.kafka("root"))
	p := c.connectAs(c.led, "root")
	p.appendTo(p.create("app-repartition", 1)[0], "record")
	repeatable := func(offset int64) {
		var offsets kadm.Offsets
		offsets.AddOffset("mine", 0, offset, -1)
		require.NoError(t, admin.CommitAllOffsets(ctx, "g", offsets))
		a.as("root").want(200, "POST /v1/topics/mine/trim", `{"partition":0,"before":1}`)
		a.as("reader").want(200, "POST /v1/users/reader/tokens", fmt.Sprintf(`{"hash":"%x"}`, auditedToken[:]))
	}
	repeatable(1)
	before := len(c.auditRecords(wire.AuditTopic))
	repeatable(2)
	a.as("root").want(200, "POST /v1/topics/app-repartition/trim", `{"partition":0,"before":1}`)
	require.Empty(t, a.as("root").page("/v1/topics/app-repartition/records").values())
	a.as("reader").want(404, "DELETE /v1/users/reader/tokens/0123456789abcdef", "")
	_, err := admin.LeaveGroup(ctx, kadm.LeaveGroup("g").InstanceIDs("gone"))
	require.NoError(t, err)
	inTransaction := decoded[kmsg.TxnOffsetCommitRequest](t,
		`{"TransactionalID":"t","Group":"h","Generation":-1,"Topics":[{"Topic":"mine","Partitions":[{}]}]}`)
	_, err = inTransaction.RequestWith(ctx, c.kafka("root"))
	require.NoError(t, err)
	assert.Empty(t, summaries(c.auditRecords(wire.AuditTopic)[before:]))
	require.Subset(t, summaries(c.auditRecords(wire.AccessAuditTopic)), []string{
		"root: routine change requested map[operation:offsets set resource:group=g]",
		"root: routine change requested map[operation:partition trimmed resource:topic=app-repartition]",
		"root: routine change requested map[operation:offsets set resource:group=h]",
		"reader: change of users failed map[operation:token revoked resource:user=reader token=0123456789abcdef]",
	})
}

func TestLargeAuditLogLeavesUsersASmallBudget(t *testing.T) {
	t.Parallel()
	c := startSecure(t, 1, false, func(o *broker.Options) {
		o.DiskSpace = func() (free, size int64) { return 0, 10_000 }
	})
	require.NoError(t, c.root.Grant(t.Context(), "User:reader",
		api.ACL{Permission: api.PermissionDelete, Pattern: "group:g"}))
	c.led.stop()
	c.led.start()
	admin := kadm.NewClient(c.kafka("reader"))
	var err error
	for i := 0; !errors.Is(err, kerr.PolicyViolation); i++ {
		require.Less(t, i, 100, err)
		_, err = admin.DeleteOffsets(t.Context(), "g", kadm.TopicsSet{"mine": {0: {}}})
	}
	require.Contains(t, fmt.Sprint(c.led.Status().Warnings), "__zue_audit takes more than a tenth")
	newAPI(t, c.led.addr).as("root").want(204, "DELETE /v1/users/reader", "")
}

func TestClusterWithoutUsersHasNoAuditLog(t *testing.T) {
	t.Parallel()
	n := startCluster(t, 1).nodes[0]
	admin := connect(t, n.addr, withKey(t, n.dir, nil))
	require.NoError(t, admin.CreateTopics(t.Context(), 1, "orders"))
	require.Error(t, admin.Grant(t.Context(), "User:*", api.ACL{Permission: api.PermissionRead, Pattern: "orders"}))
	require.NoError(t, n.current.broker.FlushAudit(t.Context()))
	require.Equal(t, 2, n.Status().Topics.Count)
}
