package broker

import (
	"cmp"
	"errors"
	"slices"

	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/internal/errcode"
)

// AppendAndWait appends 1 to [wire.MaxAppendBatches] batches of different partitions, all or none, and returns when the outcome is
// known. It needs the right write. Any node may be asked. It sets First of each batch or, with a fault of kind NotAtEnd, End. The
// batches must have no producer, and at most [wire.MaxBatchBody] bytes together.
//
// It waits for an election like [Caller.AwaitLeader]. It never repeats an attempt that may have succeeded.
func (c *Caller) AppendAndWait(batches []Batch) error {
	if err := c.resolveBatches(batches); err != nil {
		return err
	}
	var outcome appendOutcome
	err := c.AwaitLeader(func() (err error) {
		if c.Leads() {
			outcome, err = c.appendHere(batches)
		} else {
			outcome, _, err = attempt(c, forwardAppend, batches)
		}
		return err
	})
	if errors.Is(err, errcode.NotLeader) {
		c.broker.noteFailure(errcode.Of(err))
	}
	if err != nil {
		return err
	}
	if len(outcome.Offsets) != len(batches) {
		return errcode.New(errcode.IO, "the leader has answered %d of %s", len(outcome.Offsets), units.Count(len(batches), "batch"))
	}
	for i, offset := range outcome.Offsets {
		batches[i].First, batches[i].End = offset, offset
	}
	if outcome.NotAtEnd {
		return errcode.NotAtEnd
	}
	return nil
}

// PrepareAppend waits until this node has the newest permissions and numbers of partitions, on which the partition of a key depends.
// The leader does not wait: if it has been deposed, its append fails.
func (c *Caller) PrepareAppend() error {
	if c.Leads() {
		return nil
	}
	err := c.AwaitCurrent()
	if errors.Is(err, errcode.NotLeader) {
		c.broker.noteFailure(errcode.Of(err))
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

// appendOutcome has the first offset of each batch, or else the end of each batch's partition.
type appendOutcome struct {
	Offsets  []uint64
	NotAtEnd bool
}

var forwardAppend = api.Op[forwardedBatches, appendOutcome]{Name: "append", OnLeader: true}

func (c *Caller) appendForwarded(batches forwardedBatches) (appendOutcome, error) {
	if err := c.resolveBatches(batches); err != nil {
		return appendOutcome{}, err
	}
	system := c.broker.System()
	defer system.Meter.Close()
	return system.appendHere(batches)
}

// appendHere appends on this node, and leaves the batches unchanged for another attempt.
func (c *Caller) appendHere(batches []Batch) (outcome appendOutcome, err error) {
	done := make(chan struct{})
	// A single batch may share its entry with other appends.
	a := Append{Batches: slices.Clone(batches), Independent: len(batches) == 1, Last: true, Alone: true, Done: func() { close(done) }}
	c.Append(&a)
	<-done
	err = cmp.Or(a.Err, a.Batches[0].Err)
	outcome.NotAtEnd = errors.Is(err, errcode.NotAtEnd)
	if err != nil && !outcome.NotAtEnd {
		return outcome, err
	}
	for i := range a.Batches {
		offset := a.Batches[i].First
		if outcome.NotAtEnd { // the node refuses only when the appends in the way are committed
			u, _ := c.broker.catalog.Usage(a.Batches[i].To.number) // it is empty if the topic was just deleted
			offset = u.End
		}
		outcome.Offsets = append(outcome.Offsets, offset)
	}
	return outcome, nil
}

// forwardedBatches pass between nodes as a request of Zue's protocol.
type forwardedBatches []Batch

// AppendBinary implements encoding.BinaryAppender.
func (f forwardedBatches) AppendBinary(dst []byte) ([]byte, error) {
	var m wire.BatchAppendRequest
	for i := range f {
		b := &f[i]
		m.Batches = append(m.Batches, wire.AppendBatch{
			Partition: b.To.number, Conditional: b.Conditional, EndOffset: b.EndOffset, Checksum: b.Checksum, Body: b.Body,
		})
	}
	return m.AppendTo(dst)
}

// UnmarshalBinary implements encoding.BinaryUnmarshaler. The batches point into the frame.
func (f *forwardedBatches) UnmarshalBinary(frame []byte) error {
	m, err := wire.Parse[wire.BatchAppendRequest](frame[min(wire.HeaderSize+1, len(frame)):])
	*f = BatchesOf(nil, m)
	return err
}

// BatchesOf appends the batches of a request of Zue's protocol to dst. They point into the request.
func BatchesOf(dst []Batch, m wire.BatchAppendRequest) []Batch {
	dst = slices.Grow(dst, len(m.Batches))
	for _, b := range m.Batches {
		dst = append(dst, Batch{To: Numbered(b.Partition), Body: b.Body, Checksum: b.Checksum, Conditional: b.Conditional, EndOffset: b.EndOffset})
	}
	return dst
}
