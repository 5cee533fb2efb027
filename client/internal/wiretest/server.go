// Package wiretest provides a server for tests of clients, with a log in memory and the real wire protocol. A test can
// make it misbehave. It also provides a cluster of such servers.
package wiretest

import (
	"bytes"
	"errors"
	"io"
	"net"
	"slices"
	"strconv"
	"sync"
	"testing"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/tests/harness"
)

// Record is a record of the server's log.
type Record struct {
	// Key is nil if it is null.
	Key []byte
	// Value may be empty, but not null.
	Value []byte

	removed bool // by Compact
}

// Action replaces the normal processing of a request. At most one field is set.
type Action struct {
	// Reply is sent as the response.
	Reply []byte
	// Ignore sends no response to this request, nor to later ones on the connection, because responses are in order.
	Ignore bool
	// Hang closes the connection after the responses to earlier requests.
	Hang bool
	// ApplyAndHang processes the request, and closes the connection without a response.
	ApplyAndHang bool
}

// Refuse returns an action that refuses a request.
func Refuse(code wire.Code, message string) *Action {
	return &Action{Reply: wire.Refusal{Code: code, Message: message}.AppendTo(nil)}
}

// NotLeader returns the refusal of a follower. leader is the leader's address, or "" during an election.
func NotLeader(leader string) *Action {
	m := wire.Refusal{Code: wire.CodeNotLeader, Leader: leader, Message: "another node leads"}
	if leader == "" {
		m.Message = "no leader is known"
	}
	return &Action{Reply: m.AppendTo(nil)}
}

// Options configures the misbehaviour of a server. The zero value means none.
type Options struct {
	// Script returns the action for a request; nil means normal processing. Requests are numbered from 0 over all
	// connections, without hello and status requests. The calls are not concurrent.
	Script func(n int, f wire.Frame) *Action
	// ReplyChunk splits responses into writes of this size; 0 means no splitting.
	ReplyChunk int

	// Cluster returns the nodes in the server's status. Default: none.
	Cluster func() *wire.ClusterStatus

	log *memoryLog // shared log of a cluster; nil: its own
}

// Server is a server with a log in memory. It is safe for concurrent use.
type Server struct {
	opts     Options
	listener net.Listener // nil without a port
	tasks    sync.WaitGroup

	log      *memoryLog
	closed   chan struct{}
	mu       sync.Mutex
	requests int
	conns    map[net.Conn]struct{} // nil after Close
}

// Start starts a server on a free port of 127.0.0.1. It is closed when the test ends.
func Start(t testing.TB, opts Options) *Server {
	t.Helper()
	listener := harness.Listen(t)
	s := StartPiped(t, opts)
	s.listener = listener
	s.tasks.Go(func() {
		for {
			conn, err := listener.Accept()
			if err != nil {
				return
			}
			s.Serve(conn)
		}
	})
	return s
}

// StartPiped starts a server without a port. It serves only the connections given to [Server.Serve], so it can run in
// a synctest bubble, where waiting for the network would stop the clock. It is closed when the test ends.
func StartPiped(t testing.TB, opts Options) *Server {
	t.Helper()
	s := &Server{opts: opts, log: opts.log, closed: make(chan struct{}), conns: map[net.Conn]struct{}{}}
	if s.log == nil {
		s.log = newMemoryLog()
	}
	t.Cleanup(s.Close)
	return s
}

// Close closes the listener and all connections, and waits for all goroutines. Further calls have no effect.
func (s *Server) Close() {
	if s.listener != nil {
		_ = s.listener.Close() // may be closed already
	}
	s.mu.Lock()
	if s.conns != nil {
		close(s.closed)
	}
	for conn := range s.conns {
		_ = conn.Close()
	}
	s.conns = nil
	s.mu.Unlock()
	s.tasks.Wait()
}

// Address returns "host:port".
func (s *Server) Address() string { return s.listener.Addr().String() }

// Port returns the port number.
func (s *Server) Port() string {
	return strconv.Itoa(s.listener.Addr().(*net.TCPAddr).Port)
}

// Records returns a copy of all records in partition 0 of the topic "default".
func (s *Server) Records() []Record { return s.RecordsOf("default", 0) }

// RecordsOf returns a copy of all records in a partition, which must exist.
func (s *Server) RecordsOf(topic string, partition int) []Record {
	s.log.mu.Lock()
	defer s.log.mu.Unlock()
	return slices.Clone(s.log.partitions[s.log.topics[topic][partition]])
}

// Append appends a record directly to partition 0 of the topic "default".
func (s *Server) Append(key, value []byte) {
	s.log.mu.Lock()
	defer s.log.mu.Unlock()
	s.log.append(0, Record{Key: bytes.Clone(key), Value: bytes.Clone(value)})
}

// Compact removes the record at an offset of a partition, as compaction does.
func (s *Server) Compact(topic string, partition int, offset uint64) {
	s.log.mu.Lock()
	defer s.log.mu.Unlock()
	s.log.partitions[s.log.topics[topic][partition]][offset].removed = true
}

// Serve serves a connection in its own goroutine, and closes it.
func (s *Server) Serve(conn net.Conn) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.conns == nil {
		_ = conn.Close() // the server is closed
		return
	}
	s.conns[conn] = struct{}{}
	s.tasks.Go(func() {
		_ = s.serve(conn) // the client may close the connection in any way
		s.mu.Lock()
		delete(s.conns, conn)
		s.mu.Unlock()
		_ = conn.Close()
	})
}

// keepReplies limits the buffer that a connection keeps, so that tests can measure the client's memory.
const keepReplies = 64 << 10

// The results of a script for a connection.
var (
	errHangUp = errors.New("hang up")
	errIgnore = errors.New("answer nothing from here on")
)

func (s *Server) serve(conn net.Conn) error {
	d := wire.NewDecoder(conn, wire.MaxLargeFrame)
	var spare []byte
	silent := false
	for {
		var err error
		if spare, err = s.answerAll(conn, d, spare, &silent); err != nil {
			return err
		}
		if err := d.Fill(); err != nil {
			return err
		}
	}
}

// answerAll answers all requests that were read, in one write, unless the connection is silent. It returns the buffer
// for reuse, and an error if the connection must be closed.
func (s *Server) answerAll(conn net.Conn, d *wire.Decoder, spare []byte, silent *bool) ([]byte, error) {
	replies := spare[:0]
	for {
		f, ok, err := d.Next()
		if err == nil && ok {
			before := len(replies)
			replies, err = s.answer(replies, f)
			if *silent = *silent || err == errIgnore; *silent {
				replies = replies[:before]
			}
			if err == nil || err == errIgnore {
				continue
			}
		}
		if writeErr := s.write(conn, replies); writeErr != nil {
			return nil, writeErr
		}
		if cap(replies) > keepReplies {
			replies = nil
		}
		return replies, err
	}
}

func (s *Server) write(w io.Writer, b []byte) error {
	size := s.opts.ReplyChunk
	if size <= 0 {
		size = len(b)
	}
	for len(b) > 0 {
		n := min(size, len(b))
		if _, err := w.Write(b[:n]); err != nil {
			return err
		}
		b = b[n:]
	}
	return nil
}

func (s *Server) answer(replies []byte, f wire.Frame) ([]byte, error) {
	if f.Type == wire.TypeHelloRequest {
		return wire.HelloResponse{Version: wire.ProtocolVersion, Server: "wiretest", MaxFrame: wire.MaxLargeFrame}.AppendTo(replies), nil
	}
	if f.Type == wire.TypeStatusRequest && s.opts.log == nil {
		st := s.log.status()
		if st.Role = "standalone"; s.opts.Cluster != nil {
			st.Cluster = s.opts.Cluster()
		}
		return st.Response().AppendTo(replies), nil
	}
	if a := s.action(f); a != nil {
		switch {
		case a.Ignore:
			return replies, errIgnore
		case a.Hang:
			return replies, errHangUp
		case a.ApplyAndHang:
			s.log.apply(nil, f)
			return replies, errHangUp
		}
		return append(replies, a.Reply...), nil
	}
	if f.Type == wire.TypeFetchRequest {
		s.log.awaitRecords(s.closed, f)
	}
	return s.log.apply(replies, f), nil
}

// action returns the script's action for a request.
func (s *Server) action(f wire.Frame) *Action {
	s.mu.Lock()
	defer s.mu.Unlock()
	n := s.requests
	s.requests++
	if s.opts.Script == nil {
		return nil
	}
	return s.opts.Script(n, f)
}
