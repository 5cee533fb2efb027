package location

import (
	"bufio"
	"context"
	"io"
	"net"
	"net/http"
	"regexp"
	"time"

	_ "golang.org/x/crypto/x509roots/fallback" // for machines without CA certificates, such as the container image
)

const (
	// stallTimeout ends a request that sends and receives nothing for this long.
	stallTimeout = 30 * time.Second
	// idleConnections is the size of the HTTP connection pool, enough for the parallel requests of a restore.
	idleConnections = 32
	// errorPageBytes is how many bytes of a "200 OK" response are examined to detect that it is really an error page.
	errorPageBytes = 512
)

// errorPage matches the beginning of an error document, or of a proxy's web page.
var errorPage = regexp.MustCompile(`(?i)^\x{FEFF}?\s*(<\?xml[^>]*>\s*)?<(error|html|!doctype html)\b`)

// dialFunc opens a connection. Tests replace it to reach their server under any host name.
type dialFunc func(ctx context.Context, network, address string) (net.Conn, error)

// configure makes t open its connections with dial, and give up on connections that stall.
func (dial dialFunc) configure(t *http.Transport) {
	t.MaxIdleConnsPerHost = idleConnections
	t.DialContext = func(ctx context.Context, network, address string) (net.Conn, error) {
		conn, err := dial(ctx, network, address)
		if err != nil {
			return nil, err
		}
		return stallConn{conn}, nil
	}
}

// objectClient is the HTTP client through which the SDKs send their signed requests.
type objectClient struct {
	send func(*http.Request) (*http.Response, error)
}

// Do sends a request to the object store. Some stores and proxies send an error page with the status 200 OK, which the
// SDK would mistake for a successful upload or an empty listing. Do changes the status of such a response to 502.
func (c objectClient) Do(request *http.Request) (*http.Response, error) {
	request.Header.Set("Accept-Encoding", "identity") // otherwise Go asks for gzip, which changes lengths and ETags
	response, err := c.send(request)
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

// stallConn is a connection that fails after stallTimeout without a read or a write.
type stallConn struct{ net.Conn }

// Read implements io.Reader.
func (c stallConn) Read(p []byte) (int, error) {
	_ = c.SetDeadline(time.Now().Add(stallTimeout)) // the read fails if the connection is closed
	return c.Conn.Read(p)
}

// Write implements io.Writer. It also extends the deadline of a read that waits for the response.
func (c stallConn) Write(p []byte) (int, error) {
	_ = c.SetDeadline(time.Now().Add(stallTimeout))
	return c.Conn.Write(p)
}
