package cli

import (
	"bufio"
	"bytes"
	"cmp"
	"io"

	"github.com/zue-log/zue/internal/usertext"
)

// LineReader splits a user's text into lines, which end in LF or CRLF.
type LineReader struct{ scanner *bufio.Scanner }

// NewLineReader returns a reader of lines with up to limit bytes, without their endings.
func NewLineReader(r io.Reader, limit int) LineReader {
	s := bufio.NewScanner(usertext.NewReader(r))
	s.Buffer(make([]byte, 64<<10), limit+len("\r\n"))
	s.Split(func(data []byte, ended bool) (int, []byte, error) {
		line, _, complete := bytes.Cut(data, []byte("\n"))
		switch {
		case len(withoutEnding(line)) > limit:
			return 0, nil, bufio.ErrTooLong
		case complete:
			return len(line) + 1, data[:len(line)+1], nil
		case ended && len(line) > 0 && s.Err() == nil: // if reading has failed, this is only the beginning of a line
			return len(line), line, nil
		}
		return 0, nil, nil
	})
	return LineReader{s}
}

// Next returns the next line without its ending, and its size in the input. The line is valid until the next call.
// The last line needs no ending. The error is io.EOF, bufio.ErrTooLong or the reader's.
func (l LineReader) Next() (line []byte, size int, err error) {
	if !l.scanner.Scan() {
		return nil, 0, cmp.Or(l.scanner.Err(), io.EOF)
	}
	line = l.scanner.Bytes()
	return withoutEnding(line), len(line), nil
}

func withoutEnding(line []byte) []byte {
	return bytes.TrimSuffix(bytes.TrimSuffix(line, []byte("\n")), []byte("\r"))
}
