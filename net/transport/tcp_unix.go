//go:build unix

package transport

import (
	"net"
	"syscall"
)

// socketHasInput is HasInput for a connection without TLS.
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
