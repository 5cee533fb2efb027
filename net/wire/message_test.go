package wire

import (
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"strings"
	"testing"
	"unicode/utf8"

	"github.com/stretchr/testify/require"
)

func TestParseRefusesMalformedPayloads(t *testing.T) {
	i32 := func(n int32) string { return string(binary.LittleEndian.AppendUint32(nil, uint32(n))) }
	whole, entry := i32(-1), "part"+"8 bytes."
	for _, c := range []struct {
		name    string
		typ     Type
		payload string
		reason  string
	}{
		{"empty", TypeAppendRequest, "", "payload ends in the length of the key"},
		{"half a key length", TypeAppendRequest, "\x01\x00", "payload ends in the length of the key"},
		{"key beyond the payload", TypeAppendRequest, i32(4) + "abc", "key of length 4, but 3 bytes follow"},
		{"huge key", TypeAppendRequest, i32(math.MaxInt32) + "abc", "key of length 2147483647, but 3 bytes follow"},
		{"key length -2", TypeAppendRequest, i32(-2) + i32(0), "key of length -2"},
		{"least key length", TypeAppendRequest, i32(math.MinInt32) + i32(0), "key of length -2147483648"},
		{"no value length", TypeAppendRequest, i32(1) + "k", "payload ends in the length of the value"},
		{"null value", TypeAppendRequest, i32(-1) + i32(-1), "value of length -1"},
		{"value beyond the payload", TypeAppendRequest, i32(-1) + i32(1), "value of length 1, but 0 bytes follow"},
		{"trailing bytes", TypeAppendRequest, i32(-1) + i32(1) + "vv", "1 bytes too many"},
		{"short offset", TypeAppendResponse, "1234567", "payload ends in the offset"},
		{"long offset", TypeAppendResponse, "123456789", "1 bytes too many"},
		{"short offset", TypeReadRequest, "", "payload ends in the offset"},
		{"long offset", TypeReadRequest, "123456789", "1 bytes too many"},
		{"key length -2", TypeReadResponse, i32(-2) + i32(0), "key of length -2"},
		{"trailing bytes", TypeReadResponse, i32(0) + i32(0) + "v", "1 bytes too many"},
		{"no code", TypeError, "", "payload ends in the code"},
		{"no message length", TypeError, "\x01", "payload ends in the length of the message"},
		{"null message", TypeError, "\x01" + i32(-1), "message of length -1"},
		{"message beyond the payload", TypeError, "\x01" + i32(2) + "m", "message of length 2, but 1 bytes follow"},
		{"trailing bytes", TypeError, "\x01" + i32(0) + "m", "1 bytes too many"},
		{"half a recipient", TypePeerHello, "vers1122"[:7], "payload ends in the recipient"},
		{"unknown priority", TypePeerHello, "vers1122\x02" + "8 bytes." + i32(0) + i32(16) + strings.Repeat("n", 16),
			"priority is 2: must be 0 or 1"},
		{"long address", TypePeerHello, "vers1122\x00" + "8 bytes." + i32(260) + strings.Repeat("a", 260),
			"address of length 260: must be at most 259"},
		{"short nonce", TypePeerHello, "vers1122\x00" + "8 bytes." + i32(0) + i32(0) + i32(0) + "8 bytes.8 bytes." + i32(15) + strings.Repeat("n", 15), "nonce of length 15: must be at least 16"},
		{"long nonce", TypePeerChallenge, "vers11" + i32(33) + strings.Repeat("n", 33),
			"nonce of length 33: must be at most 32"},
		{"half a proof", TypePeerProof, i32(16) + strings.Repeat("p", 16), "proof of length 16: must be 0 or 32"},
		{"trailing bytes", TypePeerWelcome, "X", "1 bytes too many"},
		{"half a list", TypeBatchAppendRequest, "", "payload ends in the number of batches"},
		{"no batch", TypeBatchAppendRequest, i32(0), "0 batches: must be 1 to 1000"},
		{"too many batches", TypeBatchAppendRequest, i32(1001), "1001 batches: must be 1 to 1000"},
		{"batches beyond the payload", TypeBatchAppendRequest, i32(2) + strings.Repeat("b", 41),
			"2 batches, but 41 bytes follow"},
		{"batch for the whole log", TypeBatchAppendRequest, i32(1) + whole + strings.Repeat("b", 17),
			"partition is 4294967295, which means the whole log"},
		{"end offset without a condition", TypeBatchAppendRequest, i32(1) + "part\x00" + "8 bytes." + "sum4" + i32(0),
			"end offset without a condition"},
		{"bodies too large", TypeBatchAppendRequest, i32(2) + strings.Repeat("part\x00"+strings.Repeat("\x00", 8)+"sum4"+i32(MaxFrame/2+1)+strings.Repeat("b", MaxFrame/2+1), 2), "bodies of 10485762 bytes: must have at most 10485760"},
		{"record for the whole log", TypePartitionAppendRequest, whole + i32(-1) + i32(0),
			"partition is 4294967295, which means the whole log"},
		{"record too large", TypePartitionAppendRequest, i32(0) + i32(1) + "k" + i32(MaxRecord) + strings.Repeat("v", MaxRecord), "record of 10485752 bytes: must have at most 10485751"},
		{"no partition", TypeFetchRequest, "max4min4wait\x00" + i32(0), "0 partitions: must be 1 to 10000"},
		{"too many partitions", TypeFetchRequest, "max4min4wait\x00" + i32(10001),
			"10001 partitions: must be 1 to 10000"},
		{"whole log in order", TypeFetchRequest, "max4min4wait\x01" + i32(1) + whole + "8 bytes.",
			"the whole log or a repeated partition, with the flag in order"},
		{"a partition twice in order", TypeFetchRequest, "max4min4wait\x01" + i32(2) + entry + entry,
			"the whole log or a repeated partition, with the flag in order"},
		{"whole log and a partition", TypeFetchRequest, "max4min4wait\x00" + i32(2) + entry + whole + "8 bytes.",
			"the whole log together with partitions"},
		{"no partition", TypeFetchResponse, i32(0), "0 partitions: must be 1 to 10000"},
		{"code without a message", TypeFetchResponse, i32(1) + entry + "8 bytes." + "\x16" + i32(-1) + entry,
			"unknown_topic without a message"},
		{"message too long", TypeFetchResponse, i32(1) + entry + "8 bytes." + "\x16" + i32(1001) + strings.Repeat("m", 1001) + entry, "message of length 1001: must be at most 1000"},
		{"no batch", TypeImportRequest, i32(0), "0 batches: must be 1 to 1000"},
		{"batch for the whole log", TypeImportRequest, i32(1) + whole + strings.Repeat("b", 24),
			"partition is 4294967295, which means the whole log"},
		{"offset before the end", TypeImportRequest, i32(1) + "part" + i32(7) + i32(0) + i32(6) + i32(0) + "sum4" + i32(0), "offset 6: must be at least the end offset 7"},
		{"no files", TypeSnapshotResponse, "8 bytes." + i32(0), "0 files: must be 1 to 130000"},
		{"files beyond the payload", TypeSnapshotResponse, "8 bytes." + i32(130_000) + strings.Repeat("f", 40),
			"130000 files, but 40 bytes follow"},
		{"long name of a file", TypeSnapshotResponse, "8 bytes." + i32(1) + i32(41) + strings.Repeat("n", 57),
			"name of length 41: must be at most 40"},
		{"read too large", TypeSnapshotReadRequest, "file" + "8 bytes." + i32(4<<20+1),
			"length 4194305: must be at most 4194304"},
		{"name not UTF-8", TypeCallRequest, i32(1) + "\xff" + i32(0), "operation is not UTF-8"},
	} {
		t.Run(c.typ.String()+" "+c.name, func(t *testing.T) {
			_, err := parse(Frame{Type: c.typ, Payload: []byte(c.payload)})
			var malformed *MalformedError
			require.ErrorAs(t, err, &malformed)
			require.Equal(t, c.typ, malformed.Type)
			require.Equal(t, c.reason, malformed.Reason)
			require.EqualError(t, err, "malformed "+c.typ.String()+": "+c.reason)
		})
	}
}

func TestParsedFieldsAliasThePayload(t *testing.T) {
	frame := encode(t, AppendRequest{Key: []byte("key"), Value: []byte("value")})
	m, err := Parse[AppendRequest](frame[HeaderSize+1:])
	require.NoError(t, err)
	require.Same(t, &frame[HeaderSize+1+4], &m.Key[0])
	_ = append(m.Key, "XXXXX"...)
	require.Equal(t, "value", string(m.Value))
}

func TestLargestRecordFillsAFrame(t *testing.T) {
	full := make([]byte, MaxRecord)
	for _, c := range []struct{ key, value []byte }{
		{nil, full}, {full, nil}, {full[:1], full[1:]},
	} {
		frame := encode(t, AppendRequest{Key: c.key, Value: c.value})
		require.Len(t, frame, HeaderSize+MaxFrame)
		require.EqualValues(t, MaxFrame, binary.LittleEndian.Uint32(frame))
		require.Len(t, encode(t, ReadResponse{Key: c.key, Value: c.value}), HeaderSize+MaxFrame)
	}

	dst := []byte("before")
	over := make([]byte, MaxRecord+1)
	for _, c := range []struct{ key, value []byte }{
		{nil, over}, {over, nil}, {full[:1], full}, {over, over},
	} {
		var size *RecordSizeError
		require.ErrorAs(t, CheckRecord(c.key, c.value), &size)
		require.Equal(t, RecordSizeError{KeyLen: len(c.key), ValueLen: len(c.value)}, *size)
		got, err := AppendRequest{Key: c.key, Value: c.value}.AppendTo(dst)
		require.ErrorAs(t, err, &size)
		require.Equal(t, "before", string(got))
		got, err = ReadResponse{Key: c.key, Value: c.value}.AppendTo(dst)
		require.ErrorAs(t, err, &size)
		require.Equal(t, "before", string(got))
	}
	require.EqualError(t, CheckRecord(nil, over),
		"record of 10485752 bytes (key 0, value 10485752) does not fit in a frame: must have at most 10485751")
}

// The largest batches, record and fetched data fit in a frame.
func TestLargestFrames(t *testing.T) {
	m := BatchAppendRequest{Batches: make([]AppendBatch, MaxAppendBatches)}
	m.Batches[0].Body = make([]byte, MaxBatchBody)
	imported := ImportRequest{Batches: make([]ImportBatch, MaxAppendBatches)}
	imported.Batches[0].Body = m.Batches[0].Body
	for _, frame := range [][]byte{
		encode(t, imported),
		encode(t, m),
		encode(t, PartitionAppendRequest{Value: make([]byte, MaxRecord)}),
		encode(t, FetchResponse{[]FetchedPartition{{Data: make([]byte, MaxFetchData)}}}),
	} {
		require.LessOrEqual(t, len(frame), HeaderSize+MaxLargeFrame)
		f := Frame{Type: Type(frame[HeaderSize]), Payload: frame[HeaderSize+1:]}
		_, err := parse(f)
		require.NoError(t, err)
		require.Equal(t, MaxLargeFrame, f.Type.limit(MaxPeerFrame))
	}

	m.Batches[1].Body = []byte("b")
	got, err := m.AppendTo([]byte("before"))
	var size *BatchSizeError
	require.ErrorAs(t, err, &size)
	require.Equal(t, MaxBatchBody+1, size.Size)
	require.Equal(t, "before", string(got))
	imported.Batches[1].Body = []byte("b")
	_, err = imported.AppendTo(nil)
	require.ErrorAs(t, err, &size)
	_, err = PartitionAppendRequest{Value: make([]byte, MaxRecord+1)}.AppendTo(nil)
	require.ErrorAs(t, err, new(*RecordSizeError))
}

// Long messages are truncated, so that the largest list fits in a frame. So does the largest call.
func TestLargestLists(t *testing.T) {
	long := strings.Repeat("x", MaxPartMessage+1)
	fetched := FetchResponse{make([]FetchedPartition, MaxFetchPartitions)}
	for i := range fetched.Partitions {
		fetched.Partitions[i].Error = &Error{Message: long}
	}
	for _, m := range []any{fetched, CallRequest{long[:MaxName], make([]byte, MaxCallJSON)}} {
		frame := encode(t, m)
		typ := Type(frame[HeaderSize])
		require.LessOrEqual(t, len(frame)-HeaderSize, typ.limit(MaxPeerFrame))
		_, err := parse(Frame{Type: typ, Payload: frame[HeaderSize+1:]})
		require.NoError(t, err)
	}
}

func TestErrorMessageIsTruncated(t *testing.T) {
	for _, c := range []struct {
		name, message, want string
	}{
		{"fits exactly", strings.Repeat("x", MaxErrorMessage), strings.Repeat("x", MaxErrorMessage)},
		{"one too long", strings.Repeat("x", MaxErrorMessage+1), strings.Repeat("x", MaxErrorMessage)},
		{"cut before a character of 3 bytes", strings.Repeat("x", MaxErrorMessage-2) + "€",
			strings.Repeat("x", MaxErrorMessage-2)},
		{"cut before a character of 4 bytes", strings.Repeat("x", MaxErrorMessage-3) + "😀",
			strings.Repeat("x", MaxErrorMessage-3)},
		{"not UTF-8", "a\xffb", "a\uFFFDb"},
	} {
		t.Run(c.name, func(t *testing.T) {
			frame := (&Error{Code: CodeIOError, Message: c.message}).AppendTo(nil)
			require.LessOrEqual(t, len(frame), HeaderSize+MaxFrame)
			got, err := ParseError(frame[HeaderSize+1:])
			require.NoError(t, err)
			require.Equal(t, CodeIOError, got.Code)
			require.True(t, c.want == got.Message, "message differs")
		})
	}
	for _, bad := range []string{"\xff", "\x80"} {
		frame := (&Error{Message: strings.Repeat(bad, MaxErrorMessage+1)}).AppendTo(nil)
		require.LessOrEqual(t, len(frame), HeaderSize+MaxFrame)
		got, err := ParseError(frame[HeaderSize+1:])
		require.NoError(t, err)
		require.True(t, utf8.ValidString(got.Message))
	}
}

func TestParseErrorAcceptsInvalidUTF8(t *testing.T) {
	got, err := ParseError([]byte("\x10\x03\x00\x00\x00a\xffb"))
	require.NoError(t, err)
	require.Equal(t, &Error{Code: CodeNotLeader, Message: "a\uFFFDb"}, got)
}

func TestErrorIsAnErrorWithCodeAndMessage(t *testing.T) {
	err := fmt.Errorf("append: %w", &Error{Code: CodeNotLeader, Message: "node 2 leads"})
	require.EqualError(t, err, "append: not_leader: node 2 leads")
	var got *Error
	require.True(t, errors.As(err, &got))
	require.Equal(t, CodeNotLeader, got.Code)
	require.EqualError(t, &Error{Code: CodeLogFull}, "log_full")
}

func TestCodes(t *testing.T) {
	for _, c := range []struct {
		code  Code
		num   uint8
		name  string
		maybe bool
	}{
		{CodeUnknown, 0x00, "unknown", true},
		{CodeInvalidOffset, 0x01, "invalid_offset", false},
		{CodeRecordNotFound, 0x02, "record_not_found", false},
		{CodeIOError, 0x03, "io_error", true},
		{CodeSerialization, 0x04, "serialization_error", false},
		{CodeInvalidMessage, 0x05, "invalid_message", false},
		{CodeLogFull, 0x06, "log_full", false},
		{CodeNotLeader, 0x10, "not_leader", false},
		{CodeQuorumFailed, 0x11, "quorum_failed", true},
		{CodeReplicationTimeout, 0x12, "replication_timeout", true},
		{CodeOffsetMismatch, 0x13, "offset_mismatch", false},
		{CodeInsufficientISR, 0x14, "insufficient_isr", false},
		{CodeChangeRefused, 0x15, "change_refused", false},
		{CodeUnknownTopic, 0x16, "unknown_topic", false},
		{CodeTopicExists, 0x17, "topic_exists", false},
		{CodeInvalidTopic, 0x18, "invalid_topic", false},
		{CodeUnauthenticated, 0x19, "unauthenticated", false},
		{CodeForbidden, 0x1A, "forbidden", false},
		{CodeTLSRequired, 0x1B, "tls_required", false},
		{CodeInvalidUser, 0x1C, "invalid_user", false},
		{CodeUnknownUser, 0x1D, "unknown_user", false},
		{CodeUnknownGroup, 0x1E, "unknown_group", false},
		{CodeGroupNotEmpty, 0x1F, "group_not_empty", false},
		{CodeQuotaExceeded, 0x20, "quota_exceeded", false},
		{CodeUnknownSchema, 0x21, "unknown_schema", false},
		{CodeSchemaRefused, 0x22, "schema_refused", false},
		{CodeClusterReplaced, 0x23, "cluster_replaced", false},
		{Code(0x42), 0x42, "code 0x42", true},
	} {
		require.EqualValues(t, c.num, c.code, c.name)
		require.Equal(t, c.name, c.code.String())
		require.Equal(t, c.maybe, c.code.MaybeApplied(), c.name)
	}
}

func TestTypes(t *testing.T) {
	for typ, name := range map[Type]string{
		0x01: "append_request", 0x02: "append_response", 0x03: "read_request",
		0x04: "read_response", 0xFF: "error", 0x7E: "type 0x7e",
	} {
		require.Equal(t, name, typ.String())
	}
}

// The messages of appends and reads need no memory, except for the list of a parsed message.
func TestAllocations(t *testing.T) {
	dst, value := make([]byte, 0, 1<<10), []byte("value")
	require.Zero(t, testing.AllocsPerRun(10, func() {
		_, _ = AppendRequest{Value: value}.AppendTo(dst)
		_, _ = PartitionAppendRequest{Value: value}.AppendTo(dst)
		_, _ = BatchAppendRequest{Batches: []AppendBatch{aBatch}}.AppendTo(dst)
		_, _ = ReadResponse{Key: value}.AppendHeaderTo(dst)
		AppendResponse{}.AppendTo(dst)
		BatchAppendResponse{Batches: []AppendedBatch{{}}}.AppendTo(dst)
		ReadRequest{}.AppendTo(dst)
		FetchRequest{Partitions: []FetchPartition{{}}}.AppendTo(dst)
		(&FetchedPartition{}).AppendHeaderTo(dst, 1)
	}))
	require.Zero(t, allocsOfParse[AppendRequest](t, "append_request"))
	require.Zero(t, allocsOfParse[AppendResponse](t, "append_response"))
	require.Zero(t, allocsOfParse[PartitionAppendRequest](t, "partition_append_request"))
	require.Zero(t, allocsOfParse[ReadRequest](t, "read_request"))
	require.Zero(t, allocsOfParse[PartitionReadRequest](t, "partition_read_request"))
	require.Zero(t, allocsOfParse[ReadResponse](t, "read_response"))
	require.Equal(t, 1.0, allocsOfParse[BatchAppendRequest](t, "batch_append_request"))
	require.Equal(t, 1.0, allocsOfParse[FetchRequest](t, "fetch_request"))
	require.Equal(t, 1.0, allocsOfParse[FetchResponse](t, "fetch_response"))
}

func allocsOfParse[M any](t *testing.T, name string) float64 {
	payload := encode(t, golden[name])[HeaderSize+1:]
	return testing.AllocsPerRun(10, func() {
		if _, err := Parse[M](payload); err != nil {
			t.Error(err)
		}
	})
}
