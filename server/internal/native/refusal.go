package native

import (
	"errors"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/internal/errcode"
)

// toWireError converts the error of a failed request to its form in Zue's protocol, or returns nil for nil. If external
// is set, the client uses the external listener, so a redirect names the leader's external address.
func toWireError(err error, external bool) *wire.Error {
	if err == nil {
		return nil
	}
	if own, ok := errors.AsType[*wire.Error](err); ok {
		return own
	}
	f := errcode.Of(err)
	code := f.Kind.Code()
	// CodeIOError is the default for unclassified errors. Replace it if the request could not be parsed.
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

// appendRefusal appends the encoding of e to out. A client that has sent a hello request gets a [wire.Refusal]; other
// clients understand only the original error response.
func appendRefusal(out []byte, e *wire.Error, saidHello bool) []byte {
	if saidHello {
		return wire.Refusal(*e).AppendTo(out)
	}
	return e.AppendTo(out)
}
