package auth

import (
	"fmt"
	"maps"
	"reflect"
	"slices"

	"github.com/zue-log/zue/net/api"
)

// ChangesSince describes how a table differs from an older one, in one sentence for each difference. The sentences
// contain no secrets.
func (t *Table) ChangesSince(older *Table) (changes []string) {
	names := slices.AppendSeq(slices.Collect(maps.Keys(t.users)), maps.Keys(older.users))
	slices.Sort(names)
	for _, name := range slices.Compact(names) {
		add := func(change string) { changes = append(changes, fmt.Sprintf("user %q %s", name, change)) }
		before, after := older.users[name], t.users[name]
		switch {
		case before == nil:
			add("was added")
		case after == nil:
			add("was deleted")
		case len(before.Credentials) > 0 && len(after.Credentials) == 0:
			add("lost its password")
		case len(after.Credentials) > 0 && !reflect.DeepEqual(before.Credentials, after.Credentials):
			add("got another password")
		}
		for _, lost := range before.AccessBeyond(after) {
			add("lost " + lost)
		}
		for _, got := range after.AccessBeyond(before) {
			add("got " + got)
		}
	}
	return changes
}

// AccessBeyond describes the permissions and tokens that u has, and the other user does not. Either user may be nil.
func (u *User) AccessBeyond(other *User) (access []string) {
	if u == nil {
		return nil
	}
	for _, g := range u.Grants {
		if other == nil || !slices.Contains(other.Grants, g) {
			access = append(access, describeGrant(g))
		}
	}
	for i, token := range u.Tokens {
		if other == nil || !slices.Contains(other.tokenHashes, u.tokenHashes[i]) {
			access = append(access, fmt.Sprintf("the token %s (label %q)", token.ID, token.Label))
		}
	}
	return access
}

func describeGrant(g api.Grant) string {
	if g.ACL {
		return fmt.Sprintf("the ACL %s on %s", g.Permission, g.Pattern)
	}
	return fmt.Sprintf("the permission %s on %s", g.Permission, g.Pattern)
}
