package recordtext

import (
	"bytes"
	"unicode/utf8"

	"github.com/go-json-experiment/json/jsontext"
)

// maxScannedDepth is the nesting that package jsontext allows.
const maxScannedDepth = 10_000

// Scanner validates JSON text in memory while it walks through it. It accepts what a [jsontext.Decoder] does that
// allows duplicate names. Reading the tokens of a record from such a decoder takes about twice as long.
//
// After a mistake, the scanner is at the end of the text, and its results mean nothing.
type Scanner struct {
	text    []byte
	at      int
	depth   int
	escaped bool // the last string has a backslash
	failed  bool
}

// NewScanner returns a scanner at the beginning of text.
func NewScanner(text []byte) Scanner { return Scanner{text: text} }

// Finish reports whether the text was valid so far, and has nothing else.
func (s *Scanner) Finish() bool {
	s.Peek()
	return !s.failed && s.at == len(s.text)
}

func (s *Scanner) fail() {
	s.failed = true
	s.at = len(s.text)
}

// Peek skips white space, and returns the next byte, or 0 at the end.
func (s *Scanner) Peek() byte {
	for ; s.at < len(s.text); s.at++ {
		if c := s.text[s.at]; c > ' ' || c != ' ' && c != '\n' && c != '\t' && c != '\r' {
			return c
		}
	}
	return 0
}

// accept moves past the next byte if it is c, and reports whether it was.
func (s *Scanner) accept(c byte) bool {
	found := s.at < len(s.text) && s.text[s.at] == c
	if found {
		s.at++
	}
	return found
}

// require fails unless ok is true.
func (s *Scanner) require(ok bool) {
	if !ok {
		s.fail()
	}
}

// Elements reads the object or array that comes next. For each element, it calls visit, which must read one value. name
// is the unquoted name of a member, and nil in an array.
func (s *Scanner) Elements(visit func(name []byte)) {
	end := byte(']')
	if s.Peek() == '{' {
		end = '}'
	}
	s.at++
	s.depth++
	s.require(s.depth <= maxScannedDepth)
	for more := s.Peek() != end; more; more = s.accept(',') {
		var name []byte
		if end == '}' {
			name = s.Unquote()
			s.Peek()
			s.require(s.accept(':'))
		}
		if s.failed {
			return
		}
		visit(name)
		s.Peek()
	}
	s.require(s.accept(end))
	s.depth--
}

// Value reads the next value, and returns its text.
func (s *Scanner) Value() []byte {
	first := s.Peek()
	start := s.at
	switch first {
	case '{', '[':
		s.Elements(func([]byte) { s.Value() })
	case '"':
		s.skipString()
	case 't':
		s.skipWord("true")
	case 'f':
		s.skipWord("false")
	case 'n':
		s.skipWord("null")
	default:
		s.skipNumber()
	}
	return s.text[start:s.at]
}

// Unquote reads a string, and returns its content, which may point into the text.
func (s *Scanner) Unquote() []byte {
	s.Peek()
	start := s.at
	s.skipString()
	switch {
	case s.failed:
		return nil
	case s.escaped:
		return bytesOf(s.text[start:s.at])
	}
	return s.text[start+1 : s.at-1]
}

func (s *Scanner) skipWord(word string) {
	found := bytes.HasPrefix(s.text[s.at:], []byte(word))
	s.at += len(word)
	s.require(found)
}

// isPlain marks the bytes of a string that are ASCII characters and stand for themselves.
var isPlain = func() (table [256]bool) {
	for c := byte(' '); c < utf8.RuneSelf; c++ {
		table[c] = c != '"' && c != '\\'
	}
	return table
}()

func (s *Scanner) skipString() {
	text, start := s.text, s.at
	s.require(s.accept('"'))
	s.escaped = false
	isASCII := true
	for at := s.at; at < len(text); at++ {
		switch c := text[at]; {
		case isPlain[c]:
		case c == '"':
			s.at = at + 1
			if s.escaped { // the library knows the rules for escapes and surrogate pairs
				s.require(jsontext.Value(text[start:s.at]).IsValid())
			} else if !isASCII {
				s.require(utf8.Valid(text[start:s.at]))
			}
			return
		case c == '\\':
			s.escaped = true
			at++
		case c < ' ':
			at = len(text)
		default:
			isASCII = false
		}
	}
	s.fail()
}

func (s *Scanner) skipNumber() {
	s.accept('-')
	if !s.accept('0') {
		s.skipDigits()
	}
	if s.accept('.') {
		s.skipDigits()
	}
	if s.accept('e') || s.accept('E') {
		if !s.accept('+') {
			s.accept('-')
		}
		s.skipDigits()
	}
}

// skipDigits reads one or more digits.
func (s *Scanner) skipDigits() {
	start, at := s.at, s.at
	for at < len(s.text) && s.text[at]-'0' <= 9 {
		at++
	}
	s.at = at
	s.require(at > start)
}
