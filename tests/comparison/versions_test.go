package comparison

import (
	"fmt"
	"maps"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kmsg"
)

// versionsPath has a line for each request that the new or the old Kafka offers: its key, its name, and its oldest and
// newest version.
const versionsPath = "testdata/versions.tsv"

type versionRange struct{ oldest, newest int16 }

// TestMissingVersions checks that docs/reference/requests.md names exactly the requests and versions that only Kafka
// offers.
func TestMissingVersions(t *testing.T) {
	t.Parallel()
	if *record {
		writeVersions(t, offeredVersions(t, plain.startKafkas(t)...))
	}
	kafka := readVersions(t)
	zue := offeredVersions(t, newTarget(t, plain, plain.zue(t)))
	var missing []string
	for key, want := range kafka {
		got, offered := zue[key]
		if !offered {
			missing = append(missing, key.Name())
			continue
		}
		if got.oldest > want.oldest {
			missing = append(missing, fmt.Sprintf("%s %d to %d", key.Name(), want.oldest, got.oldest-1))
		}
		if got.newest < want.newest {
			missing = append(missing, fmt.Sprintf("%s %d to %d", key.Name(), got.newest+1, want.newest))
		}
		assert.LessOrEqual(t, got.newest, want.newest, "Kafka does not offer this version of %s", key.Name())
	}
	assert.ElementsMatch(t, missing, documentedAsMissing(t))
}

// documentedAsMissing returns the entries in the first column of the page's table of missing requests.
func documentedAsMissing(t *testing.T) (entries []string) {
	page, err := os.ReadFile("../../docs/reference/requests.md")
	require.NoError(t, err)
	table := regexp.MustCompile(`(?m)^\| missing \|.*\n.*\n((?:\|.*\n)+)`).FindSubmatch(page)
	require.NotNil(t, table, "the page has no table of missing requests")
	for row := range strings.Lines(string(table[1])) {
		cell := strings.TrimSpace(strings.Split(row, "|")[1])
		entries = append(entries, strings.Split(cell, ", ")...)
	}
	return entries
}

// offeredVersions returns the versions that any of the servers offers. Unlike target.versions, it includes those that
// no script sends.
func offeredVersions(t *testing.T, servers ...*target) map[kmsg.Key]versionRange {
	offered := map[kmsg.Key]versionRange{}
	for _, to := range servers {
		response := newScript(t, to, kmsg.ApiVersions, 0).send(kmsg.NewPtrApiVersionsRequest())
		for _, k := range response.(*kmsg.ApiVersionsResponse).ApiKeys {
			versions := versionRange{k.MinVersion, k.MaxVersion}
			if other, ok := offered[kmsg.Key(k.ApiKey)]; ok {
				versions = versionRange{min(versions.oldest, other.oldest), max(versions.newest, other.newest)}
			}
			offered[kmsg.Key(k.ApiKey)] = versions
		}
	}
	return offered
}

func writeVersions(t *testing.T, offered map[kmsg.Key]versionRange) {
	var text []byte
	for _, key := range slices.Sorted(maps.Keys(offered)) {
		text = fmt.Appendf(text, "%d\t%s\t%d\t%d\n", key, key.Name(), offered[key].oldest, offered[key].newest)
	}
	require.NoError(t, os.WriteFile(versionsPath, text, 0o644))
}

func readVersions(t *testing.T) map[kmsg.Key]versionRange {
	text, err := os.ReadFile(versionsPath)
	require.NoError(t, err, "run the test with -record")
	offered := map[kmsg.Key]versionRange{}
	for line := range strings.Lines(string(text)) {
		var key kmsg.Key
		var name string
		var versions versionRange
		_, err := fmt.Sscan(line, &key, &name, &versions.oldest, &versions.newest)
		require.NoError(t, err)
		offered[key] = versions
	}
	return offered
}
