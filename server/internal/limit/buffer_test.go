package limit

import (
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestBufferSizes(t *testing.T) {
	sizes := map[*sync.Pool]int{}
	for n := 1; n < 2*MaxPooled; n++ {
		pool, size := poolFor(n)
		if known, ok := sizes[pool]; size < n || size > n+n/4 || BufferSize(size) != size || pool != nil && ok && known != size {
			t.Fatalf("a buffer for %d bytes has %d, and others in its pool %d", n, size, known)
		}
		sizes[pool] = size
	}
	require.Len(t, sizes, len(buffers)+1)
	PutBuffer(make([]byte, 5000))
	require.Equal(t, 5120, cap(GetBuffer(5000)))
}
