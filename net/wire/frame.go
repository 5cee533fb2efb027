package wire

import (
	"encoding/binary"
	"fmt"
)

// Limits and sizes of the protocol, in bytes.
const (
	// HeaderSize is the size of the length field in front of each frame.
	HeaderSize = 4

	// MaxFrame is the maximum of the length field, which counts type and payload. [MaxLargeFrame] and [MaxPeerFrame]
	// are the limits of the message types that can be larger. A whole frame has HeaderSize more bytes.
	MaxFrame = 10 << 20

	// MaxRecord is the maximum size of a record, key and value together. It is the same for [AppendRequest] and
	// [ReadResponse], so every appended record can be read.
	MaxRecord = MaxFrame - typeSize - 2*lengthSize

	// MaxErrorMessage is the maximum length of the message of an [Error].
	MaxErrorMessage = MaxFrame - typeSize - codeSize - lengthSize
)

// The encoded sizes of common fields, in bytes.
const (
	typeSize   = 1
	codeSize   = 1
	lengthSize = 4 // the i32 before keys, values and texts
	countSize  = 4 // the u32 before the elements of a list
	offsetSize = 8
)

// Type identifies the message that a frame contains.
type Type uint8

// The types of messages. A [Decoder] returns frames of other types, too.
const (
	// TypeAppendRequest marks an [AppendRequest].
	TypeAppendRequest Type = 0x01
	// TypeAppendResponse marks an [AppendResponse].
	TypeAppendResponse Type = 0x02
	// TypeReadRequest marks a [ReadRequest].
	TypeReadRequest Type = 0x03
	// TypeReadResponse marks a [ReadResponse].
	TypeReadResponse Type = 0x04
	// TypeReplicate marks entries or a snapshot, sent from one node to another.
	TypeReplicate Type = 0x10
	// TypeReplicateResponse marks the response to a TypeReplicate message.
	TypeReplicateResponse Type = 0x11
	// TypeForward marks a client's request that a node passes to the leader.
	TypeForward Type = 0x12
	// TypeForwardResponse marks the response to a TypeForward message.
	TypeForwardResponse Type = 0x13
	// TypeHeartbeat marks a heartbeat or any other small message between nodes.
	TypeHeartbeat Type = 0x20
	// TypeHeartbeatResponse marks the response to a leader's heartbeat.
	TypeHeartbeatResponse Type = 0x21
	// TypePeerHello marks a [PeerHello].
	TypePeerHello Type = 0x22
	// TypePeerChallenge marks a [PeerChallenge].
	TypePeerChallenge Type = 0x23
	// TypePeerProof marks a [PeerProof].
	TypePeerProof Type = 0x24
	// TypePeerWelcome marks a [PeerWelcome].
	TypePeerWelcome Type = 0x25
	// TypeHelloRequest marks a [HelloRequest].
	TypeHelloRequest Type = 0x30
	// TypeHelloResponse marks a [HelloResponse].
	TypeHelloResponse Type = 0x31
	// TypeBatchAppendRequest marks a [BatchAppendRequest].
	TypeBatchAppendRequest Type = 0x32
	// TypeBatchAppendResponse marks a [BatchAppendResponse].
	TypeBatchAppendResponse Type = 0x33
	// TypeFetchRequest marks a [FetchRequest].
	TypeFetchRequest Type = 0x34
	// TypeFetchResponse marks a [FetchResponse].
	TypeFetchResponse Type = 0x35
	// TypeOffsetForTimeRequest marks an [OffsetForTimeRequest].
	TypeOffsetForTimeRequest Type = 0x36
	// TypeOffsetForTimeResponse marks an [OffsetForTimeResponse].
	TypeOffsetForTimeResponse Type = 0x37
	// TypeReadIndexRequest marks a [ReadIndexRequest].
	TypeReadIndexRequest Type = 0x3A
	// TypeReadIndexResponse marks a [ReadIndexResponse].
	TypeReadIndexResponse Type = 0x3B
	// TypeProducerRequest marks a [ProducerRequest].
	TypeProducerRequest Type = 0x3C
	// TypeProducerResponse marks a [ProducerResponse].
	TypeProducerResponse Type = 0x3D
	// TypePartitionAppendRequest marks a [PartitionAppendRequest].
	TypePartitionAppendRequest Type = 0x46
	// TypePartitionReadRequest marks a [PartitionReadRequest].
	TypePartitionReadRequest Type = 0x47
	// TypeSnapshotRequest marks a [SnapshotRequest].
	TypeSnapshotRequest Type = 0x4E
	// TypeSnapshotResponse marks a [SnapshotResponse].
	TypeSnapshotResponse Type = 0x4F
	// TypeSnapshotReadRequest marks a [SnapshotReadRequest].
	TypeSnapshotReadRequest Type = 0x50
	// TypeSnapshotReadResponse marks a [SnapshotReadResponse].
	TypeSnapshotReadResponse Type = 0x51
	// TypeAuthRequest marks an [AuthRequest].
	TypeAuthRequest Type = 0x52
	// TypeAuthResponse marks an [AuthResponse].
	TypeAuthResponse Type = 0x53
	// TypeCallRequest marks a [CallRequest].
	TypeCallRequest Type = 0x60
	// TypeCallResponse marks a [CallResponse].
	TypeCallResponse Type = 0x61
	// TypeImportRequest marks an [ImportRequest].
	TypeImportRequest Type = 0x5A
	// TypeRefusal marks a [Refusal].
	TypeRefusal Type = 0xFE
	// TypeError marks an [Error].
	TypeError Type = 0xFF
)

var typeNames = map[Type]string{
	TypeAppendRequest:          "append_request",
	TypeAppendResponse:         "append_response",
	TypeReadRequest:            "read_request",
	TypeReadResponse:           "read_response",
	TypeReplicate:              "replicate",
	TypeReplicateResponse:      "replicate_response",
	TypeForward:                "forward",
	TypeForwardResponse:        "forward_response",
	TypeHeartbeat:              "heartbeat",
	TypeHeartbeatResponse:      "heartbeat_response",
	TypePeerHello:              "peer_hello",
	TypePeerChallenge:          "peer_challenge",
	TypePeerProof:              "peer_proof",
	TypePeerWelcome:            "peer_welcome",
	TypeHelloRequest:           "hello_request",
	TypeHelloResponse:          "hello_response",
	TypeBatchAppendRequest:     "batch_append_request",
	TypeBatchAppendResponse:    "batch_append_response",
	TypeFetchRequest:           "fetch_request",
	TypeFetchResponse:          "fetch_response",
	TypeOffsetForTimeRequest:   "offset_for_time_request",
	TypeOffsetForTimeResponse:  "offset_for_time_response",
	TypeReadIndexRequest:       "read_index_request",
	TypeReadIndexResponse:      "read_index_response",
	TypeProducerRequest:        "producer_request",
	TypeProducerResponse:       "producer_response",
	TypePartitionAppendRequest: "partition_append_request",
	TypePartitionReadRequest:   "partition_read_request",
	TypeSnapshotRequest:        "snapshot_request",
	TypeSnapshotResponse:       "snapshot_response",
	TypeSnapshotReadRequest:    "snapshot_read_request",
	TypeSnapshotReadResponse:   "snapshot_read_response",
	TypeAuthRequest:            "auth_request",
	TypeAuthResponse:           "auth_response",
	TypeCallRequest:            "call_request",
	TypeCallResponse:           "call_response",
	TypeImportRequest:          "import_request",
	TypeRefusal:                "refusal",
	TypeError:                  "error",
}

// MaxLength returns the maximum of the length field for frames of this type.
func (t Type) MaxLength() int { return t.limit(MaxPeerFrame) }

// limit returns the maximum of the length field for frames of this type. maxFrame is the limit for all types.
func (t Type) limit(maxFrame int) int {
	switch t {
	case TypeReplicate, TypeForward:
		return min(maxFrame, MaxPeerFrame)
	case TypeBatchAppendRequest, TypePartitionAppendRequest, TypeImportRequest, TypeFetchResponse:
		return min(maxFrame, MaxLargeFrame)
	}
	return min(maxFrame, MaxFrame)
}

// String returns the name of the type, such as "append_request", or "type 0x7e" for an unknown type.
func (t Type) String() string {
	if name, ok := typeNames[t]; ok {
		return name
	}
	return fmt.Sprintf("type 0x%02x", uint8(t))
}

// Frame is a frame without its length field. [Decoder.Next] says how long Payload is valid.
type Frame struct {
	Type    Type
	Payload []byte
}

// FrameError reports a length field that is 0 or exceeds the limit. It is unknown where the next frame starts, so the
// rest of the stream cannot be decoded.
type FrameError struct {
	// Length is the value of the length field.
	Length uint32
	// Limit is the maximum that the receiver accepts.
	Limit int
}

// Error implements error.
func (e *FrameError) Error() string {
	if e.Length == 0 {
		return "frame of length 0: must have a type"
	}
	return fmt.Sprintf("frame of length %d: must be at most %d", e.Length, e.Limit)
}

// appendHeader appends the length field and the type of a frame. The caller has checked the size of the payload.
func appendHeader(dst []byte, t Type, payload int) []byte {
	dst = binary.LittleEndian.AppendUint32(dst, uint32(typeSize+payload))
	return append(dst, byte(t))
}
