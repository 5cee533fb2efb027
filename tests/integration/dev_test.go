package integration

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"regexp"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/tests/harness"
)

// devLine is the line that "zue-server dev --port 0" prints.
type devLine struct {
	Address   string   `json:"address"`
	Addresses []string `json:"addresses"`
	Dir       string   `json:"dir"`
	Registry  string   `json:"schema_registry_url"`
}

// startPiped starts a program, and returns its output. The output ends when the program and its children have ended.
func startPiped(t *testing.T, cmd *exec.Cmd) *bufio.Reader {
	r, w, err := os.Pipe()
	require.NoError(t, err)
	t.Cleanup(func() { _ = r.Close() })
	defer w.Close()
	require.NoError(t, r.SetDeadline(time.Now().Add(harness.Timeout)))
	cmd.Stdout, cmd.Stderr = w, w
	require.NoError(t, cmd.Start())
	t.Cleanup(func() {
		_ = cmd.Process.Signal(syscall.SIGTERM) // it may have ended
		_ = cmd.Wait()
	})
	return bufio.NewReader(r)
}

func readDevLine(t *testing.T, out *bufio.Reader) (line devLine) {
	text, err := out.ReadBytes('\n')
	require.NoError(t, err, "%s", text)
	require.NoError(t, json.Unmarshal(text, &line), "%s", text)
	return line
}

func TestDevEndsWithItsParent(t *testing.T) {
	t.Parallel()
	for _, nodes := range []int{1, 3} {
		parent := newShell(t).command("zue-server dev --port 0 --nodes " + strconv.Itoa(nodes) + " & wait")
		out := startPiped(t, parent)
		line := readDevLine(t, out)
		require.Len(t, line.Addresses, nodes)
		require.Equal(t, line.Addresses[0], line.Address)
		require.DirExists(t, line.Dir)

		subjects, err := http.Get(line.Registry + "/subjects")
		require.NoError(t, err)
		defer subjects.Body.Close()
		body, err := io.ReadAll(subjects.Body)
		require.NoError(t, err)
		require.JSONEq(t, "[]", string(body))

		c, err := client.Dial(t.Context(), line.Addresses[nodes-1:], client.Options{})
		require.NoError(t, err)
		defer c.Close()
		offset, err := c.Append(t.Context(), nil, []byte("first"))
		require.NoError(t, err)
		require.Zero(t, offset, "dev must append no record")

		require.NoError(t, parent.Process.Kill())
		rest, err := io.ReadAll(out)
		require.NoError(t, err, "dev must end")
		require.Empty(t, string(rest))
		require.NoDirExists(t, line.Dir)
	}
}

// If the parent ends first, dev never sees it. It finds only that the pipe has no reader.
func TestDevEndsWithoutAReader(t *testing.T) {
	t.Parallel()
	r, w, err := os.Pipe()
	require.NoError(t, err)
	defer w.Close()
	require.NoError(t, r.Close())
	ctx, cancel := context.WithTimeout(t.Context(), harness.Timeout)
	defer cancel()
	dev, temporary := exec.CommandContext(ctx, harness.Server, "dev", "--nodes", "1", "--port", "0"), t.TempDir()
	dev.Stdout, dev.Env = w, append(os.Environ(), "TMPDIR="+temporary)
	require.EqualError(t, dev.Run(), "exit status 1")
	left, err := os.ReadDir(temporary)
	require.NoError(t, err)
	require.Empty(t, left)
}

// The commands that "zue-server dev --tls" suggests work.
func TestDevTLS(t *testing.T) {
	t.Parallel()
	sh := newShell(t)
	out := sh.serve(fmt.Sprint("zue-server dev --tls --port ", harness.FreePorts(t, 3)[0]), "Ctrl-C stops").String()
	require.Contains(t, out, "Open https://")
	require.Contains(t, out, "schema.registry.url=https://")
	commands := regexp.MustCompile(`(export|zue-client append|zue-client user) .*`).FindAllString(out, -1)
	require.Contains(t, sh.run(1, commands[2]), "only connections with TLS")
	require.Equal(t, "1\nadded user root\n",
		sh.run(0, strings.Join(commands[:3], "\n")+"\necho battery-staple | "+commands[3]))
}
