//go:build packaging

package packaging

import (
	"bytes"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/tests/harness"
)

// systemd accepts the unit, and rates its exposure at most 1.5 of 10.
func TestUnit(t *testing.T) {
	if _, err := exec.LookPath("systemd-analyze"); err != nil {
		harness.Missing(t, "systemd-analyze is not installed")
	}
	file := filepath.Join(t.TempDir(), "zue-server.service")
	unit := bytes.Replace(Unit, []byte("=/usr/bin/zue-server "), []byte("=/bin/true "), 1) // verify looks for the program
	require.NoError(t, os.WriteFile(file, unit, 0o600))
	warnings, err := exec.Command("systemd-analyze", "verify", "--man=no", file).CombinedOutput()
	require.NoError(t, err, "%s", warnings)
	require.Empty(t, string(warnings))
	harness.Command(t, "systemd-analyze", "security", "--offline=yes", "--threshold=15", file)
}
