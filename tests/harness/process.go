package harness

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"net"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// Timeout is how long tests wait for a condition.
const Timeout = time.Minute

// Eventually polls condition until it returns nil, and fails the test after [Timeout]. description appears in the
// failure message. To wait for an amount of work, such as a number of appends, use [AwaitCount].
func Eventually(t testing.TB, description string, condition func() error) {
	t.Helper()
	deadline := time.Now().Add(Timeout)
	for err := condition(); err != nil; err = condition() {
		if time.Now().After(deadline) {
			t.Fatalf("timed out after %v waiting for %s: %v", Timeout, description, err)
		}
		<-time.After(20 * time.Millisecond)
	}
}

// AwaitCount polls count until it reaches target. It fails the test only if the count has not risen for [Timeout], so
// the speed of the machine does not matter. description, such as "acknowledged appends", appears in the failure
// message.
func AwaitCount[N int | int64 | uint64](t testing.TB, description string, target N, count func() N) {
	t.Helper()
	for reached := count(); reached < target; {
		Eventually(t, "more "+description, func() error {
			now := count()
			if now <= reached {
				return fmt.Errorf("the count has stopped at %d of %d", now, target)
			}
			reached = now
			return nil
		})
	}
}

// Process is a program that runs in the background.
type Process struct {
	Cmd  *exec.Cmd
	Log  *Output       // standard output and standard error
	Done chan struct{} // closed when the program has exited

	t   testing.TB
	err error // of Wait
}

// Start starts a program. It is killed when the test ends.
func Start(t testing.TB, cmd *exec.Cmd) *Process {
	t.Helper()
	p := start(t, cmd, (*exec.Cmd).Start, &Output{})
	t.Cleanup(func() { _ = p.End(syscall.SIGKILL) }) // its error says "killed"
	return p
}

// start starts cmd by calling launch, and collects its output in log. The caller must end the process.
func start(t testing.TB, cmd *exec.Cmd, launch func(*exec.Cmd) error, log *Output) *Process {
	t.Helper()
	p := &Process{Cmd: cmd, Log: log, Done: make(chan struct{}), t: t}
	cmd.Stdout, cmd.Stderr = log, log
	require.NoError(t, launch(cmd))
	go func() {
		p.err = cmd.Wait()
		close(p.Done)
	}()
	return p
}

// Await waits until the log matches a pattern, and returns the match and its groups. It fails if the program exits.
func (p *Process) Await(pattern string) (match []string) {
	p.t.Helper()
	Eventually(p.t, pattern, func() error {
		match = regexp.MustCompile(pattern).FindStringSubmatch(p.Log.String())
		if match != nil {
			return nil
		}
		select {
		case <-p.Done:
			p.t.Fatalf("the program has exited: %v\n%s", p.err, p.Log)
		default:
		}
		return fmt.Errorf("the log is:\n%s", p.Log)
	})
	return match
}

// Signal sends a signal.
func (p *Process) Signal(sig syscall.Signal) {
	p.t.Helper()
	require.NoError(p.t, p.Cmd.Process.Signal(sig))
}

// End sends a signal, waits until the program has exited, and returns the result of [exec.Cmd.Wait].
func (p *Process) End(sig syscall.Signal) error {
	p.t.Helper()
	_ = p.Cmd.Process.Signal(sig)             // it may have exited
	_ = p.Cmd.Process.Signal(syscall.SIGCONT) // in case the test has paused the program
	select {
	case <-p.Done:
	case <-time.After(Timeout):
		_ = p.Cmd.Process.Kill()
		p.t.Fatalf("the program did not exit after %v:\n%s", sig, p.Log)
	}
	return p.err
}

// Result is the exit code and output of a program.
type Result struct {
	Code           int
	Stdout, Stderr string
}

// RunClient runs zue-client, and returns its exit code and output. A nonzero code does not fail the test. stdin may be
// nil.
func RunClient(t testing.TB, stdin io.Reader, args ...string) Result {
	t.Helper()
	var stdout, stderr bytes.Buffer
	cmd := exec.Command(Client, args...)
	cmd.Stdin, cmd.Stdout, cmd.Stderr = stdin, &stdout, &stderr
	if err := cmd.Run(); !errors.As(err, new(*exec.ExitError)) {
		require.NoError(t, err)
	}
	return Result{cmd.ProcessState.ExitCode(), stdout.String(), stderr.String()}
}

// ClientArgs returns the arguments of zue-client for a command, such as "topic list", on the node at an address.
func ClientArgs(command, address string, args ...string) []string {
	if command == "append" || command == "read" {
		// These two commands take the host and the port as positional arguments.
		host, port, _ := net.SplitHostPort(address)
		return append([]string{command, host, port}, args...)
	}
	return slices.Concat(strings.Fields(command), []string{"--nodes", address}, args)
}
