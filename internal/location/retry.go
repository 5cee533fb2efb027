package location

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws/retry"
)

const (
	// attempts is how often a request is sent. The pause after the first attempt is firstPause, and doubles up to
	// maxPause.
	attempts   = 8
	firstPause = 25 * time.Millisecond
	maxPause   = time.Second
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

// isTransient reports whether a request should be repeated. A timeout is not repeated, so that the caller learns of it
// soon.
func isTransient(err error) bool {
	if network, ok := errors.AsType[net.Error](err); ok && network.Timeout() {
		return false
	}
	connectionBroke := errors.Is(err, io.ErrUnexpectedEOF) || errors.Is(err, io.EOF) ||
		errors.As(err, new(*net.OpError))
	return connectionBroke ||
		responseIn(err).isTransient() ||
		retry.RetryableConnectionError{}.IsErrorRetryable(err).Bool()
}

// try calls request, and retries it with exponential backoff after a transient error or a change of credentials. The
// SDKs' own retries are of no use, because they cannot resend a streamed body. verb, such as "read", and key are only
// for the error message, from which all secrets are redacted.
func (b *remote) try(ctx context.Context, verb, key string, request func() error) error {
	const notRefused = false
	pause := firstPause
	for attempt := 1; ; attempt++ {
		secrets, err := b.service.authenticate(ctx, notRefused)
		if err != nil {
			return cmp.Or(ctx.Err(), b.explain(verb, key, err, secrets))
		}
		err = request()
		if err == nil || ctx.Err() != nil {
			return cmp.Or(ctx.Err(), err)
		}
		// If the provider has rejected the credentials, reload them. A retry is worthwhile only if they have changed.
		refused := responseIn(err).mayNeedNewCredentials()
		newSecrets, reloadErr := b.service.authenticate(ctx, refused)
		if refused && reloadErr != nil {
			err = fmt.Errorf("%v; cannot load new credentials: %v", err, reloadErr)
		}
		rotated := refused && !slices.Equal(secrets, newSecrets)
		worthRetrying := rotated || isTransient(err)
		if attempt == attempts || !worthRetrying {
			return b.explain(verb, key, err, slices.Concat(secrets, newSecrets))
		}
		select {
		case <-time.After(pause):
		case <-ctx.Done():
		}
		pause = min(2*pause, maxPause)
	}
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
		return fmt.Errorf("%s %s/%s: %w", verb, b, key, &response)
	}
	if request, ok := errors.AsType[*url.Error](err); ok { // its URL can contain a signature
		err = request.Err
	}
	return fmt.Errorf("%s %s/%s: %s", verb, b, key, redact(err.Error()))
}
