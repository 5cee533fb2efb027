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

// chunkBytes is the number of buffered body bytes at which a response sends a chunk.
const chunkBytes = 32 << 10

// commonHeaders are the security headers of every response. They keep other sites from using a response, and the
// console from running anything but its own files. The last line is left open for response.providerOrigin.
const commonHeaders = "X-Content-Type-Options: nosniff\r\n" +
	"Cross-Origin-Resource-Policy: same-origin\r\n" +
	"Referrer-Policy: same-origin\r\n" +
	"Cache-Control: no-store\r\n" +
	"Content-Security-Policy: default-src 'none'; script-src 'self'; style-src 'self'; " +
	"img-src 'self'; frame-ancestors 'none'; form-action 'none'; base-uri 'none'; connect-src 'self' "

// response implements [http.ResponseWriter] on a client connection. A short response is sent at once, with a
// Content-Length. A long one, or one that waits for records, uses chunked encoding. Writes never return an error; the
// connection records it instead.
type response struct {
	conn   *conn.Conn
	header http.Header
	status int
	// providerOrigin, unless it is empty, is the identity provider to which the console may send requests.
	providerOrigin string
	// body holds the bytes that are not sent yet. Call buffer before appending to it.
	body   []byte
	pooled *[]byte // the pool's buffer that backs body, or nil if none is borrowed
	codec  *codec  // of the request, or nil

	headOnly   bool // the method is HEAD
	http10     bool // the client speaks HTTP/1.0, which has no chunks
	bodyUnread bool // the request's body was not read, so the next request cannot be found
	closing    bool // the connection ends after this response
	headSent   bool // the status line and headers were sent
}

// bodies pools the buffers of response bodies.
var bodies = sync.Pool{New: func() any { return new([]byte) }}

// begin resets w for the response to r. r is nil if the request could not be parsed.
func (w *response) begin(r *http.Request) {
	clear(w.header)
	*w = response{conn: w.conn, header: w.header, closing: true}
	if r != nil {
		w.headOnly = r.Method == http.MethodHead
		w.http10 = r.ProtoMinor == 0
		w.bodyUnread = r.ContentLength != 0
		w.closing = r.Close
	}
}

// Header implements http.ResponseWriter.
func (w *response) Header() http.Header { return w.header }

// WriteHeader implements http.ResponseWriter.
func (w *response) WriteHeader(status int) { w.status = cmp.Or(w.status, status) }

// Write implements http.ResponseWriter.
func (w *response) Write(b []byte) (int, error) {
	for chunk := range slices.Chunk(b, chunkBytes) {
		w.body, _ = w.flushIfFull(append(w.buffer(), chunk...))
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

// flushIfFull stores body, which the caller has built by appending to w.buffer(), and sends it if it has reached
// chunkBytes. It returns the buffer to continue appending to, and whether sending failed.
func (w *response) flushIfFull(body []byte) (rest []byte, failed bool) {
	w.body = body
	if len(body) < chunkBytes {
		return body, false
	}
	failed = w.flush() != nil
	w.conn.Meter.Yield() // writes to a fast client never block
	return w.buffer(), failed
}

// flush sends the buffered part of the body and releases all buffers, for example before a wait. Bytes that a slow
// client has not read yet count against the connection's memory limit.
func (w *response) flush() error {
	if w.codec != nil {
		w.codec.endSlice()
	}
	if len(w.body) > 0 {
		if !w.headSent {
			w.closing = w.closing || w.http10 // without chunks, only closing the connection can end the body
			w.appendHead(unknownLength)
		}
		w.appendChunk()
	}
	w.release()
	return cmp.Or(w.conn.Pause(), w.conn.WriteError())
}

// end sends the rest of the response.
func (w *response) end() error {
	w.conn.TakeBuffer()
	// If the headers were already sent, finish the chunked body. Otherwise send everything with a Content-Length.
	if w.headSent {
		w.appendChunk()
		if !w.http10 && !w.headOnly {
			w.conn.Out = append(w.conn.Out, "0\r\n\r\n"...)
		}
	} else {
		w.appendHead(len(w.body))
		if !w.headOnly {
			w.conn.Out = append(w.conn.Out, w.body...)
		}
	}
	w.release()
	return w.flush()
}

// release returns the body's buffer to the pool.
func (w *response) release() {
	if w.pooled != nil {
		*w.pooled = w.body
		bodies.Put(w.pooled)
	}
	w.body, w.pooled = nil, nil
}

// unknownLength stands for the length of a response body that is sent before it is complete.
const unknownLength = -1

// appendHead appends the status line and the headers to the connection's output. bodyLength may be unknownLength.
func (w *response) appendHead(bodyLength int) {
	w.conn.TakeBuffer()
	w.status = cmp.Or(w.status, http.StatusOK)
	w.headSent = true
	w.closing = w.closing || w.bodyUnread
	out := appendStrings(w.conn.Out, "HTTP/1.1 ")
	out = strconv.AppendInt(out, int64(w.status), 10)
	out = appendStrings(out, " ", http.StatusText(w.status), "\r\nDate: ")
	out = time.Now().UTC().AppendFormat(out, http.TimeFormat)
	out = appendStrings(out, "\r\n", commonHeaders, w.providerOrigin, "\r\n")
	delete(w.header, "Content-Length")
	for name, values := range w.header {
		for _, value := range values {
			out = appendStrings(out, name, ": ", value, "\r\n")
		}
	}
	switch {
	case bodyLength != unknownLength && w.status != http.StatusNoContent:
		out = append(strconv.AppendInt(append(out, "Content-Length: "...), int64(bodyLength), 10), "\r\n"...)
	case bodyLength == unknownLength && !w.http10:
		out = append(out, "Transfer-Encoding: chunked\r\n"...)
	}
	if w.closing {
		out = append(out, "Connection: close\r\n"...)
	} else if w.http10 {
		out = append(out, "Connection: keep-alive\r\n"...)
	}
	w.conn.Out = append(out, "\r\n"...)
}

// appendStrings appends each of texts to dst.
func appendStrings(dst []byte, texts ...string) []byte {
	for _, text := range texts {
		dst = append(dst, text...)
	}
	return dst
}

// appendChunk appends the buffered part of the body to the connection's output, in HTTP's chunked encoding. HTTP/1.0
// has no chunks, so such a client gets the plain bytes.
func (w *response) appendChunk() {
	w.conn.TakeBuffer()
	switch out := w.conn.Out; {
	case w.headOnly || len(w.body) == 0:
	case w.http10:
		w.conn.Out = append(out, w.body...)
	default:
		out = append(strconv.AppendInt(out, int64(len(w.body)), 16), "\r\n"...)
		w.conn.Out = append(append(out, w.body...), "\r\n"...)
	}
}
