// Package usertext reads the texts that users give to Zue, such as files of passwords, schemas or records. Windows
// programs begin a text with a byte order mark, which says whether it is UTF-8 or UTF-16. The package converts such a
// text to UTF-8 without the mark, and changes no byte of any other text.
package usertext

import (
	"bufio"
	"bytes"
	"cmp"
	"crypto/tls"
	"fmt"
	"io"
	"os"
	"strings"
	"unicode/utf8"

	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"
)

// decoder is the library's transformer, except that it does not wait for a third byte if the first line is shorter.
// That line may be all that a user or a slow program writes for now.
type decoder struct {
	transform.Transformer
	started bool
}

func newDecoder() *decoder { return &decoder{Transformer: unicode.BOMOverride(transform.Nop)} }

// Transform implements [transform.Transformer].
func (d *decoder) Transform(dst, src []byte, atEOF bool) (written, read int, err error) {
	isShortLine := !d.started && len(src) < 3 && bytes.HasSuffix(src, []byte("\n"))
	written, read, err = d.Transformer.Transform(dst, src, atEOF || isShortLine)
	d.started = d.started || read > 0
	return written, read, err
}

// NewReader returns a reader of the text in r. It reads ahead, but never waits for more than it returns.
func NewReader(r io.Reader) io.Reader {
	input := bufio.NewReaderSize(r, 256<<10)
	return reader{input, transform.NewReader(input, newDecoder())}
}

// reader fills large buffers from a transform.Reader, which returns only 4 KiB at a time.
type reader struct {
	input *bufio.Reader
	text  *transform.Reader
}

// Read implements io.Reader. After its first read, it continues only while a whole character has arrived.
func (r reader) Read(p []byte) (n int, err error) {
	n, err = r.text.Read(p)
	for err == nil && n < len(p) && r.input.Buffered() >= utf8.UTFMax {
		var more int
		more, err = r.text.Read(p[n:])
		n += more
	}
	return n, err
}

// Decode returns the text in data.
func Decode(data []byte) []byte {
	text, _, _ := transform.Bytes(newDecoder(), data) // invalid UTF-16 becomes U+FFFD, and is no error
	return text
}

// ReadFile returns the text in a file.
func ReadFile(path string) ([]byte, error) {
	data, err := os.ReadFile(path)
	return Decode(data), err
}

// Secrets returns the secrets in the contents of a file: its lines that are not empty, without white space at their
// ends. If the file has a byte order mark, marked is the first secret as nodes below format level 4 may read it.
func Secrets(data []byte) (all []string, marked string) {
	for line := range strings.Lines(string(Decode(data))) {
		if line = strings.TrimSpace(line); line != "" {
			all = append(all, line)
		}
	}
	first, _, _ := strings.Cut(strings.TrimSpace(string(data)), "\n")
	first = strings.TrimSpace(first)
	// A mark on an otherwise blank line must not become a secret.
	if len(all) > 0 && first != all[0] && strings.HasPrefix(strings.TrimSpace(string(Decode([]byte(first)))), all[0]) {
		marked = first
	}
	return all, marked
}

// LoadKeyPair is like [tls.LoadX509KeyPair].
func LoadKeyPair(certFile, keyFile string) (tls.Certificate, error) {
	cert, certErr := ReadFile(certFile)
	key, keyErr := ReadFile(keyFile)
	if err := cmp.Or(certErr, keyErr); err != nil {
		return tls.Certificate{}, err
	}
	return tls.X509KeyPair(cert, key)
}

// CheckUTF8 returns an error that names the first line of a text that is not UTF-8.
func CheckUTF8(text []byte) error {
	number := 0
	for line := range bytes.Lines(text) {
		number++
		if !utf8.Valid(line) {
			return fmt.Errorf("line %d is not UTF-8: save the file as UTF-8, not as Windows-1252 or another encoding",
				number)
		}
	}
	return nil
}
