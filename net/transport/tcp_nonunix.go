//go:build !unix

package transport

import "net"

// socketTryWriter returns nil: it is implemented only on Unix.
func socketTryWriter(net.Conn) func(b []byte) (n int, err error) { return nil }

// socketHasInput returns false: it is implemented only on Unix.
func socketHasInput(net.Conn) bool { return false }
