package partition

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage"
)

// The cache cannot hold even one batch of each partition. Like a merge, the test looks up each batch a round before it
// reads it.
func TestInterleavedReadsDownloadLittle(t *testing.T) {
	const partitions = 12
	for _, backward := range []bool{false, true} {
		c := newCached(t, partitions, 48<<10)
		c.mergedPartitions, c.backward = partitions, backward
		for round := range uint64(partitionRecords) {
			offset := round
			if backward {
				offset = partitionRecords - 1 - round
			}
			for _, objects := range c.objects {
				_, _, err := c.tieredGlobalOffset(&objects.From(offset)[0], offset)
				require.NoError(t, err)
			}
			for p := range c.objects {
				batches, err := c.read(p, offset, storage.Limit{Bytes: 1})
				require.NoError(t, err)
				require.Equal(t, offset, batches[0].Offset)
			}
		}
		require.Less(t, c.bucket.bytes.Load(), 2*partitions*c.objects[0].Bytes())
	}
}

func TestEachOverlapsSlowDownloads(t *testing.T) {
	const partitions = 4
	for _, test := range []struct {
		name        string
		cacheBytes  int
		delay, want time.Duration
		err         error
	}{
		{"slow", 1 << 20, 5 * time.Second, 10 * time.Second, nil},
		{"stuck", 1 << 20, time.Hour, maxDownloadWait, errSilent},
		{"tiny cache", 1000, 0, 0, nil},
	} {
		synctest.Test(t, func(t *testing.T) {
			c := newCached(t, partitions, test.cacheBytes)
			c.bucket.before = func(ctx context.Context) error {
				select {
				case <-time.After(test.delay):
				case <-ctx.Done():
				}
				return ctx.Err()
			}
			began := time.Now()
			var errs [partitions]error
			require.NoError(t, c.Each(partitions, func(r Reader, i int) error {
				_, errs[i] = r.blockWith(&c.objects[i][0], searchOffsets{offset: 100})
				return nil
			}))
			require.Equal(t, test.want, time.Since(began), test.name)
			for _, err := range errs {
				require.ErrorIs(t, err, test.err, test.name)
			}
		})
	}
}
