package inspect

import (
	"bytes"
	"io"
	"math/rand/v2"
	"testing"
	"testing/iotest"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/vfs"
)

// segments returns the sealed segments of a log with entries of many sizes, as a snapshot has them.
func segments(t *testing.T) map[string][]byte {
	l, err := storage.Open("d", storage.Options{FS: vfs.NewMem(), SegmentBytes: storage.MinSegmentBytes})
	require.NoError(t, err)
	defer l.Close()
	rng := rand.New(rand.NewPCG(1, 1))
	for i := range 200 {
		_, err := l.Append(storage.Record{Timestamp: int64(rng.IntN(1000)), Value: make([]byte, rng.IntN(500))})
		require.NoError(t, err)
		if i%50 == 0 {
			_, err := l.Append(storage.Record{Timestamp: 1, Value: make([]byte, 40_000)})
			require.NoError(t, err)
		}
	}
	snap, err := l.Snapshot(func(b []byte) ([]byte, error) { return b, nil })
	require.NoError(t, err)
	defer snap.Release()
	all := map[string][]byte{}
	for i, f := range snap.Files() {
		if f.ID == 0 || f.Name[len(f.Name)-4:] != ".log" {
			continue
		}
		mapped, rest, lease, err := snap.Read(i, 0, f.Size)
		require.NoError(t, err)
		all[f.Name] = append(append([]byte(nil), mapped...), rest...)
		lease.Release()
	}
	require.Greater(t, len(all), 5)
	return all
}

// parts is a reader that returns at most widest bytes at a time.
type parts struct {
	io.Reader
	widest int
	rng    *rand.Rand
}

func (p parts) Read(b []byte) (int, error) {
	return p.Reader.Read(b[:min(1+p.rng.IntN(p.widest), len(b))])
}

// check passes b to CheckSegment in parts of at most widest bytes.
func check(name string, b []byte, size int, widest int, rng *rand.Rand) error {
	return CheckSegment(name, int64(size), parts{bytes.NewReader(b), widest, rng})
}

// An error of the reader is no damage, wherever it occurs.
func TestCheckSegmentReadFails(t *testing.T) {
	for name, b := range segments(t) {
		for _, n := range []int{0, 10, 100, len(b) / 2, len(b) - 1, len(b)} {
			r := io.MultiReader(bytes.NewReader(b[:n]), iotest.ErrReader(io.ErrClosedPipe))
			require.Equal(t, io.ErrClosedPipe, CheckSegment(name, int64(len(b)), r))
		}
	}
}

func TestCheckSegment(t *testing.T) {
	rng := rand.New(rand.NewPCG(2, 2))
	damaged := 0
	for name, b := range segments(t) {
		for _, widest := range []int{1, 100, 5000, 1 << 20} {
			require.NoError(t, check(name, b, len(b), widest, rng))
			require.Error(t, check(name, b[:len(b)-1], len(b), widest, rng))
			require.Error(t, check(name, append(b[:len(b):len(b)], 0), len(b), widest, rng))
			require.Error(t, check("00000000000000099999.log", b, len(b), widest, rng))
		}
		for range 300 {
			bad := append([]byte(nil), b...)
			at := rng.IntN(len(b))
			bad[at] ^= 1 << rng.IntN(8)
			err := check(name, bad, len(b), 5000, rng)
			if err == nil { // no checksum covers the zeros after an entry and within the footer
				require.Zero(t, b[at], "%s at %d", name, at)
				continue
			}
			require.ErrorIs(t, err, storage.ErrCorrupt)
			damaged++
		}
	}
	require.Greater(t, damaged, 1000)
}
