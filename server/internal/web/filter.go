package web

import (
	"bytes"
	"slices"
	"sync"
	"unicode/utf8"

	"github.com/zue-log/zue/storage/batch"
)

// maxCutHeaders is the number of headers in a record that is cut.
const maxCutHeaders = 20

// sizeOf returns the bytes in the key, the value and the headers of a record.
func sizeOf(r *batch.Record) int {
	size := len(r.Key) + len(r.Value)
	for _, h := range r.Headers {
		size += len(h.Key) + len(h.Value)
	}
	return size
}

// cut returns a record with at most n bytes of each key and value, and at most maxCutHeaders headers. Text stays text.
func cut(r *batch.Record, n int) batch.Record {
	shorten := func(b []byte) []byte {
		end := min(n, len(b))
		for end > 0 && end > n-utf8.UTFMax && end < len(b) && !utf8.RuneStart(b[end]) {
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

// search finds a text in records, and ignores the case of ASCII letters. A nil search finds all records.
type search struct{ text []byte }

func newSearch(text string) *search {
	if text == "" {
		return nil
	}
	return &search{lower(nil, []byte(text))}
}

func (s *search) finds(r *batch.Record) bool {
	return s == nil || s.in(r.Key) || s.in(r.Value) ||
		slices.ContainsFunc(r.Headers, func(h batch.RecordHeader) bool { return s.in(h.Key) || s.in(h.Value) })
}

// searchWindow is the number of bytes that a search looks at together. It must exceed the longest search text, which has 4 KiB.
const searchWindow = 16 << 10

var windows = sync.Pool{New: func() any { return new([searchWindow]byte) }}

func (s *search) in(b []byte) bool {
	window := windows.Get().(*[searchWindow]byte)
	defer windows.Put(window)
	for ; len(b) >= len(s.text); b = b[min(searchWindow-len(s.text), len(b)):] {
		if bytes.Contains(lower(window[:], b[:min(len(b), searchWindow)]), s.text) {
			return true
		}
	}
	return false
}

// lower returns text with its ASCII letters in lower case, in the memory of buffer if that has room.
func lower(buffer, text []byte) []byte {
	dst := append(buffer[:0], text...)
	for i, c := range dst {
		if 'A' <= c && c <= 'Z' {
			dst[i] = c + 'a' - 'A'
		}
	}
	return dst
}
