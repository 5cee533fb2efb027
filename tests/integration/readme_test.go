//go:build console

package integration

import (
	"fmt"
	"os/exec"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/tests/harness"
)

func TestReadme(t *testing.T) {
	t.Parallel()
	checkCommands(t, "README.md", 3)
}

func TestTour(t *testing.T) {
	t.Parallel()
	checkCommands(t, "docs/start/tour.md", 10)
}

// checkCommands runs the console blocks of a page against a new "zue-server dev", and compares their output.
// The page must have at least the given number of blocks.
func checkCommands(t *testing.T, path string, least int) {
	sh, port := newShell(t), harness.FreePorts(t, 3)[0]
	sh.serve(fmt.Sprint("zue-server dev --port ", port), "Ctrl-C stops")
	sh.env = []string{fmt.Sprint("ZUE_NODES=127.0.0.1:", port)}

	address := func(text string) string {
		for i := range 3 {
			for _, separator := range []string{" ", ":"} {
				text = strings.ReplaceAll(text, fmt.Sprint("127.0.0.1", separator, 9001+i),
					fmt.Sprint("127.0.0.1", separator, port+i))
			}
		}
		return text
	}
	appends := regexp.MustCompile("append|produce|curl")
	blocks := strings.Split(document(t, path), "```console\n$ ")[1:]
	require.GreaterOrEqual(t, len(blocks), least)
	for _, block := range blocks {
		block, _, _ = strings.Cut(block, "```")
		command, want, _ := strings.Cut(block, "\n")
		command = strings.Replace(command, "go run ./client/zue-client", "zue-client", 1)
		program, _, _ := strings.Cut(command, " ")
		if _, err := exec.LookPath(program); err != nil && (program == "kcat" || program == "curl") {
			t.Run(program, func(t *testing.T) { harness.Missing(t, "%s is not installed", program) })
			continue
		}
		run := func() (string, error) {
			out, err := sh.command(address(command)).CombinedOutput()
			return string(out), err
		}
		got, err := run()
		// A follower may get a record shortly after the leader has acknowledged it. Repeat commands that append
		// nothing.
		for deadline := time.Now().Add(time.Minute); got != want && !appends.MatchString(command) && time.Now().Before(deadline); {
			got, err = run()
		}
		require.NoError(t, err, "%s\n%s", command, got)
		require.Equal(t, want, got, command)
	}
}
