package auth

import (
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/scram"
	"github.com/zue-log/zue/net/wire"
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

func acl(name string, right api.Permission, pattern string) UserChange {
	m := grant(name, right, pattern)
	m.Grant.ACL = true
	return m
}

func revoke(m UserChange) UserChange {
	m.Op = UserRevoke
	return m
}

func grant(name string, right api.Permission, pattern string) UserChange {
	return UserChange{Op: UserGrant, Name: name, Grant: api.Grant{Permission: right, Pattern: pattern}}
}

func changed(t testing.TB, table *Table, changes ...UserChange) *Table {
	for _, m := range changes {
		b, err := table.Change([]UserChange{m}, byKey)
		require.NoError(t, err)
		table, err = Parse(b)
		require.NoError(t, err)
	}
	return table
}

func TestGolden(t *testing.T) {
	table := changed(t, &Table{}, add("al"), acl("*", api.PermissionCreate, "a"))
	table.seed = [32]byte{7}
	token := withDetails(createToken("al", "zue_example"), "ci", 2000)
	token.Token.Created = time.UnixMilli(1000).UTC()
	require.NoError(t, table.apply(token))
	key := strings.Repeat("A", 43) + "="
	want := `{"version":4,"seed":"Bw` + key[2:] + `","users":[{"name":"*","grants":[{"permission":"create","on":"a","acl":true}]},` +
		`{"name":"al","credentials":[{"mechanism":1,"iterations":8192,"salt":"CQ==","stored_key":"` + key + `","server_key":"` + key + `"}],` +
		`"grants":[{"permission":"admin","on":"*","acl":false}],"tokens":[{"hash":"4d7563d3b599b2ff59afea22931137f33d5f82e25d62a7f7b4b15b7d6af624e7",` +
		`"label":"ci","created":"1970-01-01T00:00:01Z","expires":"1970-01-01T00:00:02Z"}]}]}`
	require.Equal(t, want, string(table.encode()))
}

func TestPermissions(t *testing.T) {
	table := changed(t, &Table{}, add("root"), add("a"), add("b"), add("none"),
		grant("a", api.PermissionRead, "*"), grant("b", api.PermissionAdmin, "g*"),
		grant("b", api.PermissionWrite, "x"), grant("a", api.PermissionRead, "group:a-*"))
	permissions := func(user string) Authorizer { return Authorizer{user: table.users[user], table: table} }
	a, b := permissions("a"), permissions("b")
	require.True(t, b.Allows(api.PermissionRead, "g") && b.Allows(api.PermissionDescribe, "x"))
	require.False(t, b.Administrator() || b.Allows(api.PermissionRead, "x") || b.Allows(api.PermissionWrite, "xy"))
	require.ErrorIs(t, a.CheckWriter(), errcode.ClusterForbidden)
	require.False(t, a.Allows(api.PermissionRead, wire.OffsetsTopic) || All.Allows(api.PermissionRead, wire.UsersTopic))
	for user, want := range map[string][2]bool{
		"root": {true, true}, "a": {true, true}, "b": {false, true}, "none": {false, false},
	} {
		r := permissions(user)
		require.Equal(t, want,
			[2]bool{r.MayUseGroup(api.PermissionRead, "a-1"), r.MayUseGroup(api.PermissionRead, "free")}, user)
	}
}

func TestPermissionsOnTransactionalIDs(t *testing.T) {
	table := changed(t, &Table{}, add("root"), add("topics"), add("ids"),
		grant("topics", api.PermissionWrite, "*"), grant("topics", api.PermissionAdmin, "t*"),
		grant("ids", api.PermissionWrite, "transaction:a-*"), grant("ids", api.PermissionDescribe, "transaction:b"))
	topics, ids := Authorizer{user: table.users["topics"], table: table}, Authorizer{user: table.users["ids"], table: table}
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
			for has := api.PermissionDescribe; has <= api.MaxPermission; has++ {
				table := changed(t, &Table{}, add("root"), add("a"), acl(name, has, pattern))
				r := table.permissions(new(table.claim("a", 0)))
				require.False(t, r.Administrator() || r.Allows(api.PermissionWrite, wire.OffsetsTopic) || r.Allows(api.PermissionRead, wire.UsersTopic))
				for wanted := api.PermissionDescribe; wanted <= api.MaxPermission; wanted++ {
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
	_, err := table.Change([]UserChange{acl("CN=a", api.PermissionWrite, "x")}, id.Author())
	require.ErrorIs(t, err, errcode.ClusterForbidden)

	table = changed(t, table, UserChange{Op: UserDeleteCredential, Name: "CN=a", Mechanism: scram.SHA512})
	require.Equal(t, ErrAuthEnded, table.permissions(&id).Err)
	require.Len(t, table.List(), 2)
	require.Len(t, changed(t, table, revoke(early)).List(), 1)
}

func TestInvalidChanges(t *testing.T) {
	table := changed(t, &Table{}, add("root"), add("root")) // a retry
	before := table.encode()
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
		acl("root", 0, "a"), acl("root", api.MaxPermission+1, "a"),
		{Op: UserDeleteCredential, Name: "root", Mechanism: scram.SHA256},
		grant("root", api.PermissionCreate, "a"), grant("root", api.PermissionAdmin, "cluster:kafka-cluster"), acl("@key", api.PermissionRead, "a"),
		grant("nobody", api.PermissionRead, "a"), grant("root", api.PermissionRead, ""), grant("root", api.PermissionRead, "a*b"),
		grant("root", api.PermissionRead, "transaction:a"), grant("root", api.PermissionWrite, "transaction:"),
		grant("root", api.PermissionWrite, "group:a"), grant("root", api.PermissionRead, "group:\xff"),
		{Op: UserDelete, Name: "root"}, {Op: UserRevoke, Name: "root", Grant: Everything},
		{Op: UserRevoke, Name: "root", Grant: api.Grant{Permission: api.PermissionRead, Pattern: "a"}},
	} {
		_, err := table.Change([]UserChange{add("half"), m}, byKey)
		require.ErrorAs(t, err, new(*errcode.Error), "%+v", m)
	}
	require.Equal(t, before, table.encode())
	_, err := new(Table).Change([]UserChange{acl("a", api.PermissionRead, "a")}, byKey)
	require.ErrorIs(t, err, errcode.UnknownUser, "an ACL would require authentication without an administrator")
}

func TestUnknownUsersHaveStableSalts(t *testing.T) {
	table := changed(t, &Table{}, add("root"))
	require.Equal(t, table.claim("x", 0).Credential, changed(t, table, add("a")).claim("x", 0).Credential)
	require.NotEqual(t, table.claim("x", 0).Credential, table.claim("y", 0).Credential)
	require.NotEqual(t, table.claim("x", 0).Credential, changed(t, &Table{}, add("root")).claim("x", 0).Credential)
}

// A table that can be read can be written and read again. Otherwise one change would lock out all users.
func FuzzParse(f *testing.F) {
	f.Add(changed(f, &Table{}, add("root"), grant("root", api.PermissionRead, "group:a*")).encode())
	f.Add(changed(f, &Table{}, add("root"), withDetails(createToken("root", "t"), "ci", 1<<45)).encode())
	f.Fuzz(func(t *testing.T, b []byte) {
		if table, err := Parse(b); err == nil {
			again, err := Parse(table.encode())
			require.NoError(t, err)
			require.Equal(t, table.encode(), again.encode())
		}
	})
}
