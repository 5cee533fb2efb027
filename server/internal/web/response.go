package web

import (
	"cmp"
	"net/http"
	"slices"
	"strconv"
	"sync"
	"time"

	"github.com/zue-log/zue/server/internal/conn"
)

// chunkBytes is the length at which a response sends its body so far.
const chunkBytes = 32 << 10

// commonHeaders keep other web pages from using an answer, and the console from running anything but its own files.
const commonHeaders = "Content-Security-Policy: default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src data:; " +
	"frame-ancestors 'none'; form-action 'none'; base-uri 'none'\r\n" +
	"X-Content-Type-Options: nosniff\r\nCross-Origin-Resource-Policy: same-origin\r\nReferrer-Policy: same-origin\r\nCache-Control: no-store\r\n"

// response is the answer to a request. A short one is sent in one piece, with its length. A long one, and one that waits, is sent in
// chunks. It implements [http.ResponseWriter]. Its writes never fail: the connection keeps the error.
type response struct {
	conn   *conn.Conn
	header http.Header
	status int
	// body has the bytes that are not sent yet. Get it with buffer.
	body   []byte
	pooled *[]byte // owns body, unless it is nil

	headOnly bool // the method is HEAD
	old      bool // the client speaks HTTP/1.0, which has no chunks
	unread   bool // the request's body was not read, so the next request cannot be found
	last     bool // the connection ends after this answer
	begun    bool // the head was sent
}

var bodies = sync.Pool{New: func() any { return new([]byte) }}

// begin starts the answer to a request, which is nil if it could not be read.
func (w *response) begin(r *http.Request) {
	clear(w.header)
	*w = response{conn: w.conn, header: w.header, last: true}
	if r != nil {
		w.headOnly, w.old, w.unread, w.last = r.Method == http.MethodHead, r.ProtoMinor == 0, r.ContentLength != 0, r.Close
	}
}

// Header implements http.ResponseWriter.
func (w *response) Header() http.Header { return w.header }

// WriteHeader implements http.ResponseWriter.
func (w *response) WriteHeader(status int) { w.status = cmp.Or(w.status, status) }

// Write implements http.ResponseWriter.
func (w *response) Write(b []byte) (int, error) {
	for piece := range slices.Chunk(b, chunkBytes) {
		w.body, _ = w.spill(append(w.buffer(), piece...))
	}
	return len(b), nil
}

// buffer returns the unsent part of the body, to which the caller may append.
func (w *response) buffer() []byte {
	if w.pooled == nil {
		w.pooled = bodies.Get().(*[]byte)
		w.body = (*w.pooled)[:0]
	}
	return w.body
}

// spill takes the result of appending to buffer, sends it if it is long, and returns the buffer.
func (w *response) spill(body []byte) (rest []byte, failed bool) {
	w.body = body
	if len(body) < chunkBytes {
		return body, false
	}
	failed = w.pause() != nil
	w.conn.Meter.Yield() // writes to a fast client never block
	return w.buffer(), failed
}

// pause sends the body so far, and frees all buffers. The connection pays for the bytes that a slow client has not read.
func (w *response) pause() error {
	if len(w.body) > 0 {
		if !w.begun {
			w.last = w.last || w.old
			w.appendHead(-1)
		}
		w.appendChunk()
	}
	w.release()
	return cmp.Or(w.conn.Pause(), w.conn.WriteError())
}

// end sends the rest of the answer.
func (w *response) end() error {
	w.conn.TakeBuffer()
	if w.begun {
		w.appendChunk()
		if !w.old && !w.headOnly {
			w.conn.Out = append(w.conn.Out, "0\r\n\r\n"...)
		}
	} else {
		w.appendHead(len(w.body))
		if !w.headOnly {
			w.conn.Out = append(w.conn.Out, w.body...)
		}
	}
	w.release()
	return w.pause()
}

func (w *response) release() {
	if w.pooled != nil {
		*w.pooled = w.body
		bodies.Put(w.pooled)
	}
	w.body, w.pooled = nil, nil
}

// appendHead appends the status and the headers to the connection's output. length is that of the body, or -1 if it is unknown.
func (w *response) appendHead(length int) {
	w.conn.TakeBuffer()
	w.WriteHeader(http.StatusOK)
	w.begun, w.last = true, w.last || w.unread
	out := strconv.AppendInt(append(w.conn.Out, "HTTP/1.1 "...), int64(w.status), 10)
	out = append(append(append(out, ' '), http.StatusText(w.status)...), "\r\nDate: "...)
	out = append(append(time.Now().UTC().AppendFormat(out, http.TimeFormat), "\r\n"...), commonHeaders...)
	delete(w.header, "Content-Length")
	for name, values := range w.header {
		for _, value := range values {
			out = append(append(append(append(out, name...), ": "...), value...), "\r\n"...)
		}
	}
	switch {
	case length >= 0 && w.status != http.StatusNoContent:
		out = append(strconv.AppendInt(append(out, "Content-Length: "...), int64(length), 10), "\r\n"...)
	case length < 0 && !w.old:
		out = append(out, "Transfer-Encoding: chunked\r\n"...)
	}
	if w.last {
		out = append(out, "Connection: close\r\n"...)
	} else if w.old {
		out = append(out, "Connection: keep-alive\r\n"...)
	}
	w.conn.Out = append(out, "\r\n"...)
}

// appendChunk appends the body so far to the connection's output.
func (w *response) appendChunk() {
	w.conn.TakeBuffer()
	switch out := w.conn.Out; {
	case w.headOnly || len(w.body) == 0:
	case w.old:
		w.conn.Out = append(out, w.body...)
	default:
		out = append(strconv.AppendInt(out, int64(len(w.body)), 16), "\r\n"...)
		w.conn.Out = append(append(out, w.body...), "\r\n"...)
	}
}
