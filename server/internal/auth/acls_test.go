package auth

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/storage/batch"
)

const read, write, describe, admin = api.PermissionRead, api.PermissionWrite, api.PermissionDescribe, api.PermissionAdmin

// The index of ACLs must decide like a search through all of them, after any sequence of additions and deletions.
func TestDecisionsMatchLinearSearch(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	pick := func(from ...string) string { return from[random.IntN(len(from))] }
	permissions := []api.Permission{read, write, describe, admin}
	table := changed(t, &Table{}, add("root"), add("u"), assign("u", "held"))
	id := table.claim("u", 0)
	id.Roles = []string{"claimed"}
	id.SetHost(netip.MustParseAddr("::ffff:10.0.0.1"))
	var current []UserChange
	for range 2000 {
		m := from(pick("", "", "10.0.0.1", "10.0.0.0/8", "10.0.0.2"), acl(
			pick("u", "*", "other", "Role:held", "Role:claimed", "Role:other"), permissions[random.IntN(4)],
			pick("*", "a", "a*", "ab", "ab*", "abc*", "group:a*")))
		m.ACL.Deny = random.IntN(4) == 0
		if len(current) > 8 {
			m = revoke(current[0])
		}
		current = slices.DeleteFunc(current, func(c UserChange) bool { return c.ACL == m.ACL && c.Principal == m.Principal })
		if m.Op == CreateACL {
			current = append(current, m)
		}
		older, olderSummary := table, table.Summary()
		table = changed(t, table, m)
		require.Equal(t, olderSummary, older.Summary(), "tables are immutable")

		topic, wanted := pick("a", "ab", "abc", "b"), permissions[random.IntN(3)]
		var allowed, refused bool
		for _, c := range current {
			prefix, isPrefix := strings.CutSuffix(c.ACL.Pattern, "*")
			matches := prefix == topic || isPrefix && strings.HasPrefix(topic, prefix)
			if matches && c.Principal.Name != "other" && c.ACL.Host != "10.0.0.2" {
				exact := c.ACL.Permission == wanted || c.ACL.Permission == admin
				allowed = allowed || !c.ACL.Deny && (exact || wanted == describe)
				refused = refused || c.ACL.Deny && exact
			}
		}
		require.Equal(t, allowed && !refused, table.permissions(&id).Allows(wanted, topic),
			"%s on %s with %v", wanted, topic, table.Summary())
	}
}

func TestDeniesCannotBeDodged(t *testing.T) {
	table := changed(t, &Table{}, add("root"), add("u"), grant("u", admin, "a*"),
		denied(grant("CN=u", read, "a1")), denied(from("10.0.0.1", grant("u", read, "a2"))))
	require.True(t, as(table, "u").Allows(read, "a1"))
	require.False(t, table.permissions(&Identity{Name: "u", Alias: "CN=u", Certified: true}).Allows(read, "a1"))
	require.False(t, as(table, "u").Allows(read, "a2"), "the client's address is unknown")
	blocked := changed(t, table, denied(grant("Role:blocked", read, "a3")), assign("CN=u", "blocked"))
	require.Error(t, blocked.permissions(&Identity{Name: "CN=u", Certified: true}).Err)
	require.ErrorContains(t, blocked.permissions(&Identity{Name: "u", Alias: "CN=u", Certified: true}).CheckTopic(read, "a3"), "Role:blocked")
	require.Error(t, tryChange(table, byKey, denied(grant("oidc:*", read, "a"))), "it would deny nobody")
	require.NoError(t, as(changed(t, table, denied(grant("*", write, "ab*"))), "u").CheckWriter())
	require.Error(t, as(changed(t, table, denied(grant("*", write, "*"))), "u").CheckWriter())
}

func TestTokenWithRoles(t *testing.T) {
	for _, user := range []string{"u", "root"} {
		limited := createToken(user, "t")
		limited.Token.Roles = []string{"r"}
		table := changed(t, &Table{}, add("root"), add("u"), assign("u", "r"), assign("u", api.MonitorRole),
			grant("Role:r", read, "r*"), grant("u", read, "own"), denied(grant("*", read, "r-denied")), limited)
		id := byToken(t, table, "t")
		delegation, err := table.permissions(&id).Delegate()
		require.NoError(t, err)
		for _, r := range []Authorizer{table.permissions(&id), table.permissions(Delegated(delegation))} {
			require.True(t, r.Allows(read, "r1"))
			require.False(t, r.Allows(read, "own") || r.Administrator() || r.MayMonitor())
			require.False(t, r.Allows(read, "r-denied"))
		}
		r := changed(t, table, UserChange{Op: UnassignRole, Name: "u", Role: "r"}).permissions(&id)
		require.Equal(t, user == "root", r.Allows(read, "r1"))
		r = changed(t, table, UserChange{Op: DeleteRole, Role: "r"}).permissions(&id)
		require.False(t, r.Allows(read, "r1") || r.Allows(read, "own"))
	}
}

func TestOnlyAdministratorsMakeAdministrators(t *testing.T) {
	table := changed(t, &Table{}, add("root"), add("second"), assign("second", api.AdminRole),
		add("ops"), grant("ops", admin, api.ClusterPattern))
	ops := table.claim("ops", 0)
	require.NoError(t, tryChange(table, ops, add("new"), assign("new", "r"), grant("Role:r", read, "*")))
	for _, m := range []UserChange{
		assign("ops", api.AdminRole), {Op: UnassignRole, Name: "root", Role: api.AdminRole}, {Op: UserDelete, Name: "root"},
		{Op: UserSetCredentials, Name: "root", Credentials: add("").Credentials}, createToken("root", "t"),
	} {
		require.ErrorIs(t, tryChange(table, ops, m), errcode.ClusterForbidden, "%+v", m)
	}
	fromSSO := Identity{Name: "oidc:ann", Roles: []string{api.AdminRole}}
	require.NoError(t, tryChange(table, fromSSO, assign("ops", api.AdminRole)))
	require.Equal(t, errNoFirstUser, tryChange(&Table{}, fromSSO, add("app")), "it would become an administrator")
}

// compacted returns what remains of a topic with these values after more records.
func compacted(values map[string][]byte, records []batch.Record) map[string][]byte {
	values = cloneMap(values)
	for _, r := range records {
		values[string(r.Key)] = r.Value
	}
	maps.DeleteFunc(values, func(_ string, value []byte) bool { return value == nil })
	return values
}

var goldenKey = strings.Repeat("A", 43) + "="

var golden = map[string][]byte{
	"acl\tUser:*\tallow\tcreate\t*\ta":               []byte("{}"),
	"acl\tRole:r\tdeny\tread\t10.0.0.0/8\tgroup:b-*": []byte("{}"),
	"user\tal": []byte(`{"credentials":[{"mechanism":1,"iterations":8192,"salt":"CQ==","stored_key":"` + goldenKey +
		`","server_key":"` + goldenKey + `"}],"roles":["zue-admin"],"tokens":[{"id":"4d7563d3b599b2ff","label":"ci",` +
		`"created":"1970-01-01T00:00:01Z","expires":"1970-01-01T00:00:02Z","roles":["r"],` +
		`"hash":"4d7563d3b599b2ff59afea22931137f33d5f82e25d62a7f7b4b15b7d6af624e7"}]}`),
	"header": []byte(`{"version":5,"seed":"` + goldenKey + `","digest":"dJw7KTZz9KWCZ5245IhQ7UGgOS5h4J19IpZua7L+8HQ="}`),
}

func TestGolden(t *testing.T) {
	d := (&Table{header: header{Seed: make([]byte, seedBytes)}}).edit()
	for _, m := range []UserChange{
		add("al"), acl("*", api.PermissionCreate, "topic:a"), denied(from("10.0.0.0/8", acl("Role:r", read, "group:b-*"))),
	} {
		require.NoError(t, d.change(m))
	}
	u, m := d.copyUser("al"), withDetails(createToken("al", "zue_example"), "ci", 2000)
	m.Token.Roles = []string{"r"}
	require.NoError(t, d.createToken(u, Token{m.Token, m.TokenHash}, time.UnixMilli(1000)))
	require.NoError(t, d.saveUser(u))
	require.Equal(t, fmt.Sprintf("%s", golden), fmt.Sprintf("%s", compacted(nil, d.seal(d.written))))
}

// A field that this version does not know may be a restriction, such as the only network in which a token is valid.
func TestUnknownFieldsOfUserAreRefused(t *testing.T) {
	key := userKey("al")
	for _, object := range []string{`{"credentials":`, `{"mechanism":`, `{"id":`} {
		require.Contains(t, string(golden[key]), object)
		value := strings.Replace(string(golden[key]), object, `{"network":"10.0.0.0/8",`+object[1:], 1)
		_, err := Parse(map[string][]byte{key: []byte(value)})
		require.ErrorIs(t, err, ErrFormat, value)
	}
}

func TestAnyMissingRecordIsNoticed(t *testing.T) {
	intact := func(values map[string][]byte) bool {
		table, err := Parse(values)
		require.NoError(t, err)
		return table.Intact()
	}
	require.True(t, intact(golden) && intact(nil))
	for key := range golden {
		damaged := compacted(golden, []batch.Record{{Key: []byte(key)}})
		require.False(t, intact(damaged), key)
		for _, current := range []map[string][]byte{damaged, golden, nil} {
			records, err := Replace(current, damaged)
			require.NoError(t, err)
			require.True(t, intact(compacted(current, records)), key)
		}
	}
}

// Whatever a node can read, it can delete again. Otherwise the digest would differ after a restart.
func FuzzRecord(f *testing.F) {
	for key, value := range golden {
		f.Add(key, value)
	}
	f.Fuzz(func(t *testing.T, key string, value []byte) {
		d := new(Table).edit()
		if d.apply(key, value) != nil || d.bytes == 0 {
			return
		}
		require.NoError(t, d.apply(key, nil))
		require.Zero(t, d.digest)
		require.Empty(t, d.Summary())
	})
}

func FuzzPattern(f *testing.F) {
	for _, name := range []string{"a", "a*", `"a"`, "group:a", `"`} {
		f.Add(name, false)
		f.Add(name, true)
	}
	f.Fuzz(func(t *testing.T, name string, prefixed bool) {
		p := api.Pattern{Type: api.TopicResource, Name: name, Prefixed: prefixed}
		require.Equal(t, p, api.ParsePattern(p.String()))
	})
}

// largeTable returns a table with an administrator, and users that have ten ACLs each.
func largeTable(t testing.TB, users int) *Table {
	changes := []UserChange{add("root")}
	for u := range users {
		changes = append(changes, add(fmt.Sprint("user", u)))
		for i := range 10 {
			changes = append(changes, grant(fmt.Sprint("user", u), write, fmt.Sprintf("team%d.%d*", u, i)))
		}
	}
	return changed(t, &Table{}, changes...)
}

func TestChangeWritesOnlyWhatHasChanged(t *testing.T) {
	table := largeTable(t, 100)
	records, err := table.Change([]UserChange{grant("user0", read, "a"), grant("user0", write, "team0.0*"), add("user1")}, byKey, catalog.MaxLevel)
	require.NoError(t, err)
	require.Len(t, records, 2, "the new ACL and the header")
	id := table.claim("user0", 0)
	require.Zero(t, testing.AllocsPerRun(10, func() { err = table.permissions(&id).CheckTopic(write, "team0.9") }))
	require.NoError(t, err)
}

func BenchmarkTable(b *testing.B) {
	for _, users := range []int{1, 10_000} {
		table := largeTable(b, users)
		id := table.claim("user0", 0)
		b.Run(fmt.Sprint("check/users=", users), func(b *testing.B) {
			b.ReportAllocs()
			for b.Loop() {
				_ = table.permissions(&id).CheckTopic(write, "team0.9")
			}
		})
		b.Run(fmt.Sprint("change/users=", users), func(b *testing.B) {
			b.ReportAllocs()
			for b.Loop() {
				changed(b, table, grant("user0", read, "a"))
			}
		})
	}
}

func TestLaterDenyACLEndsADelegation(t *testing.T) {
	table := changed(t, &Table{}, add("root"), grant("oidc:ann", read, "jobs"))
	for name, c := range map[string]struct {
		roles  []string
		denied string
	}{
		"a role without ACLs":    {[]string{"oidc:interns"}, "Role:oidc:interns"},
		"too many roles":         {[]string{"oidc:interns", strings.Repeat("r", maxDelegation)}, "Role:oidc:interns"},
		"a former administrator": {[]string{api.AdminRole}, "oidc:ann"},
	} {
		text, err := table.permissions(&Identity{Name: "oidc:ann", Roles: c.roles}).Delegate()
		require.NoError(t, err)
		require.True(t, table.permissions(Delegated(text)).Allows(read, "jobs"), name)
		later := changed(t, table, denied(grant(c.denied, read, "jobs")))
		require.False(t, later.permissions(Delegated(text)).Allows(read, "jobs"), name)
	}

	administrator := &Identity{Name: "oidc:ann", Roles: []string{api.AdminRole}}
	_, err := table.permissions(administrator).DelegateWrites("dead")
	require.NoError(t, err)
	_, err = changed(t, table, denied(grant("oidc:ann", read, "jobs"))).permissions(administrator).DelegateWrites("dead")
	require.ErrorContains(t, err, "use another user", "a delegation that could never work is refused")
}
