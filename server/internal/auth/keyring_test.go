package auth

import (
	"io"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
)

// A restart on a full disk must not give up the old key's disk block, because it may not get another one. But a file
// that others could have opened must not receive the new key.
func TestWriteAdminKeyReusesOnlyPrivateFile(t *testing.T) {
	const oldKey = "an old key, which is longer than a new one: 0123456789 0123456789 0123456789\n"
	for _, c := range []struct {
		name    string
		mode    os.FileMode
		symlink bool
		reused  bool
	}{
		{name: "private", mode: 0o600, reused: true},
		{name: "readable by the group", mode: 0o640},
		{name: "symbolic link", mode: 0o600, symlink: true},
	} {
		t.Run(c.name, func(t *testing.T) {
			dir := t.TempDir()
			path := filepath.Join(dir, AdminKeyFile)
			oldPath := path
			if c.symlink {
				oldPath = filepath.Join(dir, "elsewhere")
				require.NoError(t, os.Symlink(oldPath, path))
			}
			require.NoError(t, os.WriteFile(oldPath, []byte(oldKey), 0o600))
			require.NoError(t, os.Chmod(oldPath, c.mode))
			old, err := os.Open(oldPath)
			require.NoError(t, err)
			defer old.Close()

			keys, err := NewKeyring(TLSOptions{}, "")
			require.NoError(t, err)
			require.NoError(t, keys.WriteAdminKey(dir))

			written, err := os.ReadFile(path)
			require.NoError(t, err)
			require.Equal(t, keys.adminKey+"\n", string(written))
			info, err := os.Lstat(path)
			require.NoError(t, err)
			require.EqualValues(t, 0o600, info.Mode())

			want := oldKey
			if c.reused {
				want = string(written)
			}
			inOldFile, err := io.ReadAll(old)
			require.NoError(t, err)
			require.Equal(t, want, string(inOldFile))
		})
	}
}
