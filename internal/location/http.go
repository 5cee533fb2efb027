package location

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"regexp"
	"sync"
	"time"
)

const (
	// silenceLimit ends a request for which the store accepts and sends nothing for this long.
	silenceLimit = 30 * time.Second
	// uploadChunkBytes is how much of an upload the store must accept within silenceLimit.
	uploadChunkBytes = 32 << 10
	// idleConnections is the size of the HTTP connection pool, enough for the parallel uploads of direct topics.
	idleConnections = 256
	// dialTimeout is as short as the limit for the upload of a bundle, because an attempt to connect keeps its file
	// descriptor even after its request was cancelled.
	dialTimeout = 10 * time.Second
	// errorPageBytes is how many bytes of a "200 OK" response are examined to detect that it is really an error page.
	errorPageBytes = 512
)

// errorPage matches the beginning of an error document, or of a proxy's web page.
var errorPage = regexp.MustCompile(`(?i)^\x{FEFF}?\s*(<\?xml[^>]*>\s*)?<(error|html|!doctype html)\b`)

// dialFunc opens a connection. Tests replace it to reach their server under any host name.
type dialFunc func(ctx context.Context, network, address string) (net.Conn, error)

// configure makes t open its connections with dial, and drop those that may be dead.
func (dial dialFunc) configure(t *http.Transport) {
	t.DialContext = dial
	t.MaxIdleConns, t.MaxIdleConnsPerHost = idleConnections, idleConnections
	t.IdleConnTimeout = silenceLimit
	// Canceling a request closes an HTTP/1 connection, but leaves an HTTP/2 connection in the pool.
	t.HTTP2 = &http.HTTP2Config{SendPingTimeout: silenceLimit / 3, PingTimeout: silenceLimit * 2 / 3}
}

// objectClient is the HTTP client through which the SDKs send their signed requests.
type objectClient struct {
	send func(*http.Request) (*http.Response, error)
}

// Do sends a request to the object store. Some stores and proxies send an error page with the status 200 OK, which the
// SDK would mistake for a successful upload or an empty listing. Do changes the status of such a response to 502.
func (c objectClient) Do(request *http.Request) (*http.Response, error) {
	request.Header.Set("Accept-Encoding", "identity") // otherwise Go asks for gzip, which changes lengths and ETags
	response, err := c.sendWatched(request)
	if err != nil {
		return nil, err
	}
	isObject := request.Method == http.MethodGet && response.Header.Get("ETag") != ""
	if response.StatusCode != http.StatusOK || isObject {
		return response, nil
	}
	body := bufio.NewReaderSize(response.Body, errorPageBytes)
	beginning, _ := body.Peek(errorPageBytes) // the next read gets the error again
	if errorPage.Match(beginning) {
		response.StatusCode = http.StatusBadGateway
	}
	response.Body = struct {
		io.Reader
		io.Closer
	}{body, response.Body}
	return response, nil
}

// errSilent is the error of a request that has exceeded silenceLimit.
var errSilent = fmt.Errorf("no response for %v", silenceLimit)

// connectionError is the error of a request that got no complete response.
type connectionError struct{ error }

// Unwrap returns the cause.
func (e connectionError) Unwrap() error { return e.error }

// watchdog cancels a request if the store keeps it waiting for silenceLimit. A deadline on the connection cannot do
// that, because with HTTP/2, the responses to other requests keep the connection busy.
type watchdog struct {
	ctx    context.Context // of the request
	cancel context.CancelCauseFunc
	timer  *time.Timer // runs only while the request waits for the store, and not for Zue

	mu        sync.Mutex // guards responded, and timer until then
	responded bool
}

// sendWatched sends a request under a watchdog, which also covers the reads of the response's body.
func (c objectClient) sendWatched(request *http.Request) (*http.Response, error) {
	w := &watchdog{}
	w.ctx, w.cancel = context.WithCancelCause(request.Context())
	w.timer = time.AfterFunc(silenceLimit, func() { w.cancel(errSilent) })
	request = request.WithContext(w.ctx)
	if request.Body != nil && request.Body != http.NoBody {
		request.Body = watchedUpload{request.Body, w}
		request.GetBody = nil // it would return a body that is not watched
	}
	response, err := c.send(request)
	w.mu.Lock()
	w.responded = true
	w.timer.Stop()
	w.mu.Unlock()
	if err != nil {
		defer w.cancel(nil)
		return nil, w.explain(err)
	}
	response.Body = watchedResponse{response.Body, w}
	return response, nil
}

// explain wraps an error of the HTTP client, or replaces it if the watchdog has caused it.
func (w *watchdog) explain(err error) error {
	if context.Cause(w.ctx) == errSilent {
		return connectionError{errSilent}
	}
	return connectionError{err}
}

// setUploadWaiting starts or stops the timer, unless the store has responded before the end of the upload.
func (w *watchdog) setUploadWaiting(waiting bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	switch {
	case w.responded:
	case waiting:
		w.timer.Reset(silenceLimit)
	default:
		w.timer.Stop()
	}
}

// watchedUpload is the body of a request. The HTTP client waits for the store between its reads.
type watchedUpload struct {
	io.ReadCloser
	watchdog *watchdog
}

// Read implements io.Reader.
func (u watchedUpload) Read(p []byte) (int, error) {
	u.watchdog.setUploadWaiting(false)
	defer u.watchdog.setUploadWaiting(true)
	return u.ReadCloser.Read(p[:min(len(p), uploadChunkBytes)])
}

// watchedResponse is the body of a response. Zue waits for the store during its reads.
type watchedResponse struct {
	body     io.ReadCloser
	watchdog *watchdog
}

// Read implements io.Reader.
func (r watchedResponse) Read(p []byte) (int, error) {
	r.watchdog.timer.Reset(silenceLimit)
	defer r.watchdog.timer.Stop()
	n, err := r.body.Read(p)
	if err != nil && err != io.EOF {
		return n, r.watchdog.explain(err)
	}
	return n, err
}

// Close implements io.Closer.
func (r watchedResponse) Close() error {
	defer r.watchdog.cancel(nil)
	return r.body.Close()
}
