package kafka

import (
	"slices"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"
)

// SASLHandshake chooses the mechanism of a login. Right: none.
//
//   - PLAIN needs TLS.
//   - After version 0, the messages of the login have only a length, and no header.
func init() {
	register(api{key: kmsg.SASLHandshake, min: 0, max: 1, answer: reply(saslHandshake), beforeLogin: true, layout: []field{text}})
}

// The mechanisms of SASL.
const (
	saslSCRAM = "SCRAM-SHA-256"
	saslPlain = "PLAIN"
)

// saslLogin is the state of a login. The zero value means that none is under way.
type saslLogin struct {
	mechanism string
	bare      bool // its messages have no header
}

func saslHandshake(s *session, r *kmsg.SASLHandshakeRequest, a *kmsg.SASLHandshakeResponse) error {
	a.SupportedMechanisms = []string{saslSCRAM}
	if s.Encrypted() {
		a.SupportedMechanisms = append(a.SupportedMechanisms, saslPlain)
	}
	if !slices.Contains(a.SupportedMechanisms, r.Mechanism) {
		a.ErrorCode = kerr.UnsupportedSaslMechanism.Code
		return nil
	}
	s.AbandonLogin()
	s.sasl = saslLogin{r.Mechanism, r.Version == 0}
	return nil
}
