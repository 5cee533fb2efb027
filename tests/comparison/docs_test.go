package comparison

import (
	"flag"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kmsg"
)

var update = flag.Bool("update", false, "rewrite the list of differences in docs/reference/kafka.md")

// TestDocs checks the list of differences in docs/reference/kafka.md.
func TestDocs(t *testing.T) {
	t.Parallel()
	const path = "../../docs/reference/kafka.md"
	old, err := os.ReadFile(path)
	require.NoError(t, err)
	page := replaceList(t, string(old), "differences", differences.text)
	if *update {
		require.NoError(t, os.WriteFile(path, []byte(page), 0o644))
		return
	}
	require.Equal(t, page, string(old), "the page is stale: run go test ./tests/comparison -run TestDocs -update")
}

// replaceList replaces the text between the comments that have a name.
func replaceList(t *testing.T, page, name, text string) string {
	begin, end := "<!-- "+name+": tests/comparison writes this -->\n", "<!-- end of "+name+" -->\n"
	before, rest, _ := strings.Cut(page, begin)
	_, after, found := strings.Cut(rest, end)
	require.True(t, found, "the page does not contain the comments around the %s", name)
	return before + begin + text + end + after
}

// TestCoverage checks that each version of each request that Zue offers has a recording.
func TestCoverage(t *testing.T) {
	t.Parallel()
	paths, err := filepath.Glob("testdata/*.txt")
	require.NoError(t, err)
	recorded := map[kmsg.Key][]int16{}
	for _, path := range paths {
		key, r := readRecording(t, path)
		recorded[key] = slices.AppendSeq(recorded[key], maps.Keys(r))
	}
	for key, offered := range newTarget(t, plain, plain.zue(t)).versions {
		for v := max(offered[0], firstWithBatches[key]); v <= offered[1]; v++ {
			assert.Contains(t, recorded[key], v, "%s has no script", key.Name())
		}
	}
}
