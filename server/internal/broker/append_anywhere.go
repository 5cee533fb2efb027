package broker

import (
	"errors"
	"slices"

	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/slow"
)

// AppendAndWait atomically appends 1 to [wire.MaxAppendBatches] batches for different partitions, and blocks until the
// result is known. A follower forwards them to the leader. It requires the write permission. The batches must have no
// producer id, and at most [wire.MaxBatchBody] bytes together.
//
// On success it sets First in each batch. If a conditional append fails with errcode.NotAtEnd, it sets End. If the
// caller is over its byte rate, it fails with errcode.Throttled.
//
// It retries during an election like [Caller.AwaitLeader], but never repeats an attempt that may have succeeded.
func (c *Caller) AppendAndWait(batches []Batch) error {
	if err := c.resolveBatches(batches); err != nil {
		return err
	}
	var outcome appendOutcome
	err := c.AwaitLeader(func() (err error) {
		if c.Leads() {
			if err := c.Rates().ChargeAppend(BodyBytes(batches)); err != nil {
				return err
			}
			outcome, err = c.appendLocally(batches)
		} else {
			outcome, _, err = CallOnce(c, forwardAppend, batches)
		}
		return err
	})
	if errors.Is(err, errcode.NotLeader) {
		c.broker.Outages.NoteFailure(errcode.Of(err))
	}
	if err != nil {
		return err
	}
	if len(outcome.Offsets) != len(batches) {
		return errcode.New(errcode.IO, "the leader returned results for %d of %s",
			len(outcome.Offsets), units.Count(len(batches), "batch"))
	}
	// Each offset is the batch's base offset after a success, and the partition's end offset after NotAtEnd.
	for i, offset := range outcome.Offsets {
		batches[i].First, batches[i].End = offset, offset
	}
	if outcome.NotAtEnd {
		return errcode.NotAtEnd
	}
	return nil
}

// PrepareAppend waits until a follower has the current permissions and partition counts, so that it maps record keys to
// the correct partitions. The leader need not wait: if it has been deposed, its append fails anyway.
func (c *Caller) PrepareAppend() error {
	if c.Leads() {
		return nil
	}
	err := c.AwaitCurrent()
	if errors.Is(err, errcode.NotLeader) {
		c.broker.Outages.NoteFailure(errcode.Of(err))
	}
	return err
}

// resolveBatches finds the partition of each batch, and checks that the caller may write to it.
func (c *Caller) resolveBatches(batches forwardedBatches) error {
	for i := range batches {
		if _, err := c.Resolve(api.PermissionWrite, &batches[i].To); err != nil {
			return err
		}
	}
	return nil
}

// appendOutcome is the result of an atomic append. Offsets holds the base offset of each batch. If NotAtEnd is set, a
// conditional append found an unexpected end offset, and Offsets holds each partition's actual end offset.
type appendOutcome struct {
	Offsets  []uint64
	NotAtEnd bool
}

// forwardAppend is the internal operation with which a follower passes a client's batches to the leader.
var forwardAppend = api.Op[forwardedBatches, appendOutcome]{Name: "append", OnLeader: true}

// appendForwarded runs on the leader: it checks the client's permissions again, and appends the forwarded batches.
func (c *Caller) appendForwarded(batches forwardedBatches) (appendOutcome, error) {
	if err := c.resolveBatches(batches); err != nil {
		return appendOutcome{}, err
	}
	if err := c.Rates().ChargeAppend(BodyBytes(batches)); err != nil {
		return appendOutcome{}, err
	}
	system := c.broker.System()
	defer system.Meter.Close()
	return system.appendLocally(batches)
}

// appendLocally appends on this node, without forwarding, and waits for the result. It works on a copy of the slice, so
// that the caller can retry.
func (c *Caller) appendLocally(batches []Batch) (outcome appendOutcome, err error) {
	done := make(chan struct{})
	// Last and Alone tell the node that this client sends nothing else until it has the result.
	a := Append{Batches: slices.Clone(batches), Last: true, Alone: true, Done: func() { close(done) }}
	defer c.Meter.Timer.Begin(slow.Unknown).End() // ends the phase that the append begins
	c.appendPaid(&a, a.Kind)
	<-done
	switch err = a.Err; {
	case errors.Is(err, errcode.NotAtEnd):
		// A conditional append has expected the wrong end offset, so report the actual ones. They are up to date,
		// because the node refuses only once the conflicting appends are committed.
		outcome.NotAtEnd = true
		for i := range a.Batches {
			usage, _ := c.broker.Catalog.Usage(a.Batches[i].To.number) // it is empty if the topic was just deleted
			outcome.Offsets = append(outcome.Offsets, usage.End)
		}
	case err != nil:
		return outcome, err
	default:
		for i := range a.Batches {
			outcome.Offsets = append(outcome.Offsets, a.Batches[i].First)
		}
	}
	return outcome, nil
}

// forwardedBatches are batches that a follower forwards to the leader. They are encoded as a [wire.BatchAppendRequest]
// instead of JSON.
type forwardedBatches []Batch

// AppendBinary implements encoding.BinaryAppender.
func (f forwardedBatches) AppendBinary(dst []byte) ([]byte, error) {
	var m wire.BatchAppendRequest
	for i := range f {
		b := &f[i]
		m.Batches = append(m.Batches, wire.AppendBatch{
			Partition:   b.To.number,
			Conditional: b.Conditional,
			EndOffset:   b.EndOffset,
			Checksum:    b.Checksum,
			Body:        b.Body,
		})
	}
	return m.AppendTo(dst)
}

// UnmarshalBinary implements encoding.BinaryUnmarshaler. The batches point into the frame.
func (f *forwardedBatches) UnmarshalBinary(frame []byte) error {
	// Skip the frame's header and its type byte.
	m, err := wire.Parse[wire.BatchAppendRequest](frame[min(wire.HeaderSize+1, len(frame)):])
	*f = BatchesOf(nil, m)
	return err
}

// BatchesOf appends the batches of a request of Zue's protocol to dst. They point into the request.
func BatchesOf(dst []Batch, m wire.BatchAppendRequest) []Batch {
	dst = slices.Grow(dst, len(m.Batches))
	for _, b := range m.Batches {
		dst = append(dst, Batch{
			To:          Numbered(b.Partition),
			Body:        b.Body,
			Checksum:    b.Checksum,
			Conditional: b.Conditional,
			EndOffset:   b.EndOffset,
		})
	}
	return dst
}
