package wire

import (
	"encoding/hex"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

var aBatch = AppendBatch{Checksum: 0x833b048f, Body: []byte("a batch")}

// golden has the message for each file in testdata.
var golden = map[string]any{
	"append_request":               AppendRequest{Key: []byte("key"), Value: []byte("value")},
	"append_request_null_key":      AppendRequest{Value: []byte("value")},
	"append_request_empty_key":     AppendRequest{Key: []byte{}, Value: []byte("value")},
	"append_request_empty_value":   AppendRequest{Key: []byte("key"), Value: []byte{}},
	"append_response":              AppendResponse{Offset: 5},
	"append_response_large_offset": AppendResponse{Offset: 0x0123456789abcdef},
	"read_request":                 ReadRequest{Offset: 5},
	"read_response":                ReadResponse{Key: []byte("key"), Value: []byte("value")},
	"read_response_null_key":       ReadResponse{Value: []byte("value")},
	"read_response_empty":          ReadResponse{Key: []byte{}, Value: []byte{}},
	"error_invalid_offset":         &Error{Code: CodeInvalidOffset, Message: "offset 7 is beyond the end"},
	"error_no_message":             &Error{Code: CodeNotLeader},

	"refusal":           Refusal{Code: CodeNotLeader, Leader: "10.0.0.2:9001", Message: "node 2 leads"},
	"refusal_no_leader": Refusal{Code: CodeInvalidOffset, Message: "offset 7 is beyond the end"},

	"hello_request":        HelloRequest{Version: 1, Client: "zue-client/0.2.0"},
	"hello_response":       HelloResponse{Version: 1, Server: "zue-server/0.2.0"},
	"batch_append_request": BatchAppendRequest{Batches: []AppendBatch{aBatch}},
	"batch_append_request_if": BatchAppendRequest{Batches: []AppendBatch{{
		Conditional: true, EndOffset: 7, Checksum: aBatch.Checksum, Body: aBatch.Body,
	}}},
	"batch_append_request_several": BatchAppendRequest{Batches: []AppendBatch{
		{Partition: 4, Conditional: true, EndOffset: 7, Checksum: aBatch.Checksum, Body: aBatch.Body}, {
			Partition: 5, Checksum: aBatch.Checksum, Body: aBatch.Body,
		},
	}},
	"batch_append_response": BatchAppendResponse{
		Term: 1, Copies: 1, Batches: []AppendedBatch{{First: 7, Count: 3}},
	},
	"batch_append_response_again": BatchAppendResponse{
		Term: 9, Copies: 2, Batches: []AppendedBatch{{First: 7, Count: 3, Duplicate: true}},
	},
	"batch_append_response_several": BatchAppendResponse{
		Term: 1, Copies: 3, Batches: []AppendedBatch{{First: 7, Count: 3}, {Count: 1}},
	},
	"fetch_request": FetchRequest{
		MaxBytes: 1 << 20, MinBytes: 1, WaitMillis: 500, Partitions: []FetchPartition{{Offset: 5}},
	},
	"fetch_request_several": FetchRequest{
		MaxBytes:   1 << 20,
		MinBytes:   1,
		WaitMillis: 500,
		InOrder:    true,
		Partitions: []FetchPartition{{Partition: 4, Offset: 5}, {Partition: 5}},
	},
	"fetch_request_whole_log": FetchRequest{
		MaxBytes: 1 << 20, Partitions: []FetchPartition{{Partition: WholeLog, Offset: 5}},
	},
	"fetch_response":      FetchResponse{[]FetchedPartition{{First: 2, End: 9, Data: []byte("batches!")}}},
	"fetch_response_none": FetchResponse{[]FetchedPartition{{First: 2, End: 9, Data: []byte{}}}},
	"fetch_response_several": FetchResponse{[]FetchedPartition{
		{Partition: 4, First: 2, End: 9, Data: []byte("batches!")},
		{Partition: 5, Error: &Error{Code: CodeUnknownTopic, Message: "deleted"}, Data: []byte{}},
	}},
	"offset_for_time_request":      OffsetForTimeRequest{Timestamp: 1_700_000_000_123},
	"offset_for_time_response":     OffsetForTimeResponse{Offset: 5},
	"read_index_request":           ReadIndexRequest{},
	"read_index_request_whole_log": ReadIndexRequest{Partition: WholeLog},
	"producer_request":             ProducerRequest{},
	"producer_response":            ProducerResponse{ID: 7},
	"read_index_response":          ReadIndexResponse{End: 9},

	"partition_append_request": PartitionAppendRequest{
		Partition: 4, Key: []byte("key"), Value: []byte("value"),
	},
	"partition_append_request_null_key": PartitionAppendRequest{Partition: 4, Value: []byte("value")},
	"partition_read_request":            PartitionReadRequest{Partition: 4, Offset: 5},
	"import_request": ImportRequest{Batches: []ImportBatch{{
		Partition: 4, EndOffset: 7, Offset: 9, Checksum: aBatch.Checksum, Body: aBatch.Body,
	}}},

	"snapshot_request": SnapshotRequest{},
	"snapshot_response": SnapshotResponse{End: 9, Files: []SnapshotFile{
		{Name: "00000000000000000001.log", Size: 66048, ID: 0x0123456789abcdef}, {Name: "state", Size: 8704},
	}},
	"snapshot_read_request":  SnapshotReadRequest{File: 1, Offset: 4096, Length: 8},
	"snapshot_read_response": SnapshotReadResponse{Data: []byte("contents")},

	"peer_hello":          peerHello,
	"peer_hello_bulk":     PeerHello{Version: 1, From: 1, To: 0xFFFE, Priority: PriorityBulk, Nonce: count(0, 32)},
	"peer_challenge":      peerChallenge,
	"peer_challenge_open": PeerChallenge{Version: 1, Node: 2, Nonce: count(0x10, 16), Proof: []byte{}},
	"peer_proof":          peerProof,
	"peer_proof_open":     PeerProof{Proof: []byte{}},
	"peer_welcome":        PeerWelcome{},

	"call_request":  CallRequest{Operation: "node.hash", Argument: []byte(`{"offset":5}`)},
	"call_response": CallResponse{Result: []byte("{}")},

	"fetch_response_log": FetchResponse{[]FetchedPartition{
		{Partition: WholeLog, First: 2, End: 9, Data: append(BatchPosition{4, 5}.AppendTo(nil), "a batch!"...)},
	}},

	"auth_request":  AuthRequest{"n,,n=al,r=xy"},
	"auth_response": AuthResponse{"v=AAAA"},
}

func TestGoldenFilesEncodeAndDecode(t *testing.T) {
	files, err := filepath.Glob(filepath.Join("testdata", "*.hex"))
	require.NoError(t, err)
	require.Len(t, files, len(golden), "each file has its message here, and the other way round")
	for name, message := range golden {
		t.Run(name, func(t *testing.T) {
			want := readHex(t, filepath.Join("testdata", name+".hex"))
			require.Equal(t, want, encode(t, message))

			d := NewDecoder(strings.NewReader(string(want)), 0)
			require.NoError(t, d.Fill())
			frame, ok, err := d.Next()
			require.NoError(t, err)
			require.True(t, ok)
			got, err := parse(frame)
			require.NoError(t, err)
			// Equal distinguishes a nil key from an empty one.
			require.Equal(t, message, got)
		})
	}
}

// readHex reads a file with hexadecimal bytes and comments, which start with #.
func readHex(t testing.TB, path string) []byte {
	t.Helper()
	text, err := os.ReadFile(path)
	require.NoError(t, err)
	var digits strings.Builder
	for line := range strings.Lines(string(text)) {
		line, _, _ = strings.Cut(line, "#")
		digits.WriteString(strings.Join(strings.Fields(line), ""))
	}
	b, err := hex.DecodeString(digits.String())
	require.NoError(t, err)
	return b
}

// encode returns the frame of a message.
func encode(t testing.TB, message any) []byte {
	t.Helper()
	var b []byte
	var err error
	switch m := message.(type) {
	case interface{ AppendTo([]byte) ([]byte, error) }:
		b, err = m.AppendTo(nil)
	case interface{ AppendTo([]byte) []byte }:
		b = m.AppendTo(nil)
	default:
		t.Fatalf("not a message: %T", message)
	}
	require.NoError(t, err)
	if m, ok := message.(interface{ Size() int }); ok {
		require.Len(t, b, m.Size())
	}
	return b
}

// parse parses the payload of a frame of a known type.
func parse(f Frame) (any, error) {
	switch f.Type {
	case TypeAppendRequest:
		return Parse[AppendRequest](f.Payload)
	case TypeAppendResponse:
		return Parse[AppendResponse](f.Payload)
	case TypeReadRequest:
		return Parse[ReadRequest](f.Payload)
	case TypeReadResponse:
		return Parse[ReadResponse](f.Payload)
	case TypePeerHello:
		return Parse[PeerHello](f.Payload)
	case TypePeerChallenge:
		return Parse[PeerChallenge](f.Payload)
	case TypePeerProof:
		return Parse[PeerProof](f.Payload)
	case TypePeerWelcome:
		return Parse[PeerWelcome](f.Payload)
	case TypeHelloRequest:
		return Parse[HelloRequest](f.Payload)
	case TypeHelloResponse:
		return Parse[HelloResponse](f.Payload)
	case TypeBatchAppendRequest:
		return Parse[BatchAppendRequest](f.Payload)
	case TypeBatchAppendResponse:
		return Parse[BatchAppendResponse](f.Payload)
	case TypeFetchRequest:
		return Parse[FetchRequest](f.Payload)
	case TypeFetchResponse:
		return Parse[FetchResponse](f.Payload)
	case TypeOffsetForTimeRequest:
		return Parse[OffsetForTimeRequest](f.Payload)
	case TypeOffsetForTimeResponse:
		return Parse[OffsetForTimeResponse](f.Payload)
	case TypeReadIndexRequest:
		return Parse[ReadIndexRequest](f.Payload)
	case TypeReadIndexResponse:
		return Parse[ReadIndexResponse](f.Payload)
	case TypeProducerRequest:
		return Parse[ProducerRequest](f.Payload)
	case TypeProducerResponse:
		return Parse[ProducerResponse](f.Payload)
	case TypeImportRequest:
		return Parse[ImportRequest](f.Payload)
	case TypeCallRequest:
		return Parse[CallRequest](f.Payload)
	case TypeCallResponse:
		return Parse[CallResponse](f.Payload)
	case TypePartitionAppendRequest:
		return Parse[PartitionAppendRequest](f.Payload)
	case TypePartitionReadRequest:
		return Parse[PartitionReadRequest](f.Payload)
	case TypeSnapshotRequest:
		return Parse[SnapshotRequest](f.Payload)
	case TypeSnapshotResponse:
		return Parse[SnapshotResponse](f.Payload)
	case TypeSnapshotReadRequest:
		return Parse[SnapshotReadRequest](f.Payload)
	case TypeSnapshotReadResponse:
		return Parse[SnapshotReadResponse](f.Payload)
	case TypeAuthRequest:
		return Parse[AuthRequest](f.Payload)
	case TypeAuthResponse:
		return Parse[AuthResponse](f.Payload)
	case TypeRefusal:
		return Parse[Refusal](f.Payload)
	case TypeError:
		return ParseError(f.Payload)
	}
	return nil, &MalformedError{Type: f.Type, Reason: "not a type of this package"}
}
