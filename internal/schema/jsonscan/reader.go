// Package jsonscan reads the tokens, numbers and trees of JSON with few allocations, for the schema languages,
// filters and the checksums of decoded records.
package jsonscan

import (
	"bytes"
	"strings"
	"sync"

	"github.com/go-json-experiment/json/jsontext"
)

// MaxPooledBytes limits the records whose buffers are used again, because no budget accounts for the memory in a pool.
const MaxPooledBytes = 64 << 10

// Reader reads the tokens of one text. The strings of a token are parts of a single copy of that text, so a caller
// that keeps one of them keeps the whole copy.
type Reader struct {
	jsontext.Decoder
	// Kind, Raw and Text describe the token that Next has read last. Raw is its spelling, and Text is the same
	// except for a string, which is unquoted.
	Kind      jsontext.Kind
	Raw, Text string

	allowDuplicateNames bool
	buffer              bytes.Buffer // the only io.Reader from which the decoder does not copy
	input               []byte
	source              string // the copy of input, which the first call of Next makes
}

var readers = sync.Pool{New: func() any { return new(Reader) }}

// Open returns a reader for text, which must not change until the reader is closed.
func Open(text []byte, allowDuplicateNames bool) *Reader {
	r := readers.Get().(*Reader)
	r.input, r.source, r.allowDuplicateNames = text, "", allowDuplicateNames
	r.buffer = *bytes.NewBuffer(text)
	r.Reset(&r.buffer, jsontext.AllowDuplicateNames(allowDuplicateNames))
	return r
}

// Close ends the use of the reader. The strings of its tokens stay valid.
func (r *Reader) Close() {
	if len(r.input) <= MaxPooledBytes {
		readers.Put(r)
	}
}

// Next reads a token.
func (r *Reader) Next() error {
	start := r.InputOffset()
	token, err := r.ReadToken()
	if err != nil {
		return err
	}
	if r.source == "" {
		r.source = string(r.input)
	}
	raw := r.source[start:r.InputOffset()]
	for raw[0] <= ' ' || raw[0] == ',' || raw[0] == ':' {
		raw = raw[1:]
	}
	r.Kind, r.Raw = token.Kind(), raw
	switch {
	case r.Kind != '"':
		r.Text = raw
	case strings.IndexByte(raw, '\\') < 0:
		r.Text = raw[1 : len(raw)-1]
	default:
		r.Text = token.String()
	}
	return nil
}

// AtEnd reports whether only white space follows the value that has been read.
func (r *Reader) AtEnd() bool {
	return len(bytes.TrimLeft(r.input[r.InputOffset():], " \t\r\n")) == 0
}

// More reports whether the open object or array has another element. It is also true before a mistake in the text,
// which the next read then returns.
func (r *Reader) More() bool {
	kind := r.PeekKind()
	return kind != '}' && kind != ']'
}

// Unquote returns the content of a valid JSON string. The result may point into quoted.
func Unquote(quoted []byte) []byte {
	if bytes.IndexByte(quoted, '\\') < 0 {
		return quoted[1 : len(quoted)-1]
	}
	content, _ := jsontext.AppendUnquote(make([]byte, 0, len(quoted)), quoted)
	return content
}

// PlainPrefix returns how many bytes at the beginning of text need no escape in a string.
func PlainPrefix[T string | []byte](text T) int {
	for i := range len(text) {
		if needsEscape[text[i]] {
			return i
		}
	}
	return len(text)
}

var needsEscape = func() (table [256]bool) {
	for c := range table {
		table[c] = c < ' ' || c == '"' || c == '\\'
	}
	return table
}()
