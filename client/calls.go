package client

import "github.com/zue-log/zue/net/wire"

// request describes a request to a server: how to encode it, and which response to expect. Retries reuse it.
type request struct {
	errorContext           // describes the request in error messages
	responseType wire.Type // the type of a successful response
	size         int       // length of the encoded frame, which counts towards Options.MaxInFlightBytes
	encode       func(dst []byte) ([]byte, error)

	atMostOnce     bool // the request must not be retried if it may have been processed
	maybeProcessed bool // a failed attempt may have been processed; set by doRequest
}

// message is a request of package wire other than an append.
type message interface{ AppendTo([]byte) []byte }

// newRequest encodes m immediately and returns a request that expects a response of type want. Appends do not use it:
// they are encoded directly into the connection's buffer, which saves a copy of their records.
func newRequest(s errorContext, m message, want wire.Type) *request {
	frame := m.AppendTo(make([]byte, 0, 64)) // enough for most messages
	encode := func(dst []byte) ([]byte, error) { return append(dst, frame...), nil }
	return &request{errorContext: s, responseType: want, size: len(frame), encode: encode}
}

// waiter receives the outcome of one request. The connection's receiver goroutine calls either onResponse or onError,
// once. If onResponse returns an error, onError is called as well.
type waiter interface {
	// onResponse handles the payload, which is only valid during the call. It returns an error for an invalid payload.
	onResponse(payload []byte) error
	onError(err error)
}

// parsingWaiter handles the response to a request by decoding it with parse and passing the result to done.
type parsingWaiter[T any] struct {
	parse func(payload []byte) (T, error)
	done  func(T, error)
}

func (w *parsingWaiter[T]) onResponse(payload []byte) error {
	v, err := w.parse(payload)
	if err == nil {
		w.done(v, nil)
	}
	return err
}

func (w *parsingWaiter[T]) onError(err error) {
	var none T
	w.done(none, err)
}

// call is a request that has been queued on a connection and is waiting for its response.
type call struct {
	errorContext           // describes the request in error messages
	responseType wire.Type // the type of a successful response
	size         int       // length of the encoded request
	streamEnd    uint64    // position after the request's last byte in the connection's outgoing byte stream
	waiter       waiter
}
