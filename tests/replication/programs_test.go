// Package replication runs clusters of real zue-servers over TCP and real files. It injects faults into machines, disks
// and networks, and checks that every acknowledged record is on every node.
package replication

import (
	"bytes"
	"os"
	"os/exec"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/tests/harness"
)

// TestMain finds the programs.
func TestMain(m *testing.M) { os.Exit(harness.Main(m)) }

// process is a running zue-server.
type process struct {
	cmd  *exec.Cmd
	log  *harness.Output
	done chan struct{} // closed when the process has exited and err is set
	err  error
}

// launch starts a command, on this host or on a simulated one.
type launch func(*exec.Cmd) error

// start starts a program.
func start(t testing.TB, log *harness.Output, launch launch, args ...string) *process {
	t.Helper()
	p := &process{cmd: exec.Command(args[0], args[1:]...), log: log, done: make(chan struct{})}
	p.cmd.Stderr = log
	require.NoError(t, launch(p.cmd))
	go func() {
		p.err = p.cmd.Wait()
		close(p.done)
	}()
	return p
}

// end sends a signal and waits until the process exits.
func (p *process) end(t testing.TB, sig syscall.Signal) error {
	t.Helper()
	_ = p.cmd.Process.Signal(sig) // it may have exited
	_ = p.cmd.Process.Signal(syscall.SIGCONT)
	select {
	case <-p.done:
		return p.err
	case <-time.After(60 * time.Second):
		_ = p.cmd.Process.Kill()
		t.Fatalf("the server did not exit after %v:\n%s", sig, p.log)
		return nil
	}
}

// result is the exit code and output of zue-client.
type result struct {
	code           int
	stdout, stderr string
}

// run runs zue-client on this host.
func run(t testing.TB, args ...string) result {
	t.Helper()
	return runOn(t, (*exec.Cmd).Start, args...)
}

// runOn runs zue-client on the host of launch.
func runOn(t testing.TB, launch launch, args ...string) result {
	t.Helper()
	var stdout, stderr bytes.Buffer
	cmd := exec.Command(harness.Client, args...)
	cmd.Stdout, cmd.Stderr = &stdout, &stderr
	require.NoError(t, launch(cmd))
	err := cmd.Wait()
	if _, exited := err.(*exec.ExitError); err != nil && !exited {
		require.NoError(t, err)
	}
	return result{cmd.ProcessState.ExitCode(), strings.TrimSuffix(stdout.String(), "\n"), stderr.String()}
}
