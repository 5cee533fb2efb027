package location

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net"
	"net/http"
	"path"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/aws/ratelimit"
	"github.com/aws/aws-sdk-go-v2/aws/retry"
	v4 "github.com/aws/aws-sdk-go-v2/aws/signer/v4"
	awshttp "github.com/aws/aws-sdk-go-v2/aws/transport/http"
	"github.com/aws/aws-sdk-go-v2/config"
	"github.com/aws/aws-sdk-go-v2/credentials/processcreds"
	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/aws/aws-sdk-go-v2/service/s3/types"
	"github.com/aws/smithy-go"
	"github.com/aws/smithy-go/logging"
	_ "golang.org/x/crypto/x509roots/fallback" // for machines without authorities, such as the container image

	"github.com/zue-log/zue/storage/bucket"
)

const (
	// attempts is how often a request is sent. The pause after the first attempt is firstPause, and doubles up to maxPause.
	attempts   = 8
	firstPause = 25 * time.Millisecond
	maxPause   = time.Second
	// stallTimeout ends a request that sends and receives nothing for this long.
	stallTimeout = 30 * time.Second
	// maxDeleted is the number of keys that S3 accepts in one request.
	maxDeleted = 1000
	// idleConnections covers the parallel requests of a restore.
	idleConnections = 32
)

// s3Bucket is a prefix in a bucket of S3.
type s3Bucket struct {
	client       *s3.Client
	name, prefix string
	retryable    retry.IsErrorRetryables
	credentials  atomic.Pointer[aws.Credentials] // the latest ones, to remove them from errors
}

func openS3(ctx context.Context, name, prefix string) (*s3Bucket, error) {
	transport := awshttp.NewBuildableClient().WithTransportOptions(func(t *http.Transport) {
		dial := t.DialContext
		t.MaxIdleConnsPerHost = idleConnections
		t.DialContext = func(ctx context.Context, network, address string) (net.Conn, error) {
			conn, err := dial(ctx, network, address)
			if err != nil {
				return nil, err
			}
			return stallConn{conn}, nil
		}
	})
	b := &s3Bucket{name: name, prefix: prefix, retryable: retry.DefaultRetryables}
	cfg, err := config.LoadDefaultConfig(ctx, config.WithHTTPClient(transport), config.WithLogger(logging.Nop{}), config.WithDefaultRegion("us-east-1"))
	if err != nil {
		return nil, fmt.Errorf("read the configuration of the AWS SDK: %w", err)
	}
	b.client = s3.NewFromConfig(cfg, b.configure)
	return b, nil
}

func (b *s3Bucket) configure(o *s3.Options) {
	endpoint := aws.ToString(o.BaseEndpoint)
	o.UsePathStyle = endpoint != "" // other servers than Amazon's seldom have a host name for each bucket
	o.ResponseChecksumValidation = aws.ResponseChecksumValidationWhenRequired
	if strings.HasPrefix(endpoint, "http://") { // without TLS, the SDK would have to read each object twice
		o.RequestChecksumCalculation = aws.RequestChecksumCalculationWhenRequired
	}
	o.Retryer = retry.NewStandard(func(r *retry.StandardOptions) {
		r.RateLimiter, r.MaxAttempts = ratelimit.None, 1 // see s3Bucket.try
	})
	o.RetryMaxAttempts = 0
	if provider := o.Credentials; provider != nil {
		o.Credentials = aws.CredentialsProviderFunc(func(ctx context.Context) (aws.Credentials, error) {
			c, err := provider.Retrieve(ctx)
			if errors.As(err, new(*processcreds.ProviderError)) { // its text can have the output of the process
				return c, &credentialsError{"credential_process has failed, or has printed something else than credentials"}
			}
			if err != nil {
				return c, &credentialsError{"no credentials: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or give the machine a role: " + err.Error()}
			}
			b.credentials.Store(&c)
			return c, nil
		})
	}
}

// credentialsError says why there are no credentials.
type credentialsError struct{ text string }

// Error implements error.
func (e *credentialsError) Error() string { return e.text }

// stallConn is a connection that fails after stallTimeout without a read or a write.
type stallConn struct{ net.Conn }

// Read implements io.Reader.
func (c stallConn) Read(p []byte) (int, error) {
	_ = c.SetDeadline(time.Now().Add(stallTimeout)) // the read fails if the connection is closed
	return c.Conn.Read(p)
}

// Write implements io.Writer. It also extends the deadline of a read that waits for the answer.
func (c stallConn) Write(p []byte) (int, error) {
	_ = c.SetDeadline(time.Now().Add(stallTimeout))
	return c.Conn.Write(p)
}

// String implements [bucket.Bucket].
func (b *s3Bucket) String() string { return "s3://" + path.Join(b.name, b.prefix) }

func (b *s3Bucket) key(key string) *string { return new(path.Join(b.prefix, key)) }

// try makes a request, and repeats it after errors that may pass. The SDK cannot do that for a body that is a stream. A timeout is not
// repeated, so that the caller learns of it soon.
func (b *s3Bucket) try(ctx context.Context, verb, key string, request func() error) error {
	for attempt, pause := 1, firstPause; ; attempt, pause = attempt+1, min(2*pause, maxPause) {
		err := request()
		if err == nil || ctx.Err() != nil {
			return cmp.Or(ctx.Err(), err)
		}
		timeout, isNetwork := errors.AsType[net.Error](err)
		again := errors.Is(err, io.ErrUnexpectedEOF) || b.retryable.IsErrorRetryable(err).Bool()
		if !again || attempt == attempts || isNetwork && timeout.Timeout() {
			return b.explain(verb, key, err)
		}
		select {
		case <-time.After(pause):
		case <-ctx.Done():
		}
	}
}

// explain returns a short error without credentials. Some servers repeat them in their answers.
func (b *s3Bucket) explain(verb, key string, err error) error {
	text, status, code := err.Error(), 0, ""
	if op, ok := errors.AsType[*net.OpError](err); ok {
		text = op.Error()
	}
	if missing, ok := errors.AsType[*credentialsError](err); ok {
		text = missing.text
	}
	if response, ok := errors.AsType[*awshttp.ResponseError](err); ok {
		status = response.HTTPStatusCode()
	}
	if api, ok := errors.AsType[smithy.APIError](err); ok {
		code = api.ErrorCode()
		text = fmt.Sprintf("%d %s: %s", status, code, api.ErrorMessage())
	}
	if endpoint := aws.ToString(b.client.Options().BaseEndpoint); strings.ContainsAny(endpoint, "@?") { // the SDK repeats an invalid one
		text = strings.ReplaceAll(text, endpoint, "***")
	}
	if c := b.credentials.Load(); c != nil {
		for _, secret := range []string{c.SessionToken, c.SecretAccessKey, c.AccessKeyID} {
			if secret != "" {
				text = strings.ReplaceAll(text, secret, "***")
			}
		}
	}
	where := verb + " " + b.String() + "/" + key
	switch {
	case code == "NoSuchKey":
		return fmt.Errorf("%s: %w", where, fs.ErrNotExist)
	case status == http.StatusRequestedRangeNotSatisfiable:
		return io.EOF
	case status == http.StatusMovedPermanently:
		return fmt.Errorf("%s: the bucket is in another region: set AWS_REGION", where)
	}
	return fmt.Errorf("%s: %.500s", where, text)
}

// Put implements [bucket.Bucket].
func (b *s3Bucket) Put(ctx context.Context, key string, size int64, write func(io.Writer) error) error {
	var own error // of write
	err := b.try(ctx, "write", key, func() error {
		body, w := io.Pipe()
		written := make(chan error)
		go func() {
			err := write(w)
			w.CloseWithError(err)
			written <- err
		}()
		in := &s3.PutObjectInput{Bucket: &b.name, Key: b.key(key), ContentLength: &size, Body: struct{ io.Reader }{body}}
		_, err := b.client.PutObject(ctx, in, unsignedPayload)
		_ = body.Close() // it always succeeds
		if failed := <-written; failed != nil && !errors.Is(failed, io.ErrClosedPipe) {
			own = failed
			return nil
		}
		return err
	})
	return cmp.Or(own, err)
}

// unsignedPayload leaves the body out of the signature also without TLS, as the SDK does with TLS.
func unsignedPayload(o *s3.Options) {
	if strings.HasPrefix(aws.ToString(o.BaseEndpoint), "http://") {
		o.APIOptions = append(o.APIOptions, v4.SwapComputePayloadSHA256ForUnsignedPayloadMiddleware)
	}
}

// Get implements [bucket.Bucket]. If a body is cut short, the result asks for the rest.
func (b *s3Bucket) Get(ctx context.Context, key string, offset, length int64) (io.ReadCloser, error) {
	d := &download{bucket: b, ctx: ctx, key: key, offset: offset, left: length}
	err := b.try(ctx, "read", key, d.open)
	if err == io.EOF {
		return http.NoBody, nil
	}
	if err != nil {
		return nil, err
	}
	return d, nil
}

// download reads a range of an object.
type download struct {
	bucket *s3Bucket
	ctx    context.Context
	key    string
	offset int64
	left   int64 // negative: all
	etag   *string
	body   io.ReadCloser // nil after an error
}

func (d *download) open() error {
	in := &s3.GetObjectInput{Bucket: &d.bucket.name, Key: d.bucket.key(d.key), IfMatch: d.etag}
	if d.left > 0 {
		in.Range = new(fmt.Sprintf("bytes=%d-%d", d.offset, d.offset+d.left-1))
	} else if d.offset > 0 {
		in.Range = new("bytes=" + strconv.FormatInt(d.offset, 10) + "-")
	}
	out, err := d.bucket.client.GetObject(d.ctx, in)
	if err != nil {
		return err
	}
	d.body, d.etag = out.Body, out.ETag
	return nil
}

// Read implements io.Reader.
func (d *download) Read(p []byte) (n int, err error) {
	if d.left == 0 {
		return 0, io.EOF
	}
	if d.left > 0 {
		p = p[:min(int64(len(p)), d.left)]
	}
	ended := false
	err = d.bucket.try(d.ctx, "read", d.key, func() (err error) {
		if d.body == nil {
			if err := d.open(); err != nil {
				return err
			}
		}
		n, err = d.body.Read(p)
		ended = err == io.EOF
		if err != nil && !ended {
			_ = d.Close() // only read
		}
		if n > 0 || ended {
			return nil
		}
		return err
	})
	d.offset, d.left = d.offset+int64(n), d.left-int64(n)
	if ended && err == nil {
		d.left = 0
		return n, io.EOF
	}
	return n, err
}

// Close implements io.Closer.
func (d *download) Close() error {
	body := cmp.Or[io.ReadCloser](d.body, http.NoBody)
	d.body = nil
	return body.Close()
}

// List implements [bucket.Bucket].
func (b *s3Bucket) List(ctx context.Context, dir, after string) (objects []bucket.Object, err error) {
	prefix := *b.key(dir) + "/"
	in := &s3.ListObjectsV2Input{Bucket: &b.name, Prefix: &prefix}
	if after != "" {
		in.StartAfter = b.key(after)
	}
	for pages := s3.NewListObjectsV2Paginator(b.client, in); pages.HasMorePages(); {
		var page *s3.ListObjectsV2Output
		err := b.try(ctx, "list", dir, func() (err error) {
			page, err = pages.NextPage(ctx)
			return err
		})
		if err != nil {
			return nil, err
		}
		for _, o := range page.Contents {
			key := dir + "/" + strings.TrimPrefix(aws.ToString(o.Key), prefix)
			objects = append(objects, bucket.Object{Key: key, Size: aws.ToInt64(o.Size), Modified: aws.ToTime(o.LastModified)})
		}
	}
	slices.SortFunc(objects, func(x, y bucket.Object) int { return cmp.Compare(x.Key, y.Key) }) // not all servers sort
	return objects, nil
}

// Delete implements [bucket.Bucket].
func (b *s3Bucket) Delete(ctx context.Context, keys []string) error {
	for part := range slices.Chunk(keys, maxDeleted) {
		in := &s3.DeleteObjectsInput{Bucket: &b.name, Delete: &types.Delete{Quiet: new(true)}}
		for _, key := range part {
			in.Delete.Objects = append(in.Delete.Objects, types.ObjectIdentifier{Key: b.key(key)})
		}
		var out *s3.DeleteObjectsOutput
		err := b.try(ctx, "delete", part[0], func() (err error) {
			out, err = b.client.DeleteObjects(ctx, in)
			return err
		})
		if err != nil {
			return err
		}
		for _, e := range out.Errors {
			if code := aws.ToString(e.Code); code != "NoSuchKey" {
				return fmt.Errorf("delete s3://%s/%s: %s", b.name, aws.ToString(e.Key), code)
			}
		}
	}
	return nil
}
