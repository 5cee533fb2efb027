//go:build !unix

package transport

import "net"

// socketHasInput returns false: it is implemented only on Unix.
func socketHasInput(net.Conn) bool { return false }
