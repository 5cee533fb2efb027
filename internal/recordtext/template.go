package recordtext

import (
	"errors"
	"fmt"
	"strconv"
	"strings"
)

// Template is a parsed format string for printing records, such as "%k %v\n". Each element appends one literal or
// placeholder. The placeholders follow kcat and rpk.
type Template []func(dst []byte, r *Record) []byte

// Placeholders describes the placeholders of a template, for help texts.
const Placeholders = `  %t topic    %p partition    %o offset    %d time (RFC 3339)    %T time (milliseconds since 1970)
  %k key      %v or %s value  %h headers   %K and %V the lengths of key and value; -1 is null    %% a percent sign`

// placeholders maps the letter after a % in an output template, such as "%k %v", to the function that prints that part
// of a record.
var placeholders = map[byte]func(dst []byte, r *Record) []byte{
	't': func(dst []byte, r *Record) []byte { return append(dst, r.Topic...) },
	'p': func(dst []byte, r *Record) []byte { return strconv.AppendInt(dst, int64(r.Partition), 10) },
	'o': func(dst []byte, r *Record) []byte { return strconv.AppendUint(dst, r.Offset, 10) },
	'd': func(dst []byte, r *Record) []byte { return appendTime(dst, r.Timestamp) },
	'T': func(dst []byte, r *Record) []byte { return strconv.AppendInt(dst, r.Timestamp, 10) },
	'k': func(dst []byte, r *Record) []byte { return append(dst, r.DecodedKey.Or(r.Key)...) },
	'v': appendValue,
	's': appendValue,
	'h': appendHeaders,
	'K': func(dst []byte, r *Record) []byte { return appendLength(dst, r.DecodedKey.Or(r.Key)) },
	'V': func(dst []byte, r *Record) []byte { return appendLength(dst, r.DecodedValue.Or(r.Value)) },
	'%': func(dst []byte, _ *Record) []byte { return append(dst, '%') },
}

func appendValue(dst []byte, r *Record) []byte { return append(dst, r.DecodedValue.Or(r.Value)...) }

// appendLength appends the length of a key or value in decimal, or -1 if it is null.
func appendLength(dst, b []byte) []byte {
	if b == nil {
		return append(dst, "-1"...)
	}
	return strconv.AppendInt(dst, int64(len(b)), 10)
}

// appendHeaders appends text such as "a=1,b=2". A header with a null value has no "=".
func appendHeaders(dst []byte, r *Record) []byte {
	for i, h := range r.Headers {
		if i > 0 {
			dst = append(dst, ',')
		}
		dst = append(dst, h.Key...)
		if h.Value != nil {
			dst = append(append(dst, '='), h.Value...)
		}
	}
	return dst
}

// ParseTemplate parses a format string for printing records, such as `%k %v\n`. It may contain the [Placeholders] and
// Go's backslash escapes.
func ParseTemplate(text string) (t Template, err error) {
	if !strings.Contains(text, "%") {
		return nil, errors.New(`has no placeholder, such as %v in '%k %v\n'`)
	}
	for text != "" {
		escaped, rest, found := strings.Cut(text, "%")
		literal, err := Unescape(escaped)
		if err != nil {
			return nil, err
		}
		if literal != "" {
			t = append(t, func(dst []byte, _ *Record) []byte { return append(dst, literal...) })
		}
		if !found {
			break
		}
		if rest == "" || placeholders[rest[0]] == nil {
			return nil, fmt.Errorf("%%%.1s is not a placeholder", rest)
		}
		t = append(t, placeholders[rest[0]])
		text = rest[1:]
	}
	return t, nil
}

// Prints reports whether the template's output depends on the record's key, and on its value.
func (t Template) Prints() (key, value bool) {
	empty := string(t.Append(nil, &Record{}))
	probe := &Decoded{JSON: []byte("1")}
	key = string(t.Append(nil, &Record{DecodedKey: probe})) != empty
	value = string(t.Append(nil, &Record{DecodedValue: probe})) != empty
	return key, value
}

// Append appends r to dst, formatted according to the template.
func (t Template) Append(dst []byte, r *Record) []byte {
	for _, part := range t {
		dst = part(dst, r)
	}
	return dst
}

// Unescape replaces the escapes of Go's strings, such as \n, \t, \\ and \x00.
func Unescape(text string) (string, error) {
	var out []byte
	for {
		plain, _, found := strings.Cut(text, `\`)
		out = append(out, plain...)
		if !found {
			return string(out), nil
		}
		r, multibyte, rest, err := strconv.UnquoteChar(text[len(plain):], 0)
		if err != nil {
			return "", fmt.Errorf(`%.2s is not an escape, such as \n, \t, \\ or \x00`, text[len(plain):])
		}
		text = rest
		if multibyte {
			out = append(out, string(r)...)
		} else {
			out = append(out, byte(r))
		}
	}
}
