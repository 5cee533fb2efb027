//go:build unix

package transport

import (
	"cmp"
	"errors"
	"net"
	"os"
	"syscall"
)

// socketTryWriter returns a function that writes as much as possible to a plain TCP connection without blocking. It
// returns nil for any other connection.
func socketTryWriter(conn net.Conn) func(b []byte) (n int, err error) {
	c, ok := conn.(*net.TCPConn)
	if !ok {
		return nil
	}
	raw, err := c.SyscallConn()
	if err != nil {
		return nil // the connection is closed
	}
	// The state of the current call lives outside the returned function, where it would be allocated for each call.
	var (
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

// socketHasInput reports, without blocking, whether a socket has unread bytes.
func socketHasInput(conn net.Conn) bool {
	c, ok := conn.(syscall.Conn)
	if !ok {
		return false
	}
	raw, err := c.SyscallConn()
	if err != nil {
		return false
	}
	n := 0
	err = raw.Control(func(fd uintptr) {
		var b [1]byte
		n, _, _ = syscall.Recvfrom(int(fd), b[:], syscall.MSG_PEEK) // Go's sockets never block
	})
	return err == nil && n > 0
}
