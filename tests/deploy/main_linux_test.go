//go:build packaging

// Package deploy tests zue-deploy with real ssh servers, on machines that are namespaces: each one has its own address,
// root directory and processes.
package deploy

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/zue-log/zue/tests/harness"
)

// This program is also the first process of each machine, and the programs systemctl and journalctl there.
const (
	hostCommand = "run-host" // as the first argument, followed by the arguments of runHost

	deployVariable = "ZUE_DEPLOY"
)

func TestMain(m *testing.M) {
	switch name := filepath.Base(os.Args[0]); {
	case name == "systemctl" || name == "journalctl":
		os.Exit(askHost(name, os.Args[1:]))
	case len(os.Args) > 2 && os.Args[1] == hostCommand:
		err := runHost(os.Args[2], os.Args[3])
		fmt.Fprintf(os.Stderr, "%s: %v\n", os.Args[3], err)
		os.Exit(1)
	}
	harness.UseEmptyDisk()
	os.Exit(harness.With(func() int {
		deploy, err := findDeploy()
		if err != nil {
			fmt.Fprintln(os.Stderr, err)
			return 1
		}
		return harness.InNamespaces(m, deployVariable+"="+deploy, "ZUE_SERVER="+harness.Server,
			"ZUE_CLIENT="+harness.Client, "TEST_SRCDIR=/")
	}))
}

// findDeploy returns the path of zue-deploy. The first process builds the program next to zue-server, and passes
// the path to the process in the namespaces.
func findDeploy() (string, error) {
	if path := os.Getenv(deployVariable); path != "" {
		return path, nil
	}
	path := filepath.Join(filepath.Dir(harness.Server), "zue-deploy")
	out, err := exec.Command("go", "build", "-o", path, "github.com/zue-log/zue/tools/deploy").CombinedOutput()
	if err != nil {
		return "", errors.Join(fmt.Errorf("go build tools/deploy: %w", err), errors.New(string(out)))
	}
	return path, nil
}
