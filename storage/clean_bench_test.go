package storage

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage/batch"
)

// BenchmarkClean cleans about 256 MiB of records with 100 bytes, which are in the page cache. One batch in a thousand
// remains, or all do.
func BenchmarkClean(b *testing.B) {
	for _, n := range []int{1, 10, 1000} {
		for _, every := range []uint64{1000, 1} {
			b.Run(fmt.Sprintf("batch=%d/keep=1:%d", n, every), func(b *testing.B) {
				records := make([]Record, n)
				for i := range records {
					records[i] = Record{Timestamp: 1, Value: make([]byte, 100)}
				}
				for range b.N {
					b.StopTimer()
					l, err := Open(b.TempDir(), Options{Sync: SyncNever(), SegmentBytes: 64 << 20})
					require.NoError(b, err)
					for l.Metrics().Bytes < 256<<20 {
						for range 1 + 1000/n {
							_, err := l.Append(records...)
							require.NoError(b, err)
						}
					}
					w, err := l.Extend() // seals the last segment
					require.NoError(b, err)
					require.NoError(b, w.Discard())
					b.SetBytes(int64(l.Metrics().Bytes))
					b.StartTimer()
					require.NoError(b, l.Clean(0, l.LastPosition().Index, func(index uint64, _ batch.Row, body []byte) ([]byte, error) {
						if index%every == 0 {
							return body, nil
						}
						return nil, nil
					}))
					b.StopTimer()
					require.NoError(b, l.Close())
				}
			})
		}
	}
}
