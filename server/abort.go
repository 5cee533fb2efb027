package server

import "context"

// Abort ends the member as clients and other nodes see a crash: it closes the listeners and all connections at once, answers
// no request, and does not transfer leadership. Then it calls disconnected, and after that it ends the goroutines and closes
// the log. To leave the files as a crash does, disconnected must make all writes of Storage.FS fail.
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

// abort ends an instance for [Member.Abort].
func (in *instance) abort(disconnected func()) error {
	in.conns.StopAccepting()
	_ = in.member.closeListeners() // run returns the error
	in.conns.HangUp()
	in.cluster.HangUp()
	if in.web != nil {
		in.web.Close()
		in.web = nil
	}
	disconnected()
	now, cancel := context.WithCancel(context.Background())
	cancel()
	return in.stop(now)
}
