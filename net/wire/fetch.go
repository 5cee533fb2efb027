package wire

import (
	"encoding/binary"
	"fmt"
	"io"
)

const (
	// MaxFetchPartitions is the maximum number of partitions in a [FetchRequest].
	MaxFetchPartitions = 10_000

	// MaxFetchData is the maximum length of [FetchedPartition.Data], in bytes: the largest frame minus the response's
	// headers.
	MaxFetchData = MaxLargeFrame - typeSize - countSize - fetchedFixed
)

// FetchRequest asks for records of partitions, each from an offset on. The response is a [FetchResponse] or an [Error].
type FetchRequest struct {
	// MaxBytes limits the size of the records. The response has at least one batch, if there is one.
	MaxBytes uint32
	// The server waits until there are MinBytes of records in all partitions together, but at most WaitMillis
	// milliseconds.
	MinBytes   uint32
	WaitMillis uint32
	// InOrder asks for the batches of all partitions interleaved in the order in which they were appended. MinBytes is
	// then ignored, and Partitions must have neither duplicates nor [WholeLog], which stands for all partitions.
	InOrder bool
	// Partitions has 1 to [MaxFetchPartitions] partitions. If it has [WholeLog], it has nothing else.
	Partitions []FetchPartition
}

// FetchPartition is a partition in a [FetchRequest].
type FetchPartition struct {
	Partition uint32 // or [WholeLog]
	Offset    uint64 // the offset of the first record to return
}

// mergeable reports whether the partitions can be fetched in log order ([FetchRequest.InOrder]): none may occur twice,
// and none may be [WholeLog].
func mergeable(partitions []FetchPartition) bool {
	seen := map[uint32]bool{WholeLog: true}
	for _, p := range partitions {
		if seen[p.Partition] {
			return false
		}
		seen[p.Partition] = true
	}
	return true
}

// FetchResponse contains the requested partitions that have records or an error, in the order of the request, and as
// many as fit. If there are none, it contains the first requested partition without data. With [FetchRequest.InOrder],
// the list follows the order of the log, and a partition can occur several times.
type FetchResponse struct {
	Partitions []FetchedPartition
}

// FetchedPartition has records of one partition, or an error.
type FetchedPartition struct {
	Partition uint32 // or [WholeLog]
	First     uint64 // the first offset in the partition
	End       uint64 // the end offset of the partition
	// Error says why the partition could not be read. nil if it was read. Its message is truncated to [MaxPartMessage]
	// bytes, and its Leader is not transmitted.
	Error *Error
	// Data has Kafka record batches, each with its whole header. For [WholeLog], a [BatchPosition] precedes each batch.
	// The first batch may start before the requested offset. Data is empty if the partition has no record from that
	// offset up to End: it ends there, or its last records were removed.
	Data []byte
}

// BatchPosition precedes each batch in a fetch of all partitions ([WholeLog]). It gives the batch's partition and its
// global offset, which counts the records of all partitions. The batch's own header has its offset within the
// partition.
type BatchPosition struct {
	Partition    uint32
	GlobalOffset uint64 // of the batch's first record
}

// BatchPositionSize is the length of an encoded [BatchPosition] in bytes.
const BatchPositionSize = 4 + 8

// AppendTo appends the encoded position to dst and returns the longer slice.
func (p BatchPosition) AppendTo(dst []byte) []byte {
	return binary.LittleEndian.AppendUint64(binary.LittleEndian.AppendUint32(dst, p.Partition), p.GlobalOffset)
}

// ParseBatchPosition returns the position at the beginning of b, and the bytes after it. The error is
// io.ErrUnexpectedEOF if b is too short.
func ParseBatchPosition(b []byte) (p BatchPosition, rest []byte, err error) {
	if len(b) < BatchPositionSize {
		return p, nil, io.ErrUnexpectedEOF
	}
	return BatchPosition{binary.LittleEndian.Uint32(b), binary.LittleEndian.Uint64(b[4:])}, b[BatchPositionSize:], nil
}

// The encoded sizes, in bytes, of the fixed-length fields of a FetchPartition and a FetchedPartition.
const (
	fetchPartitionFixed = 4 + 8
	fetchedFixed        = 4 + 8 + 8 + partErrorFixed + lengthSize
)

// AppendTo appends the frame to dst and returns the longer slice.
func (m FetchRequest) AppendTo(dst []byte) []byte { return appendFrame(dst, &m) }

// AppendTo appends the frame to dst and returns the longer slice.
func (m FetchResponse) AppendTo(dst []byte) []byte { return appendFrame(dst, &m) }

// AppendFetchHeader appends the start of a [FetchResponse] to dst, and returns the longer slice. It lets a server send
// records without copying them: after the header, the caller sends [FetchedPartition.AppendHeaderTo] and the data of
// each partition. size is the total encoded size of the partitions.
func AppendFetchHeader(dst []byte, partitions, size int) []byte {
	return binary.LittleEndian.AppendUint32(appendHeader(dst, TypeFetchResponse, countSize+size), uint32(partitions))
}

// Size returns the size of the encoded partition in bytes.
func (p *FetchedPartition) Size() int { return fetchedFixed + partMessageLen(p.Error) + len(p.Data) }

// AppendHeaderTo appends the encoded partition without the data, which has the given length, and returns the longer
// slice. It ignores p.Data.
func (p *FetchedPartition) AppendHeaderTo(dst []byte, length int) []byte {
	c := codec{buf: dst}
	c.fetchedHeader(p)
	return binary.LittleEndian.AppendUint32(c.buf, uint32(length))
}

// fetchedHeader encodes or parses the fields before Data.
func (c *codec) fetchedHeader(p *FetchedPartition) {
	c.uint32(&p.Partition, "partition")
	c.uint64(&p.First, "first offset")
	c.uint64(&p.End, "end offset")
	c.partError(&p.Error)
}

// MaxPartMessage is the maximum length, in bytes, of the error message for a single partition in a response.
const MaxPartMessage = 1000

// partErrorFixed is the encoded size of a partition's error without the text of its message.
const partErrorFixed = codeSize + lengthSize

// partMessageLen returns the encoded length of the message of e, which may be nil.
func partMessageLen(e *Error) int {
	if e == nil {
		return 0
	}
	return len(truncateText(e.Message, MaxPartMessage))
}

// partError encodes or parses the error for a single partition in a response. nil means success.
func (c *codec) partError(v **Error) {
	var code Code
	var message []byte // null without an error
	if e := *v; e != nil {
		code, message = e.Code, []byte(truncateText(e.Message, MaxPartMessage))
	}
	c.uint8((*uint8)(&code), "code")
	c.bytes(&message, "message", MaxPartMessage, mayBeNull)
	if message == nil && code != 0 {
		c.fail(fmt.Sprintf("%s without a message", code))
	}
	if c.parsing && message != nil {
		*v = &Error{Code: code, Message: c.utf8(message, "message")}
	}
}
