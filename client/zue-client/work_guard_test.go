package main

import (
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/tests/harness"
)

// The outage lasts for more attempts than the group allows for all jobs together.
func TestWorkOutlastsAnOutage(t *testing.T) {
	t.Parallel()
	port, _ := startServer(t, slices.Repeat([]string{"x"}, 4)...)
	require.Equal(t, exitOK,
		runOn(t, port)("", "group alter g share.delivery.count.limit=2 share.retry.backoff.ms=1").code)
	attempts := filepath.Join(t.TempDir(), "attempts")
	got := drain(t, port, "--give-up-after 1h", fmt.Sprintf("echo >>%q; [ $(wc -l <%[1]q) -gt 8 ] && cat", attempts))
	require.Equal(t, exitOK, got.code, got.stderr)
	require.Equal(t, "xxxx", got.stdout)
}

// The command has worked before, and only one job fails, so nothing suggests that the command is broken.
func TestWorkKeepsRetryingAJob(t *testing.T) {
	t.Parallel()
	port, _ := startServer(t, "true", "[ $ZUE_DELIVERY_COUNT = 7 ] && echo done")
	run := runOn(t, port)
	require.Equal(t, exitOK, run("", "group alter g share.retry.backoff.max.ms=1").code)
	const evaluate = `eval "$(cat)"`
	got := drain(t, port, "--give-up-after 1h", evaluate)
	require.Equal(t, exitOK, got.code, got.stderr)
	require.Equal(t, "done\n", got.stdout)

	appendValues(t, port, "true", "false")
	got = drain(t, port, "--give-up-after 1ms", evaluate)
	require.Equal(t, exitFailed, got.code)
	require.Contains(t, got.stderr, "the jobs remain in the queue")
	require.Equal(t, ok("no failed jobs\n"), run("", "group failed"))

	require.Equal(t, exitOK, drain(t, port, "--give-up-after 1h", "exit 65").code)
	require.Regexp(t, `g +default +0 +3 +rejected`, run("", "group failed").stdout)
}

// The job's next retry is an hour away, so the worker has no failure of its own to go by.
func TestWorkUntilEmptyDoesNotWaitForJobsThatKeepFailing(t *testing.T) {
	t.Parallel()
	port, _ := startServer(t, "a")
	for _, c := range []struct{ backoff, count string }{{"1", "4"}, {"1h", "1"}} {
		require.Equal(t, exitOK, runOn(t, port)("", "group alter g share.retry.backoff.ms="+c.backoff).code)
		require.Equal(t, exitOK, startWork(t.Context(), "127.0.0.1:"+port, "-n "+c.count, "false").wait().code)
	}
	got := drain(t, port, "--give-up-after 1ms", "cat")
	require.Equal(t, exitFailed, got.code)
	require.Contains(t, got.stderr, "1 job keeps failing")
	require.Contains(t, runOn(t, port)("", "doctor").stdout, `group "g" has 1 job that keeps failing`)
}

func TestWorkStopsIfTheCommandAlwaysFails(t *testing.T) {
	t.Parallel()
	for _, jobs := range []int{1, 20} {
		port, _ := startServer(t, slices.Repeat([]string{"x"}, jobs)...)
		require.Equal(t, exitOK, runOn(t, port)("", "group alter g share.retry.backoff.ms=0").code)
		for _, script := range []string{"exit 2", "no-such-command", "no-such-command"} {
			got := drain(t, port, "--give-up-after 1ms", script)
			require.Equal(t, exitFailed, got.code)
			require.Contains(t, got.stderr, "the jobs remain in the queue")
		}
		require.Equal(t, ok(strings.Repeat("x", jobs)), drain(t, port, "", "cat"))
	}
}

func TestWorkStopsIfItsGroupIsDeleted(t *testing.T) {
	t.Parallel()
	port, _ := startServer(t, "a")
	w := startWork(t.Context(), "127.0.0.1:"+port, "--from start", "cat")
	awaitText(t, &w.stdout, "a")
	harness.Eventually(t, "the end of the lock", func() error {
		if r := runOn(t, port)("", "group delete g"); r.code != exitOK {
			return fmt.Errorf("%v", r)
		}
		return nil
	})
	got := w.wait()
	require.Equal(t, "a", got.stdout)
	require.Contains(t, got.stderr, "the share group was deleted")
}

// The new topic may have nothing to do with the old one.
func TestWorkStopsIfItsTopicIsCreatedAgain(t *testing.T) {
	t.Parallel()
	port, _ := startServer(t)
	mustRun := func(commands ...string) {
		for _, command := range commands {
			require.Equal(t, exitOK, runOn(t, port)("job\n", command).code, command)
		}
	}
	mustRun("topic create jobs", "produce jobs", "group reset g jobs --to 0 --create --share")
	gate, open := newGate(t)
	w := &runningWork{code: make(chan int, 1)}
	args := []string{"work", "jobs", "-g", "g", "--until-empty", "--nodes", "127.0.0.1:" + port, "--", "sh", "-c", gate}
	go func() { w.code <- run(t.Context(), args, nil, &w.stdout, &w.stderr) }()
	awaitText(t, &w.stderr, "waiting")
	mustRun("topic delete jobs --yes", "topic create jobs", "produce jobs")
	open(1)
	got := w.wait()
	require.Equal(t, exitFailed, got.code)
	require.Contains(t, got.stderr, "has no position in topic")
}

func TestWorkUntilEmptyMentionsTheLocksOfOthers(t *testing.T) {
	t.Parallel()
	port, _ := startServer(t, "a")
	gate, open := newGate(t)
	other := startWork(t.Context(), "127.0.0.1:"+port, "--from start -n 1", gate)
	awaitText(t, &other.stderr, "waiting")
	got := drain(t, port, "", "cat")
	open(1)
	require.Equal(t, exitOK, other.wait().code)
	require.Equal(t, exitOK, got.code)
	require.Contains(t, got.stderr, "other workers have locked 1 record")
}
