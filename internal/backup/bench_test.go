package backup

import (
	"io"
	"os"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/bucket"
)

// BenchmarkToArchive and BenchmarkToDirectory read 256 MiB from a server in the same process.
func BenchmarkToArchive(b *testing.B) {
	benchmark(b, func(b *testing.B, from *client.Backup) (Result, error) {
		return ToArchive(b.Context(), from, io.Discard, Options{})
	})
}

func BenchmarkToDirectory(b *testing.B) {
	benchmark(b, func(b *testing.B, from *client.Backup) (Result, error) {
		dir := b.TempDir()
		r, err := ToBucket(b.Context(), from, bucket.Dir{Path: dir}, Options{})
		b.StopTimer()
		require.NoError(b, os.RemoveAll(dir))
		b.StartTimer()
		return r, err
	})
}

func benchmark(b *testing.B, backup func(b *testing.B, from *client.Backup) (Result, error)) {
	c, _ := startWith(b, storage.Options{Sync: storage.SyncNever()})
	value := make([]byte, 1000)
	p, err := c.Producer(client.ProducerOptions{})
	require.NoError(b, err)
	for range 256 << 10 {
		require.NoError(b, p.Send(b.Context(), client.Record{Value: value}, func(uint64, error) {}))
	}
	require.NoError(b, p.Close())
	for b.Loop() {
		from, err := c.Backup(b.Context())
		require.NoError(b, err)
		r, err := backup(b, from)
		require.NoError(b, err)
		from.Close()
		b.SetBytes(r.Copied)
	}
}
