package servertest

import (
	"net"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
)

// Peer is a client connection.
type Peer struct {
	T       testing.TB
	Conn    net.Conn
	Decoder *wire.Decoder
}

// NewPeer connects to a server.
func NewPeer(t testing.TB, addr string) *Peer { return PeerOn(t, Dial(t, addr)) }

// PeerOn is like [NewPeer], for a connection that is already open.
func PeerOn(t testing.TB, c net.Conn) *Peer {
	return &Peer{t, c, wire.NewDecoder(c, wire.MaxLargeFrame)}
}

// Send writes a request.
func (p *Peer) Send(m Message) {
	p.T.Helper()
	_, err := p.Conn.Write(m.AppendTo(nil))
	require.NoError(p.T, err)
}

// Frame returns the next response.
func (p *Peer) Frame() wire.Frame {
	p.T.Helper()
	for {
		f, ok, err := p.Decoder.Next()
		require.NoError(p.T, err)
		if ok {
			return f
		}
		require.NoError(p.T, p.Decoder.Fill())
	}
}

// Refused reads an error response, checks its code, and returns its message.
func (p *Peer) Refused(code wire.Code) string {
	p.T.Helper()
	f := p.Frame()
	require.Equal(p.T, wire.TypeError, f.Type)
	e, err := wire.ParseError(f.Payload)
	require.NoError(p.T, err)
	require.Equal(p.T, code, e.Code, e.Message)
	return e.Message
}

// Hello sends a hello. From then on, the server sends refusals instead of error responses.
func (p *Peer) Hello() {
	p.T.Helper()
	p.Send(wire.HelloRequest{Version: wire.ProtocolVersion, Client: "test"})
	require.Equal(p.T, wire.TypeHelloResponse, p.Frame().Type)
}

// Refusal reads a refusal.
func (p *Peer) Refusal() wire.Refusal {
	p.T.Helper()
	f := p.Frame()
	require.Equal(p.T, wire.TypeRefusal, f.Type)
	m, err := wire.Parse[wire.Refusal](f.Payload)
	require.NoError(p.T, err)
	return m
}

// Append appends a record, and returns its offset.
func (p *Peer) Append(value string) uint64 {
	p.T.Helper()
	b, err := wire.AppendRequest{Value: []byte(value)}.AppendTo(nil)
	require.NoError(p.T, err)
	_, err = p.Conn.Write(b)
	require.NoError(p.T, err)
	return p.Offset()
}

// Offset reads an append response.
func (p *Peer) Offset() uint64 {
	p.T.Helper()
	f := p.Frame()
	if f.Type == wire.TypeError {
		e, _ := wire.ParseError(f.Payload)
		p.T.Fatal(e)
	}
	m, err := wire.Parse[wire.AppendResponse](f.Payload)
	require.NoError(p.T, err)
	return m.Offset
}

// AppendTo appends a record to a partition, and returns its offset.
func (p *Peer) AppendTo(partition uint32, value string) uint64 {
	p.T.Helper()
	b, err := wire.PartitionAppendRequest{Partition: partition, Value: []byte(value)}.AppendTo(nil)
	require.NoError(p.T, err)
	_, err = p.Conn.Write(b)
	require.NoError(p.T, err)
	return p.Offset()
}

// Batch appends a batch, and returns the response.
func (p *Peer) Batch(m OneBatch) Receipt {
	p.T.Helper()
	p.SendBatch(m)
	return p.Receipt()
}

// SendBatch writes a request to append a batch.
func (p *Peer) SendBatch(m OneBatch) {
	p.T.Helper()
	b, err := m.AppendTo(nil)
	require.NoError(p.T, err)
	_, err = p.Conn.Write(b)
	require.NoError(p.T, err)
}

// Receipt reads the response to a [OneBatch], which must have succeeded.
func (p *Peer) Receipt() Receipt {
	p.T.Helper()
	f := p.Frame()
	if f.Type == wire.TypeError {
		e, _ := wire.ParseError(f.Payload)
		p.T.Fatal(e)
	}
	m, err := ParseReceipt(f.Payload)
	require.NoError(p.T, err)
	return m
}

// Producer requests a producer id.
func (p *Peer) Producer() int64 {
	p.T.Helper()
	p.Send(wire.ProducerRequest{})
	m, err := wire.Parse[wire.ProducerResponse](p.Frame().Payload)
	require.NoError(p.T, err)
	return m.ID
}

// Value reads the value at an offset.
func (p *Peer) Value(offset uint64) string {
	p.T.Helper()
	p.Send(wire.ReadRequest{Offset: offset})
	f := p.Frame()
	require.Equal(p.T, wire.TypeReadResponse, f.Type, "%q", f.Payload)
	m, err := wire.Parse[wire.ReadResponse](f.Payload)
	require.NoError(p.T, err)
	return string(m.Value)
}

// ReadIndex returns the end offset of a read index response.
func (p *Peer) ReadIndex() uint64 {
	p.T.Helper()
	p.Send(wire.ReadIndexRequest{})
	f := p.Frame()
	require.Equal(p.T, wire.TypeReadIndexResponse, f.Type, "%q", f.Payload)
	m, err := wire.Parse[wire.ReadIndexResponse](f.Payload)
	require.NoError(p.T, err)
	return m.End
}

// Fetch sends a fetch request for one partition, and returns the response.
func (p *Peer) Fetch(m FetchOne) wire.FetchedPartition {
	p.T.Helper()
	p.Send(m)
	return p.Fetched()
}

// Fetched reads the response to a FetchOne.
func (p *Peer) Fetched() wire.FetchedPartition {
	p.T.Helper()
	f := p.Frame()
	require.Equal(p.T, wire.TypeFetchResponse, f.Type)
	a, err := wire.Parse[wire.FetchResponse](f.Payload)
	require.NoError(p.T, err)
	require.Len(p.T, a.Partitions, 1)
	return a.Partitions[0]
}

// FetchSeveral sends a fetch request, and returns the response for each partition.
func (p *Peer) FetchSeveral(m wire.FetchRequest) []wire.FetchedPartition {
	p.T.Helper()
	p.Send(m)
	f := p.Frame()
	require.Equal(p.T, wire.TypeFetchResponse, f.Type, "%s", f.Payload)
	a, err := wire.Parse[wire.FetchResponse](f.Payload)
	require.NoError(p.T, err)
	return a.Partitions
}

// Change changes topics, and returns the code of each error, or "" if there is none.
func (p *Peer) Change(changes ...api.TopicChange) (codes []string) {
	p.T.Helper()
	p.Send(CallOf(api.ChangeTopics, api.TopicChanges{Changes: changes}))
	f := p.Frame()
	require.Equal(p.T, wire.TypeCallResponse, f.Type, "%s", f.Payload)
	m, err := api.ChangeTopics.Result(f.Payload)
	require.NoError(p.T, err)
	codes = make([]string, len(changes))
	for _, e := range m.Refused {
		codes[e.Index] = e.Code.String()
	}
	return codes
}

// Create creates a topic, and returns the numbers of its partitions.
func (p *Peer) Create(name string, partitions uint32) (numbers []uint32) {
	p.T.Helper()
	require.Equal(p.T, []string{""}, p.Change(api.TopicChange{Op: api.CreateTopic, Name: name, Partitions: partitions}))
	for _, q := range p.Topics(api.TopicLookup{Names: []string{name}}).Topics[0].Partitions {
		numbers = append(numbers, q.Number)
	}
	require.Len(p.T, numbers, int(partitions))
	return numbers
}

// Topics looks up topics.
func (p *Peer) Topics(m api.TopicLookup) api.FoundTopics {
	p.T.Helper()
	p.Send(CallOf(api.LookUpTopics, m))
	f := p.Frame()
	require.Equal(p.T, wire.TypeCallResponse, f.Type, "%s", f.Payload)
	a, err := api.LookUpTopics.Result(f.Payload)
	require.NoError(p.T, err)
	return a
}

// Trim removes the records of a partition before an offset, and returns its first offset.
func (p *Peer) Trim(topic string, partition int32, before uint64) uint64 {
	p.T.Helper()
	p.Send(TrimOf(topic, partition, before))
	f := p.Frame()
	require.Equal(p.T, wire.TypeCallResponse, f.Type, "%s", f.Payload)
	m, err := api.TrimPartition.Result(f.Payload)
	require.NoError(p.T, err)
	return m.LogStartOffset
}

// Snapshot requests a snapshot.
func (p *Peer) Snapshot() wire.SnapshotResponse {
	p.T.Helper()
	p.Send(wire.SnapshotRequest{})
	f := p.Frame()
	require.Equal(p.T, wire.TypeSnapshotResponse, f.Type, "%s", f.Payload)
	m, err := wire.Parse[wire.SnapshotResponse](f.Payload)
	require.NoError(p.T, err)
	return m
}
