package limit

import (
	"math/bits"
	"sync"
)

// Buffers are pooled, because a stream of large requests would otherwise spend a third of the server's time on
// allocating and collecting them.
const (
	// MaxPooled is the largest size class, in bytes, of [GetBuffer]. Only [FindBuffer] reuses larger buffers. Most
	// clients send at most 1 MiB of records.
	MaxPooled = 1<<20 + 1<<18
	// maxLarge is the size, in bytes, of the largest buffer that is kept for reuse by [FindBuffer].
	maxLarge = 20 << 20
	// Buffers of up to 1<<unpooledBits bytes (4 KiB) are cheap to allocate, and are not pooled.
	unpooledBits = 12
	// classesPerDoubling is the number of pooled sizes between two powers of two: 5, 6, 7 and 8 KiB, then 10, 12, 14
	// and 16 KiB, and so on.
	classesPerDoubling = 4
)

var (
	// buffers has a pool for each size class: four for each doubling from 4 KiB to 1 MiB (1<<20), and one for
	// MaxPooled.
	buffers [(20-unpooledBits)*classesPerDoubling + 1]sync.Pool
	large   sync.Pool // buffers of more than MaxPooled bytes
)

// poolFor rounds n up to a size class, and returns the pool for that class and its buffer size. Each doubling has four
// classes, for example 5, 6, 7 and 8 KiB. If n is too small or too large for a pool, it returns nil and n.
func poolFor(n int) (pool *sync.Pool, size int) {
	if n <= 1<<unpooledBits || n > MaxPooled {
		return nil, n
	}
	// The comments give the values for n = 5000.
	exponent := bits.Len(uint(n-1)) - 1     // 12
	powerBelow := 1 << exponent             // 4096
	step := powerBelow / classesPerDoubling // 1024
	class := (n - 1 - powerBelow) / step    // 0
	size = powerBelow + (class+1)*step      // 5120
	return &buffers[(exponent-unpooledBits)*classesPerDoubling+class], size
}

// BufferSize returns the capacity of the result of GetBuffer(n). It exceeds n by less than a quarter.
func BufferSize(n int) int {
	_, size := poolFor(n)
	return size
}

// GetBuffer returns an empty buffer with a capacity of at least n bytes. It may come from a pool, and is not zeroed.
func GetBuffer(n int) []byte {
	pool, size := poolFor(n)
	if pool != nil {
		if b, ok := pool.Get().(*[]byte); ok {
			return (*b)[:0]
		}
	}
	return make([]byte, 0, size)
}

// PutBuffer releases b for reuse: by [GetBuffer] if its capacity is one of the size classes, which end at MaxPooled, or
// by [FindBuffer] if it is larger, up to maxLarge. Any other buffer is dropped. Nothing may use b afterwards.
func PutBuffer(b []byte) {
	if pool, size := poolFor(cap(b)); pool != nil && size == cap(b) {
		pool.Put(new(b))
	} else if cap(b) > MaxPooled && cap(b) <= maxLarge {
		large.Put(new(b))
	}
}

// FindBuffer returns an empty pooled buffer with a capacity of at least n bytes, for n above MaxPooled. Instead of
// allocating, it returns nil if there is none.
func FindBuffer(n int) []byte {
	if b, ok := large.Get().(*[]byte); ok && cap(*b) >= n {
		return (*b)[:0]
	}
	return nil // a smaller one is dropped, so that few buffers serve all sizes
}
