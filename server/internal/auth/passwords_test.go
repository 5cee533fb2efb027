package auth

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/scram"
)

func withPassword(op UserOp, name, password string) UserChange {
	return UserChange{Op: op, Name: name, Credentials: scram.NewCredentials(password)}
}

func TestPasswordCache(t *testing.T) {
	p, table := newPasswordCache(), changed(t, &Table{}, add("root"), withPassword(UserAdd, "a", "old"))
	check := func(name, password string) bool {
		_, ok := p.check(new(table.claim(name, 0)), password)
		return ok
	}
	require.False(t, check("a", "wrong") || check("unknown", "old"))
	require.Empty(t, p.correctDigests)
	require.True(t, check("a", "old"))
	require.False(t, check("a", "wrong") || check("root", "old"))

	id := table.claim("a", 0)
	require.Equal(t, map[string][]byte{"a": p.digest(&id.Credential, "old")}, p.correctDigests,
		"a wrong password evicts nothing")
	require.NotEqual(t, p.correctDigests["a"], newPasswordCache().digest(&id.Credential, "old"))
	p.correctDigests["a"] = p.digest(&id.Credential, "planted")
	require.True(t, check("a", "planted"), "a hit skips PBKDF2")
	require.True(t, check("a", "old"))

	table = changed(t, table, withPassword(UserPassword, "a", "new"))
	require.False(t, check("a", "old"))
	require.True(t, check("a", "new"))
	p.prune(table)
	require.Len(t, p.correctDigests, 1)

	table = changed(t, table, UserChange{Op: UserDelete, Name: "a"})
	require.False(t, check("a", "new"))
	p.prune(table)
	require.Empty(t, p.correctDigests)
}

func TestFingerprints(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newPasswordCache()
		table := changed(t, &Table{}, withPassword(UserAdd, "a", "old"))
		fingerprint := func(name, password string) GuessHash {
			wrong, ok := p.check(new(table.claim(name, 0)), password)
			require.False(t, ok)
			return wrong
		}
		for _, name := range []string{"unknown", "a"} {
			first := fingerprint(name, "new")
			require.Equal(t, first, fingerprint(name, "new"))
			require.NotEqual(t, first, fingerprint(name, "other"))
			time.Sleep(rejectionLifetime)
			synctest.Wait()
			require.Empty(t, p.rejections)
			require.Equal(t, first, fingerprint(name, "new"))
		}
		table = changed(t, table, withPassword(UserPassword, "a", "new"))
		_, ok := p.check(new(table.claim("a", 0)), "new")
		require.True(t, ok, "a rejected password has become right")
	})
}

func BenchmarkCheckPassword(b *testing.B) {
	p, table := newPasswordCache(), changed(b, &Table{}, withPassword(UserAdd, "known", "right"))
	for _, c := range [][2]string{{"known", "right"}, {"known", "wrong"}, {"unknown", "wrong"}} {
		b.Run(c[0]+"/"+c[1], func(b *testing.B) {
			b.ReportAllocs()
			for b.Loop() {
				p.check(new(table.claim(c[0], 0)), c[1])
			}
		})
	}
}
