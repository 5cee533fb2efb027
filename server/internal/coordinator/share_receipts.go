package coordinator

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/share"
	"github.com/zue-log/zue/server/internal/txn"
	"github.com/zue-log/zue/storage/batch"
)

// These requests serve workers that are no members and have no share session. Any node accepts them, and passes them to the leader.

const (
	// receivePoll is how long a follower waits for an append before it asks the leader again, because a record may have been released.
	receivePoll = 250 * time.Millisecond
	// sharePartitionMemory is the memory, in bytes, for a partition of a request that waits for records.
	sharePartitionMemory = 256
)

var (
	receiveJobs     = api.Op[Receive, Received]{Name: "queue.receive", OnLeader: true}
	acknowledgeJobs = api.Op[Acknowledgement, Acknowledged]{Name: "queue.acknowledge", OnLeader: true}
)

func (c *Coordinator) handleQueues() {
	broker.Handle(c.broker, receiveJobs, c.receive)
	broker.Handle(c.broker, acknowledgeJobs, c.acknowledge)
}

// Receive is a request for records of all partitions of a topic.
type Receive struct {
	Group, Topic string
	MaxRecords   int
	// Reset and Existing are as in [ShareFetch].
	Reset    *share.Reset
	Existing bool
	// Wait is how long the request waits for a record. A follower does not send it to the leader, but waits itself.
	Wait time.Duration `json:"-"`
}

// Received has the records that a worker has got.
type Received struct {
	// Holder is random, and a part of each receipt. Lock is the duration of the locks.
	Holder     string
	Lock       time.Duration
	Partitions []ReceivedPartition
	// DeliveryLimit and Backoff are the group's settings. Backoff is the delay after a first failure.
	DeliveryLimit int
	Backoff       time.Duration
	// Unfinished is set if Partitions is empty.
	Unfinished share.Unfinished
}

// ReceivedPartition is like [SharePartition].
type ReceivedPartition struct {
	Number  uint32
	Index   int32
	Locked  []share.Range
	Batches []byte
}

// Records passes the locked records to visit, each with the number of its deliveries. A record is valid during the call. The caller pays
// for decompressing them.
func (p *ReceivedPartition) Records(caller *broker.Caller, visit func(rec *batch.Record, deliveries int)) error {
	defer caller.Meter.FreeBatch()
	var rec batch.Record
	for rest, locked := p.Batches, p.Locked; len(rest) > 0; {
		b, after, err := batch.ParseFrame(rest)
		if err != nil {
			return err
		}
		records, err := caller.OpenBatch(&b)
		for more := err == nil; more && len(locked) > 0; {
			if more, err = records.Next(&rec); !more || rec.Offset < locked[0].First {
				continue
			}
			visit(&rec, locked[0].Deliveries)
			if rec.Offset+1 == locked[0].End {
				locked = locked[1:]
			}
		}
		if err != nil {
			return err
		}
		rest = after
	}
	return nil
}

// Receive locks and returns records of a share group, which it creates if necessary. It needs the right read on the group and on the topic.
func (c *Coordinator) Receive(caller *broker.Caller, r Receive) (Received, error) {
	for deadline := c.now().Add(r.Wait); ; r.Wait = deadline.Sub(c.now()) {
		led, ends := caller.Leads(), c.endsOf(r.Topic)
		got, err := broker.Call(caller, receiveJobs, r)
		if err != nil || len(got.Partitions) > 0 || led || deadline.Sub(c.now()) <= 0 {
			return got, err
		}
		r.Existing = true
		poll, cancel := context.WithTimeout(context.Background(), receivePoll)
		again := caller.Await(poll, deadline.Sub(c.now()), ends)
		cancel()
		if !again {
			return got, nil
		}
	}
}

// endsOf returns the ends of a topic's partitions on a follower, or nothing on the leader.
func (c *Coordinator) endsOf(topic string) (ends []catalog.Position) {
	if c.node.Term() != 0 {
		return nil
	}
	t, _ := c.node.Catalog().Lookup(topic)
	for _, number := range t.Partitions {
		u, _ := c.node.Catalog().Usage(number) // it is empty if the topic was just deleted
		ends = append(ends, catalog.Position{Partition: number, Offset: u.End})
	}
	return ends
}

func (c *Coordinator) receive(caller *broker.Caller, r Receive) (got Received, err error) {
	if err := cmp.Or(caller.CheckTopic(api.PermissionRead, r.Topic), c.enterShare(caller, r.Group)); err != nil {
		return got, err
	}
	t, err := caller.FindTopic(r.Topic)
	if err = cmp.Or(err, caller.Meter.Take(len(t.Partitions)*sharePartitionMemory)); err != nil {
		return got, err
	}
	gone, err := consult(c, func(m *txn.Machine, _ time.Time) bool { return r.Existing && !m.Shares.Reads(r.Group, t.Partitions) })
	if err != nil {
		return got, c.broker.Error(err)
	}
	if gone {
		return got, errcode.New(errcode.UnknownGroup, "the share group was deleted, or has no position in topic %q, which may have been created again", r.Topic)
	}
	f := ShareFetch{
		Group: r.Group, Holder: share.Holder{Name: rand.Text(), Receipts: true}, MaxRecords: r.MaxRecords, MaxBytes: maxShareBytes,
		Wait: r.Wait, Reset: r.Reset, Existing: r.Existing, Decompressed: true,
	}
	if planted.Bug("receipts not durable") {
		f.Holder.Receipts = false
	}
	for i, first := 0, c.scheduler.IntN(len(t.Partitions)); i < len(t.Partitions); i++ {
		f.Partitions = append(f.Partitions, SharePartition{Ref: t.Partition((first + i) % len(t.Partitions))})
	}
	err = c.ShareFetch(caller, &f)
	if errors.Is(err, errcode.UnknownGroup) && !f.Existing {
		return got, errcode.New(errcode.InvalidGroup, "group %.250q is not a share group: delete it, or use another name", r.Group)
	}
	got = Received{Holder: f.Holder.Name, Lock: f.Settings.Lock, DeliveryLimit: f.Settings.DeliveryLimit, Backoff: f.Settings.Backoff.First}
	for _, p := range f.Partitions {
		err = cmp.Or(err, p.Err)
		if len(p.Locked) > 0 {
			got.Partitions = append(got.Partitions, ReceivedPartition{p.Ref.Number(), p.Ref.Index(), p.Locked, p.Batches})
		}
	}
	if len(got.Partitions) > 0 {
		return got, nil // the next request finds the error again
	}
	got.Unfinished = f.Unfinished
	return got, err
}

// Receipt names one delivery of a record.
type Receipt struct {
	Holder    string
	Partition uint32 // its number
	Offset    uint64
}

// Acknowledgement has the outcomes of up to [share.MaxQueues] deliveries, and batches that are appended with them.
type Acknowledgement struct {
	Group    string
	Outcomes []ReceiptOutcome
	// Delay is [share.Acks.Delay] for all outcomes.
	Delay *time.Duration
	// Appends are for distinct partitions, and have no producer.
	Appends []Batch
}

// Batch is a record batch for the partition with a number.
type Batch = statelog.Batch

// ReceiptOutcome is the outcome of a delivery.
type ReceiptOutcome struct {
	Receipt
	Outcome share.Outcome
}

// Acknowledged is the result of an [Acknowledgement].
type Acknowledged struct {
	// Invalid has the positions of the receipts whose locks have ended. Unless it is empty, nothing has happened.
	Invalid []int
	// Offsets has the first offset of each batch. Lock is the duration of the renewed locks.
	Offsets []uint64
	Lock    time.Duration
}

// Acknowledge applies all outcomes and appends in one entry, or nothing. It needs the right read on the group and on the topics of the
// receipts, and write on the topics of the appends.
func (c *Coordinator) Acknowledge(caller *broker.Caller, a Acknowledgement) (Acknowledged, error) {
	if err := a.check(); err != nil {
		return Acknowledged{}, err
	}
	return broker.Call(caller, acknowledgeJobs, a)
}

func (a *Acknowledgement) check() error {
	seen := map[Receipt]bool{}
	for _, o := range a.Outcomes {
		seen[o.Receipt] = true
	}
	switch {
	case len(a.Outcomes) == 0:
		return errcode.New(errcode.InvalidAcknowledgement, "the request needs a receipt to accept, release, postpone, reject or renew")
	case len(a.Outcomes) > share.MaxQueues:
		return errcode.New(errcode.TooLarge, "a request can have at most %d receipts", share.MaxQueues)
	case len(seen) < len(a.Outcomes):
		return errcode.New(errcode.InvalidAcknowledgement, "the request has a receipt twice")
	case a.appendBytes() > share.MaxBatchBytes:
		return errcode.New(errcode.TooLarge, "the appends of an acknowledgement can have at most %d bytes in the log", share.MaxBatchBytes)
	case len(a.Appends) > 0 && !slices.ContainsFunc(a.Outcomes, func(o ReceiptOutcome) bool { return o.Outcome != share.Renew }):
		return errcode.New(errcode.InvalidAcknowledgement, "appends need a receipt to accept, release, postpone or reject, so that they happen only once")
	}
	return nil
}

func (a *Acknowledgement) appendBytes() (n int) {
	for _, b := range a.Appends {
		n += len(b.Body)
	}
	return n
}

func (c *Coordinator) acknowledge(caller *broker.Caller, a Acknowledgement) (result Acknowledged, err error) {
	if err := c.enterShare(caller, a.Group); err != nil {
		return result, err
	}
	r, err := c.checkAcknowledgement(caller, &a)
	if err != nil {
		return result, err
	}
	c.prepareDeadLetters(r, share.MaxBatchBytes-a.appendBytes())
	if len(r.Appends)+len(r.DeadLetters) > 0 {
		defer c.broker.KeepTopics()()
	}
	var refused error
	err = c.runner.Write(c.limits.Aborted, func(m *txn.Machine, now time.Time) (change statelog.Change, _ error) {
		if slices.ContainsFunc(r.Appends, func(b *statelog.Batch) bool { return c.deleted(b.Partition) }) {
			refused = errcode.New(errcode.UnknownTopic, "a topic of the appends was deleted")
			return change, nil
		}
		result.Lock = m.Shares.Settings(a.Group).Lock
		return c.acknowledgeIn(m, now, r), nil
	})
	if err = cmp.Or(err, refused); err != nil {
		return result, c.broker.Error(fmt.Errorf("acknowledge: %w", err))
	}
	for i := range r.Acks {
		if r.Acks[i].Err != nil {
			result.Invalid = append(result.Invalid, i)
		}
	}
	for _, b := range r.Appends {
		result.Offsets = append(result.Offsets, b.First)
	}
	return result, nil
}

// checkAcknowledgement checks the rights and the batches, and returns the request for the machine.
func (c *Coordinator) checkAcknowledgement(caller *broker.Caller, a *Acknowledgement) (*share.AckRequest, error) {
	r := &share.AckRequest{Group: a.Group, Atomic: true}
	for _, o := range a.Outcomes {
		acks := share.Acks{Partition: o.Partition, Holder: o.Holder, List: []share.Ack{{First: o.Offset, End: o.Offset + 1, Outcome: o.Outcome}}}
		acks.Delay = a.Delay
		if c.deleted(o.Partition) {
			acks.Err = errcode.NotLocked
		} else if _, err := caller.Resolve(api.PermissionRead, new(broker.Numbered(o.Partition))); err != nil {
			return nil, err
		}
		r.Acks = append(r.Acks, acks)
	}
	for _, in := range a.Appends {
		b := broker.Batch{To: broker.Numbered(in.Partition), Body: slices.Clone(in.Body), Checksum: in.Checksum} // a check may change the body
		if err := caller.CheckBatch(&b); err != nil {
			return nil, err
		}
		r.Appends = append(r.Appends, &statelog.Batch{Partition: in.Partition, Body: b.Body, Checksum: b.Checksum})
	}
	return r, nil
}
