package auth

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/scram"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/server/internal/errcode"
)

func add(name string) UserChange {
	return UserChange{Op: UserAdd, Name: name, Credentials: []scram.Credential{credential(scram.SHA256)}}
}

func credential(m scram.Mechanism) scram.Credential {
	key := make([]byte, m.KeySize())
	return scram.Credential{Mechanism: m, Iterations: scram.Iterations, Salt: []byte{9}, StoredKey: key, ServerKey: key}
}

var byKey = Identity{Name: "@key"}

// acl is like grant, but comes from Kafka's tools.
func acl(name string, permission api.Permission, pattern string) UserChange {
	m := grant(name, permission, pattern)
	m.Lenient = true
	return m
}

func revoke(m UserChange) UserChange {
	m.Op = DeleteACL
	return m
}

func grant(name string, permission api.Permission, pattern string) UserChange {
	m := UserChange{Op: CreateACL, ACL: api.ACL{Permission: permission, Pattern: pattern}}
	m.Principal.Name, m.Principal.IsRole = strings.CutPrefix(name, api.RolePrincipal)
	return m
}

func denied(m UserChange) UserChange {
	m.ACL.Deny = true
	return m
}

func from(host string, m UserChange) UserChange {
	m.ACL.Host = host
	return m
}

func assign(name, role string) UserChange { return UserChange{Op: AssignRole, Name: name, Role: role} }

// changed makes changes in one step, and returns the table that a node builds from their records.
func changed(t testing.TB, table *Table, changes ...UserChange) *Table {
	t.Helper()
	return changedBy(t, table, byKey, catalog.MaxLevel, changes...)
}

// changedBy is like changed, for any author and format level.
func changedBy(t testing.TB, table *Table, author Identity, level catalog.Level, changes ...UserChange) *Table {
	t.Helper()
	records, err := table.Change(changes, author, level)
	require.NoError(t, err)
	d := table.edit()
	for _, r := range records {
		require.NoError(t, d.apply(string(r.Key), r.Value))
	}
	require.True(t, d.Intact())
	return d.Table
}

// as returns the permissions of a user who has authenticated with its password.
func as(table *Table, name string) Authorizer { return table.permissions(new(table.claim(name, 0))) }

func TestPermissionsOnTransactionalIDs(t *testing.T) {
	table := changed(t, &Table{}, add("root"), add("topics"), add("ids"),
		grant("topics", api.PermissionWrite, "*"), grant("topics", api.PermissionAdmin, "t*"),
		grant("ids", api.PermissionWrite, "transaction:a-*"), grant("ids", api.PermissionDescribe, "transaction:b"))
	topics, ids := as(table, "topics"), as(table, "ids")
	require.NoError(t, All.CheckTransactionalID(api.PermissionWrite, "t"))
	require.ErrorIs(t, topics.CheckTransactionalID(api.PermissionDescribe, "t"), errcode.TransactionalIDForbidden)
	require.Equal(t, ErrNoAuth, deny(ErrNoAuth).CheckTransactionalID(api.PermissionWrite, "t"))
	for id, want := range map[string][2]bool{"a-1": {true, true}, "b": {true, false}, "bb": {false, false}} {
		require.Equal(t, want, [2]bool{ids.MayUseTransactionalID(api.PermissionDescribe, id), ids.MayUseTransactionalID(api.PermissionWrite, id)}, id)
	}
	require.False(t, ids.Allows(api.PermissionWrite, "transaction:a-1") || ids.MayUseGroup(api.PermissionDescribe, "g"))
	require.ErrorIs(t, ids.CheckWriter(), errcode.ClusterForbidden)
}

// An ACL allows what Kafka's allows, and nothing else.
func TestACLsAreExact(t *testing.T) {
	implied := map[api.Permission]api.Permission{
		api.PermissionRead: api.PermissionDescribe, api.PermissionWrite: api.PermissionDescribe, api.PermissionDelete: api.PermissionDescribe,
		api.PermissionAlter: api.PermissionDescribe, api.PermissionAlterConfigs: api.PermissionDescribeConfigs,
	}
	for _, name := range []string{"a", api.Everyone} {
		for on, pattern := range []string{"*", "group:*", "cluster:kafka-cluster", "transaction:*"} {
			for has := api.PermissionDescribe; has.Valid(); has++ {
				table := changed(t, &Table{}, add("root"), add("a"), acl(name, has, pattern))
				r := table.permissions(new(table.claim("a", 0)))
				require.False(t, r.Administrator() || r.Allows(api.PermissionWrite, wire.OffsetsTopic) || r.Allows(api.PermissionRead, wire.UsersTopic))
				for wanted := api.PermissionDescribe; wanted.Valid(); wanted++ {
					var want [4]bool
					want[on] = has == wanted || has == api.PermissionAdmin || implied[has] == wanted
					got := [4]bool{
						r.Allows(wanted, "x"),
						r.MayUseGroup(wanted, "x"),
						r.MayUseCluster(wanted),
						r.MayUseTransactionalID(wanted, "x"),
					}
					require.Equal(t, want, got, "%s with %s on %s", wanted, has, pattern)
				}
			}
		}
	}
}

func TestUsersWithoutPasswords(t *testing.T) {
	early := acl("CN=a", api.PermissionRead, "x")
	table := changed(t, &Table{}, add("root"), early, revoke(acl("root", api.PermissionAdmin, "*")))
	require.True(t, table.users["root"].administrator())
	require.False(t, table.claim("CN=a", 0).Exists)

	table = changed(t, table,
		UserChange{Op: UserSetCredentials, Name: "CN=a", Credentials: []scram.Credential{credential(scram.SHA512)}})
	require.False(t, table.claim("CN=a", scram.SHA256).Exists)
	id := table.claim("CN=a", 0)
	require.True(t, table.permissions(&id).Allows(api.PermissionRead, "x"))
	_, err := table.Change([]UserChange{acl("CN=a", api.PermissionWrite, "x")}, id.Author(), catalog.MaxLevel)
	require.ErrorIs(t, err, errcode.ClusterForbidden)

	table = changed(t, table, UserChange{Op: UserDeleteCredential, Name: "CN=a", Mechanism: scram.SHA512})
	require.Equal(t, ErrAuthEnded, table.permissions(&id).Err)
	require.True(t, table.Exists("CN=a"))
	require.False(t, changed(t, table, revoke(early), denied(early)).Exists("CN=a"), "it would get the ACLs of User:*")
}

func TestInvalidChanges(t *testing.T) {
	table := changed(t, &Table{}, add("root"), add("root")) // a retry
	before := table.Summary()
	for _, m := range []UserChange{
		add(""), add("@key"), add("a\n"), add(strings.Repeat("a", 65)), {Op: UserAdd, Name: "weak"},
		{Op: UserAdd, Name: "root", Credentials: scram.NewCredentials("other")},
		{Op: UserSetCredentials, Name: "*", Credentials: add("").Credentials},
		{
			Op:          UserPassword,
			Name:        "root",
			Credentials: []scram.Credential{credential(scram.SHA256), credential(scram.SHA256)},
		},
		{Op: UserPassword, Name: "root", Credentials: []scram.Credential{{Mechanism: 3, Iterations: scram.Iterations}}},
		{
			Op:          UserPassword,
			Name:        "root",
			Credentials: []scram.Credential{{Mechanism: scram.SHA256, Iterations: scram.Iterations}},
		},
		acl("root", 0, "a"), acl("root", api.PermissionClusterAction+1, "a"),
		{Op: UserDeleteCredential, Name: "root", Mechanism: scram.SHA256},
		acl("root", api.PermissionRead, "cluster:other"), acl("root", api.PermissionRead, "groups:a"),
		acl("root", api.PermissionRead, "a\tb"), acl("root", api.PermissionRead, `"*"`),
		from("db.example", acl("a", api.PermissionRead, "a")), from("::ffff:10.0.0.0/104", acl("a", api.PermissionRead, "a")),
		denied(grant("root", api.PermissionRead, "a")), acl("Role:zue-admin", api.PermissionRead, "a"),
		assign("*", "r"), assign("nobody", "r"), assign("root", ""), {Op: DeleteRole, Role: api.AdminRole},
		{Op: UserSetCredentials, Name: "oidc:a", Credentials: add("").Credentials}, createToken("oidc:a", "t"),
		acl("@key", api.PermissionRead, "a"),
		grant("nobody", api.PermissionRead, "a"), grant("root", api.PermissionRead, ""), grant("root", api.PermissionRead, "a*b"),
		grant("root", api.PermissionRead, "transaction:a"), grant("root", api.PermissionWrite, "transaction:"),
		grant("root", api.PermissionWrite, "group:a"), grant("root", api.PermissionRead, "group:\xff"),
		{Op: UserDelete, Name: "root"}, {Op: UnassignRole, Name: "root", Role: api.AdminRole},
		revoke(grant("root", api.PermissionRead, "a")),
	} {
		_, err := table.Change([]UserChange{add("half"), m}, byKey, catalog.MaxLevel)
		require.ErrorAs(t, err, new(*errcode.Error), "%+v", m)
	}
	require.Equal(t, before, table.Summary())
	_, err := new(Table).Change([]UserChange{acl("a", api.PermissionRead, "a")}, byKey, catalog.MaxLevel)
	require.ErrorIs(t, err, errcode.UnknownUser, "an ACL would require authentication without an administrator")
}

func TestUnknownUsersHaveStableSalts(t *testing.T) {
	table := changed(t, &Table{}, add("root"))
	require.Equal(t, table.claim("x", 0).Credential, changed(t, table, add("a")).claim("x", 0).Credential)
	require.NotEqual(t, table.claim("x", 0).Credential, table.claim("y", 0).Credential)
	require.NotEqual(t, table.claim("x", 0).Credential, changed(t, &Table{}, add("root")).claim("x", 0).Credential)
}

// A newer follower may forward a kind of change that this leader does not know, such as one that locks a user out.
func TestUnknownChangeIsRefused(t *testing.T) {
	require.ErrorIs(t, Validate(UserChange{Op: lastUserOp + 1, Name: "root"}), errcode.InvalidRequest)
}
