package kafka

import (
	"encoding/binary"
	"errors"
	"strings"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/conn"
	"github.com/zue-log/zue/server/internal/errcode"
)

// SASLAuthenticate carries one message of a SASL exchange. Required permission: none.
//
//   - If authentication fails, the connection is closed.
//   - An overloaded server closes the connection without a response, because clients retry after a lost connection, but
//     not after an authentication error.
func init() {
	register(requestType{
		key: kmsg.SASLAuthenticate, minVersion: 0, maxVersion: 2,
		handle:     saslAuthenticate,
		beforeAuth: true,
		// The wire format, used to estimate a request's memory before decoding it.
		layout: []field{blob},
	})
}

// saslAuthenticate handles one SASLAuthenticate request. If authentication fails, it sends the response and then
// returns the error, which closes the connection.
func saslAuthenticate(s *session, r kmsg.Request) error {
	resp := r.ResponseKind().(*kmsg.SASLAuthenticateResponse)
	// Disconnect an unauthenticated client that has skipped SASLHandshake.
	if !s.sasl.begun && s.caller.Err != nil {
		return &violation{s.caller.Err}
	}
	if !s.sasl.begun || s.sasl.done {
		resp.ErrorCode, resp.ErrorMessage = codeAndMessage(kerr.IllegalSaslState)
		s.respond(resp)
		return nil
	}
	response, err := s.saslStep(string(r.(*kmsg.SASLAuthenticateRequest).SASLAuthBytes))
	if errors.Is(err, errcode.Overloaded) {
		// Send no response, because clients retry after a lost connection but not after an authentication error.
		return err
	}
	resp.SASLAuthBytes = []byte(response)
	resp.SessionLifetimeMillis = s.Identity.LifetimeMillis()
	resp.ErrorCode, resp.ErrorMessage = codeAndMessageOrEmpty(err)
	s.respond(resp)
	return errors.Join(err, s.Flush())
}

// handleHeaderlessSASL handles a SASL message without a request header, as clients send them after version 0 of
// SASLHandshake.
func (s *session) handleHeaderlessSASL() error {
	response, err := s.saslStep(string(s.frame))
	if err == nil {
		s.Out = append(binary.BigEndian.AppendUint32(s.Out, uint32(len(response))), response...)
	}
	return err
}

// saslStep processes the client's next SASL message, and returns the server's response.
func (s *session) saslStep(message string) (response string, err error) {
	more := false
	switch {
	case s.sasl.bearer && len(message) <= conn.MaxAuthFrame(s.Conn):
		err = s.AuthToken(bearerToken(message))
	case len(message) > conn.MaxUnauthenticatedFrame:
		err = conn.ErrAuth
	case s.sasl.scram != 0:
		response, more, err = s.AuthSCRAM(s.sasl.scram, message)
	default:
		err = authenticatePlain(s.Conn, message)
	}
	if !more {
		s.sasl.done, s.sasl.headerless = true, false
	}
	return response, err
}

// authenticatePlain verifies a SASL PLAIN message (RFC 4616). Acting as another user is not allowed.
func authenticatePlain(c *conn.Conn, message string) error {
	fields := strings.SplitN(message, "\x00", 3)
	if len(fields) != 3 {
		return conn.ErrAuth
	}
	actAs, user, password := fields[0], fields[1], fields[2]
	if actAs != "" && actAs != user {
		return conn.ErrAuth
	}
	return c.AuthPlain(user, password)
}

// bearerToken returns the token in a SASL OAUTHBEARER message (RFC 7628), or "". Only the token determines the user, so
// the authorization identity and the extensions are ignored.
func bearerToken(message string) string {
	for field := range strings.SplitSeq(message, "\x01") {
		if scheme, token, _ := strings.Cut(field, " "); strings.EqualFold(scheme, "auth=Bearer") {
			return strings.TrimSpace(token)
		}
	}
	return ""
}
