package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/tests/harness"
	"github.com/zue-log/zue/tests/wiretest"
)

// Exit codes.
const (
	exitOK     = 0
	exitFailed = 1
	exitUsage  = 2
)

func TestMain(m *testing.M) {
	if os.Getenv(asCommand) != "" {
		main()
	}
	_ = os.Setenv("XDG_CONFIG_HOME", "/nonexistent") // the tests must not use the profiles of the user
	goleak.VerifyTestMain(m)
}

// result is the exit code and the output of a run of the program.
type result struct {
	code           int
	stdout, stderr string
}

func runCommand(ctx context.Context, stdin io.Reader, args ...string) result {
	var stdout, stderr bytes.Buffer
	code := run(ctx, args, stdin, &stdout, &stderr)
	return result{code, stdout.String(), stderr.String()}
}

func ok(stdout string) result { return result{code: exitOK, stdout: stdout} }

func TestAppendPrintsTheOffsetAlone(t *testing.T) {
	t.Parallel()
	s := wiretest.Start(t, wiretest.Options{ReplyChunk: 3})
	for i, c := range []struct {
		args   []string
		stdout string
		want   wiretest.Record
	}{
		{[]string{"key", "value"}, "0\n", wiretest.Record{Key: []byte("key"), Value: []byte("value")}},
		{[]string{"-", "value"}, "1\n", wiretest.Record{Value: []byte("value")}},
		{[]string{"", "value"}, "2\n", wiretest.Record{Key: []byte{}, Value: []byte("value")}},
		{[]string{"key", ""}, "3\n", wiretest.Record{Key: []byte("key"), Value: []byte{}}},
		{[]string{"key", "-"}, "4\n", wiretest.Record{Key: []byte("key"), Value: []byte("-")}},
		{[]string{"--json", "key", "value"}, "{\"offset\":5}\n",
			wiretest.Record{Key: []byte("key"), Value: []byte("value")}},
		{[]string{"--", "--json", "-v"}, "6\n", wiretest.Record{Key: []byte("--json"), Value: []byte("-v")}},
		{[]string{"key", strings.Repeat("long ", 20_000)}, "7\n",
			wiretest.Record{Key: []byte("key"), Value: []byte(strings.Repeat("long ", 20_000))}},
	} {
		args := append([]string{"append", "127.0.0.1", s.Port()}, c.args...)
		require.Equal(t, ok(c.stdout), runCommand(t.Context(), nil, args...))
		require.Equal(t, c.want, s.Records()[i])
	}
}

func TestReadPrintsTheValue(t *testing.T) {
	t.Parallel()
	s := wiretest.Start(t, wiretest.Options{})
	s.Append([]byte("k"), []byte("v"))
	s.Append(nil, []byte("line\n"))
	s.Append([]byte{}, []byte{})
	s.Append([]byte{0xff}, []byte{0xfe, 0x00})
	s.Append([]byte("<ä>"), []byte("\"\x00\n"))
	for _, c := range []struct{ offset, plain, raw, json string }{
		{"0", "v\n", "v", `{"offset":0,"key":"k","value":"v"}` + "\n"},
		{"1", "line\n\n", "line\n", `{"offset":1,"key":null,"value":"line\n"}` + "\n"},
		{"2", "\n", "", `{"offset":2,"key":"","value":""}` + "\n"},
		{"3", "\xfe\x00\n", "\xfe\x00", `{"offset":3,"key_base64":"/w==","value_base64":"/gA="}` + "\n"},
		{"4", "\"\x00\n\n", "\"\x00\n", `{"offset":4,"key":"<ä>","value":"\"\u0000\n"}` + "\n"},
	} {
		args := []string{"read", "127.0.0.1", s.Port(), c.offset}
		require.Equal(t, ok(c.plain), runCommand(t.Context(), nil, args...))
		require.Equal(t, ok(c.raw), runCommand(t.Context(), nil, append(args, "--raw")...))
		require.Equal(t, ok(c.json), runCommand(t.Context(), nil, append(args, "--json")...))
	}
}

func TestWrongUsageExitsWith2AndShowsAnExample(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		args []string
		want string
	}{
		{[]string{}, "missing: <command>"},
		{[]string{"delete", "h", "1"}, `unknown command "delete": must be append, backup, bench, can-i, clients, cluster, completion, config, consume, doctor, get, grant, group, import, login, logout, produce, profile, quota, read, revoke, role, schedule, schema, slow, status, token, topic, transaction, user, version or work`},
		{[]string{"append"}, "missing: <host> <port> <key> <value>"},
		{[]string{"append", "h", "1", "k"}, "missing: <value>"},
		{[]string{"append", "h", "1", "k", "v", "w"}, `too many arguments, from "w" on`},
		{[]string{"append", "", "1", "k", "v"}, `host "": must not be empty`},
		{[]string{"append", "h", "0", "k", "v"}, `port "0": must be a number from 1 to 65535`},
		{[]string{"append", "h", "65536", "k", "v"}, `port "65536"`},
		{[]string{"append", "h", "http", "k", "v"}, `port "http"`},
		{[]string{"append", "h", "1", "k", "v", "--timeout", "0s"}, "--timeout 0s: must be more than 0"},
		{[]string{"append", "h", "1", "k", "v", "--timeout", "soon"},
			"--timeout soon: must be a duration, such as 10s"},
		{[]string{"append", "h", "1", "k", "-v1"}, `write "--" before the key`},
		{[]string{"append", "h", "1", "k", "v", "--raw"}, "unknown flag: --raw"},
		{[]string{"read", "h", "1"}, "missing: <offset>"},
		{[]string{"read", "h", "1", "x"}, `offset "x"`},
		{[]string{"read", "h", "1", "-5"}, "-5"},
		{[]string{"read", "h", "1", "--", "-5"}, `offset "-5"`},
		{[]string{"read", "h", "1", "18446744073709551616"}, `offset "18446744073709551616"`},
		{[]string{"read", "h", "1", "0", "--raw", "--json"}, "--raw and --json cannot be combined"},
		{[]string{"read", "127.0.0.1:19700", "0"}, `"127.0.0.1:19700": must be two arguments: 127.0.0.1 19700`},
		{[]string{"append", "[::1]:9000", "k", "v"}, "two arguments: ::1 9000"},
		{[]string{"append", "h", "1", "k", "v", "w"}, "write quotes around a key or value with spaces"},
		{[]string{"status", "localhost", "9000"}, "to name a node, write --nodes localhost:9000"},
		{[]string{"append", "h", "1", "--stdin"}, `"zue-client produce" appends lines`},
		{[]string{"consume", "orders", "-o", "-2"}, "--last 10 starts before the end"},
		{[]string{"consume", "-t", "orders"}, "topics are arguments"},
		{[]string{"status", "--node", "h:1"}, "write --nodes"},
		{[]string{"tail"}, `use "consume --follow"`},
		{[]string{"completion", "csh"}, `shell "csh": must be bash, zsh or fish`},
		{[]string{"bench", "--rate", "x"}, "--rate x: must be a number"},
		{[]string{"read", "h", "1", "2", "3"}, "zue-client: too many arguments, from \"3\" on\n"},
		{[]string{"read", "h", "1", "2", "--no-such"}, "zue-client: unknown flag: --no-such\n"},
	} {
		t.Run(strings.Join(c.args, " "), func(t *testing.T) {
			got := runCommand(t.Context(), nil, c.args...)
			require.Equal(t, exitUsage, got.code)
			require.Empty(t, got.stdout)
			require.Contains(t, got.stderr, "zue-client: ")
			require.Contains(t, got.stderr, c.want)
			require.Contains(t, got.stderr, "Examples:\n  ", "an example")
		})
	}
}

func TestVersionAndHelpGoToStdout(t *testing.T) {
	t.Parallel()
	require.Equal(t, ok("zue-client "+strings.TrimSuffix(client.Version, "-dev")+"-dev\n"), runCommand(t.Context(), nil, "--version"))
	for _, args := range [][]string{{"--help"}, {"append", "--help"}, {"read", "--help"}} {
		got := runCommand(t.Context(), nil, args...)
		require.Equal(t, exitOK, got.code)
		require.Contains(t, got.stdout, "Examples:")
		require.Empty(t, got.stderr)
	}
}

func TestServerRefusals(t *testing.T) {
	t.Parallel()
	s := wiretest.Start(t, wiretest.Options{Script: func(n int, f wire.Frame) *wiretest.Action {
		if f.Type == wire.TypeAppendRequest {
			return wiretest.Refuse(wire.CodeLogFull, "no space left")
		}
		return nil
	}})
	got := runCommand(t.Context(), nil, "append", "127.0.0.1", s.Port(), "k", "v")
	require.Equal(t, result{exitFailed, "", "zue-client: append to " + s.Address() +
		": not appended: log_full: no space left\n"}, got)
	got = runCommand(t.Context(), nil, "read", "127.0.0.1", s.Port(), "7")
	require.Equal(t, exitFailed, got.code)
	require.Empty(t, got.stdout)
	require.Regexp(t, "read offset 7 from "+s.Address()+": invalid_offset: .+\nhint: ", got.stderr)
}

func TestRefusedConnection(t *testing.T) {
	t.Parallel()
	host, port := "127.0.0.1", strconv.Itoa(harness.FreePorts(t, 1)[0])
	for _, args := range [][]string{
		{"append", host, port, "k", "v"}, {"read", host, port, "0"}, {"produce", "default", "-b", host + ":" + port}, {"group", "list", "-b", host + ":" + port},
	} {
		got := runCommand(t.Context(), strings.NewReader("line\n"), args...)
		require.Equal(t, exitFailed, got.code)
		require.Empty(t, got.stdout)
		require.Contains(t, got.stderr, "connect to "+net.JoinHostPort(host, port))
		require.Contains(t, got.stderr, "refused\nhint: check that zue-server is running")
	}
}

// TestServerThatDoesNotRespond uses a timeout that suffices to connect on a busy machine.
func TestServerThatDoesNotRespond(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		command, args, want string
		code                int
	}{
		{"append", "k v", "no response for 5s: append to %s: may have been appended", cli.ExitMaybeApplied},
		{"topic create", "orders", "no response for 5s: create topic via %s: may have been applied",
			cli.ExitMaybeApplied},
		{"grant", "ann read orders", "no response for 5s: change user via %s: may have been applied",
			cli.ExitMaybeApplied},
		{"read", "0", "no response for 5s: read offset 0 from %s: ", exitFailed},
	} {
		t.Run(c.command, func(t *testing.T) {
			t.Parallel()
			s := wiretest.Start(t, wiretest.Options{Script: func(int, wire.Frame) *wiretest.Action {
				return &wiretest.Action{Ignore: true}
			}})
			got := at(t, s, c.command, c.args+" --timeout 5s")
			require.Equal(t, c.code, got.code)
			require.Empty(t, got.stdout)
			require.Contains(t, got.stderr, fmt.Sprintf(c.want, s.Address()))
			require.Equal(t, c.command == "append", strings.Contains(got.stderr, "before you append again"))
		})
	}
}

func TestServerThatHangsUp(t *testing.T) {
	t.Parallel()
	s := wiretest.Start(t, wiretest.Options{Script: func(int, wire.Frame) *wiretest.Action {
		return &wiretest.Action{ApplyAndHang: true}
	}})
	got := runCommand(t.Context(), nil, "append", "127.0.0.1", s.Port(), "k", "v")
	require.Equal(t, cli.ExitMaybeApplied, got.code)
	require.Contains(t, got.stderr, "may have been appended")
	require.Len(t, s.Records(), 1)
}

func TestPortOfAnotherProgram(t *testing.T) {
	t.Parallel()
	s := wiretest.Start(t, wiretest.Options{Script: func(int, wire.Frame) *wiretest.Action {
		return &wiretest.Action{Reply: []byte("HTTP/1.1 400 Bad Request\r\n\r\n")}
	}})
	for _, args := range []string{"read 0", "append k v"} {
		command, rest, _ := strings.Cut(args, " ")
		got := runCommand(t.Context(), nil,
			append([]string{command, "127.0.0.1", s.Port()}, strings.Fields(rest)...)...)
		require.NotEqual(t, exitOK, got.code)
		require.Contains(t, got.stderr, "hint: check the port: another program may be listening on it")
	}
}

type brokenWriter struct{}

func (brokenWriter) Write([]byte) (int, error) { return 0, errors.New("disk full") }

func TestFailureToPrintTheResult(t *testing.T) {
	t.Parallel()
	s := wiretest.Start(t, wiretest.Options{})
	for _, c := range []struct {
		command string
		args    []string
		want    string
	}{
		{"append", []string{"k", "v"}, "the record is stored at offset 0, but printing the offset failed: disk full"},
		{"produce", []string{"default"}, "stored 1 record in default/0, at offset 1, but: print the result: disk full"},
		{"consume", []string{"default"}, "disk full"},
		{"read", []string{"0"}, "print the record: disk full"},
	} {
		var stderr bytes.Buffer
		args := harness.ClientArgs(c.command, s.Address(), c.args...)
		require.Equal(t, exitFailed, run(t.Context(), args, strings.NewReader("line"), brokenWriter{}, &stderr))
		require.Contains(t, stderr.String(), c.want)
	}
}
