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

func TestFindBuffer(t *testing.T) {
	PutBuffer(make([]byte, maxLarge+1))
	PutBuffer(make([]byte, 2*MaxPooled))
	require.Nil(t, FindBuffer(2*MaxPooled+1))
	var found []byte
	for found == nil { // a pool may drop any buffer
		PutBuffer(make([]byte, 3*MaxPooled))
		found = FindBuffer(MaxPooled + 1)
	}
	require.Empty(t, found)
	require.Greater(t, cap(found), MaxPooled)
}
