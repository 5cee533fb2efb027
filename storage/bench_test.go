package storage

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage/executor"
)

func benchmarkLog(b *testing.B, o Options) *Log {
	b.Helper()
	l, err := Open(b.TempDir(), o)
	require.NoError(b, err)
	b.Cleanup(func() { require.NoError(b, l.Close()) })
	b.ReportAllocs()
	return l
}

// BenchmarkAppend appends records with keys of 16 bytes and values of 100 bytes. Its results are per record.
func BenchmarkAppend(b *testing.B) {
	for _, policy := range []SyncPolicy{SyncAlways(), SyncNever()} {
		for _, n := range []int{1, 1000} {
			b.Run(fmt.Sprintf("sync=%s/batch=%d", policy, n), func(b *testing.B) {
				l := benchmarkLog(b, Options{Sync: policy})
				records := make([]Record, n)
				for i := range records {
					records[i] = Record{Timestamp: 1, Key: make([]byte, 16), Value: make([]byte, 100)}
				}
				b.ResetTimer()
				for i := 0; i < b.N; i += n {
					if _, err := l.Append(records...); err != nil {
						b.Fatal(err)
					}
				}
			})
		}
	}
}

// BenchmarkAppendConcurrent has 64 goroutines append records. Each waits until its record is durable.
func BenchmarkAppendConcurrent(b *testing.B) {
	l := benchmarkLog(b, Options{})
	b.SetParallelism(32) // times GOMAXPROCS, which is 2 on our machines
	b.ResetTimer()
	b.RunParallel(func(pb *testing.PB) {
		rec := Record{Key: make([]byte, 16), Value: make([]byte, 100)}
		for pb.Next() {
			if _, err := l.Append(rec); err != nil {
				b.Error(err)
				return
			}
		}
	})
}

// BenchmarkRead reads records with values of 100 bytes at random offsets.
func BenchmarkRead(b *testing.B) {
	const total = 1_000_000
	for _, n := range []int{1, 1000} {
		b.Run(fmt.Sprintf("batch=%d", n), func(b *testing.B) {
			l := benchmarkLog(b, Options{Sync: SyncNever()})
			records := make([]Record, n)
			for i := range records {
				records[i] = Record{Timestamp: 1, Key: make([]byte, 16), Value: make([]byte, 100)}
			}
			for range total / n {
				_, err := l.Append(records...)
				require.NoError(b, err)
			}
			bad := 0
			rng := rand.New(rand.NewPCG(1, 1))
			b.ResetTimer()
			for range b.N {
				off := rng.Uint64N(total)
				rec, lease, err := l.Read(off)
				if err != nil || rec.Offset != off {
					bad++
				}
				lease.Release()
			}
			require.Zero(b, bad)
		})
	}
}

// BenchmarkOpenAfterKill opens a log after its process was killed, with and without Verify. The log has 1 GiB of
// records of 1 KiB, in batches of 1,000.
func BenchmarkOpenAfterKill(b *testing.B) {
	dir := b.TempDir()
	o := Options{Sync: SyncNever(), Executor: executor.NewManual(time.Unix(1, 0))}
	l, err := Open(dir, o)
	require.NoError(b, err)
	records := make([]Record, 1000)
	for i := range records {
		records[i] = Record{Timestamp: 1, Key: make([]byte, 16), Value: make([]byte, 1024)}
	}
	for l.Metrics().Bytes < 1<<30 {
		_, err := l.Append(records...)
		require.NoError(b, err)
		o.Executor.(*executor.Manual).Advance(0) // seals segments
	}
	require.NoError(b, l.release()) // closes the files without writing anything, like a kill
	for _, how := range []string{"open", "open and verify"} {
		b.Run(how, func(b *testing.B) {
			b.ReportAllocs()
			for range b.N {
				l, err := Open(dir, o)
				if err == nil && how != "open" {
					var r Report
					r, err = l.Verify(context.Background(), nil)
					require.Empty(b, r.Damage)
				}
				require.NoError(b, err)
				require.NotZero(b, l.Recovery().Scanned)
				require.NoError(b, l.release())
			}
		})
	}
}

// BenchmarkConflict truncates the last 2 of 5 entries in a log of 40 MiB and appends another one, as a follower does if
// its newest entries differ from the leader's.
func BenchmarkConflict(b *testing.B) {
	l := benchmarkLog(b, Options{})
	value := make([]byte, 4<<10)
	for range 10 {
		_, err := l.Append(slices.Repeat([]Record{{Value: value}}, 1<<10)...)
		require.NoError(b, err)
	}
	var cut, next time.Duration
	for b.Loop() {
		for range 5 {
			_, err := l.Append(Record{Value: value})
			require.NoError(b, err)
		}
		start := time.Now()
		require.NoError(b, l.TruncateSuffix(l.LastPosition().Index-2))
		cut += time.Since(start)
		start = time.Now()
		_, err := l.Append(Record{Value: value})
		require.NoError(b, err)
		next += time.Since(start)
	}
	b.ReportMetric(cut.Seconds()*1e3/float64(b.N), "ms/truncation")
	b.ReportMetric(next.Seconds()*1e3/float64(b.N), "ms/next-append")
}
