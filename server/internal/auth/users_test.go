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
	return wire.UserChangeRequest{Op: wire.UserAdd, Name: name, Credential: scram.Credential{Iterations: scram.Iterations}}
}

func grant(name string, right wire.Right, pattern string) wire.UserChangeRequest {
	return wire.UserChangeRequest{Op: wire.UserGrant, Name: name, Grant: wire.Grant{Right: right, Pattern: pattern}}
}

func changed(t testing.TB, table *Table, changes ...wire.UserChangeRequest) *Table {
	for _, m := range changes {
		b, err := table.Change(m, Author{})
		require.NoError(t, err)
		table, err = Parse(b)
		require.NoError(t, err)
	}
	return table
}

func TestGolden(t *testing.T) {
	table := changed(t, &Table{}, add("al"))
	table.seed = [32]byte{7}
	want := "01 07" + strings.Repeat("00", 31) + // version, seed
		"5c000000 54 01 02000000 616c 00200000" + strings.Repeat("00", 80) + // add al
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

func TestInvalidChanges(t *testing.T) {
	table := changed(t, &Table{}, add("root"), add("root")) // a retry
	before := table.encode()
	for _, m := range []wire.UserChangeRequest{
		add(""), add("@key"), add("a\n"), add(strings.Repeat("a", 65)), {Op: wire.UserAdd, Name: "weak"},
		{Op: wire.UserAdd, Name: "root", Credential: scram.NewCredential("other")},
		grant("nobody", wire.RightRead, "a"), grant("root", wire.RightRead, ""), grant("root", wire.RightRead, "a*b"),
		grant("root", wire.RightWrite, "group:a"), grant("root", wire.RightRead, "group:\xff"),
		{Op: wire.UserDelete, Name: "root"}, {Op: wire.UserRevoke, Name: "root", Grant: everything},
		{Op: wire.UserRevoke, Name: "root", Grant: wire.Grant{Right: wire.RightRead, Pattern: "a"}},
	} {
		_, err := table.Change(m, Author{})
		require.ErrorAs(t, err, new(*fault.Error), "%+v", m)
	}
	require.Equal(t, before, table.encode())
}

func TestUnknownUsersHaveStableSalts(t *testing.T) {
	table := changed(t, &Table{}, add("root"))
	require.Equal(t, table.Credential("x"), changed(t, table, add("a")).Credential("x"))
	require.NotEqual(t, table.Credential("x"), table.Credential("y"))
	require.NotEqual(t, table.Credential("x"), changed(t, &Table{}, add("root")).Credential("x"))
}

// A table that can be read can be written and read again. Otherwise one change would lock out all users.
func FuzzParse(f *testing.F) {
	f.Add(changed(f, &Table{}, add("root"), grant("root", wire.RightRead, "group:a*")).encode())
	f.Fuzz(func(t *testing.T, b []byte) {
		if table, err := Parse(b); err == nil {
			again, err := Parse(table.encode())
			require.NoError(t, err)
			require.Equal(t, table.encode(), again.encode())
		}
	})
}
