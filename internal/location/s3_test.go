package location_test

import (
	"bytes"
	"crypto/rand"
	"errors"
	"io"
	"io/fs"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/internal/location"
	"github.com/zue-log/zue/storage/bucket"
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
	folders, err := bucket.ListFolders(t.Context(), b, "a")
	require.NoError(t, err)
	require.Equal(t, []string{"1"}, folders)
	require.NoError(t, b.Delete(t.Context(), []string{"a/1/x", "a/none", "a/2"}))
	require.Empty(t, keys(t, b, "a", ""))
	require.Equal(t, []string{"ab/3"}, keys(t, b, "ab", ""))
}

func TestDirectoryIsLikeS3(t *testing.T) { checkBucket(t, bucket.Dir{Path: t.TempDir()}) }

func TestErrorsHideCredentialsInTheEndpoint(t *testing.T) {
	clearEnvironment(t)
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
