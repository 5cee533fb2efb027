// Package integration runs zue-server on real files, and connects to it with zue-client and with plain sockets.
package integration

import (
	"bufio"
	"bytes"
	"encoding/binary"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"regexp"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/tests/harness"
)

// TestMain finds the programs.
func TestMain(m *testing.M) { os.Exit(harness.Main(m)) }

// server is a running zue-server.
type server struct {
	t    *testing.T
	dir  string
	host string
	port string
	cmd  *exec.Cmd
	log  *logWatch
	done chan error // gets the result of Wait
}

// logWatch collects a server's log and detects when the server listens.
type logWatch struct {
	harness.Output
	listening chan string // gets the address
}

var listening = regexp.MustCompile(`msg=listening address=(\S+)`)

func (w *logWatch) follow(r io.Reader) {
	lines := bufio.NewScanner(r)
	for lines.Scan() {
		fmt.Fprintln(w, lines.Text())
		if m := listening.FindStringSubmatch(lines.Text()); m != nil {
			w.listening <- m[1]
		}
	}
}

// startServer runs a server on a free port and waits until it listens. The server is killed at the end of the test if
// it is still running.
func startServer(t *testing.T, dir string, flags ...string) *server {
	t.Helper()
	return startServerAt(t, strconv.Itoa(harness.FreePorts(t, 1)[0]), dir, flags...) // a fixed port, so that restart can use it again
}

// startServerAt is like startServer, on the given port.
func startServerAt(t *testing.T, port, dir string, flags ...string) *server {
	t.Helper()
	return startCommand(t, dir, exec.Command(harness.Server, append([]string{port, dir}, flags...)...))
}

// startIgnoring is like startServer, but the server starts with SIGINT and SIGTERM ignored.
func startIgnoring(t *testing.T, dir string) *server {
	t.Helper()
	return startCommand(t, dir, exec.Command("/bin/sh", "-c", `trap "" INT TERM; exec "$0" 0 "$1"`, harness.Server, dir))
}

// startCommand is like startServer, with a command that runs or becomes the server.
func startCommand(t *testing.T, dir string, cmd *exec.Cmd) *server {
	t.Helper()
	s := &server{t: t, dir: dir, cmd: cmd, log: &logWatch{listening: make(chan string, 1)}, done: make(chan error, 1)}
	stderr, err := s.cmd.StderrPipe()
	require.NoError(t, err)
	require.NoError(t, s.cmd.Start())
	go func() {
		s.log.follow(stderr)
		s.done <- cmd.Wait()
	}()
	t.Cleanup(func() {
		if s.cmd != nil {
			s.kill()
		}
		if t.Failed() {
			t.Logf("log of the server:\n%s", s.log)
		}
	})
	select {
	case addr := <-s.log.listening:
		s.host, s.port, err = net.SplitHostPort(addr)
		require.NoError(t, err)
	case err := <-s.done:
		s.cmd = nil
		t.Fatalf("the server exited: %v\n%s", err, s.log)
	case <-time.After(30 * time.Second):
		t.Fatal("the server did not listen within 30 s")
	}
	return s
}

func (s *server) addr() string { return net.JoinHostPort(s.host, s.port) }

// stop sends a signal and returns the result of Wait.
func (s *server) stop(sig syscall.Signal) error {
	s.t.Helper()
	require.NoError(s.t, s.cmd.Process.Signal(sig))
	s.cmd = nil
	select {
	case err := <-s.done:
		return err
	case <-time.After(30 * time.Second):
		s.t.Fatal("the server did not exit within 30 s")
		return nil
	}
}

// kill sends SIGKILL.
func (s *server) kill() { _ = s.stop(syscall.SIGKILL) }

// restart starts a server on the same directory and port.
func (s *server) restart() *server {
	s.t.Helper()
	return startServerAt(s.t, s.port, s.dir)
}

// result is the exit code and output of zue-client.
type result struct {
	code           int
	stdout, stderr string
}

// runClient runs zue-client.
func runClient(t *testing.T, stdin io.Reader, args ...string) result {
	t.Helper()
	var stdout, stderr bytes.Buffer
	cmd := exec.Command(harness.Client, args...)
	cmd.Stdin, cmd.Stdout, cmd.Stderr = stdin, &stdout, &stderr
	err := cmd.Run()
	if _, exited := err.(*exec.ExitError); err != nil && !exited {
		require.NoError(t, err)
	}
	return result{cmd.ProcessState.ExitCode(), stdout.String(), stderr.String()}
}

// append runs "zue-client append" and returns the printed offset.
func (s *server) append(key, value string) string {
	s.t.Helper()
	r := runClient(s.t, nil, "append", s.host, s.port, "--", key, value)
	require.Zero(s.t, r.code, r.stderr)
	require.Empty(s.t, r.stderr)
	return strings.TrimSuffix(r.stdout, "\n")
}

// read runs "zue-client read" and returns the printed value.
func (s *server) read(offset string) string {
	s.t.Helper()
	r := runClient(s.t, nil, "read", s.host, s.port, offset)
	require.Zero(s.t, r.code, r.stderr)
	require.Empty(s.t, r.stderr)
	return strings.TrimSuffix(r.stdout, "\n")
}

// socket is a client that shares no code with Zue. It encodes the protocol itself.
type socket struct {
	t testing.TB
	net.Conn
}

func (s *server) dial() socket {
	s.t.Helper()
	c, err := net.Dial("tcp", s.addr())
	require.NoError(s.t, err)
	require.NoError(s.t, c.SetDeadline(time.Now().Add(60*time.Second)))
	s.t.Cleanup(func() { c.Close() })
	return socket{s.t, c}
}

func appendFrame(key, value []byte) []byte {
	le := binary.LittleEndian
	b := le.AppendUint32(nil, uint32(1+4+len(key)+4+len(value)))
	b = append(b, 1)
	if key == nil {
		b = le.AppendUint32(b, 0xffffffff)
	} else {
		b = le.AppendUint32(b, uint32(len(key)))
	}
	b = append(b, key...)
	b = le.AppendUint32(b, uint32(len(value)))
	return append(b, value...)
}

func readFrame(offset uint64) []byte {
	return binary.LittleEndian.AppendUint64([]byte{9, 0, 0, 0, 3}, offset)
}

// response reads one frame.
func (c socket) response() (typ byte, payload []byte, err error) {
	var head [5]byte
	if _, err := io.ReadFull(c, head[:]); err != nil {
		return 0, nil, err
	}
	payload = make([]byte, binary.LittleEndian.Uint32(head[:])-1)
	_, err = io.ReadFull(c, payload)
	return head[4], payload, err
}

// append appends a record over the socket.
func (c socket) append(key, value []byte) (offset uint64, err error) {
	if _, err := c.Write(appendFrame(key, value)); err != nil {
		return 0, err
	}
	typ, payload, err := c.response()
	if err != nil {
		return 0, err
	}
	if typ != 2 || len(payload) != 8 {
		return 0, fmt.Errorf("response of type %#x: %q", typ, payload)
	}
	return binary.LittleEndian.Uint64(payload), nil
}

// read reads a record over the socket. The record must exist.
func (c socket) read(offset uint64) (key, value []byte) {
	c.t.Helper()
	_, err := c.Write(readFrame(offset))
	require.NoError(c.t, err)
	typ, p, err := c.response()
	require.NoError(c.t, err)
	require.EqualValues(c.t, 4, typ, "response %q", p)
	le := binary.LittleEndian
	n := int32(le.Uint32(p))
	p = p[4:]
	if n >= 0 {
		key, p = p[:n:n], p[n:]
	}
	require.Len(c.t, p[4:], int(le.Uint32(p)))
	return key, p[4:]
}
