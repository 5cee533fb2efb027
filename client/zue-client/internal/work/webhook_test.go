package work

import (
	"errors"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strconv"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/tests/harness/spelling"
)

func newTestWebhook(t *testing.T, handler http.HandlerFunc) *webhook {
	s := httptest.NewServer(handler)
	t.Cleanup(s.Close)
	o := &workOptions{parallel: 1, webhook: webhookOptions{url: s.URL, timeout: time.Hour}}
	h, err := newWebhook(o, func(time.Duration) {})
	require.NoError(t, err)
	t.Cleanup(h.transport.CloseIdleConnections)
	return h
}

// The values are the test vector of the Standard Webhooks libraries.
func TestSignatureWithSpellingsOfTheSecretFile(t *testing.T) {
	const secret, want = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw\n", "v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE="
	o := &workOptions{webhook: webhookOptions{secretFile: filepath.Join(t.TempDir(), "secret")}}
	for format, data := range spelling.Saved(secret + secret) {
		require.NoError(t, os.WriteFile(o.webhook.secretFile, data, 0o600))
		h, err := newWebhook(o, nil)
		require.NoError(t, err, format)
		header, body := http.Header{}, []byte(`{"test": 2432232314}`)
		require.NoError(t, h.sign(header, "msg_p5jXN8AQM9LWM0D4loKWxJek", time.Unix(1614265330, 0), body))
		require.Equal(t, want+" "+want, header.Get("webhook-signature"), format)
	}
	for _, text := range []string{"", "\n", "whsec_", secret + "hunter 2"} {
		require.NoError(t, os.WriteFile(o.webhook.secretFile, []byte(text), 0o600))
		_, err := newWebhook(o, nil)
		require.ErrorContains(t, err, "--webhook-secret-file")
		require.NotContains(t, err.Error(), "hunter")
	}
}

func TestWebhookID(t *testing.T) {
	first := webhookID("g", &job{})
	require.Equal(t, "msg_25541db2acb569f9d8ec005e79b8b66e", first, "the formula must not change")
	require.Equal(t, first, webhookID("g", &job{deliveries: 2, receipt: "other"}))
	seen := map[string]bool{first: true, webhookID("h", &job{}): true}
	for _, change := range []func(*job){
		func(j *job) { j.Topic = "a" }, func(j *job) { j.Partition = 1 }, func(j *job) { j.Offset = 1 },
		func(j *job) { j.Timestamp = 1 }, func(j *job) { j.Key = []byte("a") }, func(j *job) { j.Value = []byte("a") },
	} {
		var j job
		change(&j)
		seen[webhookID("g", &j)] = true
	}
	require.Len(t, seen, 8)
}

func TestRetryAfter(t *testing.T) {
	for text, want := range map[string]time.Duration{
		"120": 2 * time.Minute, "0": 0, "": 0, "-1": 0, "1.5": 0, "soon": 0, "99999999999999999999999": maxRetryAfter,
		"Mon, 02 Mar 2026 09:01:00 GMT": time.Minute, "Monday, 02-Mar-26 09:01:00 GMT": time.Minute,
		"Mon, 02 Mar 2026 08:00:00 GMT": 0, "Fri, 31 Dec 9999 23:59:59 GMT": maxRetryAfter,
	} {
		header := http.Header{"Retry-After": {text}}
		require.Equal(t, want, retryAfter(header, spelling.Instant), text)
		header.Set("Date", spelling.Instant.Format(http.TimeFormat))
		require.Equal(t, want, retryAfter(header, spelling.Instant.Add(time.Hour)), "%s with a wrong clock", text)
	}
}

func TestWebhookStatuses(t *testing.T) {
	h := newTestWebhook(t, func(w http.ResponseWriter, r *http.Request) {
		status, _ := strconv.Atoi(r.URL.Path[1:])
		w.Header().Set("Location", "/200")
		w.Header().Set("Retry-After", "7")
		w.WriteHeader(status)
	})
	h.rejectStatuses = []int{409}
	base := h.url
	for want, statuses := range map[string][]int{
		"done": {200, 202, 204}, "rejected": {409}, "failed": {400, 413, 422, 500, 504},
		"outage": {301, 302, 307, 308, 401, 403, 404, 405, 410, 502}, "outage and pause": {429, 503},
	} {
		for _, status := range statuses {
			var pause string
			h.pauseWorker = func(time.Duration) { pause = " and pause" }
			h.url = base + "/" + strconv.Itoa(status)
			got := "failed"
			switch err := h.handle(&job{}, nil); {
			case err == nil:
				got = "done"
			case errors.As(err, new(rejectionError)):
				got = "rejected"
			case errors.As(err, new(outageError)):
				got = "outage"
			}
			require.Equal(t, want, got+pause, status)
		}
	}
}

func TestWebhookResponsesAreBounded(t *testing.T) {
	h := newTestWebhook(t, func(w http.ResponseWriter, _ *http.Request) {
		for err := error(nil); err == nil; {
			_, err = w.Write(make([]byte, 1<<16))
		}
	})
	require.NoError(t, h.handle(&job{}, nil))
	_, err := (&queueWorker{workOptions: workOptions{output: "results"}, handler: h}).handle(&job{})
	require.ErrorContains(t, err, "the webhook's output must be at most 5MiB")
}

func TestPartialResponseIsNoOutput(t *testing.T) {
	h := newTestWebhook(t, func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Length", "10")
		_, _ = io.WriteString(w, "half")
	})
	require.ErrorIs(t, h.handle(&job{}, io.Discard), io.ErrUnexpectedEOF)
}

func TestWebhookTimeout(t *testing.T) {
	h := newTestWebhook(t, func(_ http.ResponseWriter, r *http.Request) {
		_, _ = io.Copy(io.Discard, r.Body)
		<-r.Context().Done()
	})
	h.timeout = 20 * time.Millisecond
	require.ErrorContains(t, h.handle(&job{}, nil), "no complete response within 20ms")
}

func TestUntrustedCertificateIsAnOutage(t *testing.T) {
	s := httptest.NewTLSServer(http.NotFoundHandler())
	defer s.Close()
	h := newTestWebhook(t, nil)
	h.url = s.URL
	err := h.handle(&job{}, nil)
	require.ErrorAs(t, err, new(outageError))
	require.ErrorContains(t, err, "certificate")
}

func TestPauseIsLimited(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var g failureGuard
		require.Negative(t, g.remainingPause())
		g.pauseFor(time.Hour)
		g.pauseFor(time.Second)
		require.Equal(t, time.Minute, g.remainingPause())
	})
}

func TestTemporaryFailureToDecodeIsAnOutage(t *testing.T) {
	for _, part := range []string{"key", "value"} {
		j := job{recordJSON: []byte(`{"` + part + `_decode_error":"temporary failure: overloaded"}`)}
		require.ErrorAs(t, j.decode(), new(outageError), part)
	}
}
