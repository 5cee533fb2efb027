package auth

import (
	"cmp"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"
)

// ChangesSince describes how a table differs from an older one, in one sentence for each difference. The sentences
// contain no secrets.
func (t *Table) ChangesSince(older *Table) (changes []string) {
	before, after := older.access(), t.access()
	holders := slices.AppendSeq(slices.Collect(maps.Keys(before)), maps.Keys(after))
	slices.SortFunc(holders, comparePrincipals)
	for _, p := range slices.Compact(holders) {
		add := func(change string) { changes = append(changes, p.describe()+" "+change) }
		oldCredentials, newCredentials := older.user(p.Name).Credentials, t.user(p.Name).Credentials
		switch {
		case p.IsRole:
		case before[p] == nil:
			add("was added")
		case after[p] == nil:
			add("was deleted")
		case len(oldCredentials) > 0 && len(newCredentials) == 0:
			add("lost its password")
		case !reflect.DeepEqual(oldCredentials, newCredentials):
			add("got another password")
		}
		for _, lost := range sortedWithout(before[p], after[p]) {
			add("lost " + lost)
		}
		for _, got := range sortedWithout(after[p], before[p]) {
			add("got " + got)
		}
	}
	oldQuotas, newQuotas := older.quotaPhrases(), t.quotaPhrases()
	for _, removed := range sortedWithout(oldQuotas, newQuotas) {
		changes = append(changes, removed+" was removed")
	}
	for _, set := range sortedWithout(newQuotas, oldQuotas) {
		changes = append(changes, set+" was set")
	}
	return changes
}

// quotaPhrases returns a set of phrases that describe the quotas.
func (t *Table) quotaPhrases() map[string]bool {
	phrases := map[string]bool{}
	for _, q := range t.quotas.List() {
		phrases[fmt.Sprintf("the quota %s=%d of %s", q.Name, q.Value, q.QuotaEntity)] = true
	}
	return phrases
}

// Summary describes each user, role and quota in one line, without secrets.
func (t *Table) Summary() (lines []string) {
	access := t.access()
	for _, p := range slices.SortedFunc(maps.Keys(access), comparePrincipals) {
		has := strings.Join(sortedWithout(access[p], nil), ", ")
		lines = append(lines, p.describe()+" with "+cmp.Or(has, "no permissions"))
	}
	return append(lines, sortedWithout(t.quotaPhrases(), nil)...)
}

// access returns, for each user and role, a set of phrases that describe its ACLs, roles and tokens.
func (t *Table) access() map[Principal]map[string]bool {
	access := map[Principal]map[string]bool{}
	for name, u := range t.users {
		has := map[string]bool{}
		for _, role := range u.Roles {
			has["the role "+role] = true
		}
		for _, token := range u.Tokens {
			has[fmt.Sprintf("the token %s (label %q)", token.ID, token.Label)] = true
		}
		access[Principal{Name: name}] = has
	}
	for p, acls := range t.acls {
		if access[p] == nil {
			access[p] = map[string]bool{}
		}
		for _, a := range acls.list() {
			access[p]["the ACL "+a.String()] = true
		}
	}
	return access
}

func sortedWithout(set, excluded map[string]bool) []string {
	return slices.DeleteFunc(slices.Sorted(maps.Keys(set)), func(s string) bool { return excluded[s] })
}

func comparePrincipals(a, b Principal) int { return strings.Compare(a.String(), b.String()) }

func (p Principal) describe() string {
	if p.IsRole {
		return fmt.Sprintf("role %q", p.Name)
	}
	return fmt.Sprintf("user %q", p.Name)
}
