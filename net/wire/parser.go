package wire

import (
	"encoding/binary"
	"fmt"
	"strings"
)

// parser parses the fields of a payload, in order. After the first error, which it keeps, all fields are zero.
type parser struct {
	t   Type
	b   []byte
	err error
}

func (p *parser) fail(reason string) {
	if p.err == nil {
		p.err = malformed(p.t, reason)
	}
	p.b = nil
}

// take returns the next n bytes, or nil if there are fewer.
func (p *parser) take(n int, field string) []byte {
	if p.err == nil && len(p.b) < n {
		p.fail("payload ends in the " + field)
	}
	if p.err != nil {
		return nil
	}
	b := p.b[:n:n]
	p.b = p.b[n:]
	return b
}

func (p *parser) uint8(field string) uint8 {
	if b := p.take(1, field); b != nil {
		return b[0]
	}
	return 0
}

func (p *parser) uint16(field string) uint16 {
	if b := p.take(2, field); b != nil {
		return binary.LittleEndian.Uint16(b)
	}
	return 0
}

func (p *parser) uint32(field string) uint32 {
	if b := p.take(4, field); b != nil {
		return binary.LittleEndian.Uint32(b)
	}
	return 0
}

func (p *parser) uint64(field string) uint64 {
	if b := p.take(8, field); b != nil {
		return binary.LittleEndian.Uint64(b)
	}
	return 0
}

// partition parses the number of a partition, which cannot be [WholeLog].
func (p *parser) partition() uint32 {
	n := p.uint32("partition")
	if n == WholeLog {
		p.fail(fmt.Sprintf("partition is %d, which means the whole log", n))
	}
	return n
}

// count parses the number of elements of a list, which must be between least and most. Each element has at least size
// bytes. So the caller can allocate memory for all of them.
func (p *parser) count(field string, least, most, size int) int {
	n := int64(p.uint32("number of " + field))
	switch {
	case p.err != nil:
		return 0
	case n < int64(least) || n > int64(most):
		p.fail(fmt.Sprintf("%d %s: must be %d to %d", n, field, least, most))
		return 0
	case n > int64(len(p.b)/size):
		p.fail(fmt.Sprintf("%d %s, but %d bytes follow", n, field, len(p.b)))
		return 0
	}
	return int(n)
}

func (p *parser) bool(field string) bool {
	v := p.uint8(field)
	if v > 1 {
		p.fail(fmt.Sprintf("%s is %d: must be 0 or 1", field, v))
	}
	return v == 1
}

// bytes parses an i32 length, at most limit, and the bytes after it. Without an error, the result is nil only if the length
// is -1, which is valid if nullable is set.
func (p *parser) bytes(field string, limit int, nullable bool) []byte {
	if len(p.b) < lengthSize {
		p.fail("payload ends in the length of the " + field)
		return nil
	}
	switch n := int(int32(p.uint32(field))); {
	case n == -1 && nullable:
	case n < 0:
		p.fail(fmt.Sprintf("%s of length %d", field, n))
	case n > len(p.b):
		p.fail(fmt.Sprintf("%s of length %d, but %d bytes follow", field, n, len(p.b)))
	case n > limit:
		p.fail(fmt.Sprintf("%s of length %d: must be at most %d", field, n, limit))
	default:
		return p.take(n, field)
	}
	return nil
}

// text is like bytes, but requires UTF-8.
func (p *parser) text(field string, limit int) string {
	return p.utf8(p.bytes(field, limit, false), field)
}

func (p *parser) utf8(b []byte, field string) string {
	s := string(b)
	if p.err == nil && strings.ToValidUTF8(s, "") != s {
		p.fail(field + " is not UTF-8")
	}
	return s
}

func (p *parser) end() error {
	if p.err != nil {
		return p.err
	}
	return checkEnd(p.t, p.b)
}

func appendBytes(dst, b []byte) []byte {
	return append(binary.LittleEndian.AppendUint32(dst, uint32(len(b))), b...)
}

func appendBool(dst []byte, v bool) []byte {
	if v {
		return append(dst, 1)
	}
	return append(dst, 0)
}
