package recordtext

import (
	"bytes"
	"encoding/hex"
	"slices"
	"strings"
	"sync"
	"unicode/utf16"
	"unicode/utf8"

	"github.com/zue-log/zue/storage/batch"
)

// MaxSearchBytes is the length of the longest text that [NewSearch] accepts.
const MaxSearchBytes = 4 << 10

// Search is a filter for records that contain a text, regardless of the case of ASCII letters and of escapes in JSON.
// The HTTP API and "zue-client consume" share it, so that both find the same records. It is safe for concurrent use.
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
	for rest := b; len(rest) >= len(s.text); {
		lowered := LowerASCII(window[:], rest[:min(len(rest), searchWindow)])
		if bytes.Contains(lowered, s.text) {
			return true
		}
		rest = rest[min(step, len(rest)):]
	}
	return mayHaveEscapes(b) && s.occursUnescaped(window[:0], b)
}

// mayHaveEscapes reports whether b has a backslash, and begins like JSON that can have strings.
func mayHaveEscapes(b []byte) bool {
	return bytes.IndexByte(b, '\\') >= 0 && strings.IndexByte(`{["`, bytes.TrimSpace(b)[0]) >= 0
}

// occursUnescaped is like occursIn, but replaces each escape of JSON with its character. b need not be valid JSON.
// window must be empty, with a capacity of searchWindow.
func (s *Search) occursUnescaped(window, b []byte) bool {
	for len(b) > 0 {
		for len(b) > 0 && len(window) <= searchWindow-utf8.UTFMax {
			if b[0] != '\\' {
				window, b = append(window, b[0]), b[1:]
				continue
			}
			r, size := parseEscape(b)
			window, b = utf8.AppendRune(window, r), b[size:]
		}
		if bytes.Contains(LowerASCII(window, window), s.text) {
			return true
		}
		overlap := window[max(len(window)-len(s.text), 0):]
		window = append(window[:0], overlap...)
	}
	return false
}

// parseEscape returns the character and the length of the escape with which b begins. A backslash that does not begin
// a valid escape stands for itself.
func parseEscape(b []byte) (r rune, size int) {
	if first, ok := parseCodeUnit(b); ok {
		second, _ := parseCodeUnit(b[codeUnitBytes:]) // 0 is not part of a surrogate pair
		if pair := utf16.DecodeRune(first, second); pair != utf8.RuneError {
			return pair, 2 * codeUnitBytes
		}
		return first, codeUnitBytes
	}
	if len(b) > 1 {
		if i := strings.IndexByte(`"\/bfnrt`, b[1]); i >= 0 {
			return rune("\"\\/\b\f\n\r\t"[i]), 2
		}
	}
	return '\\', 1
}

const codeUnitBytes = len(`\u00fc`)

// parseCodeUnit parses an escape such as \u00fc at the beginning of b.
func parseCodeUnit(b []byte) (unit rune, ok bool) {
	if len(b) < codeUnitBytes || !bytes.HasPrefix(b, []byte(`\u`)) {
		return 0, false
	}
	var decoded [2]byte
	if _, err := hex.Decode(decoded[:], b[2:codeUnitBytes]); err != nil {
		return 0, false
	}
	return rune(decoded[0])<<8 | rune(decoded[1]), true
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
