package cluster

import (
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestRetireKeepsTheDataDirectory(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "the data")
	retire := func(name string) string {
		out, err := exec.Command("sh", "-c", retireScript, "sh", dir, name).CombinedOutput()
		require.NoError(t, err, "%s", out)
		return string(out)
	}
	require.Empty(t, retire("missing"))
	require.NoError(t, os.MkdirAll(dir+"/lost+found", 0o700))
	require.NoError(t, os.WriteFile(dir+"/state", nil, 0o600))

	require.Equal(t, dir+"/old/first", retire("first"))
	require.FileExists(t, dir+"/old/first/state")
	require.NoFileExists(t, dir+"/state")
	require.DirExists(t, dir+"/lost+found")
	require.Empty(t, retire("repeated"))
}
