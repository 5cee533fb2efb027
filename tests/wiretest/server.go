// Package wiretest provides a proxy for testing clients of Zue's native protocol. The proxy stands in front of a real
// server, and a test can script it to refuse requests, drop responses or close connections. Several proxies of one
// server can pose as a cluster.
package wiretest

import (
	"cmp"
	"encoding/binary"
	"io"
	"math"
	"net"
	"slices"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/conf"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/tests/harness"
	"github.com/zue-log/zue/tests/harness/member"
)

// Action is what the test proxy does with a request instead of forwarding it normally. At most one field may be set.
type Action struct {
	// Reply is sent as the response.
	Reply []byte
	// Ignore sends no response to this request, nor to later ones on the connection, because responses are in order.
	Ignore bool
	// Hang closes the connection after the responses to earlier requests.
	Hang bool
	// ApplyAndHang passes the request to the server, and closes the connection without a response.
	ApplyAndHang bool
}

// Refuse returns an action that makes the proxy respond with an error.
func Refuse(code wire.Code, message string) *Action {
	return &Action{Reply: wire.Refusal{Code: code, Message: message}.AppendTo(nil)}
}

// NotLeader returns an action that makes the proxy respond with a "not leader" error, as a follower would. leader is
// the leader's address, or "" during an election.
func NotLeader(leader string) *Action {
	m := wire.Refusal{Code: wire.CodeNotLeader, Leader: leader, Message: "another node leads"}
	if leader == "" {
		m.Message = "no leader is known"
	}
	return &Action{Reply: m.AppendTo(nil)}
}

// Options configures the misbehaviour of a proxy. The zero value means none.
type Options struct {
	// Script returns the action for a request, or nil to forward it to the server. n counts the requests of all
	// connections from 0. Hello and status requests bypass Script. The calls are not concurrent.
	Script func(n int, f wire.Frame) *Action
	// Status is like Script, for status requests.
	Status func(f wire.Frame) *Action
	// ReplyChunk splits responses into writes of this size; 0 means no splitting.
	ReplyChunk int
	// Member is the real server. If it is nil, one is started with [StartMember].
	Member *server.Member
}

// StartMember starts a real server in the test process, with fsync turned off.
func StartMember(t testing.TB) *server.Member {
	return member.Start(t, server.MemberOptions{
		Storage: storage.Options{Sync: storage.SyncNever(), SegmentBytes: 1 << 20},
	})
}

// StartCompacting starts a real server that compacts almost at once: its segments have the minimum size, and its log
// cleaner runs at very short intervals.
func StartCompacting(t testing.TB) *server.Member {
	l := harness.Listen(t).(server.Listener)
	text := harness.ClusterConf(l.Addr().String()) + "election_timeout 100\nheartbeat 10\n"
	shortTicks, err := conf.Parse("cluster.conf", []byte(text))
	require.NoError(t, err)
	return member.Start(t, server.MemberOptions{
		Listener: l, Conf: shortTicks, Self: 1, CleanInterval: time.Millisecond,
		Storage: storage.Options{Sync: storage.SyncNever(), SegmentBytes: storage.MinSegmentBytes},
	})
}

// Server is a fault-injecting proxy that clients use as if it were a Zue server. If any faults are configured, or if it
// was started by [StartPiped], it forwards one request at a time on each connection. It is safe for concurrent use.
type Server struct {
	t        testing.TB
	opts     Options
	listener net.Listener // nil without a port
	tasks    sync.WaitGroup

	mu       sync.Mutex
	requests int
	conns    map[net.Conn]net.Conn // the connection to the real server for each client; nil after Close
}

// Start starts a proxy on a free port of 127.0.0.1. It is closed when the test ends.
func Start(t testing.TB, opts Options) *Server {
	t.Helper()
	if opts.Member == nil {
		opts.Member = StartMember(t)
	}
	s := StartPiped(t, opts.Member, opts)
	s.listener = harness.Listen(t)
	s.tasks.Go(func() {
		for {
			conn, err := s.listener.Accept()
			if err != nil {
				return
			}
			s.Serve(conn)
		}
	})
	return s
}

// StartPiped starts a proxy for the server m without opening a port. The test passes it connections, such as one end of
// a net.Pipe, with [Server.Serve]. The proxy is closed when the test ends.
//
// This lets the proxy run under testing/synctest, provided that m was started outside the bubble. The fake clock then
// stands still while m handles a request.
func StartPiped(t testing.TB, m *server.Member, opts Options) *Server {
	opts.Member = m
	s := &Server{t: t, opts: opts, conns: map[net.Conn]net.Conn{}}
	t.Cleanup(s.Close)
	return s
}

// Close closes the listener and all connections, and waits for all goroutines. Further calls have no effect.
func (s *Server) Close() {
	if s.listener != nil {
		_ = s.listener.Close() // may be closed already
	}
	s.mu.Lock()
	for conn, upstream := range s.conns {
		_, _ = conn.Close(), upstream.Close()
	}
	s.conns = nil
	s.mu.Unlock()
	s.tasks.Wait()
}

// Address returns "host:port".
func (s *Server) Address() string { return s.listener.Addr().String() }

// Port returns the port number.
func (s *Server) Port() string { return strconv.Itoa(s.listener.Addr().(*net.TCPAddr).Port) }

// dial connects to the real server.
func (s *Server) dial() net.Conn {
	conn, err := net.Dial("tcp", s.opts.Member.Addr().String())
	require.NoError(s.t, err)
	return conn
}

// Serve proxies a client's connection to the real server in a new goroutine, and closes the connection afterwards.
func (s *Server) Serve(conn net.Conn) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.conns == nil {
		_ = conn.Close() // the proxy is closed
		return
	}
	upstream := s.dial()
	s.conns[conn] = upstream
	s.tasks.Go(func() {
		// A TCP proxy with no faults to inject just copies bytes. Any other proxy handles one request at a time.
		if s.listener != nil && s.opts.Script == nil && s.opts.Status == nil && s.opts.ReplyChunk == 0 {
			s.relay(conn, upstream)
		} else {
			s.serve(conn, upstream)
		}
		s.mu.Lock()
		delete(s.conns, conn)
		s.mu.Unlock()
		_, _ = conn.Close(), upstream.Close()
	})
}

// relay copies bytes in both directions until a connection ends, so that the real server gets many requests at once.
func (s *Server) relay(conn, upstream net.Conn) {
	s.tasks.Go(func() {
		_, _ = io.Copy(upstream, conn)
		_ = upstream.Close()
	})
	_, _ = io.Copy(conn, upstream)
}

// serve handles a client's requests one at a time, until a connection breaks or the test's script closes it. It does
// not buffer responses, so that tests can measure the client's memory.
func (s *Server) serve(conn, upstream net.Conn) {
	requests, silent := wire.NewDecoder(conn, wire.MaxLargeFrame), false
	for {
		f, err := requests.Read()
		if err != nil {
			return
		}
		a := s.action(f)
		if a == nil {
			a = &Action{}
			a.Reply, err = forward(upstream, f)
		} else if a.ApplyAndHang {
			_, err = forward(upstream, f)
		}
		if err != nil || a.Hang || a.ApplyAndHang {
			return // "hang" means to hang up: the caller closes the connection
		}
		// Responses must be in order, so once a request gets no response, no later one does.
		silent = silent || a.Ignore
		if !silent && s.write(conn, a.Reply) != nil {
			return
		}
	}
}

// action asks the test's callbacks what to do with a request. It returns nil if the request is to be forwarded.
func (s *Server) action(f wire.Frame) *Action {
	s.mu.Lock()
	defer s.mu.Unlock()
	switch {
	case Calls(f, api.GetStatus) && s.opts.Status != nil:
		return s.opts.Status(f)
	case Calls(f, api.GetStatus), f.Type == wire.TypeHelloRequest, s.opts.Script == nil:
		return nil
	}
	s.requests++
	return s.opts.Script(s.requests-1, f)
}

// write sends b to a client, in writes of at most Options.ReplyChunk bytes if that is set.
func (s *Server) write(conn net.Conn, b []byte) error {
	for chunk := range slices.Chunk(b, cmp.Or(s.opts.ReplyChunk, math.MaxInt)) {
		if _, err := conn.Write(chunk); err != nil {
			return err
		}
	}
	return nil
}

// forward sends a request to the real server, and returns the encoded response.
func forward(upstream net.Conn, request wire.Frame) ([]byte, error) {
	if _, err := upstream.Write(encode(request)); err != nil {
		return nil, err
	}
	response, err := wire.NewDecoder(upstream, wire.MaxLargeFrame).Read()
	return encode(response), err
}

// encode returns a frame of Zue's native protocol as bytes: its length, its type and its payload.
func encode(f wire.Frame) []byte {
	length := binary.LittleEndian.AppendUint32(nil, uint32(1+len(f.Payload)))
	return slices.Concat(length, []byte{byte(f.Type)}, f.Payload)
}
