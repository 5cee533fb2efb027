//go:build !linux

package transport

import (
	"net"
	"time"
)

// SetUserTimeout does nothing: only Linux has this option.
func SetUserTimeout(*net.TCPConn, time.Duration) {}

// PeerClosed returns false: it is implemented only on Linux.
func PeerClosed(net.Conn) bool { return false }
