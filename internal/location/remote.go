package location

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"path"
	"slices"
	"strings"
	"sync/atomic"

	"golang.org/x/sync/errgroup"

	"github.com/zue-log/zue/storage/bucket"
)

const (
	// parallelRequests is the number of small requests, such as deletions, that one call has in flight.
	parallelRequests = 16
	// maxBatchKeys is the number of keys that S3 accepts in one request.
	maxBatchKeys = 1000
)

// service is the API of an object store. Its methods take whole keys, including the location's prefix. They leave
// retries to [remote], and return a *responseError if the provider has responded with an error.
type service interface {
	// authenticate updates the credentials for the following requests, and returns the secrets to redact from errors.
	// Its flag is true if the provider has just rejected the current credentials.
	authenticate(ctx context.Context, refused bool) (secrets []string, err error)
	put(ctx context.Context, key string, size int64, write func(io.Writer) error) error
	// get requests a range of an object. A length of 0 means up to the end.
	get(ctx context.Context, key string, offset, length int64) (objectResponse, error)
	// list returns the page of a listing that begins at token, which is empty for the first page.
	list(ctx context.Context, l listing, token pageToken) (page, error)
	delete(ctx context.Context, key string) error
}

// batchDeleter is a service that can delete up to maxBatchKeys objects in one request.
type batchDeleter interface {
	// deleteBatch returns the keys that the provider reports as deleted: none if the request fails.
	deleteBatch(ctx context.Context, keys []string) map[string]bool
}

// listing says which objects to list.
type listing struct {
	prefix   string
	afterKey string // the provider may omit the keys up to this one, but need not
	// foldersOnly asks for the folders right below prefix, instead of the objects in them. Each is returned like an
	// object whose key ends with a slash.
	foldersOnly bool
}

// delimiter returns the parameter of this name in the APIs of S3 and Azure.
func (l listing) delimiter() *string {
	if l.foldersOnly {
		return new("/")
	}
	return nil
}

// page is a part of a listing. It can be empty although further pages follow.
type page struct {
	objects []bucket.Object
	next    pageToken // zero on the last page
}

// pageToken says where a listing continues. At most one of its fields is set.
type pageToken struct {
	continuation string // of S3's ListObjectsV2
	marker       string // of S3's ListObjects, and of Azure
}

// remote implements [bucket.Bucket] for a prefix in S3 or Azure. It contains the logic that does not depend on the
// store's API: retries, resumed downloads, and the checks that keep an odd response from looking like a missing object.
type remote struct {
	service              service
	scheme, name, prefix string
	options              options
	patience             *patience     // nil if requests must fail soon
	emptyFolders         *emptyFolders // nil if the store's folders disappear by themselves
	hasResponded         atomic.Bool   // the store has responded to a request, so its endpoint is not mistyped
}

// String implements [bucket.Bucket].
func (b *remote) String() string {
	return b.scheme + "://" + path.Join(b.name, b.prefix) + b.options.String()
}

func (b *remote) wholeKey(key string) string { return path.Join(b.prefix, key) }

// Put implements [bucket.Bucket]. It uploads the bytes that the callback write produces, and calls it again for each
// retry. If the callback itself fails, Put returns that error unchanged.
func (b *remote) Put(ctx context.Context, key string, size int64, write func(io.Writer) error) error {
	var sourceErr error // the callback's own error
	source := func(w io.Writer) error {
		err := write(w)
		// A closed pipe only means that the request has ended early.
		if err != nil && !errors.Is(err, io.ErrClosedPipe) {
			sourceErr = err
		}
		return err
	}
	err := b.try(ctx, "write", key, func() error {
		err := b.service.put(ctx, b.wholeKey(key), size, source)
		if sourceErr != nil {
			return nil // stops the retries; sourceErr is returned below
		}
		return err
	})
	return cmp.Or(sourceErr, err)
}

// stream connects two callbacks with a pipe, so that an upload needs no copy of the object in memory. The first
// callback produces the bytes, and the second one uploads them. It is an error if the upload leaves bytes unread.
func stream(write func(io.Writer) error, send func(body io.Reader) error) error {
	body, w := io.Pipe()
	written := make(chan error)
	go func() {
		err := write(w)
		w.CloseWithError(err)
		written <- err
	}()
	err := send(struct{ io.Reader }{body}) // the AWS SDK would send an *io.PipeReader without its length
	_ = body.Close()                       // it always succeeds
	return cmp.Or(err, <-written)
}

// List implements [bucket.Bucket]. It returns the objects in dir whose keys sort after afterKey, in order.
func (b *remote) List(ctx context.Context, dir, afterKey string) ([]bucket.Object, error) {
	prefix := b.wholeKey(dir) + "/"
	if afterKey != "" {
		afterKey = b.wholeKey(afterKey)
	}
	objects, err := b.listPages(ctx, dir, listing{prefix: prefix, afterKey: afterKey})
	if err != nil {
		return nil, err
	}
	// Web consoles and stores that are built on a file system list folders as objects whose keys end with a slash.
	objects = slices.DeleteFunc(objects, func(o bucket.Object) bool {
		return o.Key <= afterKey || strings.HasSuffix(o.Key, "/")
	})
	for i, o := range objects {
		objects[i].Key = dir + "/" + strings.TrimPrefix(o.Key, prefix)
	}
	// Not all providers sort, and some repeat the last key of a page on the next page.
	slices.SortFunc(objects, func(x, y bucket.Object) int { return cmp.Compare(x.Key, y.Key) })
	return slices.CompactFunc(objects, func(x, y bucket.Object) bool { return x.Key == y.Key }), nil
}

// ListFolders implements [bucket.FolderLister]. It also works if the provider ignores the delimiter.
func (b *remote) ListFolders(ctx context.Context, dir string) (names []string, err error) {
	prefix := b.wholeKey(dir) + "/"
	objects, err := b.listPages(ctx, dir, listing{prefix: prefix, foldersOnly: true})
	for _, o := range objects {
		if name, _, nested := strings.Cut(strings.TrimPrefix(o.Key, prefix), "/"); nested {
			names = append(names, name)
		}
	}
	slices.Sort(names)
	return slices.Compact(names), err
}

// listPages returns the objects on all pages of a listing, with their full keys. name identifies the listing in errors.
func (b *remote) listPages(ctx context.Context, name string, l listing) ([]bucket.Object, error) {
	var objects []bucket.Object
	var token pageToken
	requested := map[pageToken]bool{}
	// A token that was requested before ends the loop, because the provider is going in circles.
	for !requested[token] {
		requested[token] = true
		var p page
		err := b.try(ctx, "list", name, func() (err error) {
			p, err = b.service.list(ctx, l, token)
			return cmp.Or(err, p.check(l.prefix))
		})
		if err != nil {
			return nil, err
		}
		objects = append(objects, p.objects...)
		token = p.next
		if token != (pageToken{}) {
			continue
		}
		if b.emptyFolders != nil {
			b.emptyFolders.addListed(l, objects)
		}
		return objects, nil
	}
	return nil, fmt.Errorf("list %s: the provider returns the same page again and again", bucket.Join(b, name))
}

// check returns an error if a page of a bucket listing has a key outside prefix, or an object without a modification
// time. Zue deletes objects on the basis of listings, and one without a time would look old enough to be deleted.
func (p page) check(prefix string) error {
	for _, o := range p.objects {
		if !strings.HasPrefix(o.Key, prefix) {
			return fmt.Errorf("the listing has the key %q, which does not begin with the requested prefix", o.Key)
		}
		if o.Modified.Unix() <= 0 && !strings.HasSuffix(o.Key, "/") {
			return fmt.Errorf("the listing has no modification time for the key %q", o.Key)
		}
	}
	return nil
}

// confirmMissing returns nil if the error of a request means that the object does not exist, and an error otherwise.
// The status 404 is not enough, because it also comes for a missing bucket, and from a proxy that has lost its backend.
// So a listing must agree.
func (b *remote) confirmMissing(ctx context.Context, key string, err error) error {
	response := responseIn(err)
	if response.status != http.StatusNotFound || response.isMissingBucket() {
		return err
	}
	whole := b.wholeKey(key)
	objects, listErr := b.listPages(ctx, key, listing{prefix: whole})
	if listErr != nil {
		return listErr
	}
	// A listed object contradicts a bare 404. But an explicit code such as NoSuchKey is trusted: the object must then
	// have been created between the two requests.
	listed := slices.ContainsFunc(objects, func(o bucket.Object) bool { return o.Key == whole })
	if listed && !response.isMissingObject() {
		return err
	}
	return nil
}

// Delete implements [bucket.Bucket]. It first tries a bulk request, and then deletes any remaining objects one by one.
// The fallback is needed because no form of S3's DeleteObjects works with all providers: Oracle requires the header
// Content-MD5, Tigris has rejected that header, and Google has rejected the operation altogether.
func (b *remote) Delete(ctx context.Context, keys []string) error {
	for batch := range slices.Chunk(keys, maxBatchKeys) {
		if err := b.deleteEach(ctx, b.deleteBatch(ctx, batch)); err != nil {
			return err
		}
	}
	if b.emptyFolders != nil {
		b.removeEmptyFolders(ctx, keys)
	}
	return nil
}

// deleteBatch tries once to delete several objects in one request, and returns the keys whose deletion the provider has
// not confirmed.
func (b *remote) deleteBatch(ctx context.Context, keys []string) []string {
	deleter, ok := b.service.(batchDeleter)
	if !ok || len(keys) == 1 {
		return keys
	}
	wholeKeys := make([]string, len(keys))
	for i, key := range keys {
		wholeKeys[i] = b.wholeKey(key)
	}
	deleted := deleter.deleteBatch(ctx, wholeKeys)
	return slices.DeleteFunc(slices.Clone(keys), func(key string) bool { return deleted[b.wholeKey(key)] })
}

// deleteEach deletes the objects with one request each, in parallel. An object that is already gone is not an error.
func (b *remote) deleteEach(ctx context.Context, keys []string) error {
	return forEachKey(ctx, keys, func(ctx context.Context, key string) error {
		err := b.try(ctx, "delete", key, func() error { return b.service.delete(ctx, b.wholeKey(key)) })
		if err != nil {
			return b.confirmMissing(ctx, key, err)
		}
		return nil
	})
}

// forEachKey calls do concurrently for each key, and stops at the first error.
func forEachKey(ctx context.Context, keys []string, do func(ctx context.Context, key string) error) error {
	group, groupCtx := errgroup.WithContext(ctx)
	group.SetLimit(parallelRequests)
	for _, key := range keys {
		if groupCtx.Err() != nil {
			break
		}
		group.Go(func() error { return do(groupCtx, key) })
	}
	return cmp.Or(group.Wait(), ctx.Err())
}

// valueOf returns an optional field of an SDK's response, or the zero value if the field is absent.
func valueOf[T any](field *T) T { return *cmp.Or(field, new(T)) }

// optional returns an optional field for an SDK's request, which is absent if the text is empty.
func optional(text string) *string {
	if text == "" {
		return nil
	}
	return &text
}
