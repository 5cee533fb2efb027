package client

import "github.com/zue-log/zue/net/wire"

// request is a request, and the type of its response.
type request struct {
	subject
	want   wire.Type // the type of a successful response
	size   int       // of the frame, for MaxInFlightBytes
	encode func(dst []byte) ([]byte, error)

	once     bool // it must not be sent again if it may have been processed
	repeated bool // set by do if a failed attempt may have been processed
}

// message is a request of package wire other than an append.
type message interface{ AppendTo([]byte) []byte }

// newRequest encodes a message. Appends are encoded only when they are submitted, which saves a copy of their records.
func newRequest(s subject, m message, want wire.Type) *request {
	frame := m.AppendTo(make([]byte, 0, 64)) // enough for most messages
	encode := func(dst []byte) ([]byte, error) { return append(dst, frame...), nil }
	return &request{subject: s, want: want, size: len(frame), encode: encode}
}

// waiter gets the response to a request. The receiver's goroutine calls either answered or failed, once. If answered
// returns an error, it also calls failed.
type waiter interface {
	// answered gets the payload, which is valid until it returns. It returns an error if the payload is invalid.
	answered(payload []byte) error
	failed(err error)
}

// waiting is a waiter that parses the response and calls done.
type waiting[T any] struct {
	parse func(payload []byte) (T, error)
	done  func(T, error)
}

func (w *waiting[T]) answered(payload []byte) error {
	v, err := w.parse(payload)
	if err == nil {
		w.done(v, nil)
	}
	return err
}

func (w *waiting[T]) failed(err error) {
	var none T
	w.done(none, err)
}

// call is a request that waits for its response.
type call struct {
	subject
	want   wire.Type
	size   int    // of the request
	end    uint64 // position of the end of the request in all bytes sent on the connection
	waiter waiter
}
