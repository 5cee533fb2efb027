package native

import (
	"errors"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/internal/errcode"
)

// refusal returns the answer to a request that has failed with a fault, or with an error of package wire. For nil, it returns nil.
// external says that the client has come through the external listener.
func refusal(err error, external bool) *wire.Error {
	if err == nil {
		return nil
	}
	if own, ok := errors.AsType[*wire.Error](err); ok {
		return own
	}
	f := errcode.Of(err)
	code := f.Kind.Code()
	switch {
	case code != wire.CodeIOError:
	case errors.As(err, new(*wire.MalformedError)), errors.As(err, new(*wire.FrameError)):
		code = wire.CodeInvalidMessage
	case errors.As(err, new(*wire.RecordSizeError)):
		code = wire.CodeSerialization
	}
	e := &wire.Error{Code: code, Message: f.Message, Leader: f.Leader}
	if external {
		e.Leader = f.ExternalLeader
	}
	switch {
	case e.Leader != "":
		e.Message += " at " + e.Leader
	case f.Leader != "":
		e.Message += ", which has no external listener"
	}
	return e
}

// appendRefusal appends e as a refusal, or as an error response if the client has not sent a hello.
func appendRefusal(out []byte, e *wire.Error, saidHello bool) []byte {
	if saidHello {
		return wire.Refusal(*e).AppendTo(out)
	}
	return e.AppendTo(out)
}
