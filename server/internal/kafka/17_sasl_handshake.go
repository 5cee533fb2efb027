package kafka

import (
	"slices"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/scram"
)

// SASLHandshake chooses the mechanism of a login. Right: none.
//
//   - PLAIN needs TLS.
//   - A connection logs in once. The login replaces that by a certificate.
//   - After version 0, the messages of the login have only a length, and no header.
func init() {
	register(requestType{key: kmsg.SASLHandshake, min: 0, max: 1, answer: reply(saslHandshake), beforeAuth: true, layout: []field{text}})
}

// saslPlain is the mechanism that sends the password.
const saslPlain = "PLAIN"

// saslAuth is the state of the login with SASL. The zero value means that none has begun.
type saslAuth struct {
	begun, done bool
	scram       scram.Mechanism // 0: PLAIN
	bare        bool            // the next message has no header
}

func saslHandshake(s *session, r *kmsg.SASLHandshakeRequest, a *kmsg.SASLHandshakeResponse) error {
	if s.sasl.begun {
		a.ErrorCode = kerr.IllegalSaslState.Code
		return nil
	}
	login := saslAuth{begun: true, bare: r.Version == 0}
	if s.Encrypted() {
		a.SupportedMechanisms = []string{saslPlain}
	}
	for _, m := range scram.Mechanisms {
		a.SupportedMechanisms = append(a.SupportedMechanisms, m.String())
		if r.Mechanism == m.String() {
			login.scram = m
		}
	}
	if !slices.Contains(a.SupportedMechanisms, r.Mechanism) {
		a.ErrorCode = kerr.UnsupportedSaslMechanism.Code
		return nil
	}
	s.sasl = login
	return nil
}
