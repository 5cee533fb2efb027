package wire

// The versions of the client protocol that a [HelloRequest] can negotiate. They do not apply to the five original
// messages (append, read, their responses, and [Error]), which never change.
const (
	// ProtocolVersion is the highest version. Increase it when you add a message that a client must not send to an
	// older server.
	ProtocolVersion = 5
	// MinProtocolVersion is the version of release 0.9, which every later client and server must accept.
	MinProtocolVersion = 5
)

// Limits of frames and names, in bytes.
const (
	// MaxLargeFrame is the maximum of the length field for [TypeBatchAppendRequest], [TypePartitionAppendRequest],
	// [TypeImportRequest] and [TypeFetchResponse]. It leaves 64 KiB for the headers of records that fill a frame.
	MaxLargeFrame = MaxFrame + 64<<10

	// MaxName is the maximum length of [HelloRequest.Client] and [HelloResponse.Server].
	MaxName = 255
)

// WholeLog is a pseudo partition number that stands for the records of all partitions, in log order. Requests for it
// use global offsets, which count the records of all partitions together.
const WholeLog uint32 = 0xFFFFFFFF

// HelloRequest is the optional first message of a connection. It introduces the client and negotiates the protocol
// version. Afterwards, the server reports errors as a [Refusal], which can name the leader, instead of an [Error]. The
// response is a [HelloResponse] or an [Error].
type HelloRequest struct {
	Version uint32 // the highest version that the client supports
	// Client is the client's name and version for the server's log: UTF-8, at most [MaxName] bytes.
	Client string
}

// HelloResponse is the response to a [HelloRequest], with the negotiated protocol version.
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

// OffsetForTimeResponse has the offset of the first record at or after the time in an [OffsetForTimeRequest].
type OffsetForTimeResponse struct {
	Offset uint64 // the end offset of the partition if no record matches
}

// ReadIndexRequest asks for an end offset that includes every record of a partition that was acknowledged before the
// request was sent. The response is a [ReadIndexResponse] or an [Error].
type ReadIndexRequest struct {
	Partition uint32 // or [WholeLog]
}

// ReadIndexResponse has the up-to-date end offset that a [ReadIndexRequest] has asked for. All records before End can
// be read from the responding node.
type ReadIndexResponse struct{ End uint64 }

// ProducerRequest asks for a new producer id. The response is a [ProducerResponse] or an [Error].
type ProducerRequest struct{}

// ProducerResponse has a new id for an idempotent producer. The producer writes the id, the epoch 0 and sequence
// numbers from 0 into the headers of its batches, so that it can retry a batch without storing it twice.
type ProducerResponse struct {
	ID int64
}

// Refusal is the extended error response, which replaces [Error] for clients that have sent a [HelloRequest]. Unlike
// the frame of an Error, its frame includes the leader's address.
type Refusal Error

// maxRefusalMessage is the length of the longest error message that always fits in the frame of a [Refusal].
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
