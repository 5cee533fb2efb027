package harness

import (
	"crypto/sha256"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
)

// HashFiles returns the SHA-256 hash of each file in and below dir in hexadecimal, by the file's path, which begins
// with dir. Tests compare two results to check that a program has changed nothing.
func HashFiles(t testing.TB, dir string) map[string]string {
	t.Helper()
	hashes := map[string]string{}
	require.NoError(t, filepath.WalkDir(dir, func(path string, entry fs.DirEntry, err error) error {
		if err != nil || entry.IsDir() {
			return err
		}
		contents, err := os.ReadFile(path)
		hashes[path] = fmt.Sprintf("%x", sha256.Sum256(contents))
		return err
	}))
	return hashes
}
