//go:build !linux

package transport

import (
	"net"
	"time"
)

// SetUserTimeout does nothing: only Linux has this option.
func SetUserTimeout(*net.TCPConn, time.Duration) {}

// socketTryWriter returns nil: it is implemented only on Linux.
func socketTryWriter(net.Conn) func(b []byte) (n int, err error) { return nil }

// PeerClosed returns false: it is implemented only on Linux.
func PeerClosed(net.Conn) bool { return false }
