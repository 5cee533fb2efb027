package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/sasl/scram"

	"github.com/zue-log/zue/net/api"
	zueserver "github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/zuetest"
	"github.com/zue-log/zue/tests/harness"
	"github.com/zue-log/zue/tests/harness/member"
)

// commitOffset commits an offset in the topic default.
func commitOffset(t *testing.T, port, group string, offset int64) {
	c, err := kgo.NewClient(kgo.SeedBrokers("127.0.0.1:" + port))
	require.NoError(t, err)
	defer c.Close()
	offsets := kadm.Offsets{}
	offsets.AddOffset("default", 0, offset, -1)
	require.NoError(t, kadm.NewClient(c).CommitAllOffsets(t.Context(), group, offsets))
}

// joinGroup returns a member of a group when it has the topic default. It commits nothing.
func joinGroup(t *testing.T, port, group string, more ...kgo.Opt) *kgo.Client {
	assigned, done := context.WithCancel(t.Context())
	c, err := kgo.NewClient(append(more, kgo.SeedBrokers("127.0.0.1:"+port), kgo.ConsumerGroup(group), kgo.ConsumeTopics("default"),
		kgo.ClientID("worker"), kgo.DisableAutoCommit(), kgo.OnPartitionsAssigned(func(_ context.Context, _ *kgo.Client, got map[string][]int32) {
			if len(got) > 0 {
				done()
			}
		}))...)
	require.NoError(t, err)
	t.Cleanup(c.Close)
	<-assigned.Done()
	return c
}

// runOn returns a function that runs a line of arguments on a server.
func runOn(t *testing.T, port string) func(stdin, line string) result {
	return func(stdin, line string) result {
		return runCommand(t.Context(), strings.NewReader(stdin),
			append(strings.Fields(line), "--nodes", "127.0.0.1:"+port)...)
	}
}

func TestGroupCommands(t *testing.T) {
	t.Parallel()
	port, _ := startServer(t, "a", "b", "c")
	run := runOn(t, port)
	require.Equal(t, ok("group  type  state  members  lag  status\n"), run("", "group list"))
	commitOffset(t, port, "billing", 1)
	require.Equal(t, ok("group    type     state  members  lag  status\nbilling  classic  Empty  0        2    keeping_up\n"),
		run("", "group ls"))
	require.Equal(t, ok(`billing has 0 members, and is in the state Empty

topic    partition  committed  end  lag  member
default  0          1          3    2    -

status: keeping_up
`), run("", "group describe billing"))
	require.Contains(t, run("", "group delete billing --topic other").stderr,
		`group "billing" has no offsets in topic "other"`)
	require.Equal(t, ok("deleted the offsets of group billing in topic default\n"),
		run("", "group delete billing --topic default"))
	require.Equal(t, ok("a\nb\nc\n"), run("", "consume default --group billing"))
	require.Equal(t, ok("deleted group billing\n"), run("", "group rm billing"))
	for _, command := range []string{"describe", "delete"} {
		require.Equal(t, result{exitFailed, "", "zue-client: group \"billing\" does not exist\n"},
			run("", "group "+command+" billing"))
	}
	require.Equal(t, exitUsage, run("", "group dance").code)
}

func TestGroupWithConsumerProtocol(t *testing.T) {
	t.Parallel()
	port, _ := startServer(t, "a", "b", "c")
	run := runOn(t, port)
	commitOffset(t, port, "audit", 3)
	commitOffset(t, port, "billing", 1)
	member := joinGroup(t, port, "billing", kgo.ServerSideBalancer())
	require.Equal(t, ok(`group    type      state   members  lag  status
audit    classic   Empty   0        0    up_to_date
billing  consumer  Stable  1        2    keeping_up
`), run("", "group list"))
	require.Contains(t, run("", "group list --json").stdout,
		`{"group":"billing","status":"keeping_up","type":"consumer","state":"Stable","members":1,"lag":2}`)
	require.Equal(t, ok(`billing has 1 member, and is in the state Stable

topic    partition  committed  end  lag  member
default  0          1          3    2    worker/127.0.0.1

consumer protocol, assignor uniform
member            partitions  to give up  to get  subscription
worker/127.0.0.1  1           0           0       default

status: keeping_up
`), run("", "group describe billing"))
	require.Contains(t, run("", "group describe billing --json").stdout,
		`"client_id":"worker","host":"127.0.0.1","assignment":[{"topic":"default","partitions":[0]}]`)
	for _, command := range []string{"reset billing --to 0", "delete billing", "delete billing --topic default"} {
		require.Contains(t, run("", "group "+command).stderr,
			`zue-client: group "billing" has members: stop them first`, command)
	}
	require.Contains(t, run("", "group reset billing --to 0 --dry-run").stderr, "has members")
	require.Contains(t, run("", "group reset audit --to-group billing --json").stdout, `"from":3,"to":1`)
	require.Contains(t, run("", "consume default -g billing").stderr,
		`all partitions are assigned to other members of group "billing"`)

	require.NoError(t, member.LeaveGroupContext(t.Context()))
	require.Contains(t, run("", "group reset billing --to 2 --json").stdout, `"from":1,"to":2`)
	require.Contains(t, run("", "group list --json").stdout, `"type":"consumer","state":"Empty","members":0,"lag":1}`)
	require.Equal(t, ok("c\n"), run("", "consume default -g billing"))
	require.NoError(t, joinGroup(t, port, "billing", kgo.ServerSideBalancer()).LeaveGroupContext(t.Context()))
	require.Equal(t, ok("deleted group billing\n"), run("", "group delete billing"))
}

func TestGroupDescribeDuringARebalance(t *testing.T) {
	t.Parallel()
	port, _ := startServer(t)
	run := runOn(t, port)
	require.Equal(t, exitOK, run("", "topic create orders -p 4").code)
	beat := func(id string, epoch int32) {
		c, err := kgo.NewClient(kgo.SeedBrokers("127.0.0.1:"+port), kgo.ClientID(id))
		require.NoError(t, err)
		defer c.Close()
		r := kmsg.ConsumerGroupHeartbeatRequest{
			Group: "g", MemberID: id, InstanceID: &id, MemberEpoch: epoch, SubscribedTopicRegex: new("ord.*"), Topics: []kmsg.ConsumerGroupHeartbeatRequestTopic{},
		}
		a, err := r.RequestWith(t.Context(), c)
		require.NoError(t, err)
		require.Zero(t, a.ErrorCode)
	}
	beat("a", 0)
	const staticLeaveEpoch = -2
	beat("a", staticLeaveEpoch)
	beat("b", 0)
	require.Contains(t, run("", "group describe g").stdout, `
member                    partitions  to give up  to get  subscription
a/127.0.0.1 (restarting)  4           2           0       pattern ord.*
b/127.0.0.1               0           0           2       pattern ord.*
`)

	c, err := kgo.NewClient(kgo.SeedBrokers("127.0.0.1:"+port), kgo.ClientID("c"))
	require.NoError(t, err)
	defer c.Close()
	subscription := kmsg.ConsumerMemberMetadata{Topics: []string{"default"}}
	join := kmsg.JoinGroupRequest{
		Group: "g", InstanceID: new("c"), SessionTimeoutMillis: 600_000, RebalanceTimeoutMillis: 600_000, ProtocolType: "consumer",
		Protocols: []kmsg.JoinGroupRequestProtocol{{Name: "range", Metadata: subscription.AppendTo(nil)}},
	}
	_, err = join.RequestWith(t.Context(), c)
	require.NoError(t, err)
	require.Contains(t, run("", "group describe g").stdout,
		"c/127.0.0.1 (classic)     1           0           0       default\n")
	require.Contains(t, run("", "group describe g --json").stdout, `"type":"classic"`)
}

func TestGroupAlter(t *testing.T) {
	t.Parallel()
	const session, heartbeat = "consumer.session.timeout.ms", "consumer.heartbeat.interval.ms"
	port, _ := startServer(t)
	run := runOn(t, port)
	got := run("", "group alter a=b "+session+"=10s")
	require.Equal(t, "changed group a=b: "+session+"=10s\n", got.stdout)
	require.Contains(t, got.stderr, `group "a=b" does not exist`)
	require.Contains(t, run("", "group describe a=b").stderr,
		"does not exist, but its name has settings: "+session+"=10s")

	commitOffset(t, port, "a=b", 0)
	require.Equal(t, ok(`{"group":"a=b","settings":{"`+heartbeat+`":"1000"}}`+"\n"),
		run("", "group alter a=b --json "+heartbeat+"=1s"))
	require.Contains(t, run("", "group describe a=b").stdout, "\n\nsettings: "+heartbeat+"=1s "+session+"=10s\n")
	require.Equal(t, exitOK, run("", "group alter a=b "+session+"=").code)
	require.Contains(t, run("", "group alter a=b "+session+"=1s").stderr,
		`group "a=b": `+session+"=1000 must be greater than "+heartbeat+"=1000")
	require.Contains(t, run("", "group describe a=b --json").stdout, `,"settings":{"`+heartbeat+`":"1000"}}`+"\n")
	for _, args := range []string{"", "g", "g other", "g " + session + "=soon"} {
		require.Equal(t, exitUsage, run("", "group alter "+args).code, args)
	}
}

func TestGroupReset(t *testing.T) {
	t.Parallel()
	port, _ := startServer(t, "a", "b", "c")
	run := runOn(t, port)
	require.Equal(t, exitOK, run("", "topic create orders -p 2").code)
	require.Equal(t, exitOK, run(strings.Repeat("v\n", 200), "produce orders").code)
	require.Equal(t, exitOK, run("", "topic trim orders -p 1 --before 10 -y").code)
	require.Equal(t, result{exitFailed, "", "zue-client: group \"g\" does not exist; --create creates it\n"},
		run("", "group reset g orders --to 50"))
	require.Equal(t, ok("topic   partition  old  new\norders  0          -    50\norders  1          -    50\n"),
		run("", "group reset g orders --to 50 --create"))
	commitOffset(t, port, "other", 2)

	// Each case starts where the one before has ended, unless that was a dry run.
	for _, c := range []struct{ stdin, args, want string }{
		{"", "--to earliest --dry-run", "orders 0 50 0 orders 1 50 10"},
		{"", "--to end -p 1", "orders 1 50 100"},
		{"", "--shift -60", "orders 0 50 0 orders 1 100 40"},
		{"", "--shift 9223372036854775807", "orders 0 0 100 orders 1 40 100"},
		{"", "--to 1h", "orders 0 100 0 orders 1 100 10"},
		{"", "--to 2100-01-01T00:00:00Z", "orders 0 0 100 orders 1 10 100"},
		{"", "orders --to 0 -p 0", "orders 0 100 0"},
		{"", "--to-group other", "default 0 - 2"},
		{"orders 0 7\n\ndefault,0,3\n", "--to-file -", "default 0 2 3 orders 0 0 7"},
		{"orders 0 8\ndefault 0 1\n", "orders --to-file -", "orders 0 7 8"},
	} {
		got := run(c.stdin, "group reset g "+c.args)
		require.Equal(t, exitOK, got.code, got.stderr)
		require.Equal(t, "topic partition old new "+c.want, strings.Join(strings.Fields(got.stdout), " "), c.args)
	}
	before := run("", "group describe g")
	for _, c := range []struct {
		stdin, args, want string
		code              int
	}{
		{"", "orders --to 500", "nothing was changed: offset 500 of orders/0: must be between its first offset, 0, and its end, 100", exitFailed},
		{"", "orders --to 5", "offset 5 of orders/1: must be between its first offset, 10,", exitFailed},
		{"orders 0 1\norders 1 101", "--to-file -", "offset 101 of orders/1", exitFailed},
		{"orders 2 1", "--to-file -", `topic "orders" has no partition 2`, exitFailed},
		{"orders 0 1\norders 0 2", "--to-file -", "orders/0 is given twice", exitFailed},
		{"orders 0", "--to-file -", "line 1: must be a topic, a partition and an offset", exitFailed},
		{"", "orders --to latest -p 2", `topic "orders" has no partition 2`, exitFailed},
		{"", "lost --to latest", `topic "lost" does not exist`, exitFailed},
		{"", "--to-group none", `group "none" does not exist`, exitFailed},
		{"", "orders --to-group other", "there is no offset for these partitions", exitFailed},
		{"", "--to soon", `--to "soon": is not earliest, latest or an offset`, exitUsage},
		{"", "--to 1 --shift 1", "needs exactly one of", exitUsage},
		{"", "orders", "needs exactly one of", exitUsage},
	} {
		got := run(c.stdin, "group reset g "+c.args)
		require.Equal(t, c.code, got.code, c.args)
		require.Contains(t, got.stderr, c.want)
	}
	require.Equal(t, before, run("", "group describe g"))
}

// The command line refused an offset beyond the end, while HTTP skipped the backlog; and only the command line knew
// "earliest".
func TestResetHasOneRule(t *testing.T) {
	t.Parallel()
	port, _ := startServer(t, "a", "b", "c")
	run := runOn(t, port)
	overHTTP := func(to string) string {
		response, err := http.Post("http://127.0.0.1:"+port+"/v1/groups/g/reset", "application/json",
			strings.NewReader(`{"to":"`+to+`"}`))
		require.NoError(t, err)
		defer response.Body.Close()
		body, err := io.ReadAll(response.Body)
		require.NoError(t, err)
		return string(body)
	}
	for _, reset := range []func(string) string{overHTTP, func(to string) string {
		return run("", "group reset g --to "+to).stderr
	}} {
		commitOffset(t, port, "g", 1)
		require.Contains(t, reset("500"),
			"offset 500 of default/0: must be between its first offset, 0, and its end, 3")
		require.Contains(t, run("", "group describe g --json").stdout, `"offset":1,`)
		for _, c := range []struct{ to, want string }{
			{"earliest", "0"}, {"latest", "3"}, {"start", "0"}, {"end", "3"}, {"2", "2"},
		} {
			reset(c.to)
			require.Contains(t, run("", "group describe g --json").stdout, `"offset":`+c.want, c.to)
		}
	}
}

func TestCommandsWithOnlyZuesProtocol(t *testing.T) {
	t.Parallel()
	options := zueserver.MemberOptions{Dir: t.TempDir()}
	options.Server.NoKafka, options.HTTP.Off = true, true
	address := member.Start(t, options).Addr().String()
	_, port, err := net.SplitHostPort(address)
	require.NoError(t, err)
	run := runOn(t, port)
	for _, command := range []string{
		"produce default", "group reset g default --to 0 --create", "group reset queue default --to 0 --create --share", "group list",
		"group describe g", "group alter queue share.delivery.count.limit=2", "group failed", "group redrive queue", "group forget queue",
		"topic copy default --as copy --groups --from " + address, "group delete g --topic copy", "group delete g", "transaction list",
	} {
		got := run("a", command)
		require.Equal(t, exitOK, got.code, "%s: %s", command, got.stderr)
	}
	source, _ := startServer(t)
	for _, command := range []string{"consume default --group g", "import plan --from 127.0.0.1:" + source} {
		require.Contains(t, run("", command).stderr, "needs Kafka's protocol, which the server does not offer", command)
	}
}

// --timeout limits the wait for the server, and not that for the user's input.
func TestGroupResetReadsItsInputFirst(t *testing.T) {
	t.Parallel()
	got := runOn(t, fmt.Sprint(harness.FreePorts(t, 1)[0]))("orders 0", "group reset g --to-file -")
	require.Contains(t, got.stderr, "line 1: must be a topic, a partition and an offset")
}

// The server accepts or refuses each topic of a commit by itself, but a reset must change all topics or none.
func TestGroupsWithFewPermissions(t *testing.T) {
	const password = "a password"
	c := zuetest.Start(t, zuetest.Topic("open", 1), zuetest.Topic("closed", 1), zuetest.User("root", password),
		zuetest.User("ann", password, api.ACL{Permission: api.PermissionRead, Pattern: "open"}, api.ACL{Permission: api.PermissionDescribe, Pattern: "closed"},
			api.ACL{Permission: api.PermissionDescribe, Pattern: "group:reserved"}))
	file := filepath.Join(t.TempDir(), "password")
	require.NoError(t, os.WriteFile(file, []byte(password), 0o600))
	t.Setenv("ZUE_PASSWORD_FILE", file)
	_, port, err := net.SplitHostPort(c.Addrs()[0])
	require.NoError(t, err)
	run := runOn(t, port)
	require.Equal(t, exitOK, run("a\n", "produce open --user root").code)
	require.Equal(t, exitOK, run("b\n", "produce closed --user root").code)
	require.Equal(t, ok("a\nb\n"), run("", "consume open closed -g g --user root"))

	require.Equal(t, exitOK, run("", "group reset queue open closed --to latest --create --share --user root").code)
	require.Equal(t, exitOK, run("", "group reset reserved open --to latest --create --user root").code)
	require.Equal(t, exitOK, run("", "grant ann consumer group:g group:queue group:other group:hidden --user root").code)
	for group, want := range map[string]string{
		"g":        `user "ann" is not allowed to read topic "closed"`,
		"queue":    `user "ann" is not allowed to read topic "closed"`,
		"reserved": `user "ann" is not allowed to read group "reserved"`,
	} {
		before := run("", "group describe --user root "+group)
		for _, flag := range []string{"", " --dry-run"} {
			got := run("", "group reset --to earliest --user ann "+group+flag)
			require.Equal(t, exitFailed, got.code, group+flag)
			require.Empty(t, got.stdout)
			require.Regexp(t, "nothing was changed: .*"+want, got.stderr)
		}
		require.Equal(t, before, run("", "group describe --user root "+group))
	}
	require.Equal(t, ok("topic  partition  old  new\nopen   0          1    0\n"),
		run("", "group reset g open --to earliest --user ann"))
	require.Equal(t, ok("a\n"), run("", "consume open closed -g g --user root"))

	require.Contains(t, run("", "topic copy open --as lossy --user ann --from 127.0.0.1:"+port).stderr, "grant describe-configs")
	require.Equal(t, exitOK, run("", "topic create small max.message.bytes=200 --user root").code)
	require.Equal(t, exitOK, run("", "grant ann producer small --user root").code)
	require.Equal(t, exitOK, run(strings.Repeat("a record\n", 100), "produce small --user ann").code)

	got := run("", "consume closed -g other --user ann")
	require.Equal(t, exitFailed, got.code)
	require.Contains(t, got.stderr, "is not allowed to read")
	require.NotContains(t, got.stderr, "again")

	require.Equal(t, exitOK, run("", "group reset hidden default --to earliest --create --user root").code)
	joinGroup(t, port, "hidden", kgo.ServerSideBalancer(),
		kgo.SASL(scram.Auth{User: "root", Pass: password}.AsSha256Mechanism()))
	require.Regexp(t, `\ng +classic +Empty +0 +0 +up_to_date\nhidden +consumer +Stable +1 +\? +unknown\n`,
		run("", "group list --user ann").stdout)
	got = run("", "group describe hidden --user ann")
	require.Contains(t, got.stderr, "uses a topic that the user may not describe")
	require.NotContains(t, got.stdout, "default")
	require.Contains(t, run("", "group alter hidden consumer.session.timeout.ms=9s --user ann").stderr,
		"needs the admin permission")
}

// Two members share the partitions, and print each record once.
func TestConsumeInAGroup(t *testing.T) {
	t.Parallel()
	port, _ := startServer(t)
	run := runOn(t, port)
	require.Equal(t, exitOK, run("", "topic create orders -p 2").code)
	require.Equal(t, exitOK, run("1\n2\n3\n4\n", "produce orders").code)
	require.Equal(t, ok("1\n"), run("", "consume orders -g g -n 1"))
	first := follow(t, "127.0.0.1:"+port, "orders -g g")
	first.await("2\n3\n4\n")
	require.Contains(t, run("", "group reset g --to earliest").stderr, `group "g" has members: stop them first`)
	require.Contains(t, run("", "group reset g --to earliest --dry-run").stderr, "has members")
	second := follow(t, "127.0.0.1:"+port, "orders -g g")
	shows := func(text string) {
		harness.Eventually(t, text, func() error {
			if out := run("", "group list --json").stdout; !strings.Contains(out, text) {
				return errors.New(out)
			}
			return nil
		})
	}
	shows(`"state":"Stable","members":2`)
	require.Equal(t, exitOK, run("5\n6\n", "produce orders").code)
	shows(`"lag":0`)
	first.stop()
	second.stop()
	require.Contains(t, []string{"2\n3\n4\n5\n 6\n", "2\n3\n4\n6\n 5\n"},
		first.stdout.String()+" "+second.stdout.String())
	require.Equal(t, ok(""), run("", "consume orders -g g"))

	commitOffset(t, port, "ahead", 9)
	require.Contains(t, run("", "consume default -g ahead").stderr,
		`group "ahead" has committed offset 9, but default/0 ends at offset 0`)
	require.Contains(t, run("", "consume lost -g g").stderr, `topic "lost" does not exist`)
}
