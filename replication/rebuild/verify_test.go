package rebuild

import (
	"context"
	"io"
	"maps"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage/repository"
)

// inUse is a bucket that permits deletions, and calls beforeGet ahead of each download.
type inUse struct {
	objects
	beforeGet func()
}

func (b inUse) Get(ctx context.Context, key string, offset, length int64) (io.ReadCloser, error) {
	b.beforeGet()
	return b.objects.Get(ctx, key, offset, length)
}

func (b inUse) Delete(_ context.Context, keys []string) error {
	for _, key := range keys {
		delete(b.objects, key)
	}
	return nil
}

// The leader deletes the oldest base backup and its archived segments before any one request of the verification.
func TestVerifyWhileObjectsExpire(t *testing.T) {
	h := newHistory(t)
	for n, pruned := 1, true; pruned; n++ {
		m, requests := maps.Clone(h.objects), 0
		verdict, err := new(Verifier).Repository(t.Context(), inUse{m, func() {
			requests++
			if requests == n {
				c, err := repository.List(t.Context(), inUse{m, func() {}}, repository.Transfer{})
				require.NoError(t, err)
				require.NoError(t, c.Prune(t.Context(), 1, time.Time{}))
			}
		}}, "")
		require.NoError(t, err, "request %d", n)
		require.Empty(t, verdict.Problems, "request %d", n)
		pruned = len(m) < len(h.objects)
	}
}

func TestVerifyReadsEachObject(t *testing.T) {
	h := newHistory(t)
	for key, data := range h.objects {
		data[len(data)/2] ^= 1
		verdict, err := new(Verifier).Repository(t.Context(), h.objects, "")
		require.NoError(t, err, key)
		require.NotEmpty(t, verdict.Problems, key)
		data[len(data)/2] ^= 1
	}
}
