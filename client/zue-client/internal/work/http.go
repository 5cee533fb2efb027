package work

import (
	"bytes"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/internal/units"
)

// maxResponseBytes limits the size of a response body. JSON escapes can make a record six times as long.
const maxResponseBytes = 256 << 20

// minUploadRate is the slowest upload speed, in bytes per second, that request timeouts allow for. The client cannot
// measure the progress of an upload instead, because network buffers accept megabytes at once.
const minUploadRate = 128 << 10

var (
	// errUnavailable is wrapped by the error of a call that no node has served within --timeout.
	errUnavailable = errors.New("gave up")

	errNoHTTP        = errors.New("the node does not speak HTTP: start it with http in --protocols, or check the port")
	errPlainPassword = errors.New("authentication over HTTP needs TLS, because it sends the password: " +
		"give the server a certificate, and set --tls or --tls-ca")
)

// httpClient calls the HTTP API of a cluster. It uses one node until a request fails, and then switches to the next.
// Its methods may be called concurrently.
type httpClient struct {
	app       *app
	nodes     []string
	current   atomic.Int64 // index in nodes
	transport *http.Transport
}

// newHTTPClient returns a client that the caller must close.
func (a *app) newHTTPClient(s cli.Server) *httpClient {
	return &httpClient{app: a, nodes: s.Nodes, transport: &http.Transport{
		DialContext: a.dialHTTP, TLSClientConfig: a.Auth.TLS, TLSHandshakeTimeout: a.AttemptTimeout(),
		// Drop idle connections before the server closes them, which it does after a minute.
		MaxIdleConnsPerHost: maxParallel, IdleConnTimeout: 30 * time.Second,
	}}
}

func (c *httpClient) close() { c.transport.CloseIdleConnections() }

// dialHTTP connects to a node, unless a password would cross the network as plain text.
func (a *app) dialHTTP(ctx context.Context, network, address string) (net.Conn, error) {
	conn, err := (&net.Dialer{Timeout: a.AttemptTimeout()}).DialContext(ctx, network, address)
	if err != nil {
		return nil, err
	}
	exposed := a.Auth.TLS == nil && !conn.RemoteAddr().(*net.TCPAddr).IP.IsLoopback()
	if exposed && a.Auth.HasCredentials() {
		_ = conn.Close()
		return nil, errPlainPassword
	}
	return conn, nil
}

// httpCall is a POST request that is safe to repeat.
type httpCall struct {
	path           string
	body, response any           // JSON; each may be nil
	wait           time.Duration // how long the server may hold the request
	// onFailure, if not nil, is called after each failed attempt that may nevertheless have taken effect.
	onFailure func()

	encoded []byte // the body; httpClient.call sets it
}

// uploadTime returns how long sending the body takes on the slowest supported link.
func (c *httpCall) uploadTime() time.Duration {
	return time.Duration(len(c.encoded)) * time.Second / minUploadRate
}

// httpError is an HTTP response with a status other than 200. Type and Detail come from its JSON problem details.
type httpError struct {
	status int
	Type   string
	Detail string
}

func (r *httpError) Error() string { return r.Detail }

// call tries a request on one node after another, until it succeeds, fails permanently, --timeout has passed, or ctx is
// canceled. Cancellation does not interrupt a running attempt, because its response may carry records that the server
// has already locked for this worker.
func (c *httpClient) call(ctx context.Context, call httpCall) error {
	if call.body != nil {
		call.encoded = cli.JSONLine(call.body)
	}
	for {
		err := c.tryNodes(ctx, call)
		// A worker that is over its byte rate only has to slow down, for however long.
		refusal, refused := errors.AsType[*httpError](err)
		if !refused || refusal.status != http.StatusTooManyRequests {
			return err
		}
		if cli.Pause(ctx, time.Second) != nil {
			return fmt.Errorf("%w: %w", errUnavailable, err)
		}
	}
}

// tryNodes is like [httpClient.call], but gives up if the user is over its byte rate.
func (c *httpClient) tryNodes(ctx context.Context, call httpCall) error {
	retrying, cancel := context.WithTimeout(ctx, call.uploadTime()+c.app.Timeout)
	defer cancel()
	for {
		i := c.current.Load()
		err := c.attempt(context.WithoutCancel(ctx), c.nodes[i], &call)
		if err == nil || isFinal(err) {
			return err
		}
		if call.onFailure != nil && !errors.Is(err, syscall.ECONNREFUSED) {
			call.onFailure()
		}
		c.current.CompareAndSwap(i, (i+1)%int64(len(c.nodes)))
		if cli.Pause(retrying, cli.ElectionPoll) != nil {
			return fmt.Errorf("%w after %s: %s: %w", errUnavailable, units.Duration(c.app.Timeout), c.nodes[i], err)
		}
	}
}

// isFinal reports whether a retry would fail in the same way.
func isFinal(err error) bool {
	if refusal, ok := errors.AsType[*httpError](err); ok {
		return refusal.status < http.StatusInternalServerError
	}
	badTLS := errors.As(err, new(tls.RecordHeaderError)) || errors.As(err, new(*tls.CertificateVerificationError))
	return badTLS || errors.Is(err, errNoHTTP) || errors.Is(err, errPlainPassword)
}

// attempt sends a request to one node, once, and decodes the response.
func (c *httpClient) attempt(parent context.Context, node string, call *httpCall) error {
	ctx, stop := cli.WithStallTimeout(parent, call.uploadTime()+call.wait+c.app.AttemptTimeout())
	defer stop()
	request, err := c.newRequest(ctx, node, call)
	if err != nil {
		return err
	}
	response, err := c.transport.RoundTrip(request)
	switch {
	case errors.Is(err, context.DeadlineExceeded):
		return errors.New("the node does not respond")
	case err != nil && strings.Contains(err.Error(), "malformed HTTP"): // net/http has no type for it
		return fmt.Errorf("%s: %w", node, errNoHTTP)
	case err != nil:
		return err
	}
	defer response.Body.Close()
	body, err := io.ReadAll(io.LimitReader(progressReader{response.Body, ctx}, maxResponseBytes))
	switch {
	case err != nil:
		return err
	case response.StatusCode != http.StatusOK:
		refusal := &httpError{
			status: response.StatusCode,
			Detail: fmt.Sprintf("%s: %.200s", response.Status, bytes.TrimSpace(body)),
		}
		_ = json.Unmarshal(body, refusal) // a body that is not JSON stays in Detail
		return refusal
	case call.response == nil:
		return nil
	}
	return json.Unmarshal(body, call.response)
}

func (c *httpClient) newRequest(ctx context.Context, node string, call *httpCall) (*http.Request, error) {
	auth, scheme := &c.app.Auth, "http://"
	if auth.TLS != nil {
		scheme = "https://"
	}
	url := scheme + node + call.path
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, url, bytes.NewReader(call.encoded))
	if err != nil {
		return nil, err
	}
	request.Header.Set("Content-Type", "application/json")
	if auth.User != "" {
		request.SetBasicAuth(auth.User, auth.Password)
	}
	if auth.Token != nil {
		token, err := auth.Token(ctx)
		if err != nil {
			return nil, err
		}
		request.Header.Set("Authorization", "Bearer "+token)
	}
	return request, nil
}

// progressReader restarts the stall timeout of ctx on each read, so that a slow download does not time out.
type progressReader struct {
	io.Reader
	ctx *cli.StallContext
}

func (r progressReader) Read(p []byte) (int, error) {
	r.ctx.Progress()
	return r.Reader.Read(p)
}
