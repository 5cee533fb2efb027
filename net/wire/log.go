package wire

import "encoding/binary"

// ProtocolVersion is the version of the protocol. It concerns all messages except the original five, which never
// change.
const ProtocolVersion = 1

// Limits of the messages beyond the original five, in bytes.
const (
	// MaxLargeFrame is the maximum of the length field for [TypeBatchAppendRequest], [TypePartitionAppendRequest] and
	// [TypeFetchResponse]. It leaves 64 KiB for the headers of records that fill a frame.
	MaxLargeFrame = MaxFrame + 64<<10

	// MaxName is the maximum length of [HelloRequest.Client] and [HelloResponse.Server].
	MaxName = 255

	// MaxCredentials is the maximum length of [HelloRequest.Credentials].
	MaxCredentials = 4 << 10
)

// LogID is the number of a log on a server. The only log is 0.
type LogID uint32

// WholeLog in place of a partition's number means all records of the log. Their offsets are global offsets.
const WholeLog uint32 = 0xFFFFFFFF

// Features has one bit for each optional feature of a client or server. None is defined yet; unknown bits must be
// ignored.
type Features uint64

// HelloRequest introduces a client, which then gets each [Refusal] instead of an [Error], and learns the protocol
// version of the server. It is optional, and the first message of a connection. The response is a [HelloResponse] or an
// [Error].
type HelloRequest struct {
	Version  uint32 // the highest version that the client supports
	Features Features
	// Client is the client's name and version for the server's log: UTF-8, at most [MaxName] bytes.
	Client string
	// Credentials authenticate the client: at most [MaxCredentials] bytes, or nil. Servers ignore them today.
	Credentials []byte
}

// HelloResponse answers a [HelloRequest].
type HelloResponse struct {
	Version  uint32 // the version that both support
	Features Features
	Server   string // the server's name and version, at most [MaxName] bytes
	// MaxFrame is the maximum of the length field that the server accepts.
	MaxFrame uint32
}

// OffsetForTimeRequest asks for the first record whose timestamp is at or after a time. The response is an
// [OffsetForTimeResponse] or an [Error].
type OffsetForTimeRequest struct {
	Log       LogID
	Partition uint32 // or [WholeLog]
	Timestamp int64  // milliseconds since the Unix epoch
}

// OffsetForTimeResponse answers an [OffsetForTimeRequest].
type OffsetForTimeResponse struct {
	Offset uint64 // the end offset of the partition if no record matches
}

// StatusRequest asks for the state of a server, its log and its cluster. The response is a [StatusResponse] or an
// [Error].
type StatusRequest struct{ Log LogID }

// StatusResponse answers a [StatusRequest].
type StatusResponse struct {
	JSON []byte // an object: see [Status]
}

// BarrierRequest asks for an end offset that includes every record of a partition that was acknowledged before the
// request was sent. The response is a [BarrierResponse] or an [Error].
type BarrierRequest struct {
	Log       LogID
	Partition uint32 // or [WholeLog]
}

// BarrierResponse answers a [BarrierRequest].
type BarrierResponse struct{ End uint64 }

// ProducerRequest asks for a new producer id. The response is a [ProducerResponse] or an [Error].
type ProducerRequest struct{ Log LogID }

// ProducerResponse answers a [ProducerRequest]. A producer writes the id, the epoch and sequence numbers from 0 into
// the headers of its batches. Then it can retry a batch without storing it twice.
type ProducerResponse struct {
	ID    int64
	Epoch uint16
}

// Refusal is an [Error] for a client that has sent a [HelloRequest]. It can name the leader, for which the original
// error message has no field.
type Refusal Error

// Sizes of the fixed parts of payloads.
const (
	refusalFixed = codeSize + 2*lengthSize

	maxRefusalMessage = MaxFrame - typeSize - refusalFixed - MaxName
)

// AppendTo appends the frame to dst and returns the longer slice. It truncates a long name or long credentials.
func (m HelloRequest) AppendTo(dst []byte) []byte {
	name := truncateText(m.Client, MaxName)
	credentials := m.Credentials[:min(len(m.Credentials), MaxCredentials)]
	dst = appendHeader(dst, TypeHelloRequest, 4+8+2*lengthSize+len(name)+len(credentials))
	dst = binary.LittleEndian.AppendUint32(dst, m.Version)
	dst = binary.LittleEndian.AppendUint64(dst, uint64(m.Features))
	dst = appendBytes(dst, []byte(name))
	if m.Credentials == nil {
		return binary.LittleEndian.AppendUint32(dst, ^uint32(0))
	}
	return appendBytes(dst, credentials)
}

// AppendTo appends the frame to dst and returns the longer slice. It truncates a long name.
func (m HelloResponse) AppendTo(dst []byte) []byte {
	name := truncateText(m.Server, MaxName)
	dst = appendHeader(dst, TypeHelloResponse, 4+8+lengthSize+len(name)+4)
	dst = binary.LittleEndian.AppendUint32(dst, m.Version)
	dst = binary.LittleEndian.AppendUint64(dst, uint64(m.Features))
	dst = appendBytes(dst, []byte(name))
	return binary.LittleEndian.AppendUint32(dst, m.MaxFrame)
}

// AppendTo appends the frame to dst and returns the longer slice.
func (m OffsetForTimeRequest) AppendTo(dst []byte) []byte {
	dst = appendHeader(dst, TypeOffsetForTimeRequest, 4+4+8)
	dst = binary.LittleEndian.AppendUint32(dst, uint32(m.Log))
	dst = binary.LittleEndian.AppendUint32(dst, m.Partition)
	return binary.LittleEndian.AppendUint64(dst, uint64(m.Timestamp))
}

// AppendTo appends the frame to dst and returns the longer slice.
func (m OffsetForTimeResponse) AppendTo(dst []byte) []byte {
	dst = appendHeader(dst, TypeOffsetForTimeResponse, offsetSize)
	return binary.LittleEndian.AppendUint64(dst, m.Offset)
}

// AppendTo appends the frame to dst and returns the longer slice.
func (m StatusRequest) AppendTo(dst []byte) []byte {
	return binary.LittleEndian.AppendUint32(appendHeader(dst, TypeStatusRequest, 4), uint32(m.Log))
}

// AppendTo appends the frame to dst and returns the longer slice. The JSON must fit in a frame.
func (m StatusResponse) AppendTo(dst []byte) []byte {
	return appendBytes(appendHeader(dst, TypeStatusResponse, lengthSize+len(m.JSON)), m.JSON)
}

// AppendTo appends the frame to dst and returns the longer slice.
func (m BarrierRequest) AppendTo(dst []byte) []byte {
	dst = binary.LittleEndian.AppendUint32(appendHeader(dst, TypeBarrierRequest, 4+4), uint32(m.Log))
	return binary.LittleEndian.AppendUint32(dst, m.Partition)
}

// AppendTo appends the frame to dst and returns the longer slice.
func (m BarrierResponse) AppendTo(dst []byte) []byte {
	return binary.LittleEndian.AppendUint64(appendHeader(dst, TypeBarrierResponse, offsetSize), m.End)
}

// AppendTo appends the frame to dst and returns the longer slice.
func (m ProducerRequest) AppendTo(dst []byte) []byte {
	return binary.LittleEndian.AppendUint32(appendHeader(dst, TypeProducerRequest, 4), uint32(m.Log))
}

// AppendTo appends the frame to dst and returns the longer slice.
func (m ProducerResponse) AppendTo(dst []byte) []byte {
	dst = binary.LittleEndian.AppendUint64(appendHeader(dst, TypeProducerResponse, 8+2), uint64(m.ID))
	return binary.LittleEndian.AppendUint16(dst, m.Epoch)
}

// AppendTo appends the frame to dst and returns the longer slice. Like [Error.AppendTo], it replaces invalid UTF-8 and
// truncates long texts.
func (m Refusal) AppendTo(dst []byte) []byte {
	leader, message := truncateText(m.Leader, MaxName), truncateText(m.Message, maxRefusalMessage)
	dst = append(appendHeader(dst, TypeRefusal, refusalFixed+len(leader)+len(message)), byte(m.Code))
	return appendBytes(appendBytes(dst, []byte(leader)), []byte(message))
}

// ParseRefusal parses the payload of a frame of [TypeRefusal]. The error is a
// [*MalformedError].
func ParseRefusal(payload []byte) (Refusal, error) {
	p := parser{t: TypeRefusal, b: payload}
	m := Refusal{Code: Code(p.uint8("code")), Leader: p.text("leader", MaxName), Message: p.text("message", maxRefusalMessage)}
	return m, p.end()
}

// ParseProducerRequest parses the payload of a frame of [TypeProducerRequest]. The error is
// a [*MalformedError].
func ParseProducerRequest(payload []byte) (ProducerRequest, error) {
	p := parser{t: TypeProducerRequest, b: payload}
	m := ProducerRequest{LogID(p.uint32("log"))}
	return m, p.end()
}

// ParseProducerResponse parses the payload of a frame of [TypeProducerResponse]. The error
// is a [*MalformedError].
func ParseProducerResponse(payload []byte) (ProducerResponse, error) {
	p := parser{t: TypeProducerResponse, b: payload}
	m := ProducerResponse{ID: int64(p.uint64("id")), Epoch: p.uint16("epoch")}
	return m, p.end()
}

// ParseHelloRequest parses the payload of a frame of [TypeHelloRequest]. Credentials is a part of payload. The error is
// a [*MalformedError].
func ParseHelloRequest(payload []byte) (HelloRequest, error) {
	p := parser{t: TypeHelloRequest, b: payload}
	m := HelloRequest{Version: p.uint32("version"), Features: Features(p.uint64("features")), Client: p.text("client", MaxName)}
	m.Credentials = p.bytes("credentials", MaxCredentials, true)
	return m, p.end()
}

// ParseHelloResponse parses the payload of a frame of [TypeHelloResponse]. The error is a
// [*MalformedError].
func ParseHelloResponse(payload []byte) (HelloResponse, error) {
	p := parser{t: TypeHelloResponse, b: payload}
	m := HelloResponse{Version: p.uint32("version"), Features: Features(p.uint64("features")), Server: p.text("server", MaxName),
		MaxFrame: p.uint32("maximum frame")}
	return m, p.end()
}

// ParseOffsetForTimeRequest parses the payload of a frame of [TypeOffsetForTimeRequest].
// The error is a [*MalformedError].
func ParseOffsetForTimeRequest(payload []byte) (OffsetForTimeRequest, error) {
	p := parser{t: TypeOffsetForTimeRequest, b: payload}
	m := OffsetForTimeRequest{Log: LogID(p.uint32("log")), Partition: p.uint32("partition"), Timestamp: int64(p.uint64("timestamp"))}
	return m, p.end()
}

// ParseOffsetForTimeResponse parses the payload of a frame of
// [TypeOffsetForTimeResponse]. The error is a [*MalformedError].
func ParseOffsetForTimeResponse(payload []byte) (OffsetForTimeResponse, error) {
	offset, err := parseOffset(TypeOffsetForTimeResponse, payload)
	return OffsetForTimeResponse{offset}, err
}

// ParseStatusRequest parses the payload of a frame of [TypeStatusRequest]. The error is a
// [*MalformedError].
func ParseStatusRequest(payload []byte) (StatusRequest, error) {
	p := parser{t: TypeStatusRequest, b: payload}
	m := StatusRequest{LogID(p.uint32("log"))}
	return m, p.end()
}

// ParseStatusResponse parses the payload of a frame of [TypeStatusResponse]. JSON is a part of payload, and not
// checked. The error is a [*MalformedError].
func ParseStatusResponse(payload []byte) (StatusResponse, error) {
	p := parser{t: TypeStatusResponse, b: payload}
	m := StatusResponse{p.bytes("status", MaxFrame, false)}
	return m, p.end()
}

// ParseBarrierRequest parses the payload of a frame of [TypeBarrierRequest]. The error is
// a [*MalformedError].
func ParseBarrierRequest(payload []byte) (BarrierRequest, error) {
	p := parser{t: TypeBarrierRequest, b: payload}
	m := BarrierRequest{Log: LogID(p.uint32("log")), Partition: p.uint32("partition")}
	return m, p.end()
}

// ParseBarrierResponse parses the payload of a frame of [TypeBarrierResponse]. The error
// is a [*MalformedError].
func ParseBarrierResponse(payload []byte) (BarrierResponse, error) {
	offset, err := parseOffset(TypeBarrierResponse, payload)
	return BarrierResponse{offset}, err
}
