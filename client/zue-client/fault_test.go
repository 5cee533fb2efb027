package main

import (
	"bytes"
	"errors"
	"io"
	"os"
	"os/exec"
	"strings"
	"testing"
	"testing/iotest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/tests/wiretest"
)

// asCommand is an environment variable that makes the test binary run main.
const asCommand = "ZUE_CLIENT_TEST_AS_COMMAND"

// TestBrokenPipeIsReported runs a separate process, because SIGPIPE acts on the whole process.
func TestBrokenPipeIsReported(t *testing.T) {
	program, err := os.Executable()
	require.NoError(t, err)
	s := wiretest.Start(t, wiretest.Options{})
	for _, c := range []struct {
		args []string
		want string
	}{
		{[]string{"k", "v"}, "the record is stored at offset 0, but printing the offset failed: "},
		{[]string{"--stdin"}, "all 2 lines are stored, at offsets 1 to 2, but printing the offsets failed: "},
	} {
		stdout, output, err := os.Pipe()
		require.NoError(t, err)
		require.NoError(t, stdout.Close())
		cmd := exec.CommandContext(t.Context(), program, append([]string{"append", "127.0.0.1", s.Port()}, c.args...)...)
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
	text := "\x1b[2J\x1b]0;owned\x07\nstored: lines 1 to 5\r\x00\u009b\u202e\u2028ä\""
	s := wiretest.Start(t, wiretest.Options{Script: func(n int, f wire.Frame) *wiretest.Action {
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
	got = appendLines(t, s, strings.NewReader("line\n"))
	require.Contains(t, got.stderr, `owned\a; stored: lines 1 to 5`)
	require.Contains(t, got.stderr, "\"\nstored: no line\nnot stored: line 1 and later\n")

	require.Equal(t, `\xff`+"\ufffd"+`\x00`, printable("\xff\ufffd\x00"))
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
	r := newLineReader(&terminal{[]string{"typed\n", "half", "", "never read\n"}}, 100)
	for _, want := range []string{"typed", "half"} {
		line, _, err := r.next()
		require.NoError(t, err)
		require.Equal(t, want, string(line))
	}
	for range 2 {
		_, _, err := r.next()
		require.Equal(t, io.EOF, err)
	}
}

func TestHelpForAnUnknownCommandIsWrongUsage(t *testing.T) {
	for _, args := range [][]string{{"help", "nosuch"}, {"help", "append", "more"}, {"completion", "nosuch"}, {"completion"}} {
		got := runCommand(t.Context(), nil, args...)
		require.Equal(t, exitUsage, got.code, args)
		require.Empty(t, got.stdout)
		require.Contains(t, got.stderr, "must be "+commands)
		require.Contains(t, got.stderr, "127.0.0.1 9000", "an example")
	}
	require.Equal(t, runCommand(t.Context(), nil, "--help"), runCommand(t.Context(), nil, "help"))
	require.Equal(t, runCommand(t.Context(), nil, "append", "--help"), runCommand(t.Context(), nil, "help", "append"))
}

// TestLostConnectionWhileWaitingForInput stops the server while standard input is open, as with tail -f.
func TestLostConnectionWhileWaitingForInput(t *testing.T) {
	s := wiretest.Start(t, wiretest.Options{})
	stdin, source, err := os.Pipe()
	require.NoError(t, err)
	defer stdin.Close()
	defer source.Close() // the program waits for more input
	got := make(chan result, 1)
	go func() { got <- runCommand(t.Context(), stdin, "append", "127.0.0.1", s.Port(), "--stdin") }()
	_, err = source.WriteString("one\n")
	require.NoError(t, err)
	require.Eventually(t, func() bool { return len(s.Records()) == 1 }, time.Minute, time.Millisecond)
	s.Close() // after the answer, or before it
	_, err = source.WriteString("two\n")
	require.NoError(t, err)
	select {
	case r := <-got:
		require.Equal(t, exitFailed, r.code)
		require.Empty(t, r.stdout)
		require.Regexp(t, "line [12]: append", r.stderr)
		require.Contains(t, r.stderr, " to "+s.Address()+": ") // of the append, or of the attempt to reconnect
		require.Contains(t, r.stderr, "appended: ")
		require.Contains(t, r.stderr, " and later\nhint: check ")
	case <-time.After(20 * time.Second):
		t.Fatal("the program still waits for input")
	}
}

func TestPartialResultAsJSON(t *testing.T) {
	for name, c := range map[string]struct {
		script func(n int) *wiretest.Action
		stdin  io.Reader
		want   string
	}{
		"refused": {
			func(n int) *wiretest.Action {
				if n < 2 {
					return nil
				}
				return wiretest.Refuse(wire.CodeLogFull, "")
			}, strings.NewReader("1\n2\n3\n"),
			`{"records":2,"first_offset":0,"last_offset":1,"unknown_from_line":null,"unknown_to_line":null}`,
		},
		"unknown": {
			func(n int) *wiretest.Action {
				refusal := wiretest.Refuse(wire.CodeReplicationTimeout, "").Reply
				switch n {
				case 0:
					return nil
				case 1: // answer together with the next line
					return &wiretest.Action{Ignore: true}
				}
				return &wiretest.Action{Reply: append(refusal, refusal...)}
			}, strings.NewReader("1\n2\n3"),
			`{"records":1,"first_offset":0,"last_offset":0,"unknown_from_line":2,"unknown_to_line":3}`,
		},
		"nothing": {
			func(int) *wiretest.Action { return wiretest.Refuse(wire.CodeLogFull, "") }, strings.NewReader("1\n"),
			`{"records":0,"first_offset":null,"last_offset":null,"unknown_from_line":null,"unknown_to_line":null}`,
		},
		"input": {
			func(int) *wiretest.Action { return nil },
			io.MultiReader(strings.NewReader("1\nhalf"), iotest.ErrReader(errors.New("tape torn"))),
			`{"records":1,"first_offset":0,"last_offset":0,"unknown_from_line":null,"unknown_to_line":null}`,
		},
	} {
		t.Run(name, func(t *testing.T) {
			s := wiretest.Start(t, wiretest.Options{Script: func(n int, _ wire.Frame) *wiretest.Action { return c.script(n) }})
			got := appendLines(t, s, c.stdin, "--json")
			require.Equal(t, exitFailed, got.code)
			require.Equal(t, c.want+"\n", got.stdout)
			require.Contains(t, got.stderr, "\nstored: ")
			require.Contains(t, got.stderr, "\nnot stored: line ")
		})
	}
}

func TestFailureToPrintAPartialResult(t *testing.T) {
	s := wiretest.Start(t, wiretest.Options{Script: func(int, wire.Frame) *wiretest.Action {
		return wiretest.Refuse(wire.CodeLogFull, "")
	}})
	var stderr bytes.Buffer
	args := []string{"append", "127.0.0.1", s.Port(), "--stdin", "--json"}
	require.Equal(t, exitFailed, run(t.Context(), args, strings.NewReader("line"), brokenWriter{}, &stderr))
	require.Contains(t, stderr.String(), "log_full; printing the result failed: disk full\nstored: no line\n")
}

func TestTallyReturnsLinesThatMayBeStored(t *testing.T) {
	var tally tally
	for i, err := range []error{nil, client.ErrNotApplied, nil, client.ErrNotApplied} {
		tally.add(uint64(i), 1, err)
	}
	// Line 3 is stored, but the result has only a range.
	from, to := tally.maybe()
	require.Equal(t, [2]uint64{2, 3}, [2]uint64{from, to})
}
