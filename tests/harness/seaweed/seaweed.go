// Package seaweed runs SeaweedFS as an S3 server for tests, behind a proxy that adds delay and faults.
package seaweed

import (
	"cmp"
	"context"
	"encoding/pem"
	"fmt"
	"io"
	"log"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/internal/location"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/storage/repository"
	"github.com/zue-log/zue/tests/harness"
)

// The credentials of the S3 test server's only user.
const (
	AccessKey = "AKIAZUETESTACCESSKEY"
	SecretKey = "the-secret-key-of-the-tests"
)

// Fault describes the failure that the S3 proxy injects into one request. The zero Fault forwards the request
// unchanged.
type Fault struct {
	// Delay is how long the proxy waits before it handles the request.
	Delay time.Duration
	// Status, if set, is the HTTP status of an error response from the proxy. Its message repeats the credentials, as
	// some servers do. The request then reaches the server only if Stored is set.
	Status int
	Stored bool
	// Cut closes the connection in the middle of the response's body.
	Cut bool
	// Rate, if set, limits the bytes per second of the response's body.
	Rate int
	// Before and After, if set, are called before the server gets the request, and after it has responded.
	Before, After func()
}

// Server is a running SeaweedFS. Its methods may be called concurrently, except Direct, Bypass and UseTLS.
type Server struct {
	// Requests counts the requests that the proxy has got.
	Requests atomic.Int64

	t      testing.TB
	direct *url.URL
	proxy  *httptest.Server
	faults atomic.Pointer[func(*http.Request) Fault]
}

// Start runs SeaweedFS with its data in dir until the test ends. It sets the environment so that the AWS SDK connects
// through the fault-injecting proxy. wrapper is an optional command prefix for the server.
func Start(t testing.TB, dir string, wrapper ...string) *Server {
	t.Helper()
	if _, err := exec.LookPath("weed"); err != nil {
		harness.Missing(t, "SeaweedFS is not installed: micromamba install --channel conda-forge seaweedfs")
	}
	users := filepath.Join(dir, "users.json")
	const format = `{"identities": [{"name": "zue", "credentials": [{"accessKey": %q, "secretKey": %q}], "actions": ["Admin"]}]}`
	require.NoError(t, os.WriteFile(users, fmt.Appendf(nil, format, AccessKey, SecretKey), 0o600))
	ports := harness.FreePorts(t, 8)
	args := slices.Concat(wrapper, CommandLine(dir, ports), []string{"-s3.config=" + users})
	t.Cleanup(func() { removeSockets(ports) })
	cmd := exec.Command(args[0], args[1:]...)
	cmd.Dir = dir
	harness.Start(t, cmd)
	s := &Server{t: t, direct: &url.URL{Scheme: "http", Host: "127.0.0.1:" + strconv.Itoa(ports[0])}}
	s.SetFaults(nil)
	s.proxy = s.newProxy()
	s.proxy.Start()
	for name, value := range map[string]string{
		"AWS_ACCESS_KEY_ID":           AccessKey,
		"AWS_SECRET_ACCESS_KEY":       SecretKey,
		"AWS_SESSION_TOKEN":           "",
		"AWS_PROFILE":                 "",
		"AWS_CA_BUNDLE":               "",
		"AWS_CONFIG_FILE":             os.DevNull,
		"AWS_SHARED_CREDENTIALS_FILE": os.DevNull,
		"AWS_ENDPOINT_URL":            s.proxy.URL,
	} {
		t.Setenv(name, value)
	}
	harness.Eventually(t, "SeaweedFS", s.warmUp)
	return s
}

// CommandLine returns the command that runs SeaweedFS in dir, on eight ports of 127.0.0.1. The first port serves S3.
func CommandLine(dir string, ports []int) []string {
	args := []string{
		"weed", "server", "-dir=" + dir, "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-s3", "-s3.port.iceberg=0",
		"-volume.max=100", "-master.volumeSizeLimitMB=1024", "-master.raftHashicorp", "-master.electionTimeout=500ms",
		"-filer.localSocket=filer.sock", "-s3.localSocket=s3.sock",
	}
	for i, part := range []string{"s3", "filer", "volume", "master"} {
		args = append(args,
			fmt.Sprintf("-%s.port=%d", part, ports[2*i]),
			fmt.Sprintf("-%s.port.grpc=%d", part, ports[2*i+1]))
	}
	return args
}

// removeSockets removes the Unix sockets that SeaweedFS creates in /tmp for its ports. No flag puts them elsewhere.
func removeSockets(ports []int) {
	for _, port := range ports {
		sockets, _ := filepath.Glob(fmt.Sprintf("/tmp/seaweedfs-*-%d.sock", port)) // the pattern is valid
		for _, path := range sockets {
			_ = os.Remove(path)
		}
	}
}

// warmUp sends each kind of S3 request once, because SeaweedFS can take many seconds for the first ones. The first
// write also creates the bucket. The backup functions below serve only to generate requests, under the prefix "start".
func (s *Server) warmUp() error {
	ctx, b := s.t.Context(), s.Direct("start")
	if err := repository.CheckAccess(ctx, b); err != nil {
		return err
	}
	_, err := repository.List(ctx, b, repository.Transfer{})
	return cmp.Or(err, repository.Acquire(ctx, b, 1), repository.CheckAccess(ctx, b))
}

// Location returns the s3:// URL of a key prefix in the test bucket.
func (s *Server) Location(prefix string) string { return "s3://tests/" + prefix }

// Open returns a client for the objects under prefix. It connects to AWS_ENDPOINT_URL, which is normally the proxy.
func (s *Server) Open(prefix string) bucket.Bucket {
	b, err := location.Open(context.Background(), s.Location(prefix), false)
	require.NoError(s.t, err)
	return b
}

// Direct returns a client for the objects under prefix that bypasses the fault-injecting proxy. It changes the
// environment temporarily.
func (s *Server) Direct(prefix string) bucket.Bucket {
	defer s.t.Setenv("AWS_ENDPOINT_URL", os.Getenv("AWS_ENDPOINT_URL"))
	s.Bypass()
	return s.Open(prefix)
}

// Bypass sets the environment, so that the AWS SDK does not use the proxy.
func (s *Server) Bypass() { s.t.Setenv("AWS_ENDPOINT_URL", s.direct.String()) }

// UseTLS sets the environment, so that the AWS SDK uses a proxy with TLS.
func (s *Server) UseTLS() {
	proxy := s.newProxy()
	proxy.StartTLS()
	file := filepath.Join(s.t.TempDir(), "ca.pem")
	certificate := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: proxy.Certificate().Raw})
	require.NoError(s.t, os.WriteFile(file, certificate, 0o600))
	s.t.Setenv("AWS_CA_BUNDLE", file)
	s.t.Setenv("AWS_ENDPOINT_URL", proxy.URL)
}

// SetFaults sets the function that chooses which fault to inject into each request. It may be called concurrently. If
// choose is nil, no more faults are injected.
func (s *Server) SetFaults(choose func(*http.Request) Fault) {
	if choose == nil {
		choose = func(*http.Request) Fault { return Fault{} }
	}
	s.faults.Store(&choose)
}

// newProxy returns a fault-injecting proxy for the S3 server, which the caller must start.
func (s *Server) newProxy() *httptest.Server {
	transport := &http.Transport{MaxIdleConnsPerHost: 64}
	proxy := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		s.serve(w, r, transport)
	}))
	s.t.Cleanup(func() {
		proxy.CloseClientConnections()
		proxy.Close()
		transport.CloseIdleConnections()
	})
	return proxy
}

// serve proxies one request to the S3 server, and injects the fault that the test chooses for it.
func (s *Server) serve(w http.ResponseWriter, r *http.Request, transport http.RoundTripper) {
	s.Requests.Add(1)
	f := (*s.faults.Load())(r)
	select {
	case <-time.After(f.Delay):
	case <-r.Context().Done():
		return
	}
	if f.Before != nil {
		f.Before()
	}
	forward := &httputil.ReverseProxy{
		Transport: transport, ErrorLog: log.New(io.Discard, "", 0), FlushInterval: -1,
		Rewrite: func(p *httputil.ProxyRequest) {
			p.SetURL(s.direct)
			p.Out.Host = p.In.Host // it is signed
		},
		ModifyResponse: func(response *http.Response) error {
			if f.After != nil {
				f.After()
			}
			if f.Rate > 0 {
				response.Body = &slowBody{response.Body, f.Rate, time.Now()}
			}
			if f.Cut && response.ContentLength > 1 {
				response.Body = cutBody{io.LimitReader(response.Body, response.ContentLength/2), response.Body}
			}
			return nil
		},
	}
	if f.Status == 0 {
		forward.ServeHTTP(w, r)
		return
	}
	if f.Stored {
		// Let the request take effect, although the client gets an error.
		forward.ServeHTTP(httptest.NewRecorder(), r)
	}
	code := map[int]string{http.StatusForbidden: "AccessDenied", http.StatusServiceUnavailable: "SlowDown"}[f.Status]
	w.WriteHeader(f.Status)
	// Echo the credentials, as some providers do, so that tests can check that Zue redacts them.
	fmt.Fprintf(w, "<Error><Code>%s</Code><Message>not now, %s with %s</Message></Error>", code, AccessKey, SecretKey)
}

// cutBody is a body that ends before its announced length.
type cutBody struct {
	io.Reader
	io.Closer
}

// slowBody is a response body that is throttled to rate bytes per second.
type slowBody struct {
	io.ReadCloser
	rate int
	next time.Time // of the next read
}

// Read implements io.Reader. It pauses as needed to deliver at most b.rate bytes per second.
func (b *slowBody) Read(p []byte) (int, error) {
	<-time.After(time.Until(b.next))
	n, err := b.ReadCloser.Read(p)
	b.next = b.next.Add(time.Duration(n) * time.Second / time.Duration(b.rate))
	return n, err
}
