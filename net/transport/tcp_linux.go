package transport

import (
	"net"
	"syscall"
	"time"
)

// tcpUserTimeout is TCP_USER_TIMEOUT from linux/tcp.h, which package syscall does not define.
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

// PeerClosed reports whether the other end has closed a TCP connection, or its sending half, even if bytes are still
// unread. It does not block, and may overlap with reads and writes. On other systems than Linux, it returns false.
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
		// Package syscall has no getter for TCP_INFO, so use one that reads 4 bytes of any option.
		info, failed = syscall.GetsockoptInet4Addr(int(fd), syscall.IPPROTO_TCP, syscall.TCP_INFO)
	})
	return err != nil || failed == nil && info[0] != established
}
