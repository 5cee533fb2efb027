//go:build upgrade

package upgrade

import (
	"io"
	"log"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"os/exec"
	"strings"
	"sync/atomic"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/tests/harness"
	"github.com/zue-log/zue/tests/harness/s3mock"
)

// objectStore is an S3 server that each node reaches through an endpoint of its own, where a fault can intervene.
type objectStore struct {
	volume http.Handler
	fault  atomic.Pointer[storeFault]
}

// storeFault serves a node's request in place of the store.
type storeFault func(from *node, w http.ResponseWriter, r *http.Request)

// newVolume starts an empty S3 server, and returns a handler that passes requests on to it.
func (c *cluster) newVolume() (*s3mock.Server, http.Handler) {
	server := s3mock.Start(c.t, "key")
	target, err := url.Parse(server.URL)
	require.NoError(c.t, err)
	proxy := httputil.NewSingleHostReverseProxy(target)
	proxy.ErrorLog = log.New(io.Discard, "", 0) // nodes are killed during their requests
	return server, proxy
}

// useObjectStore gives a cluster that has not started yet a bucket in S3, instead of a directory.
func (c *cluster) useObjectStore() {
	server, volume := c.newVolume()
	server.SetEnvironment(c.t)
	c.store = &objectStore{volume: volume}
	for _, n := range c.nodes {
		endpoint := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if fault := c.store.fault.Load(); fault != nil {
				(*fault)(n, w, r)
			} else {
				volume.ServeHTTP(w, r)
			}
		}))
		c.t.Cleanup(func() {
			endpoint.CloseClientConnections()
			endpoint.Close()
		})
		launch := n.Launch
		n.Launch = func(cmd *exec.Cmd) error {
			cmd.Env = append(os.Environ(), "AWS_ENDPOINT_URL_S3="+endpoint.URL)
			return launch(cmd)
		}
		n.Flags = append(n.Flags, "--bucket", c.bucket())
	}
}

// withStoreFault injects a fault, waits for its effect and for more appends to ordinary topics, and ends the fault.
func (w *workload) withStoreFault(fault storeFault, awaitEffect func()) {
	w.store.fault.Store(&fault)
	awaitEffect()
	w.awaitAppends()
	w.store.fault.Store(nil)
}

// growthOf returns a function that waits until the nodes together have counted more of something than they have now.
func (w *workload) growthOf(name string, count func(api.DirectStatus) uint64) (await func()) {
	total := func() (sum uint64) {
		for _, n := range w.nodes {
			sum += count(w.currentStatus(n).Bucket.Tier.Direct)
		}
		return sum
	}
	before := total()
	return func() { harness.AwaitCount(w.t, name, before+1, total) }
}

func (w *workload) moreFailedUploads() (await func()) {
	return w.growthOf("failed uploads", func(s api.DirectStatus) uint64 { return s.Failures })
}

// hang responds to a request only when its client has given up.
func hang(_ *node, _ http.ResponseWriter, r *http.Request) {
	_, _ = io.Copy(io.Discard, r.Body) // the server notices a closed connection only after the body
	<-r.Context().Done()
}

// breakBucket makes each request to the bucket fail, while a node leads.
func (w *workload) breakBucket(n *node) {
	w.makeLeader(n)
	refuse := func(_ *node, w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusServiceUnavailable) }
	w.withStoreFault(refuse, func() {
		w.awaitStatus(n, "a failed upload", func(s api.Status) bool { return s.Bucket.Problem != "" })
	})
}

// emptyBucket lets the store run without its volume for a while.
func (w *workload) emptyBucket(*node) {
	_, empty := w.newVolume()
	w.withStoreFault(func(_ *node, w http.ResponseWriter, r *http.Request) { empty.ServeHTTP(w, r) },
		w.moreFailedUploads())
}

// hangBucket leaves all uploads of bundles without a response.
func (w *workload) hangBucket(*node) {
	volume := w.store.volume
	w.withStoreFault(func(from *node, w http.ResponseWriter, r *http.Request) {
		if r.Method == http.MethodPut && strings.Contains(r.URL.Path, "/direct/") {
			hang(from, w, r)
		} else {
			volume.ServeHTTP(w, r)
		}
	}, w.moreFailedUploads())
}

// delayUpload leaves the next upload of a bundle without a response.
func (w *workload) delayUpload(*node) {
	volume := w.store.volume
	var delayed atomic.Bool
	w.withStoreFault(func(from *node, w http.ResponseWriter, r *http.Request) {
		if r.Method == http.MethodPut && strings.Contains(r.URL.Path, "/direct/") && !delayed.Swap(true) {
			hang(from, w, r)
		} else {
			volume.ServeHTTP(w, r)
		}
	}, func() {
		w.awaitDirectAppends()
		require.True(w.t, delayed.Load())
	})
}

// forbidWrites lets a node only read the bucket. The direct topics must take records all the same.
func (w *workload) forbidWrites(n *node) {
	volume := w.store.volume
	w.withStoreFault(func(from *node, w http.ResponseWriter, r *http.Request) {
		if from == n && r.Method != http.MethodGet {
			w.WriteHeader(http.StatusForbidden)
		} else {
			volume.ServeHTTP(w, r)
		}
	}, w.awaitDirectAppends)
}

// awaitDirectAppends waits until each partition of the direct topic has taken more records.
func (w *workload) awaitDirectAppends() {
	harness.AwaitCount(w.t, w.direct.name, w.direct.successes()+directPartitions+1, w.direct.successes)
}
