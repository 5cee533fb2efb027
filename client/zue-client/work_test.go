package main

import (
	"context"
	"encoding/pem"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	zueserver "github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/zuetest"
	"github.com/zue-log/zue/tests/harness"
	"github.com/zue-log/zue/tests/harness/member"
)

// runningWork is a run of work for the group "g" in the topic default.
type runningWork struct {
	stdout, stderr harness.Output
	code           chan int
}

func workArgs(nodes, flags string, command ...string) []string {
	return append(strings.Fields("work default -g g --nodes "+nodes+" "+flags+" --"), command...)
}

func startWork(ctx context.Context, nodes, flags, script string) *runningWork {
	w := &runningWork{code: make(chan int, 1)}
	go func() { w.code <- run(ctx, workArgs(nodes, flags, "sh", "-c", script), nil, &w.stdout, &w.stderr) }()
	return w
}

func (w *runningWork) wait() result {
	code := <-w.code
	return result{code, w.stdout.String(), w.stderr.String()}
}

// drain runs a script for all records from the start.
func drain(t *testing.T, port, flags, script string) result {
	return startWork(t.Context(), "127.0.0.1:"+port, "--from start --until-empty "+flags, script).wait()
}

func awaitText(t *testing.T, o *harness.Output, text string) {
	t.Helper()
	harness.Eventually(t, text, func() error {
		if !strings.Contains(o.String(), text) {
			return fmt.Errorf("the output is %q", o.String())
		}
		return nil
	})
}

// newGate returns a script that says "waiting" on standard error and waits, and a function that lets n runs of it go
// on.
func newGate(t *testing.T) (script string, open func(n int)) {
	path := filepath.Join(t.TempDir(), "gate")
	require.NoError(t, syscall.Mkfifo(path, 0o600))
	fifo, err := os.OpenFile(path, os.O_RDWR, 0)
	require.NoError(t, err)
	t.Cleanup(func() { _ = fifo.Close() })
	return fmt.Sprintf("echo waiting >&2; head -c 1 %q >/dev/null; ", path), func(n int) {
		_, err := fifo.Write(make([]byte, n))
		require.NoError(t, err)
	}
}

func TestWorkAcknowledgesByExitCode(t *testing.T) {
	t.Parallel()
	port, _ := startServer(t, "exit 0", "exit 65", "exit 1", "kill -9 $$")
	run := runOn(t, port)
	require.Equal(t, exitOK, run("", "topic create dead").code)
	settings := "share.delivery.count.limit=2 errors.deadletterqueue.topic.name=dead errors.deadletterqueue.copy.record.enable=true"
	require.Equal(t, exitOK, run("", "group alter g share.retry.backoff.ms=0 "+settings).code)
	got := drain(t, port, "", `echo $ZUE_TOPIC/$ZUE_PARTITION@$ZUE_OFFSET#$ZUE_DELIVERY_COUNT; eval "$(cat)"`)
	require.Equal(t, exitOK, got.code, got.stderr)
	require.Equal(t, "default/0@0#1 default/0@1#1 default/0@2#1 default/0@2#2 default/0@3#1 default/0@3#2",
		strings.Join(strings.Fields(got.stdout), " "))
	require.Contains(t, got.stderr, "offset 1 of default/0: exit status 65: rejecting the record\n")
	require.Contains(t, got.stderr, "offset 3 of default/0: signal: killed in delivery 2, the last one")
	require.Equal(t, ok("exit 65\nexit 1\nkill -9 $$\n"), run("", "consume dead"))
	require.Equal(t, ok(""), drain(t, port, "", "cat"))
}

func TestWorkBeginsAtTheStart(t *testing.T) {
	t.Parallel()
	port, _ := startServer(t, "old")
	require.Equal(t, ok(""), startWork(t.Context(), "127.0.0.1:"+port, "-g other --from end --until-empty", "cat").wait())
	require.Equal(t, ok("old"), startWork(t.Context(), "127.0.0.1:"+port, "--until-empty", "cat").wait())
	appendValues(t, port, "a", "b", "c")
	require.Equal(t, ok("a"), drain(t, port, "--count 1 --parallel 3", "cat"))
	require.Equal(t, ok("bc"), drain(t, port, "", "cat"))
}

func TestWorkAppendsOutput(t *testing.T) {
	t.Setenv("ZUE_KEY", "inherited")
	port, _ := startServer(t)
	run := runOn(t, port)
	require.Equal(t, exitOK, run("", "topic create results").code)
	records := `{"key":"k","value_base64":"/w=="}
{"value":"a"}
{"key":"\u0000","value":"b"}
{"key":"silent","value":null}
{"key":"bad","value":"c"}`
	require.Equal(t, exitOK, run(records, "produce default --json").code)
	got := drain(t, port, "--output results",
		`[ "$ZUE_KEY" = silent ] && exit; printf %s "${ZUE_KEY-none}"; cat; [ "$ZUE_KEY" != bad ] || exit 65`)
	require.Equal(t, exitOK, got.code, got.stderr)
	require.Empty(t, got.stdout)
	require.Contains(t, got.stderr, "offset 2 of default/0: ZUE_KEY is not set")
	require.Equal(t, ok("k=k\xff,=nonea,\x00=noneb,"), run("", "consume results --format %k=%v,"))
}

// No failure costs a delivery.
func TestWorkStopsIfJobsCannotSucceed(t *testing.T) {
	t.Parallel()
	port, _ := startServer(t, "a", "b")
	require.Equal(t, exitOK, runOn(t, port)("", "group alter g share.retry.backoff.ms=0").code)
	broken := filepath.Join(t.TempDir(), "broken")
	require.NoError(t, os.WriteFile(broken, []byte("#!/no/such/shell\n"), 0o700))
	for _, c := range []struct {
		flags   string
		command []string
		want    string
	}{
		{"", []string{"no-such-command"}, "start the command: "}, // takes no record
		{"", []string{broken}, "start the command: "},
		{"--output __consumer_offsets", []string{"cat"}, "append to __consumer_offsets: "}, // takes no record
		{"--output missing", []string{"cat"}, "append to missing: "},                       // the same
		{"--output default", []string{"head", "-c", "6000000", "/dev/zero"}, "output must be at most 5MiB"},
	} {
		got := runCommand(t.Context(), nil, workArgs("127.0.0.1:"+port, "--from start "+c.flags, c.command...)...)
		require.Equal(t, exitFailed, got.code)
		require.Contains(t, got.stderr, c.want)
	}
	require.Equal(t, ok("1\n1\n"), drain(t, port, "", "echo $ZUE_DELIVERY_COUNT"))
}

// The signal goes to the process group, as from a terminal.
func TestWorkFinishesItsCommandsAfterASignal(t *testing.T) {
	t.Parallel()
	port, _ := startServer(t, "a", "a")
	program, err := os.Executable()
	require.NoError(t, err)
	gate, open := newGate(t)
	var stdout, stderr harness.Output
	cmd := exec.CommandContext(t.Context(), program,
		workArgs("127.0.0.1:"+port, "--from start --parallel 2", "sh", "-c", gate+"cat")...)
	cmd.Env, cmd.Stdout, cmd.Stderr = append(os.Environ(), asCommand+"=1"), &stdout, &stderr
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	require.NoError(t, cmd.Start())
	awaitText(t, &stderr, "waiting\nwaiting\n")
	require.NoError(t, syscall.Kill(-cmd.Process.Pid, syscall.SIGINT))
	open(2)
	require.NoError(t, cmd.Wait(), stderr.String())
	require.Equal(t, "aa", stdout.String())
	require.Contains(t, runOn(t, port)("", "group list --json").stdout, `"lag":0`)
}

func TestFailureWhileWorkStopsDoesNotCount(t *testing.T) {
	t.Parallel()
	port, _ := startServer(t, "a")
	gate, open := newGate(t)
	ctx, interrupt := context.WithCancel(t.Context())
	w := startWork(ctx, "127.0.0.1:"+port, "--from start", gate+"kill $$")
	awaitText(t, &w.stderr, "waiting")
	interrupt()
	open(1)
	require.Equal(t, exitOK, w.wait().code)
	require.Equal(t, ok("1\n"), drain(t, port, "", "echo $ZUE_DELIVERY_COUNT"))
}

func TestWorkOutlivesTheLeader(t *testing.T) {
	t.Parallel()
	c := zuetest.Start(t, zuetest.Nodes(3), zuetest.Topic("results", 1))
	leader := c.Leader()
	nodes := c.Addrs()[leader-1] + "," + strings.Join(c.Addrs(), ",")
	require.Equal(t, exitOK,
		runCommand(t.Context(), strings.NewReader("a\nb\n"), "produce", "default", "-b", nodes).code)
	gate, open := newGate(t)
	w := startWork(t.Context(), nodes, "--from start --until-empty --output results --timeout 1m", gate+"cat")
	awaitText(t, &w.stderr, "waiting")
	c.Crash(leader)
	open(100)
	got := w.wait()
	require.Equal(t, exitOK, got.code, got.stderr)
	require.Equal(t, 2, strings.Count(got.stderr, "waiting"), "each job runs once: %s", got.stderr)
	address := c.Addrs()[c.Leader()-1]
	require.ElementsMatch(t, []string{"a", "b"},
		strings.Fields(runCommand(t.Context(), nil, "consume", "results", "-b", address).stdout))
}

// The fake server has TLS, fails the first renewal, accepts the second, and refuses the third.
func TestWorkRenewsItsLock(t *testing.T) {
	t.Parallel()
	var requests harness.Output
	var renewals atomic.Int32
	s := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		user, password, _ := r.BasicAuth()
		fmt.Fprintf(&requests, "%s:%s %s", user, password, body)
		if strings.Contains(string(body), "renew") {
			w.WriteHeader([]int{http.StatusServiceUnavailable, http.StatusOK, http.StatusConflict}[min(renewals.Add(1)-1, 2)])
		}
		fmt.Fprint(w, `{"type":"urn:zue:problem:invalid-receipt","lock_ms":3,"deliveries":[{"receipt":"r","record":{"partition":0,"value":""}}]}`)
	}))
	defer s.Close()
	caFile, password := filepath.Join(t.TempDir(), "ca"), filepath.Join(t.TempDir(), "password")
	require.NoError(t, os.WriteFile(caFile, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: s.Certificate().Raw}), 0o600))
	require.NoError(t, os.WriteFile(password, []byte("secret"), 0o600))
	gate, open := newGate(t)
	ctx, interrupt := context.WithCancel(t.Context())
	w := startWork(ctx, s.Listener.Addr().String(),
		"--timeout 1m --user ann --tls-ca "+caFile+" --password-file "+password, gate)
	awaitText(t, &w.stderr, "the lock is lost, or the group allows no renewals")
	interrupt()
	open(1)
	require.Equal(t, exitOK, w.wait().code)
	require.Equal(t, `ann:secret {"limit":1,"topic":"default","wait":"1s"}
ann:secret {"renew":["r"]}
ann:secret {"renew":["r"]}
ann:secret {"renew":["r"]}
ann:secret {"accept":["r"]}
`, requests.String())
}

func TestWorkExplainsRefusals(t *testing.T) {
	t.Parallel()
	for want, o := range map[string]zueserver.HTTPOptions{
		"--console read-only": {ReadOnly: true}, "http in --protocols": {Off: true}, "is not a share group": {},
	} {
		options := zueserver.MemberOptions{Dir: t.TempDir()}
		options.HTTP = o
		address := member.Start(t, options).Addr().String()
		commitOffset(t, address[strings.LastIndex(address, ":")+1:], "g", 0)
		got := startWork(t.Context(), address, "", "true").wait()
		require.Equal(t, exitFailed, got.code)
		require.Contains(t, got.stderr, want)
	}
	got := startWork(t.Context(), fmt.Sprint("127.0.0.1:", harness.FreePorts(t, 1)[0]), "--timeout 1ms", "true").wait()
	require.Equal(t, exitFailed, got.code)
	require.Contains(t, got.stderr, "connection refused")
	for _, args := range []string{
		"t -g g", "t -g g cat", "t -- cat", "t -g g --from 5 -- cat", "t -g g --parallel 0 -- cat",
	} {
		require.Equal(t, exitUsage, runCommand(t.Context(), nil, strings.Fields("work "+args)...).code, args)
	}
}
