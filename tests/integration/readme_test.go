package integration

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/tests/programs"
)

// TestReadme runs the commands of README.md's tour against "zue-server dev", and compares their output.
func TestReadme(t *testing.T) {
	path := "../../README.md"
	if file := os.Getenv("ZUE_README"); file != "" { // set by Bazel
		path = filepath.Join(os.Getenv("TEST_SRCDIR"), file)
	}
	readme, err := os.ReadFile(path)
	require.NoError(t, err)

	bin := t.TempDir()
	require.NoError(t, os.Symlink(programs.Client, filepath.Join(bin, "zue-client")))
	port := programs.FreePorts(t, 3)[0]
	var started programs.Output
	server := exec.Command(programs.Server, "dev", "--port", fmt.Sprint(port))
	server.Stdout, server.Stderr = &started, &started
	require.NoError(t, server.Start())
	defer func() {
		require.NoError(t, server.Process.Signal(syscall.SIGTERM))
		require.NoError(t, server.Wait(), started.String())
	}()
	require.Eventually(t, func() bool { return strings.Contains(started.String(), "Ctrl-C stops") }, time.Minute, 10*time.Millisecond, started.String())

	address := func(text string) string {
		for i := range 3 {
			for _, separator := range []string{" ", ":"} {
				text = strings.ReplaceAll(text, fmt.Sprint("127.0.0.1", separator, 9001+i), fmt.Sprint("127.0.0.1", separator, port+i))
			}
		}
		return text
	}
	tour := strings.Split(string(readme), "```console\n$ ")[1:]
	require.GreaterOrEqual(t, len(tour), 5)
	for _, block := range tour {
		block, _, _ = strings.Cut(block, "```")
		command, want, _ := strings.Cut(block, "\n")
		if _, err := exec.LookPath("kcat"); err != nil && strings.HasPrefix(command, "kcat ") {
			t.Log("kcat is not installed: skipped ", command)
			continue
		}
		run := func() (string, error) {
			cmd := exec.Command("sh", "-c", address(command))
			cmd.Env = append(os.Environ(), "PATH="+bin+":"+os.Getenv("PATH"))
			out, err := cmd.CombinedOutput()
			return string(out), err
		}
		got, err := run()
		// A follower may get a record shortly after the leader has acknowledged it. Repeat commands that append nothing.
		for deadline := time.Now().Add(time.Minute); got != want && !strings.Contains(command, "append") && time.Now().Before(deadline); {
			got, err = run()
		}
		require.NoError(t, err, "%s\n%s", command, got)
		require.Equal(t, want, got, command)
	}
}
