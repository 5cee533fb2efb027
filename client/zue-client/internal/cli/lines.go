package cli

import (
	"bufio"
	"bytes"
	"cmp"
	"io"

	"github.com/zue-log/zue/internal/usertext"
)

// LineReader splits a user's text into lines, which end in LF or CRLF.
type LineReader struct {
	scanner *bufio.Scanner // each token has all complete lines in its buffer
	unread  []byte         // the rest of the token
	limit   int
}

// NewLineReader returns a reader of lines with up to limit bytes, without their endings.
func NewLineReader(r io.Reader, limit int) *LineReader {
	s := bufio.NewScanner(usertext.NewReader(r))
	s.Buffer(make([]byte, 256<<10), limit+len("\r\n"))
	s.Split(func(data []byte, ended bool) (int, []byte, error) {
		switch {
		case bytes.Contains(data, []byte("\n")): // in a long line, this is much faster than searching backwards
			end := bytes.LastIndexByte(data, '\n') + 1
			return end, data[:end], nil
		case len(withoutEnding(data)) > limit:
			return 0, nil, bufio.ErrTooLong
		case ended && len(data) > 0 && s.Err() == nil: // if reading has failed, this is only the beginning of a line
			return len(data), data, nil
		}
		return 0, nil, nil
	})
	return &LineReader{scanner: s, limit: limit}
}

// Next returns the next line without its ending, and its size in the input. The line is valid until Next reads more
// input. The last line needs no ending. The error is io.EOF, bufio.ErrTooLong or the reader's.
func (l *LineReader) Next() (line []byte, size int, err error) {
	if !l.HasBuffered() {
		if !l.scanner.Scan() {
			return nil, 0, cmp.Or(l.scanner.Err(), io.EOF)
		}
		l.unread = l.scanner.Bytes()
	}
	size = cmp.Or(bytes.IndexByte(l.unread, '\n')+1, len(l.unread))
	line = withoutEnding(l.unread[:size])
	if len(line) > l.limit {
		return nil, 0, bufio.ErrTooLong
	}
	l.unread = l.unread[size:]
	return line, size, nil
}

// HasBuffered reports whether Next will return without reading more input.
func (l *LineReader) HasBuffered() bool { return len(l.unread) > 0 }

func withoutEnding(line []byte) []byte {
	return bytes.TrimSuffix(bytes.TrimSuffix(line, []byte("\n")), []byte("\r"))
}
