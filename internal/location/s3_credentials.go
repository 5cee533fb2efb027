package location

import (
	"context"
	"errors"
	"fmt"
	"os"
	"sync/atomic"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/credentials/processcreds"
	"golang.org/x/sync/semaphore"
)

// refusalInterval limits how often the AWS credentials are reloaded because S3 has rejected a request. Without the
// limit, a missing permission would make each request run the credential_process program, or call AWS's token service.
const refusalInterval = 5 * time.Second

// s3Credentials is a credentials provider that picks up rotated keys without a restart. The AWS SDK itself renews only
// credentials that state when they expire, and reads its files only once.
type s3Credentials struct {
	load    func(context.Context) (aws.Config, error)
	profile string    // empty unless the location names one
	paths   [2]string // of the credentials file and the config file
	// current is the latest result of load. Only its credentials are used, so that editing the files cannot move a
	// running server to another endpoint.
	current atomic.Pointer[aws.Config]

	reloading   *semaphore.Weighted // guards the fields below; unlike with a mutex, a request can stop waiting for it
	contents    [2]string           // what the two files contained at the last load
	lastRefusal time.Time           // when rejected credentials last caused a reload although the files were unchanged
}

// newS3Credentials loads the AWS configuration, and returns it with a provider that calls load again when the
// credentials change.
func newS3Credentials(
	ctx context.Context, load func(context.Context) (aws.Config, error),
) (*s3Credentials, aws.Config, error) {
	c := &s3Credentials{load: load, reloading: semaphore.NewWeighted(1)}
	c.paths[0], c.paths[1] = awsFiles()
	c.contents = c.readFiles()
	cfg, err := load(ctx)
	c.current.Store(&cfg)
	return c, cfg, err
}

// readFiles returns the contents of the AWS credentials and config files, to detect changes. Sizes and modification
// times would miss some changes, because all keys have the same length.
func (c *s3Credentials) readFiles() (contents [2]string) {
	for i, path := range c.paths {
		data, _ := os.ReadFile(path) // both files are optional
		contents[i] = string(data)
	}
	return contents
}

// reload loads the credentials again if a file has changed, or if the provider has refused them. If that yields no
// credentials, for example because a file is half written, the previous ones stay in use.
func (c *s3Credentials) reload(ctx context.Context, refused bool) {
	if c.reloading.Acquire(ctx, 1) != nil {
		return
	}
	defer c.reloading.Release(1)
	contents := c.readFiles()
	if contents == c.contents {
		if !refused || time.Since(c.lastRefusal) < refusalInterval {
			return
		}
		c.lastRefusal = time.Now()
	}
	cfg, err := c.load(ctx)
	if err != nil {
		return
	}
	_, err = cfg.Credentials.Retrieve(ctx)
	if ctx.Err() != nil {
		return // the next request tries again
	}
	c.contents = contents
	// If the old configuration fails too, take the new one, so that errors describe the current files.
	if err == nil || !c.available(ctx) {
		c.current.Store(&cfg)
	}
}

// available reports whether the current configuration yields credentials.
func (c *s3Credentials) available(ctx context.Context) bool {
	_, err := c.Retrieve(ctx)
	return err == nil
}

// credentialsError says why there are no credentials. It does not wrap the cause, because remote.explain would keep
// only the network error inside.
type credentialsError struct{ error }

// Retrieve implements [aws.CredentialsProvider].
func (c *s3Credentials) Retrieve(ctx context.Context) (aws.Credentials, error) {
	credentials, err := c.current.Load().Credentials.Retrieve(ctx)
	switch {
	case err == nil:
		return credentials, nil
	case errors.Is(err, errSilent):
		return credentials, fmt.Errorf("get credentials: %w", errSilent)
	case errors.As(err, new(*processcreds.ProviderError)): // its text can contain the output of the process
		err = errors.New("credential_process has failed, or has printed something other than credentials")
	case c.profile != "":
		err = fmt.Errorf("no credentials for the profile %q: %v", c.profile, err)
	default:
		err = fmt.Errorf(
			"no credentials: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or give the machine a role: %v", err)
	}
	return credentials, credentialsError{err}
}
