package auth

import (
	"encoding/json"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/scram"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/server/internal/errcode"
)

func createToken(name, text string) UserChange {
	return UserChange{Op: UserCreateToken, Name: name, TokenHash: api.HashToken(text)}
}

func revokeToken(name, text string) UserChange {
	return UserChange{Op: UserRevokeToken, Name: name, Token: api.Token{ID: api.HashToken(text).ID()}}
}

func withDetails(m UserChange, label string, expires int64) UserChange {
	m.Token.Label = label
	if expires != 0 {
		m.Token.Expires = new(time.UnixMilli(expires).UTC())
	}
	return m
}

// byToken returns the identity of a token as the leader gets it from a follower.
func byToken(t *testing.T, table *Table, text string) (forwarded Identity) {
	id, err := table.identifyToken(api.HashToken(text))
	require.NoError(t, err)
	b, err := json.Marshal(id.Author())
	require.NoError(t, err)
	require.NoError(t, json.Unmarshal(b, &forwarded))
	return forwarded
}

func tryChange(table *Table, by Identity, changes ...UserChange) error {
	_, err := table.Change(changes, by, catalog.MaxLevel)
	return err
}

func TestTokenHasCurrentPermissionsUntilItExpires(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		now := time.Now().UnixMilli()
		create := withDetails(createToken("a", "t"), "ci", now+2000)
		create.Token.ID, create.Token.Created = "forged", time.UnixMilli(1)
		table := changed(t, &Table{}, add("root"), add("a"), create)
		time.Sleep(time.Second)
		table = changed(t, table, create) // a retry
		require.Equal(t, []api.Token{{ID: create.TokenHash.ID(), Label: "ci", CreatedBy: "@key", Created: time.UnixMilli(now).UTC(), Expires: create.Token.Expires}}, table.Describe("a").Tokens)

		id := byToken(t, table, "t")
		require.False(t, table.permissions(&id).Allows(api.PermissionRead, "x"))
		table = changed(t, table, grant("a", api.PermissionRead, "x"))
		require.True(t, table.permissions(&id).Allows(api.PermissionRead, "x"))

		time.Sleep(time.Second)
		require.Equal(t, errTokenExpired, table.permissions(&id).Err)
		_, err := table.identifyToken(id.Token)
		require.Equal(t, errTokenExpired, err)
	})
}

func TestEndOfToken(t *testing.T) {
	type changes = []UserChange
	second := UserChange{Op: UserSetCredentials, Name: "a", Credentials: []scram.Credential{credential(scram.SHA512)}}
	deleteFirst := UserChange{Op: UserDeleteCredential, Name: "a", Mechanism: scram.SHA256}
	read := acl("a", api.PermissionRead, "x")
	for name, c := range map[string]struct {
		before, after changes
		want          error
	}{
		"revoked":             {changes{add("a")}, changes{revokeToken("a", "t")}, errTokenRevoked},
		"another one revoked": {changes{add("a"), createToken("a", "u")}, changes{revokeToken("a", "u")}, nil},
		"hash reused": {changes{add("a")}, changes{revokeToken("a", "t"), createToken("root", "t")},
			errTokenRevoked},
		"user added again": {changes{add("a")}, changes{{Op: UserDelete, Name: "a"}, add("a")}, errTokenRevoked},
		"new password": {changes{add("a")},
			changes{{Op: UserPassword, Name: "a", Credentials: second.Credentials}}, nil},
		"one credential left": {changes{add("a"), second}, changes{deleteFirst}, nil},
		"only an ACL left":    {changes{add("a"), read}, changes{deleteFirst, second}, errTokenRevoked},
		"only password left":  {changes{add("a"), read}, changes{revoke(read)}, nil},
		"nothing left":        {changes{read}, changes{revoke(read), read}, errTokenRevoked},
	} {
		table := changed(t, changed(t, changed(t, &Table{}, add("root")), c.before...), createToken("a", "t"))
		id := byToken(t, table, "t")
		next := changed(t, table, c.after...)
		require.Equal(t, c.want, next.permissions(&id).Err, name)
		require.NoError(t, table.permissions(&id).Err, "%s: the old table has changed", name)
	}
}

func TestPermissionsOnTokens(t *testing.T) {
	table := changed(t, &Table{}, add("root"), add("a"), add("b"), acl("b", api.PermissionAlter, "cluster:kafka-cluster"),
		createToken("a", "of a"), createToken("root", "of root"))
	for name, c := range map[string]struct {
		by             Identity
		create, revoke bool
	}{
		"key":                         {byKey, true, true},
		"own password":                {table.claim("a", 0), true, true},
		"own certificate":             {Identity{Name: "a", Certified: true}, false, true},
		"own token":                   {byToken(t, table, "of a"), false, false},
		"another user":                {table.claim("b", 0), false, false},
		"administrator's password":    {table.claim("root", 0), true, true},
		"administrator's certificate": {Identity{Name: "root", Certified: true}, true, true},
		"administrator's token":       {byToken(t, table, "of root"), false, false},
	} {
		require.Equal(t, c.create, tryChange(table, c.by, createToken("a", "new")) == nil, name)
		require.Equal(t, c.revoke, tryChange(table, c.by, revokeToken("a", "of a")) == nil, name)
	}
	require.NoError(t, tryChange(table, Identity{Name: "root", Certified: true}, createToken("root", "new")))
	require.ErrorIs(t, tryChange(table, table.claim("a", 0), revokeToken("a", "of root")), errcode.UnknownUser)
	password := UserChange{Op: UserPassword, Name: "root", Credentials: add("").Credentials}
	for _, m := range []UserChange{
		add("c"), password, grant("a", api.PermissionRead, "x"), acl("a", api.PermissionRead, "x"),
	} {
		require.ErrorIs(t, tryChange(table, byToken(t, table, "of root"), m), errcode.ClusterForbidden)
	}
}

func TestInvalidTokens(t *testing.T) {
	table := changed(t, &Table{}, add("root"), add("a"), acl("*", api.PermissionRead, "x"), createToken("a", "t"))
	sameID, fresh := createToken("a", "t"), createToken("a", "new")
	sameID.TokenHash[31]++
	for _, m := range []UserChange{
		createToken("*", "new"), createToken("@key", "new"), createToken("root", "t"), sameID, withDetails(createToken("a", "t"), "other", 0),
		withDetails(fresh, "a\n", 0), withDetails(fresh, "\xff", 0), withDetails(fresh, strings.Repeat("x", api.MaxTokenLabel+1), 0),
		withDetails(fresh, "", 1), withDetails(fresh, "", -1), withDetails(fresh, "", 1<<60),
	} {
		require.ErrorIs(t, tryChange(table, byKey, m), errcode.InvalidUser, "%+v", m)
	}
	require.ErrorIs(t, tryChange(table, byKey, createToken("unknown", "new")), errcode.UnknownUser)
}

func TestLimitOfTokensPerUser(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		table := changed(t, &Table{}, add("root"),
			withDetails(createToken("root", "brief"), "", time.Now().UnixMilli()+1))
		for i := range api.MaxTokens - 1 {
			table = changed(t, table, createToken("root", fmt.Sprint(i)))
		}
		require.ErrorContains(t, tryChange(table, byKey, createToken("root", "new")), "maximum of 100 tokens")
		require.NoError(t, tryChange(table, byKey, createToken("root", "0")), "a retry")
		time.Sleep(time.Millisecond)
		require.Len(t, changed(t, table, createToken("root", "new")).tokens, api.MaxTokens)
	})
}

func TestTokensLeaveSpaceForAdministrators(t *testing.T) {
	table := changed(t, &Table{}, add("root"), add("a"), createToken("a", "t"))
	table.bytes += maxSelfServiceBytes
	a := table.claim("a", 0)
	require.ErrorContains(t, tryChange(table, a, createToken("a", "new")), "more than 25165824 bytes")
	require.NoError(t, tryChange(table, a, revokeToken("a", "t")))
	require.NoError(t, tryChange(table, table.claim("root", 0), add("b"), createToken("a", "new")))
}
