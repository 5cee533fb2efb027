package auth

import (
	"encoding/hex"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/scram"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/internal/fault"
)

func add(name string) wire.UserChangeRequest {
	return wire.UserChangeRequest{Op: wire.UserAdd, Name: name, Credentials: []scram.Credential{credential(scram.SHA256)}}
}

func credential(m scram.Mechanism) scram.Credential {
	key := make([]byte, m.KeySize())
	return scram.Credential{Mechanism: m, Iterations: scram.Iterations, Salt: []byte{9}, StoredKey: key, ServerKey: key}
}

var byKey = Identity{Name: "@key"}

func acl(name string, right wire.Right, pattern string) wire.UserChangeRequest {
	m := grant(name, right, pattern)
	m.Grant.ACL = true
	return m
}

func revoke(m wire.UserChangeRequest) wire.UserChangeRequest {
	m.Op = wire.UserRevoke
	return m
}

func grant(name string, right wire.Right, pattern string) wire.UserChangeRequest {
	return wire.UserChangeRequest{Op: wire.UserGrant, Name: name, Grant: wire.Grant{Right: right, Pattern: pattern}}
}

func changed(t testing.TB, table *Table, changes ...wire.UserChangeRequest) *Table {
	for _, m := range changes {
		b, err := table.Change([]wire.UserChangeRequest{m}, byKey)
		require.NoError(t, err)
		table, err = Parse(b)
		require.NoError(t, err)
	}
	return table
}

func TestGolden(t *testing.T) {
	table := changed(t, &Table{}, add("al"), acl("*", wire.RightCreate, "a"))
	table.seed = [32]byte{7}
	want := "02 07" + strings.Repeat("00", 31) + // version, seed
		"0b000000 54 01 01000000 2a 00000000" + // add * without credentials
		"0d000000 54 04 01000000 2a 85 01000000 61" + // its ACL: create on a
		"56000000 54 01 02000000 616c 01000000 01 00200000 01000000 09" + strings.Repeat("00", 64) + // add al
		"0e000000 54 04 02000000 616c 04 01000000 2a" // grant admin on *
	require.Equal(t, strings.ReplaceAll(want, " ", ""), hex.EncodeToString(table.encode()))
}

func TestRights(t *testing.T) {
	table := changed(t, &Table{}, add("root"), add("a"), add("b"), add("none"),
		grant("a", wire.RightRead, "*"), grant("b", wire.RightAdmin, "g*"), grant("b", wire.RightWrite, "x"), grant("a", wire.RightRead, "group:a-*"))
	rights := func(user string) Rights { return Rights{user: table.users[user], table: table} }
	a, b := rights("a"), rights("b")
	require.True(t, b.May(wire.RightRead, "g") && b.May(wire.RightDescribe, "x"))
	require.False(t, b.Administrator() || b.May(wire.RightRead, "x") || b.May(wire.RightWrite, "xy"))
	require.ErrorIs(t, a.CheckWriter(), fault.ClusterForbidden)
	require.False(t, a.May(wire.RightRead, wire.OffsetsTopic) || All.May(wire.RightRead, wire.UsersTopic))
	for user, want := range map[string][2]bool{"root": {true, true}, "a": {true, true}, "b": {false, true}, "none": {false, false}} {
		r := rights(user)
		require.Equal(t, want, [2]bool{r.MayUseGroup(wire.RightRead, "a-1"), r.MayUseGroup(wire.RightRead, "free")}, user)
	}
}

func TestRightsOnTransactionalIDs(t *testing.T) {
	table := changed(t, &Table{}, add("root"), add("topics"), add("ids"),
		grant("topics", wire.RightWrite, "*"), grant("topics", wire.RightAdmin, "t*"),
		grant("ids", wire.RightWrite, "transaction:a-*"), grant("ids", wire.RightDescribe, "transaction:b"))
	topics, ids := Rights{user: table.users["topics"], table: table}, Rights{user: table.users["ids"], table: table}
	require.NoError(t, All.CheckTransactionalID(wire.RightWrite, "t"))
	require.ErrorIs(t, topics.CheckTransactionalID(wire.RightDescribe, "t"), fault.TransactionalIDForbidden)
	require.Equal(t, ErrNoLogin, deny(ErrNoLogin).CheckTransactionalID(wire.RightWrite, "t"))
	for id, want := range map[string][2]bool{"a-1": {true, true}, "b": {true, false}, "bb": {false, false}} {
		require.Equal(t, want, [2]bool{ids.MayUseTransactionalID(wire.RightDescribe, id), ids.MayUseTransactionalID(wire.RightWrite, id)}, id)
	}
	require.False(t, ids.May(wire.RightWrite, "transaction:a-1") || ids.MayUseGroup(wire.RightDescribe, "g"))
	require.ErrorIs(t, ids.CheckWriter(), fault.ClusterForbidden)
}

// An ACL allows what Kafka's allows, and nothing else.
func TestACLsAreExact(t *testing.T) {
	implied := map[wire.Right]wire.Right{
		wire.RightRead: wire.RightDescribe, wire.RightWrite: wire.RightDescribe, wire.RightDelete: wire.RightDescribe,
		wire.RightAlter: wire.RightDescribe, wire.RightAlterConfigs: wire.RightDescribeConfigs,
	}
	for _, name := range []string{"a", wire.Everyone} {
		for on, pattern := range []string{"*", "group:*", "cluster:kafka-cluster", "transaction:*"} {
			for has := wire.RightDescribe; has <= wire.MaxRight; has++ {
				table := changed(t, &Table{}, add("root"), add("a"), acl(name, has, pattern))
				r := table.rights(new(table.claim("a", 0)))
				require.False(t, r.Administrator() || r.May(wire.RightWrite, wire.OffsetsTopic) || r.May(wire.RightRead, wire.UsersTopic))
				for wanted := wire.RightDescribe; wanted <= wire.MaxRight; wanted++ {
					var want [4]bool
					want[on] = has == wanted || has == wire.RightAdmin || implied[has] == wanted
					got := [4]bool{r.May(wanted, "x"), r.MayUseGroup(wanted, "x"), r.MayUseCluster(wanted), r.MayUseTransactionalID(wanted, "x")}
					require.Equal(t, want, got, "%s with %s on %s", wanted, has, pattern)
				}
			}
		}
	}
}

func TestUsersWithoutPasswords(t *testing.T) {
	early := acl("CN=a", wire.RightRead, "x")
	table := changed(t, &Table{}, add("root"), early, revoke(acl("root", wire.RightAdmin, "*")))
	require.True(t, table.users["root"].administrator())
	require.False(t, table.claim("CN=a", 0).Exists)

	table = changed(t, table, wire.UserChangeRequest{Op: wire.UserSetCredentials, Name: "CN=a", Credentials: []scram.Credential{credential(scram.SHA512)}})
	require.False(t, table.claim("CN=a", scram.SHA256).Exists)
	id := table.claim("CN=a", 0)
	require.True(t, table.rights(&id).May(wire.RightRead, "x"))
	_, err := table.Change([]wire.UserChangeRequest{acl("CN=a", wire.RightWrite, "x")}, id.Author())
	require.ErrorIs(t, err, fault.ClusterForbidden)

	table = changed(t, table, wire.UserChangeRequest{Op: wire.UserDeleteCredential, Name: "CN=a", Mechanism: scram.SHA512})
	require.Equal(t, ErrLoginEnded, table.rights(&id).Err)
	require.Len(t, table.List(), 2)
	require.Len(t, changed(t, table, revoke(early)).List(), 1)
}

func TestInvalidChanges(t *testing.T) {
	table := changed(t, &Table{}, add("root"), add("root")) // a retry
	before := table.encode()
	for _, m := range []wire.UserChangeRequest{
		add(""), add("@key"), add("a\n"), add(strings.Repeat("a", 65)), {Op: wire.UserAdd, Name: "weak"},
		{Op: wire.UserAdd, Name: "root", Credentials: scram.NewCredentials("other")},
		{Op: wire.UserSetCredentials, Name: "*", Credentials: add("").Credentials},
		{Op: wire.UserPassword, Name: "root", Credentials: []scram.Credential{credential(scram.SHA256), credential(scram.SHA256)}},
		{Op: wire.UserDeleteCredential, Name: "root", Mechanism: scram.SHA256},
		grant("root", wire.RightCreate, "a"), grant("root", wire.RightAdmin, "cluster:kafka-cluster"), acl("@key", wire.RightRead, "a"),
		grant("nobody", wire.RightRead, "a"), grant("root", wire.RightRead, ""), grant("root", wire.RightRead, "a*b"),
		grant("root", wire.RightRead, "transaction:a"), grant("root", wire.RightWrite, "transaction:"),
		grant("root", wire.RightWrite, "group:a"), grant("root", wire.RightRead, "group:\xff"),
		{Op: wire.UserDelete, Name: "root"}, {Op: wire.UserRevoke, Name: "root", Grant: Everything},
		{Op: wire.UserRevoke, Name: "root", Grant: wire.Grant{Right: wire.RightRead, Pattern: "a"}},
	} {
		_, err := table.Change([]wire.UserChangeRequest{add("half"), m}, byKey)
		require.ErrorAs(t, err, new(*fault.Error), "%+v", m)
	}
	require.Equal(t, before, table.encode())
	_, err := new(Table).Change([]wire.UserChangeRequest{acl("a", wire.RightRead, "a")}, byKey)
	require.ErrorIs(t, err, fault.UnknownUser, "an ACL would turn on logins without an administrator")
}

func TestUnknownUsersHaveStableSalts(t *testing.T) {
	table := changed(t, &Table{}, add("root"))
	require.Equal(t, table.claim("x", 0).Credential, changed(t, table, add("a")).claim("x", 0).Credential)
	require.NotEqual(t, table.claim("x", 0).Credential, table.claim("y", 0).Credential)
	require.NotEqual(t, table.claim("x", 0).Credential, changed(t, &Table{}, add("root")).claim("x", 0).Credential)
}

// A table that can be read can be written and read again. Otherwise one change would lock out all users.
func FuzzParse(f *testing.F) {
	f.Add(changed(f, &Table{}, add("root"), grant("root", wire.RightRead, "group:a*")).encode())
	f.Add(changed(f, &Table{}, add("root"), withDetails(createToken("root", "t"), "ci", 1<<60)).encode())
	f.Fuzz(func(t *testing.T, b []byte) {
		if table, err := Parse(b); err == nil {
			again, err := Parse(table.encode())
			require.NoError(t, err)
			require.Equal(t, table.encode(), again.encode())
		}
	})
}
