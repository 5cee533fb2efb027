package wire

import (
	"fmt"
	"io"

	"github.com/zue-log/zue/net/scram"
)

// Refusal parses the frame if it is one of the two error responses, [Error] or [Refusal], and returns the server's
// error. For other frames it returns nil. err is a [*MalformedError] if the payload is invalid.
func (f Frame) Refusal() (refusal *Error, err error) {
	switch f.Type {
	case TypeRefusal:
		m, err := Parse[Refusal](f.Payload)
		return (*Error)(&m), err
	case TypeError:
		return ParseError(f.Payload)
	}
	return nil, nil
}

// Exchange sends a request on a connection that has none in flight, and returns the payload of the response, which
// must have type want. The error is an [*Error] if the server has refused, a [*MalformedError] or [*FrameError] for an
// invalid response, or that of the connection.
func Exchange(conn io.ReadWriter, request []byte, want Type) ([]byte, error) {
	if _, err := conn.Write(request); err != nil {
		return nil, err
	}
	f, err := NewDecoder(conn, MaxFrame).Read()
	if err != nil || f.Type == want {
		return f.Payload, err
	}
	refusal, err := f.Refusal()
	if err != nil {
		return nil, err
	}
	if refusal != nil {
		return nil, refusal
	}
	return nil, &MalformedError{Type: f.Type, Reason: fmt.Sprintf("expected %s", want)}
}

// Authenticate runs SCRAM authentication on a connection that has no request in flight. The error comes from [Exchange]
// or [scram.Authenticate].
func Authenticate(conn io.ReadWriter, user, password string) error {
	return scram.Authenticate(user, password, func(message string) (string, error) {
		payload, err := Exchange(conn, AuthRequest{message}.AppendTo(nil), TypeAuthResponse)
		if err != nil {
			return "", err
		}
		m, err := Parse[AuthResponse](payload)
		return m.Message, err
	})
}
