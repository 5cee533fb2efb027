package auth

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/scram"
	"github.com/zue-log/zue/replication/catalog"
)

// oldLevel is the last format level without the ids of users and the creators of tokens.
const oldLevel = catalog.SafeDefaultsLevel - 1

var zuesCredentials = scram.NewCredentials("a password")

func addWithPassword(name string) UserChange {
	return UserChange{Op: UserAdd, Name: name, Credentials: zuesCredentials}
}

func setFromKafka(name string, c scram.Credential) UserChange {
	return UserChange{Op: UserSetCredentials, Name: name, Credentials: []scram.Credential{c}}
}

func rateFromKafka(name string) UserChange {
	q := api.Quota{QuotaEntity: api.QuotaEntity{User: name}, Name: api.ProducerByteRate, Value: 1}
	return UserChange{Op: SetQuota, Quota: q, Lenient: true}
}

func TestTokensThatANewPasswordRevokes(t *testing.T) {
	afterReset := func(table *Table) (valid []string) {
		table = changed(t, table, UserChange{Op: UserPassword, Name: "ann", Credentials: zuesCredentials, RevokeTokens: true})
		for _, text := range []string{"old own", "old other", "own", "other", "issued"} {
			if _, err := table.identifyToken(api.HashToken(text)); err == nil {
				valid = append(valid, text)
			}
		}
		return valid
	}
	table := changedBy(t, &Table{}, byKey, oldLevel, add("root"), add("shop"), add("ann"), assign("ann", api.AdminRole),
		createToken("ann", "old own"), createToken("shop", "old other"))
	table = changed(t, table, createToken("ann", "issued"))
	forged := createToken("ann", "own")
	forged.Token.CreatedBy = "root"
	table = changedBy(t, table, table.claim("ann", 0), catalog.MaxLevel, forged, createToken("shop", "other"))
	require.Equal(t, []string{"old other", "issued"}, afterReset(table))

	require.Len(t, changed(t, table, setFromKafka("ann", credential(scram.SHA256))).tokens, 5, "Kafka's protocol keeps them")
	require.Equal(t, 1, table.CountDoubtfulTokens("ann"))
	require.Zero(t, table.CountDoubtfulTokens("shop"))
}

func TestKafkaDeletesOnlyCredentialsThatZueHasDerived(t *testing.T) {
	type changes = []UserChange
	sha256, sha512 := setFromKafka("a", credential(scram.SHA256)), setFromKafka("a", credential(scram.SHA512))
	likeZue256, likeZue512 := setFromKafka("a", zuesCredentials[0]), setFromKafka("a", zuesCredentials[1])
	password := UserChange{Op: UserPassword, Name: "a", Credentials: zuesCredentials}
	for name, c := range map[string]struct {
		atOldLevel, atNewLevel changes
		want                   int
	}{
		"old level":                 {changes{addWithPassword("a"), sha512}, nil, 1},
		"user of the old level":     {changes{addWithPassword("a")}, changes{sha256}, 1},
		"both set again":            {nil, changes{addWithPassword("a"), sha256, sha512, sha256}, 2},
		"Kafka's at the old level":  {changes{sha256, sha512}, changes{sha256}, 2},
		"Zue's parameters":          {nil, changes{likeZue256, likeZue512, likeZue256}, 2},
		"deleted and set again":     {changes{addWithPassword("a"), {Op: UserDeleteCredential, Name: "a", Mechanism: scram.SHA512}, sha512}, nil, 1},
		"Zue's password in between": {nil, changes{sha256, password, sha512}, 1},
	} {
		table := changedBy(t, changed(t, &Table{}, add("root")), byKey, oldLevel, c.atOldLevel...)
		require.Len(t, changed(t, table, c.atNewLevel...).user("a").Credentials, c.want, name)
	}
}

func TestQuotasEndWithTheirUser(t *testing.T) {
	type changes = []UserChange
	read, dropPassword := acl("a", api.PermissionRead, "x"), UserChange{Op: UserDeleteCredential, Name: "a", Mechanism: scram.SHA256}
	for name, c := range map[string]struct {
		before, after changes
		kept          bool
	}{
		"deleted":                {changes{add("a")}, changes{{Op: UserDelete, Name: "a"}}, false},
		"deleted, with only ACL": {changes{read}, changes{{Op: UserDelete, Name: "a"}}, false},
		"password, then ACL":     {changes{add("a"), read}, changes{dropPassword, revoke(read)}, false},
		"ACL, then password":     {changes{add("a"), read}, changes{revoke(read), dropPassword}, false},
		"ACL left":               {changes{add("a"), read}, changes{dropPassword}, true},
		"ACL replaced":           {changes{read}, changes{revoke(read), read}, true},
		"set before its user":    {nil, changes{add("a")}, true},
		"other user deleted":     {changes{add("a"), add("b")}, changes{{Op: UserDelete, Name: "b"}}, true},
	} {
		table := changed(t, changed(t, changed(t, &Table{}, add("root")), c.before...), rateFromKafka("a"))
		require.Equal(t, c.kept, changed(t, table, c.after...).Quotas().RateCount() == 1, name)
	}
}

func TestQuotasThatOlderReleasesHaveLeftAreDeletedOnce(t *testing.T) {
	table := changedBy(t, &Table{}, byKey, oldLevel, add("root"),
		rateFromKafka("root"), rateFromKafka("*"), rateFromKafka("CN=a"), rateFromKafka("oidc:a"), rateFromKafka("gone"))
	table = changed(t, table, add("gone"), rateFromKafka("future"))
	var users []string
	for _, q := range changed(t, table, add("b")).Quotas().List() {
		users = append(users, q.User)
	}
	require.Equal(t, []string{"*", "CN=a", "future", "oidc:a", "root"}, users)
}

func TestDelegationEndsWithItsUser(t *testing.T) {
	read := acl("a", api.PermissionRead, "x")
	dropPassword := UserChange{Op: UserDeleteCredential, Name: "a", Mechanism: scram.SHA256}
	for _, level := range []catalog.Level{oldLevel, catalog.MaxLevel} {
		table := changedBy(t, &Table{}, byKey, level, add("root"), add("a"), read)
		text, err := as(table, "a").Delegate()
		require.NoError(t, err)
		errAfter := func(changes ...UserChange) error {
			return changed(t, table, changes...).permissions(Delegated(text)).Err
		}
		require.NoError(t, errAfter(UserChange{Op: UserPassword, Name: "a", Credentials: zuesCredentials}))
		require.NoError(t, errAfter(setFromKafka("a", credential(scram.SHA512))))
		require.NoError(t, errAfter(dropPassword))
		require.NoError(t, errAfter(dropPassword, setFromKafka("a", credential(scram.SHA512))))
		require.Equal(t, ErrAuthEnded, errAfter(UserChange{Op: UserDelete, Name: "a"}, read, add("a")))
	}
}

// Older programs refuse all users if one of them has an unknown field.
func TestOldLevelGetsNoNewFields(t *testing.T) {
	records, err := new(Table).Change([]UserChange{
		add("root"), setFromKafka("a", credential(scram.SHA256)), createToken("a", "t"),
		add("b"), assign("b", "r"), {Op: UserDeleteCredential, Name: "b", Mechanism: scram.SHA256},
	}, byKey, oldLevel)
	require.NoError(t, err)
	for _, r := range records {
		require.NotRegexp(t, `^\{"id"|from_kafka|created_by|lost_password|quotas_cleaned`, string(r.Value))
	}
}

// Kafka's tools delete only the password, so the user would pass its permissions on to someone else.
func TestUserWithoutItsPasswordCannotBeAddedAgain(t *testing.T) {
	table := changed(t, &Table{}, add("root"), add("a"), assign("a", api.AdminRole),
		UserChange{Op: UserDeleteCredential, Name: "a", Mechanism: scram.SHA256})
	require.ErrorContains(t, tryChange(table, byKey, add("a")), "still has its permissions")
	require.NoError(t, tryChange(table, byKey, UserChange{Op: UserPassword, Name: "a", Credentials: zuesCredentials}))
	require.False(t, as(changed(t, table, UserChange{Op: UserDelete, Name: "a"}, add("a")), "a").Administrator())
}
