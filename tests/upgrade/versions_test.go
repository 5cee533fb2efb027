//go:build upgrade

package upgrade

import (
	"flag"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/tests/harness"
)

var from = flag.String("from", "", `commit from which TestUpgrade upgrades, or "all" for each release; `+
	"by default, the newest release and a random earlier one")

// repositoryRoot is relative to this package, in which "go test" runs.
const repositoryRoot = "../.."

// version is a build of zue-server and zue-client.
type version struct {
	name           string // such as "old"
	server, client string // paths
}

// currentVersion returns the programs of the working tree, or those of the flag -programs.
func currentVersion(name string) *version { return &version{name, harness.Server, harness.Client} }

// release is a commit from which the test upgrades.
type release struct{ name, commit string }

// chooseReleases returns the releases from which this run upgrades. To keep the duration of the suite constant, it
// chooses at most two by default, so that each earlier release gets its turn in some run.
func chooseReleases(t *testing.T, rng *rand.Rand) []release {
	if *from != "" && *from != "all" {
		return []release{{*from, *from}}
	}
	releases := readReleases(t)[1:] // release 0.9 cannot run beside later ones: see first_release_test.go
	if *from == "all" || len(releases) == 1 {
		return releases
	}
	newest := len(releases) - 1
	return []release{releases[newest], releases[rng.IntN(newest)]}
}

// readReleases returns all releases, the oldest first.
func readReleases(t *testing.T) (releases []release) {
	text, err := os.ReadFile(filepath.Join(repositoryRoot, "tests/compatibility/releases.txt"))
	require.NoError(t, err)
	for line := range strings.Lines(string(text)) {
		withoutComment, _, _ := strings.Cut(line, "#")
		fields := strings.Fields(withoutComment)
		if len(fields) == 0 {
			continue
		}
		require.Len(t, fields, 2, "a line of releases.txt must have a version and a commit")
		releases = append(releases, release{fields[0], fields[1]})
	}
	return releases
}

// build returns the programs of a release. It keeps them in the directory where .ci/run caches other programs.
func (r release) build(t *testing.T, name string) *version {
	out, err := git("rev-parse", "--verify", "--quiet", r.commit+"^{commit}").Output()
	if err != nil {
		t.Fatalf("this clone does not have the commit %s (%v): if it is a shallow clone, run "+
			`"git fetch --unshallow --tags"`, r.commit, err)
	}
	commit := strings.TrimSpace(string(out))
	cache, err := os.UserCacheDir()
	require.NoError(t, err)
	dir := filepath.Join(cache, "zue-ci", "releases", commit)
	v := &version{name, filepath.Join(dir, "zue-server"), filepath.Join(dir, "zue-client")}
	if _, err := os.Stat(dir); err == nil {
		return v
	}

	t.Logf("building %s in %s", r.name, dir)
	source, archive := t.TempDir(), filepath.Join(t.TempDir(), "source.tar")
	mustRun(t, git("archive", "--output", archive, commit))
	mustRun(t, exec.Command("tar", "-x", "-f", archive, "-C", source))
	// The directory gets its name last, so that the next run does not use the result of an interrupted build.
	unfinished := dir + ".unfinished"
	build := exec.Command("go", "build", "-buildvcs=false", "-o", unfinished+"/",
		"./server/zue-server", "./client/zue-client")
	build.Dir = source
	// A release's go.mod requires tags that may not be published yet. Its go.work takes these modules from the commit.
	build.Env = append(os.Environ(), "GOWORK="+filepath.Join(source, "go.work"))
	mustRun(t, build)
	require.NoError(t, os.Rename(unfinished, dir))
	return v
}

// buildWithTestLevel builds the working tree's server with a format level that exists only for tests.
func buildWithTestLevel(t *testing.T, name string) *version {
	v := &version{name, filepath.Join(t.TempDir(), "zue-server"), harness.Client}
	mustRun(t, exec.Command("go", "build", "-tags", "nextlevel", "-o", v.server,
		"github.com/zue-log/zue/server/zue-server"))
	return v
}

// git returns a command that also works if the clone belongs to another user.
func git(args ...string) *exec.Cmd {
	return exec.Command("git", append([]string{"-c", "safe.directory=*", "-C", repositoryRoot}, args...)...)
}

// mustRun runs a command that must succeed.
func mustRun(t *testing.T, cmd *exec.Cmd) {
	t.Helper()
	out, err := cmd.CombinedOutput()
	require.NoError(t, err, "%s:\n%s", cmd, out)
}
