package batch

import (
	"encoding/binary"
	"fmt"
)

// FrameSize is the length in bytes of the header that Kafka's protocol puts in front of a body.
const FrameSize = 21

// magic is the version of the record batch format.
const magic = 2

// afterLength is the length of the part of the header that the batch length field counts: leader epoch, magic and crc.
const afterLength = 4 + 1 + 4

// Framed is a batch with the fields that Kafka's protocol puts in front of its body.
type Framed struct {
	Offset   uint64 // offset of the first record
	Term     uint64 // of its entry, if a log has returned the batch and can tell; otherwise 0
	Checksum uint32 // CRC-32C (Castagnoli) of Body
	Body     []byte // from the attributes on
}

// AppendFrame appends the header of a framed batch to dst. The body, which has length bytes, must follow.
func AppendFrame(dst []byte, offset uint64, checksum uint32, length int) []byte {
	return AppendFrameInEpoch(dst, offset, -1, checksum, length)
}

// AppendFrameInEpoch is like [AppendFrame] for a batch whose leader epoch is known.
func AppendFrameInEpoch(dst []byte, offset uint64, epoch int32, checksum uint32, length int) []byte {
	be := binary.BigEndian
	dst = be.AppendUint64(dst, offset)
	dst = be.AppendUint32(dst, uint32(afterLength+length))
	dst = be.AppendUint32(dst, uint32(epoch))
	return be.AppendUint32(append(dst, magic), checksum)
}

// ParseFrame returns the first framed batch in b, and the bytes after it. Body is a part of b; ParseFrame checks
// neither it nor its checksum. An error wraps [ErrMalformed], or [ErrUnsupported] if the batch has another magic than
// 2.
func ParseFrame(b []byte) (f Framed, rest []byte, err error) {
	if len(b) < FrameSize {
		return Framed{}, nil, fmt.Errorf("%w: %d bytes, less than the %d in front of a body", ErrMalformed, len(b), FrameSize)
	}
	be := binary.BigEndian
	if b[16] != magic {
		return Framed{}, nil, fmt.Errorf("%w: magic %d", ErrUnsupported, b[16])
	}
	f = Framed{Offset: be.Uint64(b), Checksum: be.Uint32(b[17:])}
	length := int64(int32(be.Uint32(b[8:]))) - afterLength
	if length < HeaderSize || length > int64(len(b)-FrameSize) || f.Offset > maxOffset {
		return Framed{}, nil, fmt.Errorf("%w: a body of %d bytes at offset %d, with %d bytes left", ErrMalformed, length, f.Offset, len(b)-FrameSize)
	}
	end := FrameSize + int(length)
	f.Body = b[FrameSize:end:end]
	return f, b[end:], nil
}
