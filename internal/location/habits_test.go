package location_test

import (
	"fmt"
	"io"
	"io/fs"
	"maps"
	"net/http"
	"net/http/httptest"
	"net/url"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/internal/location"
	"github.com/zue-log/zue/storage/bucket"
)

// condition selects requests.
type condition func(*http.Request) bool

func always(*http.Request) bool { return true }

func method(name string) condition { return func(r *http.Request) bool { return r.Method == name } }

func parameter(name string) condition {
	return func(r *http.Request) bool { return r.URL.Query().Has(name) }
}

func header(name, part string) condition {
	return func(r *http.Request) bool { return strings.Contains(r.Header.Get(name), part) }
}

func withoutMD5(method string) condition {
	return func(r *http.Request) bool { return r.Method == method && r.Header.Get("Content-Md5") == "" }
}

func isPathStyle(r *http.Request) bool { return !strings.HasPrefix(r.Host, "tests.") }

func isDownload(r *http.Request) bool { return r.Method == http.MethodGet && !isListing(r) }

// once selects the first request that meets a condition.
func once(c condition) condition {
	var done atomic.Bool
	return func(r *http.Request) bool { return c(r) && !done.Swap(true) }
}

// when shows a habit only for some requests.
func when(c condition, h habit) habit {
	return func(w http.ResponseWriter, r *http.Request, store *fakeS3) {
		if c(r) {
			h(w, r, store)
		} else {
			store.serve(w, r)
		}
	}
}

func refuses(c condition, status int, code string) habit {
	return when(c, func(w http.ResponseWriter, r *http.Request, _ *fakeS3) { refuse(w, r, status, code) })
}

func responds(c condition, status int, body string) habit {
	return when(c, func(w http.ResponseWriter, r *http.Request, _ *fakeS3) {
		_, _ = io.Copy(io.Discard, r.Body)
		w.WriteHeader(status)
		fmt.Fprint(w, body)
	})
}

// ignores drops parameters and headers of requests.
func ignores(names ...string) habit {
	return func(w http.ResponseWriter, r *http.Request, store *fakeS3) {
		query := r.URL.Query()
		for _, name := range names {
			query.Del(name)
			r.Header.Del(name)
		}
		r.URL.RawQuery = query.Encode()
		store.serve(w, r)
	}
}

func editsListings(edit func(*http.Request, *listing)) habit {
	return when(isListing, func(w http.ResponseWriter, r *http.Request, store *fakeS3) {
		l := store.list(r)
		edit(r, l)
		l.send(w)
	})
}

func editsResponses(c condition, edit func(*httptest.ResponseRecorder)) habit {
	return when(c, func(w http.ResponseWriter, r *http.Request, store *fakeS3) {
		response := httptest.NewRecorder()
		store.serve(response, r)
		edit(response)
		maps.Copy(w.Header(), response.Header())
		w.WriteHeader(response.Code)
		_, _ = response.Body.WriteTo(w)
	})
}

func encodesKeys(declared string) habit {
	return editsListings(func(_ *http.Request, l *listing) {
		l.EncodingType = declared
		for i, o := range l.Contents {
			l.Contents[i].Key = url.QueryEscape(o.Key)
		}
	})
}

func cutBody(response *httptest.ResponseRecorder) { response.Body.Truncate(response.Body.Len() / 2) }

// failedChecks returns the errors of location.Check by operation.
func failedChecks(t *testing.T, b bucket.Bucket) map[string]string {
	failed := map[string]string{}
	location.Check(t.Context(), b, location.CheckOptions{LargeBytes: 16 << 10, ListedObjects: 4}, func(r location.CheckResult) {
		if r.Err != nil {
			failed[r.Operation] = r.Err.Error()
		}
	})
	return failed
}

func testHabits(t *testing.T, habits map[string]habit) {
	for name, h := range habits {
		t.Run(name, func(t *testing.T) { require.Empty(t, failedChecks(t, openProvider(t, startProvider(t, h)))) })
	}
}

// The names in parentheses are providers of which rclone, Litestream or their users have reported the habit.
func TestProvidersThatRefuseRequests(t *testing.T) {
	testHabits(t, map[string]habit{
		"trailing checksums (Backblaze, Hetzner)": refuses(header("X-Amz-Trailer", "checksum"), 400, "InvalidArgument"),
		"aws-chunked (Oracle)":                    refuses(header("Content-Encoding", "aws-chunked"), 501, "NotImplemented"),
		"checksum headers":                        refuses(header("Authorization", "checksum"), 400, "InvalidArgument"),
		"no Content-Length":                       refuses(func(r *http.Request) bool { return r.ContentLength < 0 }, 411, "MissingContentLength"),
		"signed Accept-Encoding (Google, Ceph)":   refuses(header("Authorization", "accept-encoding"), 403, "SignatureDoesNotMatch"),
		"signed headers of the SDK":               refuses(header("Authorization", "amz-sdk"), 403, "SignatureDoesNotMatch"),
		"gzip (Google)":                           refuses(header("Accept-Encoding", "gzip"), 400, "InvalidArgument"),
		"x-id (Google)":                           refuses(parameter("x-id"), 400, "InvalidArgument"),
		"unsigned payload (Tigris, DigitalOcean)": refuses(header("X-Amz-Content-Sha256", "UNSIGNED"), 403, "SignatureDoesNotMatch"),
		"upload without MD5 (Object Lock)":        refuses(withoutMD5(http.MethodPut), 400, "InvalidRequest"),
		"DeleteObjects without MD5 (Oracle)":      refuses(withoutMD5(http.MethodPost), 400, "InvalidRequest"),
		"MD5 (Tigris)":                            refuses(header("Content-Md5", "="), 400, "InvalidArgument"),
		"DeleteObjects (Google)":                  refuses(parameter("delete"), 501, "NotImplemented"),
		"ListObjectsV2 (Huawei)":                  refuses(parameter("list-type"), 501, "NotImplemented"),
		"path style (Alibaba)":                    refuses(isPathStyle, 403, "SecondLevelDomainForbidden"),
		"path style (Tencent)":                    refuses(isPathStyle, 403, "PathStyleDomainForbidden"),
		"load with 408 (Tigris)":                  refuses(once(always), 408, "RequestCanceled"),
		"load with 429 (R2)":                      refuses(once(always), 429, "TooManyRequests"),
	})
}

func TestProvidersWithOddResponses(t *testing.T) {
	testHabits(t, map[string]habit{
		"error with 200 for an upload":   refuses(once(method(http.MethodPut)), 200, "InternalError"),
		"error with 200 for a download":  refuses(once(isDownload), 200, "InternalError"),
		"error with 200 for a listing":   refuses(once(parameter("start-after")), 200, "InternalError"),
		"web page for an upload":         responds(once(method(http.MethodPut)), 200, "<!DOCTYPE html><html>maintenance</html>"),
		"DeleteObjects does nothing":     responds(parameter("delete"), 200, ""),
		"404 for deleting a missing key": refuses(once(method(http.MethodDelete)), 404, "NoSuchKey"),
		"404 without a body":             responds(once(isDownload), 404, ""),
		"cut download":                   editsResponses(once(header("Range", "bytes")), cutBody),
		"ignored Range":                  ignores("Range"),
		"ignored start-after":            ignores("start-after"),
		"version 1 instead of version 2": ignores("list-type", "start-after", "continuation-token"),
		"URL-encoded keys":               encodesKeys("url"),
		"unsorted pages":                 editsListings(func(_ *http.Request, l *listing) { slices.Reverse(l.Contents) }),
		"repeated keys": editsListings(func(_ *http.Request, l *listing) {
			l.Contents = slices.Repeat(l.Contents, 2)
		}),
		"folders": editsListings(func(r *http.Request, l *listing) {
			l.Contents = append(l.Contents, listedObject{Key: r.URL.Query().Get("prefix") + "folder/"})
		}),
		"empty first page": editsListings(func(r *http.Request, l *listing) {
			if !r.URL.Query().Has("continuation-token") {
				*l = listing{IsTruncated: true, NextContinuationToken: "0"}
			}
		}),
		"shorter range": when(header("Range", "bytes=5-"), func(w http.ResponseWriter, r *http.Request, store *fakeS3) {
			r.Header.Set("Range", "bytes=5-7")
			store.serve(w, r)
		}),
	})
}

func TestMissingBucketIsNeitherEmptyNorAMissingObject(t *testing.T) {
	for name, h := range map[string]habit{
		"NoSuchBucket": refuses(always, 404, "NoSuchBucket"),
		"NoSuchKey":    refuses(always, 404, "NoSuchKey"),
		"a proxy":      responds(always, 404, "404 page not found"),
	} {
		t.Run(name, func(t *testing.T) { requireUnusable(t, openProvider(t, startProvider(t, h))) })
	}
}

func requireUnusable(t *testing.T, b bucket.Bucket) {
	_, getErr := b.Get(t.Context(), "a/1", 0, -1)
	_, listErr := b.List(t.Context(), "a", "")
	for _, err := range []error{
		getErr, listErr, put(t, b, "a/1", []byte{1}), b.Delete(t.Context(), []string{"a/1", "a/2"}),
	} {
		require.ErrorContains(t, err, "404")
		require.NotErrorIs(t, err, fs.ErrNotExist)
	}
}

func TestDoubtfulListingIsAnError(t *testing.T) {
	for name, h := range map[string]habit{
		"no body":             responds(isListing, 200, ""),
		"list of buckets":     responds(isListing, 200, "<ListAllMyBucketsResult><Buckets/></ListAllMyBucketsResult>"),
		"half a document":     responds(isListing, 200, "<ListBucketResult><IsTruncated>false</IsTruncated>"),
		"no next page":        editsListings(func(_ *http.Request, l *listing) { *l = listing{IsTruncated: true} }),
		"no time":             editsListings(func(_ *http.Request, l *listing) { l.Contents[0].LastModified = "" }),
		"endless":             ignores("continuation-token"),
		"undeclared encoding": encodesKeys(""),
	} {
		t.Run(name, func(t *testing.T) {
			b := openProvider(t, startProvider(t, h))
			for _, key := range []string{"a/1", "a/2", "a/3"} {
				require.NoError(t, put(t, b, key, []byte{1}))
			}
			_, err := b.List(t.Context(), "a", "")
			require.Error(t, err)
		})
	}
}

func TestDownloadDoesNotMixTwoVersions(t *testing.T) {
	b := openProvider(t, startProvider(t, editsResponses(once(isDownload), cutBody)))
	require.NoError(t, put(t, b, "a/1", []byte("old old")))
	body, err := b.Get(t.Context(), "a/1", 0, -1)
	require.NoError(t, err)
	defer body.Close()
	require.NoError(t, put(t, b, "a/1", []byte("new new")))
	_, err = io.ReadAll(body)
	require.ErrorContains(t, err, "replaced during the download")
}

func TestNumberOfRequests(t *testing.T) {
	var requests atomic.Int64
	b := openProvider(t, startProvider(t, refuses(func(r *http.Request) bool {
		requests.Add(1)
		return r.Header.Get("Content-Md5") == "" || header("Authorization", "checksum")(r)
	}, 400, "InvalidRequest")))
	require.NoError(t, put(t, b, "a/1", []byte{1}))
	require.NoError(t, put(t, b, "a/2", []byte{1}))
	require.EqualValues(t, 3, requests.Swap(0), "only the first upload is refused")
	require.NoError(t, b.Delete(t.Context(), []string{"a/1", "a/2"}))
	require.EqualValues(t, 1, requests.Load())
}

func TestAddressingStyleSetting(t *testing.T) {
	address := startProvider(t, refuses(isPathStyle, 403, "AccessDenied"))
	before := openProvider(t, address)
	require.NotEmpty(t, failedChecks(t, before))
	t.Setenv("AWS_S3_ADDRESSING_STYLE", "virtual")
	after := openProvider(t, address)
	require.Empty(t, failedChecks(t, after))
	require.Equal(t, before.String(), after.String())
	t.Setenv("AWS_S3_ADDRESSING_STYLE", "host")
	_, err := location.Open(t.Context(), "s3://tests", false)
	require.EqualError(t, err, "AWS_S3_ADDRESSING_STYLE=host: must be auto, path or virtual")
}

func TestTigrisIsAskedForConsistency(t *testing.T) {
	startProvider(t, wellBehaved) // for its environment; its certificate is not valid for Tigris
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		fmt.Fprint(w, r.Header.Get("X-Tigris-Consistent"))
	}))
	defer server.Close()
	t.Setenv("AWS_ENDPOINT_URL", "http://fly.storage.tigris.dev")
	require.Equal(t, "true", string(get(t, openProvider(t, server.Listener.Addr().String()), "a/1", 0, -1)))
}

func TestCheckNamesWhatFails(t *testing.T) {
	for operation, h := range map[string]habit{
		"write an object":                     refuses(method(http.MethodPut), 403, "AccessDenied"),
		"list an empty prefix":                refuses(isListing, 403, "AccessDenied"),
		"read the object":                     responds(isDownload, 200, "other bytes"),
		"delete the object":                   responds(method(http.MethodDelete), 204, ""),
		"replace the object with a large one": refuses(func(r *http.Request) bool { return r.ContentLength > 1000 }, 413, "EntityTooLarge"),
		"write and list 4 objects":            editsListings(func(_ *http.Request, l *listing) { l.IsTruncated = false }),
	} {
		t.Run(operation, func(t *testing.T) {
			require.Contains(t, failedChecks(t, openProvider(t, startProvider(t, h))), operation)
		})
	}
}

func TestCheckLeavesOtherObjectsAlone(t *testing.T) {
	b, other := openProvider(t, startProvider(t, wellBehaved)), "check/"+strings.Repeat("A", 26)
	require.NoError(t, put(t, b, other, []byte{1}))
	require.NoError(t, put(t, b, "tier/1", []byte{1}))
	require.Empty(t, failedChecks(t, b))
	require.Equal(t, []string{other}, keys(t, b, "check", ""))
	require.Equal(t, []string{"tier/1"}, keys(t, b, "tier", ""))
}

func TestDirectoryBucketIsRefused(t *testing.T) {
	startProvider(t, wellBehaved)
	for _, name := range []string{"zue--usw2-az1--x-s3", "zue--usw2-az1--xa-s3"} {
		_, err := location.Open(t.Context(), "s3://"+name+"/prefix", false)
		require.ErrorContains(t, err, "a directory bucket of S3 Express One Zone")
	}
}

func TestFallbackDoesNotHideTheFirstRefusal(t *testing.T) {
	b := openProvider(t, startProvider(t, func(w http.ResponseWriter, r *http.Request, _ *fakeS3) {
		if parameter("list-type")(r) || withoutMD5(http.MethodPut)(r) {
			refuse(w, r, 400, "TheCause")
		} else {
			refuse(w, r, 405, "MethodNotAllowed")
		}
	}))
	_, err := b.List(t.Context(), "a", "a/1")
	require.Regexp(t, "405 MethodNotAllowed.*400 TheCause", err)
	require.Regexp(t, "405 MethodNotAllowed.*400 TheCause", put(t, b, "a/1", []byte{1}))
}

func TestErrorNamesTheRightRegion(t *testing.T) {
	b := openProvider(t, startProvider(t, func(w http.ResponseWriter, r *http.Request, _ *fakeS3) {
		w.Header().Set("X-Amz-Bucket-Region", "eu-west-1")
		refuse(w, r, 301, "PermanentRedirect")
	}))
	require.ErrorContains(t, put(t, b, "a/1", []byte{1}), "?region=eu-west-1")
}
