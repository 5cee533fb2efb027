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

// maxResponseBytes limits the body of an answer. JSON can make a record six times as long.
const maxResponseBytes = 256 << 20

// minUploadRate is the slowest link, in bytes per second, for which a request gets enough time. The client cannot watch the progress of
// an upload, because the buffers of the network take megabytes at once.
const minUploadRate = 128 << 10

var (
	// errUnavailable is wrapped by the error of a call that no node has served within --timeout.
	errUnavailable = errors.New("gave up")

	errNoHTTP        = errors.New("the node does not answer in HTTP: start it with http in --protocols, or check the port")
	errPlainPassword = errors.New("a login over HTTP needs TLS, because it sends the password: give the server a certificate, and set --tls or --tls-ca")
)

// httpClient calls the HTTP API of a cluster. It stays with a node until that fails. Its methods may be called concurrently.
type httpClient struct {
	app       *app
	nodes     []string
	current   atomic.Int64 // index in nodes
	transport *http.Transport
}

// newHTTPClient returns a client that the caller must close.
func (a *app) newHTTPClient(s cli.Server) *httpClient {
	return &httpClient{app: a, nodes: s.Nodes, transport: &http.Transport{
		DialContext: a.dialHTTP, TLSClientConfig: a.Login.TLS, TLSHandshakeTimeout: a.AttemptTimeout(),
		MaxIdleConnsPerHost: maxParallel, IdleConnTimeout: 30 * time.Second, // the server waits for a minute
	}}
}

func (c *httpClient) close() { c.transport.CloseIdleConnections() }

// dialHTTP connects to a node, unless a password would cross the network as plain text.
func (a *app) dialHTTP(ctx context.Context, network, address string) (net.Conn, error) {
	conn, err := (&net.Dialer{Timeout: a.AttemptTimeout()}).DialContext(ctx, network, address)
	if err != nil {
		return nil, err
	}
	exposed := a.Login.TLS == nil && !conn.RemoteAddr().(*net.TCPAddr).IP.IsLoopback()
	if exposed && a.Login.User != "" {
		_ = conn.Close()
		return nil, errPlainPassword
	}
	return conn, nil
}

// httpCall is a POST request that is safe to repeat.
type httpCall struct {
	path         string
	body, answer any           // JSON; each may be nil
	wait         time.Duration // how long the server may hold the request
	onFailure    func()        // is called after each attempt that may have had an effect, but has no result; may be nil

	encoded []byte // the body; httpClient.call sets it
}

func (c *httpCall) uploadTime() time.Duration {
	return time.Duration(len(c.encoded)) * time.Second / minUploadRate
}

// httpRefusal is an answer with another status than 200.
type httpRefusal struct {
	status int
	Type   string
	Detail string
}

func (r *httpRefusal) Error() string { return r.Detail }

// call sends a request to one node after the other, until one serves or refuses it, --timeout has passed, or ctx ends. The end of ctx
// does not interrupt an attempt, because its answer may have locked records.
func (c *httpClient) call(ctx context.Context, call httpCall) error {
	if call.body != nil {
		call.encoded = cli.JsonLine(call.body)
	}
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
	if refusal, ok := errors.AsType[*httpRefusal](err); ok {
		return refusal.status < http.StatusInternalServerError
	}
	badTLS := errors.As(err, new(tls.RecordHeaderError)) || errors.As(err, new(*tls.CertificateVerificationError))
	return badTLS || errors.Is(err, errNoHTTP) || errors.Is(err, errPlainPassword)
}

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
		return errors.New("the node does not answer")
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
		refusal := &httpRefusal{status: response.StatusCode, Detail: fmt.Sprintf("%s: %.200s", response.Status, bytes.TrimSpace(body))}
		_ = json.Unmarshal(body, refusal) // a body that is not JSON stays in Detail
		return refusal
	case call.answer == nil:
		return nil
	}
	return json.Unmarshal(body, call.answer)
}

func (c *httpClient) newRequest(ctx context.Context, node string, call *httpCall) (*http.Request, error) {
	login, scheme := &c.app.Login, "http://"
	if login.TLS != nil {
		scheme = "https://"
	}
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, scheme+node+call.path, bytes.NewReader(call.encoded))
	if err != nil {
		return nil, err
	}
	request.Header.Set("Content-Type", "application/json")
	if login.User != "" {
		request.SetBasicAuth(login.User, login.Password)
	}
	return request, nil
}

// progressReader counts each read as progress.
type progressReader struct {
	io.Reader
	ctx *cli.StallContext
}

func (r progressReader) Read(p []byte) (int, error) {
	r.ctx.Progress()
	return r.Reader.Read(p)
}
