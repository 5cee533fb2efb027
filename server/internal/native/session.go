// Package native serves Zue's own binary protocol, which net/PROTOCOL.md describes. It decodes requests, passes them to
// the broker, and encodes the responses.
package native

import (
	"errors"
	"fmt"
	"time"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/internal/admin"
	"github.com/zue-log/zue/server/internal/auth"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/conn"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/limit"
)

// protocolName is what the list of clients and the metrics call the protocol.
const protocolName = "zue"

// parsedFactor is the memory for a parsed request other than an append, as a multiple of its length.
const parsedFactor = 4

// Protocol returns the handler for Zue's own protocol. It must be last in the server's list, because it takes every
// connection that no other protocol recognizes. software is the server's name and version.
func Protocol(access broker.Access, backups *admin.Backups, software string) conn.Protocol {
	return conn.Protocol{
		Name: protocolName,
		Serve: func(c *conn.Conn) {
			s := &session{Conn: c, access: access, backups: backups, software: software}
			s.dec = wire.NewDecoder(c, wire.MaxLargeFrame)
			s.run()
		},
		Refusal: func(err error) []byte { return toWireError(err, false).AppendTo(nil) },
	}
}

// session serves the requests of one connection, in order. Appends are pipelined: it passes the records of all requests
// that have arrived to the broker in one call, and continues reading. Other requests wait until all earlier appends
// have completed.
type session struct {
	*conn.Conn
	access   broker.Access // creates the caller for each request, with the client's current permissions
	backups  *admin.Backups
	software string        // how the server names itself in its response to a hello
	caller   broker.Caller // of the current request

	dec                *wire.Decoder
	reservedInputBytes int  // memory for the buffer of dec
	midFrame           bool // a part of a frame has arrived, and a read deadline is set

	saidHello bool                // the client has sent a hello, so errors may be sent to it as [wire.Refusal]
	records   broker.RecordBuffer // single records that wait to be appended together; they point into the buffer of dec
	backup    *admin.Backup       // the backup that the client is downloading, or nil
}

// finalRefusal wraps an error after which the connection is closed, once the error has been sent to the client.
type finalRefusal struct{ error }

func (e *finalRefusal) Unwrap() error { return e.error }

// run serves requests until the client disconnects, sends an invalid frame, or the server stops.
func (s *session) run() {
	defer s.CloseAfterPanic()
	s.end(s.serve())
	s.Close()
}

// serve reads and serves requests, and returns the error that ends the session.
func (s *session) serve() error {
	defer s.endBackup()
	for {
		s.limitFrames()
		f, ok, err := s.dec.Next()
		switch {
		case err != nil:
		case ok:
			err = s.handle(f)
		default:
			// No complete frame is buffered, so read more input.
			err = s.fill()
		}
		if err != nil {
			return err
		}
	}
}

// limitFrames sets the maximum size of the next request, which is small until the client has authenticated.
func (s *session) limitFrames() {
	if s.Unauthenticated() {
		s.dec.SetMaxFrame(conn.MaxAuthFrame(s.Conn))
	} else {
		s.dec.SetMaxFrame(wire.MaxLargeFrame)
	}
}

// fill reads more input from the client, after submitting the buffered records and flushing the responses. It fails if
// the client pauses for too long within a frame.
func (s *session) fill() error {
	mayHaveMoreInput := s.dec.Full() // the last read has filled the buffer
	if s.dec.Buffered() == 0 && !mayHaveMoreInput {
		// The session is about to wait, which must not count against its share of processor time.
		left := s.Meter.PauseTimeSlice()
		defer s.Meter.ResumeTimeSlice(left)
	}
	if mayHaveMoreInput && s.HasInput() {
		s.submitRecords(moreInputFollows)
	} else {
		s.submitRecords(noMoreInput)
	}
	if s.dec.Buffered() > 0 {
		s.Meter.Timer.Start() // the beginning of a request has arrived
	}
	if err := s.releaseInput(); err != nil {
		return err
	}
	// Backpressure: wait while too many of this connection's appends are in flight.
	if err := s.AwaitWindow(); err != nil {
		return err
	}
	if err := s.prepayAppend(); err != nil {
		return err
	}
	if err := s.reserveInputBuffer(); err != nil {
		return err
	}
	if err := s.updateReadDeadline(); err != nil {
		return err
	}
	defer s.shrinkInputReservation()
	if err := s.dec.Fill(); err != nil {
		return err
	}
	// If more requests are already arriving, read them too, so that their records are appended together.
	s.continueBurst()
	return nil
}

// reserveInputBuffer reserves memory if the next read will resize the decoder's buffer. Resizing briefly needs both the
// old and the new buffer.
func (s *session) reserveInputBuffer() error {
	oldSize, newSize := s.dec.Memory()
	missingBytes := oldSize + newSize - s.reservedInputBytes
	if newSize == oldSize || missingBytes <= 0 {
		return nil
	}
	if err := s.Meter.Acquire(missingBytes); err != nil {
		return err
	}
	s.reservedInputBytes = oldSize + newSize
	return nil
}

// updateReadDeadline sets a read deadline in the middle of a frame, and clears it between frames, so that idle clients
// stay connected.
func (s *session) updateReadDeadline() error {
	hadDeadline := s.midFrame
	s.midFrame = s.dec.Buffered() > 0
	switch {
	case s.midFrame:
		return s.SetReadDeadline(time.Now().Add(s.Limits().Timeouts.Frame))
	case hadDeadline:
		return s.SetReadDeadline(time.Time{})
	}
	return nil
}

// continueBurst reads more input into a larger buffer, if a burst of requests is arriving and reading would not block.
// Otherwise the first few records of each burst would be appended and acknowledged separately, which costs a quarter
// more processor time for a pipelining client.
func (s *session) continueBurst() {
	// With TLS, the read could block, because the pending input may be only part of a TLS record.
	if !s.dec.AtBurst() || s.Unauthenticated() || s.Encrypted() || !s.HasInput() {
		return
	}
	if _, next := s.dec.Memory(); s.Meter.Account.TryTakeSpare(int64(next)) {
		s.reservedInputBytes += next
		_ = s.dec.Fill() // the session meets the error again when it has served the requests that it has
	}
}

// releaseInput sends the responses, and frees the frames that the session has handled. It invalidates their payloads.
func (s *session) releaseInput() error {
	err := s.Pause()
	s.dec.Release()
	s.shrinkInputReservation()
	return err
}

// shrinkInputReservation shrinks the memory reservation for input to the current size of the decoder's buffer.
func (s *session) shrinkInputReservation() {
	if now, _ := s.dec.Memory(); now < s.reservedInputBytes {
		s.Meter.Account.GiveBack(int64(s.reservedInputBytes - now))
		s.reservedInputBytes = now
	}
}

// awaitResponses submits the buffered records, and waits until the responses to all appends are written.
func (s *session) awaitResponses() error {
	s.submitRecords(noMoreInput)
	return s.AwaitResponses()
}

// handle serves one request. The response is in s.Out, or follows when its append completes. An error ends the session.
func (s *session) handle(f wire.Frame) error {
	r := &requests[f.Type]
	// s.records buffers consecutive requests that each append one record. Only the first of them goes through the
	// checks below, which cost more than the record itself.
	if s.records.Len() > 0 && isSingleRecordAppend(f.Type) && !s.Unauthenticated() {
		return s.finishRequest(r.serve(s, f.Payload))
	}
	// Keep the order: the records of earlier requests may still be buffered.
	if r.when != atOnce {
		s.submitRecords(noMoreInput)
	} else if !isSingleRecordAppend(f.Type) {
		s.submitRecords(moreInputFollows)
	}
	s.Meter.Timer.Start()
	s.Meter.Timer.SetType(protocolName, requestNames[f.Type])
	// Appends start at once. Any other request waits until the earlier appends have completed.
	if r.when != atOnce {
		if err := s.AwaitResponses(); err != nil { // so that the responses are in order, and reads see earlier appends
			return err
		}
	}
	if s.records.Len() == 0 {
		// Let other connections run if it is their turn, and load the client's current permissions.
		s.Meter.StartRequest()
		s.caller = s.access(&s.Identity, s.Meter)
	}
	// A client that sends too many requests without authenticating is disconnected.
	if err := s.CountRequest(); err != nil {
		return &finalRefusal{err}
	}
	defer s.Meter.FreeRequest()
	return s.finishRequest(s.dispatch(r, f))
}

// isSingleRecordAppend reports whether t is a request to append a single record.
func isSingleRecordAppend(t wire.Type) bool {
	return t == wire.TypeAppendRequest || t == wire.TypePartitionAppendRequest
}

// finishRequest queues an error response if a request has failed with err, and flushes a full output buffer. It returns
// an error only if the session must end.
func (s *session) finishRequest(err error) error {
	switch {
	case s.records.Len() > 0: // buffered records share a timer, which runs until their responses
	case s.dec.Buffered() > 0:
		s.Meter.Timer.FinishAndStart()
	default:
		s.Meter.Timer.Finish()
	}
	if err == nil {
		return s.FlushIfFull()
	}
	// A finalRefusal closes the connection. Any other error is sent after the responses to earlier appends.
	if errors.As(err, new(*finalRefusal)) || s.awaitResponses() != nil {
		return err
	}
	s.Meter.PrepaidBytes = 0 // a failed append must not pay for a later one
	if errors.Is(s.caller.Err, auth.ErrAuthExpired) {
		// The client may have sent the request in time, and it can retry with a new token.
		err = errcode.New(errcode.Overloaded, "%v", err)
	} else if errors.Is(s.caller.Err, errcode.Unauthenticated) {
		// The client is not, or no longer, authenticated, so the limits for unauthenticated connections apply.
		s.Restrict()
	}
	s.Out = appendRefusal(s.Out, toWireError(err, s.External()), s.saidHello)
	return s.FlushIfFull()
}

// dispatch checks a request's preconditions, such as authentication and leadership, and calls its handler.
func (s *session) dispatch(r *request, f wire.Frame) error {
	switch {
	case r.serve == nil:
		return &wire.Error{
			Code:    wire.CodeInvalidMessage,
			Message: fmt.Sprintf("%s is not a request that this server supports", f.Type),
		}
	case r.when != beforeAuth && errors.Is(s.caller.Err, auth.ErrReconnect):
		// The client's certificate must be checked in a new TLS handshake, so close the connection.
		return &finalRefusal{s.caller.Err}
	case r.when != beforeAuth && errors.Is(s.caller.Err, errcode.Unauthenticated):
		return s.caller.Err
	case r.when == atOnce:
		// Appends reserve their own memory, and the replication layer checks the leadership.
		return r.serve(s, f.Payload)
	}
	var err error
	switch r.when {
	case onMember:
		err = s.caller.CheckMember()
	case onLeader:
		err = s.caller.CheckLeader()
	}
	if err != nil {
		return err
	}
	// Reserve memory for the parsed request.
	if err := s.Meter.Take(parsedFactor * len(f.Payload)); err != nil {
		return err
	}
	s.TakeBuffer()
	return r.serve(s, f.Payload)
}

// end finishes a session that err has ended. It sends a last error response if the client needs one, and gives the
// client time to read its responses.
func (s *session) end(err error) {
	_ = s.awaitResponses() // after an error, nothing more is written
	invalidFrame := errors.As(err, new(*wire.FrameError))
	if invalidFrame { // the client may speak another protocol, and not understand the response
		s.Warn("closing a connection whose request is invalid or too large", "err", err)
	}
	if invalidFrame && s.Unauthenticated() {
		err = auth.ErrNoAuth // the frame may be too large only for an unauthenticated client
	}
	switch {
	case invalidFrame, errors.As(err, new(*finalRefusal)), errors.Is(err, limit.ErrExhausted):
		closing := fmt.Errorf("%w; closing the connection", err)
		s.Out = appendRefusal(s.Out, toWireError(closing, s.External()), s.saidHello)
		s.Linger()
	case s.Stopped(err):
		if caller := s.access(nil, s.Meter); !caller.Alone() {
			// If the client is just sending a request, this is the response to it. An idle client gets it, too, and
			// connects to another node.
			stopping := &wire.Error{
				Code:    wire.CodeOverloaded,
				Message: "this node is shutting down: retry on another node",
			}
			s.Out = appendRefusal(s.Out, stopping, s.saidHello)
		}
		s.Linger()
	default:
		s.LogDisconnect(err)
	}
}
