//go:build faults

package replication

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/tests/harness"
)

// The leader is killed while ACLs are being created. Each acknowledged ACL survives, no ACL exists without its audit
// record, and the new leader enforces permissions and quotas.
func TestTeamsWhileTheLeaderIsKilled(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	s := besiege(t, func(t *testing.T, flags ...string) *cluster { return newCluster(t, 3, "", flags...) })
	_, _, err := s.honest.Append(ctx, nil, []byte("fills the quota"))
	require.NoError(t, err)
	quota := api.Quota{QuotaEntity: api.QuotaEntity{Prefix: "honest"}, Name: api.StoredBytes, Value: 1}
	_, err = client.Call(ctx, s.root, api.SetQuotas, api.QuotaChanges{Quotas: []api.Quota{quota}})
	require.NoError(t, err)

	var acknowledged []api.ACL
	var count atomic.Int64
	var granter sync.WaitGroup
	granting, stop := context.WithCancel(ctx)
	t.Cleanup(granter.Wait)
	granter.Go(func() {
		for i := 0; granting.Err() == nil; i++ {
			acl := api.ACL{Permission: api.PermissionRead, Pattern: fmt.Sprintf("granted-%06d", i)}
			if s.root.Grant(ctx, "User:"+honestUser, acl) == nil {
				acknowledged = append(acknowledged, acl)
				count.Add(1)
			}
		}
	})
	harness.AwaitCount(t, "ACLs before the kill", 10, count.Load)
	killed := s.leader()
	killed.Kill()
	harness.AwaitCount(t, "ACLs after the kill", count.Load()+10, count.Load)
	stop()
	granter.Wait()

	command := func(args ...string) harness.Result {
		file := filepath.Join(t.TempDir(), "password")
		require.NoError(t, os.WriteFile(file, []byte(password), 0o600))
		return harness.RunClient(t, nil,
			append(args, "--nodes", s.leader().Address(), "--user", "root", "--password-file", file)...)
	}
	users, err := s.root.Users(ctx)
	require.NoError(t, err)
	acls := users[slices.IndexFunc(users, func(u api.User) bool { return u.Name == honestUser })].ACLs
	require.Subset(t, acls, acknowledged)
	auditLog := command("consume", wire.AuditTopic, "--from", "0")
	for _, acl := range acls {
		require.Contains(t, auditLog.Stdout, acl.Pattern, auditLog.Stderr)
	}
	honest := s.connectAs(honestUser, password)
	topic, err := honest.Topic(ctx, "honest")
	require.NoError(t, err)
	_, _, err = topic.Append(ctx, nil, nil)
	assert.ErrorContains(t, err, `prefix "honest"`)
	_, err = honest.Append(ctx, nil, nil)
	assert.ErrorContains(t, err, "not allowed")

	killed.Start()
	s.eventually("the clients of all nodes", func() error {
		listed := command("clients", "--interval", "1ms")
		for _, n := range s.nodes {
			if !regexp.MustCompile(fmt.Sprintf(`\n%d +root `, n.ID)).MatchString(listed.Stdout) {
				return fmt.Errorf("node %d is missing: %+v", n.ID, listed)
			}
		}
		return nil
	})
}
