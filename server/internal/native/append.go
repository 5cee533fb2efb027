package native

import (
	"sync"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/conn"
)

// maxUnreservedRecords is how many single-record appends a connection collects before it submits them, while it still
// uses its small initial input buffer. The limit is low because such a connection has reserved no memory.
const maxUnreservedRecords = 64

// maxPostpaidFrame is the size, in bytes, of the largest append that is read before it waits for its user's byte rate.
const maxPostpaidFrame = 4 << 10

// inputState says whether a client has already sent further requests. It helps the node to decide how long to wait for
// more records before it writes to disk.
type inputState bool

const (
	moreInputFollows inputState = false
	noMoreInput      inputState = true
)

// pendingAppend is an append in flight, with what is needed to encode its response.
type pendingAppend struct {
	slot           conn.Slot // its place in the connection's queue of responses
	append         broker.Append
	singleRequests int             // number of single-record requests; 0 for a batch request
	saidHello      bool            // the client has sent a hello request, so it understands the newer error format
	external       bool            // the client uses the external listener, so errors must name external addresses
	batches        [1]broker.Batch // backs append.Batches, so that a single batch needs no allocation
}

// pendingAppends recycles *pendingAppend values. Each is set up once to send its response when its append is done.
var pendingAppends = sync.Pool{New: func() any {
	p := new(pendingAppend)
	p.append.Done = p.slot.Complete
	return p
}}

// deferResponse queues the response to an append of size bytes, to be sent in request order when the append completes.
// alone reports that the connection has no other append in flight.
func (s *session) deferResponse(size int) (p *pendingAppend, alone bool) {
	p = pendingAppends.Get().(*pendingAppend)
	p.saidHello = s.saidHello
	p.external = s.External()
	return p, s.Defer(&p.slot, p, size)
}

// AppendTo appends the encoded response to out, and recycles p. It implements [conn.Response].
func (p *pendingAppend) AppendTo(out []byte) []byte {
	a := &p.append
	// p stands either for one batch request, or for several single-record requests that each need a response.
	switch {
	case a.Err != nil:
		e := toWireError(a.Err, p.external)
		for range max(p.singleRequests, 1) {
			out = appendRefusal(out, e, p.saidHello)
		}
	case p.singleRequests > 0:
		for i := range p.singleRequests {
			out = wire.AppendResponse{Offset: a.First + uint64(i)}.AppendTo(out)
		}
	default:
		m := wire.BatchAppendResponse{
			Term:    a.Term,
			Copies:  uint32(a.Copies),
			Batches: make([]wire.AppendedBatch, len(a.Batches)),
		}
		for i := range a.Batches {
			b := &a.Batches[i]
			m.Batches[i] = wire.AppendedBatch{First: b.First, Count: b.Count, Duplicate: b.Duplicate}
		}
		out = m.AppendTo(out)
	}
	*p = pendingAppend{append: broker.Append{Done: a.Done}}
	pendingAppends.Put(p)
	return out
}

// handleAppend handles the protocol's original single-record append request, which always goes to partition 0.
func (s *session) handleAppend(payload []byte) error {
	m, err := wire.ParseAppendRequest(payload)
	if err != nil {
		return err
	}
	return s.addRecord(0, m.Key, m.Value, len(payload))
}

// handlePartitionAppend handles a request to append a single record to a given partition.
func (s *session) handlePartitionAppend(m wire.PartitionAppendRequest) error {
	return s.addRecord(m.Partition, m.Key, m.Value, len(m.Key)+len(m.Value))
}

// addRecord buffers a record, so that consecutive single-record requests can be appended together. It first submits the
// buffered records if the new one does not fit with them. size is the size of the record's request in bytes.
func (s *session) addRecord(partition uint32, key, value []byte, size int) error {
	// A connection that has reserved no memory for its input may buffer only a few records.
	atUnreservedLimit := s.reservedInputBytes == 0 && s.records.Len() == maxUnreservedRecords
	if !s.records.Fits(partition, size) || atUnreservedLimit {
		s.submitRecords(moreInputFollows)
		s.Meter.Timer.Start()
	}
	// Send pending responses first. The write can block on a slow client, and should not hold a buffer of records then.
	if err := s.Flush(); err != nil {
		return err
	}
	return s.caller.AddRecord(&s.records, partition, key, value, size)
}

// submitRecords starts one append for all buffered single-record requests, if there are any. Their responses are sent
// when the append completes.
func (s *session) submitRecords(input inputState) {
	if s.records.Len() == 0 {
		return
	}
	p, noOtherInFlight := s.deferResponse(s.records.Bytes())
	p.singleRequests = s.records.Len()
	// These two hints help the node to decide how long to wait for more records before it writes.
	p.append.Last = input == noMoreInput
	p.append.Alone = noOtherInFlight
	s.Meter.Timer.SetType(protocolName, singleAppendName)
	s.Meter.Timer.SetCount(p.singleRequests)
	s.caller.AppendBuffered(&s.records, &p.append)
	conn.TimeDeferred(s.Conn)
}

// handleBatchAppend starts appending the batches of a request atomically.
func (s *session) handleBatchAppend(m wire.BatchAppendRequest) error {
	size := 0
	for i := range m.Batches {
		size += len(m.Batches[i].Body) + broker.AppendOverhead
	}
	p, alone := s.deferResponse(size)
	p.append.Last, p.append.Alone = s.dec.Buffered() == 0, alone
	p.append.Batches = broker.BatchesOf(p.batches[:0], m)
	s.caller.Append(&p.append)
	conn.TimeDeferred(s.Conn)
	return nil
}

// handleImport starts appending the batches of an import request atomically. They keep the offsets of their source.
func (s *session) handleImport(m wire.ImportRequest) error {
	p, _ := s.deferResponse(m.Size() + len(m.Batches)*broker.AppendOverhead)
	p.append.Kind = broker.Import
	p.append.Batches = make([]broker.Batch, len(m.Batches))
	for i, b := range m.Batches {
		p.append.Batches[i] = broker.Batch{
			To:          broker.Numbered(b.Partition),
			Body:        b.Body,
			Checksum:    b.Checksum,
			Conditional: true,
			EndOffset:   b.EndOffset,
			Gap:         b.Offset - b.EndOffset,
		}
	}
	s.caller.Append(&p.append)
	conn.TimeDeferred(s.Conn)
	return nil
}

// newProducer allocates an id for an idempotent producer.
func newProducer(c *broker.Caller, _ wire.ProducerRequest) (m wire.ProducerResponse, err error) {
	m.ID, err = c.NewProducerID("")
	return m, err
}

// prepayAppend waits for the user's byte rate if the beginning of a large append has arrived, so that the rest stays in
// the network instead of the server's memory.
func (s *session) prepayAppend() error {
	if !s.Identity.IsUser() || s.dec.FrameSize() <= max(maxPostpaidFrame, s.Meter.PrepaidBytes) {
		return nil
	}
	if isAppend := requests[s.dec.FrameType()].when == atOnce; !isAppend {
		return nil
	}
	caller := s.access(&s.Identity, s.Meter)
	err := caller.PrepayAppend(s.dec.FrameSize() + broker.RecordFraming)
	if caller.Err != nil {
		return nil // the response to the append reports that the authentication has ended
	}
	return err
}
