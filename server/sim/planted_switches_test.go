//go:build planted

package sim

import (
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

var (
	anySwitch  = regexp.MustCompile(`\bplanted(\.Bug)?\(`)
	loneSwitch = regexp.MustCompile(`^\s*if !?planted(?:\.Bug)?\("([^"]+)"\) \{`)
)

// TestPlantedSwitches checks that each switch is the whole condition of an if statement, so that a reader can skip it,
// and that the switches and the table name the same bugs.
func TestPlantedSwitches(t *testing.T) {
	inCode, inTable := map[string]bool{}, map[string]bool{}
	for _, module := range []string{"replication", "server", "storage"} {
		err := filepath.WalkDir(filepath.Join(repositoryRoot, module), func(path string, _ fs.DirEntry, err error) error {
			if strings.HasSuffix(path, ".go") && !strings.HasSuffix(path, "_test.go") {
				collectSwitches(t, path, inCode)
			}
			return err
		})
		require.NoError(t, err)
	}
	for _, bug := range plantedBugs {
		require.NotEmpty(t, bug.violation, bug.name)
		require.NotEqual(t, bug.profile == "", bug.test == "", "%q must have either a profile or a test", bug.name)
		inTable[bug.name] = true
	}
	require.Equal(t, slices.Sorted(maps.Keys(inCode)), slices.Sorted(maps.Keys(inTable)),
		"expected: the switches; actual: the table")
}

// collectSwitches adds the switches of a file to names, and reports those that do not stand alone.
func collectSwitches(t *testing.T, path string, names map[string]bool) {
	source, err := os.ReadFile(path)
	require.NoError(t, err)
	for i, line := range strings.Split(string(source), "\n") {
		if match := loneSwitch.FindStringSubmatch(line); match != nil {
			names[match[1]] = true
		} else if anySwitch.MatchString(line) && !strings.HasPrefix(line, "func planted(") {
			t.Errorf(`%s:%d: put the switch on a line of its own: if planted.Bug("name") {`, path, i+1)
		}
	}
}
