package kafka

import (
	"slices"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/scram"
	"github.com/zue-log/zue/server/internal/conn"
)

// SASLHandshake chooses the authentication mechanism. Required permission: none.
//
//   - PLAIN needs TLS. OAUTHBEARER needs single sign-on, and TLS or loopback.
//   - A connection can authenticate with SASL only once, except to renew a token that expires (KIP-368).
//   - The SASL identity replaces that of a client certificate.
//   - After a handshake of version 0, the SASL messages have only a length prefix and no request header.
func init() {
	register(requestType{
		key: kmsg.SASLHandshake, minVersion: 0, maxVersion: 1,
		handle:     reply(saslHandshake),
		beforeAuth: true,
		// The wire format, used to estimate a request's memory before decoding it.
		layout: []field{text},
	})
}

// saslPlain is the mechanism that sends the password.
const saslPlain = "PLAIN"

// saslBearer is the mechanism that sends a token.
const saslBearer = "OAUTHBEARER"

// saslAuth is the state of a connection's SASL exchange. The zero value means that none has begun.
type saslAuth struct {
	begun      bool            // SASLHandshake has succeeded
	done       bool            // the exchange has ended, in success or failure
	scram      scram.Mechanism // the chosen SCRAM mechanism, or 0
	bearer     bool            // the chosen mechanism is OAUTHBEARER
	headerless bool            // SASL messages arrive without a request header, as after version 0 of SASLHandshake
}

// saslHandshake handles SASLHandshake. It lists the supported mechanisms, and remembers the one that the client chose.
func saslHandshake(s *session, r *kmsg.SASLHandshakeRequest, resp *kmsg.SASLHandshakeResponse) error {
	bearer := r.Mechanism == saslBearer
	renews := bearer && s.sasl.done && !s.Identity.Expires.IsZero()
	if s.sasl.begun && !renews {
		resp.ErrorCode = kerr.IllegalSaslState.Code
		return nil
	}
	// After version 0, the client sends its SASL messages without a request header.
	exchange := saslAuth{begun: true, bearer: bearer, headerless: r.Version == 0}
	// PLAIN reveals the password, so it is offered only with TLS.
	if s.Encrypted() {
		resp.SupportedMechanisms = []string{saslPlain}
	}
	for _, m := range scram.Mechanisms {
		resp.SupportedMechanisms = append(resp.SupportedMechanisms, m.String())
		if r.Mechanism == m.String() {
			exchange.scram = m
		}
	}
	if s.options.SSO && conn.Confidential(s.Conn) {
		resp.SupportedMechanisms = append(resp.SupportedMechanisms, saslBearer)
	}
	if !slices.Contains(resp.SupportedMechanisms, r.Mechanism) {
		resp.ErrorCode = kerr.UnsupportedSaslMechanism.Code
		return nil
	}
	s.sasl = exchange
	return nil
}
