package main

import (
	"bytes"
	"io"
	"os"
	"os/exec"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/tests/harness"
	"github.com/zue-log/zue/tests/wiretest"
)

// asCommand is an environment variable that makes the test binary run main.
const asCommand = "ZUE_CLIENT_TEST_AS_COMMAND"

// TestBrokenPipeIsReported runs a separate process, because SIGPIPE acts on the whole process.
func TestBrokenPipeIsReported(t *testing.T) {
	t.Parallel()
	program, err := os.Executable()
	require.NoError(t, err)
	s := wiretest.Start(t, wiretest.Options{})
	for _, c := range []struct {
		args []string
		want string
	}{
		{harness.ClientArgs("append", s.Address(), "k", "v"),
			"the record is stored at offset 0, but printing the offset failed: "},
		{harness.ClientArgs("produce", s.Address(), "default"),
			"stored 2 records in default/0, at offsets 1 to 2, but: "},
	} {
		stdout, output, err := os.Pipe()
		require.NoError(t, err)
		require.NoError(t, stdout.Close())
		cmd := exec.CommandContext(t.Context(), program, c.args...)
		cmd.Env = append(os.Environ(), asCommand+"=1")
		var stderr bytes.Buffer
		cmd.Stdin, cmd.Stdout, cmd.Stderr = strings.NewReader("one\ntwo\n"), output, &stderr
		err = cmd.Run()
		require.NoError(t, output.Close())
		var exit *exec.ExitError
		require.ErrorAs(t, err, &exit)
		require.Equal(t, exitFailed, exit.ExitCode(), "%v", err)
		require.Contains(t, stderr.String(), c.want)
		require.Contains(t, stderr.String(), "broken pipe")
	}
}

// TestServerTextIsMadePrintable checks that a server's text cannot control the terminal, imitate the program's own
// messages or flood the screen.
func TestServerTextIsMadePrintable(t *testing.T) {
	t.Parallel()
	text := "\x1b[2J\x1b]0;owned\x07\nstored: lines 1 to 5\r\x00\u009b\u202e\u2028ä\""
	s := wiretest.Start(t, wiretest.Options{Script: func(n int, f wire.Frame) *wiretest.Action {
		if wiretest.Calls(f, api.LookUpTopics) {
			return nil
		}
		if n == 1 {
			return wiretest.Refuse(wire.CodeLogFull, strings.Repeat("long\n", 100_000))
		}
		return wiretest.Refuse(wire.CodeLogFull, text)
	}})
	got := runCommand(t.Context(), nil, "append", "127.0.0.1", s.Port(), "k", "v")
	require.Equal(t, result{exitFailed, "", "zue-client: append to " + s.Address() + ": not appended: log_full: " +
		`\x1b[2J\x1b]0;owned\a; stored: lines 1 to 5\r\x00\u009b\u202e\u2028ä"` +
		"\n"}, got)
	got = runCommand(t.Context(), nil, "append", "127.0.0.1", s.Port(), "k", "v")
	require.Less(t, len(got.stderr), 5000)
	require.Contains(t, got.stderr, " bytes more)\n")
	got = produceLines(t, s, strings.NewReader("line\n"))
	require.Contains(t, got.stderr, `owned\a; stored: lines 1 to 5`)
	require.Contains(t, got.stderr, "\"\nstored: nothing\nnot stored: line 1 and later\n")

	require.Equal(t, `\xff`+"\ufffd"+`\x00`, cli.Printable("\xff\ufffd\x00"))
}

// terminal returns io.EOF once, for Ctrl-D, and then more input, as a terminal does.
type terminal struct{ reads []string }

func (r *terminal) Read(b []byte) (int, error) {
	next := r.reads[0]
	r.reads = r.reads[1:]
	if next == "" {
		return 0, io.EOF
	}
	return copy(b, next), nil
}

func TestEndOfInputIsRemembered(t *testing.T) {
	t.Parallel()
	r := cli.NewLineReader(&terminal{[]string{"typed\n", "half", "", "never read\n"}}, 100)
	for _, want := range []string{"typed", "half"} {
		line, _, err := r.Next()
		require.NoError(t, err)
		require.Equal(t, want, string(line))
	}
	for range 2 {
		_, _, err := r.Next()
		require.Equal(t, io.EOF, err)
	}
}

func TestHelpForAnUnknownCommandIsWrongUsage(t *testing.T) {
	t.Parallel()
	for _, args := range [][]string{{"help", "nosuch"}, {"help", "append", "more"}} {
		got := runCommand(t.Context(), nil, args...)
		require.Equal(t, exitUsage, got.code, args)
		require.Empty(t, got.stdout)
		require.Contains(t, got.stderr, "must be append, backup")
		require.Contains(t, got.stderr, "Examples:", "an example")
	}
	require.Equal(t, runCommand(t.Context(), nil, "--help"), runCommand(t.Context(), nil, "help"))
	require.Equal(t, runCommand(t.Context(), nil, "append", "--help"), runCommand(t.Context(), nil, "help", "append"))
}
