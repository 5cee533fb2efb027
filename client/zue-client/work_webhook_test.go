package main

import (
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	standardwebhooks "github.com/standard-webhooks/standard-webhooks/libraries/go"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/tests/harness"
)

// postJobs runs work with a webhook, for the group "g" in the topic default.
func postJobs(t *testing.T, nodes, flags string, webhook http.HandlerFunc) result {
	s := httptest.NewServer(webhook)
	defer s.Close()
	return runCommand(t.Context(), nil, strings.Fields("work default -g g -b "+nodes+" --url "+s.URL+" "+flags)...)
}

func TestWebhookDecidesByStatus(t *testing.T) {
	t.Parallel()
	port, _ := startServer(t, "done", "bad", "flaky")
	run := runOn(t, port)
	require.Equal(t, exitOK, run("", "topic create results").code)
	require.Equal(t, exitOK, run("", "group alter g share.retry.backoff.ms=0").code)
	const secret = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw"
	file := filepath.Join(t.TempDir(), "secret")
	require.NoError(t, os.WriteFile(file, []byte("whsec_b2xkZXI=\n"+secret), 0o600))
	verifier, err := standardwebhooks.NewWebhook(secret)
	require.NoError(t, err)

	var ids harness.Output
	flags := "--until-empty --output results --reject-status 422 --webhook-secret-file " + file
	got := postJobs(t, "127.0.0.1:"+port, flags, func(w http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		assert.NoError(t, verifier.Verify(body, r.Header))
		var job struct {
			Group  string
			Count  int `json:"delivery_count"`
			Record struct{ Topic, Value string }
		}
		assert.NoError(t, json.Unmarshal(body, &job))
		fmt.Fprintln(&ids, r.Header.Get("webhook-id"))
		switch {
		case job.Record.Value == "bad":
			w.WriteHeader(http.StatusUnprocessableEntity)
		case job.Record.Value == "flaky" && job.Count == 1:
			w.WriteHeader(http.StatusInternalServerError)
		}
		fmt.Fprint(w, job)
	})
	require.Equal(t, exitOK, got.code, got.stderr)
	require.Contains(t, got.stderr, `offset 1 of default/0: status 422 ("{g 1 {default bad}}"): rejecting the record`)
	require.Equal(t, ok("{g 1 {default done}}\n{g 2 {default flaky}}\n"), run("", "consume results"))
	id := strings.Fields(ids.String())
	require.Len(t, id, 4)
	require.NotEqual(t, id[0], id[2])
	require.Equal(t, id[2], id[3])
}

// The webhook has worked, and the failures are too few to look like a broken worker. Each job has only one attempt.
func TestWebhookOutageDropsNoJob(t *testing.T) {
	t.Parallel()
	statuses := []int{200, 404, 200, 401, 403, 200, 307, 503}
	port, _ := startServer(t)
	run := runOn(t, port)
	require.Equal(t, exitOK, run(strings.Repeat("x\n", len(statuses)), "produce default").code)
	require.Equal(t, exitOK, run("", "group alter g share.delivery.count.limit=1").code)
	var requests atomic.Int32
	got := postJobs(t, "127.0.0.1:"+port, "--until-empty", func(w http.ResponseWriter, r *http.Request) {
		assert.Equal(t, "/", r.URL.Path)
		if i := int(requests.Add(1)) - 1; i < len(statuses) {
			w.Header().Set("Location", "/elsewhere")
			w.WriteHeader(statuses[i])
		}
	})
	require.Equal(t, exitOK, got.code, got.stderr)
	require.EqualValues(t, len(statuses)+5, requests.Load())
	require.Equal(t, ok("no failed jobs\n"), run("", "group failed"))
}

func TestWorkGivesUpOnAWrongURL(t *testing.T) {
	t.Parallel()
	port, _ := startServer(t, "a", "b", "c", "d", "e")
	got := postJobs(t, "127.0.0.1:"+port, "--until-empty --give-up-after 1ns", http.NotFound)
	require.Equal(t, exitFailed, got.code)
	require.Regexp(t, "the webhook keeps failing, last with status 404.*the jobs remain in the queue", got.stderr)
}

// Each round ends only when all its requests have arrived, so that it needs all the connections.
func TestWebhookReusesConnections(t *testing.T) {
	t.Parallel()
	const parallel, rounds = 64, 4
	port, _ := startServer(t)
	require.Equal(t, exitOK, runOn(t, port)(strings.Repeat("x\n", parallel*rounds), "produce default").code)
	var mu sync.Mutex
	connections, requests, roundEnds := map[string]bool{}, 0, make(chan struct{})
	got := postJobs(t, "127.0.0.1:"+port, "--until-empty --parallel 64", func(w http.ResponseWriter, r *http.Request) {
		mu.Lock()
		connections[r.RemoteAddr] = true
		ends := roundEnds
		requests++
		if requests%parallel == 0 {
			close(roundEnds)
			roundEnds = make(chan struct{})
		}
		mu.Unlock()
		<-ends
		fmt.Fprint(w, "a body that nobody needs")
	})
	require.Equal(t, ok(""), got)
	require.Len(t, connections, parallel)
}

// The fake node has a short lock, and the webhook responds only after a renewal.
func TestWebhookRenewsAndDelays(t *testing.T) {
	t.Parallel()
	for status, want := range map[int]string{
		http.StatusInternalServerError: `{"delay":"3600000ms","release":["r"]}`,
		http.StatusTooManyRequests:     `{"delay":"3600000ms","postpone":["r"]}`,
	} {
		var requests harness.Output
		renewed := make(chan struct{})
		noteRenewal := sync.OnceFunc(func() { close(renewed) })
		node := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			body, _ := io.ReadAll(r.Body)
			fmt.Fprintf(&requests, "%s", body)
			if strings.Contains(string(body), "renew") {
				noteRenewal()
			}
			fmt.Fprint(w, `{"lock_ms":3,"delivery_limit":5,"deliveries":[{"receipt":"r","record":{"value":""}}]}`)
		}))
		got := postJobs(t, node.Listener.Addr().String(), "-n 1", func(w http.ResponseWriter, _ *http.Request) {
			<-renewed
			w.Header().Set("Retry-After", "3600")
			w.WriteHeader(status)
		})
		node.Close()
		require.Equal(t, exitOK, got.code, got.stderr)
		require.Contains(t, requests.String(), want)
	}
}

func TestWebhookUsage(t *testing.T) {
	t.Parallel()
	s := httptest.NewServer(http.NotFoundHandler())
	defer s.Close()
	address := s.Listener.Addr().String()
	for args, want := range map[string]string{
		"--url= ": "must be a URL", "--url ADDRESS": "must be a URL", "--url ftp://ADDRESS": "must be a URL",
		"--url http://ann:hunter2@ADDRESS":            "must not have a user",
		"--url http://ADDRESS -- cat":                 "no command",
		"--url http://ADDRESS --reject-status 503":    "between 400 and 499",
		"--url http://ADDRESS --webhook-timeout 0s":   "must be positive",
		"--url http://ADDRESS --webhook-secret-file=": "must not be empty",
		"--reject-status 422 -- cat":                  "needs --url",
	} {
		line := strings.ReplaceAll("work t -g g -b ADDRESS "+args, "ADDRESS", address)
		got := runCommand(t.Context(), nil, strings.Fields(line)...)
		require.Equal(t, exitUsage, got.code, args)
		require.Contains(t, got.stderr, want)
		require.NotContains(t, got.stderr, "hunter2")
	}
}
