// Package deploy tests zue-deploy with real ssh servers, on machines that are namespaces: each one has its own address,
// root directory and processes.
package deploy

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"syscall"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/zue-log/zue/tests/harness"
)

// This program is also the first process of each machine, and the programs systemctl and journalctl there.
const (
	hostCommand = "run-host" // as the first argument, followed by the arguments of runHost

	// namespacesVariable has the reason why there are no namespaces, or "ready".
	namespacesVariable = "ZUE_TEST_NAMESPACES"
	deployVariable     = "ZUE_DEPLOY"
)

func TestMain(m *testing.M) {
	switch name := filepath.Base(os.Args[0]); {
	case name == "systemctl" || name == "journalctl":
		os.Exit(askHost(name, os.Args[1:]))
	case len(os.Args) > 2 && os.Args[1] == hostCommand:
		err := runHost(os.Args[2], os.Args[3])
		fmt.Fprintf(os.Stderr, "%s: %v\n", os.Args[3], err)
		os.Exit(1)
	case os.Getenv(namespacesVariable) == "":
		os.Exit(inNamespaces(m))
	}
	os.Exit(harness.Main(m))
}

// inNamespaces finds the programs, and runs the tests in a process with its own network, mounts and processes. So the
// kernel ends and removes everything that the tests leave behind. If that is not possible, the tests are skipped.
func inNamespaces(m *testing.M) int {
	return harness.With(func() int {
		deploy, err := findDeploy()
		if err != nil {
			fmt.Fprintln(os.Stderr, err)
			return 1
		}
		environment := append(os.Environ(), deployVariable+"="+deploy, "ZUE_SERVER="+harness.Server, "ZUE_CLIENT="+harness.Client, "TEST_SRCDIR=/")
		tests := exec.Command("/proc/self/exe", os.Args[1:]...)
		tests.Stdin, tests.Stdout, tests.Stderr = os.Stdin, os.Stdout, os.Stderr
		tests.Env = append(environment, namespacesVariable+"=ready")
		tests.SysProcAttr = &syscall.SysProcAttr{Cloneflags: unix.CLONE_NEWNET | unix.CLONE_NEWNS | unix.CLONE_NEWPID, Pdeathsig: syscall.SIGKILL}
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
	})
}

// findDeploy returns the path of zue-deploy. Bazel passes it in a variable; otherwise, findDeploy builds the program
// next to zue-server.
func findDeploy() (string, error) {
	if path := os.Getenv(deployVariable); path != "" {
		return filepath.Join(os.Getenv("TEST_SRCDIR"), path), nil
	}
	path := filepath.Join(filepath.Dir(harness.Server), "zue-deploy")
	out, err := exec.Command("go", "build", "-o", path, "github.com/zue-log/zue/tools/deploy").CombinedOutput()
	if err != nil {
		return "", errors.Join(fmt.Errorf("go build tools/deploy: %w", err), errors.New(string(out)))
	}
	return path, nil
}
