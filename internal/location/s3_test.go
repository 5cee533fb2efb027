package location_test

import (
	"bytes"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net/http"
	"os"
	"path/filepath"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/zue-log/zue/internal/location"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/tests/harness/seaweed"
)

func put(t *testing.T, b bucket.Bucket, key string, data []byte) error {
	return b.Put(t.Context(), key, int64(len(data)), func(w io.Writer) error {
		_, err := w.Write(data)
		return err
	})
}

func get(t *testing.T, b bucket.Bucket, key string, offset, length int64) []byte {
	body, err := b.Get(t.Context(), key, offset, length)
	require.NoError(t, err)
	defer body.Close()
	data, err := io.ReadAll(body)
	require.NoError(t, err)
	return data
}

func keys(t *testing.T, b bucket.Bucket, dir, after string) (keys []string) {
	objects, err := b.List(t.Context(), dir, after)
	require.NoError(t, err)
	for _, o := range objects {
		keys = append(keys, o.Key)
	}
	return keys
}

// checkBucket checks what the interface promises.
func checkBucket(t *testing.T, b bucket.Bucket) {
	data := make([]byte, 3<<20)
	rand.Read(data)
	for _, key := range []string{"a/2", "a/1/x", "ab/3"} {
		require.NoError(t, put(t, b, key, data))
	}
	require.True(t, bytes.Equal(data, get(t, b, "a/2", 0, -1)))
	require.Equal(t, data[5:1005], get(t, b, "a/2", 5, 1000))
	require.Equal(t, data[len(data)-3:], get(t, b, "a/2", int64(len(data)-3), 10))
	require.Empty(t, get(t, b, "a/2", int64(len(data)), 10))
	_, err := b.Get(t.Context(), "a/none", 0, -1)
	require.ErrorIs(t, err, fs.ErrNotExist)

	damage := errors.New("the source is damaged")
	for _, key := range []string{"a/2", "a/short"} {
		require.ErrorIs(t, b.Put(t.Context(), key, 20, func(w io.Writer) error {
			_, _ = w.Write(data[:10])
			return damage
		}), damage)
	}
	require.True(t, bytes.Equal(data, get(t, b, "a/2", 0, -1)))
	require.Equal(t, []string{"a/1/x", "a/2"}, keys(t, b, "a", ""))
	require.Equal(t, []string{"a/2"}, keys(t, b, "a", "a/1/x"))
	require.NoError(t, b.Delete(t.Context(), []string{"a/1/x", "a/none", "a/2"}))
	require.Empty(t, keys(t, b, "a", ""))
	require.Equal(t, []string{"ab/3"}, keys(t, b, "ab", ""))
}

func TestDirectoryIsLikeS3(t *testing.T) { checkBucket(t, bucket.Dir{Path: t.TempDir()}) }

func TestS3(t *testing.T) {
	s := seaweed.Start(t, t.TempDir())
	t.Run("plain", func(t *testing.T) { checkBucket(t, s.Open("plain/nested")) })
	t.Run("no prefix", func(t *testing.T) { checkBucket(t, s.Open("")) })
	for name, fault := range map[string]seaweed.Fault{
		"503": {Status: 503}, "stored although it fails": {Status: 500, Stored: true}, "cut": {Cut: true},
	} {
		t.Run(name, func(t *testing.T) {
			var requests atomic.Int64
			s.SetFaults(func(*http.Request) seaweed.Fault {
				if requests.Add(1)%3 == 0 {
					return seaweed.Fault{}
				}
				return fault
			})
			defer s.SetFaults(nil)
			checkBucket(t, s.Open(rand.Text()))
		})
	}
	t.Run("several pages", func(t *testing.T) {
		b, many := s.Open("pages"), make([]string, 1005)
		var writers errgroup.Group
		writers.SetLimit(8)
		for i := range many {
			many[i] = fmt.Sprintf("d/%04d", i)
			writers.Go(func() error { return put(t, b, many[i], []byte{1}) })
		}
		require.NoError(t, writers.Wait())
		require.Equal(t, many[2:], keys(t, b, "d", many[1]))
		require.NoError(t, b.Delete(t.Context(), many))
		require.Empty(t, keys(t, b, "d", ""))
	})
	t.Run("errors have no credentials", func(t *testing.T) { checkErrors(t, s) })
	s.UseTLS()
	t.Run("TLS", func(t *testing.T) { checkBucket(t, s.Open("tls")) })
}

func checkErrors(t *testing.T, s *seaweed.Server) {
	for _, status := range []int{403, 503} {
		s.SetFaults(func(*http.Request) seaweed.Fault { return seaweed.Fault{Status: status} })
		err := put(t, s.Open("errors"), "a/b", []byte{1})
		require.ErrorContains(t, err, "write s3://tests/errors/a/b: ")
		require.ErrorContains(t, err, "not now, *** with ***")
	}
	s.SetFaults(nil)
	t.Setenv("AWS_SECRET_ACCESS_KEY", "wrong")
	require.ErrorContains(t, put(t, s.Open("errors"), "a/b", []byte{1}), "403 SignatureDoesNotMatch")

	config := filepath.Join(t.TempDir(), "config")
	require.NoError(t, os.WriteFile(config, []byte("[default]\ncredential_process = echo "+seaweed.SecretKey+"\n"), 0o600))
	t.Setenv("AWS_CONFIG_FILE", config)
	t.Setenv("AWS_ACCESS_KEY_ID", "")
	err := put(t, s.Open("errors"), "a/b", []byte{1})
	require.ErrorContains(t, err, "credential_process has failed")
	require.NotContains(t, err.Error(), seaweed.SecretKey)
}

func TestErrorsHideCredentialsInTheEndpoint(t *testing.T) {
	t.Setenv("AWS_ACCESS_KEY_ID", "key")
	t.Setenv("AWS_SECRET_ACCESS_KEY", "secret")
	for _, endpoint := range []string{"user:hidden@127.0.0.1", "http://127.0.0.1:1/?token=hidden"} {
		t.Setenv("AWS_ENDPOINT_URL", endpoint)
		b, err := location.Open(t.Context(), "s3://name/prefix", false)
		require.NoError(t, err)
		_, err = b.List(t.Context(), "a", "")
		require.ErrorContains(t, err, "not a valid URI")
		require.NotContains(t, err.Error(), "hidden")
	}
}
