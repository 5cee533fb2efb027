package kafka

import (
	"fmt"
	"math"

	"github.com/twmb/franz-go/pkg/kbin"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/limit"
)

// An array element can take a single byte on the wire, but becomes one struct when it is decoded and another in the
// response. To bound memory use, the server therefore scans each request and reserves memory for it before decoding it.

// elementMemory is the memory, in bytes, reserved for each array element of a request and its part of the response.
const elementMemory = 512

// field describes the wire format of one field of a Kafka request, in just enough detail to skip over the field and
// estimate its decoded size. TestLayouts checks the descriptions against package kmsg.
type field struct {
	kind                   fieldKind
	size                   int     // of a fixed field, in bytes
	fields                 []field // of each element of a list
	minVersion, maxVersion int16   // versions with the field
}

// fieldKind says how a request field is encoded on the wire.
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

// Descriptions of request fields of Kafka's types STRING, BYTES and RECORDS.
var (
	text    = field{kind: textKind, maxVersion: math.MaxInt16}
	blob    = field{kind: bytesKind, maxVersion: math.MaxInt16}
	records = field{kind: recordsKind, maxVersion: math.MaxInt16}
)

// fixed describes consecutive fixed-width request fields (numbers, booleans, UUIDs) that take size bytes in total.
func fixed(size int) field { return field{kind: fixedKind, size: size, maxVersion: math.MaxInt16} }

// structs describes a request field that is an array of structs with the given fields.
func structs(fields ...field) field {
	return field{kind: structsKind, fields: fields, maxVersion: math.MaxInt16}
}

// values describes a request field that is an array of numbers or strings.
func values(of field) field {
	return field{kind: valuesKind, fields: []field{of}, maxVersion: math.MaxInt16}
}

// nullable describes a request field that is a struct and may be null.
func nullable(fields ...field) field {
	return field{kind: nullableKind, fields: fields, maxVersion: math.MaxInt16}
}

// since returns a copy of f that is present only from the given request version on.
func (f field) since(version int16) field {
	f.minVersion = version
	return f
}

// until returns a copy of f that is present only up to and including the given request version.
func (f field) until(version int16) field {
	f.maxVersion = version
	return f
}

// requestScan walks over an encoded request without decoding it, and adds up the memory that handling it will need.
type requestScan struct {
	kbin.Reader
	version       int16
	flexible      bool
	memory        int // in bytes
	longestString int // the length of the longest string
}

// parseHeader parses the header of the request in frame, and returns the client id and the request's body.
func parseHeader(frame []byte, flexible bool) (client, body []byte, err error) {
	s := requestScan{Reader: kbin.Reader{Src: frame[8:]}} // after key, version and correlation id
	client = s.Span(s.readLength(textKind))
	s.flexible = flexible // only now, because the client id never uses the compact encoding
	s.skipTaggedFields()
	return client, s.Src, s.Complete()
}

// scanRequest estimates the bytes of memory needed to decode body and build the response, not counting body itself. It
// fails if the request is malformed, or contains a string that is too long to be echoed in a response.
func scanRequest(r kmsg.Request, layout []field, body []byte) (memory int, err error) {
	s := requestScan{Reader: kbin.Reader{Src: body}, version: r.GetVersion(), flexible: r.IsFlexible()}
	s.scan(layout)
	s.skipTaggedFields()
	if s.longestString > math.MaxInt16 {
		return 0, fmt.Errorf("string of %d bytes: must have at most %d", s.longestString, math.MaxInt16)
	}
	return s.memory, s.Complete()
}

// scan skips over the given fields, and adds their estimated decoded size to s.memory.
func (s *requestScan) scan(fields []field) {
	for i := range fields {
		f := &fields[i]
		if s.version < f.minVersion || s.version > f.maxVersion {
			continue
		}
		switch f.kind {
		case fixedKind:
			s.Span(f.size)
		case textKind:
			n := len(s.Span(s.readLength(f.kind)))
			s.memory += limit.TextFactor * n
			s.longestString = max(s.longestString, n)
		case bytesKind:
			s.memory += len(s.Span(s.readLength(f.kind)))
		case recordsKind:
			s.Span(s.readLength(f.kind))
		case nullableKind:
			if s.Int8() != -1 {
				s.scan(f.fields)
				s.skipTaggedFields()
			}
		default: // an array
			for n := s.readLength(f.kind); n > 0 && s.Ok(); n-- {
				s.memory += elementMemory
				s.scan(f.fields)
				if f.kind == structsKind {
					s.skipTaggedFields()
				}
			}
		}
	}
}

// readLength reads the length of a string, of bytes or of a list. For null, it returns 0.
func (s *requestScan) readLength(kind fieldKind) int {
	switch {
	case s.flexible:
		return max(int(s.Uvarint())-1, 0)
	case kind == textKind:
		return max(int(s.Int16()), 0)
	}
	return max(int(s.Int32()), 0)
}

// skipTaggedFields skips the tagged fields at the end of a struct, and adds their estimated size to s.memory. The
// estimate is generous because a value can contain nested tags, each of which becomes a map entry.
func (s *requestScan) skipTaggedFields() {
	const nestedFactor = 32
	if !s.flexible {
		return
	}
	for n := s.Uvarint(); n > 0 && s.Ok(); n-- {
		s.Uvarint() // the tag
		value := s.Span(int(s.Uvarint()))
		s.memory += elementMemory + nestedFactor*len(value)
	}
}
