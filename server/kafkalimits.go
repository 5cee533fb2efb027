package server

import (
	"fmt"

	"github.com/twmb/franz-go/pkg/kbin"
	"github.com/twmb/franz-go/pkg/kmsg"
)

// decodedFactor is roughly how much memory a byte of a request can need. An element of a list can have 2 bytes, but becomes a
// struct in the request and another one in the answer.
const decodedFactor = 64

// checkDecodedSize refuses a request that might need more than limit bytes when it is decoded. Records do not count,
// because they are not decoded.
func checkDecodedSize(r kmsg.Request, body []byte, limit int64) error {
	n, most := len(body), int(limit/decodedFactor)
	if n > most && r.Key() == int16(kmsg.Produce) {
		n -= recordBytes(r, body)
	}
	if n > most {
		return fmt.Errorf("the request has %d bytes that are not records: must have at most %d", n, most)
	}
	return nil
}

// recordBytes returns the length of the records in a produce request, or 0 if the request is malformed.
func recordBytes(r kmsg.Request, body []byte) (n int) {
	b := &kbin.Reader{Src: body}
	count, name, records, skipTags := b.ArrayLen, b.UnsafeNullableString, b.NullableBytes, func() {}
	if r.IsFlexible() {
		count, name, records = b.CompactArrayLen, b.UnsafeCompactNullableString, b.CompactNullableBytes
		skipTags = func() {
			for tags := b.Uvarint(); tags > 0 && b.Ok(); tags-- {
				b.Uvarint()
				b.Span(int(b.Uvarint()))
			}
		}
	}
	if r.GetVersion() >= 3 {
		name() // of the transaction
	}
	b.Span(6) // acks and timeout
	for topics := count(); topics > 0 && b.Ok(); topics-- {
		name()
		for partitions := count(); partitions > 0 && b.Ok(); partitions-- {
			b.Int32()
			n += len(records())
			skipTags()
		}
		skipTags()
	}
	if !b.Ok() {
		return 0
	}
	return n
}
