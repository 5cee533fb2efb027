package transport

import (
	"cmp"
	"errors"
	"net"
	"os"
	"syscall"
	"time"
)

// tcpUserTimeout is TCP_USER_TIMEOUT from linux/tcp.h, which package syscall lacks.
const tcpUserTimeout = 18

// SetUserTimeout makes the kernel close the connection if the other end acknowledges nothing for d. The kernel's
// default is many minutes. On other systems than Linux, it does nothing.
func SetUserTimeout(c *net.TCPConn, d time.Duration) {
	raw, err := c.SyscallConn()
	if err != nil {
		return // the connection is closed
	}
	_ = raw.Control(func(fd uintptr) { // if this fails, write deadlines still detect a dead peer
		_ = syscall.SetsockoptInt(int(fd), syscall.IPPROTO_TCP, tcpUserTimeout, int(d.Milliseconds()))
	})
}

// socketTryWriter is TryWriter for a connection without TLS.
func socketTryWriter(conn net.Conn) func(b []byte) (n int, err error) {
	c, ok := conn.(*net.TCPConn)
	if !ok {
		return nil
	}
	raw, err := c.SyscallConn()
	if err != nil {
		return nil // the connection is closed
	}
	var ( // the current call's; variables of the closure would be allocated for each call
		b    []byte
		n    int
		fail error
	)
	write := func(fd uintptr) bool {
		for {
			if n, fail = syscall.Write(int(fd), b); fail != syscall.EINTR {
				return true // do not wait until the socket is writable
			}
		}
	}
	return func(p []byte) (int, error) {
		b, n, fail = p, 0, nil
		closed := raw.Write(write)
		b = nil
		if fail == syscall.EAGAIN {
			fail = nil
		}
		if errors.Is(closed, os.ErrDeadlineExceeded) {
			closed = nil // it applies only to writes that block
		}
		return max(n, 0), cmp.Or(closed, fail)
	}
}

// PeerClosed reports whether the other end has closed a TCP connection, or its sending half, even if bytes are still unread.
// It does not block, and may overlap with reads and writes. On other systems than Linux, it returns false.
func PeerClosed(conn net.Conn) bool {
	const established = 1 // TCP_ESTABLISHED
	c, ok := conn.(*net.TCPConn)
	if !ok {
		return false
	}
	raw, err := c.SyscallConn()
	if err != nil {
		return true
	}
	var info [4]byte // the beginning of tcp_info, whose first byte is the state
	var failed error
	err = raw.Control(func(fd uintptr) {
		info, failed = syscall.GetsockoptInet4Addr(int(fd), syscall.IPPROTO_TCP, syscall.TCP_INFO)
	})
	return err != nil || failed == nil && info[0] != established
}
