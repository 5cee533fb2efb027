package partitioner

import (
	"testing"

	"github.com/stretchr/testify/require"
)

// The hashes are those of UtilsTest.testMurmur2 in Kafka, the partitions those of its Java client.
func TestPartitionOfAKeyIsThatOfKafka(t *testing.T) {
	for _, c := range []struct {
		key       string
		hash      int32
		partition int // of 1,000
	}{
		{"21", -973932308, 340},
		{"foobar", -790332482, 166},
		{"a-little-bit-long-string", -985981536, 112},
		{"a-little-bit-longer-string", -1486304829, 819},
		{"lkjh234lh9fiuh90y23oiuhsafujhadof229phr9h19h89h8", -58897971, 677},
		{"abc", 479470107, 107},
	} {
		require.Equal(t, c.hash, int32(murmur2([]byte(c.key))), c.key)
		require.Equal(t, c.partition, Of([]byte(c.key), 1000), c.key)
	}
	require.Zero(t, Of([]byte("key"), 1))
	require.Less(t, Of(nil, 7), 7)
}

func BenchmarkOf(b *testing.B) {
	key := []byte("customer-0123456789")
	b.ReportAllocs()
	for b.Loop() {
		Of(key, 12)
	}
}
