package location

import (
	"context"
	"encoding/xml"
	"errors"
	"io"
	"net/http"
	"strings"

	"github.com/Azure/azure-sdk-for-go/sdk/azcore"
	"github.com/Azure/azure-sdk-for-go/sdk/azcore/policy"
	"github.com/Azure/azure-sdk-for-go/sdk/azcore/runtime"
	"github.com/Azure/azure-sdk-for-go/sdk/azcore/streaming"
	"github.com/Azure/azure-sdk-for-go/sdk/storage/azblob/blob"
	"github.com/Azure/azure-sdk-for-go/sdk/storage/azblob/container"

	"github.com/zue-log/zue/storage/bucket"
)

// azureAPIVersion is the version of Azure's Blob API that Zue requests. It is recent enough for uploads of 5,000 MiB in
// one request. By default the SDK requests the newest version, which Azure's regions and its emulator, Azurite, support
// only months later.
const azureAPIVersion = "2021-12-02"

// azureService is a container of Azure Blob Storage. Each object is a block blob.
type azureService struct{ *azureAccount }

// openAzure returns a client for the named Azure container, with the credentials that the options or the environment
// name.
func openAzure(_ context.Context, name string, o options, dial dialFunc) (service, error) {
	transport := http.DefaultTransport.(*http.Transport).Clone()
	dial.configure(transport)
	account, err := openAzureAccount(name, o, &container.ClientOptions{ClientOptions: azcore.ClientOptions{
		Transport:       objectClient{transport.RoundTrip},
		Retry:           policy.RetryOptions{MaxRetries: -1}, // no retries in the SDK: remote.try does them
		PerCallPolicies: []policy.Policy{versionPolicy{}},
	}})
	if err != nil {
		return nil, err
	}
	return azureService{account}, nil
}

// versionPolicy makes each request ask for azureAPIVersion.
type versionPolicy struct{}

// Do implements [policy.Policy].
func (versionPolicy) Do(request *policy.Request) (*http.Response, error) {
	header := request.Raw().Header
	delete(header, "x-ms-version") // the SDK does not use the canonical spelling
	header.Set("X-Ms-Version", azureAPIVersion)
	return request.Next()
}

// azureError converts an error of the SDK to a *responseError, if Azure has responded with an error.
func azureError(err error) error {
	failed, ok := errors.AsType[*azcore.ResponseError](err)
	if !ok {
		return err
	}
	document := struct{ Message string }{Message: http.StatusText(failed.StatusCode)}
	if body, err := runtime.Payload(failed.RawResponse); err == nil {
		_ = xml.Unmarshal(body, &document) // a proxy's response has no message
	}
	message, _, _ := strings.Cut(document.Message, "\n") // the other lines have the request's id and time
	return &responseError{failed.StatusCode, failed.ErrorCode, message}
}

// put uploads an object in one request. The callback write must produce exactly size bytes.
func (s azureService) put(ctx context.Context, key string, size int64, write func(io.Writer) error) error {
	return stream(write, func(body io.Reader) error {
		// The SDK demands a body that can seek, but without retries it seeks only to learn the size.
		sized := io.NewSectionReader(&sequentialReader{source: body}, 0, size)
		_, err := s.client().NewBlockBlobClient(key).Upload(ctx, streaming.NopCloser(sized), nil)
		return azureError(err)
	})
}

// sequentialReader is an io.ReaderAt for a stream, which can be read only once and in order.
type sequentialReader struct {
	source io.Reader
	offset int64
}

// ReadAt implements io.ReaderAt, but only for the next unread offset. The HTTP client asks for another offset when it
// wants to resend the body. It then gets io.ErrUnexpectedEOF, on which Zue retries the upload with a new stream.
func (r *sequentialReader) ReadAt(p []byte, offset int64) (int, error) {
	if offset != r.offset {
		return 0, io.ErrUnexpectedEOF
	}
	n, err := io.ReadFull(r.source, p)
	r.offset += int64(n)
	return n, err
}

func (s azureService) get(ctx context.Context, key string, offset, length int64) (objectResponse, error) {
	options := &blob.DownloadStreamOptions{Range: blob.HTTPRange{Offset: offset, Count: length}}
	out, err := s.client().NewBlobClient(key).DownloadStream(ctx, options)
	if err != nil {
		return objectResponse{}, azureError(err)
	}
	etag := string(valueOf(out.ETag))
	return objectResponse{out.Body, etag, valueOf(out.ContentRange), valueOf(out.ContentEncoding)}, nil
}

func (s azureService) delete(ctx context.Context, key string) error {
	_, err := s.client().NewBlobClient(key).Delete(ctx, nil)
	return azureError(err)
}

// list returns one page of a listing. It ignores l.afterKey, because this version of Azure's API has no such option.
func (s azureService) list(ctx context.Context, l listing, token pageToken) (page, error) {
	if l.foldersOnly {
		return s.listFolders(ctx, l, token)
	}
	options := &container.ListBlobsFlatOptions{
		Prefix:  &l.prefix,
		Marker:  optional(token.marker),
		Include: container.ListBlobsInclude{Metadata: true},
	}
	out, err := s.client().NewListBlobsFlatPager(options).NextPage(ctx)
	if err != nil {
		return page{}, azureError(err)
	}
	if out.Segment == nil {
		return page{}, errNotListing
	}
	p := page{next: pageToken{marker: valueOf(out.NextMarker)}}
	for _, item := range out.Segment.BlobItems {
		// An account with a hierarchical namespace also lists its directories.
		if valueOf(item.Metadata["hdi_isfolder"]) == "true" {
			p.objects = append(p.objects, bucket.Object{Key: valueOf(item.Name) + "/"})
			continue
		}
		properties := valueOf(item.Properties)
		p.objects = append(p.objects, bucket.Object{
			Key:      valueOf(item.Name),
			Size:     valueOf(properties.ContentLength),
			Modified: valueOf(properties.LastModified),
		})
	}
	return p, nil
}

// listFolders returns one page of a listing of folders.
func (s azureService) listFolders(ctx context.Context, l listing, token pageToken) (page, error) {
	options := &container.ListBlobsHierarchyOptions{Prefix: &l.prefix, Marker: optional(token.marker)}
	out, err := s.client().NewListBlobsHierarchyPager(*l.delimiter(), options).NextPage(ctx)
	if err != nil {
		return page{}, azureError(err)
	}
	if out.Segment == nil {
		return page{}, errNotListing
	}
	p := page{next: pageToken{marker: valueOf(out.NextMarker)}}
	for _, folder := range out.Segment.BlobPrefixes {
		p.objects = append(p.objects, bucket.Object{Key: valueOf(folder.Name)})
	}
	return p, nil
}
