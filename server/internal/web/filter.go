package web

import (
	"unicode/utf8"

	"github.com/zue-log/zue/internal/recordtext"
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

// truncateRecord turns r into a preview, in which each key and value, raw or decoded, is truncated to n bytes and at
// most maxCutHeaders headers remain. It reports whether it has removed anything.
func truncateRecord(r *recordtext.Record, n int) (truncated bool) {
	shorten := func(b []byte) []byte {
		if len(b) <= n {
			return b
		}
		truncated = true
		// Step back to the start of a character, but only a few bytes, because b may not be UTF-8.
		end := n
		for end > max(0, n-utf8.UTFMax) && !utf8.RuneStart(b[end]) {
			end--
		}
		return b[:end]
	}
	headers := r.Headers
	r.Record = batch.Record{Offset: r.Offset, Timestamp: r.Timestamp, Key: shorten(r.Key), Value: shorten(r.Value)}
	for _, h := range headers[:min(len(headers), maxCutHeaders)] {
		r.Headers = append(r.Headers, batch.RecordHeader{Key: shorten(h.Key), Value: shorten(h.Value)})
	}
	for _, decoded := range []*recordtext.Decoded{r.DecodedKey, r.DecodedValue} {
		if len(decoded.Or(nil)) > n {
			decoded.JSON = shorten(decoded.JSON)
			decoded.Truncated = true
		}
	}
	return truncated || len(headers) > maxCutHeaders
}
