package kafka

import (
	"fmt"
	"math"

	"github.com/twmb/franz-go/pkg/kbin"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/limit"
)

// An element of a list can have one byte in a request, but becomes a struct when it is decoded, and another one in the
// answer. So the server scans each request, and takes the memory for it before it is decoded.

// elementMemory is the memory, in bytes, for an element of a request and its part of the answer.
const elementMemory = 512

// field describes a field of a request, as far as a scan needs it. TestLayouts compares the fields of all requests with kmsg.
type field struct {
	kind        fieldKind
	size        int     // of a fixed field, in bytes
	fields      []field // of each element of a list
	first, last int16   // versions with the field
}

type fieldKind uint8

const (
	fixedKind fieldKind = iota
	textKind
	bytesKind
	recordsKind  // bytes that are not copied
	structsKind  // a list whose elements end with tags
	nullableKind // a struct that may be null
	valuesKind   // a list of numbers or strings
)

// The fields that are no numbers and no lists. text is a string.
var (
	text    = field{kind: textKind, last: math.MaxInt16}
	blob    = field{kind: bytesKind, last: math.MaxInt16}
	records = field{kind: recordsKind, last: math.MaxInt16}
)

// fixed is a run of numbers, booleans and UUIDs with size bytes together. structs is a list of structs, and values any other list.
func fixed(size int) field { return field{kind: fixedKind, size: size, last: math.MaxInt16} }
func structs(fields ...field) field {
	return field{kind: structsKind, fields: fields, last: math.MaxInt16}
}
func values(of field) field { return field{kind: valuesKind, fields: []field{of}, last: math.MaxInt16} }

// nullable is a struct that may be null.
func nullable(fields ...field) field {
	return field{kind: nullableKind, fields: fields, last: math.MaxInt16}
}

func (f field) since(version int16) field {
	f.first = version
	return f
}

func (f field) until(version int16) field {
	f.last = version
	return f
}

// requestScan adds up the memory that a request needs.
type requestScan struct {
	kbin.Reader
	version  int16
	flexible bool
	memory   int // in bytes
	longest  int // string
}

// afterHeader returns the name of the client in the header of a request, and the request after the header.
func afterHeader(frame []byte, flexible bool) (client, body []byte, err error) {
	s := requestScan{Reader: kbin.Reader{Src: frame[8:]}} // after key, version and correlation id
	client = s.Span(s.length(textKind))
	s.flexible = flexible // the name has the same form in all versions
	s.tags()
	return client, s.Src, s.Complete()
}

// scanRequest returns the bytes that are needed to decode and answer a request, besides its frame. It refuses a request that
// is malformed, or has a string that no answer could repeat.
func scanRequest(r kmsg.Request, layout []field, body []byte) (memory int, err error) {
	s := requestScan{Reader: kbin.Reader{Src: body}, version: r.GetVersion(), flexible: r.IsFlexible()}
	s.scan(layout)
	s.tags()
	if s.longest > math.MaxInt16 {
		return 0, fmt.Errorf("string of %d bytes: must have at most %d", s.longest, math.MaxInt16)
	}
	return s.memory, s.Complete()
}

func (s *requestScan) scan(fields []field) {
	for i := range fields {
		f := &fields[i]
		if s.version < f.first || s.version > f.last {
			continue
		}
		switch f.kind {
		case fixedKind:
			s.Span(f.size)
		case textKind:
			n := len(s.Span(s.length(f.kind)))
			s.memory, s.longest = s.memory+limit.TextFactor*n, max(s.longest, n)
		case bytesKind:
			s.memory += len(s.Span(s.length(f.kind)))
		case recordsKind:
			s.Span(s.length(f.kind))
		case nullableKind:
			if s.Int8() != -1 {
				s.scan(f.fields)
				s.tags()
			}
		default:
			for n := s.length(f.kind); n > 0 && s.Ok(); n-- {
				s.memory += elementMemory
				s.scan(f.fields)
				if f.kind == structsKind {
					s.tags()
				}
			}
		}
	}
}

// length reads the length of a string, of bytes or of a list. For null, it returns 0.
func (s *requestScan) length(kind fieldKind) int {
	switch {
	case s.flexible:
		return max(int(s.Uvarint())-1, 0)
	case kind == textKind:
		return max(int(s.Int16()), 0)
	}
	return max(int(s.Int32()), 0)
}

// tags scans the tags at the end of a struct. The value of a tag can have further tags, each of which needs a place in a map.
func (s *requestScan) tags() {
	const nestedFactor = 32
	if !s.flexible {
		return
	}
	for n := s.Uvarint(); n > 0 && s.Ok(); n-- {
		s.Uvarint()
		s.memory += elementMemory + nestedFactor*len(s.Span(int(s.Uvarint())))
	}
}
