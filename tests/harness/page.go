package harness

import (
	"os/exec"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// CheckConsoleBlocks runs the command of each console block in the text of a page, and compares its output with the
// rest of the block. shell returns the process that runs a command. The page must have at least the given number of
// blocks.
func CheckConsoleBlocks(t *testing.T, page string, least int, shell func(command string) *exec.Cmd) {
	t.Helper()
	appends := regexp.MustCompile("append|produce|curl")
	blocks := strings.Split(page, "```console\n$ ")[1:]
	require.GreaterOrEqual(t, len(blocks), least)
	for _, block := range blocks {
		block, _, _ = strings.Cut(block, "```")
		command, want, _ := strings.Cut(block, "\n")
		program, _, _ := strings.Cut(command, " ")
		if _, err := exec.LookPath(program); err != nil && (program == "kcat" || program == "curl") {
			t.Run(program, func(t *testing.T) { Missing(t, "%s is not installed", program) })
			continue
		}
		got, err := shell(command).CombinedOutput()
		// A follower may get a record shortly after the leader has acknowledged it. Repeat commands that append
		// nothing.
		repeatable := !appends.MatchString(command)
		for deadline := time.Now().Add(Timeout); string(got) != want && repeatable && time.Now().Before(deadline); {
			got, err = shell(command).CombinedOutput()
		}
		require.NoError(t, err, "%s\n%s", command, got)
		require.Equal(t, want, string(got), command)
	}
}
