// Package harness runs the real zue-server and zue-client binaries for tests. It imports no other Zue package, so that
// the tests of any package can use it without an import cycle.
package harness

import (
	"bytes"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime/debug"
	"slices"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
)

// Server and Client are the paths of the zue-server and zue-client binaries. Main sets them.
var Server, Client string

// Main locates zue-server and zue-client, runs the tests, and returns the exit code for TestMain. Bazel passes the
// paths of the binaries in ZUE_SERVER and ZUE_CLIENT. Without these variables, Main builds the binaries.
func Main(m *testing.M) int { return With(m.Run) }

// With locates or builds zue-server and zue-client, calls run, and returns its exit code, or 1 if either binary has
// reported a data race. Binaries that it has built are deleted afterwards.
func With(run func() int) int {
	dir, err := os.MkdirTemp("", "zue-bin-")
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		return 1
	}
	defer os.RemoveAll(dir)
	if err := findBinaries(dir); err != nil {
		fmt.Fprintln(os.Stderr, err)
		return 1
	}
	// Tests kill servers and ignore their exit codes, so the reports of the race detector go to files. Its pause at the
	// exit would add a second to each command.
	os.Setenv("GORACE", "atexit_sleep_ms=0 log_path="+filepath.Join(dir, "race"))
	code := run()
	if printRaceReports(dir) {
		return 1
	}
	return code
}

// printRaceReports prints the race detector's reports in a directory, and returns whether there are any.
func printRaceReports(dir string) bool {
	paths, _ := filepath.Glob(filepath.Join(dir, "race.*")) // the pattern is valid
	for _, path := range paths {
		report, err := os.ReadFile(path)
		if err != nil {
			report = []byte(err.Error())
		}
		fmt.Fprintf(os.Stderr, "FAIL: a program that the tests have started has a data race:\n%s\n", report)
	}
	return len(paths) > 0
}

// HasRaceDetector reports whether "go test -race" has built the test. [Server] and [Client] then have the race detector
// too.
func HasRaceDetector() bool {
	info, ok := debug.ReadBuildInfo()
	return ok && slices.Contains(info.Settings, debug.BuildSetting{Key: "-race", Value: "true"})
}

// findBinaries sets Server and Client to the binaries that Bazel provides, or else builds them in dir.
func findBinaries(dir string) error {
	if s, c := os.Getenv("ZUE_SERVER"), os.Getenv("ZUE_CLIENT"); s != "" && c != "" {
		runfiles := os.Getenv("TEST_SRCDIR")
		Server, Client = filepath.Join(runfiles, s), filepath.Join(runfiles, c)
		return nil
	}
	Server, Client = filepath.Join(dir, "zue-server"), filepath.Join(dir, "zue-client")
	for path, pkg := range map[string]string{Server: "server/zue-server", Client: "client/zue-client"} {
		build := exec.Command("go", "build", fmt.Sprint("-race=", HasRaceDetector()),
			"-o", path, "github.com/zue-log/zue/"+pkg)
		if out, err := build.CombinedOutput(); err != nil {
			return fmt.Errorf("go build %s: %w\n%s", pkg, err, out)
		}
	}
	return nil
}

// Output collects the output of a program. It may be used concurrently. The zero Output is empty.
type Output struct {
	mu sync.Mutex
	b  bytes.Buffer
}

// Write implements io.Writer.
func (o *Output) Write(p []byte) (int, error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.b.Write(p)
}

// String returns the output so far.
func (o *Output) String() string {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.b.String()
}

// Command runs a program that must succeed, and returns its standard output.
func Command(t testing.TB, name string, args ...string) string {
	t.Helper()
	cmd := exec.Command(name, args...)
	cmd.Stderr = new(Output)
	out, err := cmd.Output()
	require.NoError(t, err, "%s %v: %s%s", name, args, out, cmd.Stderr)
	return string(out)
}
