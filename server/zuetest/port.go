package zuetest

import (
	"errors"
	"net"
)

// reservePort keeps the port of a listener for its node until release is called. Otherwise, the system could give the
// port to another test while the node is down.
//
// It connects to the listener, and keeps both ends open. The system does not choose a port that a connection has, but a
// new listener can ask for it, because Go sets SO_REUSEADDR. Without a listener, clients are refused as usual.
func reservePort(l *net.TCPListener) (release func(), err error) {
	dialed, err := net.Dial("tcp", l.Addr().String())
	if err != nil {
		return nil, err
	}
	for {
		accepted, err := l.Accept()
		if err != nil {
			return nil, errors.Join(err, dialed.Close())
		}
		if accepted.RemoteAddr().String() == dialed.LocalAddr().String() {
			return func() { _, _ = dialed.Close(), accepted.Close() }, nil
		}
		_ = accepted.Close() // of a node that has already started, or of an old client; both connect again
	}
}
