package server

import (
	"errors"
	"fmt"
	"math"
	"sync"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/server/limit"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

const (
	// maxRunRecords and maxRunBytes bound the records that a session passes to the node in one call. A session that has paid
	// for no input buffer passes at most maxIdleRun.
	maxRunRecords = 1024
	maxIdleRun    = 64
	maxRunBytes   = 4 << 20
	// singleWindow and clusterWindow are the sizes of the appends in flight, in bytes, at which a session stops
	// reading. A cluster needs a larger window, because the network between the nodes adds latency.
	singleWindow  = 256 << 10
	clusterWindow = 1 << 20
	// appendOverhead is added to the size of each append, and of each further batch in it, for the memory that the server
	// needs to track them.
	appendOverhead = 256
)

// pendingAppend is an append that has not been answered. Sessions answer in the order of the requests: the goroutine
// that completes the oldest append of a session answers it, and the complete appends behind it.
type pendingAppend struct {
	session *session
	next    *pendingAppend
	singles int    // number of single-record requests; 0 for a batch request
	first   uint64 // offset of the first single record
	size    int    // size of the requests, plus appendOverhead
	held    int64  // bytes taken from limits.appends

	complete bool
	append   core.Append // holds the outcome once complete is set
	produced *producing  // the answer to a Kafka client, or nil

	// Callbacks for the node. They are allocated once, because pendingAppends are reused.
	onBatch   func(*core.Append)
	onRecords replication.Done
}

var pendingAppends = sync.Pool{New: func() any { return new(pendingAppend) }}

// newPendingAppend returns a pendingAppend for requests of n bytes.
func (c *session) newPendingAppend(n int) *pendingAppend {
	p := pendingAppends.Get().(*pendingAppend)
	if p.onBatch == nil {
		p.onBatch = func(*core.Append) { p.session.completed(p) }
		p.onRecords = func(first uint64, leader core.NodeID, err error) {
			p.first, p.append.Leader, p.append.Err = first, leader, err
			p.session.completed(p)
		}
	}
	p.session, p.size = c, n+appendOverhead
	return p
}

// release recycles a pendingAppend after its requests were answered.
func (p *pendingAppend) release() {
	*p = pendingAppend{onBatch: p.onBatch, onRecords: p.onRecords}
	pendingAppends.Put(p)
}

// takeRecord takes the record of an original append request, which is for partition 0.
func (c *session) takeRecord(payload []byte) error {
	m, err := wire.ParseAppendRequest(payload)
	if err != nil {
		return err
	}
	return c.addRecord(0, storage.Record{Key: m.Key, Value: m.Value}, len(payload))
}

// takePartitionRecord takes the record of an append request for any partition.
func (c *session) takePartitionRecord(m wire.PartitionAppendRequest) error {
	return c.addRecord(m.Partition, storage.Record{Key: m.Key, Value: m.Value}, len(m.Key)+len(m.Value))
}

// addRecord adds a record to those for the next call of the node, which are all of one partition. n is the size of its
// request. The record counts as a batch of its own for the limit of the topic.
func (c *session) addRecord(partition uint32, r storage.Record, n int) error {
	if len(c.records) > 0 && (partition != c.partition || c.recordBytes+n > maxRunBytes) {
		c.submitRecords(false) // so that each entry fits in a frame
	}
	if len(c.records) == 0 {
		if err := c.permitChange(wire.RightWrite, partition); err != nil {
			return err
		}
		c.partition, c.maxMessage = partition, c.server.maxMessage(partition)
	}
	if n+maxRecordOverhead > c.maxMessage {
		if err := checkMessage(batch.Size([]storage.Record{r}, 0), c.maxMessage); err != nil {
			return err
		}
	}
	c.records = append(c.records, r)
	c.recordBytes += n
	full := len(c.records) >= maxRunRecords || c.inputBytes == 0 && len(c.records) >= maxIdleRun
	if full || c.recordBytes >= maxRunBytes {
		c.submitRecords(false)
	}
	return nil
}

// maxRecordOverhead is the maximum difference, in bytes, between a record and a batch that has only this record.
const maxRecordOverhead = 128

// maxMessage returns the maximum length of a batch for a partition, as Kafka counts it.
func (s *service) maxMessage(partition uint32) int {
	if p, _, exists := s.node.Catalog().Policy(partition); exists && p.MaxMessageBytes < storage.MaxEntryBytes {
		return int(p.MaxMessageBytes)
	}
	return math.MaxInt // other limits apply, or the core refuses the append
}

// checkMessage returns an error if a batch whose body has size bytes is longer than limit.
func checkMessage(size, limit int) error {
	if size += batch.FrameSize; size <= limit {
		return nil
	}
	return &wire.Error{Code: wire.CodeSerialization, Message: fmt.Sprintf(
		"record too large: its batch has %d bytes, but max.message.bytes of the topic is %d", size, limit)}
}

// submitRecords passes the records to the node. last reports that no further request has arrived.
func (c *session) submitRecords(last bool) {
	if len(c.records) == 0 {
		return
	}
	p, alone := c.addAppend(c.recordBytes)
	p.singles = len(c.records)
	next := replication.NextAtOnce
	switch {
	case last && alone:
		next = replication.NextWhenDone
	case last:
		next = replication.NextUnknown
	}
	c.server.node.AppendRecords(c.partition, c.records, next, p.onRecords)
	clear(c.records) // they point into the decoder's buffer
	c.records, c.recordBytes = c.records[:0], 0
}

// takeBatches passes the batches of a request to the node, which appends all or none.
func (c *session) takeBatches(m wire.BatchAppendRequest) error {
	c.submitRecords(false)
	batches, bodies := make([]core.Batch, len(m.Batches)), make([][]byte, len(m.Batches))
	size := (len(m.Batches) - 1) * appendOverhead
	for i := range m.Batches {
		b := &m.Batches[i]
		if err := c.permitChange(wire.RightWrite, b.Partition); err != nil {
			return err
		}
		if err := c.reserveBatch(decompressed(b.Body)); err != nil {
			return err
		}
		if _, err := storage.CheckBatch(b.Body, b.Checksum); err != nil {
			return err
		}
		if err := checkMessage(len(b.Body), c.server.maxMessage(b.Partition)); err != nil {
			return err
		}
		batches[i] = core.Batch{Partition: b.Partition, Checksum: b.Checksum, Conditional: b.Conditional, EndOffset: b.EndOffset}
		bodies[i] = b.Body
		size += len(b.Body)
	}
	c.freeBatch()
	p, _ := c.addAppend(size)
	p.append = core.NewAppend(batches, bodies...)
	p.append.Sender = c.sender()
	c.server.node.AppendAsync(&p.append, p.onBatch)
	return nil
}

// addAppend adds an append of n bytes to the queue. It blocks while the appends of all sessions exceed
// their limit. alone reports that the queue was empty.
func (c *session) addAppend(n int) (_ *pendingAppend, alone bool) {
	_ = c.flush() // the answers to earlier requests; write keeps the error
	p := c.newPendingAppend(n)
	p.held = c.server.limits.appends.take(c.server.aborted, p.size, c.parkBuffers)
	c.mu.Lock()
	defer c.mu.Unlock()
	if alone = c.first == nil; alone {
		c.first = p
	} else {
		c.last.next = p
	}
	c.last = p
	c.inFlight += p.size
	return p, alone
}

// completed marks an append as complete, and answers it if it is the oldest. It does not wait for the client.
func (c *session) completed(p *pendingAppend) {
	c.server.limits.appends.giveBack(p.held)
	c.mu.Lock()
	p.complete, p.append.Data = true, nil
	if c.first != p || c.answering {
		c.mu.Unlock()
		return // another goroutine answers it after the appends before it
	}
	c.answering = true
	c.mu.Unlock()
	c.answerCompleted()
}

// answerCompleted answers all appends before the first incomplete one. The caller has set c.answering.
func (c *session) answerCompleted() {
	b := pool.Get().(*buffers)
	for {
		b.out = c.encodeCompleted(b.out[:0])
		if len(b.out) == 0 {
			break
		}
		n, err := c.tryWrite(b.out)
		if err != nil {
			c.setWriteError(err)
		} else if n < len(b.out) {
			c.answerSlowClient(b.out[n:])
			return
		}
	}
	if cap(b.out) <= maxPooledOut {
		pool.Put(b)
	}
}

// answerSlowClient starts a goroutine that writes the rest of the answers as fast as the client reads them.
func (c *session) answerSlowClient(rest []byte) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.ended {
		return // Shutdown has closed the connection
	}
	c.slow = true
	// The size always exceeds the allowance, so that the client can be evicted, and with it the request that waits for it.
	memory, size := c.server.limits.requests.Open(c.owner()), maxPooledOut+len(rest)+c.inFlight
	c.server.running.Go(func() {
		c.writeRest(memory, rest, size)
		c.mu.Lock()
		c.slow = false
		c.mu.Unlock()
		c.answerCompleted()
	})
}

// writeRest writes the answers for a slow client, if the server has size bytes for them and for the appends behind them.
func (c *session) writeRest(memory *limit.Account, rest []byte, size int) {
	defer memory.Close()
	if !memory.TryTake(int64(size)) {
		c.server.limits.unread.Add()
		_ = c.setWriteError(errUnread)
		c.hangUp()
		return
	}
	_ = c.writeBlocking(memory, rest, nil) // it keeps the error
}

// encodeCompleted encodes the next answers into out, which is empty. Without any, it clears c.answering.
func (c *session) encodeCompleted(out []byte) []byte {
	c.mu.Lock()
	defer c.mu.Unlock()
	for c.first != nil && c.first.complete && len(out) < flushBytes {
		p := c.first
		c.first = p.next
		c.inFlight -= p.size
		out = c.server.appendAnswer(out, p)
		p.release()
	}
	if c.writeErr != nil {
		out = out[:0]
	}
	c.answering = len(out) > 0
	if c.awaited && c.belowWindow(c.server.window()) {
		c.awaited = false
		select {
		case c.progress <- struct{}{}:
		default: // awaitWindow returned early and has not received the last signal
		}
	}
	return out
}

// appendAnswer appends the answers to the requests of a complete append.
func (s *service) appendAnswer(out []byte, p *pendingAppend) []byte {
	a := &p.append
	if p.produced != nil {
		return p.produced.appendTo(out, p.session, a)
	}
	if a.Err != nil {
		refusal := s.refusal(a.Err, a.Leader)
		for range max(p.singles, 1) {
			out = p.session.appendRefusal(out, refusal)
		}
		return out
	}
	for i := range p.singles {
		out = wire.AppendResponse{Offset: p.first + uint64(i)}.AppendTo(out)
	}
	if p.singles > 0 {
		return out
	}
	m := wire.BatchAppendResponse{Term: a.Term, Batches: make([]wire.AppendedBatch, len(a.Batches))}
	for i := range a.Batches {
		b := &a.Batches[i]
		m.Batches[i] = wire.AppendedBatch{First: b.First, Count: b.Count(), Duplicate: b.Duplicate}
	}
	if s.sync == storage.SyncAlways() {
		m.Copies = uint32(a.Copies)
	}
	return m.AppendTo(out)
}

// window returns the size of the appends in flight at which a session stops reading.
func (s *service) window() int {
	if s.cluster.alone() {
		return singleWindow
	}
	return clusterWindow
}

// belowWindow reports whether awaitWindow can return. The caller holds c.mu.
func (c *session) belowWindow(window int) bool {
	return !c.answering && (c.first == nil || c.writeErr != nil) || !c.slow && c.inFlight < window
}

// awaitWindow waits until less than window bytes of appends are in flight and the client is reading its answers. If
// window is 0, it waits until all appends are answered. It returns early after a write error, and when Shutdown closes
// the connections, which sets a write error. It reports whether it had to wait.
func (c *session) awaitWindow(window int) (waited bool) {
	for {
		c.mu.Lock()
		if c.belowWindow(window) {
			c.mu.Unlock()
			return waited
		}
		if c.awaited, waited = true, true; c.progress == nil {
			c.progress = make(chan struct{}, 1)
		}
		c.mu.Unlock()
		select {
		case <-c.progress:
		case <-c.server.aborted.Done():
			_ = c.setWriteError(errStopped) // another goroutine may still be writing answers
			return waited
		}
	}
}

// awaitAnswers submits the records and waits until all appends are answered. After that, unless writeError returns an
// error, only the session's goroutine writes to the client. It reports whether it had to wait.
func (c *session) awaitAnswers() bool {
	c.submitRecords(true)
	return c.awaitWindow(0)
}

// newProducer answers a producer request.
func (c *session) newProducer(wire.ProducerRequest) error {
	id, err := c.server.newProducerID()
	if err == nil {
		c.out = wire.ProducerResponse{ID: c.sender().Claim(id)}.AppendTo(c.out)
	}
	return err
}

// newProducerID creates a producer id on the leader. The id follows from the index of a new control entry.
func (s *service) newProducerID() (int64, error) {
	a := core.NewProducerID()
	err := s.node.Append(s.aborted, a)
	if err == nil && s.sync != storage.SyncAlways() {
		err = s.log.Sync() // or another producer could get the same id after a crash
	}
	if errors.Is(err, core.ErrNotLeader) { // the leader has changed since checkLeader
		return 0, s.refusal(err, a.Leader)
	}
	return s.node.Catalog().ProducerID(a.Index), err
}
