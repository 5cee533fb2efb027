package wire

import (
	"fmt"
	"math"
	"strings"
)

// message encodes or parses the message that m points to. It defines the type and the fields of every message, as
// PROTOCOL.md documents them. It is a type switch because calling a method of each message through an interface would
// move m and c to the heap.
//
// Each call such as c.uint64 writes or reads one field, depending on c.parsing. list takes the minimum and maximum
// count, and the smallest size of an element.
func (c *codec) message(m any) {
	switch m := m.(type) {
	case *AppendRequest:
		c.frameType = TypeAppendRequest
		c.bytes(&m.Key, "key", math.MaxInt32, mayBeNull)
		c.bytes(&m.Value, "value", math.MaxInt32, notNull)
	case *AppendResponse:
		c.frameType = TypeAppendResponse
		c.uint64(&m.Offset, "offset")
	case *ReadRequest:
		c.frameType = TypeReadRequest
		c.uint64(&m.Offset, "offset")
	case *ReadResponse:
		c.frameType = TypeReadResponse
		c.bytes(&m.Key, "key", math.MaxInt32, mayBeNull)
		c.bytes(&m.Value, "value", math.MaxInt32, notNull)
	case *Error:
		c.frameType = TypeError
		c.uint8((*uint8)(&m.Code), "code")
		if c.parsing { // the client needs the code even if the message is not UTF-8
			m.Message = strings.ToValidUTF8(string(c.takeBytes("message", math.MaxInt32, notNull)), "\uFFFD")
		} else {
			c.truncatedText(&m.Message, "message", MaxErrorMessage)
		}
	case *Refusal:
		c.frameType = TypeRefusal
		c.uint8((*uint8)(&m.Code), "code")
		c.truncatedText(&m.Leader, "leader", MaxName)
		c.truncatedText(&m.Message, "message", maxRefusalMessage)

	case *PartitionAppendRequest:
		c.frameType = TypePartitionAppendRequest
		c.partition(&m.Partition)
		c.bytes(&m.Key, "key", MaxRecord, mayBeNull)
		c.bytes(&m.Value, "value", MaxRecord, notNull)
		if n := len(m.Key) + len(m.Value); n > MaxRecord {
			c.fail(fmt.Sprintf("record of %d bytes: must have at most %d", n, MaxRecord))
		}
	case *PartitionReadRequest:
		c.frameType = TypePartitionReadRequest
		c.partition(&m.Partition)
		c.uint64(&m.Offset, "offset")
	case *BatchAppendRequest:
		c.frameType = TypeBatchAppendRequest
		for i := range list(c, &m.Batches, "batches", 1, MaxAppendBatches, appendBatchFixed) {
			c.appendBatch(&m.Batches[i])
		}
		if n := m.bodyBytes(); n > MaxBatchBody {
			c.fail(fmt.Sprintf("bodies of %d bytes: must have at most %d", n, MaxBatchBody))
		}
	case *ImportRequest:
		c.frameType = TypeImportRequest
		c.importRequest(m)
	case *BatchAppendResponse:
		c.frameType = TypeBatchAppendResponse
		c.uint64(&m.Term, "term")
		c.uint32(&m.Copies, "copies")
		for i := range list(c, &m.Batches, "batches", 1, MaxAppendBatches, appendedBatchFixed) {
			c.uint64(&m.Batches[i].First, "first offset")
			c.uint32(&m.Batches[i].Count, "count")
			c.bool(&m.Batches[i].Duplicate, "duplicate")
		}
	case *FetchRequest:
		c.frameType = TypeFetchRequest
		c.uint32(&m.MaxBytes, "max bytes")
		c.uint32(&m.MinBytes, "min bytes")
		c.uint32(&m.WaitMillis, "wait")
		c.bool(&m.InOrder, "in order")
		for i := range list(c, &m.Partitions, "partitions", 1, MaxFetchPartitions, fetchPartitionFixed) {
			c.uint32(&m.Partitions[i].Partition, "partition")
			c.uint64(&m.Partitions[i].Offset, "offset")
			if m.Partitions[i].Partition == WholeLog && len(m.Partitions) > 1 {
				c.fail("the whole log together with partitions")
			}
		}
		if m.InOrder && !mergeable(m.Partitions) {
			c.fail("the whole log or a repeated partition, with the flag in order")
		}
	case *FetchResponse:
		c.frameType = TypeFetchResponse
		for i := range list(c, &m.Partitions, "partitions", 1, MaxFetchPartitions, fetchedFixed) {
			c.fetchedHeader(&m.Partitions[i])
			c.bytes(&m.Partitions[i].Data, "data", MaxFetchData, notNull)
		}

	case *HelloRequest:
		c.frameType = TypeHelloRequest
		c.uint32(&m.Version, "version")
		c.truncatedText(&m.Client, "client", MaxName)
	case *HelloResponse:
		c.frameType = TypeHelloResponse
		c.uint32(&m.Version, "version")
		c.truncatedText(&m.Server, "server", MaxName)
	case *OffsetForTimeRequest:
		c.frameType = TypeOffsetForTimeRequest
		c.uint32(&m.Partition, "partition")
		c.int64(&m.Timestamp, "timestamp")
	case *OffsetForTimeResponse:
		c.frameType = TypeOffsetForTimeResponse
		c.uint64(&m.Offset, "offset")
	case *ReadIndexRequest:
		c.frameType = TypeReadIndexRequest
		c.uint32(&m.Partition, "partition")
	case *ReadIndexResponse:
		c.frameType = TypeReadIndexResponse
		c.uint64(&m.End, "offset")
	case *ProducerRequest:
		c.frameType = TypeProducerRequest
	case *ProducerResponse:
		c.frameType = TypeProducerResponse
		c.int64(&m.ID, "id")

	case *CallRequest:
		c.frameType = TypeCallRequest
		c.text(&m.Operation, "operation", MaxName)
		c.bytes(&m.Argument, "argument", MaxCallJSON, notNull)
	case *CallResponse:
		c.frameType = TypeCallResponse
		c.bytes(&m.Result, "result", MaxCallJSON, notNull)

	case *SnapshotRequest:
		c.frameType = TypeSnapshotRequest
	case *SnapshotResponse:
		c.frameType = TypeSnapshotResponse
		c.uint64(&m.End, "end offset")
		for i := range list(c, &m.Files, "files", 1, MaxSnapshotFiles, snapshotFileFixed) {
			c.text(&m.Files[i].Name, "name", MaxSnapshotName)
			c.uint64(&m.Files[i].Size, "size")
			c.uint64(&m.Files[i].ID, "id")
		}
	case *SnapshotReadRequest:
		c.frameType = TypeSnapshotReadRequest
		c.uint32(&m.File, "file")
		c.uint64(&m.Offset, "offset")
		c.uint32(&m.Length, "length")
		if m.Length > MaxSnapshotRead {
			c.fail(fmt.Sprintf("length %d: must be at most %d", m.Length, MaxSnapshotRead))
		}
	case *SnapshotReadResponse: // only for parsing: see its AppendTo
		m.Data = c.take(len(c.buf), "data")

	case *AuthRequest:
		c.frameType = TypeAuthRequest
		c.text(&m.Message, "message", len(BearerPrefix)+MaxToken)
	case *AuthResponse:
		c.frameType = TypeAuthResponse
		c.text(&m.Message, "message", MaxAuthMessage)

	case *PeerHello:
		c.frameType = TypePeerHello
		c.uint32(&m.Version, "version")
		c.uint16(&m.From, "sender")
		c.uint16(&m.To, "recipient")
		c.uint8((*uint8)(&m.Priority), "priority")
		if m.Priority >= Priorities {
			c.fail(fmt.Sprintf("priority is %d: must be 0 or 1", m.Priority))
		}
		c.uint64(&m.Cluster, "cluster")
		c.text(&m.Address, "address", MaxAddress)
		c.text(&m.External, "external address", MaxAddress)
		c.text(&m.Rack, "rack", MaxAddress)
		c.uint64(&m.ListIndex, "list index")
		c.uint64(&m.KnownSince, "known since")
		c.nonce(&m.Nonce)
	case *PeerChallenge:
		c.frameType = TypePeerChallenge
		c.uint32(&m.Version, "version")
		c.uint16(&m.Node, "node")
		c.nonce(&m.Nonce)
		c.proof(&m.Proof)
	case *PeerProof:
		c.frameType = TypePeerProof
		c.proof(&m.Proof)
	case *PeerWelcome:
		c.frameType = TypePeerWelcome

	default:
		panic("wire: the Go type is not a message")
	}
}

// partition encodes or parses the number of a single partition. It rejects [WholeLog], which stands for all partitions.
func (c *codec) partition(v *uint32) {
	c.uint32(v, "partition")
	if *v == WholeLog {
		c.fail(fmt.Sprintf("partition is %d, which means the whole log", *v))
	}
}
