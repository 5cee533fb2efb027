package recordtext

import (
	"bytes"
	"slices"
	"sync"

	"github.com/zue-log/zue/storage/batch"
)

// MaxSearchBytes is the length of the longest text that [NewSearch] accepts.
const MaxSearchBytes = 4 << 10

// Search is a filter for records that contain a text, regardless of the case of ASCII letters. The HTTP API and
// "zue-client consume" share it, so that both find the same records. It is safe for concurrent use.
type Search struct {
	text []byte // in lower case
}

// NewSearch returns a search for text, which the caller must limit to MaxSearchBytes. For an empty text it returns nil,
// which matches all records.
func NewSearch(text string) *Search {
	if text == "" {
		return nil
	}
	return &Search{LowerASCII(nil, []byte(text))}
}

// Matches reports whether the text occurs in the record's key or value, or in the key or value of one of its headers.
func (s *Search) Matches(r *batch.Record) bool {
	if s == nil || s.occursIn(r.Key) || s.occursIn(r.Value) {
		return true
	}
	return slices.ContainsFunc(r.Headers, func(h batch.RecordHeader) bool {
		return s.occursIn(h.Key) || s.occursIn(h.Value)
	})
}

// searchWindow is the number of bytes that a search converts to lower case at a time, so that it needs no copy of a
// large value.
const searchWindow = 4 * MaxSearchBytes

// searchWindows pools the buffers in which a case-insensitive search converts record data to lower case.
var searchWindows = sync.Pool{New: func() any { return new([searchWindow]byte) }}

// occursIn reports whether b contains the search text, ignoring ASCII case. To avoid copying all of b, it converts one
// fixed-size window at a time to lower case. The windows overlap by the length of the text, so that no match is split.
func (s *Search) occursIn(b []byte) bool {
	window := searchWindows.Get().(*[searchWindow]byte)
	defer searchWindows.Put(window)
	step := searchWindow - len(s.text)
	for len(b) >= len(s.text) {
		lowered := LowerASCII(window[:], b[:min(len(b), searchWindow)])
		if bytes.Contains(lowered, s.text) {
			return true
		}
		b = b[min(step, len(b)):]
	}
	return false
}

// LowerASCII returns a copy of text with its ASCII letters in lower case. The copy uses buffer if that is large enough.
func LowerASCII(buffer, text []byte) []byte {
	dst := append(buffer[:0], text...)
	for i, c := range dst {
		if 'A' <= c && c <= 'Z' {
			dst[i] = c + 'a' - 'A'
		}
	}
	return dst
}
