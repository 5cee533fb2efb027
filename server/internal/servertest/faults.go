package servertest

import (
	"bytes"
	"context"
	"io"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/gather"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/storage/bucket"
)

// Damage changes a byte of the oldest record that has 100 times an a, and returns the path of its segment.
func Damage(t *testing.T, dir string) string {
	t.Helper()
	segments, err := filepath.Glob(filepath.Join(dir, "*.log"))
	require.NoError(t, err)
	for _, path := range segments {
		content, err := os.ReadFile(path)
		require.NoError(t, err)
		if at := bytes.Index(content, bytes.Repeat([]byte("a"), 100)); at >= 0 {
			f, err := os.OpenFile(path, os.O_WRONLY, 0)
			require.NoError(t, err)
			_, err = f.WriteAt([]byte("b"), int64(at))
			require.NoError(t, err)
			require.NoError(t, f.Close())
			return path
		}
	}
	require.Fail(t, "no such record", segments)
	return ""
}

// WatchAppends returns an option that calls before for each append of the broker. An error refuses the append.
func WatchAppends(before func(*core.Append) error) func(*server.MemberOptions) {
	return func(o *server.MemberOptions) {
		TuneBroker(o, func(b *broker.Options) { b.Node = watchedNode{b.Node, before} })
	}
}

// watchedNode lets a test see and refuse the appends of a broker.
type watchedNode struct {
	broker.Node
	before func(*core.Append) error
}

// AppendShared implements [broker.Node].
func (n watchedNode) AppendShared(a *core.Append, next gather.Next, done func(*core.Append)) {
	if a.Err = n.before(a); a.Err != nil {
		done(a)
		return
	}
	n.Node.AppendShared(a, next, done)
}

// WatchedBucket counts the downloads of tiered objects and the listings, and can refuse the listings.
type WatchedBucket struct {
	bucket.Dir
	Downloads, Listings atomic.Int64
	Down                atomic.Bool
}

// Get implements [bucket.Bucket].
func (b *WatchedBucket) Get(ctx context.Context, key string, offset, length int64) (io.ReadCloser, error) {
	if strings.HasPrefix(key, "tier/") {
		b.Downloads.Add(1)
	}
	return b.Dir.Get(ctx, key, offset, length)
}

// Put implements [bucket.Bucket]. It dates the object by the fake clock of synctest.
func (b *WatchedBucket) Put(ctx context.Context, key string, size int64, write func(io.Writer) error) error {
	if err := b.Dir.Put(ctx, key, size, write); err != nil {
		return err
	}
	return os.Chtimes(filepath.Join(b.Path, key), time.Time{}, time.Now())
}

// List implements [bucket.Bucket].
func (b *WatchedBucket) List(ctx context.Context, dir, after string) ([]bucket.Object, error) {
	b.Listings.Add(1)
	if b.Down.Load() {
		return nil, io.ErrClosedPipe
	}
	return b.Dir.List(ctx, dir, after)
}
