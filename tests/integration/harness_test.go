// Package integration runs zue-server on real files, and connects to it with zue-client and with plain sockets.
package integration

import (
	"encoding/binary"
	"fmt"
	"io"
	"net"
	"os"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/stretchr/testify/assert"

	"github.com/zue-log/zue/tests/harness"
)

// TestMain finds the programs.
func TestMain(m *testing.M) { os.Exit(harness.Main(m)) }

// server is a running zue-server.
type server struct {
	*harness.Node
	t    *testing.T
	port string
}

// newServer returns a server with a fixed port, so that restart can use it again.
func newServer(t *testing.T, dir string, flags ...string) *server {
	t.Helper()
	s := &server{Node: harness.NewNode(t, 1, flags...), t: t}
	s.Dir = dir
	return s
}

// listen starts the server and waits until it listens. wrapper is for [harness.Node.Start].
func (s *server) listen(wrapper ...string) *server {
	s.t.Helper()
	s.Start(wrapper...)
	s.port = s.Await(`msg=listening address=127.0.0.1:(\d+)\s`)[1]
	s.Port, _ = strconv.Atoi(s.port)
	return s
}

// startServer runs a server on a free port and waits until it listens.
func startServer(t *testing.T, dir string, flags ...string) *server {
	t.Helper()
	return newServer(t, dir, flags...).listen()
}

// startIgnoring is like startServer, but the server chooses its port, and starts with SIGINT and SIGTERM ignored.
func startIgnoring(t *testing.T, dir string) *server {
	t.Helper()
	s := newServer(t, dir)
	s.Port = 0
	return s.listen("/bin/sh", "-c", `trap "" INT TERM; exec "$@"`, "sh")
}

// restart starts a server on the same directory and port.
func (s *server) restart() *server {
	s.t.Helper()
	next := newServer(s.t, s.Dir)
	next.Port = s.Port
	return next.listen()
}

// append runs "zue-client append" and returns the printed offset.
func (s *server) append(key, value string) string {
	s.t.Helper()
	r := harness.RunClient(s.t, nil, "append", s.Host, s.port, "--", key, value)
	require.Zero(s.t, r.Code, r.Stderr)
	require.Empty(s.t, r.Stderr)
	return strings.TrimSuffix(r.Stdout, "\n")
}

// read runs "zue-client read" and returns the printed value.
func (s *server) read(offset string) string {
	s.t.Helper()
	r := harness.RunClient(s.t, nil, "read", s.Host, s.port, offset)
	require.Zero(s.t, r.Code, r.Stderr)
	require.Empty(s.t, r.Stderr)
	return strings.TrimSuffix(r.Stdout, "\n")
}

// socket is a client that shares no code with Zue. It encodes the protocol itself.
type socket struct {
	t testing.TB
	net.Conn
}

func (s *server) dial() socket {
	s.t.Helper()
	c, err := net.Dial("tcp", s.Address())
	require.NoError(s.t, err)
	s.t.Cleanup(func() { c.Close() })
	return socket{s.t, c}
}

// Read fails after harness.Timeout. Each call has its own deadline, so that a long test fails only if progress stops.
func (c socket) Read(b []byte) (int, error) {
	if err := c.SetReadDeadline(time.Now().Add(harness.Timeout)); err != nil {
		return 0, err
	}
	return c.Conn.Read(b)
}

// Write has its own deadline, like Read.
func (c socket) Write(b []byte) (int, error) {
	if err := c.SetWriteDeadline(time.Now().Add(harness.Timeout)); err != nil {
		return 0, err
	}
	return c.Conn.Write(b)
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

// client returns the output of a command of zue-client, which must succeed.
func (s *server) client(command string, args ...string) string {
	s.t.Helper()
	r := harness.RunClient(s.t, nil, harness.ClientArgs(command, s.Address(), args...)...)
	require.Zero(s.t, r.Code, r.Stdout+r.Stderr)
	return r.Stdout
}

// await runs a command of zue-client until its output matches a pattern, and returns this run.
func (s *server) await(pattern, command string, args ...string) (r harness.Result) {
	s.t.Helper()
	require.EventuallyWithT(s.t, func(c *assert.CollectT) {
		r = harness.RunClient(s.t, nil, harness.ClientArgs(command, s.Address(), args...)...)
		assert.Regexp(c, pattern, r.Stdout+r.Stderr)
	}, time.Minute, 20*time.Millisecond)
	return r
}

// add adds the server other to the cluster of s.
func (s *server) add(id int, other *server) {
	s.t.Helper()
	s.client("cluster add", fmt.Sprint(id), other.Address(), "--force")
}
