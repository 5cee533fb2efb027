package auth

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/scram"
	"github.com/zue-log/zue/net/wire"
)

func withPassword(op wire.UserOp, name, password string) wire.UserChangeRequest {
	return wire.UserChangeRequest{Op: op, Name: name, Credentials: scram.NewCredentials(password)}
}

func TestPasswordCache(t *testing.T) {
	p, table := newPasswordCache(), changed(t, &Table{}, add("root"), withPassword(wire.UserAdd, "a", "old"))
	check := func(name, password string) bool { return p.check(new(table.claim(name, 0)), password) }
	require.False(t, check("a", "wrong") || check("unknown", "old"))
	require.Empty(t, p.digests)
	require.True(t, check("a", "old"))
	require.False(t, check("a", "wrong") || check("root", "old"))

	id := table.claim("a", 0)
	require.Equal(t, map[string][]byte{"a": p.digest(&id.Credential, "old")}, p.digests, "a wrong password evicts nothing")
	require.NotEqual(t, p.digests["a"], newPasswordCache().digest(&id.Credential, "old"))
	p.digests["a"] = p.digest(&id.Credential, "planted")
	require.True(t, check("a", "planted"), "a hit skips PBKDF2")
	require.True(t, check("a", "old"))

	table = changed(t, table, withPassword(wire.UserPassword, "a", "new"))
	require.False(t, check("a", "old"))
	require.True(t, check("a", "new"))
	p.prune(table)
	require.Len(t, p.digests, 1)

	table = changed(t, table, wire.UserChangeRequest{Op: wire.UserDelete, Name: "a"})
	require.False(t, check("a", "new"))
	p.prune(table)
	require.Empty(t, p.digests)
}

func BenchmarkCheckPassword(b *testing.B) {
	p, table := newPasswordCache(), changed(b, &Table{}, withPassword(wire.UserAdd, "known", "right"))
	for _, c := range [][2]string{{"known", "right"}, {"known", "wrong"}, {"unknown", "wrong"}} {
		b.Run(c[0]+"/"+c[1], func(b *testing.B) {
			b.ReportAllocs()
			for b.Loop() {
				p.check(new(table.claim(c[0], 0)), c[1])
			}
		})
	}
}
