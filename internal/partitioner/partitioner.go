// Package partitioner chooses the partition for a key. The Go client and the HTTP API share it.
package partitioner

import "encoding/binary"

// Of returns the partition for a key, from 0 to count-1. It uses the same hash as the default partitioner of Kafka's
// Java client, so that Zue's and Kafka's clients send a key to the same partition. The key must not be null.
func Of(key []byte, count int) int {
	return int(murmur2(key)&0x7fffffff) % count
}

// murmur2 returns the 32-bit MurmurHash2 of data with Kafka's seed.
func murmur2(data []byte) uint32 {
	const m, r, seed = 0x5bd1e995, 24, 0x9747b28c
	h := seed ^ uint32(len(data))
	for ; len(data) >= 4; data = data[4:] {
		k := binary.LittleEndian.Uint32(data) * m
		k ^= k >> r
		h = h*m ^ k*m
	}
	switch len(data) {
	case 3:
		h ^= uint32(data[2]) << 16
		fallthrough
	case 2:
		h ^= uint32(data[1]) << 8
		fallthrough
	case 1:
		h ^= uint32(data[0])
		h *= m
	}
	h ^= h >> 13
	h *= m
	return h ^ h>>15
}
