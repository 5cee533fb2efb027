package location

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws/retry"

	"github.com/zue-log/zue/storage/bucket"
)

const (
	// attempts is how often a request is sent. The average pause after the first attempt is firstPause, and doubles
	// up to maxPause.
	attempts   = 8
	firstPause = 25 * time.Millisecond
	maxPause   = time.Second

	// With patience, a request is repeated for maxWait, and the pauses grow to maxPatientPause.
	maxWait         = 5 * time.Minute
	maxPatientPause = 10 * time.Second
	// The user is told once a request has waited for noticeDelay, and at most once in each noticeInterval.
	noticeDelay    = time.Second
	noticeInterval = 15 * time.Second
)

// errNotListing is the error for a successful response that an SDK would take for an empty listing.
var errNotListing = errors.New(
	"the response is not a listing of objects: check the endpoint, which must not contain the bucket's name")

// responseError is an error response of a provider.
type responseError struct {
	status        int
	code, message string
}

// Error implements error.
func (e *responseError) Error() string { return fmt.Sprintf("%d %s: %s", e.status, e.code, e.message) }

// responseIn returns the HTTP error response that err wraps. If there is none, it returns an empty one instead of nil.
func responseIn(err error) *responseError {
	response, _ := errors.AsType[*responseError](err)
	return cmp.Or(response, &responseError{})
}

func (e *responseError) hasCode(codes ...string) bool { return slices.Contains(codes, e.code) }

func (e *responseError) isMissingObject() bool { return e.hasCode("NoSuchKey", "BlobNotFound") }

func (e *responseError) isMissingBucket() bool { return e.hasCode("NoSuchBucket", "ContainerNotFound") }

// mayNeedNewCredentials reports whether the request might succeed with other credentials.
func (e *responseError) mayNeedNewCredentials() bool {
	return e.status == http.StatusUnauthorized || e.status == http.StatusForbidden ||
		e.hasCode("ExpiredToken", "InvalidToken")
}

// isTransient reports whether the same request may succeed a moment later.
func (e *responseError) isTransient() bool {
	switch e.status {
	case http.StatusRequestTimeout, http.StatusTooManyRequests:
		// Tigris sheds load with 408; Google, Oracle and R2 with 429.
		return true
	case http.StatusNotImplemented, http.StatusInsufficientStorage:
		return false
	}
	return e.status >= http.StatusInternalServerError ||
		e.hasCode("RequestTimeout", "SlowDown", "OperationAborted", "InternalError")
}

// isTimeout reports whether a request has failed because nothing came back in time.
func isTimeout(err error) bool {
	network, ok := errors.AsType[net.Error](err)
	return errors.Is(err, errSilent) || ok && network.Timeout()
}

// isTransient reports whether a request should be repeated. A timeout is not repeated, so that the caller learns of it
// soon.
func isTransient(err error) bool {
	if isTimeout(err) {
		return false
	}
	connectionBroke := errors.Is(err, io.ErrUnexpectedEOF) || errors.Is(err, io.EOF) ||
		errors.As(err, new(connectionError))
	return connectionBroke ||
		responseIn(err).isTransient() ||
		retry.RetryableConnectionError{}.IsErrorRetryable(err).Bool()
}

// isOutage reports whether a command should wait for an error to pass. Until the store has responded once, a refused
// connection, an unknown host or missing credentials are more likely a mistake in the settings.
func (b *remote) isOutage(err error) bool {
	switch {
	case responseIn(err).status != 0:
		return responseIn(err).isTransient()
	case b.hasResponded.Load():
		return isTimeout(err) || isTransient(err) || errors.As(err, new(credentialsError))
	}
	return isTimeout(err) && !errors.As(err, new(*net.DNSError))
}

// patience makes the requests of a command outlast an outage of the store.
type patience struct {
	notify func(message string)

	mu         sync.Mutex // guards notifiedAt, and serializes the calls of notify
	notifiedAt time.Time
}

type patienceKey struct{}

// WithPatience returns a context for [Open] with which a bucket repeats each request for minutes if the store is
// overloaded or does not respond. It is for commands that would otherwise lose their work. While requests wait, notify
// gets a message for the user now and then.
func WithPatience(ctx context.Context, notify func(message string)) context.Context {
	return context.WithValue(ctx, patienceKey{}, &patience{notify: notify})
}

// announce tells the user why a request waits, unless another request has just done so.
func (p *patience) announce(reason error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if time.Since(p.notifiedAt) >= noticeInterval {
		p.notifiedAt = time.Now()
		p.notify(fmt.Sprintf("waiting for the bucket, for up to %.0f minutes: %v", maxWait.Minutes(), reason))
	}
}

// try calls request, and retries it with exponential backoff and jitter after a transient error or a change of
// credentials. The SDKs' own retries are of no use, because they can neither resend a streamed body nor resume a
// download. verb, such as "read", and key are only for the error message, from which all secrets are redacted.
func (b *remote) try(ctx context.Context, verb, key string, request func() error) error {
	began, pause := time.Now(), firstPause
	for attempt := 1; ; attempt++ {
		secrets, rotated, err := b.attempt(ctx, request)
		if err == nil || ctx.Err() != nil {
			return ctx.Err()
		}
		explained := b.explain(verb, key, err, secrets)
		patient := b.patience != nil && b.isOutage(err)
		switch {
		case patient && time.Since(began) >= maxWait:
			return fmt.Errorf("gave up after %.0f minutes: %w", maxWait.Minutes(), explained)
		case patient:
			if time.Since(began) >= noticeDelay {
				b.patience.announce(explained)
			}
			pause = min(pause, maxPatientPause)
		case attempt < attempts && (rotated || isTransient(err)):
			pause = min(pause, maxPause)
		default:
			return explained
		}
		select {
		case <-time.After(pause/2 + rand.N(pause)):
		case <-ctx.Done():
			return fmt.Errorf("%w, after this error: %v", ctx.Err(), explained)
		}
		pause *= 2
	}
}

// attempt calls request once. It returns the secrets to redact from the error, and whether the provider has rejected
// credentials that have been replaced since.
func (b *remote) attempt(ctx context.Context, request func() error) (secrets []string, rotated bool, err error) {
	const notRefused = false
	secrets, err = b.service.authenticate(ctx, notRefused)
	if err != nil {
		return secrets, false, err
	}
	err = request()
	if err == nil || responseIn(err).status != 0 {
		b.hasResponded.Store(true)
	}
	if err == nil || ctx.Err() != nil {
		return secrets, false, err
	}
	refused := responseIn(err).mayNeedNewCredentials()
	newSecrets, reloadErr := b.service.authenticate(ctx, refused)
	if refused && reloadErr != nil {
		err = fmt.Errorf("%v; cannot load new credentials: %v", err, reloadErr)
	}
	return slices.Concat(secrets, newSecrets), refused && !slices.Equal(secrets, newSecrets), err
}

// explain turns the error of a request into a short message for the user. It redacts the given secrets, because some
// providers echo them. The result wraps only the provider's error response, if any. Other errors become plain text, so
// that callers cannot mistake the fs.ErrNotExist of a missing credentials file for a missing object.
func (b *remote) explain(verb, key string, err error, secrets []string) error {
	redact := func(text string) string {
		for _, secret := range secrets {
			if secret != "" {
				text = strings.ReplaceAll(text, secret, "***")
			}
		}
		return fmt.Sprintf("%.500s", strings.Join(strings.Fields(text), " "))
	}
	if response := *responseIn(err); response.status != 0 {
		response.message = redact(response.message)
		if response.isMissingBucket() {
			response.message = fmt.Sprintf("%q does not exist: check its name and the endpoint", b.name)
		}
		return fmt.Errorf("%s %s: %w", verb, bucket.Join(b, key), &response)
	}
	if connection, ok := errors.AsType[connectionError](err); ok { // the SDK adds nothing of interest
		err = connection
	}
	if request, ok := errors.AsType[*url.Error](err); ok { // its URL can contain a signature
		err = request.Err
	}
	return fmt.Errorf("%s %s: %s", verb, bucket.Join(b, key), redact(err.Error()))
}
