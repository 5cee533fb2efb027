package main

import (
	"fmt"
	"net"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	zueserver "github.com/zue-log/zue/server"
	"github.com/zue-log/zue/tests/harness"
	"github.com/zue-log/zue/tests/harness/member"
)

func TestShareGroupCommands(t *testing.T) {
	t.Parallel()
	port, _ := startServer(t, "a", "b", "c")
	run := runOn(t, port)
	commitOffset(t, port, "audit", 2)
	require.Equal(t, exitUsage, run("", "group reset g default --to 1 --share").code)
	require.Contains(t, run("", "group reset audit --to 1 --create --share").stderr, "is not a share group")
	require.Contains(t, run("", "group reset g default --to 1 --create --share --json").stdout, `"from":null,"to":1`)
	require.Equal(t, ok("group  type     state  members  lag  status\naudit  classic  Empty  0        1    keeping_up\ng      share    Empty  0        2    keeping_up\n"), run("", "group list"))
	require.Equal(t, exitOK,
		run("", "group alter g share.record.lock.duration.ms=1h share.auto.offset.reset=by_duration:PT2H").code)

	gate, open := newGate(t)
	w := startWork(t.Context(), "127.0.0.1:"+port, "-n 1", gate)
	awaitText(t, &w.stderr, "waiting")
	require.Regexp(t, `^g is a share group, has 0 members, and is in the state Empty

topic    partition  offset  lag  locked  delayed  dropped  unwritten dead letters  oldest record
default  0          1       2    1       0        0        0                       \d\w+

status: keeping_up

settings: share.auto.offset.reset=by_duration:PT2H share.record.lock.duration.ms=1h
$`, run("", "group describe g").stdout)
	for _, command := range []string{"reset g --to 0", "delete g", "delete g --topic default"} {
		require.Contains(t, run("", "group "+command).stderr, `workers of group "g" have locked records`, command)
	}
	open(1)
	require.Equal(t, exitOK, w.wait().code)

	require.Contains(t, run("", "group reset g --shift -2 --json").stdout, `"from":2,"to":0`)
	require.Contains(t, run("", "group reset audit --to-group g --json").stdout, `"from":2,"to":0`)
	require.Equal(t, ok("abc"), drain(t, port, "", "cat"))
	require.Contains(t, run("", "group describe g --json").stdout,
		`"offset":3,"end_offset":3,"lag":0,"queue":{"locked":0,"delayed":0,"dropped":0,"unwritten_dead_letters":0,`+
			`"oldest_age_seconds":null},"lag_time":{"seconds":0}}`)
	require.Equal(t, ok("deleted the offsets of group g in topic default\n"), run("", "group delete g --topic default"))
	require.Equal(t, ok("abc"), drain(t, port, "", "cat"))
	require.Equal(t, ok("deleted group g\n"), run("", "group delete g"))
	require.Contains(t, run("", "group describe g").stderr, "does not exist")
}

func TestShareGroupWithAMemberAndWithoutHTTP(t *testing.T) {
	t.Parallel()
	options := zueserver.MemberOptions{Dir: t.TempDir()}
	options.HTTP.Off = true
	address := member.Start(t, options).Addr().String()
	_, port, err := net.SplitHostPort(address)
	require.NoError(t, err)
	run := runOn(t, port)
	appendValues(t, port, "a")
	require.Equal(t, exitOK, run("", "group reset g default --to 0 --create --share").code)
	c, err := kgo.NewClient(kgo.SeedBrokers(address), kgo.ShareGroup("g"), kgo.ConsumeTopics("default"),
		kgo.ClientID("worker"))
	require.NoError(t, err)
	defer c.Close()
	require.NoError(t, c.PollFetches(t.Context()).Err())

	got := run("", "group describe g")
	require.Regexp(t, `^g is a share group, has 1 member, and is in the state Stable

topic    partition  offset  lag  locked  delayed  dropped  unwritten dead letters  oldest record
default  0          0       1    1       0        0        0                       \d\w+

member            subscription
worker/127.0.0.1  default

status: keeping_up
$`, got.stdout)
	require.Empty(t, got.stderr)
	require.Contains(t, run("", "group reset g --to 0 --dry-run").stderr, "has members")
}

func TestFailedJobCommands(t *testing.T) {
	t.Parallel()
	port, _ := startServer(t, "65", "65", "1")
	run := runOn(t, port)
	require.Equal(t, exitOK, run("", "group alter g share.delivery.count.limit=1").code)
	require.Equal(t, exitOK, drain(t, port, "", "exit $(cat)").code)
	require.Equal(t, ok(`group  topic    partition  offsets  state
g      default  0          0-1      rejected
g      default  0          2        exhausted
`), run("", "group failed"))
	require.Contains(t, run("", "doctor").stdout, "share groups have dropped 3 jobs")
	require.Equal(t, ok("group g will deliver 3 jobs again\n"), run("", "group redrive g"))
	require.Equal(t, ok(`{"group":"g","redriven":0,"removed":[]}`+"\n"), run("", "group redrive g --json"))
	require.Equal(t, exitOK, drain(t, port, "--count-all-failures", "false").code)
	require.Equal(t, ok("group g has forgotten 3 jobs\n"), run("", "group forget g"))
	require.Equal(t, ok("no failed jobs\n"), run("", "group failed g"))
	require.NotContains(t, run("", "doctor").stdout, "dropped")
}

func TestSingleFailedJobs(t *testing.T) {
	t.Parallel()
	port, _ := startServer(t, "65", "65", "65")
	run := runOn(t, port)
	require.Equal(t, exitOK, drain(t, port, "", "exit $(cat)").code)
	require.Equal(t, ok("group g will deliver 1 job again\n"), run("", "group redrive g --offset 0"))
	require.Equal(t, ok("group g has forgotten 1 job\n"), run("", "group forget g --topic default --partition 0 --offset 1"))
	require.Contains(t, run("", "group failed --offset 2").stdout, "2        rejected")
	for _, command := range []string{"failed", "redrive", "forget"} {
		for _, job := range []string{"--offset 0", "--offset 1", "--offset 2 --partition 1"} {
			got := run("", "group "+command+" g "+job)
			require.NotEqual(t, exitOK, got.code)
			require.Contains(t, got.stderr, "there is no failed job at offset")
		}
		require.Contains(t, run("", "group "+command+" g --partition=-1").stderr, "--partition")
	}
	require.Equal(t, exitOK, run("", "topic trim default --before 3 --yes").code)
	removed := run("", "group redrive g --offset 2")
	require.NotEqual(t, exitOK, removed.code)
	require.Contains(t, removed.stdout, "have expired or were removed")
}

func TestBlockedKeys(t *testing.T) {
	t.Parallel()
	port, _ := startServer(t)
	run := runOn(t, port)
	require.Equal(t, exitOK, run("", "topic create dead").code)
	require.Equal(t, exitOK, run("", "group alter g share.order.by.key=true errors.deadletterqueue.topic.name=dead").code)
	require.Equal(t, exitOK, run("a\x1b\t:65\nb:0\na\x1b\t:0\nc:65\n", "produce default -K :").code)
	got := drain(t, port, "", "exit $(cat)")
	require.NotEqual(t, exitOK, got.code)
	require.Contains(t, got.stderr, "1 job cannot run, because an earlier job with the same key has failed")
	harness.Eventually(t, "the dead letters", func() error {
		if listed := run("", "group failed g").stdout; strings.Count(listed, "dead-lettered") < 2 {
			return fmt.Errorf("the failed jobs are %q", listed)
		}
		return nil
	})
	require.Contains(t, run("", "group describe g").stdout, `
key        topic    partition  offset  state          waiting jobs
"a\x1b\t"  default  0          0       dead-lettered  1
"c"        default  0          3       dead-lettered  0

To unblock a key, run its failed job again, or continue without that job:
  zue-client group redrive g --topic default --partition 0 --offset 0
  zue-client group forget g --topic default --partition 0 --offset 0
To do the same for all failed jobs:
  zue-client group redrive g
  zue-client group forget g --dead-lettered

status: blocked_keys
`)
	require.Contains(t, run("", "group list").stdout, "blocked_keys")
	require.Contains(t, run("", "doctor").stdout, `group "g" runs no jobs of 2 keys`)
	require.Contains(t, run("", "group forget g").stderr, "still has 2 blocked keys")
	require.Equal(t, ok("group g has forgotten 2 jobs\n"), run("", "group forget g --dead-lettered"))
	require.Equal(t, exitOK, drain(t, port, "", "exit $(cat)").code)
	require.Contains(t, run("", "group describe g").stdout, "status: up_to_date")
}

func TestWorkDoesNotWaitForeverBehindAFailingJob(t *testing.T) {
	t.Parallel()
	port, _ := startServer(t)
	run := runOn(t, port)
	require.Equal(t, exitOK, run("a:1\na:2\n", "produce default -K :").code)
	// The job's next retry is an hour away, so the last worker has no failure of its own to go by.
	for _, c := range []struct{ backoff, count string }{{"1", "4"}, {"1h", "1"}} {
		require.Equal(t, exitOK, run("", "group alter g share.order.by.key=true share.retry.backoff.ms="+c.backoff).code)
		require.Equal(t, exitOK, startWork(t.Context(), "127.0.0.1:"+port, "-n "+c.count, "false").wait().code)
	}
	got := drain(t, port, "--give-up-after 1ms", "cat")
	require.Equal(t, exitFailed, got.code)
	require.Empty(t, got.stdout)
	require.Contains(t, got.stderr, "1 job keeps failing")
}

func TestFailedJobsThatWaitForTheirDeadLetters(t *testing.T) {
	t.Parallel()
	port, _ := startServer(t, "job")
	run := runOn(t, port)
	require.Equal(t, exitOK, run("", "topic create dead").code)
	require.Equal(t, exitOK, run("", "group alter g errors.deadletterqueue.topic.name=dead").code)
	require.Equal(t, exitOK, run("", "topic delete dead --yes").code)
	require.Equal(t, exitOK, drain(t, port, "", "exit 65").code)
	for _, command := range []string{"group failed g", "group redrive g"} {
		got := run("", command)
		require.Contains(t, got.stderr, "has not written 1 dead letter yet", command)
		require.NotContains(t, got.stdout, "no failed jobs", command)
	}
}

func TestJobsOfAnAddedPartitionAreWatchedWithoutAWorker(t *testing.T) {
	t.Parallel()
	port, _ := startServer(t)
	run := runOn(t, port)
	for _, command := range []string{
		"topic create jobs", "group reset g jobs --to 0 --create --share", "topic alter jobs --partitions 2", "produce jobs -p 1",
		"topic trim jobs -p 1 --before 2 --yes",
	} {
		got := run("a\nb\nc\n", command)
		require.Equal(t, exitOK, got.code, got.stderr)
	}
	harness.Eventually(t, "the report of the expired jobs", func() error {
		if got := run("", "group failed g"); !strings.Contains(got.stdout, "0-1      expired") {
			return fmt.Errorf("%v", got)
		}
		return nil
	})
	require.Contains(t, run("", "group describe g --json").stdout, `"offset":2,"end_offset":3,"lag":1`)
}

func TestResetDoesNotHideExpiredJobs(t *testing.T) {
	t.Parallel()
	port, _ := startServer(t, "a", "b", "c")
	run := runOn(t, port)
	for _, command := range []string{
		"group reset g default --to 0 --create --share",
		"topic trim default --before 2 --yes",
		"group reset g --to earliest",
	} {
		require.Equal(t, exitOK, run("", command).code, command)
	}
	require.Contains(t, run("", "group failed g").stdout, "0-1      expired")
}

func TestAlterWarnsOfAMissingDeadLetterTopic(t *testing.T) {
	t.Parallel()
	port, _ := startServer(t)
	run := runOn(t, port)
	const alter = "group alter g errors.deadletterqueue.topic.name=dead"
	require.Contains(t, run("", alter).stderr, `topic "dead" does not exist`)
	require.Equal(t, exitOK, run("", "topic create dead").code)
	require.NotContains(t, run("", alter).stderr, `topic "dead"`)
}
