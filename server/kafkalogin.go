package server

import (
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/wire"
)

// The mechanisms of SASL.
const (
	saslSCRAM = "SCRAM-SHA-256"
	saslPlain = "PLAIN"
)

// saslLogin is the state of a Kafka client's login. The zero value means that none is under way.
type saslLogin struct {
	mechanism string
	bare      bool // after version 0 of the handshake, the messages have only a length, and no header
}

// authorize sets the user for a request. As with Kafka, the connection ends if the client must log in first.
func (k *kafkaSession) authorize(key kmsg.Key) (err error) {
	if key == kmsg.ApiVersions || key == kmsg.SASLHandshake || key == kmsg.SASLAuthenticate {
		return nil
	}
	if k.caller, k.users, err = k.user(); err != nil {
		return &kafkaFault{fmt.Errorf("%s: %w", key.Name(), err)}
	}
	return nil
}

// partition returns the number in the log of a topic's partition, if the client has a right on the topic.
func (k *kafkaSession) partition(right wire.Right, topic string, partition int32) (uint32, error) {
	if err := k.caller.Check(right, topic); err != nil {
		return 0, err
	}
	return k.server.partition(topic, partition)
}

// leading returns the groups if this node leads, and the client has a right on a group.
func (k *kafkaSession) leading(right wire.Right, group string) (*leading, error) {
	if !k.users.MayUseGroup(k.caller, right, group) {
		return nil, kerr.GroupAuthorizationFailed
	}
	return k.server.leading()
}

func (k *kafkaSession) saslHandshake(r *kmsg.SASLHandshakeRequest, a *kmsg.SASLHandshakeResponse) {
	if a.SupportedMechanisms = []string{saslSCRAM}; k.encrypted() {
		a.SupportedMechanisms = append(a.SupportedMechanisms, saslPlain)
	}
	if !slices.Contains(a.SupportedMechanisms, r.Mechanism) {
		a.ErrorCode = kerr.UnsupportedSaslMechanism.Code
		return
	}
	k.sasl, k.pendingLogin = saslLogin{r.Mechanism, r.Version == 0}, nil
}

func (k *kafkaSession) saslAuthenticate(correlation int32, r *kmsg.SASLAuthenticateRequest) error {
	answer, err := k.saslStep(string(r.SASLAuthBytes))
	if e := (*wire.Error)(nil); errors.As(err, &e) && e.Code == wire.CodeOverloaded {
		return err // clients retry after a lost connection, but not after a failed login
	}
	a := r.ResponseKind().(*kmsg.SASLAuthenticateResponse)
	a.SASLAuthBytes = []byte(answer)
	a.ErrorCode, a.ErrorMessage = k.server.kafkaError(err)
	k.respond(correlation, a)
	return errors.Join(err, k.flush())
}

// saslBare answers a message without a header.
func (k *kafkaSession) saslBare() error {
	answer, err := k.saslStep(string(k.frame))
	if err == nil {
		k.out = append(binary.BigEndian.AppendUint32(k.out, uint32(len(answer))), answer...)
	}
	return err
}

// saslStep returns the answer to the next message of a login.
func (k *kafkaSession) saslStep(message string) (answer string, err error) {
	switch fields := strings.SplitN(message, "\x00", 3); {
	case k.sasl.mechanism == "":
		err = kerr.IllegalSaslState
	case len(message) > guestFrame:
		err = errLogin
	case k.sasl.mechanism == saslSCRAM:
		answer, err = k.loginSCRAM(message)
	case len(fields) == 3 && (fields[0] == "" || fields[0] == fields[1]):
		err = k.loginPlain(fields[1], fields[2])
	default:
		err = errLogin
	}
	if k.pendingLogin == nil {
		k.sasl = saslLogin{}
	}
	return answer, err
}
