package wire

import (
	"encoding/binary"
	"slices"
)

const (
	// MaxFetchPartitions is the maximum number of partitions in a [FetchRequest].
	MaxFetchPartitions = 10_000

	// MaxFetchData is the maximum length of [FetchedPartition.Data], in bytes.
	MaxFetchData = MaxLargeFrame - typeSize - countSize - fetchedFixed
)

// FetchRequest asks for records of partitions, each from an offset on. The response is a [FetchResponse] or an [Error].
type FetchRequest struct {
	Log LogID
	// MaxBytes limits the size of the records. The response has at least one entry or batch, if there is one.
	MaxBytes uint32
	// The server waits until there are MinBytes of records in all partitions together, but at most WaitMillis
	// milliseconds.
	MinBytes   uint32
	WaitMillis uint32
	// Partitions has 1 to [MaxFetchPartitions] partitions. If it has [WholeLog], it has nothing else.
	Partitions []FetchPartition
}

// FetchPartition is a partition in a [FetchRequest].
type FetchPartition struct {
	Partition uint32 // or [WholeLog]
	Offset    uint64 // the offset of the first record to return
}

// FetchResponse has the partitions of the request that have records or an error, in the order of the request, as far as
// they fit. If no partition has any, it has the first one of the request.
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
	Error  *Error
	Format Format
	// Seed is the seed in the segment's header, for [FormatEntries]. The checksums of the entries' headers start with it.
	Seed uint32
	// Data has the records, in Format. The first entry or batch may start before the requested offset. Data is empty if
	// the partition has no record from that offset up to End: it ends there, or its last records were removed.
	Data []byte
}

// Format says how the records of a [FetchedPartition] are encoded.
type Format uint8

// The formats of records.
const (
	// FormatNone means that there are no records.
	FormatNone Format = 0
	// FormatEntries means whole entries of the log, as in a segment file: see storage/FORMAT.md. Their offsets are global
	// offsets. The server uses it only for [WholeLog].
	FormatEntries Format = 1
	// FormatBatches means Kafka record batches of the partition, each with its whole header.
	FormatBatches Format = 2
	// FormatCleaned is FormatEntries for a segment from which retention or compaction has removed entries or records.
	FormatCleaned Format = 3
)

// Sizes of the fixed parts of payloads and of their elements.
const (
	fetchFixed          = 4 + 4 + 4 + 4 + countSize
	fetchPartitionFixed = 4 + 8
	fetchedFixed        = 4 + 8 + 8 + partErrorFixed + 1 + 4 + lengthSize
)

// Size returns the size of the frame in bytes, length field included.
func (m FetchRequest) Size() int {
	return HeaderSize + typeSize + fetchFixed + len(m.Partitions)*fetchPartitionFixed
}

// AppendTo appends the frame to dst and returns the longer slice.
func (m FetchRequest) AppendTo(dst []byte) []byte {
	dst = appendHeader(dst, TypeFetchRequest, m.Size()-HeaderSize-typeSize)
	dst = binary.LittleEndian.AppendUint32(dst, uint32(m.Log))
	dst = binary.LittleEndian.AppendUint32(dst, m.MaxBytes)
	dst = binary.LittleEndian.AppendUint32(dst, m.MinBytes)
	dst = binary.LittleEndian.AppendUint32(dst, m.WaitMillis)
	dst = binary.LittleEndian.AppendUint32(dst, uint32(len(m.Partitions)))
	for _, p := range m.Partitions {
		dst = binary.LittleEndian.AppendUint32(dst, p.Partition)
		dst = binary.LittleEndian.AppendUint64(dst, p.Offset)
	}
	return dst
}

// Size returns the size of the frame in bytes, length field included.
func (m FetchResponse) Size() int {
	n := HeaderSize + typeSize + countSize
	for i := range m.Partitions {
		n += m.Partitions[i].Size()
	}
	return n
}

// AppendTo appends the frame to dst and returns the longer slice.
func (m FetchResponse) AppendTo(dst []byte) []byte {
	size := m.Size()
	dst = AppendFetchHeader(slices.Grow(dst, size), len(m.Partitions), size-HeaderSize-typeSize-countSize)
	for i := range m.Partitions {
		p := &m.Partitions[i]
		dst = append(p.AppendHeaderTo(dst, len(p.Data)), p.Data...)
	}
	return dst
}

// AppendFetchHeader appends the start of a [FetchResponse] to dst, and returns the longer slice. The caller sends the
// partitions after it, which have size bytes together: for each, [FetchedPartition.AppendHeaderTo] and the data. So the
// data need not be copied.
func AppendFetchHeader(dst []byte, partitions, size int) []byte {
	return binary.LittleEndian.AppendUint32(appendHeader(dst, TypeFetchResponse, countSize+size), uint32(partitions))
}

// Size returns the size of the encoded partition in bytes.
func (p *FetchedPartition) Size() int { return fetchedFixed + partMessageLen(p.Error) + len(p.Data) }

// AppendHeaderTo appends the encoded partition without the data, which has the given length, and returns the longer
// slice. It ignores p.Data.
func (p *FetchedPartition) AppendHeaderTo(dst []byte, length int) []byte {
	dst = binary.LittleEndian.AppendUint32(dst, p.Partition)
	dst = binary.LittleEndian.AppendUint64(dst, p.First)
	dst = binary.LittleEndian.AppendUint64(dst, p.End)
	dst = appendPartError(dst, p.Error)
	dst = append(dst, byte(p.Format))
	dst = binary.LittleEndian.AppendUint32(dst, p.Seed)
	return binary.LittleEndian.AppendUint32(dst, uint32(length))
}

// ParseFetchRequest parses the payload of a frame of [TypeFetchRequest]. The error is a [*MalformedError].
func ParseFetchRequest(payload []byte) (FetchRequest, error) {
	p := parser{t: TypeFetchRequest, b: payload}
	m := FetchRequest{Log: LogID(p.uint32("log")), MaxBytes: p.uint32("max bytes"), MinBytes: p.uint32("min bytes"), WaitMillis: p.uint32("wait")}
	m.Partitions = make([]FetchPartition, p.count("partitions", 1, MaxFetchPartitions, fetchPartitionFixed))
	for i := range m.Partitions {
		m.Partitions[i] = FetchPartition{Partition: p.uint32("partition"), Offset: p.uint64("offset")}
		if m.Partitions[i].Partition == WholeLog && len(m.Partitions) > 1 {
			p.fail("the whole log together with partitions")
		}
	}
	return m, p.end()
}

// ParseFetchResponse parses the payload of a frame of [TypeFetchResponse]. Each Data is a part of payload, and not
// checked. The error is a [*MalformedError].
func ParseFetchResponse(payload []byte) (FetchResponse, error) {
	p := parser{t: TypeFetchResponse, b: payload}
	m := FetchResponse{make([]FetchedPartition, p.count("partitions", 1, MaxFetchPartitions, fetchedFixed))}
	for i := range m.Partitions {
		m.Partitions[i] = FetchedPartition{
			Partition: p.uint32("partition"), First: p.uint64("first offset"), End: p.uint64("end offset"), Error: p.partError(),
			Format: Format(p.uint8("format")), Seed: p.uint32("seed"), Data: p.bytes("data", MaxFetchData, false),
		}
	}
	return m, p.end()
}
