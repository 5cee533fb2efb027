package wire

import (
	"encoding/binary"
	"fmt"
	"math"
	"unicode/utf8"
)

// Parse parses the payload of a frame that has a message of type M. The byte slices in the message are parts of
// payload, and their contents are not checked. Empty lists are nil. The error is a [*MalformedError].
func Parse[M any](payload []byte) (m M, err error) {
	c := codec{parsing: true, buf: payload}
	c.message(&m)
	if len(c.buf) > 0 {
		c.fail(fmt.Sprintf("%d bytes too many", len(c.buf)))
	}
	return m, c.err
}

// ParseAppendRequest is [Parse] for an [AppendRequest]. It is faster, which matters because a server gets one for each
// record.
func ParseAppendRequest(payload []byte) (AppendRequest, error) {
	c := codec{parsing: true, buf: payload}
	key := c.takeBytes("key", math.MaxInt32, mayBeNull)
	value := c.takeBytes("value", math.MaxInt32, notNull)
	if c.err != nil || len(c.buf) > 0 {
		return Parse[AppendRequest](payload) // for its error
	}
	return AppendRequest{Key: key, Value: value}, nil
}

// appendFrame appends the frame of the message that m points to.
func appendFrame(dst []byte, m any) []byte {
	// Reserve space for the header, and overwrite it once the type and the length are known.
	c := codec{buf: appendHeader(dst, 0, 0)}
	c.message(m)
	payloadSize := len(c.buf) - len(dst) - HeaderSize - typeSize
	appendHeader(c.buf[:len(dst)], c.frameType, payloadSize)
	return c.buf
}

// codec either encodes or parses the fields of a payload, so that each message's layout is written down only once. Its
// methods take a pointer to a field, and the field's name for errors. When encoding, they append the field to buf; when
// parsing, they consume it from the front of buf.
type codec struct {
	parsing   bool
	frameType Type
	buf       []byte // the encoded bytes, or the rest of the payload
	err       error  // the first error of parsing; all later fields stay zero
}

// fail rejects the payload that is being parsed. Encoding checks nothing.
func (c *codec) fail(reason string) {
	if c.parsing && c.err == nil {
		c.buf, c.err = nil, &MalformedError{Type: c.frameType, Reason: reason}
	}
}

// take consumes and returns the next n bytes of the payload. If there are fewer, it records an error and returns nil.
func (c *codec) take(n int, field string) []byte {
	if len(c.buf) < n {
		c.fail("payload ends in the " + field)
		return nil
	}
	b := c.buf[:n:n]
	c.buf = c.buf[n:]
	return b
}

// uint8 encodes *v, or parses into it. field is its name in errors.
func (c *codec) uint8(v *uint8, field string) {
	if !c.parsing {
		c.buf = append(c.buf, *v)
	} else if b := c.take(1, field); b != nil {
		*v = b[0]
	}
}

// uint16 encodes *v, or parses into it. field is its name in errors.
func (c *codec) uint16(v *uint16, field string) {
	if !c.parsing {
		c.buf = binary.LittleEndian.AppendUint16(c.buf, *v)
	} else if b := c.take(2, field); b != nil {
		*v = binary.LittleEndian.Uint16(b)
	}
}

// uint32 encodes *v, or parses into it. field is its name in errors.
func (c *codec) uint32(v *uint32, field string) {
	if !c.parsing {
		c.buf = binary.LittleEndian.AppendUint32(c.buf, *v)
	} else if b := c.take(4, field); b != nil {
		*v = binary.LittleEndian.Uint32(b)
	}
}

// uint64 encodes *v, or parses into it. field is its name in errors.
func (c *codec) uint64(v *uint64, field string) {
	if !c.parsing {
		c.buf = binary.LittleEndian.AppendUint64(c.buf, *v)
	} else if b := c.take(8, field); b != nil {
		*v = binary.LittleEndian.Uint64(b)
	}
}

// int64 encodes *v, or parses into it. field is its name in errors.
func (c *codec) int64(v *int64, field string) {
	if !c.parsing {
		c.buf = binary.LittleEndian.AppendUint64(c.buf, uint64(*v))
	} else if b := c.take(8, field); b != nil {
		*v = int64(binary.LittleEndian.Uint64(b))
	}
}

// bool encodes *v as one byte, or parses into it. field is its name in errors.
func (c *codec) bool(v *bool, field string) {
	var n uint8
	if *v {
		n = 1
	}
	c.uint8(&n, field)
	if n > 1 {
		c.fail(fmt.Sprintf("%s is %d: must be 0 or 1", field, n))
	}
	if c.parsing {
		*v = n == 1
	}
}

// These constants say whether a length-prefixed field of a message may be null, which is encoded as the length -1.
const (
	mayBeNull = true
	notNull   = false
)

// bytes encodes or parses an i32 length, at most limit, and the bytes after it. If nullable is set, nil has the length
// -1.
func (c *codec) bytes(v *[]byte, field string, limit int, nullable bool) {
	switch {
	case c.parsing:
		*v = c.takeBytes(field, limit, nullable)
	case *v == nil && nullable:
		c.buf = binary.LittleEndian.AppendUint32(c.buf, ^uint32(0))
	default:
		c.buf = appendBytes(c.buf, *v)
	}
}

// takeBytes parses an i32 length of at most limit, and returns that many bytes. It returns nil after an error, or for
// the length -1 if nullable is set.
func (c *codec) takeBytes(field string, limit int, nullable bool) []byte {
	if len(c.buf) < lengthSize {
		c.fail("payload ends in the length of the " + field)
		return nil
	}
	n := int(int32(binary.LittleEndian.Uint32(c.buf)))
	c.buf = c.buf[lengthSize:]
	switch {
	case n == -1 && nullable:
	case n < 0:
		c.fail(fmt.Sprintf("%s of length %d", field, n))
	case n > len(c.buf):
		c.fail(fmt.Sprintf("%s of length %d, but %d bytes follow", field, n, len(c.buf)))
	case n > limit:
		c.fail(fmt.Sprintf("%s of length %d: must be at most %d", field, n, limit))
	default:
		return c.take(n, field)
	}
	return nil
}

// text encodes or parses a length-prefixed string. Parsing requires valid UTF-8 of at most limit bytes.
func (c *codec) text(v *string, field string, limit int) {
	if c.parsing {
		*v = c.utf8(c.takeBytes(field, limit, notNull), field)
	} else {
		c.buf = appendBytes(c.buf, *v)
	}
}

// truncatedText encodes or parses a length-prefixed string. Encoding replaces invalid UTF-8, and truncates the string
// to limit bytes.
func (c *codec) truncatedText(v *string, field string, limit int) {
	if c.parsing {
		c.text(v, field, limit)
	} else {
		c.buf = appendBytes(c.buf, truncateText(*v, limit))
	}
}

// utf8 returns b as a string, and rejects the payload if b is not valid UTF-8.
func (c *codec) utf8(b []byte, field string) string {
	if !utf8.Valid(b) {
		c.fail(field + " is not UTF-8")
	}
	return string(b)
}

// list encodes or parses the element count of a list, which must be between minCount and maxCount. It returns the list,
// whose elements the caller then encodes or parses. minElementBytes is the smallest encoded size of an element, which
// keeps a false count from causing a large allocation.
func list[E any](c *codec, v *[]E, field string, minCount, maxCount, minElementBytes int) []E {
	count := uint32(len(*v))
	if c.parsing && len(c.buf) < countSize {
		c.fail("payload ends in the number of " + field)
	}
	c.uint32(&count, field)
	switch n := int64(count); {
	case !c.parsing:
	case n < int64(minCount) || n > int64(maxCount):
		c.fail(fmt.Sprintf("%d %s: must be %d to %d", n, field, minCount, maxCount))
	case n > int64(len(c.buf)/minElementBytes):
		c.fail(fmt.Sprintf("%d %s, but %d bytes follow", n, field, len(c.buf)))
	case n > 0:
		*v = make([]E, n)
	}
	return *v
}

// appendBytes appends b with a 4-byte length prefix.
func appendBytes[B []byte | string](dst []byte, b B) []byte {
	return append(binary.LittleEndian.AppendUint32(dst, uint32(len(b))), b...)
}
