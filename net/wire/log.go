package wire

// ProtocolVersion is the version of the protocol. It concerns all messages except the original five, which never
// change.
const ProtocolVersion = 1

// Limits of the messages beyond the original five, in bytes.
const (
	// MaxLargeFrame is the maximum of the length field for [TypeBatchAppendRequest], [TypePartitionAppendRequest], [TypeImportRequest] and
	// [TypeFetchResponse]. It leaves 64 KiB for the headers of records that fill a frame.
	MaxLargeFrame = MaxFrame + 64<<10

	// MaxName is the maximum length of [HelloRequest.Client] and [HelloResponse.Server].
	MaxName = 255
)

// WholeLog in place of a partition's number means all records of the log. Their offsets are global offsets.
const WholeLog uint32 = 0xFFFFFFFF

// HelloRequest introduces a client, which then gets each [Refusal] instead of an [Error], and learns the protocol
// version of the server. It is optional, and the first message of a connection. The response is a [HelloResponse] or an
// [Error].
type HelloRequest struct {
	Version uint32 // the highest version that the client supports
	// Client is the client's name and version for the server's log: UTF-8, at most [MaxName] bytes.
	Client string
}

// HelloResponse answers a [HelloRequest].
type HelloResponse struct {
	Version uint32 // the version that both support
	Server  string // the server's name and version, at most [MaxName] bytes
}

// OffsetForTimeRequest asks for the first record whose timestamp is at or after a time. The response is an
// [OffsetForTimeResponse] or an [Error].
type OffsetForTimeRequest struct {
	Partition uint32 // or [WholeLog]
	Timestamp int64  // milliseconds since the Unix epoch
}

// OffsetForTimeResponse answers an [OffsetForTimeRequest].
type OffsetForTimeResponse struct {
	Offset uint64 // the end offset of the partition if no record matches
}

// ReadIndexRequest asks for an end offset that includes every record of a partition that was acknowledged before the
// request was sent. The response is a [ReadIndexResponse] or an [Error].
type ReadIndexRequest struct {
	Partition uint32 // or [WholeLog]
}

// ReadIndexResponse answers a [ReadIndexRequest].
type ReadIndexResponse struct{ End uint64 }

// ProducerRequest asks for a new producer id. The response is a [ProducerResponse] or an [Error].
type ProducerRequest struct{}

// ProducerResponse answers a [ProducerRequest]. A producer writes the id, the epoch 0 and sequence numbers from 0 into
// the headers of its batches. Then it can retry a batch without storing it twice.
type ProducerResponse struct {
	ID int64
}

// Refusal is an [Error] for a client that has sent a [HelloRequest]. It can name the leader, for which the original
// error message has no field.
type Refusal Error

const maxRefusalMessage = MaxFrame - typeSize - codeSize - 2*lengthSize - MaxName

// AppendTo appends the frame to dst and returns the longer slice. It truncates a long name.
func (m HelloRequest) AppendTo(dst []byte) []byte { return appendFrame(dst, &m) }

// AppendTo appends the frame to dst and returns the longer slice. It truncates a long name.
func (m HelloResponse) AppendTo(dst []byte) []byte { return appendFrame(dst, &m) }

// AppendTo appends the frame to dst and returns the longer slice.
func (m OffsetForTimeRequest) AppendTo(dst []byte) []byte { return appendFrame(dst, &m) }

// AppendTo appends the frame to dst and returns the longer slice.
func (m OffsetForTimeResponse) AppendTo(dst []byte) []byte { return appendFrame(dst, &m) }

// AppendTo appends the frame to dst and returns the longer slice.
func (m ReadIndexRequest) AppendTo(dst []byte) []byte { return appendFrame(dst, &m) }

// AppendTo appends the frame to dst and returns the longer slice.
func (m ReadIndexResponse) AppendTo(dst []byte) []byte { return appendFrame(dst, &m) }

// AppendTo appends the frame to dst and returns the longer slice.
func (m ProducerRequest) AppendTo(dst []byte) []byte { return appendFrame(dst, &m) }

// AppendTo appends the frame to dst and returns the longer slice.
func (m ProducerResponse) AppendTo(dst []byte) []byte { return appendFrame(dst, &m) }

// AppendTo appends the frame to dst and returns the longer slice. Like [Error.AppendTo], it replaces invalid UTF-8 and
// truncates long texts.
func (m Refusal) AppendTo(dst []byte) []byte { return appendFrame(dst, &m) }
