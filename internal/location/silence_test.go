package location_test

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/internal/location"
	"github.com/zue-log/zue/storage/bucket"
)

// bubbleProvider is a provider that is reached through pipes, so that it works with the fake clock of package synctest.
type bubbleProvider struct {
	t        *testing.T
	accepted chan net.Conn
	dials    atomic.Int64
	down     atomic.Bool  // it refuses connections
	lost     atomic.Int64 // the connections up to this number deliver nothing to the provider
}

func (p *bubbleProvider) Accept() (net.Conn, error) {
	if conn, ok := <-p.accepted; ok {
		return conn, nil
	}
	return nil, net.ErrClosed
}

func (p *bubbleProvider) Close() error   { close(p.accepted); return nil }
func (p *bubbleProvider) Addr() net.Addr { return &net.TCPAddr{} }

func (p *bubbleProvider) dial(context.Context, string, string) (net.Conn, error) {
	if p.down.Load() {
		return nil, &net.OpError{Op: "dial", Err: syscall.ECONNREFUSED}
	}
	client, server := net.Pipe()
	p.accepted <- server
	return lossyConn{client, p.dials.Add(1), &p.lost}, nil
}

type lossyConn struct {
	net.Conn
	number int64
	lost   *atomic.Int64
}

func (c lossyConn) Write(p []byte) (int, error) {
	if c.number <= c.lost.Load() {
		return len(p), nil
	}
	return c.Conn.Write(p)
}

// open opens a bucket whose requests fail soon, unless ctx is patient.
func (p *bubbleProvider) open(ctx context.Context, url string) bucket.Bucket {
	b, err := location.OpenWith(ctx, url, p.dial)
	require.NoError(p.t, err)
	return b
}

// startInBubble starts a provider for S3 with HTTP/1 or HTTP/2, and for Azure with HTTP/1. The test must call
// startProvider outside the bubble first, for its environment.
func startInBubble(t *testing.T, http2 bool, h habit) *bubbleProvider {
	p, store := &bubbleProvider{t: t, accepted: make(chan net.Conn)}, &fakeS3{objects: map[string][]byte{}}
	server := &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		require.Equal(t, http2, r.ProtoMajor == 2)
		h(w, r, store)
	})}
	t.Setenv("AZURE_STORAGE_CONNECTION_STRING", "BlobEndpoint=http://example.com;SharedAccessSignature=sig=signature")
	if http2 {
		server.TLSConfig = providerTLS.Clone()
		server.TLSConfig.NextProtos = nil
		go server.ServeTLS(p, "", "")
	} else {
		t.Setenv("AWS_ENDPOINT_URL", "http://example.com")
		go server.Serve(p)
	}
	t.Cleanup(func() {
		server.Close()
		time.Sleep(time.Hour) // lets the handlers return
	})
	return p
}

// forEachProtocol runs a test in a bubble for each kind of client.
func forEachProtocol(t *testing.T, test func(t *testing.T, http2 bool, url string)) {
	startProvider(t, wellBehaved)
	for name, url := range map[string]string{"HTTP1": "s3://tests", "HTTP2": "s3://tests", "Azure": "azblob://tests"} {
		t.Run(name, func(t *testing.T) { synctest.Test(t, func(t *testing.T) { test(t, name == "HTTP2", url) }) })
	}
}

// serveBoth is a store for both APIs, which differ in the status of an upload.
func serveBoth(w http.ResponseWriter, r *http.Request, store *fakeS3) {
	isAzure := r.Header.Get("X-Ms-Version") != ""
	if isAzure {
		r.Header.Set("X-Amz-Content-Sha256", "UNSIGNED-PAYLOAD")
		r.Header.Set("Range", r.Header.Get("X-Ms-Range"))
	}
	store.serve(w, r)
	if isAzure && r.Method == http.MethodPut {
		w.WriteHeader(http.StatusCreated)
	}
}

// hang leaves a request without any further response.
func hang(r *http.Request) {
	select {
	case <-r.Context().Done():
	case <-time.After(30 * time.Minute):
	}
}

func read(ctx context.Context, b bucket.Bucket, key string) (string, error) {
	body, err := b.Get(ctx, key, 0, -1)
	if err != nil {
		return "", err
	}
	defer body.Close()
	data, err := io.ReadAll(body)
	return string(data), err
}

func TestSilentRequestFails(t *testing.T) {
	forEachProtocol(t, func(t *testing.T, http2 bool, url string) {
		b := startInBubble(t, http2, func(w http.ResponseWriter, r *http.Request, _ *fakeS3) {
			switch filepath.Base(r.URL.Path) {
			case "other":
				return
			case "no-body":
				w.Header().Set("ETag", "1")
				w.(http.Flusher).Flush()
			case "no-confirmation":
				_, _ = io.Copy(io.Discard, r.Body)
			}
			hang(r)
		}).open(t.Context(), url)
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		go func() { // keeps an HTTP/2 connection busy
			for ; ctx.Err() == nil; time.Sleep(time.Second) {
				_, _ = read(ctx, b, "other")
			}
		}()
		for _, key := range []string{"no-header", "no-body"} {
			_, err := read(ctx, b, key)
			require.EqualError(t, err, "read "+url+"/"+key+": no response for 30s")
		}
		require.ErrorContains(t, put(t, b, "no-confirmation", []byte{1}), "no response for 30s")
		require.ErrorContains(t, put(t, b, "not-read", make([]byte, 4<<20)), "no response for 30s")
	})
}

func TestSlowTransferSucceeds(t *testing.T) {
	forEachProtocol(t, func(t *testing.T, http2 bool, url string) {
		const chunk, chunks = 256 << 10, 12
		b := startInBubble(t, http2, func(w http.ResponseWriter, r *http.Request, store *fakeS3) {
			if filepath.Base(r.URL.Path) != "slow" {
				serveBoth(w, r, store)
				return
			}
			w.Header().Set("ETag", "1")
			for range chunks {
				time.Sleep(5 * time.Second)
				if r.Method == http.MethodGet {
					_, _ = w.Write(make([]byte, chunk))
				}
				_, _ = io.CopyN(io.Discard, r.Body, chunk)
			}
			if r.Method == http.MethodPut {
				w.WriteHeader(http.StatusCreated)
			}
		}).open(t.Context(), url)
		require.NoError(t, put(t, b, "slow", make([]byte, chunk*chunks)))
		require.Len(t, get(t, b, "slow", 0, -1), chunk*chunks)

		// Nor does the time count in which the caller pauses.
		require.NoError(t, b.Put(t.Context(), "paced", 2, func(w io.Writer) error {
			_, _ = w.Write([]byte{1})
			time.Sleep(5 * time.Minute)
			_, err := w.Write([]byte{2})
			return err
		}))
		body, err := b.Get(t.Context(), "paced", 0, -1)
		require.NoError(t, err)
		defer body.Close()
		time.Sleep(5 * time.Minute)
		data, err := io.ReadAll(body)
		require.NoError(t, err)
		require.Equal(t, []byte{1, 2}, data)
	})
}

func TestDeadHTTP2ConnectionIsReplaced(t *testing.T) {
	startProvider(t, wellBehaved)
	synctest.Test(t, func(t *testing.T) {
		p := startInBubble(t, true, wellBehaved)
		b := p.open(t.Context(), "s3://tests")
		require.NoError(t, put(t, b, "a", []byte("value")))
		p.lost.Store(p.dials.Load())
		var err error
		for range 10 { // the requests follow each other, so the connection is never idle
			ctx, cancel := context.WithTimeout(t.Context(), 9*time.Second)
			_, err = read(ctx, b, "a")
			cancel()
		}
		require.NoError(t, err)
	})
}

func TestSilentTokenServiceFails(t *testing.T) {
	startProvider(t, wellBehaved)
	token := filepath.Join(t.TempDir(), "token")
	writeFile(t, token, "token")
	t.Setenv("AWS_ACCESS_KEY_ID", "")
	t.Setenv("AWS_WEB_IDENTITY_TOKEN_FILE", token)
	t.Setenv("AWS_ENDPOINT_URL_STS", "https://example.com")
	t.Setenv("AWS_ROLE_ARN", "arn:aws:iam::123456789012:role/zue")
	synctest.Test(t, func(t *testing.T) {
		p := startInBubble(t, true, func(_ http.ResponseWriter, r *http.Request, _ *fakeS3) { hang(r) })
		_, err := read(t.Context(), p.open(t.Context(), "s3://tests"), "a")
		require.EqualError(t, err, "read s3://tests/a: get credentials: no response for 30s")
	})
}

// patient returns a context with patience, and a function that returns the messages since its last call.
func patient(t *testing.T) (ctx context.Context, messages func() string) {
	var mu sync.Mutex
	var text string
	ctx = location.WithPatience(t.Context(), func(message string) {
		mu.Lock()
		defer mu.Unlock()
		text += message + "\n"
	})
	return ctx, func() (all string) {
		mu.Lock()
		defer mu.Unlock()
		all, text = text, ""
		return all
	}
}

func TestPatienceOutlastsAnOutage(t *testing.T) {
	forEachProtocol(t, func(t *testing.T, http2 bool, url string) {
		var outage atomic.Pointer[habit]
		p := startInBubble(t, http2, func(w http.ResponseWriter, r *http.Request, store *fakeS3) {
			if h := outage.Load(); h != nil {
				(*h)(w, r, store)
			} else {
				serveBoth(w, r, store)
			}
		})
		begin := func(h habit, length time.Duration) {
			outage.Store(&h)
			time.AfterFunc(length, func() { outage.Store(nil) })
		}
		ctx, messages := patient(t)
		b := p.open(ctx, url)
		requireValue := func(reason string) {
			t.Helper()
			value, err := read(ctx, b, "a")
			require.NoError(t, err)
			require.Equal(t, "value", value)
			require.Regexp(t, "^waiting for the bucket, for up to 5 minutes: read "+url+"/a: .*"+reason, messages())
			time.Sleep(time.Minute)
		}
		slowDown := refuses(always, 503, "SlowDown")
		begin(slowDown, 3*time.Minute)
		require.ErrorContains(t, put(t, p.open(t.Context(), url), "a", nil), "503", "a server does not wait")
		require.NoError(t, put(t, b, "a", []byte("value")))
		require.Contains(t, messages(), "503 SlowDown")
		time.Sleep(time.Minute)

		begin(func(_ http.ResponseWriter, r *http.Request, _ *fakeS3) { hang(r) }, 3*time.Minute)
		requireValue("no response")

		begin(func(w http.ResponseWriter, r *http.Request, _ *fakeS3) {
			w.Header().Set("Content-Length", "5")
			w.Header().Set("ETag", `"2063c1608d6e0baf80249c42e2be5804"`) // the MD5 of the value
			fmt.Fprint(w, "va")
			w.(http.Flusher).Flush()
			hang(r)
		}, time.Second)
		requireValue("no response")

		p.down.Store(true)
		time.AfterFunc(3*time.Minute, func() { p.down.Store(false) })
		requireValue("connection refused")

		begin(slowDown, 10*time.Minute)
		_, err := read(ctx, b, "a")
		require.ErrorContains(t, err, "gave up after 5 minutes: read "+url+"/a: 503 SlowDown")
	})
}

func TestPatienceDoesNotWaitForMistakes(t *testing.T) {
	startProvider(t, wellBehaved)
	synctest.Test(t, func(t *testing.T) {
		ctx, messages := patient(t)
		requireFails := func(b bucket.Bucket, reason string) {
			t.Helper()
			_, err := read(ctx, b, "a")
			require.ErrorContains(t, err, reason)
			require.Empty(t, messages())
		}
		requireFails(startInBubble(t, false, refuses(always, 403, "AccessDenied")).open(ctx, "s3://tests"), "403")
		p := startInBubble(t, false, refuses(always, 404, "NoSuchBucket"))
		requireFails(p.open(ctx, "s3://tests"), "does not exist")
		p.down.Store(true)
		requireFails(p.open(ctx, "s3://tests"), "connection refused")

		b, err := location.OpenWith(ctx, "s3://tests", func(context.Context, string, string) (net.Conn, error) {
			return nil, &net.OpError{Op: "dial", Err: &net.DNSError{Err: "no such host", IsNotFound: true}}
		})
		require.NoError(t, err)
		requireFails(b, "no such host")
		require.NoError(t, os.Unsetenv("AWS_ACCESS_KEY_ID"))
		requireFails(p.open(ctx, "s3://tests"), "no credentials")
	})
}
