package api

import (
	"bytes"
	"unicode/utf8"
)

// maxExcerpt is the length, in bytes, up to which an [Excerpt] is complete.
const maxExcerpt = 255

// Excerpt shows a key or a value in a list.
type Excerpt struct {
	Text   string `json:"text,omitempty" doc:"The first 255 bytes, if they are UTF-8."`
	Binary []byte `json:"base64,omitempty" doc:"The first 255 bytes otherwise."`
	Bytes  int    `json:"bytes" doc:"The whole length."`
}

// ExcerptOf returns a copy of the beginning of data, or nil if data is nil.
func ExcerptOf(data []byte) *Excerpt {
	if data == nil {
		return nil
	}
	shown := data[:min(len(data), maxExcerpt)]
	text := shown
	for len(text) < len(data) && len(text) > maxExcerpt-utf8.UTFMax && !utf8.RuneStart(data[len(text)]) {
		text = text[:len(text)-1] // the cut has split a character
	}
	if utf8.Valid(text) {
		return &Excerpt{Text: string(text), Bytes: len(data)}
	}
	return &Excerpt{Binary: bytes.Clone(shown), Bytes: len(data)}
}
