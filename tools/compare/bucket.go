package main

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"net/http/httputil"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync/atomic"
	"time"

	"github.com/zue-log/zue/tests/harness"
	"github.com/zue-log/zue/tests/harness/seaweed"
)

// bucketPort is the port at which the nodes reach the bucket. SeaweedFS uses the eight ports after it.
const bucketPort = 8333

// bucketUsers has the user of the nodes, and lets this program write without signing its requests.
const bucketUsers = `{"identities": [
	{"name": "zue", "credentials": [{"accessKey": "any", "secretKey": "anything"}], "actions": ["Admin"]},
	{"name": "anonymous", "actions": ["Admin"]}]}`

// objectStore is SeaweedFS on a machine of its own, behind a proxy that counts and delays the requests for bundles.
type objectStore struct {
	endpoint string // the proxy's URL
	weed     *exec.Cmd
	proxy    http.Server

	delayed    atomic.Bool // the proxy adds the latencies of a cloud's object store
	puts, gets atomic.Int64
}

// bucketRequests counts the requests for the bundles of direct topics.
type bucketRequests struct{ Puts, Gets int64 }

// start starts the store on a machine, with its files in dir, and waits until it accepts writes. The caller must call
// close, even after an error.
func (s *objectStore) start(ctx context.Context, m machine, dir string) error {
	dir = filepath.Join(dir, "bucket")
	if err := os.Mkdir(dir, 0o700); err != nil {
		return err
	}
	users := filepath.Join(dir, "users.json")
	if err := os.WriteFile(users, []byte(bucketUsers), 0o600); err != nil {
		return err
	}
	var ports []int
	for i := range 8 {
		ports = append(ports, bucketPort+1+i)
	}
	weed := command(ctx, append(seaweed.CommandLine(dir, ports), "-s3.config="+users)...)
	weed.Env = append(os.Environ(), "TMPDIR="+dir) // for its log files
	output := &harness.Output{}
	weed.Dir, weed.Stdout, weed.Stderr = dir, output, output
	var listener net.Listener
	err := m.do(func() (err error) {
		if err := weed.Start(); err != nil {
			return err
		}
		s.weed = weed
		listener, err = net.Listen("tcp", fmt.Sprintf("%s:%d", m.host, bucketPort))
		return err
	})
	if err != nil {
		return err
	}
	s.endpoint = "http://" + listener.Addr().String()
	transport := &http.Transport{MaxIdleConnsPerHost: 256, DialContext: m.dial}
	target := &url.URL{Scheme: "http", Host: fmt.Sprintf("127.0.0.1:%d", ports[0])}
	s.proxy.Handler = s.handler(target, transport)
	go s.proxy.Serve(listener) // until close

	// The first write creates the bucket.
	for deadline := time.Now().Add(time.Minute); ctx.Err() == nil && time.Now().Before(deadline); {
		request, _ := http.NewRequestWithContext(ctx, http.MethodPut, target.String()+"/compare/ready",
			strings.NewReader("x"))
		response, err := transport.RoundTrip(request)
		if err == nil && response.Body.Close() == nil && response.StatusCode == http.StatusOK {
			return nil
		}
		time.Sleep(100 * time.Millisecond)
	}
	return fmt.Errorf("SeaweedFS does not accept writes:\n%s", output)
}

// handler returns the proxy. It responds to /requests itself, with the JSON of its [bucketRequests].
func (s *objectStore) handler(target *url.URL, transport http.RoundTripper) http.HandlerFunc {
	const putLatency, getLatency = 100 * time.Millisecond, 30 * time.Millisecond
	forward := &httputil.ReverseProxy{
		Transport: transport,
		ErrorLog:  log.New(io.Discard, "", 0),
		Rewrite: func(p *httputil.ProxyRequest) {
			p.SetURL(target)
			p.Out.Host = p.In.Host // it is signed
		},
	}
	return func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/requests" {
			_ = json.NewEncoder(w).Encode(bucketRequests{s.puts.Load(), s.gets.Load()}) // the job reports a failure
			return
		}
		count, latency := &s.gets, getLatency
		if r.Method == http.MethodPut {
			count, latency = &s.puts, putLatency
		}
		if strings.Contains(r.URL.Path, "/direct/") {
			count.Add(1)
		}
		if s.delayed.Load() {
			time.Sleep(latency)
		}
		forward.ServeHTTP(w, r)
	}
}

// environment returns the variables with which zue-server reaches the store.
func (s *objectStore) environment() []string {
	return []string{"AWS_ENDPOINT_URL=" + s.endpoint, "AWS_ACCESS_KEY_ID=any", "AWS_SECRET_ACCESS_KEY=anything"}
}

// close stops the store, if it has started.
func (s *objectStore) close() {
	_ = s.proxy.Close()
	if s.weed != nil {
		_ = s.weed.Process.Kill() // it may have exited
		_ = s.weed.Wait()
	}
}
