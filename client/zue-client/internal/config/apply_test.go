package config

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/zuetest"
)

const password = "a password"

// fixture is a cluster with the administrator root, and a directory for files.
type fixture struct {
	t            *testing.T
	address, dir string
}

func start(t *testing.T, options ...zuetest.Option) fixture {
	t.Parallel()
	addresses := zuetest.Start(t, append(options, zuetest.User("root", password))...).Addrs()
	f := fixture{t, addresses[len(addresses)-1], t.TempDir()}
	f.write("password", password+"\r\n")
	return f
}

func (f fixture) write(name, text string) string {
	path := filepath.Join(f.dir, name)
	require.NoError(f.t, os.WriteFile(path, []byte(text), 0o600))
	return path
}

func (f fixture) dial(user string) *client.Client {
	c, err := client.Dial(f.t.Context(), []string{f.address}, client.Options{User: user, Password: password})
	require.NoError(f.t, err)
	f.t.Cleanup(func() { _ = c.Close() })
	return c
}

// run runs a config command as a user, and returns its exit code, its output and its messages.
func (f fixture) run(user string, args ...string) (code int, stdout, stderr string) {
	var out, messages bytes.Buffer
	a := &cli.App{Stdin: strings.NewReader(""), Stdout: &out, Stderr: &messages}
	root := a.RootCommand()
	root.AddCommand(Commands(a)...)
	code = a.Run(f.t.Context(), root, append([]string{
		"config", "--nodes", f.address, "--timeout", "1m", "--user", user, "--password-file", f.dir + "/password",
	}, args...))
	return code, out.String(), strings.ReplaceAll(messages.String(), f.dir+"/", "")
}

func (f fixture) must(user string, args ...string) string {
	f.t.Helper()
	code, stdout, stderr := f.run(user, args...)
	require.Zero(f.t, code, stderr)
	return stdout
}

func (f fixture) apply(user, text string, flags ...string) string {
	f.t.Helper()
	return f.must(user, append([]string{"apply", f.write("f.yaml", text)}, flags...)...)
}

// refuses checks that an apply fails with a message, and changes nothing.
func (f fixture) refuses(user, text, message string, flags ...string) (stdout string) {
	f.t.Helper()
	before := f.must("root", "export")
	code, stdout, stderr := f.run(user, append([]string{"apply", f.write("f.yaml", text)}, flags...)...)
	assert.Equal(f.t, 1, code, text)
	assert.Contains(f.t, stderr, message)
	require.Equal(f.t, before, f.must("root", "export"))
	return stdout
}

const noChanges = "no changes\n"

// everything has each section, with values that the server stores in another spelling.
const everything = `scope: ["*"]
topics:
  - name: payments.orders
    partitions: 2
    settings: &usual
      retention.ms: 7 days
      retention.bytes: 10GiB
      min.cleanable.dirty.ratio: 0.50
      preallocate: TRUE
      storage: local
  - name: payments.cards
    settings: {<<: *usual, cleanup.policy: "compact, delete", retention.ms: forever, segment.ms: null}
  - name: search.index
roles:
  - name: payments.team
    acls:
      - {permission: admin, on: payments.*}
      - {permission: admin, on: "group:payments.*"}
      - {permission: admin, on: "subject:payments.*"}
  - name: search.team
    acls: [{permission: READ, on: "topic:search.*", host: "*"}]
users:
  - {name: root, roles: [zue-admin]}
  - {name: payments.ci, password_file: password, roles: [payments.team]}
  - name: analyst
    roles: [search.team, zue-monitor]
    acls:
      - {permission: read, on: payments.*}
      - {permission: read, on: payments.cards, deny: true}
  - {name: "*", acls: [{permission: write, on: "*", deny: true, host: 10.9.0.0/16}]}
  - {name: "oidc:ann", roles: [search.team]}
  - {name: "CN=till,O=Shop", acls: [{permission: write, on: payments.orders}]}
quotas:
  - {user: analyst, name: consumer_byte_rate, value: 10MiB/s}
  - {prefix: payments., name: partitions, value: 5}
groups:
  - {name: payments.jobs, settings: {share.record.lock.duration.ms: 1m, share.renew.acknowledge.enable: False}}
  - {name: search.jobs, settings: {share.delivery.count.limit: 3}}
schema_settings: {compatibility: FULL}
subjects:
  - name: payments.orders-value
    compatibility: backward
    versions:
      - schema: |
          {"type": "record", "name": "Order", "fields": [{"name": "price", "type": "Money"}]}
        references: [{name: Money, subject: payments.money, version: 2}]
  - name: payments.money
    versions:
      - schema: '{"type": "record", "name": "Money", "fields": []}'
      - schema: '{"type": "record", "name": "Money", "fields": [{"name": "cents", "type": "long", "default": 0}]}'
  - name: search.index-value
    versions: [{type: PROTOBUF, schema: "syntax = 'proto3';\nmessage Page { string url = 1; }"}]
`

func TestExportAndSecondApplyChangeNothing(t *testing.T) {
	f := start(t, zuetest.Nodes(3))
	empty := f.must("root", "export")
	planned := f.apply("root", everything, "--dry-run")
	require.Equal(t, empty, f.must("root", "export"))
	f.refuses("root", everything, "the cluster differs from the files", "--dry-run", "--fail-on-drift")
	require.Equal(t, strings.Replace(planned, "would make", "made", 1), f.apply("root", everything))
	require.Equal(t, noChanges, f.apply("root", everything, "--prune", "--dry-run", "--fail-on-drift"))

	exported := f.must("root", "export")
	require.Contains(t, exported, "      retention.bytes: 10GiB\n      retention.ms: 7d\n")
	require.NotContains(t, exported, "password")
	require.Equal(t, noChanges, f.apply("root", exported, "--prune"))
	require.Equal(t, noChanges, f.apply("root", f.must("root", "export", "--json"), "--prune"))

	// The export builds the same cluster again, after everything was pruned.
	f.apply("root", empty, "--prune", "--allow-deletion")
	require.Equal(t, empty, f.must("root", "export"))
	other := fixture{t, zuetest.Start(t, zuetest.User("root", password)).Addrs()[0], f.dir}
	other.apply("root", exported)
	require.Equal(t, exported, other.must("root", "export"))
}

func TestPasswordIsOnlyForNewUsers(t *testing.T) {
	f := start(t)
	f.apply("root", "users: [{name: shop, password_file: password}]")
	f.write("other", "another password")
	require.Equal(t, noChanges, f.apply("root", "users: [{name: shop, password_file: other}]"))
	require.Equal(t, noChanges, f.apply("root", "users: [{name: shop, password_file: missing}]"))
	_, err := f.dial("shop").Users(t.Context())
	require.NoError(t, err)
}

func TestPruneStaysWithinTheScope(t *testing.T) {
	f := start(t)
	f.apply("root", everything)
	search := f.must("root", "export", "--scope", "search.*")
	const nothing = "scope: [payments.*]\ntopics:\nroles:\nusers:\nquotas:\ngroups:\nsubjects:\n"
	_, stdout, stderr := f.run("root", "apply", f.write("f.yaml", nothing))
	require.Equal(t, noChanges, stdout)
	require.Contains(t, stderr, "without --prune, keeping 14 items")
	code, _, stderr := f.run("root", "apply", f.write("f.yaml", nothing), "--dry-run", "--fail-on-drift")
	require.Equal(t, 1, code, "what was added by hand is drift too")
	require.Contains(t, stderr, "beginning with the ACL of Role:payments.team")
	require.Equal(t, noChanges, f.apply("root", "scope: ['*']", "--prune"), "an absent section is not pruned")
	require.Equal(t, `remove ACL of Role:payments.team: admin on group:payments.*
remove ACL of Role:payments.team: admin on payments.*
remove ACL of Role:payments.team: admin on subject:payments.*
delete topic payments.cards
  deletes 0 records (0 B)
delete topic payments.orders
  deletes 0 records (0 B)
remove ACL of User:CN=till,O=Shop: write on payments.orders
remove ACL of User:analyst: read on payments.*
delete user payments.ci, with its ACLs, tokens and quotas
remove quota of prefix "payments.": partitions=5
soft-delete subject payments.orders-value
soft-delete subject payments.money
change group payments.jobs: reset share.record.lock.duration.ms (was 1m), reset share.renew.acknowledge.enable (was false)
remove ACL of User:analyst: deny read on payments.cards
made 13 changes
`, f.apply("root", nothing, "--prune", "--allow-deletion"))
	require.Equal(t, search, f.must("root", "export", "--scope", "search.*"))
	require.NotContains(t, f.must("root", "export"), "payments")
}

func TestTeamUsesItsOwnPermissions(t *testing.T) {
	f := start(t)
	f.apply("root", everything)
	code, exported, stderr := f.run("payments.ci", "export", "--scope", "payments.*")
	require.Zero(t, code, stderr)
	require.Contains(t, stderr, "the users and roles are left out")
	require.Equal(t, noChanges, f.apply("payments.ci", exported, "--prune"))
	code, exported, stderr = f.run("payments.ci", "export")
	require.NotZero(t, code)
	require.Empty(t, exported)
	require.Contains(t, stderr, "export a part with --scope")

	const own = "scope: [payments.*]\ntopics: [{name: payments.orders}, {name: payments.refunds, partitions: 3}]\n"
	f.refuses("payments.ci", own, "would have 6 partitions, but their quota is 5")
	f.refuses("payments.ci", "topics:\n- name: payments.a\n- name: search.b",
		`f.yaml:3: create topic search.b with 1 partition: user "payments.ci" is not allowed`)
	f.refuses("payments.ci", "users: [{name: payments.ci, roles: [zue-admin]}]", "does not have describe on cluster")
	f.refuses("payments.ci", "schema_settings: {compatibility: NONE}", "does not have alter-configs on cluster")
	require.Contains(t, f.apply("payments.ci", own, "--prune", "--allow-deletion"), "delete topic payments.cards")
}

func TestEverythingIsCheckedFirst(t *testing.T) {
	f := start(t)
	f.apply("root", everything)
	// Each file also has valid changes, which come first in the plan.
	valid := "\n---\nscope: [new.*]\ntopics: [{name: new.topic}]\n" +
		"roles: [{name: new.role, acls: [{permission: read, on: new.*, deny: true}]}]"
	for _, c := range []struct{ text, message string }{
		{
			"topics:\n- name: a\n  settings:\n    retention.ms: 1d\n    retension.ms: 1d",
			`f.yaml:5: create topic a with 1 partition: retension.ms=1d, retention.ms=1d: unknown setting`,
		},
		{"topics:\n- name: a\n  settings:\n    retention.ms: soon", `f.yaml:4: retention.ms "soon"`},
		{"topics: [{name: a, settings: {retention.ms: ''}}]", "retention.ms is empty"},
		{"topics: [{name: a b}]", "f.yaml:1: create topic a b"},
		{"topics: [{name: __zue_mine}]", "f.yaml:1: create topic __zue_mine"},
		{"topics: [{name: payments.orders, partitions: 1}]", "partitions cannot be removed"},
		{"topics: [{name: search.index, settings: {storage: direct}}]", "storage"},
		{"topics: [{name: new.topic}]", "f.yaml:4: topic new.topic is already declared at f.yaml:1"},
		{"scope: [a.*]\ntopics: [{name: b}]", "f.yaml:2: topic b is outside the file's scope"},
		{"scope: [a.*]\nusers: [{name: a.b, roles: [zue-admin]}]", "role zue-admin is outside the file's scope"},
		{"scope: [a.*]\nusers: [{name: b, acls: [{permission: read, on: a.b}]}]", "user b does not exist"},
		{"users: [{name: b, roles: [serch.team]}]", "role serch.team does not exist"},
		{"users: [{name: b, password_env: NO_SUCH_VARIABLE}]", "NO_SUCH_VARIABLE is not set"},
		{
			"users:\n- name: b\n  acls:\n  - {permission: read, on: a}\n  - {permission: write, on: 'group:g'}",
			"f.yaml:5: add ACL for User:b: write on group:g: ",
		},
		{"quotas: [{user: nobody, name: producer_byte_rate, value: 1MiB}]", "there is no user nobody"},
		{"quotas: [{prefix: new., name: partitions, value: 1}]\ntopics: [{name: new.b}]", "would have 2 partitions"},
		{"groups: [{name: g, settings: {share.delivery.count.limit: 0}}]", "f.yaml:1: change group g"},
		{
			`subjects: [{name: s, versions: [{schema: '"int"'}, {schema: '"long"'}]}]`,
			"version 2 of subject s: it breaks the level FULL",
		},
		{`subjects: [{name: s, versions: [{schema: 'nonsense'}]}]`, "f.yaml:1: register version 1 of subject s"},
	} {
		f.refuses("root", c.text+valid, c.message)
	}
	for _, c := range []struct{ text, message string }{
		{"", "f.yaml is empty"},
		{"topics: []", "--prune needs a scope"},
		{"scope: ['*']\nusers:", "delete user root, with its ACLs, tokens and quotas: this could lock out root"},
		{"scope: ['*']\nusers: [{name: root}]", "take role zue-admin from root: this could lock out root"},
		{"scope: [payments.money]\nsubjects:", "a subject that stays refers to it"},
	} {
		f.refuses("root", c.text, c.message, "--prune", "--allow-deletion")
	}
}

func TestManagerOfUsersKeepsItsPermission(t *testing.T) {
	f := start(t)
	const alter = "permission: alter, on: 'cluster:kafka-cluster'"
	f.apply("root", "users: [{name: ann, password_file: password, acls: [{"+alter+"}]}]")
	f.apply("ann", "users: [{name: shop, acls: [{permission: write, on: orders}]}]")
	f.refuses("ann", "users: [{name: '*', acls: [{"+alter+", deny: true}]}]", "lock out ann")
	f.refuses("ann", "users: [{name: shop, roles: [zue-admin]}]", "needs the role zue-admin")
}

// fill appends three records to a topic, of which two have timestamps that are more than a day old.
func (f fixture) fill(name string) {
	t := f.t
	topic, err := f.dial("root").Topic(t.Context(), name)
	require.NoError(t, err)
	for _, age := range []time.Duration{72 * time.Hour, 48 * time.Hour, time.Hour} {
		record := client.Record{Key: []byte("k"), Timestamp: time.Now().Add(-age).UnixMilli()}
		batch, err := client.EncodeBatch([]client.Record{record}, 0)
		require.NoError(t, err)
		_, err = topic.Partitions()[0].AppendBatch(t.Context(), batch)
		require.NoError(t, err)
	}
}

func TestDeletionNeedsConsent(t *testing.T) {
	f := start(t, zuetest.Topic("a", 1))
	f.fill("a")
	withSettings := func(s string) string { return "scope: [a]\ntopics: [{name: a, settings: {" + s + "}}]" }
	for text, loss := range map[string]string{
		"scope: [a]\ntopics:":                   "\n  deletes 3 records (",
		withSettings("retention.ms: 1d"):        "\n  deletes about 2 of 3 records (",
		withSettings("retention.bytes: 1"):      "\n  deletes the oldest ",
		withSettings("cleanup.policy: compact"): "\n  deletes the overwritten records",
	} {
		require.Contains(t, f.refuses("root", text, "add --allow-deletion", "--prune"), loss)
	}
	f.apply("root", withSettings("retention.ms: 1d"), "--allow-deletion")
	f.apply("root", withSettings("retention.ms: 2d"))
	require.Equal(t, "change topic a: reset retention.ms (was 2d)\nmade 1 change\n",
		f.apply("root", withSettings(""), "--prune"))
}

// large returns a file with n topics, and n ACLs of 100 new users.
func large(n int) string {
	var text strings.Builder
	text.WriteString("scope: [t*]\ntopics:\n")
	for i := range n {
		fmt.Fprintf(&text, "  - {name: t%d, settings: {retention.ms: 7d}}\n", i)
	}
	text.WriteString("users:\n")
	for i := range n {
		if i%(n/100) == 0 {
			fmt.Fprintf(&text, "  - name: team%d\n    acls:\n", i)
		}
		fmt.Fprintf(&text, "      - {permission: read, on: t%d}\n", i)
	}
	return text.String()
}

// The dry run of a later request must know the users that an earlier one adds.
func TestPlanOfSeveralRequests(t *testing.T) {
	f := start(t)
	_, users, _ := strings.Cut(large(batchSize+100), "users:")
	require.Contains(t, f.apply("root", "users:"+users, "--dry-run"), "would make 5200 changes")
}

func TestChangeOfUsersIsAtomic(t *testing.T) {
	f := start(t)
	c, before := f.dial("root"), f.must("root", "export")
	grant := api.UserChange{Op: "role.assign", User: "root", Role: "r"}
	for message, change := range map[string]api.UserChange{
		"there is no user nobody": {Op: "role.assign", User: "nobody", Role: "r"},
		"a member of another op":  {Op: "user.delete", User: "root", Role: "r"},
	} {
		both := api.UserChanges{Changes: []api.UserChange{grant, change}}
		_, err := client.Call(t.Context(), c, api.ChangeUsers, both)
		require.ErrorContains(t, err, message)
	}
	require.Equal(t, before, f.must("root", "export"))
}
