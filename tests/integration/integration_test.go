package integration

import (
	"bufio"
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/tests/harness"
)

func TestAppendAndRead(t *testing.T) {
	t.Parallel()
	s := startServer(t, t.TempDir())
	require.Equal(t, "0", s.append("user:1", "hello"))
	require.Equal(t, "1", s.append("user:2", "two words"))
	require.Equal(t, "hello", s.read("0"))
	require.Equal(t, "two words", s.read("1"))

	r := harness.RunClient(t, nil, "append", "--json", s.Host, s.port, "k", "v")
	require.Equal(t, harness.Result{Stdout: "{\"offset\":2}\n"}, r)
	r = harness.RunClient(t, nil, "read", s.Host, s.port, "2", "--json")
	require.JSONEq(t, `{"offset":2,"key":"k","value":"v"}`, r.Stdout)
	require.Zero(t, r.Code)
}

func TestNullAndEmptyKeys(t *testing.T) {
	t.Parallel()
	s := startServer(t, t.TempDir())
	s.append("-", "null key")
	s.append("", "empty key")
	for offset, want := range []any{nil, ""} {
		r := harness.RunClient(t, nil, "read", s.Host, s.port, strconv.Itoa(offset), "--json")
		var got map[string]any
		require.NoError(t, json.Unmarshal([]byte(r.Stdout), &got), r.Stderr)
		require.Contains(t, got, "key")
		require.Equal(t, want, got["key"])
	}
	c := s.dial()
	key, _ := c.read(0)
	require.Nil(t, key)
	key, _ = c.read(1)
	require.NotNil(t, key)
}

func TestValueSizes(t *testing.T) {
	t.Parallel()
	s := startServer(t, t.TempDir())
	c := s.dial()
	var values [][]byte
	for _, n := range []int{0, 1, 50 << 10, 1 << 20} {
		v := bytes.Repeat([]byte("0123456789abcdef\x00\xff\n"), n/19+1)[:n]
		values = append(values, v)
		_, err := c.append([]byte("k"), v)
		require.NoError(t, err)
	}
	check := func(s *server) {
		c := s.dial()
		for i, want := range values {
			_, got := c.read(uint64(i))
			require.True(t, bytes.Equal(want, got), "value of %d bytes", len(want))
			r := harness.RunClient(t, nil, "read", "--raw", s.Host, s.port, strconv.Itoa(i))
			require.Zero(t, r.Code, r.Stderr)
			require.True(t, r.Stdout == string(want), "value of %d bytes by zue-client", len(want))
		}
	}
	check(s)
	require.NoError(t, s.End(syscall.SIGTERM))
	check(s.restart())
	// A long argument on the command line.
	s = startServer(t, t.TempDir())
	long := strings.Repeat("x", 50<<10)
	require.Equal(t, long, s.read(s.append("-", long)))
}

func TestReadPastTheEnd(t *testing.T) {
	t.Parallel()
	s := startServer(t, t.TempDir())
	s.append("-", "only")
	for _, offset := range []string{"1", "18446744073709551615"} {
		r := harness.RunClient(t, nil, "read", s.Host, s.port, offset)
		require.Equal(t, 1, r.Code)
		require.Empty(t, r.Stdout)
		require.Contains(t, r.Stderr, "invalid_offset")
	}
}

func TestCleanStopAndRestart(t *testing.T) {
	t.Parallel()
	for _, sig := range []syscall.Signal{syscall.SIGINT, syscall.SIGTERM} {
		s := startServer(t, t.TempDir())
		for i := range 20 {
			require.Equal(t, strconv.Itoa(i), s.append("k", fmt.Sprint("v", i)))
		}
		idle := s.dial() // must not delay the stop
		require.NoError(t, s.End(sig), "exit code 0")
		_, err := idle.Read(make([]byte, 1))
		require.Error(t, err)
		s = s.restart()
		require.Contains(t, s.Log.String(), "bytes_scanned=0")
		for i := range 20 {
			require.Equal(t, fmt.Sprint("v", i), s.read(strconv.Itoa(i)))
		}
		require.Equal(t, "20", s.append("-", "more"))
		require.NoError(t, s.End(sig))
	}
}

// TestKill kills the server repeatedly during appends. Afterwards every acknowledged record must be in the log.
func TestKill(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	acked := map[uint64]string{}
	for round := range 5 {
		s := startServer(t, dir)
		var mu sync.Mutex
		var wg sync.WaitGroup
		before := len(acked)
		for w := range 8 {
			c := s.dial()
			wg.Go(func() {
				for i := 0; ; i++ {
					v := fmt.Sprintf("%d/%d/%d %s", round, w, i, strings.Repeat("z", i%300))
					off, err := c.append(nil, []byte(v))
					if err != nil {
						return
					}
					mu.Lock()
					acked[off] = v
					mu.Unlock()
				}
			})
		}
		harness.AwaitCount(t, "acknowledged appends", before+500*(round+1), func() int {
			mu.Lock()
			defer mu.Unlock()
			return len(acked)
		})
		s.Kill()
		wg.Wait()
	}
	s := startServer(t, dir)
	c := s.dial()
	for off, want := range acked {
		_, got := c.read(off)
		require.Equal(t, want, string(got))
	}
}

func TestManyClients(t *testing.T) {
	t.Parallel()
	s := startServer(t, t.TempDir())
	const clients, each = 64, 50
	var wg sync.WaitGroup
	offsets := make([][]uint64, clients)
	for w := range clients {
		c := s.dial()
		wg.Go(func() {
			for i := range each {
				off, err := c.append(fmt.Append(nil, w), fmt.Append(nil, i))
				if err != nil {
					t.Error(err)
					return
				}
				offsets[w] = append(offsets[w], off)
			}
		})
	}
	wg.Wait()
	c := s.dial()
	seen := map[uint64]bool{}
	for w := range offsets {
		require.Len(t, offsets[w], each)
		for i, off := range offsets[w] {
			require.False(t, seen[off])
			seen[off] = true
			key, value := c.read(off)
			require.Equal(t, fmt.Sprint(w), string(key))
			require.Equal(t, fmt.Sprint(i), string(value))
			require.Less(t, off, uint64(clients*each))
		}
	}
}

func TestRapidConnects(t *testing.T) {
	t.Parallel()
	s := startServer(t, t.TempDir())
	for range 500 {
		c, err := net.Dial("tcp", s.Address())
		require.NoError(t, err)
		require.NoError(t, c.Close())
	}
	require.Equal(t, "0", s.append("-", "alive"))
}

func TestIncompleteFrames(t *testing.T) {
	t.Parallel()
	s := startServer(t, t.TempDir())
	for n := range appendFrame([]byte("key"), []byte("value")) {
		c := s.dial()
		_, err := c.Write(appendFrame([]byte("key"), []byte("value"))[:n])
		require.NoError(t, err)
		require.NoError(t, c.Close())
	}
	require.Equal(t, "0", s.append("-", "no incomplete frame was appended"))
}

func TestExitCodesOfTheClient(t *testing.T) {
	t.Parallel()
	port := strconv.Itoa(harness.FreePorts(t, 1)[0])
	for _, args := range [][]string{
		{"append", "127.0.0.1", port, "k", "v"},
		{"read", "127.0.0.1", port, "0"},
		{"produce", "default", "--nodes", "127.0.0.1:" + port},
	} {
		r := harness.RunClient(t, strings.NewReader("x\n"), args...)
		require.Equal(t, 1, r.Code, args)
		require.Empty(t, r.Stdout)
		require.Contains(t, r.Stderr, port, "the error names the port")
	}
	for _, args := range [][]string{{}, {"append"}, {"append", "h", "1", "k"}, {"read", "h", "1", "x"}, {"read", "h", "99999", "0"}, {"no-such"}, {"read", "h", "1", "0", "--no-such"}} {
		r := harness.RunClient(t, nil, args...)
		require.Equal(t, 2, r.Code, args)
		require.Empty(t, r.Stdout)
		require.Regexp(t, `Examples:\n +zue-client `, r.Stderr, "%v: usage errors print examples", args)
	}
}

func TestExitCodesOfTheServer(t *testing.T) {
	t.Parallel()
	s := startServer(t, t.TempDir())
	file, fresh := filepath.Join(t.TempDir(), "file"), filepath.Join(t.TempDir(), "fresh")
	require.NoError(t, os.WriteFile(file, nil, 0o644))
	for want, cases := range map[int][][]string{
		1: {
			{"0", s.Dir},             // directory in use by the other server
			{s.port, t.TempDir()},    // port in use by the other server
			{"0", file},              // not a directory
			{"0", file + "/below/x"}, // cannot be created
			{s.port, fresh},          // port in use: the server must not create the directory
		},
		2: {{}, {"0"}, {"x", "d"}, {"65536", "d"}, {"0", ""}, {"0", "d", "--sync", "no"}, {"0", "d", "--no-such"},
			{"0", "d", "cluster.conf", "1"}},
	} {
		for _, args := range cases {
			out, err := exec.Command(harness.Server, args...).CombinedOutput()
			var exit *exec.ExitError
			require.ErrorAs(t, err, &exit, "%v: %s", args, out)
			require.Equal(t, want, exit.ExitCode(), "%v: %s", args, out)
			require.Contains(t, string(out), "zue-server: ")
		}
	}
	require.NoDirExists(t, fresh)
	require.Equal(t, "0", s.append("-", "unharmed"))
}

// An error about a setting names the flag or environment variable that set it.
func TestInvalidSettings(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		env, flag string
		want      string
	}{
		{"", "--listen=", `--listen "": must be an address; 0.0.0.0 listens on all`},
		{"ZUE_LISTEN=0.0.0.0", "--listen=", `--listen "": must be an address`},
		{"ZUE_SYNC=bad", "", "ZUE_SYNC=bad: must be always, never, or an interval"},
		{"ZUE_SYNC=worse", "--sync=bad", "--sync bad: must be always, never, or an interval"},
		{"ZUE_COMPRESSION=bad", "", "ZUE_COMPRESSION=bad: must be none, gzip, snappy, lz4 or zstd"},
		{"ZUE_LOG_LEVEL=bad", "", "ZUE_LOG_LEVEL=bad: must be debug, info, warn or error"},
		{"ZUE_LOG_FORMAT=bad", "", "ZUE_LOG_FORMAT=bad: must be text or json"},
		{"", "--log-format=bad", "zue-server: --log-format bad: must be text or json"},
		{"ZUE_MAX_CONNECTIONS=x", "", "ZUE_MAX_CONNECTIONS=x: must be a whole number\n"},
		{"ZUE_MAX_CONNECTIONS=99999999999999999999", "", ": is out of range\n"},
		{"", "--max-connections=x", "zue-server: --max-connections x: must be a whole number\n"},
		{"ZUE_SEGMENT_AGE=x", "", "ZUE_SEGMENT_AGE=x: must be a duration, such as 10s, 2h or 7d\n"},
		{"", "--segment-size=x", "--segment-size x: must be a size, such as 500, 64KiB or 10GB"},
	} {
		t.Run(c.env+" "+c.flag, func(t *testing.T) {
			args := []string{"0", filepath.Join(t.TempDir(), "data")}
			if c.flag != "" {
				args = append(args, c.flag)
			}
			cmd := exec.Command(harness.Server, args...)
			cmd.Env = append(os.Environ(), c.env)
			out, err := cmd.CombinedOutput()
			require.Error(t, err)
			require.Equal(t, 2, cmd.ProcessState.ExitCode(), string(out))
			require.Contains(t, string(out), c.want)
			require.NotContains(t, string(out), "strconv")
			require.NoDirExists(t, args[1])
		})
	}
}

// An empty environment variable counts as unset.
func TestEmptyEnvironmentVariables(t *testing.T) {
	for _, name := range []string{"ZUE_LISTEN", "ZUE_SYNC", "ZUE_SEGMENT_SIZE", "ZUE_MAX_CONNECTIONS"} {
		t.Setenv(name, "")
	}
	s := startServer(t, t.TempDir())
	require.Equal(t, "127.0.0.1", s.Host)
	require.Equal(t, "0", s.append("-", "x"))
}

// A server waits up to 10 s for clients that do not read their responses. A second signal ends it at once, even if the
// shell started it with SIGINT ignored, as shells do with "&" in scripts.
func TestSecondSignalEndsTheServer(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		sig  syscall.Signal
		code int
	}{{syscall.SIGINT, 130}, {syscall.SIGTERM, 143}} {
		t.Run(c.sig.String(), func(t *testing.T) {
			s := startIgnoring(t, t.TempDir())
			slow := s.dial()
			_, err := slow.append(nil, make([]byte, 8<<20))
			require.NoError(t, err)
			_, err = slow.Write(bytes.Repeat(readFrame(0), 100)) // 800 MB that the client does not read
			require.NoError(t, err)
			// Once the first byte has arrived, the server is sending.
			_, err = io.ReadFull(slow, make([]byte, 1))
			require.NoError(t, err)
			s.Signal(c.sig)
			s.Await("msg=stopping")
			began, cmd := time.Now(), s.Cmd
			require.Error(t, s.End(c.sig))
			require.Equal(t, c.code, cmd.ProcessState.ExitCode())
			if *harness.Measure {
				require.Less(t, time.Since(began), 5*time.Second, "the server must not wait 10 s for the client")
			}
			require.Equal(t, "1", startServer(t, s.Dir).append("-", "after the restart"))
		})
	}
}

// textFile returns n lines with different contents: empty, long, with tabs, not ASCII.
func textFile(n int) []string {
	lines := make([]string, n)
	for i := range lines {
		switch i % 5 {
		case 0:
			lines[i] = fmt.Sprintf("line %d", i)
		case 1:
			lines[i] = " "
		case 2:
			lines[i] = "\ttabs, \r and trailing space "
		case 3:
			lines[i] = strings.Repeat(fmt.Sprint(i, " ünïcödé "), 1+i%40)
		default:
			lines[i] = "-- looks like a flag"
		}
	}
	return lines
}

// TestTextFile appends 10,000 lines and reads them back, before and after kill -9.
func TestTextFile(t *testing.T) {
	t.Parallel()
	const n = 10_000
	lines := textFile(n)
	path := filepath.Join(t.TempDir(), "text")
	require.NoError(t, os.WriteFile(path, []byte(strings.Join(lines, "\n")), 0o644))
	s := startServer(t, t.TempDir())
	f, err := os.Open(path)
	require.NoError(t, err)
	defer f.Close()
	r := harness.RunClient(t, f, "produce", "default", "--nodes", s.Address())
	require.Equal(t, harness.Result{Stdout: "stored 10000 records in default/0, at offsets 0 to 9999\n"}, r)
	check := func(s *server) {
		c := s.dial()
		in := make(chan error, 1)
		go func() {
			w := bufio.NewWriter(c)
			for i := range n {
				_, _ = w.Write(readFrame(uint64(i))) // Flush returns the error
			}
			in <- w.Flush()
		}()
		for i, want := range lines {
			typ, p, err := c.response()
			require.NoError(t, err)
			require.EqualValues(t, 4, typ)
			require.Equal(t, want, string(p[8:]), "line %d", i)
		}
		require.NoError(t, <-in)
	}
	check(s)
	s.Kill()
	s = s.restart()
	check(s)
	require.Equal(t, lines[4321], s.read("4321"))
	r = harness.RunClient(t, strings.NewReader(`{"value":"one more"}`+"\n"+`{"value":"and another"}`), "produce",
		"default", "--nodes", s.Address(), "--json")
	require.Contains(t, r.Stdout, `"records":2,"first_offset":10000,"last_offset":10001}`)
	r = harness.RunClient(t, strings.NewReader(""), "produce", "default", "--nodes", s.Address())
	require.Equal(t, harness.Result{Stdout: "stored 0 records in default\n"}, r)
}

// TestKillDuringStdin kills the server during produce. The client fails, and the lines that were read before
// are still in the log.
func TestKillDuringStdin(t *testing.T) {
	t.Parallel()
	s := startServer(t, t.TempDir())
	pr, pw := io.Pipe()
	cmd := exec.Command(harness.Client, "produce", "default", "--nodes", s.Address(), "--timeout", "3s")
	var stderr bytes.Buffer
	cmd.Stdin, cmd.Stderr = pr, &stderr
	require.NoError(t, cmd.Start())
	go func() {
		for i := 0; ; i++ {
			if _, err := fmt.Fprintf(pw, "line %d\n", i); err != nil {
				return
			}
		}
	}()
	c := s.dial()
	require.Eventually(t, func() bool {
		_, err := c.Write(readFrame(5000))
		require.NoError(t, err)
		typ, _, err := c.response()
		return err == nil && typ == 4
	}, 60*time.Second, 5*time.Millisecond)
	s.Kill()
	require.Error(t, cmd.Wait())
	require.NoError(t, pr.Close()) // ends the writer
	require.Equal(t, strings.Contains(stderr.String(), "\nunknown: "), cmd.ProcessState.ExitCode() == 3,
		stderr.String())
	s = s.restart()
	for _, i := range []int{0, 1, 4999, 5000} {
		require.Equal(t, fmt.Sprint("line ", i), s.read(strconv.Itoa(i)))
	}
}

// TestIdempotentStdin kills and restarts the server during produce. Each line must be in the log
// exactly once.
func TestIdempotentStdin(t *testing.T) {
	t.Parallel()
	const n = 200_000
	s := startServer(t, t.TempDir())
	var lines bytes.Buffer
	for i := range n {
		fmt.Fprintf(&lines, "line %d\n", i)
	}
	got := make(chan harness.Result, 1)
	go func() {
		got <- harness.RunClient(t, &lines, "produce", "default", "--nodes", s.Address(), "--batch-bytes", "5000",
			"--timeout", "60s")
	}()
	for _, reached := range []string{"10000", "60000", "100000"} {
		require.Eventually(t, func() bool {
			return harness.RunClient(t, nil, "read", s.Host, s.port, reached).Code == 0
		}, 60*time.Second, time.Millisecond)
		s.Kill()
		s = s.restart()
	}
	require.Equal(t, harness.Result{Stdout: "stored 200000 records in default/0, at offsets 0 to 199999\n"}, <-got)
	for _, i := range []int{0, 10_000, 10_001, 150_000, n - 1} {
		require.Equal(t, fmt.Sprint("line ", i), s.read(strconv.Itoa(i)))
	}
}
