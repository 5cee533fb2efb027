//go:build planted

package sim

import (
	"cmp"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

const (
	repositoryRoot = "../.."
	// searchLimit is so high that a bug that only 3 % of the seeds find is missed less than once in a million searches.
	searchLimit = 500
)

var wantedHits = flag.Int("hits", 1,
	"search until this many seeds have found each bug, in order to measure its hit rate")

// firstSeed returns ZUE_FIRST_SEED, which CI derives from the commit, or 1.
func firstSeed(t *testing.T) uint64 {
	seed, err := strconv.ParseUint(cmp.Or(os.Getenv("ZUE_FIRST_SEED"), "1"), 10, 60)
	require.NoError(t, err, "ZUE_FIRST_SEED must be a decimal number below 2^60")
	return seed
}

// TestPlantedBugs tests the tests: each planted bug must be noticed by a check of the promise that it breaks.
// Each bug gets its own process, because a process reads ZUE_PLANTED only once, and runs one simulation at a time.
func TestPlantedBugs(t *testing.T) {
	for _, bug := range plantedBugs {
		t.Run(bug.name+","+cmp.Or(bug.profile, "directed"), func(t *testing.T) {
			t.Parallel()
			switch {
			case bug.test != "":
				bug.requireTestFails(t)
			case os.Getenv("ZUE_PLANTED") == bug.name: // this is the child process
				bug.search(t)
			default:
				bug.searchInChild(t)
			}
		})
	}
}

// execute runs a program with the bug turned on, and returns its output.
func (b plantedBug) execute(t *testing.T, program string, args ...string) (string, error) {
	cmd := exec.CommandContext(t.Context(), program, args...)
	cmd.Env = append(os.Environ(), "ZUE_PLANTED="+b.name)
	output, err := cmd.CombinedOutput()
	return string(output), err
}

// requireTestFails runs the bug's directed test. The ordinary suite shows that the same test passes without the bug.
func (b plantedBug) requireTestFails(t *testing.T) {
	dir, name, _ := strings.Cut(b.test, ".")
	output, err := b.execute(t, "go", "test", "-C", repositoryRoot, "-tags=planted", "-vet=off", "-count=1",
		"-run=^"+name+"$", "./"+dir)
	require.Error(t, err, "%s passes in spite of the bug:\n%s", b.test, output)
	require.Contains(t, output, "--- FAIL: "+name)
	require.Regexp(t, b.violation, output)
}

// searchInChild runs the current subtest again, in a process that has the bug.
func (b plantedBug) searchInChild(t *testing.T) {
	output, err := b.execute(t, os.Args[0], "-test.run=^"+t.Name()+"$", "-test.v", "-test.timeout=8m",
		fmt.Sprint("-hits=", *wantedHits))
	require.NoError(t, err, output)
	summary := regexp.MustCompile(`found by \d+ of .*`).FindString(output)
	require.NotEmpty(t, summary, "the child process has not searched:\n%s", output)
	t.Log(summary)
}

// search runs seeds until one causes the bug's violation. Other violations do not count, but are no failure either,
// because a bug can break several promises, and a run ends at the first.
func (b plantedBug) search(t *testing.T) {
	first, violation := firstSeed(t), regexp.MustCompile(b.violation)
	hits := 0
	for n := range uint64(searchLimit) {
		err := b.simulate(first + n)
		if err == nil {
			continue
		}
		if !violation.MatchString(err.Error()) {
			t.Logf("another violation: %.200v", err)
			continue
		}
		hits++
		if hits == *wantedHits {
			t.Logf("found by %d of %d seeds: %.200v", hits, n+1, err)
			return
		}
	}
	t.Errorf("only %d of %d seeds from %d cause %q; see docs/internals/simulator.md", hits, searchLimit,
		first, b.violation)
}

// simulate runs a seed. It returns a panic as an error, because a bug can also break the assumptions of raft or of the
// model.
func (b plantedBug) simulate(seed uint64) (err error) {
	defer func() {
		if v := recover(); v != nil {
			err = fmt.Errorf("seed %d: panic: %v", seed, v)
		}
	}()
	o := Options{Seed: seed, Profile: b.profile, Duration: 30 * time.Second}
	_, err = Run(o)
	return err
}

// TestProfilesWithoutBugs shows that the violations come from the planted bugs, and not from the profiles.
func TestProfilesWithoutBugs(t *testing.T) {
	for _, profile := range Profiles() {
		t.Run(profile, func(t *testing.T) {
			for n := range uint64(4) {
				seed := firstSeed(t) + n
				require.Equal(t, run(t, profile, seed), run(t, profile, seed), "seed %d is not deterministic", seed)
			}
		})
	}
}
