// Package script runs the tests in a package's testdata/scripts, which are files of github.com/cockroachdb/datadriven.
//
// The directive "new" begins a test, and "then" continues it. Their input has one command on each line, or several with
// semicolons between them. "repeat N" at the beginning of a line repeats the rest of it. The expected output has a line
// for each command with a result:
//
//	new
//	create orders 1
//	repeat 2 append 1; trim 1 1
//	stored-from 1
//	----
//	stored-from 1: 1
//
// The flag -rewrite replaces the expected output with the actual one.
package script

import (
	"fmt"
	"io"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/cockroachdb/datadriven"
	"github.com/stretchr/testify/require"
)

// Commands has the commands of one test by name. A command returns nil if it has no result.
type Commands map[string]func(Args) any

// Args has the words after the name of a command. Its methods fail the test if a word is missing or invalid.
type Args struct {
	Words []string
	t     *testing.T
}

// Word returns the word at a position, from 0 on.
func (a Args) Word(i int) string {
	require.Less(a.t, i, len(a.Words), "too few arguments: %q", a.Words)
	return a.Words[i]
}

// Number returns the word at a position as a decimal number.
func (a Args) Number(i int) uint64 {
	n, err := strconv.ParseUint(a.Word(i), 10, 64)
	require.NoError(a.t, err)
	return n
}

// Duration returns the word at a position as a duration, such as "90m".
func (a Args) Duration(i int) time.Duration {
	d, err := time.ParseDuration(a.Word(i))
	require.NoError(a.t, err)
	return d
}

// Run runs each file in testdata/scripts as a subtest. For each directive "new", it calls begin to set up a fresh test
// and get its commands.
func Run(t *testing.T, begin func(*testing.T) Commands) {
	datadriven.Walk(t, "testdata/scripts", func(file *testing.T, path string) {
		var commands Commands
		datadriven.RunTest(file, path, func(t *testing.T, d *datadriven.TestData) string {
			require.Contains(t, []string{"new", "then"}, d.Cmd, d.Pos)
			if d.Cmd == "new" {
				commands = begin(file)
			}
			var out strings.Builder
			for line := range strings.Lines(d.Input) {
				commands.runLine(t, &out, line)
			}
			return out.String()
		})
	})
}

// runLine executes the commands on one line of a script, and prints their results to out.
func (c Commands) runLine(t *testing.T, out io.Writer, line string) {
	times := uint64(1)
	if words := strings.Fields(line); len(words) > 0 && words[0] == "repeat" {
		times = Args{words, t}.Number(1)
		line = strings.Join(words[2:], " ")
	}
	for range times {
		for command := range strings.SplitSeq(line, ";") {
			words := strings.Fields(command)
			do := c[Args{words, t}.Word(0)]
			require.NotNil(t, do, "unknown command %q", command)
			if result := do(Args{words[1:], t}); result != nil {
				fmt.Fprintf(out, "%s: %+v\n", strings.Join(words, " "), result)
			}
		}
	}
}
