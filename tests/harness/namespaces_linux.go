package harness

import (
	"os"
	"os/exec"
	"runtime"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
)

// namespacesVariable has the reason why there are no namespaces, or "ready".
const namespacesVariable = "TEST_NAMESPACES"

// InNamespaces is for TestMain. It runs the tests in a process with its own network, mounts and processes, and returns the exit code.
// So the kernel ends and removes everything that the tests leave behind. That process gets the variables, and runs TestMain again.
// If there can be no namespaces, [NewBridge] skips the tests.
func InNamespaces(m *testing.M, variables ...string) int {
	if os.Getenv(namespacesVariable) != "" {
		return m.Run()
	}
	tests := exec.Command("/proc/self/exe", os.Args[1:]...)
	tests.Stdin, tests.Stdout, tests.Stderr = os.Stdin, os.Stdout, os.Stderr
	tests.Env = append(append(os.Environ(), variables...), namespacesVariable+"=ready")
	tests.SysProcAttr = &syscall.SysProcAttr{Cloneflags: syscall.CLONE_NEWNET | syscall.CLONE_NEWNS | syscall.CLONE_NEWPID, Pdeathsig: syscall.SIGKILL}
	runtime.LockOSThread() // the kernel sends Pdeathsig when the thread ends
	defer runtime.UnlockOSThread()
	if err := tests.Start(); err != nil {
		os.Setenv(namespacesVariable, err.Error())
		return m.Run()
	}
	if err := tests.Wait(); err != nil {
		return max(1, tests.ProcessState.ExitCode())
	}
	return 0
}

// NewBridge gives a test of [InNamespaces] a network, in which this process has an address such as 10.0.0.100/24.
func NewBridge(t testing.TB, name, address string) {
	t.Helper()
	if reason := os.Getenv(namespacesVariable); reason != "ready" {
		Missing(t, "needs root and namespaces: %s", reason)
	}
	if _, err := exec.LookPath("ip"); err != nil {
		Missing(t, "needs iproute2: %v", err)
	}
	require.NoError(t, syscall.Mount("", "/", "", syscall.MS_REC|syscall.MS_PRIVATE, ""))
	require.NoError(t, syscall.Mount("proc", "/proc", "proc", 0, ""))
	Command(t, "ip", "link", "set", "lo", "up")
	Command(t, "ip", "link", "add", name, "type", "bridge")
	t.Cleanup(func() { Command(t, "ip", "link", "delete", name) })
	Command(t, "ip", "address", "add", address, "dev", name)
	Command(t, "ip", "link", "set", name, "up")
}
