//go:build planted

package sim

import (
	"encoding/json"
	"flag"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"runtime/debug"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/zue-log/zue/replication/planted"
)

const (
	// skippedSeeds is the number of seeds from ZUE_FIRST_SEED on that .ci/checks.sh has already run.
	skippedSeeds = 150
	// seedsPerChild is small enough for all processors to finish at about the same time.
	seedsPerChild = 25
	// seedTimeout ends a child process whose simulation is in an endless loop.
	seedTimeout = 5 * time.Minute
)

var (
	rareSeeds  = flag.Uint64("rare.seeds", 2000, "number of seeds that TestRareBranches runs")
	childFirst = flag.Uint64("rare.child-first", 0, "internal: the first seed of a child process")
	childFile  = flag.String("rare.child-file", "", "internal: the file to which a child process writes its outcomes")
)

// seedOutcome is what a child process reports about one seed.
type seedOutcome struct {
	Violation string
	Reached   map[string]int // by the name of the mark
}

// TestRareBranches runs ordinary seeds. None may find a violation, and together they must reach each call of
// [planted.Rare].
func TestRareBranches(t *testing.T) {
	if *childFile != "" {
		runAsChild(t)
		return
	}
	marks := findMarks(t)
	first := firstSeed(t) + skippedSeeds

	seedsByMark := map[string]int{}
	for _, outcome := range runInChildren(t, first, *rareSeeds) {
		if outcome.Violation != "" {
			t.Error(outcome.Violation)
		}
		for name := range outcome.Reached {
			seedsByMark[name]++
		}
	}
	for _, name := range slices.Sorted(maps.Keys(marks)) {
		t.Logf("%4d seeds: %s", seedsByMark[name], name)
		if seedsByMark[name] == 0 {
			t.Errorf("none of %d seeds from %d reaches %q in %s; see docs/internals/simulator.md", *rareSeeds, first,
				name, marks[name])
		}
	}
	for name := range seedsByMark {
		assert.Contains(t, marks, name, "findMarks has missed a mark")
	}
}

// findMarks returns the file of each call of [planted.Rare] outside of tests, by the name of the mark.
func findMarks(t *testing.T) map[string]string {
	call := regexp.MustCompile(`(?m)^\s*planted\.Rare\(("[^"]*")?`)
	repository := os.DirFS(repositoryRoot)
	marks := map[string]string{}
	err := fs.WalkDir(repository, ".", func(path string, entry fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		if entry.IsDir() && path != "." && strings.HasPrefix(entry.Name(), ".") {
			return fs.SkipDir
		}
		if entry.IsDir() || !strings.HasSuffix(path, ".go") || strings.HasSuffix(path, "_test.go") {
			return nil
		}
		source, err := fs.ReadFile(repository, path)
		if err != nil {
			return err
		}
		for _, match := range call.FindAllSubmatch(source, -1) {
			name, err := strconv.Unquote(string(match[1]))
			require.NoError(t, err, "%s: the name of a mark must be a string literal", path)
			require.NotContains(t, marks, name, "%s: two marks have the same name", path)
			marks[name] = path
		}
		return nil
	})
	require.NoError(t, err)
	require.NotEmpty(t, marks)
	return marks
}

// runInChildren runs seeds on all processors. It needs child processes, because a process runs only one simulation at a
// time.
func runInChildren(t *testing.T, first, count uint64) []seedOutcome {
	children, ctx := errgroup.WithContext(t.Context())
	children.SetLimit(runtime.GOMAXPROCS(0))
	dir := t.TempDir()
	var files []string
	for done := uint64(0); done < count; done += seedsPerChild {
		file := filepath.Join(dir, fmt.Sprint(done))
		files = append(files, file)
		child := exec.CommandContext(ctx, os.Args[0], "-test.run=^"+t.Name()+"$", "-rare.child-file="+file,
			fmt.Sprint("-rare.child-first=", first+done), fmt.Sprint("-rare.seeds=", min(seedsPerChild, count-done)))
		children.Go(func() error {
			if output, err := child.CombinedOutput(); err != nil {
				return fmt.Errorf("%v: %w\n%s", child, err, output)
			}
			return nil
		})
	}
	require.NoError(t, children.Wait())

	var all []seedOutcome
	for _, file := range files {
		data, err := os.ReadFile(file)
		require.NoError(t, err)
		var outcomes []seedOutcome
		require.NoError(t, json.Unmarshal(data, &outcomes))
		all = append(all, outcomes...)
	}
	return all
}

// runAsChild runs the seeds that the flags name, and writes their outcomes to a file.
func runAsChild(t *testing.T) {
	var outcomes []seedOutcome
	for i := range *rareSeeds {
		var outcome seedOutcome
		if err := runOrdinarySeed(*childFirst + i); err != nil {
			outcome.Violation = err.Error()
		}
		outcome.Reached = planted.TakeReached()
		outcomes = append(outcomes, outcome)
	}
	data, err := json.Marshal(outcomes)
	require.NoError(t, err)
	require.NoError(t, os.WriteFile(*childFile, data, 0o600))
}

// runOrdinarySeed runs a seed with the defaults of tools/sim, which can therefore repeat it. It returns a panic as an
// error.
func runOrdinarySeed(seed uint64) (err error) {
	watchdog := time.AfterFunc(seedTimeout, func() {
		debug.SetTraceback("all")
		panic(fmt.Sprintf("seed %d has not finished after %v", seed, seedTimeout))
	})
	defer watchdog.Stop()
	defer func() {
		if v := recover(); v != nil {
			err = fmt.Errorf("seed %d: panic: %v\n%s", seed, v, debug.Stack())
		}
	}()
	_, err = Run(Options{Seed: seed, Duration: 30 * time.Second})
	return err
}
