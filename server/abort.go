package server

import "context"

// Abort ends the member in a way that looks like a crash to clients and other nodes: it closes the listeners and all
// connections at once, sends no more responses, and does not transfer leadership. It then calls disconnected, stops its
// goroutines and closes the log. To leave the files as a crash would, disconnected must make all writes to Storage.FS
// fail.
//
// If the member has already ended, Abort does not call disconnected. It returns [Member.Err].
func (m *Member) Abort(disconnected func()) error {
	select {
	case m.aborting <- disconnected:
		<-m.done
	case <-m.done:
	}
	return m.Err()
}

// abort simulates a crash of the server. It drops all connections without responding to pending requests, runs the
// callback onDisconnected, and then stops all components with no grace period. See [Member.Abort].
func (in *instance) abort(onDisconnected func()) error {
	in.conns.StopAccepting()
	_ = in.member.closeListeners() // run returns the error
	in.conns.HangUp()
	in.cluster.HangUp()
	if in.web != nil {
		in.web.Close()
		in.web = nil
	}
	onDisconnected()
	// A context that has already ended keeps stop from waiting for clients.
	expired, cancel := context.WithCancel(context.Background())
	cancel()
	return in.stop(expired)
}
