// Package replication runs clusters of real zue-servers over TCP and real files. It injects faults into machines, disks
// and networks, and checks that every acknowledged record is on every node.
package replication

import (
	"os"
	"strings"
	"testing"

	"github.com/zue-log/zue/tests/harness"
)

// TestMain finds the programs.
func TestMain(m *testing.M) { os.Exit(harness.Main(m)) }

// run runs zue-client. The result does not have the last newline of standard output.
func run(t testing.TB, args ...string) harness.Result {
	t.Helper()
	r := harness.RunClient(t, nil, args...)
	r.Stdout = strings.TrimSuffix(r.Stdout, "\n")
	return r
}
