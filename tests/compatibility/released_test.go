//go:build upgrade

package compatibility

import (
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/tests/harness"
)

// Someone who changes a fixture can change its checksums too, but not the commit of its release.
func TestFixturesAreThoseOfTheirReleases(t *testing.T) {
	for version, commit := range releases(t) {
		fixture := filepath.Join("testdata", version)
		if harness.Command(t, "git", "ls-tree", commit, "--", fixture) == "" {
			// The commit was declared a release afterwards, so its fixture is the first one that was committed.
			added := strings.Fields(harness.Command(t, "git", "rev-list", "--reverse", commit+"..HEAD", "--", fixture))
			require.NotEmpty(t, added, "%s is not committed", fixture)
			commit = added[0]
		}
		changed := harness.Command(t, "git", "diff", "--name-status", commit, "--", fixture)
		require.Empty(t, strings.TrimSpace(changed), "%s has changed since release %s", fixture, version)
	}
}
