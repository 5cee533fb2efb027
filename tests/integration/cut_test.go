package integration

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/tests/harness"
)

func TestDoctorRepeatsACutUntilItIsDismissed(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	s := startServer(t, dir)
	harness.Command(t, harness.Client, "append", s.Host, s.port, "-", "first")
	// After an idle second, the state file proves that the last write was durable. The old file makes the kill seem
	// immediate.
	statePath := filepath.Join(dir, "state")
	state, err := os.ReadFile(statePath)
	require.NoError(t, err)
	harness.Command(t, harness.Client, "append", s.Host, s.port, "-", "acknowledged")
	s.Kill()
	require.NoError(t, os.WriteFile(statePath, state, 0o600))
	damage(t, dir, "acknowledged")

	s = startServer(t, dir)
	require.Contains(t, s.Log.String(), "may have been acknowledged")
	require.NoError(t, s.End(syscall.SIGTERM))
	s = startServer(t, dir)
	doctor := harness.RunClient(t, nil, "doctor", "--nodes", s.Address())
	require.Equal(t, 1, doctor.Code)
	advice := regexp.MustCompile(`may have been acknowledged.*"zue-server dismiss-cut (.+)"`).FindStringSubmatch(doctor.Stdout)
	require.NotNil(t, advice, doctor.Stdout)
	saved, err := os.ReadFile(advice[1])
	require.NoError(t, err)
	require.Contains(t, string(saved), "ledged")

	require.Error(t, exec.Command(harness.Server, "dismiss-cut", statePath).Run())
	harness.Command(t, harness.Server, "dismiss-cut", advice[1])
	require.NotContains(t, harness.RunClient(t, nil, "doctor", "--nodes", s.Address()).Stdout, "acknowledged")
}
