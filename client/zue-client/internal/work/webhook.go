package work

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptrace"
	"net/url"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"github.com/spf13/pflag"
	standardwebhooks "github.com/standard-webhooks/standard-webhooks/libraries/go"

	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/internal/usertext"
)

const (
	// maxRetryAfter is the longest delay that the server accepts for a job.
	maxRetryAfter = 7 * 24 * time.Hour
	// maxUnusedBytes limits the headers of a response, and how much of an unwanted body is read so that its connection
	// can be used again.
	maxUnusedBytes = 64 << 10
)

// outageStatuses say that the URL or the secret is wrong, or that the webhook is down or overloaded. Redirects do too.
var outageStatuses = []int{
	http.StatusUnauthorized, http.StatusForbidden, http.StatusNotFound, http.StatusMethodNotAllowed,
	http.StatusProxyAuthRequired, http.StatusGone, http.StatusMisdirectedRequest, http.StatusTooManyRequests,
	http.StatusBadGateway, http.StatusServiceUnavailable,
}

// webhookOptions are the flags of "zue-client work" that concern a webhook.
type webhookOptions struct {
	url, secretFile string // "": not given
	timeout         time.Duration
	// rejectStatuses is empty by default, because frameworks and proxies send 400 and 422 by themselves, and would
	// reject all jobs after a bad deployment.
	rejectStatuses []int
}

func (o *webhookOptions) addFlags(flags *pflag.FlagSet) {
	flags.StringVar(&o.url, "url", "", "post each record to the webhook at this `URL` instead of running a command")
	flags.StringVar(&o.secretFile, "webhook-secret-file", "",
		"with --url: sign requests by the Standard Webhooks convention, with each secret (whsec_...) in this `file`")
	flags.DurationVar(&o.timeout, "webhook-timeout", 30*time.Second,
		"with --url: fail a job if the webhook has not responded after this `duration`")
	flags.IntSliceVar(&o.rejectStatuses, "reject-status", nil,
		"with --url: reject a record if the response has one of these `statuses`, such as 422")
}

// check validates the flags. Its errors do not repeat the URL, which may contain a token.
func (o *webhookOptions) check(flags *pflag.FlagSet) error {
	if !flags.Changed("url") {
		for _, name := range []string{"webhook-secret-file", "webhook-timeout", "reject-status"} {
			if flags.Changed(name) {
				return program.Usagef("--%s needs --url", name)
			}
		}
		return nil
	}
	o.url = strings.TrimSpace(o.url)
	switch u, err := url.Parse(o.url); {
	case err != nil || u.Hostname() == "" || u.Scheme != "http" && u.Scheme != "https":
		return program.Usagef("--url: must be a URL such as https://example.com/jobs or http://localhost:8080/jobs")
	case u.User != nil:
		return program.Usagef("--url: must not have a user or a password: authenticate with --webhook-secret-file")
	case flags.Changed("webhook-secret-file") && o.secretFile == "":
		return program.Usagef(`--webhook-secret-file "": must not be empty`)
	case o.timeout <= 0:
		return program.Usagef("--webhook-timeout %s: must be positive", units.Duration(o.timeout))
	}
	for _, status := range o.rejectStatuses {
		if status < 400 || status > 499 {
			return program.Usagef("--reject-status %d: must be between 400 and 499", status)
		}
	}
	return nil
}

// webhook is the handler that posts each job to a URL.
type webhook struct {
	webhookOptions
	group   string
	signers []*standardwebhooks.Webhook
	// transport is used without an http.Client, so that no redirect can send a job or its signature elsewhere.
	transport   *http.Transport
	pauseWorker func(time.Duration)
}

// newWebhook reads the secrets, and returns a webhook. It calls pauseWorker when it should get no new jobs for a time.
func newWebhook(o *workOptions, pauseWorker func(time.Duration)) (*webhook, error) {
	transport := http.DefaultTransport.(*http.Transport).Clone()
	transport.MaxConnsPerHost = o.parallel
	transport.MaxIdleConnsPerHost = o.parallel
	transport.MaxIdleConns = o.parallel
	transport.MaxResponseHeaderBytes = maxUnusedBytes
	// Without pings, all requests would keep timing out on an HTTP/2 connection whose peer has vanished.
	transport.HTTP2 = &http.HTTP2Config{SendPingTimeout: 15 * time.Second}
	h := &webhook{webhookOptions: o.webhook, group: o.group, transport: transport, pauseWorker: pauseWorker}
	if h.secretFile == "" {
		return h, nil
	}
	data, err := os.ReadFile(program.FromCaller(h.secretFile))
	if err != nil {
		return nil, fmt.Errorf("--webhook-secret-file: %w", err)
	}
	secrets, _ := usertext.Secrets(data)
	if len(secrets) == 0 {
		return nil, fmt.Errorf("--webhook-secret-file %s: has no secret", h.secretFile)
	}
	for i, secret := range secrets {
		signer, err := standardwebhooks.NewWebhook(secret)
		if err != nil {
			return nil, fmt.Errorf(`--webhook-secret-file %s: secret %d must be "whsec_" and a key in base64`,
				h.secretFile, i+1)
		}
		h.signers = append(h.signers, signer)
	}
	return h, nil
}

func (*webhook) name() string        { return "the webhook" }
func (*webhook) howToReject() string { return "a status that you list in --reject-status" }

func (h *webhook) handle(j *job, output io.Writer) error {
	tooSlow := fmt.Errorf("no complete response within %s (--webhook-timeout)", units.Duration(h.timeout))
	ctx, cancel := context.WithTimeoutCause(context.Background(), h.timeout, tooSlow)
	defer cancel()
	var connected atomic.Bool
	trace := &httptrace.ClientTrace{GotConn: func(httptrace.GotConnInfo) { connected.Store(true) }}
	request, err := h.newRequest(httptrace.WithClientTrace(ctx, trace), j)
	if err != nil {
		return fatalError{fmt.Errorf("prepare the request: %w", err)}
	}
	response, err := h.transport.RoundTrip(request)
	switch {
	case err != nil && !connected.Load():
		return outageError{fmt.Errorf("connect to the webhook: %w", err)}
	case err != nil: // the job may have crashed the webhook, or take too long
		return fmt.Errorf("call the webhook: %w", err)
	}
	defer response.Body.Close()
	if response.StatusCode/100 != 2 {
		return h.failure(j, response)
	}
	if output == nil {
		_, _ = io.CopyN(io.Discard, response.Body, maxUnusedBytes) // the status has already said that the job is done
		return nil
	}
	// One byte beyond the limit lets output notice that the body is too long.
	if _, err := io.Copy(output, io.LimitReader(response.Body, maxOutputBytes+1)); err != nil {
		return fmt.Errorf("read the webhook's response: %w", err)
	}
	return nil
}

// newRequest returns the signed request for a job. The key and the headers are in the body, because the signature does
// not cover HTTP headers, and servers limit their size and their characters.
func (h *webhook) newRequest(ctx context.Context, j *job) (*http.Request, error) {
	body := cli.JSONLine(map[string]any{"group": h.group, "delivery_count": j.deliveries, "record": j.recordJSON})
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, h.url, bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	request.Header.Set("Content-Type", "application/json")
	request.Header.Set("User-Agent", "zue-client")
	return request, h.sign(request.Header, webhookID(h.group, j), time.Now(), body)
}

// sign sets the headers of the Standard Webhooks convention, with one signature for each secret.
func (h *webhook) sign(header http.Header, id string, now time.Time, body []byte) error {
	header.Set(standardwebhooks.HeaderWebhookID, id)
	header.Set(standardwebhooks.HeaderWebhookTimestamp, strconv.FormatInt(now.Unix(), 10))
	var signatures []string
	for _, signer := range h.signers {
		signature, err := signer.Sign(id, now, body)
		if err != nil {
			return err
		}
		signatures = append(signatures, signature)
	}
	if len(signatures) > 0 {
		header.Set(standardwebhooks.HeaderWebhookSignature, strings.Join(signatures, " "))
	}
	return nil
}

// webhookID returns the id by which a webhook recognizes a job that it has already done. The id depends on the record's
// contents too, because offsets repeat in another cluster, after a restore, and in a topic that is created again.
// The formula must not change, because workers of different versions can get the same job.
func webhookID(group string, j *job) string {
	hash := sha256.New()
	fmt.Fprintf(hash, "%x %x %d %d %d %x %x", group, j.Topic, j.Partition, j.Offset, j.Timestamp, j.Key, j.Value)
	for _, h := range j.Headers {
		fmt.Fprintf(hash, " %x %x", h.Key, h.Value)
	}
	return fmt.Sprintf("msg_%x", hash.Sum(nil)[:16])
}

// failure returns the error for a response whose status is not a success, and applies its Retry-After.
func (h *webhook) failure(j *job, response *http.Response) error {
	status := response.StatusCode
	err := fmt.Errorf("status %d", status)
	body, _ := io.ReadAll(io.LimitReader(response.Body, maxUnusedBytes)) // the body only improves the message
	if body = bytes.TrimSpace(body); len(body) > 0 {
		err = fmt.Errorf("status %d (%.200q)", status, body)
	}
	if slices.Contains(h.rejectStatuses, status) {
		return rejectionError{err}
	}
	j.retryAfter = retryAfter(response.Header, time.Now())
	if status == http.StatusTooManyRequests || status == http.StatusServiceUnavailable {
		h.pauseWorker(j.retryAfter)
	}
	switch {
	case status/100 == 3:
		location := response.Header.Get("Location")
		return outageError{fmt.Errorf("status %d (a redirect to %.200q, which work does not follow)", status, location)}
	case slices.Contains(outageStatuses, status):
		return outageError{err}
	}
	return err
}

// retryAfter returns the delay in a response's Retry-After, or 0 if there is no valid one. A date is relative to the
// response's Date, because the webhook's clock may differ from ours.
func retryAfter(header http.Header, now time.Time) time.Duration {
	text := header.Get("Retry-After")
	if seconds, err := strconv.ParseUint(text, 10, 32); err == nil || errors.Is(err, strconv.ErrRange) {
		return min(time.Duration(seconds)*time.Second, maxRetryAfter)
	}
	at, err := http.ParseTime(text)
	if err != nil {
		return 0
	}
	if sentAt, err := http.ParseTime(header.Get("Date")); err == nil {
		now = sentAt
	}
	return min(max(at.Sub(now), 0), maxRetryAfter)
}
