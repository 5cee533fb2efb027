package compatibility

import (
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/tests/harness"
)

// checksumFile has the checksums of all files in testdata, in the format of sha256sum. It is outside the directories of
// the fixtures, so that replacing or deleting a whole directory cannot go unnoticed.
const checksumFile = "testdata.sha256"

func TestFixturesAreUnchanged(t *testing.T) {
	require.ElementsMatch(t, lines(t, checksumFile), checksums(t, "testdata"),
		"a fixture was changed, added or removed. Users have such files, so change Zue until it can read them")
	for version := range releases(t) {
		require.FileExists(t, filepath.Join("testdata", version, manifestFile), "each release must leave a fixture")
	}
}

// checksums returns a line of checksumFile for each file in dir.
func checksums(t testing.TB, dir string) (sums []string) {
	t.Helper()
	hashes := harness.HashFiles(t, dir)
	for _, path := range slices.Sorted(maps.Keys(hashes)) {
		sums = append(sums, hashes[path]+"  "+path)
	}
	return sums
}

// releases returns the commit of each release, by its version.
func releases(t testing.TB) map[string]string {
	t.Helper()
	commits := map[string]string{}
	for _, line := range lines(t, "releases.txt") {
		fields := strings.Fields(line)
		require.Len(t, fields, 2, "a line of releases.txt must have a version and a commit")
		commits[fields[0]] = fields[1]
	}
	return commits
}

// lines returns the lines of a file that are not empty, without comments.
func lines(t testing.TB, path string) (all []string) {
	t.Helper()
	text, err := os.ReadFile(path)
	require.NoError(t, err)
	for line := range strings.Lines(string(text)) {
		line, _, _ = strings.Cut(line, "#")
		if line = strings.TrimSpace(line); line != "" {
			all = append(all, line)
		}
	}
	return all
}
