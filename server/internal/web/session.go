package web

import (
	"bufio"
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"io"
	"net/http"
	"strings"
	"time"

	"github.com/zue-log/zue/internal/recordtext"
	"github.com/zue-log/zue/internal/usertext"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/conn"
	"github.com/zue-log/zue/server/internal/errcode"
)

const (
	// idleTimeout limits the wait for the next request. headTimeout limits the time from a request's first byte to the
	// end of its headers.
	idleTimeout = time.Minute
	headTimeout = 5 * time.Second
	// Sizes in bytes: a connection's input buffer, the limit for the request line and headers, and the limit for the
	// body.
	inputBytes   = 2 << 10
	maxHeadBytes = 16 << 10
	maxBodyBytes = 16 << 20
	// The memory reserved for the request line and headers is headFactor times their length, plus headerMemory bytes
	// per line.
	headFactor   = 3
	headerMemory = 100
	// The memory reserved for a body, its decoded form and its response is bodyFactor times the body's length, plus
	// elementMemory bytes per element of a JSON array or object. A JSON field inside a record's value costs only
	// nameMemory bytes.
	bodyFactor    = 5
	elementMemory = 400
	nameMemory    = 64
)

var (
	errLongHead = errcode.New(errcode.TooLarge, "the URL and the headers of a request can have at most %d bytes",
		maxHeadBytes)
	errLongBody = errcode.New(errcode.TooLarge, "the body of a request can have at most %d bytes", maxBodyBytes)
)

// session serves one HTTP connection, one request at a time.
type session struct {
	*conn.Conn
	server        *Server
	ctx           context.Context   // of all requests; see sessionOf
	in            *bufio.Reader     // buffers [session.Read]
	authorization [sha256.Size]byte // the hash of the Authorization header with which the connection last authenticated

	// The remaining fields are for the current request.
	phase        phase
	headDeadline time.Time
	head         []byte // the raw request line and headers; may include the beginning of the body
	request      *http.Request
	body         []byte
	caller       broker.Caller
	out          response
	failure      error // if set, an error response is sent instead of out, unless sending has begun
}

// phase says which part of an HTTP request is being read, and so which timeout applies.
type phase int

const (
	idle phase = iota
	inHead
	inBody
)

type sessionKey struct{}

// sessionOf returns the session of a request's context.
func sessionOf(ctx context.Context) *session { return ctx.Value(sessionKey{}).(*session) }

// serve handles the HTTP requests on c until either side closes the connection.
func (s *Server) serve(c *conn.Conn) {
	defer c.CloseAfterPanic()
	x := &session{Conn: c, server: s, out: response{conn: c, header: http.Header{}}}
	x.ctx = context.WithValue(c.Limits().Stopping, sessionKey{}, x)
	x.in = bufio.NewReaderSize(x, inputBytes)
	c.Meter.Timer.SetSender(c.Limits().Slow, sender{x})
	// Flush the partial response before any wait, so that streamed records reach the client at once.
	c.Meter.BeforeWait = x.out.flush
	// Keep a client that does not read from filling megabytes of the kernel's send buffer.
	c.LimitUnsent(2 * chunkBytes)
	for x.serveRequest() {
	}
	c.Close()
}

// serveRequest handles a request, and reports whether the connection stays open.
func (x *session) serveRequest() bool {
	x.phase = idle
	if _, err := x.in.Peek(1); err != nil {
		x.LogDisconnect(err)
		return false
	}
	x.Meter.StartRequest()
	x.failure = x.readHead()
	x.out.begin(x.request)
	if x.failure == nil {
		x.server.dispatch(x)
	}
	if x.failure != nil {
		x.writeErrorResponse(x.failure)
	}
	overConnectionLimit := x.BeyondLimit()
	stopping := x.Limits().Stopping.Err() != nil
	if x.Unauthenticated() || overConnectionLimit || stopping {
		x.out.closing = true
	}
	err := x.out.end()
	x.server.options.Metrics.countResponse(x.out.status)
	finishTimer(x)
	x.head, x.request, x.body, x.caller = nil, nil, nil, broker.Caller{}
	x.out.codec = nil
	// Release the memory reserved for the request, and for waiting for records.
	x.Meter.FreeRequest()
	x.Meter.HoldSession(0)
	if err != nil {
		x.LogDisconnect(err)
		return false
	}
	if x.out.closing {
		// Give the client time to read the response.
		x.Linger()
	}
	return !x.out.closing
}

// Read implements io.Reader on the connection. It sets the read deadline for the part of the request that is being
// read, and reserves memory for headers as they arrive.
func (x *session) Read(b []byte) (int, error) {
	deadline := x.headDeadline
	switch x.phase {
	case idle:
		deadline = time.Now().Add(idleTimeout)
	case inBody:
		deadline = time.Now().Add(x.Limits().Timeouts.Frame)
	}
	// A connection beyond --max-connections keeps the deadline with which it was accepted.
	if !x.BeyondLimit() {
		_ = x.SetReadDeadline(deadline) // if it fails, so does Read
	}
	n, err := x.Conn.Read(b)
	if x.phase == inHead && err == nil {
		err = x.recordHead(b[:n])
	}
	if err != nil {
		return 0, err
	}
	return n, nil
}

// recordHead adds newly received bytes of the request line and headers to x.head, after checking the size limit and
// reserving memory for parsing them.
func (x *session) recordHead(b []byte) error {
	b, _, _ = bytes.Cut(b, []byte("\r\n\r\n"))
	if len(x.head)+len(b) > maxHeadBytes {
		return errLongHead
	}
	if err := x.Meter.Take(headFactor*len(b) + headerMemory*bytes.Count(b, []byte("\n"))); err != nil {
		return err
	}
	x.head = append(x.head, b...)
	return nil
}

// readHead reads the line and the headers of a request, and sets x.request unless it fails.
func (x *session) readHead() error {
	x.phase = inHead
	x.headDeadline = time.Now().Add(headTimeout)
	buffered, _ := x.in.Peek(x.in.Buffered())
	if err := x.recordHead(buffered); err != nil {
		return err
	}
	r, err := http.ReadRequest(x.in)
	x.phase = inBody
	if err != nil {
		return requestReadError(err)
	}
	if r.ProtoMajor != 1 {
		return errcode.New(errcode.InvalidRequest, "%s: this server speaks HTTP/1.1", r.Proto)
	}
	if hasAmbiguousLength(r, x.head) {
		return errcode.New(errcode.InvalidRequest, "the headers are ambiguous about where the body ends")
	}
	*r = *r.WithContext(x.ctx) // in place, to avoid an allocation
	x.request = r
	x.SetSoftware(r.UserAgent())
	return nil
}

// hasAmbiguousLength reports whether a proxy could disagree with this server about where the request's body ends, which
// would allow request smuggling (RFC 9112, sections 5.1 and 6.1). It needs the raw headers in head, because net/http
// removes the ones that it ignores.
func hasAmbiguousLength(r *http.Request, head []byte) bool {
	for name := range r.Header {
		if strings.Contains(name, " ") {
			return true
		}
	}
	has := func(header string) bool {
		return bytes.Contains(recordtext.LowerASCII(nil, head), []byte("\n"+header+":"))
	}
	chunkedInHTTP10 := r.ProtoMinor == 0 && has("transfer-encoding")
	chunkedWithLength := len(r.TransferEncoding) > 0 && has("content-length")
	return chunkedInHTTP10 || chunkedWithLength
}

// requestReadError converts an error from reading a request to InvalidRequest, unless it already has an error code.
func requestReadError(err error) error {
	if f, ok := errors.AsType[*errcode.Error](err); ok {
		return f
	}
	return errcode.New(errcode.InvalidRequest, "read the request: %w", err)
}

// readBody reads the whole request body into x.body, and reserves memory for decoding it.
func (x *session) readBody() error {
	r := x.request
	if r.ContentLength == 0 {
		x.out.bodyUnread = false
		return nil
	}
	if r.ContentLength > maxBodyBytes {
		return errLongBody
	}
	if strings.EqualFold(r.Header.Get("Expect"), "100-continue") && r.ProtoMinor > 0 {
		x.Out = append(x.Out, "HTTP/1.1 100 Continue\r\n\r\n"...)
		if err := x.Flush(); err != nil {
			return requestReadError(err)
		}
	}
	if err := x.receiveBody(); err != nil {
		return err
	}
	x.out.bodyUnread = false
	// The body, its decoded form and the response need bodyFactor times the body's length. The body is reserved
	// already.
	received := len(x.body)
	if err := x.Meter.Take((bodyFactor - 1) * received); err != nil {
		return err
	}
	x.body = usertext.Decode(x.body) // a body in UTF-16 can grow
	return x.Meter.Take(bodyFactor*max(len(x.body)-received, 0) + structureMemory(x.body))
}

// receiveBody reads the request body into x.body. It doubles the buffer and its memory reservation as data arrives, so
// that a client cannot tie up memory just by announcing a large body.
func (x *session) receiveBody() error {
	r := x.request
	headMemory := x.Meter.Taken()
	// One spare byte lets the last read detect the end of the body, or that it is too long.
	maxSize := maxBodyBytes + 1
	if r.ContentLength > 0 {
		maxSize = int(r.ContentLength) + 1
	}
	for {
		if len(x.body) == cap(x.body) {
			size := min(max(2*len(x.body), inputBytes), maxSize)
			if err := x.Meter.Take(size); err != nil {
				return err
			}
			x.body = append(make([]byte, 0, size), x.body...)
			// Release the memory that was reserved for the old buffer.
			x.Meter.Keep(headMemory + size)
		}
		n, err := r.Body.Read(x.body[len(x.body):cap(x.body)])
		x.body = x.body[:len(x.body)+n]
		switch {
		case len(x.body) > maxBodyBytes:
			return errLongBody
		case err == io.EOF:
			return nil
		case err != nil:
			return requestReadError(err)
		}
	}
}
