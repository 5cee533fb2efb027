package location

import (
	"cmp"
	"context"
	"crypto/md5"
	"crypto/sha256"
	"encoding/base64"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"os"
	"regexp"
	"strings"
	"sync/atomic"

	"github.com/aws/aws-sdk-go-v2/aws"
	v4 "github.com/aws/aws-sdk-go-v2/aws/signer/v4"
	awshttp "github.com/aws/aws-sdk-go-v2/aws/transport/http"
	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/aws/aws-sdk-go-v2/service/s3/types"
	"github.com/aws/smithy-go"
	"github.com/aws/smithy-go/middleware"
	smithyhttp "github.com/aws/smithy-go/transport/http"

	"github.com/zue-log/zue/storage/bucket"
)

// addressingVariable is the environment variable that chooses between path-style and virtual-hosted S3 URLs. The AWS
// SDK for Go has no such setting.
const addressingVariable = "AWS_S3_ADDRESSING_STYLE"

var (
	tigrisHost = regexp.MustCompile(`(^|\.)(tigris\.dev|t3\.storage\.dev)$`)
	// directoryBucket matches the names that Amazon reserves for directory buckets and their access points.
	directoryBucket = regexp.MustCompile(`--xa?-s3$`)

	errNoNextPage = errors.New("the listing is incomplete, but does not say where it continues")
)

// s3Service is a bucket behind the S3 API. It sends the plainest form of each request, because the SDK's defaults
// follow Amazon's newest features, which other providers refuse. docs/guides/providers.md lists the differences.
type s3Service struct {
	client      *s3.Client
	name        string
	endpoint    string // empty for Amazon's
	credentials *s3Credentials

	// Alternative forms of requests. Each is switched on once the provider has rejected the usual form.
	virtualHost fallback // the bucket's name goes into the host name instead of the path
	digests     fallback // an upload states the hashes of its body
	listV1      fallback // listings use ListObjects instead of ListObjectsV2
}

// fallback remembers that an S3-compatible provider rejects the usual form of a request and needs an alternative, such
// as ListObjects instead of ListObjectsV2.
type fallback struct{ needed atomic.Bool }

// run sends an S3 request in its usual form. If isRefusal says that the provider has rejected that form, run sends the
// alternative form, such as ListObjects instead of ListObjectsV2. Once the alternative has succeeded, later calls skip
// the usual form. If the provider rejects both forms, the error has both responses, because either may be the cause.
func (f *fallback) run(isRefusal func(error) bool, request func(alternative bool) error) error {
	if f.needed.Load() {
		return request(true)
	}
	refusal := request(false)
	if !isRefusal(refusal) {
		return refusal
	}
	err := request(true)
	if err == nil {
		f.needed.Store(true)
	}
	if response := *responseIn(err); response.status != 0 && err.Error() != refusal.Error() {
		response.message += fmt.Sprintf(" (this was a second form of the request; the usual form got: %v)", refusal)
		return &response
	}
	return err
}

// refusesPathStyle recognizes the errors with which Alibaba, Tencent and Huawei ask for the bucket's name in the host
// name.
func refusesPathStyle(err error) bool {
	return responseIn(err).hasCode(
		"SecondLevelDomainForbidden", "PathStyleDomainForbidden", "VirtualHostDomainRequired")
}

// refusesForm reports whether err may mean that an S3-compatible provider does not support this variant of a request,
// such as ListObjectsV2 or an upload without hashes. It has to guess, because providers use different errors for that.
func refusesForm(err error) bool {
	response := responseIn(err)
	switch response.status {
	case http.StatusBadRequest, http.StatusMethodNotAllowed, http.StatusNotImplemented:
		return !response.isTransient() && !response.mayNeedNewCredentials()
	}
	return response.hasCode("SignatureDoesNotMatch", "XAmzContentSHA256Mismatch") || errors.Is(err, errNoNextPage)
}

// openS3 returns a client for the named S3 bucket. The endpoint, the credentials and the URL style (path or
// virtual-hosted) come from the options, the environment and the AWS configuration files.
func openS3(ctx context.Context, name string, o options, dial dialFunc) (service, error) {
	if directoryBucket.MatchString(name) {
		return nil, errors.New("must be a general purpose bucket: a directory bucket of S3 Express One Zone " +
			"cannot list objects from a given key on, which Zue needs")
	}
	// The SDK's read timeout is per connection, and would also count the time in which Zue paces an upload.
	client := awshttp.NewBuildableClient().WithTransportOptions(dial.configure).WithReadTimeout(0)
	credentials, cfg, err := newS3Credentials(ctx, func(ctx context.Context) (aws.Config, error) {
		return loadAWSConfig(ctx, o, client)
	})
	if err != nil {
		return nil, fmt.Errorf("read the configuration of the AWS SDK: %w", err)
	}
	credentials.profile = o["profile"]
	s := &s3Service{name: name, credentials: credentials}
	s.client = s3.NewFromConfig(cfg, s.configure, func(sdk *s3.Options) {
		sdk.BaseEndpoint = cmp.Or(optional(o["endpoint"]), sdk.BaseEndpoint)
	})
	s.endpoint = aws.ToString(s.client.Options().BaseEndpoint)
	style := o["addressing"]
	if style == "" && o["profile"] == "" {
		style = os.Getenv(addressingVariable)
	}
	switch style {
	case "", "auto": // self-hosted servers seldom have a host name for each bucket
		s.virtualHost.needed.Store(s.endpoint == "")
	case "path", "virtual":
		s.virtualHost.needed.Store(style == "virtual")
	default:
		return nil, fmt.Errorf("%s=%s: must be auto, path or virtual", addressingVariable, style)
	}
	return s, nil
}

// configure sets the options of the AWS SDK so that its requests also work with providers other than Amazon.
func (s *s3Service) configure(o *s3.Options) {
	// By default, the SDK sends bodies in the aws-chunked encoding with a trailing checksum. Zue's objects have their
	// own checksums.
	o.RequestChecksumCalculation = aws.RequestChecksumCalculationWhenRequired
	o.ResponseChecksumValidation = aws.ResponseChecksumValidationWhenRequired
	o.Retryer = aws.NopRetryer{} // remote.try does the retries
	o.RetryMaxAttempts = 0
	o.Credentials = s.credentials
	o.HTTPClient = objectClient{o.HTTPClient.Do}
	o.APIOptions = nil // limitCredentialRequests would end long transfers
	o.APIOptions = append(o.APIOptions, func(stack *middleware.Stack) error {
		portable := middleware.FinalizeMiddlewareFunc("ZuePortableRequest", makePortable)
		return stack.Finalize.Insert(portable, "Signing", middleware.Before)
	})
}

// makePortable adjusts a request's headers and parameters before it is signed, so that S3-compatible providers other
// than Amazon accept it.
func makePortable(
	ctx context.Context, in middleware.FinalizeInput, next middleware.FinalizeHandler,
) (middleware.FinalizeOutput, middleware.Metadata, error) {
	request := in.Request.(*smithyhttp.Request)
	// Google and many proxies change or drop these headers, which would invalidate the signature.
	for _, header := range []string{"Accept-Encoding", "Amz-Sdk-Invocation-Id", "Amz-Sdk-Request"} {
		request.Header.Del(header)
	}
	// The SDK insists on a CRC for DeleteObjects, but more providers know Content-MD5, which deleteBatch adds.
	request.Header.Del("X-Amz-Checksum-Crc32")
	request.Header.Del("X-Amz-Sdk-Checksum-Algorithm")
	query := request.URL.Query()
	query.Del("x-id") // Google refuses parameters that it does not know
	request.URL.RawQuery = query.Encode()
	if tigrisHost.MatchString(request.URL.Hostname()) { // otherwise, Tigris may respond from a stale regional cache
		request.Header.Set("X-Tigris-Consistent", "true")
	}
	return next.HandleFinalize(ctx, in)
}

// withPayloadHash signs a request with the given hash, so that the SDK does not try to read the body twice.
func withPayloadHash(hash string) func(*s3.Options) {
	set := func(
		ctx context.Context, in middleware.FinalizeInput, next middleware.FinalizeHandler,
	) (middleware.FinalizeOutput, middleware.Metadata, error) {
		return next.HandleFinalize(v4.SetPayloadHash(ctx, hash), in)
	}
	return s3.WithAPIOptions(func(stack *middleware.Stack) error {
		return stack.Finalize.Add(middleware.FinalizeMiddlewareFunc("ZuePayloadHash", set), middleware.Before)
	})
}

// call runs an S3 request, and passes it the SDK option that selects the URL style. If the provider rejects the
// bucket's name in the path, call repeats the request with the name in the host. An error response becomes a
// *responseError.
func (s *s3Service) call(request func(addressing func(*s3.Options)) error) error {
	return s.virtualHost.run(refusesPathStyle, func(virtual bool) error {
		return s3Error(request(func(o *s3.Options) { o.UsePathStyle = !virtual }))
	})
}

// s3Error converts an error of the SDK to a *responseError, if the provider has responded with an error.
func s3Error(err error) error {
	failed, ok := errors.AsType[*awshttp.ResponseError](err)
	if !ok || failed.HTTPStatusCode() < http.StatusMultipleChoices {
		return err
	}
	status := failed.HTTPStatusCode()
	response := &responseError{status, http.StatusText(status), "the response is not an S3 error"}
	if api, ok := errors.AsType[smithy.APIError](err); ok {
		response.code = api.ErrorCode()
		response.message = api.ErrorMessage()
	}
	if status == http.StatusMovedPermanently {
		response.message = "the bucket is in another region: set AWS_REGION, or end the location with ?region=" +
			cmp.Or(failed.Response.Header.Get("X-Amz-Bucket-Region"), "<region>")
	}
	return response
}

// authenticate reloads the AWS credentials if their files have changed, or if the provider has just rejected them
// (wasRejected). It returns the strings that must be redacted from error messages.
func (s *s3Service) authenticate(ctx context.Context, wasRejected bool) ([]string, error) {
	s.credentials.reload(ctx, wasRejected)
	c, err := s.credentials.Retrieve(ctx)
	var secrets []string
	if strings.ContainsAny(s.endpoint, "@?") { // the SDK repeats an invalid endpoint in its error
		secrets = append(secrets, s.endpoint)
	}
	return append(secrets, c.SessionToken, c.SecretAccessKey, c.AccessKeyID), err
}

// put uploads the bytes that the callback write produces. It first tries without hashes of the body, because computing
// them for the headers means calling write twice. If the provider requires the hashes, as Amazon does for a bucket with
// Object Lock, put retries with them.
func (s *s3Service) put(ctx context.Context, key string, size int64, write func(io.Writer) error) error {
	return s.digests.run(refusesForm, func(withDigests bool) error {
		in := &s3.PutObjectInput{Bucket: &s.name, Key: &key, ContentLength: &size}
		payloadHash := "UNSIGNED-PAYLOAD"
		if withDigests {
			md5Sum, sha256Sum := md5.New(), sha256.New()
			if err := write(io.MultiWriter(md5Sum, sha256Sum)); err != nil {
				return err
			}
			in.ContentMD5 = new(base64.StdEncoding.EncodeToString(md5Sum.Sum(nil)))
			payloadHash = hex.EncodeToString(sha256Sum.Sum(nil))
		}
		return s.call(func(addressing func(*s3.Options)) error {
			return stream(write, func(body io.Reader) error {
				in.Body = body
				_, err := s.client.PutObject(ctx, in, addressing, withPayloadHash(payloadHash))
				return err
			})
		})
	})
}

// get requests a byte range of an object. A length of 0 means up to the end.
func (s *s3Service) get(ctx context.Context, key string, offset, length int64) (objectResponse, error) {
	in := &s3.GetObjectInput{Bucket: &s.name, Key: &key}
	if length > 0 {
		in.Range = new(fmt.Sprintf("bytes=%d-%d", offset, offset+length-1))
	} else if offset > 0 {
		in.Range = new(fmt.Sprintf("bytes=%d-", offset))
	}
	var out *s3.GetObjectOutput
	err := s.call(func(addressing func(*s3.Options)) (err error) {
		out, err = s.client.GetObject(ctx, in, addressing)
		return err
	})
	if err != nil {
		return objectResponse{}, err
	}
	return objectResponse{out.Body, valueOf(out.ETag), valueOf(out.ContentRange), valueOf(out.ContentEncoding)}, nil
}

func (s *s3Service) delete(ctx context.Context, key string) error {
	return s.call(func(addressing func(*s3.Options)) error {
		_, err := s.client.DeleteObject(ctx, &s3.DeleteObjectInput{Bucket: &s.name, Key: &key}, addressing)
		return err
	})
}

// deleteBatch deletes several objects in one request, and returns the keys whose deletion the provider has confirmed.
// It ignores errors, because the caller deletes all other keys one by one.
func (s *s3Service) deleteBatch(ctx context.Context, keys []string) map[string]bool {
	in := &s3.DeleteObjectsInput{Bucket: &s.name, Delete: &types.Delete{}}
	for _, key := range keys {
		in.Delete.Objects = append(in.Delete.Objects, types.ObjectIdentifier{Key: &key})
	}
	var out *s3.DeleteObjectsOutput
	err := s.call(func(addressing func(*s3.Options)) (err error) {
		out, err = s.client.DeleteObjects(ctx, in, addressing,
			s3.WithAPIOptions(smithyhttp.AddContentChecksumMiddleware))
		return err
	})
	if err != nil {
		return nil
	}
	deleted := map[string]bool{}
	for _, o := range out.Deleted {
		deleted[valueOf(o.Key)] = true
	}
	return deleted
}

// list returns one page of the objects whose keys begin with prefix. It tries ListObjectsV2 first. If the provider
// rejects that, listV1.run calls the function again with v1 set, to use the older ListObjects. If this happens on a
// later page, the listing starts over, and remote.List removes the duplicates.
func (s *s3Service) list(ctx context.Context, l listing, token pageToken) (p page, err error) {
	err = s.listV1.run(refusesForm, func(v1 bool) error {
		return s.call(func(addressing func(*s3.Options)) (err error) {
			if v1 {
				p, err = s.listObjectsV1(ctx, l, cmp.Or(token.marker, l.afterKey), addressing)
			} else {
				p, err = s.listObjectsV2(ctx, l, token.continuation, addressing)
			}
			return err
		})
	})
	return p, err
}

// listObjectsV2 returns one page of the listing. The first page has an empty token.
func (s *s3Service) listObjectsV2(
	ctx context.Context, l listing, token string, addressing func(*s3.Options),
) (page, error) {
	in := &s3.ListObjectsV2Input{
		Bucket: &s.name, Prefix: &l.prefix, Delimiter: l.delimiter(), ContinuationToken: optional(token),
	}
	if token == "" {
		in.StartAfter = optional(l.afterKey)
	}
	out, err := s.client.ListObjectsV2(ctx, in, addressing)
	if err != nil {
		return page{}, err
	}
	if out.Name == nil && out.IsTruncated == nil {
		// The response was some other document, which the SDK has parsed without complaint.
		return page{}, errNotListing
	}
	p := page{objects: listedObjects(out.Contents, out.CommonPrefixes, out.EncodingType)}
	if out.IsTruncated == nil || *out.IsTruncated {
		p.next.continuation = valueOf(out.NextContinuationToken)
	}
	// A server that knows only version 1 may ignore the request for version 2, and then sends no token.
	if valueOf(out.IsTruncated) && p.next.continuation == "" {
		return page{}, errNoNextPage
	}
	return p, nil
}

// listObjectsV1 returns one page of the listing, for providers that do not support ListObjectsV2.
func (s *s3Service) listObjectsV1(
	ctx context.Context, l listing, marker string, addressing func(*s3.Options),
) (page, error) {
	in := &s3.ListObjectsInput{Bucket: &s.name, Prefix: &l.prefix, Delimiter: l.delimiter(), Marker: optional(marker)}
	out, err := s.client.ListObjects(ctx, in, addressing)
	if err != nil {
		return page{}, err
	}
	if out.Name == nil && out.IsTruncated == nil {
		// The response was some other document, which the SDK has parsed without complaint.
		return page{}, errNotListing
	}
	p := page{objects: listedObjects(out.Contents, out.CommonPrefixes, out.EncodingType)}
	switch {
	case !valueOf(out.IsTruncated): // the last page
	case valueOf(out.NextMarker) != "":
		p.next.marker = decodeKey(*out.NextMarker, out.EncodingType)
	case len(p.objects) > 0: // NextMarker is optional: continue after the last key
		p.next.marker = p.objects[len(p.objects)-1].Key
	default:
		return page{}, errNoNextPage
	}
	return p, nil
}

func listedObjects(contents []types.Object, folders []types.CommonPrefix, encoding types.EncodingType) []bucket.Object {
	objects := make([]bucket.Object, len(contents))
	for i, o := range contents {
		objects[i] = bucket.Object{
			Key:      decodeKey(valueOf(o.Key), encoding),
			Size:     valueOf(o.Size),
			Modified: valueOf(o.LastModified),
		}
	}
	for _, f := range folders {
		objects = append(objects, bucket.Object{Key: decodeKey(valueOf(f.Prefix), encoding)})
	}
	return objects
}

// decodeKey decodes a listed key if the listing says that it is URL-encoded. Zue never asks for that, because many
// providers get it wrong.
func decodeKey(key string, encoding types.EncodingType) string {
	if decoded, err := url.QueryUnescape(key); err == nil && encoding == types.EncodingTypeUrl {
		return decoded
	}
	return key
}
