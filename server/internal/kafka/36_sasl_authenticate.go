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

// SASLAuthenticate carries a message of a login. Right: none.
//
//   - After a failed login, the connection ends.
//   - If the server is overloaded, it ends without an answer: clients retry after a lost connection, but not after a failed login.
func init() {
	register(requestType{key: kmsg.SASLAuthenticate, min: 0, max: 2, answer: saslAuthenticate, beforeAuth: true, layout: []field{blob}})
}

func saslAuthenticate(s *session, r kmsg.Request) error {
	a := r.ResponseKind().(*kmsg.SASLAuthenticateResponse)
	if !s.sasl.begun && s.caller.Err != nil {
		return &violation{s.caller.Err}
	}
	if !s.sasl.begun || s.sasl.done {
		a.ErrorCode, a.ErrorMessage = codeAndText(kerr.IllegalSaslState)
		s.respond(a)
		return nil
	}
	answer, err := s.saslStep(string(r.(*kmsg.SASLAuthenticateRequest).SASLAuthBytes))
	if errors.Is(err, errcode.Overloaded) {
		return err
	}
	a.SASLAuthBytes = []byte(answer)
	a.ErrorCode, a.ErrorMessage = codeAndTextOrEmpty(err)
	s.respond(a)
	return errors.Join(err, s.Flush())
}

// saslBare answers a message without a header.
func (s *session) saslBare() error {
	answer, err := s.saslStep(string(s.frame))
	if err == nil {
		s.Out = append(binary.BigEndian.AppendUint32(s.Out, uint32(len(answer))), answer...)
	}
	return err
}

// saslStep returns the answer to the next message of a login.
func (s *session) saslStep(message string) (answer string, err error) {
	more := false
	switch fields := strings.SplitN(message, "\x00", 3); {
	case len(message) > conn.MaxUnauthenticatedFrame:
		err = conn.ErrAuth
	case s.sasl.scram != 0:
		answer, more, err = s.AuthSCRAM(s.sasl.scram, message)
	case len(fields) == 3 && (fields[0] == "" || fields[0] == fields[1]):
		err = s.AuthPlain(fields[1], fields[2])
	default:
		err = conn.ErrAuth
	}
	if !more {
		s.sasl.done, s.sasl.bare = true, false
	}
	return answer, err
}
