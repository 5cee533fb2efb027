package kafka

import (
	"flag"
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

var update = flag.Bool("update", false, "rewrite the table of programs in docs/reference/kafka.md")

// program is a row of the table of programs in docs/reference/kafka.md.
type program struct {
	name, checks string
	// version asks the program that the tests run. If it skips the test, the table keeps its version.
	version func(t *testing.T) string
}

// programs has the rows of the table. The file that tests a program adds it in an init function.
var programs []program

// TestDocumentedPrograms checks the table of programs in docs/reference/kafka.md.
func TestDocumentedPrograms(t *testing.T) {
	t.Parallel()
	const path, head = "../../docs/reference/kafka.md", "| program | version | what the tests check |\n|---|---|---|\n"
	page, err := os.ReadFile(path)
	require.NoError(t, err)
	before, rest, found := strings.Cut(string(page), head)
	require.True(t, found, "%s does not contain the table of programs", path)
	documented := regexp.MustCompile(`^(\|.*\n)*`).FindString(rest)

	var rows []string
	for _, p := range programs {
		_, cells, _ := strings.Cut(documented, "| "+p.name+" | ")
		version, _, _ := strings.Cut(cells, " | ")
		t.Run(p.name, func(t *testing.T) { version = p.version(t) })
		rows = append(rows, fmt.Sprintf("| %s | %s | %s |\n", p.name, version, p.checks))
	}
	slices.Sort(rows)
	table := strings.Join(rows, "")
	if *update {
		require.NoError(t, os.WriteFile(path, []byte(before+head+table+rest[len(documented):]), 0o644))
		return
	}
	require.Equal(t, table, documented, "the table is stale: run go test -run TestDocumentedPrograms -update")
}

// printedVersion runs a command, and returns the first match of pattern in its output, or the pattern's group if it has
// one.
func printedVersion(t *testing.T, cmd *exec.Cmd, pattern string) string {
	out, err := cmd.CombinedOutput()
	require.NoError(t, err, "%s: %s", cmd, out)
	match := regexp.MustCompile(pattern).FindStringSubmatch(string(out))
	require.NotNil(t, match, "%s prints no version: %s", cmd, out)
	return match[len(match)-1]
}

// moduleVersion returns the version of a Go module that the tests are built with.
func moduleVersion(t *testing.T, module string) string {
	return printedVersion(t, exec.Command("go", "list", "-m", module), ` v(\S+)`)
}
