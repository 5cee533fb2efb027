//go:build console

package integration

import (
	"fmt"
	"os/exec"
	"strings"
	"testing"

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
	harness.CheckConsoleBlocks(t, document(t, path), least, func(command string) *exec.Cmd {
		return sh.command(address(strings.Replace(command, "go run ./client/zue-client", "zue-client", 1)))
	})
}
