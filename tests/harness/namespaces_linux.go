package harness

import (
	"os"
	"os/exec"
	"runtime"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
)

// namespacesVariable is an environment variable that is "ready" if the tests run in their own Linux namespaces, and
// otherwise says why the namespaces could not be created.
const namespacesVariable = "TEST_NAMESPACES"

// InNamespaces runs the tests in a child process with its own network, mount and PID namespaces, so that the kernel
// cleans up whatever they leave behind. Call it from TestMain; it returns the exit code. The child runs TestMain again,
// with variables added to its environment. If namespaces are unavailable, [NewBridge] skips the tests.
func InNamespaces(m *testing.M, variables ...string) int {
	if os.Getenv(namespacesVariable) != "" {
		return m.Run() // this is the child
	}
	tests := exec.Command("/proc/self/exe", os.Args[1:]...)
	tests.Stdin, tests.Stdout, tests.Stderr = os.Stdin, os.Stdout, os.Stderr
	tests.Env = append(append(os.Environ(), variables...), namespacesVariable+"=ready")
	tests.SysProcAttr = &syscall.SysProcAttr{
		Cloneflags: syscall.CLONE_NEWNET | syscall.CLONE_NEWNS | syscall.CLONE_NEWPID,
		Pdeathsig:  syscall.SIGKILL,
	}
	runtime.LockOSThread() // the kernel sends Pdeathsig when the thread ends
	defer runtime.UnlockOSThread()
	if err := tests.Start(); err != nil {
		// Run the tests without namespaces, and leave the reason for NewBridge to report.
		os.Setenv(namespacesVariable, err.Error())
		return m.Run()
	}
	if err := tests.Wait(); err != nil {
		return max(1, tests.ProcessState.ExitCode())
	}
	return 0
}

// NewBridge creates a network bridge on which this process has the given address, such as 10.0.0.100/24. The test must
// run under [InNamespaces].
func NewBridge(t testing.TB, name, address string) {
	t.Helper()
	if reason := os.Getenv(namespacesVariable); reason != "ready" {
		Missing(t, "needs root and namespaces: %s", reason)
	}
	if _, err := exec.LookPath("ip"); err != nil {
		Missing(t, "needs iproute2: %v", err)
	}
	// Mount a /proc that matches the test's PID namespace, without letting the mount propagate to the host.
	require.NoError(t, syscall.Mount("", "/", "", syscall.MS_REC|syscall.MS_PRIVATE, ""))
	require.NoError(t, syscall.Mount("proc", "/proc", "proc", 0, ""))
	Command(t, "ip", "link", "set", "lo", "up")
	Command(t, "ip", "link", "add", name, "type", "bridge")
	t.Cleanup(func() { Command(t, "ip", "link", "delete", name) })
	Command(t, "ip", "address", "add", address, "dev", name)
	Command(t, "ip", "link", "set", name, "up")
}
