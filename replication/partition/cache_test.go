package partition

import (
	"bytes"
	"context"
	"errors"
	"io"
	"io/fs"
	"log/slog"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/storage/repository"
)

// testBucket is a bucket in memory that counts its downloads.
type testBucket struct {
	bucket.Bucket
	objects         sync.Map
	requests, bytes atomic.Int64
	before          func(context.Context) error // of Get; may be nil
}

func (b *testBucket) String() string { return "memory" }

func (b *testBucket) Put(_ context.Context, key string, _ int64, write func(io.Writer) error) error {
	var data bytes.Buffer
	err := write(&data)
	b.objects.Store(key, data.Bytes())
	return err
}

func (b *testBucket) Get(ctx context.Context, key string, offset, length int64) (io.ReadCloser, error) {
	if b.before != nil {
		if err := b.before(ctx); err != nil {
			return nil, err
		}
	}
	data, found := b.objects.Load(key)
	if !found {
		return nil, fs.ErrNotExist
	}
	b.requests.Add(1)
	b.bytes.Add(length)
	return io.NopCloser(io.NewSectionReader(bytes.NewReader(data.([]byte)), offset, length)), nil
}

// Each partition of a cached has 3 objects of 64 blocks. A block has 4 batches with one record of 4 KiB.
const objectRecords, partitionRecords, partitionBlocks = 256, 3 * objectRecords, partitionRecords / 4

// cached is a cache with the objects of some partitions.
type cached struct {
	Reader
	bucket  *testBucket
	objects []catalog.Objects
}

func newCached(t testing.TB, partitions, cacheBytes int) *cached {
	c := &cached{bucket: &testBucket{}, objects: make([]catalog.Objects, partitions)}
	body := batch.Append(nil, []batch.Record{{Value: make([]byte, 4<<10)}}, 1)
	for p := range c.objects {
		for first := uint64(0); first < partitionRecords; first += objectRecords {
			s := repository.TieredSource{
				TieredID: repository.TieredID{Partition: uint32(p), First: first}, BlockBytes: 16 << 10,
			}
			s.Batches = func(yield func(*repository.TieredBatch, error) bool) {
				for n := first; n < first+objectRecords && yield(&repository.TieredBatch{Framed: batch.Framed{Offset: n, Checksum: batch.Checksum(body), Body: body}}, nil); n++ {
				}
			}
			o, err := repository.WriteTiered(t.Context(), c.bucket, s, repository.Transfer{})
			require.NoError(t, err)
			c.objects[p] = append(c.objects[p], catalog.Object{Tiered: o})
		}
	}
	c.bucket.requests.Store(0)
	c.bucket.bytes.Store(0)
	c.Cache = NewCache(CacheOptions{Bucket: c.bucket, Bytes: cacheBytes, Logger: slog.New(slog.DiscardHandler)})
	t.Cleanup(func() { c.Cache.Close() })
	return c
}

func (c *cached) read(partition int, offset uint64, limit storage.Limit) ([]storage.PartitionBatch, error) {
	return c.tieredBatches(nil, c.objects[partition].From(offset), offset, partitionRecords, limit)
}

// readAll reads all partitions at the same time, each from its beginning to its end.
func (c *cached) readAll(t testing.TB) {
	var readers sync.WaitGroup
	for p := range c.objects {
		readers.Go(func() {
			for offset := uint64(0); offset < partitionRecords; {
				batches, err := c.read(p, offset, storage.Limit{Bytes: 1 << 20})
				if !assert.NoError(t, err) || !assert.Equal(t, offset, batches[0].Offset) {
					return
				}
				offset += uint64(len(batches))
			}
		})
	}
	readers.Wait()
}

// latency delays a request. Only tests with synctest use it.
func latency(context.Context) error {
	<-time.After(30 * time.Millisecond)
	return nil
}

func TestReadAheadDownloadsEachBlockOnce(t *testing.T) {
	for _, streams := range []int{1, 8} {
		synctest.Test(t, func(t *testing.T) {
			c := newCached(t, streams, streams*(2<<20))
			c.bucket.before = latency
			c.readAll(t)
			require.Equal(t, int64(streams)*c.objects[0].Bytes(), c.bucket.bytes.Load(), "%d streams", streams)
			require.Less(t, int(c.bucket.requests.Load()), streams*partitionBlocks/3, "%d streams", streams)
		})
	}
}

func TestCacheBoundsItsMemory(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const limit = 200 << 10 // less than a block for each reader
		c := newCached(t, 16, limit)
		c.bucket.before = func(ctx context.Context) error {
			c.Cache.mu.Lock()
			used := 0
			for _, p := range c.Cache.parts {
				used += p.memory
			}
			assert.Equal(t, used, c.Cache.usedBytes)
			assert.LessOrEqual(t, used, limit)
			c.Cache.mu.Unlock()
			<-time.After(time.Millisecond)
			return nil
		}
		c.readAll(t)
	})
}

func TestBlockLargerThanCache(t *testing.T) { newCached(t, 1, 1000).readAll(t) }

func TestCacheRecoversFromTheBucket(t *testing.T) {
	for name, stuck := range map[string]bool{"stuck": true, "failing": false} {
		synctest.Test(t, func(t *testing.T) {
			c, repaired := newCached(t, 1, 1<<20), make(chan struct{})
			c.bucket.before = func(context.Context) error {
				if stuck {
					<-repaired
				}
				select {
				case <-repaired:
					return nil
				default:
					return errors.New("refused")
				}
			}
			for range 3 {
				_, err := c.read(0, 0, storage.Limit{})
				assert.ErrorIs(t, err, ErrBucket, name)
			}
			assert.Equal(t, stuck, c.Cache.Status().Err == nil, name)
			close(repaired)
			<-time.After(errorPause)
			synctest.Wait()
			c.readAll(t)
			require.NoError(t, c.Cache.Status().Err, name)
		})
	}
}

// A changed block fails its own reads, although it is read ahead with others.
func TestChangedBlockIsNotSkipped(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCached(t, 1, 4<<20)
		data, _ := c.bucket.objects.Load(c.objects[0][0].Key())
		data.([]byte)[40<<10] ^= 1
		for offset, want := range []error{nil, nil, repository.ErrDamaged, nil} {
			_, err := c.read(0, 4*uint64(offset), storage.Limit{Bytes: 1 << 20})
			require.ErrorIs(t, err, want)
			require.Equal(t, want != nil, errors.Is(err, ErrBucket))
		}
	})
}

func TestStrictReadDoesNotWait(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, response, strict := newCached(t, 1, 1<<20), make(chan struct{}), storage.Limit{Bytes: 5000, Strict: true}
		c.bucket.before = func(context.Context) error { <-response; return nil }
		for range 2 { // the index, and the block
			_, err := c.read(0, 0, strict)
			assert.ErrorIs(t, err, storage.ErrBeyondLimit)
			response <- struct{}{}
			synctest.Wait()
		}
		batches, err := c.read(0, 0, strict)
		require.NoError(t, err)
		require.Len(t, batches, 1)
		_, err = c.read(0, 0, storage.Limit{Bytes: 100, Strict: true})
		require.ErrorIs(t, err, storage.ErrBeyondLimit)
	})
}

func TestCloseEndsDownloads(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, result := newCached(t, 1, 1<<20), make(chan error)
		c.bucket.before = func(ctx context.Context) error { <-ctx.Done(); return ctx.Err() }
		go func() {
			_, err := c.read(0, 0, storage.Limit{})
			result <- err
		}()
		synctest.Wait()
		c.Cache.Close()
		require.ErrorIs(t, <-result, context.Canceled)
		_, err := c.read(0, 0, storage.Limit{})
		require.ErrorIs(t, err, storage.ErrClosed)
		require.Zero(t, c.Cache.Status().Failures)
	})
}

func TestStatusCountsDownloadedBytes(t *testing.T) {
	c := newCached(t, 1, 8<<20)
	c.readAll(t)
	require.Equal(t, c.bucket.bytes.Load(), c.Cache.Status().Bytes)
}

// BenchmarkTieredRead reads a partition that is larger than the cache.
func BenchmarkTieredRead(b *testing.B) {
	c := newCached(b, 1, 2<<20)
	b.SetBytes(c.objects[0].Bytes())
	b.ReportAllocs()
	for b.Loop() {
		c.readAll(b)
	}
}

// A client that repeats its read of a missing object must not make the readers of other objects impatient.
func TestMissingObjectFailsOnlyItsReaders(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCached(t, 2, 1<<20)
		c.bucket.before = latency
		c.bucket.objects.Delete(c.objects[0][0].Key())
		_, err := c.read(0, 0, storage.Limit{})
		require.ErrorIs(t, err, repository.ErrMissing)
		require.ErrorIs(t, c.Cache.Status().Err, repository.ErrMissing)
		_, err = c.read(1, 0, storage.Limit{})
		require.NoError(t, err)

		_, _ = c.read(0, 0, storage.Limit{})
		<-time.After(errorLifetime + time.Second)
		require.NoError(t, c.Cache.Status().Err)
	})
}

func TestImpatientReaderDoesNotWait(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCached(t, 1, 1<<20)
		c.bucket.before, c.Reader = latency, c.WithoutWaiting()
		for range 2 { // the index, and the block
			_, err := c.read(0, 0, storage.Limit{})
			require.ErrorIs(t, err, storage.ErrBeyondLimit)
			<-time.After(time.Second)
		}
		batches, err := c.read(0, 0, storage.Limit{})
		require.NoError(t, err)
		require.Len(t, batches, 1)
	})
}
