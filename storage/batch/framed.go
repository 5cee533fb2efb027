package batch

import (
	"encoding/binary"
	"fmt"
)

// FrameSize is the length in bytes of the fields of a Kafka record batch that precede its attributes: base offset,
// batch length, leader epoch, magic and CRC.
const FrameSize = 21

// magic is the version of the record batch format.
const magic = 2

// afterLength is the size of the leader epoch, magic and CRC of a Kafka record batch. The batch length field counts
// them in addition to the body.
const afterLength = 4 + 1 + 4

// Framed is a complete Kafka record batch: the checksummed body, and the fields that precede it on the wire.
type Framed struct {
	Offset   uint64 // offset of the first record
	Term     uint64 // Raft term (leader epoch) of a batch read from the log, or 0 if unknown
	Checksum uint32 // CRC-32C (Castagnoli) of Body
	// Unverified says that Body comes from a disk, and has yet to be compared with Checksum. Only a read that asks for
	// it returns such batches.
	Unverified bool
	Body       []byte // from the attributes on
}

// AppendFrame appends the leading fields of a Kafka record batch to dst: base offset, batch length, a leader epoch of
// -1, magic and CRC. The caller must then append the rest of the batch, which is length bytes long.
func AppendFrame(dst []byte, offset uint64, checksum uint32, length int) []byte {
	return AppendFrameInEpoch(dst, offset, -1, checksum, length)
}

// AppendFrameInEpoch appends the leading fields of a Kafka record batch to dst: base offset, batch length, leader
// epoch, magic and CRC. The caller must then append the rest of the batch, which is length bytes long.
func AppendFrameInEpoch(dst []byte, offset uint64, epoch int32, checksum uint32, length int) []byte {
	be := binary.BigEndian
	dst = be.AppendUint64(dst, offset)
	// Kafka's batch length also counts the three fields below, which take afterLength bytes.
	dst = be.AppendUint32(dst, uint32(afterLength+length))
	dst = be.AppendUint32(dst, uint32(epoch))
	return be.AppendUint32(append(dst, magic), checksum)
}

// ParseFrame splits the first Kafka record batch off b, and returns it with the remaining bytes. f.Body points into b,
// and neither it nor its checksum is verified. The error wraps [ErrMalformed], or [ErrUnsupported] if magic is not 2.
func ParseFrame(b []byte) (f Framed, rest []byte, err error) {
	if len(b) < FrameSize {
		return Framed{}, nil, fmt.Errorf("%w: %d bytes, less than the %d in front of a body",
			ErrMalformed, len(b), FrameSize)
	}
	// The base offset is at byte 0, the length at 8, the leader epoch at 12, magic at 16, and the CRC at 17.
	be := binary.BigEndian
	if b[16] != magic {
		return Framed{}, nil, fmt.Errorf("%w: magic %d", ErrUnsupported, b[16])
	}
	f = Framed{Offset: be.Uint64(b), Checksum: be.Uint32(b[17:])}
	length := int64(int32(be.Uint32(b[8:]))) - afterLength
	if length < HeaderSize || length > int64(len(b)-FrameSize) || f.Offset > maxOffset {
		return Framed{}, nil, fmt.Errorf("%w: a body of %d bytes at offset %d, with %d bytes left",
			ErrMalformed, length, f.Offset, len(b)-FrameSize)
	}
	end := FrameSize + int(length)
	f.Body = b[FrameSize:end:end]
	return f, b[end:], nil
}
