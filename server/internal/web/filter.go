package web

import (
	"unicode/utf8"

	"github.com/zue-log/zue/storage/batch"
)

// maxCutHeaders is the number of headers that a record keeps when a read truncates it with the parameter "cut".
const maxCutHeaders = 20

// sizeOf returns the bytes in the key, the value and the headers of a record.
func sizeOf(r *batch.Record) int {
	size := len(r.Key) + len(r.Value)
	for _, h := range r.Headers {
		size += len(h.Key) + len(h.Value)
	}
	return size
}

// truncateRecord returns a preview of r, in which each key and value is truncated to n bytes and at most maxCutHeaders
// headers remain. It never splits a UTF-8 character.
func truncateRecord(r *batch.Record, n int) batch.Record {
	shorten := func(b []byte) []byte {
		if len(b) <= n {
			return b
		}
		// Step back to the start of a character, but only a few bytes, because b may not be UTF-8.
		end := n
		for end > max(0, n-utf8.UTFMax) && !utf8.RuneStart(b[end]) {
			end--
		}
		return b[:end]
	}
	short := batch.Record{Offset: r.Offset, Timestamp: r.Timestamp, Key: shorten(r.Key), Value: shorten(r.Value)}
	for _, h := range r.Headers[:min(len(r.Headers), maxCutHeaders)] {
		short.Headers = append(short.Headers, batch.RecordHeader{Key: shorten(h.Key), Value: shorten(h.Value)})
	}
	return short
}
